"""Millrace's clients leave a frozen or partitioned node, and repeat few requests at one that is only slow.

No test limits a pause. The reason that a client logs shows that it has not waited for a long timeout.
`benches/scripts/measure client-pauses` measures the pauses.
"""

import contextlib
import itertools
import json
import re
import signal
import threading
import time

import pytest

from harness.clients.client_workload import Workload, stored_bodies, wait_for_progress
from harness.clients.management_commands import Manager
from harness.clients.official_clients import ANY_STREAM, GRPC_LANGUAGES, Scenario, one_group_cluster
from harness.faults.client_proxies import Relay, ScriptedHttpProxy, refusal, scripted_proxy
from harness.protocols.raw_subscription import create_consumer, lag
from harness.servers.millrace_cluster import RetryingBasin
from harness.servers.millrace_process import Millrace, wait_until
from harness.services.fake_s3 import Bucket
from harness.suite.markers import full_except_first, grpc_clients, http_clients

pytestmark = [pytest.mark.millrace_only, pytest.mark.xdist_group("client_silence")]

SILENT = "the node does not respond, but another one does"
CUT_OFF = "the node has lost contact with its cluster"
NO_KEEPALIVE = "has sent nothing for"
SILENCE_SECONDS = 0.6
IMPATIENT = ["--silence-ms", str(int(1000 * SILENCE_SECONDS))]
SLOW_MS = 700
SLOW_APPENDS_COUNT = 6


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def relays(stack, target):
    """Two ways to the shared server, which a client takes for two nodes."""
    return [stack.enter_context(Relay(target)) for _ in range(2)]


def endpoints(nodes):
    return ",".join(node.target for node in nodes)


def start(stack, program, mode, nodes, stream, *flags):
    names = ["--basin", stream.basin.name, "--stream", stream.name]
    return stack.enter_context(Scenario(program, mode, endpoints(nodes), *names, *flags))


def wait_for_body(client, body, count=1):
    client.wait_for(lambda lines: sum(line[-1] == body for line in lines) >= count, f"the record {body}")


def has_logged(client, language, grpc_reason):
    return (grpc_reason if language in GRPC_LANGUAGES else NO_KEEPALIVE) in "".join(client.log)


@pytest.mark.standalone
@pytest.mark.rule("Silent nodes")
@pytest.mark.parametrize("mode", ["append", "produce", "read", "run"])
def test_client_leaves_an_unreachable_node_before_its_timeout(stack, program, language, basin, mode):
    def leaves_early():
        """A stall of the machine can let the timeout come first, so the test may need several rounds."""
        relays = [stack.enter_context(Relay(basin.target)) for _ in range(2)]
        stream = basin.create_stream()
        create_consumer(basin, stream.name, prefix=stream.name)
        client = start(stack, program, mode, relays, stream, "--consumer", stream.name, *IMPATIENT)
        write = client.send if mode in ("append", "produce") else stream.append
        write("first")
        wait_for_body(client, "first")
        with relays[0].stalled():
            write("second")
            wait_for_body(client, "second")
        # The node gets the first attempt now.
        write("third")
        wait_for_body(client, "third")
        assert client.finish() == 0 and stored_bodies(stream) == ["first", "second", "third"]
        return has_logged(client, language, SILENT) and "did not respond" not in "".join(client.log)

    assert any(leaves_early() for _ in range(5))


@pytest.mark.standalone
@pytest.mark.rule("Silent nodes")
@pytest.mark.parametrize(
    "command", full_except_first(["ensure new", "read s 0", "seek c earliest", "acquire s b 60000 0", "release"])
)
def test_other_calls_leave_an_unreachable_node_before_their_timeouts(stack, program, language, account, command):
    def leaves_early():
        relays = [stack.enter_context(Relay(account.target)) for _ in range(2)]
        basin = account.create_basin()
        basin.create_stream(name="s").append("record")
        basin.create_stream(name="leased")
        create_consumer(basin, "c")
        client = stack.enter_context(Manager(program, endpoints(relays), basin, *IMPATIENT))
        assert client.run("acquire leased a 600000 0").startswith("ok")
        with relays[0].stalled():
            assert client.run(command).startswith("ok")
        assert client.finish() == 0
        # The other clients hedge these requests, and so never wait for a timeout.
        return language not in GRPC_LANGUAGES or SILENT in "".join(client.log)

    assert any(leaves_early() for _ in range(5))


