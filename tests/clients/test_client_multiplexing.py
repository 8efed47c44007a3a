"""Millrace's clients coalesce the appends of many streams, and each append still behaves as if it were alone.

The marker `rule` names the row of docs/contributors/client-rules.md that a test checks.
"""

import base64
import contextlib
import itertools
import re
import threading
import time

import pytest
from grpc import StatusCode

from harness.clients.client_workload import stored_bodies
from harness.clients.concurrent_calls import Calls
from harness.clients.official_clients import HTTP_LANGUAGES, PATIENT
from harness.faults.client_proxies import Relay, lost_response, proxy_error, refusal, scripted_proxy
from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace, wait_until
from harness.services.fake_s3 import Bucket
from harness.suite.markers import full_except_first, http_clients

pytestmark = [pytest.mark.millrace_only, pytest.mark.standalone, pytest.mark.xdist_group("client_multiplexing")]

ROOT_TOKEN = "root-token-of-these-tests"
AUTO_CREATION = {"create_stream_on_append": True}
STREAM_WRITERS_MAX = 4096
UNAVAILABLE = proxy_error(StatusCode.UNAVAILABLE)
# After an attempt without a response, this step makes the client give up at once.
DENIED = refusal("permission_denied")
UNKNOWN = ("unknown", "permission_denied")


@pytest.fixture
def basin(account):
    return account.create_basin(AUTO_CREATION)


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def connect(stack, program):
    """A function that starts a client of a basin."""
    return lambda endpoint, basin, *flags: stack.enter_context(Calls(program, endpoint, basin, *PATIENT, *flags))


@pytest.fixture
def scripted(stack, language, target):
    return lambda **scripts: stack.enter_context(scripted_proxy(language, target, **scripts))


def requests_count(basin, route, status=r"\d+"):
    headers = {"authorization": f"Bearer {ROOT_TOKEN}"}
    page = raw_http.request(basin.target, "GET", "/metrics", headers).body.decode()
    return sum(
        map(int, re.findall(rf'^millrace_requests_total{{route="{route}",status="{status}"}} (\d+)', page, re.M))
    )


def to_each_stream(count, body, verb="append"):
    return [f"{verb} {number} s{number} {body}" for number in range(count)]


def recreate(stream):
    assert stream.send("DELETE").status == 202
    wait_until(lambda: stream.send("PUT").status < 300, "the name is free", 90)


def evict_writers(stream):
    stream_id = stream.send("POST", "/locate").json()["stream_id"]
    for first in range(1, STREAM_WRITERS_MAX + 2, 512):
        tail = stream.tail()["seq_num"]
        entries = []
        for number in range(first, first + 512):
            writer = {"id": str(number), "batch_num": 0, "known_tail": tail}
            append = {"records": [{"body": "other"}], "stream_id": stream_id, "writer": writer}
            entries.append({"id": number, "basin": stream.basin.name, "stream": stream.name, "append": append})
        assert stream.basin.send("POST", "/appends", {"entries": entries}).body.count(b'"ack"') == len(entries)


@pytest.mark.rule("Coalescing")
def test_first_appends_to_new_streams_share_requests(connect, language, basin):
    before = requests_count(basin, "append_many")
    client = connect(basin.target, basin)
    assert client.run(*to_each_stream(200, "a")) == [0] * 200
    if language in HTTP_LANGUAGES:
        assert client.run(*to_each_stream(200, "b,c", "produce")) == [2] * 200
    assert client.finish() == 0
    assert wait_until(lambda: requests_count(basin, "append_many") - before) < 200


@http_clients
@pytest.mark.rule("Coalescing")
def test_appends_of_one_turn_share_a_request_and_only_the_unanswered_ones_are_repeated(connect, scripted, basin):
    sizes = []
    is_armed = False

    def cut_after_three_results(context, forward):
        if not is_armed:
            return forward()
        sizes.append(len(context.entries))
        return next(forward()).splitlines(keepends=True)[:3] if len(sizes) == 1 else forward()

    client = connect(scripted(Append=itertools.repeat(cut_after_three_results)).target, basin)
    client.run(*to_each_stream(10, "a"))
    is_armed = True
    assert client.run(*to_each_stream(10, "b")) == [1] * 10
    assert (sizes[0], sum(sizes[1:])) == (10, 7)


