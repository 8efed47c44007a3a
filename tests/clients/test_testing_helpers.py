"""The helpers with which applications start a server in their tests, in Python and in Node."""

import contextlib
import os
import pathlib
import shutil
import subprocess
import sys

import pytest

from harness.clients.official_clients import HTTP_LANGUAGES, install_typescript_client
from harness.commands import guides
from harness.commands.external import run
from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace, binary, free_port, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.millrace_only, pytest.mark.one_driver]

PAGE = "guides/test-an-application.md"
# Each program passes its arguments to the server, creates a basin, prints a line, and then waits for one.
PYTHON_PROGRAM = """
import os, sys
import millrace.blocking, millrace.testing
server = millrace.testing.Server(sys.argv[1:])
os.environ.update(server.environment)
server.new_basin_name()
with millrace.blocking.Client() as client:
    basin = client.basin(server.new_basin_name())
    basin.ensure()
print(server.endpoint, server.token, basin.name, flush=True)
if input() == "stop":
    server.stop()
    server.stop()
    print("stopped", flush=True)
    input()
"""
NODE_PROGRAM = """
import { createInterface } from "node:readline";
import { Basin, Client } from "@millrace/client";
import { startServer } from "@millrace/client/testing";
const server = await startServer({ flags: process.argv.slice(2) });
Object.assign(process.env, server.environment);
server.newBasinName();
const basin = await server.newBasin();
if (!(basin instanceof Basin)) throw new Error("the helper has its own copy of the client");
await new Client().basin(basin.name).ensure();
console.log(server.endpoint, server.token, basin.name);
for await (const line of createInterface(process.stdin)) {
  if (line !== "stop") break;
  await server.stop();
  await server.stop();
  console.log("stopped");
}
"""


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    """The directory for temporary files. Also sets the variables of a developer who works with production."""
    folder = tmp_path / "temporary files"
    folder.mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setenv("MILLRACE_TEST_BINARY", os.path.abspath(binary()))
    monkeypatch.setenv("S2_ACCOUNT_ENDPOINT", "http://127.0.0.1:1")
    monkeypatch.setenv("S2_ACCESS_TOKEN", "production")
    monkeypatch.setenv("MILLRACE_CONFIG", "production.toml")
    return folder


@pytest.fixture(params=HTTP_LANGUAGES)
def program(request, tmp_path):
    if request.param == "python":
        return [sys.executable, "-c", PYTHON_PROGRAM]
    install_typescript_client(tmp_path)
    (tmp_path / "program.mjs").write_text(NODE_PROGRAM)
    return ["node", tmp_path / "program.mjs"]


@contextlib.contextmanager
def started(program):
    """Yields the process, the account of its server, and the name of its basin."""
    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            endpoint, token, basin = process.stdout.readline().split()
            account = raw_http.Account(endpoint)
            account.token = token
            yield process, account, basin
        finally:
            process.kill()


def stop(process):
    print("stop", file=process.stdin, flush=True)
    assert process.stdout.readline() == "stopped\n"


def basins(account):
    return [basin["name"] for basin in account.send("GET", "/basins").json()["basins"] if not basin.get("deleted_at")]


def processes_in(folder):
    """Returns the servers and watchdogs that have a directory in this one."""
    found = []
    for path in pathlib.Path("/proc").glob("[0-9]*/environ"):
        with contextlib.suppress(OSError):
            if f"MILLRACE_DATA={folder}/".encode() in path.read_bytes():
                found.append(path.parent.name)
    return found


def test_two_servers_are_separate_and_stop_removes_them(program, temporary):
    with started(program) as (first, account, basin), started(program) as (second, other_account, other_basin):
        assert (basins(account), basins(other_account)) == ([basin], [other_basin])
        assert raw_http.request(account.target, "GET", "/v1/basins").status == 401
        assert len(list(temporary.iterdir())) == 2 and processes_in(temporary)
        stop(first)
        assert basins(other_account) == [other_basin]
        stop(second)
        assert list(temporary.iterdir()) == []
        wait_until(lambda: not processes_in(temporary), "the watchdogs have ended")


@pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "forgotten"])
def test_server_disappears_with_tests_that_do_not_stop_it(program, temporary, is_killed):
    with started(program) as (process, _, _):
        if not is_killed:
            process.communicate("exit\n", timeout=120)
            assert process.returncode == 0
    wait_until(lambda: not processes_in(temporary) and not list(temporary.iterdir()), "nothing remains")


def test_running_server_loses_only_the_basins_of_the_tests(program, tmp_path, monkeypatch):
    token = "the-token-of-the-running-server"
    with Millrace(tmp_path / "data", arguments=["--root-token", token]) as server:
        monkeypatch.setenv("MILLRACE_TEST_ENDPOINT", f"{server.target}/")
        monkeypatch.setenv("MILLRACE_TEST_TOKEN", token)
        monkeypatch.setenv("MILLRACE_TEST_BINARY", "absent")
        with started(program) as (process, account, basin), started(program) as (_, _, other_basin):
            assert set(basins(account)) == {basin, other_basin}
            stop(process)
            assert basins(account) == [other_basin]


def test_failed_start_names_its_cause_and_leaves_nothing(program, temporary, monkeypatch):
    def error(*flags):
        result = subprocess.run([*program, *flags], stdin=subprocess.DEVNULL, capture_output=True, text=True)
        assert result.returncode == 1 and list(temporary.iterdir()) == []
        return result.stderr

    assert "unexpected argument '--no-such-flag'" in error("--no-such-flag")
    monkeypatch.setenv("MILLRACE_TEST_BINARY", "absent")
    assert "set MILLRACE_TEST_BINARY, or run the container image" in error()
    monkeypatch.setenv("MILLRACE_TEST_ENDPOINT", f"http://127.0.0.1:{free_port()}")
    assert "that the server is running" in error()


def write_example(language, path):
    [example] = [block.text for block in guides.code_blocks(PAGE) if block.language == language]
    path.write_text(example)


def test_pytest_example_passes_twice_on_one_server(temporary, tmp_path):
    """tests/deploy/test_wheels.py runs it with the guide's commands."""
    write_example("python", tmp_path / "test_chat.py")
    shutil.copy(tmp_path / "test_chat.py", tmp_path / "test_chat_again.py")
    assert "2 passed" in run(sys.executable, "-m", "pytest", cwd=tmp_path)
    assert list(temporary.glob("millrace-*")) == []


def test_pytest_example_passes_with_a_running_server_without_tokens(server, temporary, tmp_path):
    write_example("python", tmp_path / "test_chat.py")
    environment = {"MILLRACE_TEST_ENDPOINT": server.target, "MILLRACE_TEST_BINARY": "absent"}
    assert "1 passed" in run(sys.executable, "-m", "pytest", cwd=tmp_path, environment=environment)


@pytest.mark.guide("guides/test-an-application.md", "With Node")
def test_node_example_passes_with_the_binary_on_the_path(guide, tmp_path):
    install_typescript_client(tmp_path)
    write_example("js", tmp_path / "chat.test.mjs")
    assert " pass 1\n" in guides.shell(guide.script(), tmp_path)
