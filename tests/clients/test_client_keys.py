"""Millrace's clients send idempotency keys and epochs alike.

The marker `rule` names the row of docs/contributors/client-rules.md that a test checks.
"""

import contextlib
import itertools
import json
import time

import pytest
from grpc import StatusCode

from harness.clients.client_workload import stored_bodies
from harness.clients.concurrent_calls import Calls, Repeat
from harness.clients.management_commands import Manager
from harness.clients.official_clients import ANY_STREAM, PATIENT
from harness.commands.client_command import Cli
from harness.faults.client_proxies import lost_response, proxy_error, refusal, scripted_proxy
from harness.protocols import raw_http
from harness.servers.millrace_cluster import RetryingBasin
from harness.servers.millrace_process import Millrace, faults_binary, wait_until

pytestmark = [
    pytest.mark.ci,
    pytest.mark.millrace_only,
    pytest.mark.standalone,
    pytest.mark.xdist_group("client_faults"),
]

INVALID = ("no_effect", "invalid")
# Rust and Go send it in a unary call.
UNCOALESCED_BODY = "x" * 100_000
ORDERS_COUNT = 20
STREAM_WRITERS_MAX = 4096


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def stream(account):
    """The stream `s` of a new basin."""
    return account.create_basin().create_stream(name="s")


@pytest.fixture
def start(stack, program, stream):
    """A function that starts a client of the stream's basin."""

    def start(*flags, endpoint=stream.target):
        return stack.enter_context(Calls(program, endpoint, stream.basin, *PATIENT, *flags))

    return start


@pytest.fixture
def scripted(stack, language, target):
    """A function that starts a scripted proxy for the shared server."""
    return lambda **scripts: stack.enter_context(scripted_proxy(language, target, **scripts))


@pytest.mark.rule("Keys")
@pytest.mark.parametrize("body", ["order", UNCOALESCED_BODY], ids=["small", "large"])
def test_another_process_gets_the_original_position_of_a_key(start, stream, body):
    writer = start()
    standby = start()
    assert writer.run(f"append a s {body} once=k match=0") == [0]
    assert standby.run(f"append a s {body} once=k match=0") == [Repeat(0)]
    assert standby.run("append b s plain") == [1]
    assert standby.run("append c s other once=k") == [("no_effect", "idempotency_key_conflict")]
    assert standby.run("append d s next once=l match=0") == [("no_effect", "seq_num_mismatch")]
    assert standby.run("append e s next once=l") == [2]
    assert stored_bodies(stream) == [body, "plain", "next"]


@pytest.mark.rule("Keys")
def test_keyed_append_is_not_sent_again_without_its_forgotten_writer(start, scripted, stream):
    proxy = scripted(Append=[lost_response, refusal("outcome_unknown")])
    client = start(endpoint=proxy.target)
    assert client.run("append a s order once=k") == [("unknown", "outcome_unknown")]
    assert len(proxy.calls_of("Append")) == 2
    assert client.run("retry a") == [0]
    assert stored_bodies(stream) == ["order"]


def evict_writers(stream):
    """Appends with so many new writers that the stream forgets all earlier ones."""
    # The idlest writer is evicted first, and idleness has a resolution of one second.
    time.sleep(1.1)
    address = {"basin": stream.basin.name, "stream": stream.name}
    [location] = multiplexed(stream, [{**address, "locate": {}}])
    batch = {"stream_id": location["location"]["stream_id"], "records": [{"body": "filler"}]}
    for ids in itertools.batched(range(1, STREAM_WRITERS_MAX + 1), 512, strict=True):
        tail = stream.tail()["seq_num"]
        writers = [{"id": str(id), "batch_num": 0, "known_tail": tail} for id in ids]
        lines = multiplexed(stream, [{**address, "append": {**batch, "writer": writer}} for writer in writers])
        assert [line for line in lines if "ack" not in line] == []


def multiplexed(stream, entries):
    body = json.dumps({"entries": [{"id": id, **entry} for id, entry in enumerate(entries)]}).encode()
    response = raw_http.request(stream.target, "POST", "/v1/appends", {"content-type": "application/json"}, body)
    return [json.loads(line) for line in response.body.splitlines()]


@pytest.mark.full
@pytest.mark.rule("Keys")
@pytest.mark.parametrize("is_expired", [False, True], ids=["remembered", "expired"])
def test_batch_of_a_forgotten_writer_is_recognized_only_by_its_key(stack, programs, tmp_path, driver, is_expired):
    arguments = ["--segment-bytes", "16MiB", "--idempotency-window", "1s" if is_expired else "1d"]
    server = stack.enter_context(Millrace(tmp_path / "data", driver, arguments))
    basin = raw_http.Account(server.target).create_basin()
    for language, program in programs.items():
        stream = basin.create_stream(name=language)
        steps = [lost_response, refusal("permission_denied")]
        proxy = stack.enter_context(scripted_proxy(language, server.target, Append=steps))
        client = stack.enter_context(Calls(program, proxy.target, basin, *PATIENT))
        assert client.run(f"append a {language} order once=k") == [("unknown", "permission_denied")]
        evict_writers(stream)
        if is_expired:
            wait_until(lambda: server.metric("millrace_shard_idempotency_keys{") == 0, "the key has expired", 60)
        assert client.run("retry a") == [("unknown", "outcome_unknown") if is_expired else Repeat(0)], language
        assert client.run(f"append b {language} plain") == [1 + STREAM_WRITERS_MAX], language