@http_clients
@pytest.mark.standalone
@pytest.mark.rule("Silent nodes")
@pytest.mark.parametrize(
    ("command", "method", "expected"),
    [("seek c earliest", "SeekConsumer", "ok 1"), ("delete s", "DeleteStream", "failed unknown timeout")],
)
def test_change_ends_when_its_node_freezes_after_the_probe(stack, program, account, command, method, expected):
    """Without the failure detector, this seek would wait for an hour, and the deletion for 30 s."""
    end = threading.Event()

    def freeze(*_):
        stack.enter_context(relay.stalled())
        end.wait(90)
        return []

    def leaves_frozen_node():
        """A stall of the machine can make the client leave the node before the change."""
        nonlocal relay
        basin = account.create_basin()
        basin.create_stream(name="s").append("record")
        create_consumer(basin, "c")
        proxy = stack.enter_context(ScriptedHttpProxy(basin.target, **{method: [freeze]}))
        relay = stack.enter_context(Relay(proxy.target))
        client = stack.enter_context(Manager(program, endpoints([relay, basin]), basin, *IMPATIENT))
        result = client.run(command)
        assert client.finish() == 0
        has_timed_out = re.search(rf"{NO_KEEPALIVE} (3\d\.\d s|3\d{{4}} ms)", "".join(client.log))
        return proxy.calls_of(method) and result == expected and not has_timed_out

    relay = None
    stack.callback(end.set)
    assert any(leaves_frozen_node() for _ in range(3))


@http_clients
@pytest.mark.standalone
@pytest.mark.rule("Silent nodes")
def test_unnamed_subscription_leaves_a_silent_node_before_its_first_event(stack, program, account):
    end = threading.Event()
    stack.callback(end.set)

    def send_only_headers(_, forward):
        next(forward())
        yield b":\n\n"
        end.wait(90)

    stream = account.create_basin().create_stream()
    proxy = stack.enter_context(ScriptedHttpProxy(stream.target, Subscribe=itertools.repeat(send_only_headers)))
    client = start(stack, program, "subscribe", [proxy, stream], stream, *IMPATIENT)
    wait_for_body(client, "ready")
    assert client.finish() == 0 and re.search(rf"{NO_KEEPALIVE} (0\.6 s|600 ms)", "".join(client.log))


@pytest.mark.full
@pytest.mark.standalone
@pytest.mark.rule("Silent nodes")
def test_reader_waits_for_its_configured_silence_time(stack, programs, relays, stream):
    readers = [start(stack, program, "read", relays, stream, "--silence-ms", "60000") for program in programs.values()]
    stream.append("first")
    for reader in readers:
        wait_for_body(reader, "first")
    connections_count = relays[1].connections_count
    with relays[0].stalled():
        time.sleep(2)
    assert relays[1].connections_count == connections_count


@contextlib.contextmanager
def frozen(node):
    node.process.send_signal(signal.SIGSTOP)
    yield
    node.process.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def enabled(*switches):
    for switch in switches:
        switch.touch()
    yield
    for switch in switches:
        switch.unlink()


def check_failover(cluster, programs, fault, reason):
    """Runs a workload of each language through a fault of the first node, which leads and is the first endpoint."""
    leader, other, _ = cluster.nodes

    def run_workloads(languages):
        """Returns the languages that have not logged the reason."""
        cluster.wait().move_leader(ANY_STREAM, leader)
        with contextlib.ExitStack() as stack:
            workloads = {}
            for language in languages:
                # Rust and Go must find the other nodes themselves.
                nodes = [leader] if language in GRPC_LANGUAGES else cluster.nodes
                basin = RetryingBasin.create(other.target)
                workloads[language] = Workload(stack, programs[language], endpoints(nodes), basin)
            wait_for_progress(workloads.values())
            with fault():
                wait_for_progress(workloads.values())
            # The node may now execute the attempts that the clients have abandoned.
            cluster.wait()
            wait_for_progress(workloads.values())
            for workload in workloads.values():
                workload.verify(other.target)
        return [language for language in languages if not has_logged(workloads[language].reader, language, reason)]

    # On a busy machine, a client may have left the leader before the fault.
    remaining = list(programs)
    for _ in range(5):
        remaining = remaining and run_workloads(remaining)
    assert not remaining


