"""The Rust and Go clients store each record once and in order, and read all records, whatever fails."""

import contextlib
import math
import signal
import socket
import threading
import time

import pytest

from command import run
from millrace_cluster import RetryingBasin
from millrace_process import ROOT, Millrace, free_port, wait_until
from official_clients import (
    ANY_STREAM,
    GO_ENVIRONMENT,
    LANGUAGES,
    Feeder,
    Scenario,
    build_scenario,
    one_group_cluster,
    rust_example,
)
from raw_subscription import create_consumer

pytestmark = [pytest.mark.millrace_only, pytest.mark.xdist_group("client_faults")]


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    return {language: build_scenario(language, tmp_path_factory.mktemp(language)) for language in LANGUAGES}


@pytest.fixture(params=LANGUAGES)
def program(request, programs):
    return programs[request.param]


@pytest.fixture
def server(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ["--segment-bytes", "16MiB"]) as server:
        yield server


@pytest.fixture
def cluster(tmp_path, driver):
    with one_group_cluster(tmp_path, driver) as cluster:
        yield cluster


def stored_bodies(stream):
    bodies, tail = [], stream.tail()["seq_num"]
    while len(bodies) < tail:
        bodies += [record["body"] for record in stream.read(seq_num=len(bodies)).json()["records"]]
    return bodies


class Workload:
    """A producer, a unary writer, a reader of the producer's stream, and a consumer of both streams."""

    def __init__(self, stack, program, endpoint, basin, *flags):
        self.basin = basin

        def start(mode, *arguments):
            return stack.enter_context(Scenario(program, mode, endpoint, "--basin", basin.name, *arguments, *flags))

        create_consumer(basin, "all")
        self.feeders = {}
        for mode, window in (("produce", 200), ("append", 2)):
            basin.create_stream(name=mode)
            self.feeders[mode] = Feeder(start(mode, "--stream", mode), window)
        self.reader = start("read", "--stream", "produce")
        self.consumer = start("subscribe", "--consumer", "all")

    def wait_for_progress(self):
        """Waits until records that are sent from now on are acknowledged and read."""
        for mode, feeder in self.feeders.items():
            count = feeder.count + 20
            feeder.scenario.wait_for_lines(count)
            self.wait_until_read(mode, count)

    def wait_until_read(self, name, count):
        last = ["record", name, str(count - 1), str(count - 1)]
        for client in [self.consumer, *([self.reader] if name == "produce" else [])]:
            client.wait_for(lambda lines: last in lines, f"record {count - 1} of {name}")

    def verify(self, target):
        basin = RetryingBasin(target, self.basin.name)
        for mode, feeder in self.feeders.items():
            numbers = [str(number) for number in range(feeder.stop())]
            assert feeder.scenario.finish() == 0, feeder.scenario.lines[-1]
            assert feeder.scenario.lines == [["ack", number, number] for number in numbers]
            assert stored_bodies(basin.stream(mode)) == numbers
            self.wait_until_read(mode, len(numbers))
            # A consumer may repeat records, but first receives each in order.
            delivered = [int(line[2]) for line in self.consumer.lines[1:] if line[1] == mode]
            assert list(dict.fromkeys(delivered)) == list(range(len(numbers)))
            if mode == "produce":
                assert self.reader.lines == [["record", mode, number, number] for number in numbers]
        assert self.reader.finish() == 0 and self.consumer.finish() == 0


@contextlib.contextmanager
def workloads(programs, endpoint, target_of, *flags):
    """Runs a workload for each language. Yields a function that waits for progress, and verifies them at the end."""
    with contextlib.ExitStack() as stack:
        running = [
            Workload(stack, program, endpoint, RetryingBasin.create(target_of()), *flags)
            for program in programs.values()
        ]

        def wait_for_progress():
            for workload in running:
                workload.wait_for_progress()

        wait_for_progress()
        yield wait_for_progress
        wait_for_progress()
        for workload in running:
            workload.verify(target_of())


def cluster_workloads(programs, cluster, endpoint):
    return workloads(programs, endpoint, lambda: next(filter(Millrace.alive, cluster.nodes)).target)


def leader_of(cluster):
    return wait_until(lambda: next((node for node in cluster.nodes if cluster.leads(node, ANY_STREAM)), None))


def all_endpoints(first, cluster):
    return ",".join(node.target for node in sorted(cluster.nodes, key=lambda node: node is not first))


def test_leader_is_killed(programs, cluster):
    leader = leader_of(cluster)
    with cluster_workloads(programs, cluster, all_endpoints(leader, cluster)):
        leader.kill_running()


def test_producer_with_one_endpoint_finds_the_leader_and_outlives_that_endpoint(program, cluster):
    seed, leader, _ = cluster.nodes
    stream = RetryingBasin.create(seed.target).create_stream()
    cluster.move_leader(ANY_STREAM, leader)
    with Scenario(program, "produce", seed.target, "--basin", stream.basin.name, "--stream", stream.name) as producer:
        feeder = Feeder(producer, 50)
        wait_until(lambda: leader.metric("millrace_sessions "), "a session at the leader")
        seed.kill_running()
        producer.wait_for_lines(feeder.count + 100)
        count = feeder.stop()
        assert producer.finish() == 0
    stream = RetryingBasin(leader.target, stream.basin.name).stream(stream.name)
    assert stored_bodies(stream) == [str(number) for number in range(count)]


