"""Runs the `sh` blocks of the README, the chat tutorial, and the example of S2's Python SDK.

Go blocks are excerpts of example programs. test_developer_guides.py follows the other tutorials.
"""

import collections
import os
import re
import shlex
import subprocess
import sys

import pytest

from harness.clients.official_clients import GO_ENVIRONMENT
from harness.commands import guides
from harness.commands.external import run
from harness.protocols import raw_http
from harness.servers.millrace_process import ROOT, Millrace, binary, free_port

DOCUMENTED_ADDRESS = "127.0.0.1:8080"


def blocks(page, language):
    return re.findall(rf"^ *```{language}\n(.*?)^ *```$", page.read_text(), re.M | re.S)


CHAT_TUTORIAL = ROOT / "docs/getting-started/chat.md"
AGENT_TUTORIAL = ROOT / "docs/getting-started/agent.md"


def test_shell_examples_of_the_readme_succeed(tmp_path, driver):
    script = "\n".join(blocks(ROOT / "README.md", "sh"))
    assert script
    with Millrace(tmp_path / "data", driver) as server:
        (tmp_path / "millrace").symlink_to(os.path.abspath(binary()))
        path = f"{tmp_path}:{os.environ['PATH']}"
        environment = {"no_proxy": server.host, "PATH": path, "S2_ACCOUNT_ENDPOINT": server.target}
        output = run("bash", "-euxo", "pipefail", "-c", script, cwd=tmp_path, environment=environment)
    assert "hi\nbye\n" in output


@pytest.mark.ci
def test_curl_appends_to_many_streams_as_the_reference_shows(target):
    page = ROOT / "docs/reference/http-api.md"
    (script,) = [block for block in blocks(page, "sh") if "/v1/appends" in block]
    output = run("bash", "-ec", script.replace(DOCUMENTED_ADDRESS, target), environment={"no_proxy": "*"})
    for line in ('{"id":2,"status":412,"error":{"seq_num_mismatch":0}}', '{"id":1,"ack":{"start":{"seq_num":0,'):
        assert line in output and line in page.read_text()


def test_python_example_keeps_the_configuration_of_an_existing_basin_and_stream(tmp_path, driver):
    *_, program = blocks(ROOT / "docs/getting-started/clients.md", "python")
    with Millrace(tmp_path / "data", driver) as server:
        environment = {"no_proxy": "*", "S2_ACCOUNT_ENDPOINT": server.target, "S2_BASIN_ENDPOINT": server.target}
        run(sys.executable, "-c", program, environment=environment)
        basin = raw_http.Basin(server.target, "python-example")
        changes = {
            "/streams/numbers": {"retention_policy": {"infinite": {}}},
            "/basins/python-example": {"stream_cipher": "aegis-256"},
        }
        configs = [basin.send("PATCH", path, change).json() for path, change in changes.items()]
        run(sys.executable, "-c", program, environment=environment)
        assert [basin.send("GET", path).json() for path in changes] == configs


@pytest.mark.xdist_group("client_faults")
@pytest.mark.guide("getting-started/chat.md")
def test_chat_tutorial_prints_what_the_page_shows(guide, tmp_path):
    """This page needs a cluster. The test's group builds the Go client only once."""
    run("go", "build", "-o", tmp_path, "./examples/chat", cwd=ROOT / "clients/go", environment=GO_ENVIRONMENT)
    port = free_port()
    ports = f"--port {port} --kafka-port {free_port()} --peer-port 0"
    sizes = "--raft-groups 6 --shards 1 --workers 1 --segment-bytes 16MiB --log-bytes-max 256MiB"
    work = tmp_path / "work"
    work.mkdir()
    replacements = {"$(mktemp -d)": work, "--detach": f"--detach {ports} -- {sizes}"}
    environment = GO_ENVIRONMENT | {"S2_ACCOUNT_ENDPOINT": f"http://127.0.0.1:{port}"}
    # The build above has filled Go's cache, so the page's own build fits into this time.
    script = f"timeout --foreground 150 bash -euo pipefail -c {shlex.quote(guide.script())}"
    try:
        output = guides.shell(script, ROOT, replacements, environment)
    finally:
        if work.exists():
            subprocess.run([os.path.abspath(binary()), "cluster", "dev", "down"], cwd=work, check=False)
    # Background commands print at any time, so the order is not checked.
    shown = "".join(blocks(CHAT_TUTORIAL, "text")[1:]).splitlines()
    printed = [line for line in output.splitlines() if re.match(r"\S+ #\d+ <", line)]
    assert collections.Counter(printed) == collections.Counter(shown)


def code_lines(code):
    """Returns code without indentation, comments and empty lines."""
    lines = [line.strip() for line in code.splitlines()]
    return "".join(f"{line}\n" for line in lines if line and not line.startswith(("//", "# ")))


@pytest.mark.parametrize(
    ("page", "language", "sources"),
    [
        (CHAT_TUTORIAL, "go", "clients/go/examples/chat/*.go"),
        (AGENT_TUTORIAL, "python", "clients/python/examples/agent/*.py"),
        (AGENT_TUTORIAL, "js", "clients/python/examples/agent/run.html"),
        (ROOT / "docs/guides/failing-records.md", "python", "clients/python/examples/jobs.py"),
        (ROOT / "docs/guides/event-sourcing.md", "go", "clients/go/examples/orders/*.go"),
        (ROOT / "docs/guides/event-sourcing.md", "java", "examples/java-orders/src/main/java/*.java"),
        (ROOT / "docs/guides/grpc-retries.md", "java", "examples/java-orders/src/main/java/SafeAppend.java"),
    ],
    ids=["chat", "agent", "agent-page", "failing-records", "orders-go", "orders-java", "safe-append"],
)
def test_excerpts_are_in_the_example_program(page, language, sources):
    """An excerpt may omit code where it has an empty line."""
    program = code_lines("".join(path.read_text() for path in ROOT.glob(sources)))
    excerpts = [code_lines(part) for block in blocks(page, language) for part in block.split("\n\n")]
    assert excerpts and [excerpt for excerpt in excerpts if excerpt not in program] == []