@pytest.mark.full
@pytest.mark.rule("Silent nodes")
def test_clients_leave_a_frozen_leader(programs, cluster):
    check_failover(cluster, programs, lambda: frozen(cluster.nodes[0]), SILENT)


@pytest.mark.rule("Partitions")
def test_idle_readers_leave_a_node_that_has_lost_its_peers(stack, programs, tmp_path, driver):
    cluster = one_group_cluster(tmp_path, driver)
    partition = cluster.fault(cluster.nodes[0], "peers:cut")
    stack.enter_context(cluster)
    stream = RetryingBasin.create(cluster.nodes[1].target).create_stream()
    stream.append("first")
    readers = {
        name: start(stack, each, "read", cluster.nodes, stream, "--no-routing") for name, each in programs.items()
    }
    for reader in readers.values():
        wait_for_body(reader, "first")
    partition.touch()
    stream.append("second")
    for language, reader in readers.items():
        wait_for_body(reader, "second")
        assert reader.finish() == 0
        # A stall of the machine can make the node silent first.
        assert has_logged(reader, language, CUT_OFF) or has_logged(reader, language, SILENT), language


@pytest.mark.full
@pytest.mark.rule("Partitions")
def test_clients_leave_a_leader_that_has_lost_its_peers(programs, tmp_path, driver):
    cluster = one_group_cluster(tmp_path, driver)
    partition = cluster.fault(cluster.nodes[0], "peers:cut")
    with cluster:
        check_failover(cluster, programs, lambda: enabled(partition), CUT_OFF)


@pytest.mark.standalone
@pytest.mark.rule("Unanswered attempts")
@pytest.mark.parametrize("mode", full_except_first(["produce", "append"]))
def test_rejection_of_a_repeat_has_an_unknown_outcome(stack, program, language, stream, mode):
    target = stream.basin.target
    rejects = False

    def step(context, forward):
        return refusal("fencing_token_mismatch")(context, forward) if rejects else forward()

    relay = stack.enter_context(Relay(target))
    proxy = stack.enter_context(scripted_proxy(language, target, Append=itertools.repeat(step)))

    def is_rejected():
        """Returns false if a stall of the machine has made the writer leave the relay too early."""
        nonlocal rejects
        rejects = False
        writer = start(stack, program, mode, [relay, proxy], stream)
        writer.send("first")
        writer.wait_for_lines(1)
        rejects = True
        with relay.stalled():
            writer.send("second")
            writer.wait_for_lines(2)
        return writer.lines[1][:3] == ["error", "unknown", "fencing_token_mismatch"]

    assert any(is_rejected() for _ in range(5))


@grpc_clients
@pytest.mark.standalone
@pytest.mark.rule("False suspicions")
def test_other_calls_on_the_connection_continue_when_a_reader_leaves(stack, program, relays, account):
    """The unnamed subscription could not be repeated. The wait for a lease moves like the reader."""
    stream = account.create_basin().create_stream()
    token = stream.send("POST", "/lease", {"holder": "test", "duration_ms": 600_000}).json()["token"]
    client = start(stack, program, "mixed", relays, stream)
    wait_for_body(client, "ready")
    stream.append("first", fencing_token=token)
    wait_for_body(client, "first", 2)
    with relays[0].stalled():
        stream.append("second", fencing_token=token)
        wait_for_body(client, "second")
    wait_for_body(client, "second", 2)
    stream.fence("")
    client.wait_for(lambda lines: any(line[:1] == ["token"] for line in lines), "the lease")


@pytest.mark.full
@pytest.mark.standalone
@pytest.mark.rule("False suspicions")
def test_unnamed_subscription_outlasts_the_silence_time(stack, programs, relays, account):
    stream = account.create_basin().create_stream()
    clients = [start(stack, each, "subscribe", relays, stream, *IMPATIENT) for each in programs.values()]
    for client in clients:
        wait_for_body(client, "ready")
    with relays[0].stalled():
        stream.append("record")
        time.sleep(3 * SILENCE_SECONDS)
    for client in clients:
        wait_for_body(client, "record")