@http_clients
@pytest.mark.rule("Coalescing")
def test_appends_pass_a_proxy_that_accepts_them_only_alone(connect, scripted, basin):
    rejected = []

    def limit_body(context, forward):
        if len(context.body) > 2000:
            rejected.append(context.body)
            context.abort(StatusCode.OUT_OF_RANGE, "the body is too large")
        return forward()

    client = connect(scripted(Append=itertools.repeat(limit_body)).target, basin)
    for seq_num in range(2):
        assert client.run(*to_each_stream(4, "x" * 1000)) == [seq_num] * 4
    assert rejected


@http_clients
@pytest.mark.full
def test_server_without_the_multiplexed_append_is_reported(connect, scripted, basin):
    client = connect(scripted(Locate=[proxy_error(StatusCode.UNIMPLEMENTED)]).target, basin)
    assert client.run("append 1 s a") == [("no_effect", "not_implemented")]


@pytest.mark.rule("Isolation")
def test_condition_key_or_cancellation_of_one_caller_fails_no_other(stack, connect, basin):
    relay = stack.enter_context(Relay(basin.target))
    client = connect(relay.target, basin)
    assert client.run("append 1 s first") == [0]
    key = base64.b64encode(bytes(32)).decode()
    options = {"cancelled": "", "mismatch": "match=0", "key": f"key={key}", "plain": ""}
    with relay.stalled():
        client.start(*(f"append {name} s {name} handle=new {option}".strip() for name, option in options.items()))
        client.start("cancel cancelled")
        assert client.results("cancelled") == ["cancelled"]
    mismatch, with_key, plain = client.results("mismatch", "key", "plain")
    assert (mismatch, with_key[0]) == (("no_effect", "seq_num_mismatch"), "no_effect")
    stored = stored_bodies(basin.stream("s"))
    assert stored[plain] == "plain" and [body for body in stored if body != "cancelled"] == ["first", "plain"]


@pytest.mark.rule("Isolation")
def test_tokens_with_automatic_prefixes_share_no_stream_id(stack, programs, tmp_path, driver):
    server = stack.enter_context(Millrace(tmp_path / "data", driver, ["--root-token", ROOT_TOKEN]))
    basin = raw_http.Basin(server.target, "two-tokens")
    basin.token = ROOT_TOKEN
    basin.create_basin(AUTO_CREATION, basin.name)
    token_file = tmp_path / "token"
    token_file.touch()
    for language, program in programs.items():
        client = stack.enter_context(Calls(program, server.target, basin, *PATIENT, "--token-file", token_file))
        for user in (f"{language}-a", f"{language}-b"):
            scope = {"basins": {"prefix": ""}, "streams": {"prefix": f"{user}/"}, "ops": ["append", "create-stream"]}
            issued = basin.send("POST", "/access-tokens", {"id": user, "scope": scope, "auto_prefix_streams": True})
            token = issued.json()["access_token"]
            token_file.write_text(token)
            # Python and TypeScript change their token within this call, when the server rejects the revoked one.
            assert client.run(f"append 1 shared {user} handle=new token={token}") == [0]
            assert stored_bodies(basin.stream(f"{user}/shared")) == [user]
            assert basin.send("DELETE", f"/access-tokens/{user}").status < 300
        assert requests_count(basin, "append", 200) and not requests_count(basin, "append", 404), language


@http_clients
@pytest.mark.rule("Isolation")
@pytest.mark.parametrize("may_be_stored", [False, True])
def test_cached_writer_passes_to_the_next_token_only_with_a_batch_that_may_be_stored(
    connect, scripted, basin, tmp_path, may_be_stored
):
    writers = []

    def note_writer(context, forward):
        writers.append(context.entries[0]["append"]["writer"]["id"])
        return forward()

    steps = [note_writer, *[lost_response] * may_be_stored, refusal("authn"), note_writer]
    (tmp_path / "token").write_text("any")
    client = connect(scripted(Append=steps).target, basin, "--token-file", tmp_path / "token")
    assert client.run("append 1 s first") + client.run("append 2 s second") == [0, 1]
    assert (writers[0] == writers[1]) == may_be_stored and stored_bodies(basin.stream("s")) == ["first", "second"]