@pytest.mark.rule("Keys")
@pytest.mark.rule("Epochs")
def test_invalid_key_or_epoch_is_not_sent(start, scripted):
    proxy = scripted()
    client = start(endpoint=proxy.target)
    options = ["once=", f"once={'k' * 129}", f"once={'é' * 65}", f"epoch={2**53}"]
    assert client.run(*(f"append {id} s x {option}" for id, option in enumerate(options))) == [INVALID] * len(options)
    assert client.run(f"produce a s x epoch={2**53}") == [INVALID]
    assert not proxy.calls_of("Append")
    assert client.run(f"append b s x once={'é' * 64} epoch={2**53 - 1}") == [0]


@pytest.mark.rule("Epochs")
@pytest.mark.parametrize("verb", ["append", "produce"])
def test_lower_epoch_is_rejected_until_the_epoch_is_cleared(stack, program, start, stream, verb):
    client = start()
    manager = stack.enter_context(Manager(program, stream.target, stream.basin, *PATIENT))
    assert client.run(f"{verb} a s first epoch=7") == [0]
    assert client.run(f"{verb} b s stale epoch=6", f"{verb} c s stale") == [("no_effect", "epoch_mismatch", 7)] * 2
    assert client.run(f"{verb} d s second epoch=7") == [1]
    assert manager.run("clear-epoch s 6").startswith("failed no_effect epoch_mismatch")
    assert manager.run("clear-epoch s 7") == "ok"
    assert client.run(f"{verb} e s third") == [2]
    assert stored_bodies(stream) == ["first", "second", "third"]


@pytest.mark.rule("Epochs")
@pytest.mark.parametrize("verb", ["append", "produce"])
def test_safe_retry_has_the_epoch(start, scripted, stream, verb):
    assert stream.append("first", epoch=7).status == 200
    client = start(endpoint=scripted(Append=[proxy_error(StatusCode.UNAVAILABLE), refusal("permission_denied")]).target)
    assert client.run(f"{verb} a s second epoch=7") == [("unknown", "permission_denied")]
    assert client.run("retry a") == [1]


@pytest.mark.rule("Feature check")
def test_only_the_first_keys_check_the_feature_level(start, scripted):
    proxy = scripted()
    # A connection to a worker starts with a `Ping` too.
    client = start("--no-routing", endpoint=proxy.target)
    assert client.run("append a s plain") == [0]
    assert not proxy.calls_of("Ping")
    for first in (0, 10):
        client.run(*(f"append {id} s x once={id}" for id in range(first, first + 10)))
    assert len(proxy.calls_of("Ping")) == 1


@pytest.mark.rule("Feature check")
def test_keys_and_epochs_are_not_sent_until_the_upgrade_is_finalized(stack, programs, tmp_path, driver):
    server = Millrace(tmp_path / "data", driver, ["--segment-bytes", "16MiB"])
    server.binary = faults_binary()
    server.environment = {"MILLRACE_FAULTS": "level:is=4,"}
    assert stack.enter_context(server).terminate() == 0
    server.environment = {}
    basin = raw_http.Account(server.start().target).create_basin({"create_stream_on_append": True})
    clients = {}
    for language, program in programs.items():
        proxy = stack.enter_context(scripted_proxy(language, server.target))
        client = clients[language] = stack.enter_context(Calls(program, proxy.target, basin, *PATIENT))
        commands = [
            f"append a {language} x once=k",
            f"append b {language} x epoch=1",
            f"produce c {language} x epoch=1",
        ]
        assert client.run(*commands) == [INVALID] * 3
        assert not proxy.calls_of("Append")
        assert client.run(f"append d {language} x") == [0]
        manager = stack.enter_context(Manager(program, server.target, basin, *PATIENT))
        assert manager.run(f"acquire {language} holder 60000 0").startswith("ok")
        assert manager.run("release") == "ok"
    Cli(server.target).run("cluster", "finalize", "--yes")
    for language, client in clients.items():
        assert client.run(f"append e {language}-new x once=k epoch=1") == [0]
        assert client.finish() == 0 and "millrace cluster finalize" in "".join(client.log), language


@contextlib.contextmanager
def killed(node):
    node.kill()
    yield
    node.spawn()


@pytest.mark.full
@pytest.mark.rule("Keys")
@pytest.mark.parametrize("fault", [killed, Millrace.frozen])
def test_orders_of_a_killed_writer_are_stored_once_although_the_leader_fails(stack, programs, cluster, fault):
    leader, other, _ = cluster.nodes
    cluster.move_leader(ANY_STREAM, leader)
    basin = RetryingBasin.create(other.target)
    endpoints = ",".join(node.target for node in cluster.nodes)
    streams = {language: basin.create_stream(name=language) for language in programs}
    numbers = [str(number) for number in range(ORDERS_COUNT)]

    def orders(language, epoch):
        return [f"append {number} {language} {number} once={number} epoch={epoch}" for number in numbers]

    writers = {name: stack.enter_context(Calls(program, endpoints, basin)) for name, program in programs.items()}
    standbys = {name: stack.enter_context(Calls(program, endpoints, basin)) for name, program in programs.items()}
    for language, writer in writers.items():
        writer.run(*orders(language, 1)[: ORDERS_COUNT // 2])
    with fault(leader):
        for language, writer in writers.items():
            writer.start(*orders(language, 1)[ORDERS_COUNT // 2 :])
            standbys[language].start(*orders(language, 2))
        results = {language: standby.results(*numbers) for language, standby in standbys.items()}
        for writer in writers.values():
            writer.process.kill()
    # A frozen node now gets the attempts that the clients have abandoned.
    cluster.wait()
    for language, stream in streams.items():
        assert all(isinstance(result, Repeat) for result in results[language][: ORDERS_COUNT // 2])
        stored = stored_bodies(stream)
        positions = [result.seq_num if isinstance(result, Repeat) else result for result in results[language]]
        assert len(stored) == ORDERS_COUNT and [stored[position] for position in positions] == numbers
