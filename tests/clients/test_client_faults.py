"""Millrace's clients store each record once and in order, and read all records, whatever fails.

The marker `rule` names the row of docs/contributors/client-rules.md that a test checks.
"""

import contextlib
import math
import re
import signal
import time

import pytest

from harness.clients.client_workload import cluster_workloads, stored_bodies, workloads
from harness.clients.official_clients import (
    ANY_STREAM,
    GO_ENVIRONMENT,
    GRPC_LANGUAGES,
    LARGE_BODY,
    Feeder,
    Scenario,
    one_group_cluster,
    rust_example,
)
from harness.commands.external import run
from harness.faults.client_proxies import Relay
from harness.protocols.raw_subscription import create_consumer
from harness.servers.millrace_cluster import RetryingBasin
from harness.servers.millrace_process import ROOT, Millrace, free_port, wait_until
from harness.suite.markers import full_for_http_clients, grpc_clients, http_clients

pytestmark = [pytest.mark.millrace_only, pytest.mark.xdist_group("client_faults")]

# Longer than two of the intervals at which a client requests the list of nodes.
DISCOVERY_SECONDS = 12
# The other stages also count the appends that a node leads for the clients of other nodes.
CLIENT_APPENDS = 'millrace_append_seconds_count{stage="total"}'


def leader_of(cluster):
    return wait_until(lambda: next((node for node in cluster.nodes if cluster.leads(node, ANY_STREAM)), None))


def all_endpoints(first, cluster):
    return ",".join(node.target for node in sorted(cluster.nodes, key=lambda node: node is not first))


@pytest.mark.rule("Failover")
def test_leader_is_killed(programs, cluster):
    leader = leader_of(cluster)
    with cluster_workloads(programs, cluster, all_endpoints(leader, cluster)):
        leader.kill_running()


@grpc_clients
@pytest.mark.rule("Routing")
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
@pytest.mark.parametrize("stop", [Millrace.terminate, Millrace.kill_running])
@pytest.mark.rule("Failover")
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
@pytest.mark.rule("Hints")
def test_advertised_addresses_are_unreachable(programs, tmp_path, driver):
    cluster = one_group_cluster(tmp_path, driver)
    for node in cluster.nodes:
        node.arguments += ["--advertise", f"{node.host}:{free_port()}"]
    with cluster, cluster.balancer() as endpoint, cluster_workloads(programs, cluster, endpoint):
        leader_of(cluster).kill_running()


@pytest.mark.full
@pytest.mark.rule("Discovery")
def test_idle_clients_follow_the_exchange_of_all_nodes(build, tmp_path, driver):
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(one_group_cluster(tmp_path, driver, "--shards", "1", "--workers", "1"))
        old = list(cluster.nodes)
        clients = {}
        for program in map(build, GRPC_LANGUAGES):
            basin = RetryingBasin.create(old[0].target)
            basin.create_stream(name="s")
            create_consumer(basin)
            modes = {"subscribe": ["--consumer", "c"], "read": ["--stream", "s"], "produce": ["--stream", "s"]}
            clients[basin] = [
                stack.enter_context(Scenario(program, mode, old[0].target, "--basin", basin.name, *flags))
                for mode, flags in modes.items()
            ]
        for consumer, reader, producer in clients.values():
            producer.send("before")
            reader.wait_for_lines(1)
            consumer.wait_for_lines(2)
        cluster.grow(3)
        time.sleep(DISCOVERY_SECONDS)
        cluster.remove(*old)
        for consumer, reader, producer in clients.values():
            producer.send("after")
            for client in (reader, consumer):
                client.wait_for(lambda lines: ["record", "s", "1", "after"] in lines, "the new record")


@grpc_clients
@pytest.mark.rule("Routing")
def test_reader_moves_to_the_leader(program, cluster):
    seed, leader, _ = cluster.nodes
    stream = RetryingBasin.create(seed.target).create_stream()
    cluster.move_leader(ANY_STREAM, leader)

    def is_reading_at_the_leader():
        stream.append("record")
        return leader.metric("millrace_sessions ")

    with Scenario(program, "read", seed.target, "--basin", stream.basin.name, "--stream", stream.name):
        wait_until(is_reading_at_the_leader, "a session at the leader", interval=0.2)