@pytest.mark.full
@pytest.mark.rule("Isolation")
def test_stalled_group_holds_back_no_other_and_leaves_connections_free(stack, connect, tmp_path, driver):
    """A Standard stream has its own group, and waits for the bucket. Each round adds a request that waits for it."""
    bucket = stack.enter_context(Bucket().endpoint())
    server = Millrace(tmp_path / "data", driver, ["--tier", Bucket.URL])
    server.environment = bucket.environment
    config = AUTO_CREATION | {"default_stream_config": {"storage_class": "standard"}}
    basin = raw_http.Account(stack.enter_context(server).target).create_basin(config)
    basin.create_stream({"storage_class": "native"}, "fast")
    relay = stack.enter_context(Relay(server.target))
    client = connect(relay.target, basin, "--retry-secs", "600")
    client.run(*to_each_stream(300, "a"), "append fast fast a")
    may_upload = threading.Event()
    stack.callback(may_upload.set)
    bucket.intercept = lambda request: request.operation == "PUT" and may_upload.wait() and None
    for number, stalled in enumerate(to_each_stream(300, "b"), 1):
        client.start(stalled, "append fast fast b")
        assert client.results("fast") == [number]
    assert len(client.lines) == 601 and relay.connections_count < 256
    may_upload.set()
    assert client.results(*map(str, range(300))) == [1] * 300


@http_clients
@pytest.mark.full
@pytest.mark.rule("Isolation")
@pytest.mark.parametrize("rounds_count, streams_count", [(150, 1), (1, 2500)], ids=["requests", "entries"])
def test_stalled_locates_leave_room_for_other_streams(stack, connect, scripted, basin, rounds_count, streams_count):
    end = threading.Event()
    stack.callback(end.set)
    sent = set()

    def stall(context, forward):
        sent.update(entry["stream"] for entry in context.entries)
        if b"healthy" in context.body:
            return forward()
        end.wait()
        raise ConnectionAbortedError

    proxy = scripted(Locate=itertools.repeat(stall))
    client = connect(proxy.target, basin, "--retry-secs", "600", "--silence-ms", "1000")
    for turn in range(rounds_count):
        names = {f"s{turn}-{number}" for number in range(streams_count)}
        client.start(*(f"append {name} {name} a" for name in names))
        wait_until(lambda names=names: names <= sent, "the locates are sent")
    assert client.run("append 1 healthy a") == [0]


@pytest.mark.full
@pytest.mark.rule("First appends")
def test_first_appends_overtake_those_that_wait_for_the_bucket(stack, connect, tmp_path, driver):
    """More locates stall than a client has in flight. The server fails each only after 10 s."""
    bucket = stack.enter_context(Bucket().endpoint())
    server = Millrace(tmp_path / "data", driver, ["--tier", Bucket.URL])
    server.environment = bucket.environment
    config = AUTO_CREATION | {"default_stream_config": {"storage_class": "standard"}}
    account = raw_http.Account(stack.enter_context(server).target)
    basin = account.create_basin(config)
    other = account.create_basin(AUTO_CREATION)
    basin.create_stream({"storage_class": "native"}, "native")
    client = connect(server.target, basin, "--retry-secs", "600", "--log-attempts")
    assert client.run("append standard standard a") == [0]
    may_upload = threading.Event()
    stack.callback(may_upload.set)
    bucket.intercept = lambda request: request.operation == "PUT" and may_upload.wait() and None
    client.start(*to_each_stream(15_000, "a"))
    assert client.run(f"append other new a basin={other.name}") == [0]
    # A locate that is part of the burst may wait with it.
    time.sleep(1)
    assert client.run("append native native a") == [0]
    assert len(client.lines) == 3
    # In the order of the calls, nearly all locates of the backlog would have had an attempt by now.
    assert len({line.split(",")[1] for line in client.log if line.startswith("attempt,")}) < 10_000


@http_clients
@pytest.mark.rule("Isolation")
def test_only_the_failed_entry_leaves_a_node_that_serves_others(connect, scripted, basin):
    def refuse_one_stream(context, forward):
        return context.refuse("hot_server", 0) if context.entries[0]["stream"] == "stalled" else forward()

    first, second = scripted(Append=itertools.repeat(refuse_one_stream)), scripted()
    client = connect(f"{first.target},{second.target}", basin)
    assert client.run("append 1 stalled a") == client.run("append 2 healthy a") == [0]
    assert [call.method for call in second.calls] == ["Append"]


@pytest.mark.rule("Handles")
def test_new_handles_need_no_locate_and_reach_the_stream_that_has_the_name(connect, basin):
    client = connect(basin.target, basin)
    before = requests_count(basin, "tail")
    for seq_num in range(5):
        assert client.run("append 1 s old handle=new") == [seq_num]
    assert requests_count(basin, "tail") == before + 1
    for command in ("append 1 s new handle=new", "produce 1 s new"):
        recreate(basin.stream("s"))
        assert client.run(command) == [0] and stored_bodies(basin.stream("s")) == ["new"]
    assert sorted(client.run(*(f"append {number} s same handle=new" for number in range(20)))) == list(range(1, 21))


