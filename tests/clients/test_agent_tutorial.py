"""Follows the tutorial "Stream an agent's output" in one shell, with Chromium as the reader's browser."""

import contextlib
import os
import re
import signal
import subprocess
import sys

import pytest

from harness.clients.browser_page import Page
from harness.clients.official_clients import OFFLINE
from harness.commands import guides
from harness.protocols import raw_http
from harness.servers.millrace_process import ROOT, binary, free_port, wait_until

SIZES = "--raft-groups 6 --shards 1 --workers 1 --segment-bytes 16MiB --log-bytes-max 256MiB"
PROMPT = "the block has ended\n"


@contextlib.contextmanager
def terminal(folder, replacements):
    """Yields a function that types commands into one shell, and returns their output."""
    (folder / "millrace").symlink_to(os.path.abspath(binary()))
    environment = os.environ | OFFLINE | {"no_proxy": "*", "PATH": f"{folder}:{os.environ['PATH']}"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}

    def type_commands(script):
        for example, actual in replacements.items():
            script = script.replace(example, str(actual))
        print(f"{script}\necho {PROMPT}", file=shell.stdin, flush=True)
        output = ""
        while (line := shell.stdout.readline()) != PROMPT:
            assert line, f"a command has failed:\n{script}\n{output}"
            output += line
        return output

    with subprocess.Popen(["bash", "-eo", "pipefail"], cwd=ROOT, env=environment, process_group=0, **pipes) as shell:
        try:
            # Without this, the background jobs would keep the output open after a failure.
            type_commands("trap 'kill -9 0' EXIT")
            yield type_commands
        finally:
            os.killpg(shell.pid, signal.SIGKILL)
            subprocess.run([binary(), "cluster", "dev", "down", "--dir", folder / "demo/millrace-cluster"], check=False)


def fetch_token(website, run):
    with contextlib.suppress(ConnectionError):
        return raw_http.request(website, "POST", f"/runs/{run}/token").body.decode()


def assert_only_ada_is_deleted(output):
    assert re.findall(r"(\S+) has 3 records", output) == ["runs/ada/1", "runs/ada/2", "runs/bob/1"]


@pytest.mark.ci
@pytest.mark.guide("getting-started/agent.md", "List and delete a user's conversations")
def test_conversations_of_one_user_are_listed_and_deleted(guide, server, tmp_path):
    basin = raw_http.Account(server.target).create_basin(name="agent-demo")
    script = f"python worker.py > workers.log & trap 'kill -9 $!' EXIT\n{guide.script()}"
    replacements = {"python ": f"{sys.executable} {ROOT}/clients/python/examples/agent/"}
    assert_only_ada_is_deleted(guides.shell(script, tmp_path, replacements, {"S2_ACCOUNT_ENDPOINT": server.target}))
    remaining = [
        stream["name"] for stream in basin.send("GET", "/streams").json()["streams"] if not stream["deleted_at"]
    ]
    assert remaining == ["runs/bob/1", "summaries/bob/1"]


@pytest.mark.full
@pytest.mark.guide("getting-started/agent.md")
def test_page_shows_the_input_although_a_node_and_a_worker_are_killed(guide, tmp_path):
    demo = tmp_path / "demo"
    demo.mkdir()
    # The input passes through a pipe, so that the run cannot finish before the faults.
    os.mkfifo(demo / "pipe")
    port = free_port()
    website_port = free_port()
    website = f"http://127.0.0.1:{website_port}"
    replacements = {
        "$(mktemp -d)": demo,
        "--detach --": f"--detach --port {port} --kafka-port {free_port()} --peer-port 0 -- {SIZES}",
        "127.0.0.1:8080": f"127.0.0.1:{port}",
        "--port 8000 ": f"--port {website_port} ",
        "< input.txt": "< pipe",
    }
    with terminal(tmp_path, replacements) as type_commands, Page() as page:
        type_commands(guide.script("Install the clients", "Start a cluster", "Show a run in the browser"))
        visitor = raw_http.Basin(f"http://127.0.0.1:{port}", "agent-demo")
        visitor.token = wait_until(lambda: fetch_token(website, "other"), "the website has started")
        assert visitor.stream("runs/first").read().code == "permission_denied"
        page.call("goto", f"{website}/runs/first")
        page.wait_for_text("#status", "waiting")

        type_commands(guide.script("Start three workers", "Run the agent"))
        kill, summarize = guide.blocks("Kill a node and a worker")
        text = (demo / "input.txt").read_text()
        with open(demo / "pipe", "w") as pipe:
            print(text[:-100], end="", file=pipe, flush=True)
            page.wait_for_text("#status", "running")
            page.call("reload")
            type_commands(kill)
            pipe.write(text[-100:])
        wait_until(lambda: page.text("#status") != "running", "the run has ended", 300, 0.5)
        assert (page.text("#status"), page.text("#output")) == ("finished", text)
        assert re.findall(r"(\d+) words", type_commands(summarize)) == [str(len(text.split()))]

        assert_only_ada_is_deleted(type_commands(guide.script("List and delete a user's conversations")))

        type_commands(guide.script("Let old runs disappear"))
        page.call("reload")
        page.wait_for_text("#status", "deleted")
        type_commands(guide.script("Clean up"))