@pytest.mark.rule("Silence")
@pytest.mark.rule("Logging")
@pytest.mark.parametrize("mode", ["produce", "append"])
@pytest.mark.standalone
def test_writer_replaces_a_silent_connection_and_logs_that(program, basin, stream, mode):
    flags = ["--basin", basin.name, "--stream", stream.name, "--retry-secs", "10"]
    with Relay(basin.target) as relay, Scenario(program, mode, relay.target, *flags) as writer:
        writer.send("first")
        writer.wait_for_lines(1)
        relay.silence_connections()
        writer.send("second")
        assert writer.finish() == 0
    assert stored_bodies(stream) == ["first", "second"]
    warning, *_, recovery = writer.log
    assert "WARN" in warning and "request is failing; retrying" in warning
    assert relay.target.removeprefix("http://") in warning
    assert "request has recovered" in recovery


@pytest.mark.full
@pytest.mark.rule("Silence")
def test_all_sessions_replace_silent_connections(programs, server):
    with Relay(server.target) as relay, workloads(programs, relay.target, lambda: server.target):
        relay.silence_connections()


@full_for_http_clients
@pytest.mark.rule("Slow links")
@pytest.mark.parametrize("mode", ["produce", pytest.param("append", marks=pytest.mark.full)])
@pytest.mark.standalone
def test_upload_may_take_longer_than_its_timeout(programs, basin, mode):
    """The link needs 12 s. Without counting progress, a client would give up after attempts of 3 and 6 s."""
    with contextlib.ExitStack() as stack:
        relay = stack.enter_context(Relay(basin.target, upload_bytes_per_second=len(LARGE_BODY) // 12))
        writers = []
        for program in programs.values():
            flags = ["--basin", basin.name, "--stream", basin.create_stream().name, "--retry-secs", "1"]
            writers.append(stack.enter_context(Scenario(program, mode, relay.target, *flags)))
            writers[-1].send(LARGE_BODY)
        for writer in writers:
            assert writer.finish() == 0, writer.lines


@pytest.mark.full
@pytest.mark.rule("Slow links")
@pytest.mark.standalone
def test_download_may_take_longer_than_its_timeout(programs, account):
    """The link needs 35 s, which is more than any timeout."""
    basin = account.create_basin()
    basin.create_stream(name="s").append(LARGE_BODY)
    with contextlib.ExitStack() as stack:
        relay = stack.enter_context(Relay(basin.target, download_bytes_per_second=len(LARGE_BODY) // 35))
        readers = []
        for language, program in programs.items():
            create_consumer(basin, language, start="earliest")
            for mode, *flags in (["read", "--stream", "s"], ["subscribe", "--consumer", language]):
                reader = Scenario(program, mode, relay.target, "--basin", basin.name, *flags)
                readers.append(stack.enter_context(reader))
        for reader in readers:
            reader.wait_for(lambda lines: ["record", "s", "0", LARGE_BODY] in lines, "the record")


@full_for_http_clients
@pytest.mark.rule("Appends")
def test_responses_are_dropped(programs, server):
    with Relay(server.target) as proxy:
        with workloads(programs, proxy.target, lambda: server.target) as wait_for_progress:
            for _ in range(5):
                proxy.drop_responses()
                wait_for_progress()


@pytest.mark.full
@http_clients
@pytest.mark.rule("Appends")
def test_producers_of_many_streams_outlast_resets_freezes_and_kills(program, cluster, rounds):
    """The producers share one client, so each fault finds them at different points of their batches."""
    basin = RetryingBasin.create(cluster.nodes[0].target)
    streams = [basin.create_stream(name=f"s-{number}") for number in range(20)]
    with contextlib.ExitStack() as stack:
        relays = [stack.enter_context(Relay(node.target)) for node in cluster.nodes]
        flags = ["--basin", basin.name, "--stream", "s", "--streams", str(len(streams)), "--retry-secs", "90"]
        writer = stack.enter_context(Scenario(program, "produce", ",".join(each.target for each in relays), *flags))
        feeder = Feeder(writer, 10)

        def wait_for_progress():
            writer.wait_for_lines(feeder.count + 20)

        def lead_at_the_writers_node():
            wait_for_progress()
            before = {node: node.metric(CLIENT_APPENDS) for node in cluster.nodes}
            wait_for_progress()
            busiest = max(before, key=lambda node: node.metric(CLIENT_APPENDS) - before[node])
            cluster.move_leader(ANY_STREAM, busiest)
            return busiest

        for _ in range(rounds(default=1, full=4)):
            for fault in [Relay.reset_connections, Relay.drop_responses] * 3:
                wait_for_progress()
                for relay in relays:
                    fault(relay)
            frozen = lead_at_the_writers_node()
            frozen.process.send_signal(signal.SIGSTOP)
            wait_for_progress()
            frozen.process.send_signal(signal.SIGCONT)
            cluster.wait()
            killed = lead_at_the_writers_node()
            killed.kill_running()
            wait_for_progress()
            killed.spawn()
            cluster.wait()
        numbers = [str(number) for number in range(feeder.stop())]
        assert writer.finish() == 0, writer.lines[-1]
    assert writer.lines == [["ack", *[number] * len(streams), number] for number in numbers]
    assert [stored_bodies(stream) for stream in streams] == [numbers] * len(streams)


@full_for_http_clients
@pytest.mark.rule("Consumers")
def test_single_server_is_killed(programs, server):
    with workloads(programs, server.target, lambda: server.target):
        server.kill_running()
        # Unlike `start`, this keeps the port.
        server.spawn()


@pytest.mark.parametrize("mode", ["produce", "append"])
@pytest.mark.rule("Deleted streams")
def test_append_to_a_deleted_stream_has_no_effect(program, basin, stream, mode):
    with Scenario(program, mode, basin.target, "--basin", basin.name, "--stream", stream.name) as writer:
        writer.send("first")
        writer.wait_for_lines(1)
        assert stream.send("DELETE").status == 202
        writer.send("second")
        assert writer.finish() == 1
        assert writer.lines[1][:2] == ["error", "no_effect"] and writer.lines[1][2].startswith("stream_")


@pytest.mark.rule("Leases")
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


@pytest.mark.rule("Leases")
@pytest.mark.standalone
def test_lease_outlasts_a_silent_connection(program, basin):
    def is_kept():
        """A stall of the machine can end the lease too, so the test may need several rounds."""
        flags = ["--basin", basin.name, "--stream", basin.create_stream().name]
        with Relay(basin.target) as relay, Scenario(program, "lease", relay.target, *flags) as holder:
            holder.wait_for_lines(1)
            relay.silence_connections()
            # The lease lasts 3 s.
            time.sleep(4)
            return holder.finish() == 0 and ["lost"] not in holder.lines

    wait_until(is_kept, "a renewal on a new connection")


# The race detector needs its own build of every package, which is faster without optimisation.
@pytest.mark.parametrize("options", [[], ["-race", "-gcflags=all=-N -l -dwarf=false"]], ids=["plain", "race"])
def test_go_unit_tests_and_examples(server, options):
    environment = GO_ENVIRONMENT | {"MILLRACE_ENDPOINT": server.target}
    command = ["go", "test", "-v", "-count=1", "-vet=off", *options, "./..."]
    output = run(*command, cwd=ROOT / "clients/go", environment=environment)
    assert "--- PASS: ExampleProducer" in output
    # It is skipped without the file of the traces, which the published module lacks.
    assert "--- PASS: TestMemberTraces (" in output


def test_first_example_of_the_go_readme_works_on_a_new_server(server, tmp_path):
    client = ROOT / "clients/go"
    example = re.search(r"```go\n(.*?)```", (client / "README.md").read_text(), re.S)[1]
    (tmp_path / "main.go").write_text(example.replace("http://127.0.0.1:8080", server.target))
    assert run("go", "run", tmp_path / "main.go", cwd=client, environment=GO_ENVIRONMENT).splitlines() == ["0 hi"]


def test_rust_quick_start(server):
    assert run(rust_example("quick_start"), environment={"MILLRACE_ENDPOINT": server.target})


@pytest.mark.full
def test_generated_go_code_is_current(tmp_path):
    run(ROOT / "scripts/generate-go-client", tmp_path, environment=GO_ENVIRONMENT)
    run("diff", "-ru", tmp_path, ROOT / "clients/go/millracepb")


@pytest.mark.full
def test_generated_rust_code_is_current():
    run(ROOT / "scripts/generate-rust-proto", "--check")