@pytest.mark.rule("Safe retries")
@pytest.mark.parametrize("step", full_except_first([lost_response, UNAVAILABLE]), ids=["stored", "not stored"])
def test_retry_stores_a_record_once_and_is_offered_again_after_a_failure(connect, scripted, basin, step):
    client = connect(scripted(Append=[step, DENIED, DENIED]).target, basin)
    assert client.run("append 1 s first") == client.run("retry 1") == [UNKNOWN]
    seq_nums = client.run("append 2 s second") + client.run("retry 1")
    assert dict(enumerate(stored_bodies(basin.stream("s")))) == dict(zip(seq_nums, ["second", "first"]))


@pytest.mark.rule("Safe retries")
def test_retry_of_a_producer_includes_its_unsent_records(connect, scripted, basin):
    bodies = [str(number) for number in range(2500)]
    client = connect(scripted(Append=[lost_response, DENIED]).target, basin)
    assert client.run(f"produce 1 s {','.join(bodies)}") == [UNKNOWN]
    assert client.run("retry 1") == [2499] and stored_bodies(basin.stream("s")) == bodies


@http_clients
@pytest.mark.rule("Safe retries")
def test_retry_that_has_stored_some_batches_never_reports_no_effect(connect, scripted, basin):
    bodies = [str(number) for number in range(1001)]
    client = connect(scripted(Append=[UNAVAILABLE, DENIED, lambda _, forward: forward(), DENIED]).target, basin)
    assert client.run(f"produce 1 s {','.join(bodies)}") == client.run("retry 1") == [UNKNOWN]
    assert client.run("retry 1") == client.run("retry 1") == [1000] and stored_bodies(basin.stream("s")) == bodies


@pytest.mark.rule("Safe retries")
@pytest.mark.parametrize("verb", full_except_first(["append", "produce"]))
def test_retry_never_reaches_a_stream_that_was_created_again(connect, scripted, basin, verb):
    client = connect(scripted(Append=[lost_response, DENIED]).target, basin)
    assert client.run(f"{verb} 1 s old") == [UNKNOWN]
    recreate(basin.stream("s"))
    assert client.run("append 2 s new") == [0]
    assert client.run("retry 1") == [("unknown", "stream_not_found")] and stored_bodies(basin.stream("s")) == ["new"]


@pytest.mark.full
@pytest.mark.rule("Safe retries")
@pytest.mark.parametrize("verb", ["append", "produce"])
def test_retry_of_an_evicted_writer_leaves_the_outcome_unknown(connect, scripted, basin, verb):
    client = connect(scripted(Append=[lost_response, DENIED]).target, basin)
    assert client.run(f"{verb} 1 s once") == [UNKNOWN]
    evict_writers(basin.stream("s"))
    # The client learns a newer tail, which the retry must not use.
    assert client.run("append 2 s later")[0] > STREAM_WRITERS_MAX
    assert client.run("retry 1") == [("unknown", "outcome_unknown")]
    assert stored_bodies(basin.stream("s")).count("once") == 1


@http_clients
@pytest.mark.rule("Append order")
def test_appends_of_one_handle_keep_their_order_across_retries(connect, scripted, basin):
    client = connect(scripted(Append=[UNAVAILABLE, lost_response, refusal("rate_limited")]).target, basin)
    assert client.run(*(f"append {number} s x" for number in range(20))) == list(range(20))


@http_clients
@pytest.mark.rule("Queued appends")
def test_queued_appends_expire_unsent_and_only_behind_one_that_has_used_up_the_retry_time(connect, scripted, basin):
    client = connect(scripted(Append=[DENIED, UNAVAILABLE]).target, basin, "--retry-secs", "0")
    commands = [f"append {number} s x" for number in range(15)]
    rejected, unanswered, *queued = client.run(*commands)
    assert (rejected[0], unanswered[0], set(queued)) == ("no_effect", "unknown", {("no_effect", "timeout")})
    assert client.run(*commands) == list(range(15))


@http_clients
@pytest.mark.full
@pytest.mark.rule("Queued appends")
def test_appends_that_wait_for_room_at_a_frozen_node_expire_unsent(stack, connect, scripted, basin):
    end = threading.Event()
    stack.callback(end.set)
    sent = set()

    def freeze(context, _):
        sent.update(entry["stream"] for entry in context.entries)
        end.wait()
        raise ConnectionAbortedError

    proxy = scripted(Locate=itertools.repeat(freeze))
    client = connect(proxy.target, basin, "--retry-secs", "0", "--silence-ms", "1000")
    assert set(client.run(*to_each_stream(10_000, "a"))) == {("no_effect", "timeout")}
    assert 0 < len(sent) <= 4096
