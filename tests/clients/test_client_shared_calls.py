"""In Rust and Go, appends with different callers share open calls of `AppendMany`.

The marker `rule` names the row of docs/contributors/client-rules.md that a test checks.
"""

import contextlib
import threading

import pytest
from grpc import StatusCode

from harness.clients.client_workload import stored_bodies
from harness.clients.concurrent_calls import Calls
from harness.clients.official_clients import PATIENT, rust_example
from harness.faults.client_proxies import Relay, ScriptedProxy, proxy_error, refusal
from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace
from harness.suite.markers import grpc_clients

pytestmark = [pytest.mark.millrace_only, pytest.mark.standalone, pytest.mark.xdist_group("client_multiplexing")]

ROOT_TOKEN = "root-token-of-these-tests"


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def scripted(stack, target):
    return lambda **scripts: stack.enter_context(ScriptedProxy(target, **scripts))


@pytest.fixture
def connect(stack, program, basin):
    """A function that starts a client of some proxies. It suspects none of them, even if the machine stalls."""
    flags = [*PATIENT, "--silence-ms", "60000"]
    return lambda *nodes: stack.enter_context(Calls(program, ",".join(each.target for each in nodes), basin, *flags))


@grpc_clients
@pytest.mark.rule("Isolation")
def test_concurrent_callers_append_with_their_own_tokens(stack, program, tmp_path, driver):
    server = stack.enter_context(Millrace(tmp_path / "data", driver, ["--root-token", ROOT_TOKEN]))
    basin = raw_http.Basin(server.target, "two-tokens")
    basin.token = ROOT_TOKEN
    basin.create_basin({"create_stream_on_append": True}, basin.name)
    tokens = {}
    for user in "ab":
        scope = {"basins": {"prefix": ""}, "streams": {"prefix": f"{user}/"}, "ops": ["append", "create-stream"]}
        issued = basin.send("POST", "/access-tokens", {"id": user, "scope": scope, "auto_prefix_streams": True})
        tokens[user] = issued.json()["access_token"]
    commands = [f"append {number} s {user} handle=new token={tokens[user]}" for number, user in enumerate("ab" * 10)]
    client = stack.enter_context(Calls(program, server.target, basin, *PATIENT, "--token-file", "/dev/null"))
    client.run(*commands)
    client.run(*commands)
    assert basin.send("DELETE", "/access-tokens/a").status < 300
    assert set(client.run(*commands)[::2]) == {("no_effect", "authn")}
    assert [stored_bodies(basin.stream(f"{user}/s")) for user in "ab"] == [["a"] * 20, ["b"] * 30]


@grpc_clients
@pytest.mark.rule("Isolation")
def test_only_the_refused_entry_leaves_its_node(connect, scripted, basin):
    def others_stay():
        """A stall of the machine can cause a timeout, so the test may need several rounds."""
        other = scripted()
        client = connect(scripted(Append=[refusal("unavailable", retryable=True)]), other)
        command = f"append 1 {basin.create_stream().name} a"
        assert client.run(command) + client.run(command) == [0, 1]
        return len(other.calls_of("Append")) == 1

    assert any(others_stay() for _ in range(5))


@grpc_clients
@pytest.mark.rule("Slow links")
def test_shared_upload_may_take_longer_than_its_timeout(stack, program, basin):
    """The link needs 8 s. Without counting progress, a client would give up after its first attempt of 3 s."""
    body = "x" * 30_000
    commands = [f"append {number} {basin.create_stream().name} {body}" for number in range(30)]
    total_bytes = len(commands) * len(body)
    relay = stack.enter_context(Relay(basin.target, upload_bytes_per_second=total_bytes // 8))
    client = stack.enter_context(Calls(program, relay.target, basin, "--retry-secs", "1"))
    assert client.run(*commands) == [0] * len(commands)
    assert total_bytes < relay.uploaded_bytes < 2 * total_bytes


@grpc_clients
@pytest.mark.full
def test_idle_call_is_closed_and_the_next_append_opens_another(connect, scripted, stream):
    has_ended = threading.Event()

    def report_end(_, forward):
        yield from forward()
        has_ended.set()

    client = connect(scripted(AppendMany=[report_end]))
    assert client.run(f"append 1 {stream.name} a") == [0]
    assert has_ended.wait(90)
    assert client.run(f"append 2 {stream.name} b") == [1]


@grpc_clients
def test_server_without_the_call_is_reported(connect, scripted):
    client = connect(scripted(AppendMany=[proxy_error(StatusCode.UNIMPLEMENTED)]))
    assert client.run("append 1 s a") == [("no_effect", "not_implemented")]


@grpc_clients
@pytest.mark.full
@pytest.mark.rule("Coalescing")
def test_burst_beyond_the_limits_on_entries_is_stored_once(stack, program, target, basin, stream):
    client = stack.enter_context(Calls(program, target, basin, *PATIENT))
    results = client.run(*(f"append {number} {stream.name} a" for number in range(6000)))
    assert set(results) == set(range(6000))


@grpc_clients
@pytest.mark.full
@pytest.mark.rule("Coalescing")
def test_appends_that_wait_for_admission_at_a_frozen_node_expire_unsent(stack, program, scripted, basin, stream):
    end = threading.Event()

    def freeze(_, forward):
        end.wait()
        yield from forward()

    proxy = scripted(Append=[lambda _, forward: forward(), *[freeze] * 100])
    stack.callback(end.set)
    client = stack.enter_context(Calls(program, proxy.target, basin, *PATIENT, "--retry-secs", "1"))
    assert client.run(f"append first {stream.name} a") == [0]
    outcomes = [outcome for outcome, _ in client.run(*(f"append {number} {stream.name} a" for number in range(6000)))]
    assert outcomes.count("no_effect") > 1000


@pytest.mark.rule("Deadlines")
def test_rust_sends_its_remaining_time_only_on_a_call_that_has_announced_timeouts(stack, scripted, basin, stream):
    """Go's test is in its package, because its deadline comes from a context."""
    overload = refusal("rate_limited", retryable=True, retry_after_ms=100)
    proxy = scripted(Append=[overload, proxy_error(StatusCode.UNAVAILABLE)])
    proxy.announcements = [("millrace-entry-timeouts", "1")]
    client = stack.enter_context(Calls([rust_example("scenario")], proxy.target, basin, *PATIENT))
    client.run(f"append first {stream.name} first")
    assert stored_bodies(stream) == ["first"]
    first, after_refusal, _ = proxy.timeouts_ms
    assert 30_000 < after_refusal <= first - 100

    old_proxy = scripted()
    client = stack.enter_context(Calls([rust_example("scenario")], old_proxy.target, basin, *PATIENT))
    client.run(f"append second {stream.name} second")
    assert old_proxy.timeouts_ms == [0]