@pytest.mark.full
def test_leader_is_frozen(programs, cluster):
    leader = leader_of(cluster)
    with cluster_workloads(programs, cluster, all_endpoints(leader, cluster)) as wait_for_progress:
        leader.process.send_signal(signal.SIGSTOP)
        wait_for_progress()
        # The abandoned requests are still in its socket buffers.
        leader.process.send_signal(signal.SIGCONT)
        cluster.wait()


@pytest.mark.full
@pytest.mark.parametrize("stop", [Millrace.terminate, Millrace.kill_running])
def test_each_node_restarts(programs, cluster, stop):
    with cluster_workloads(programs, cluster, cluster.nodes[0].target) as wait_for_progress:
        for node in cluster.nodes:
            stop(node)
            node.spawn()
            cluster.wait()
            wait_for_progress()


@pytest.mark.full
def test_replica_of_the_leader_moves(programs, cluster):
    leader, spare = leader_of(cluster), cluster.add_node_without_replicas()
    group = cluster.group_of(ANY_STREAM)
    with cluster_workloads(programs, cluster, leader.target) as wait_for_progress:
        cluster.manage("move-replica", group, leader.peer, spare.peer)
        wait_until(lambda: group not in cluster.data_groups()[leader], "the replica has moved", 120, 0.3)
        wait_for_progress()
        # The new replica knows the writers and positions only from a snapshot and the log after it.
        cluster.move_leader(ANY_STREAM, spare)


@pytest.mark.full
def test_advertised_addresses_are_unreachable(programs, tmp_path, driver):
    cluster = one_group_cluster(tmp_path, driver)
    for node in cluster.nodes:
        node.arguments += ["--advertise", f"{node.host}:{free_port()}"]
    with cluster, cluster.balancer() as endpoint, cluster_workloads(programs, cluster, endpoint):
        leader_of(cluster).kill_running()


class ResponseDropper:
    """A proxy for a server's client port. After `drop_responses`, each open connection closes at its next response."""

    def __init__(self, server):
        self.server, self.generation = server, 0
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.target = "http://%s:%d" % self.listener.getsockname()
        threading.Thread(target=self.accept, daemon=True).start()

    def drop_responses(self):
        self.generation += 1

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                client, upstream = self.listener.accept()[0], socket.create_connection(("127.0.0.1", self.server.port))
                for arguments in ((client, upstream, None), (upstream, client, self.generation)):
                    threading.Thread(target=self.relay, args=arguments, daemon=True).start()

    def relay(self, sender, receiver, generation):
        with sender, contextlib.suppress(OSError):
            receiver.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while (data := sender.recv(1 << 16)) and generation in (None, self.generation):
                receiver.sendall(data)
            receiver.shutdown(socket.SHUT_RDWR)

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()


def test_responses_are_dropped(programs, server):
    with contextlib.closing(ResponseDropper(server)) as proxy:
        with workloads(programs, proxy.target, lambda: server.target) as wait_for_progress:
            for _ in range(5):
                proxy.drop_responses()
                wait_for_progress()


def test_single_server_is_killed(programs, server):
    with workloads(programs, server.target, lambda: server.target):
        server.kill_running()
        # Unlike `start`, this keeps the port.
        server.spawn()


@pytest.mark.parametrize("mode", ["produce", "append"])
def test_append_to_a_deleted_stream_has_no_effect(program, basin, stream, mode):
    with Scenario(program, mode, basin.target, "--basin", basin.name, "--stream", stream.name) as writer:
        writer.send("first")
        writer.wait_for_lines(1)
        assert stream.send("DELETE").status == 202
        writer.send("second")
        assert writer.finish() == 1
        assert writer.lines[1][:2] == ["error", "no_effect"] and writer.lines[1][2].startswith("stream_")


def test_lease_is_renewed_until_another_process_fences_the_stream(program, basin):
    def is_renewed_and_then_lost():
        """Returns false if the lease ends before a renewal, which a stall of two seconds can cause."""
        stream, shortest_ms = basin.create_stream(), math.inf
        with Scenario(program, "lease", basin.target, "--basin", basin.name, "--stream", stream.name) as holder:
            holder.wait_for_lines(1)
            while (lease := stream.send("GET", "/lease").json().get("lease")) and lease["expires_in_ms"] <= shortest_ms:
                shortest_ms = lease["expires_in_ms"]
                time.sleep(0.05)
            if not lease:
                return False
            stream.fence("another")
            holder.wait_for(lambda lines: lines[-1] == ["lost"], "the loss of the lease")
            return True

    wait_until(is_renewed_and_then_lost, "a renewal")


def test_go_unit_tests_and_examples(server):
    environment = GO_ENVIRONMENT | {"MILLRACE_ENDPOINT": server.target}
    output = run("go", "test", "-v", "-count=1", "-vet=all", ".", cwd=ROOT / "clients/go", environment=environment)
    assert "--- PASS: ExampleProducer" in output
    assert run("gofmt", "-l", ".", cwd=ROOT / "clients/go") == ""


def test_rust_quick_start(server):
    assert run(rust_example("quick_start"), environment={"MILLRACE_ENDPOINT": server.target})


@pytest.mark.full
def test_generated_go_code_is_current(tmp_path):
    run(ROOT / "scripts/generate-go-client", tmp_path, environment=GO_ENVIRONMENT)
    run("diff", "-ru", tmp_path, ROOT / "clients/go/millracepb")


def test_generated_rust_code_is_current():
    run(ROOT / "scripts/generate-rust-proto", "--check")