@http_clients
@pytest.mark.standalone
@pytest.mark.rule("Slow responses")
def test_slow_start_of_a_read_outlasts_its_repeats(stack, program, stream):
    """Only the first attempt gets a response, and only after two repeats."""
    release = threading.Event()
    end = threading.Event()
    stack.callback(end.set)

    def held_until(event):
        return lambda _, forward: event.wait(90) and forward()

    steps = itertools.chain([held_until(release)], itertools.repeat(held_until(end)))
    proxy = stack.enter_context(ScriptedHttpProxy(stream.target, ReadSession=steps))
    stream.append("cold")
    reader = start(stack, program, "read", [proxy], stream, *IMPATIENT)
    wait_until(lambda: len(proxy.calls) >= 3, "the reader has repeated its request twice")
    release.set()
    wait_for_body(reader, "cold")


@http_clients
@pytest.mark.full
@pytest.mark.standalone
@pytest.mark.rule("Slow responses")
def test_slow_commits_succeed_and_are_then_sent_once(stack, program, account):
    commits = []

    def delay_cursors(context, forward):
        if cursors := json.loads(context.body).get("cursors"):
            commits.append(cursors)
            time.sleep(4)
        return forward()

    stream = account.create_basin().create_stream()
    create_consumer(stream.basin, "c")
    proxy = stack.enter_context(ScriptedHttpProxy(stream.target, Commit=itertools.repeat(delay_cursors)))
    member = start(stack, program, "run", [proxy], stream, "--consumer", "c")

    def is_sent_once():
        stream.append("record")
        wait_until(lambda: lag(stream.basin)["records_behind"] == 0, "the record is committed", 90)
        return commits.count(commits[-1]) == 1

    assert any(is_sent_once() for _ in range(6))
    assert member.finish() == 0


def check_few_repeats(programs, basin, nodes, slowness, body_bytes=8000, **rates):
    """Appends one record at a time with both writers of each language, and counts their bytes."""
    bodies = [str(number) * body_bytes for number in range(SLOW_APPENDS_COUNT)]
    with contextlib.ExitStack() as stack:
        writers = {}
        for language, mode in itertools.product(programs, ["append", "produce"]):
            relays = [stack.enter_context(Relay(node.target, **rates)) for node in nodes]
            stream = basin.create_stream(name=f"{language}-{mode}")
            writer = start(stack, programs[language], mode, relays, stream, "--no-routing", *IMPATIENT)
            writers[writer] = (language, stream, relays)
            writer.send("first")
            writer.wait_for_lines(1)
        started_at = time.monotonic()
        with slowness:
            for body in bodies:
                for writer in writers:
                    writer.send(body)
                for writer in writers:
                    wait_for_body(writer, body)
        assert time.monotonic() - started_at > SILENCE_SECONDS * len(bodies), "the appends were not slow"
        for language, stream, relays in writers.values():
            assert stored_bodies(stream) == ["first", *bodies]
            # JSON has the bodies in Base64.
            copy_bytes = body_bytes if language in GRPC_LANGUAGES else body_bytes * 4 / 3
            copies = sum(relay.uploaded_bytes for relay in relays) / copy_bytes
            assert copies < 2 * len(bodies), stream.name


@pytest.mark.full
@pytest.mark.rule("Slow responses")
def test_slow_link_causes_few_repeats(programs, server):
    basin = RetryingBasin.create(server.target)
    check_few_repeats(programs, basin, [server] * 2, contextlib.nullcontext(), 96_000, upload_bytes_per_second=64_000)


@pytest.mark.full
@pytest.mark.rule("Slow responses")
def test_slow_cluster_causes_few_repeats(programs, tmp_path, driver):
    cluster = one_group_cluster(tmp_path, driver)
    switches = [cluster.fault(node, f"sync:slow={SLOW_MS}") for node in cluster.nodes]
    with cluster:
        check_few_repeats(programs, RetryingBasin.create(cluster.nodes[0].target), cluster.nodes, enabled(*switches))


@pytest.mark.full
@pytest.mark.rule("Slow responses")
def test_standard_stream_causes_few_repeats(programs, tmp_path, driver):
    @contextlib.contextmanager
    def slow_uploads(endpoint):
        endpoint.intercept = lambda request: request.operation == "PUT" and time.sleep(SLOW_MS / 1000)
        yield

    with Bucket().endpoint() as endpoint:
        server = Millrace(tmp_path / "data", driver, ["--segment-bytes", "16MiB", "--tier", Bucket.URL])
        server.environment = endpoint.environment
        with server:
            basin = RetryingBasin.create(server.target, config={"default_stream_config": {"storage_class": "standard"}})
            check_few_repeats(programs, basin, [server] * 2, slow_uploads(endpoint))
