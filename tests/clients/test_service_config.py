"""Checks proto/grpc_service_config.json against the protos, and with plain stubs of three gRPC libraries."""

import itertools
import json
import subprocess
import sys
import threading
import time

import pytest
from google.protobuf import descriptor_pb2

import java_example
from harness.clients.official_clients import ANY_STREAM, GO_ENVIRONMENT
from harness.commands.external import run
from harness.protocols import raw_http
from harness.servers.millrace_cluster import RetryingBasin
from harness.servers.millrace_process import ROOT, wait_until
from process_faults import frozen, killed

CONFIG = ROOT / "proto/grpc_service_config.json"
STUBS = ROOT / "tests/clients/stubs"


def test_the_configuration_retries_exactly_the_idempotent_methods(tmp_path):
    descriptors = tmp_path / "descriptors"
    protos = sorted(ROOT.glob("proto/millrace/v1/*.proto"))
    run(sys.executable, "-m", "grpc_tools.protoc", f"-I{ROOT / 'proto'}", f"-o{descriptors}", *protos)
    idempotent = [
        f"{file.package}.{service.name}/{method.name}"
        for file in descriptor_pb2.FileDescriptorSet.FromString(descriptors.read_bytes()).file
        for service in file.service
        for method in service.method
        if method.options.idempotency_level != descriptor_pb2.MethodOptions.IDEMPOTENCY_UNKNOWN
    ]
    bounded, waiting = json.loads(CONFIG.read_text())["methodConfig"]

    def names(entry):
        return [f"{name['service']}/{name['method']}" for name in entry["name"]]

    assert sorted(names(bounded) + names(waiting)) == sorted(idempotent)
    assert "millrace.v1.RecordService/AppendOnce" in names(bounded) and bounded["timeout"] == "30s"
    # A read may wait for records, so only its caller knows a deadline.
    assert names(waiting) == ["millrace.v1.RecordService/Read", "millrace.v1.RecordService/ReadSession"]
    assert "timeout" not in waiting and waiting["retryPolicy"] == bounded["retryPolicy"]


class Appender:
    """A program like SafeAppend.java, which appends the numbers from 0. It gets each after the previous result."""

    def __init__(self, command, stream):
        self.stream = stream
        command = [*command, stream.basin.name, stream.name]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.seq_nums = []
        self.latencies = []
        self._is_stopping = False
        self._feeder = threading.Thread(target=self._feed, daemon=True)
        self._feeder.start()

    def _feed(self):
        while not self._is_stopping:
            started = time.monotonic()
            print(f"key-{len(self.seq_nums)} {len(self.seq_nums)}", file=self.process.stdin, flush=True)
            if not (line := self.process.stdout.readline()):
                return
            self.latencies.append(time.monotonic() - started)
            self.seq_nums.append(int(line))
            time.sleep(0.02)

    def wait_for_appends(self):
        """Waits for more appends than there are nodes, so that each connection has had one."""
        goal = len(self.seq_nums) + 10
        wait_until(lambda: len(self.seq_nums) >= goal or self.process.poll() is not None, "ten appends", 90)
        assert self.process.poll() is None, "an append has failed"

    def check_records(self):
        self._is_stopping = True
        self._feeder.join()
        expected = list(range(len(self.seq_nums)))
        assert self.seq_nums == expected and self.stream.tail()["seq_num"] == len(expected)
        bodies = []
        while len(bodies) < len(expected):
            bodies += [int(record["body"]) for record in self.stream.read(seq_num=len(bodies)).json()["records"]]
        assert bodies == expected

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._is_stopping = True
        self.process.kill()
        self.process.wait()


def hedging_config(folder):
    """Returns a directory with the configuration, after the change that the manual describes for grpc-java."""
    config = json.loads(CONFIG.read_text())
    codes = config["methodConfig"][0].pop("retryPolicy")["retryableStatusCodes"]
    config["methodConfig"][0]["hedgingPolicy"] = {"maxAttempts": 5, "hedgingDelay": "1s", "nonFatalStatusCodes": codes}
    folder.mkdir(exist_ok=True)
    (folder / CONFIG.name).write_text(json.dumps(config))
    return folder


@pytest.fixture
def command(library, tmp_path, tmp_path_factory):
    """A function that returns the command of the library's program for some nodes, without the basin and stream."""
    if library.startswith("go"):
        source = STUBS / "safe_append.go"
        run("go", "build", "-o", tmp_path, source, cwd=ROOT / "clients/go", environment=GO_ENVIRONMENT)
    jar = java_example.build(tmp_path_factory.getbasetemp()) if library.startswith("java") else None

    def for_nodes(nodes):
        addresses = ",".join(f"{node.host}:{node.port}" for node in nodes)
        if library == "python":
            return [sys.executable, STUBS / "safe_append.py", CONFIG, addresses]
        if library.startswith("go"):
            deadline = "1s" if library == "go-deadline" else "0"
            return [tmp_path / "safe_append", "-config", CONFIG, "-deadline", deadline, addresses]
        classes = f"{hedging_config(tmp_path / 'hedging')}:{jar}" if library == "java-hedging" else jar
        return [*java_example.java(tmp_path, nodes), "-cp", classes, "SafeAppend", f"millrace:{nodes[0].port}"]

    return for_nodes


@pytest.fixture
def cluster(tmp_path, driver):
    with java_example.cluster_on_one_port(tmp_path, driver) as cluster:
        yield cluster


def append_through(fault, victim, cluster, command):
    """Returns the longest time that an append has taken during the fault. The first node is the leader."""
    stream = RetryingBasin.create(cluster.nodes[0].target).create_stream()
    cluster.move_leader(ANY_STREAM, cluster.nodes[0])
    with Appender(command, stream) as appender:
        appender.wait_for_appends()
        first = len(appender.latencies)
        with fault(victim):
            appender.wait_for_appends()
            longest = max(appender.latencies[first:])
        cluster.wait()
        appender.check_records()
    return longest


@pytest.mark.parametrize("library", ["python"])
def test_stubs_append_once_while_the_leader_is_killed(cluster, command):
    append_through(killed, cluster.nodes[0], cluster, command(cluster.nodes))


@pytest.mark.full
@pytest.mark.exclusive
@pytest.mark.parametrize("library", ["java", "java-hedging", "go", "go-deadline", "python"])
def test_stubs_append_once_through_every_failover(library, cluster, command):
    """Prints the times that docs/guides/grpc-retries.md reports."""
    leader, follower, _ = cluster.nodes
    situations = {
        "the leader, with the address of a follower": (leader, [follower]),
        "the leader, with all addresses": (leader, cluster.nodes),
        "a follower, with all addresses": (follower, cluster.nodes),
    }
    for fault, (name, (victim, nodes)) in itertools.product([killed, frozen], situations.items()):
        longest = append_through(fault, victim, cluster, command(nodes))
        print(f"{library}: {fault.__name__} {name}: the longest append took {longest:.1f} s")


@pytest.mark.full
@pytest.mark.xdist_group("java_example")
@pytest.mark.parametrize("library", ["java", "go", "python"])
def test_stubs_wait_for_the_restart_of_a_single_server(server, command):
    stream = raw_http.Account(server.target).create_basin().create_stream()
    with Appender(command([server]), stream) as appender:
        appender.wait_for_appends()
        with killed(server):
            # Without `waitForReady`, the five attempts would be used up by then.
            time.sleep(9)
        appender.wait_for_appends()
        appender.check_records()
