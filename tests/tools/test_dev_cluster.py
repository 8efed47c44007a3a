"""`millrace cluster dev`: starts, fails over, stops with its supervisor, and restarts on the same data."""

import contextlib
import http.client
import json
import os
import pathlib
import re
import signal
import socket
import subprocess
import time

import pytest

from harness.protocols import raw_http
from harness.servers.millrace_process import binary, faults_binary, free_port, wait_until
from harness.suite.markers import full_except_first
from run_tool import SMALL, millrace


def ports():
    return ["--port", str(free_port()), "--kafka-port", str(free_port()), "--peer-port", "0"]


@contextlib.contextmanager
def foreground(folder, *arguments, program=None, flags=()):
    """Yields the supervisor's process and its banner once the cluster is ready."""
    command = [program or binary(), "cluster", "dev", "--dir", folder, *ports(), *arguments, "--", *SMALL, *flags]
    # The nodes must not inherit this setting.
    environment = os.environ | {"MILLRACE_TIER": "file:/missing/tier"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as supervisor:
        try:
            banner = ""
            while "Ctrl-C" not in banner:
                banner += (line := supervisor.stdout.readline())
                assert line, "the cluster did not start"
            yield supervisor, banner
        finally:
            supervisor.kill()


def control(folder, *arguments):
    """Runs a subcommand, and returns the description of the cluster."""
    result = millrace("cluster", "dev", *arguments, "--dir", folder, "--json")
    assert result.returncode == 0, result
    return json.loads(result.stdout)


def health(folder):
    return millrace("cluster", "dev", "status", "--dir", folder).stdout.partition(":")[0]


def is_running(pid):
    try:
        return pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def endpoint(banner):
    return re.search(r"HTTP +(\S+)", banner)[1]


def succeed(request):
    """Repeats a request while leaders change, and returns its response."""

    def attempt():
        with contextlib.suppress(OSError, http.client.HTTPException):
            response = request()
            return response.status < 300 and response

    return wait_until(attempt, "the request succeeds", 60)


def create_stream(target):
    succeed(lambda: raw_http.Account(target).send("PUT", "/basins/dev-basin"))
    succeed(lambda: raw_http.Basin(target, "dev-basin").send("PUT", "/streams/log"))
    return raw_http.Basin(target, "dev-basin").stream("log")


@pytest.mark.smoke
def test_cluster_survives_a_failover_and_dies_with_its_supervisor(tmp_path):
    # A Unix socket's path cannot be this long.
    folder = tmp_path / ("long" * 30)
    with foreground(folder) as (supervisor, banner):
        stream = create_stream(endpoint(banner))
        assert f"Console  {endpoint(banner)}/console" in banner
        assert "already running" in millrace("cluster", "dev", "--dir", folder).stderr
        assert "no node 127.0.0.14" in millrace("cluster", "dev", "kill", "127.0.0.14", "--dir", folder).stderr
        name = re.search(r"cluster dev kill (\S+:\d+)", banner)[1]
        assert [node["state"] for node in control(folder, "kill", name)["nodes"]] == ["stopped", "running", "running"]
        succeed(lambda: stream.append("without node 1"))
        assert health(folder) in ("DEGRADED", "UNAVAILABLE")
        control(folder, "start", "127.0.0.11")
        pids = [node["pid"] for node in control(folder, "pause", "127.0.0.12")["nodes"]]
        assert all(map(is_running, pids))
        supervisor.kill()
        wait_until(lambda: not any(map(is_running, pids)), "the nodes exit, even the paused one")


@pytest.mark.parametrize("nodes_count", full_except_first([3, 8]))
def test_a_node_is_added_and_the_first_one_is_removed(tmp_path, nodes_count):
    with foreground(tmp_path, "--nodes", str(nodes_count), flags=["--raft-groups", "6"]) as (_, banner):
        stream = create_stream(endpoint(banner))
        succeed(lambda: stream.append("kept"))
        first, *others = control(tmp_path, "add")["nodes"]
        assert [node["zone"] for node in others[:3]] == ["zone-2", "zone-3", "zone-1"] and len(others) == nodes_count
        assert [node["pid"] for node in control(tmp_path, "remove", "127.0.0.11")["nodes"]] == [
            node["pid"] for node in others
        ]
        assert not is_running(first["pid"])
        assert succeed(lambda: stream.read(seq_num=0)).json()["records"][0]["body"] == "kept"


def test_each_node_has_its_own_directory_on_each_drive(tmp_path):
    folder, drives = tmp_path / "cluster", [tmp_path / "a", tmp_path / "b"]
    for drive in drives:
        drive.mkdir()
    with foreground(folder, flags=["--raft-groups", "6", "--drives", f"{drives[0]},{drives[1]}"]) as (_, banner):
        stream = create_stream(endpoint(banner))
        succeed(lambda: stream.append("kept"))
        assert len(control(folder, "add")["nodes"]) == 4
        nodes = control(folder, "remove", "127.0.0.11")["nodes"]
        control(folder, "down")
    for index, drive in enumerate(drives):
        (own,) = drive.iterdir()
        assert str(own) in banner
        assert sorted(map(str, own.iterdir())) == [node["drives"][index] for node in nodes]
        assert len(list(own.glob("node-*/millrace-drive.toml"))) == 3

    changed = millrace("cluster", "dev", "--dir", folder, *ports(), "--", "--drives", drives[0])
    assert changed.returncode == 2 and "other drives" in changed.stderr, changed
    taken = millrace("cluster", "dev", "--dir", tmp_path / "other", *ports(), "--", "--drives", nodes[0]["drives"][0])
    assert taken.returncode == 2 and "belongs to a Millrace node" in taken.stderr, taken
    with foreground(folder) as (_, banner):
        stream = raw_http.Basin(endpoint(banner), "dev-basin").stream("log")
        assert succeed(lambda: stream.read(seq_num=0)).json()["records"][0]["body"] == "kept"


def test_a_node_is_added_to_a_cluster_with_access_tokens(tmp_path):
    with foreground(tmp_path, "--nodes", "1", flags=["--raft-groups", "6", "--root-token", "root-token-of-the-test"]):
        assert len(control(tmp_path, "add")["nodes"]) == 2


@pytest.mark.full
def test_ctrl_c_stops_the_cluster_and_a_detached_restart_keeps_the_data(tmp_path):
    with foreground(tmp_path, "--nodes", "5") as (supervisor, banner):
        stream = create_stream(endpoint(banner))
        succeed(lambda: stream.append("kept"))
        pids = [node["pid"] for node in control(tmp_path, "heal")["nodes"]]
        supervisor.send_signal(signal.SIGINT)
        assert supervisor.wait(90) == 0 and not any(map(is_running, pids))
    assert ['signal="SIGTERM"' in log.read_text() for log in tmp_path.glob("node-*.log")] == [True] * 5
    assert "cannot be changed" in millrace("cluster", "dev", "--dir", tmp_path, "--nodes", "3").stderr

    started = millrace("cluster", "dev", "--dir", tmp_path, "--detach", "--json", *ports(), "--", *SMALL)
    try:
        cluster = json.loads(started.stdout)
        stream = raw_http.Basin(cluster["endpoint"], "dev-basin").stream("log")
        assert succeed(lambda: stream.read(seq_num=0)).json()["records"][0]["body"] == "kept"
        brokers = subprocess.run(["kcat", "-L", "-b", cluster["kafka"]], capture_output=True, text=True).stdout
        assert cluster["nodes"][0]["kafka"] in brokers
        control(tmp_path, "stop", "127.0.0.11")
        control(tmp_path, "start", "127.0.0.11")
        wait_until(lambda: health(tmp_path) == "HEALTHY", "the cluster is healthy", 90)
    finally:
        control(tmp_path, "down")
    assert not any(is_running(node["pid"]) for node in cluster["nodes"])
    wait_until(lambda: not is_running(cluster["pid"]), "the supervisor exits")


@pytest.mark.full
def test_lag_delays_appends_and_clients_leave_a_paused_node(tmp_path):
    with foreground(tmp_path, "--lag", "20ms") as (_, banner):
        stream = create_stream(endpoint(banner))
        started = time.monotonic()
        succeed(lambda: stream.append("delayed"))
        assert time.monotonic() - started > 2 * 0.012
        wait_until(lambda: health(tmp_path) == "HEALTHY", "the cluster is healthy", 90)
        with socket.create_connection(raw_http.host_and_port(endpoint(banner)), 30) as client:
            client.sendall(b"GET /health HTTP/1.1\r\nhost: localhost\r\n\r\n")
            assert client.recv(4096).startswith(b"HTTP/1.1 200")
            control(tmp_path, "pause", "127.0.0.11")
            while client.recv(4096):
                pass
        succeed(lambda: stream.append("through another node"))


@pytest.mark.full
def test_a_partition_lasts_until_it_is_healed(tmp_path):
    with foreground(tmp_path, program=faults_binary()):
        node = control(tmp_path, "cut", "127.0.0.11")["nodes"][0]
        readiness = lambda: raw_http.request(node["endpoint"], "GET", "/readyz").status
        wait_until(lambda: readiness() == 503, "the node is cut off")
        control(tmp_path, "heal")
        wait_until(lambda: readiness() == 200, "the node is back", 60)


def test_start_errors_are_explained(tmp_path):
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "file").touch()
    with socket.create_server(("127.0.0.1", 0)) as other:
        for folder, arguments, message in [
            ("other", ports(), "is not empty"),
            ("a", ["--port", other.getsockname()[1], "--peer-port", "0"], "choose another port with --port"),
            ("b", [*ports(), "--detach", "--", "--workers", "many"], "`many`"),
        ]:
            result = millrace("cluster", "dev", "--dir", tmp_path / folder, *arguments)
            assert result.returncode == 2 and message in result.stderr, result


@pytest.mark.full
def test_flags_can_name_the_address_of_each_node(tmp_path):
    port = free_port()
    with foreground(tmp_path, flags=["--kafka-listeners", f"name=second,listen={{host}}:{port}"]):
        command = ["kcat", "-L", "-b", f"127.0.0.11:{port}"]
        listing = lambda: subprocess.run(command, capture_output=True, text=True).stdout
        wait_until(lambda: all(f"127.0.0.1{number}:{port}" in listing() for number in (1, 2, 3)), "three brokers")
