"""Tests subscriptions and commits over HTTP and gRPC. tests/api/test_consumers.py tests the management of consumers."""

import base64
import collections
import contextlib
import threading

import grpc
import pytest

from harness.commands import backups
from harness.protocols import grpc_client, raw_http
from harness.protocols.raw_subscription import Subscription, commit, create_consumer, lag, streams_of
from harness.servers.millrace_process import Millrace, wait_until
from test_access_tokens import ROOT, new_client
from test_grants import new_root

pytestmark = pytest.mark.millrace_only

AUTO_CREATE = {"create_stream_on_append": True}
KEY, OTHER_KEY = ({"s2-encryption-key": base64.b64encode(byte * 32).decode()} for byte in (b"k", b"o"))


@pytest.fixture
def basin(account):
    return account.create_basin(AUTO_CREATE)


@pytest.fixture(scope="module")
def api(target):
    with grpc_client.plain(target) as channel:
        yield grpc_client.ReflectionClient(channel)


def append(basin, name, *bodies, **options):
    response = basin.stream(name).append(*bodies, **options)
    assert response.status == 200, response


def test_an_unnamed_subscription_has_the_later_records_of_old_and_new_streams_under_its_prefix(basin):
    append(basin, "rooms/old", "before")
    with Subscription(basin, prefix="rooms/") as session:
        append(basin, "other", "outside")
        append(basin, "rooms/old", "a", "b")
        append(basin, "rooms/new", "c")
        assert session.take(3) == {"rooms/old": ["a", "b"], "rooms/new": ["c"]}
        assert not session.cursors()
        assert session.read_event()["event"] == "ping"


def test_each_of_many_concurrently_written_streams_arrives_once_and_in_order(basin):
    expected = {f"s{number}": [str(count) for count in range(10)] for number in range(40)}

    def write(names):
        for count in range(10):
            for name in names:
                append(basin, name, str(count))

    with Subscription(basin, prefix="") as session:
        writers = [threading.Thread(target=write, args=(list(expected)[part::4],)) for part in range(4)]
        for writer in writers:
            writer.start()
        assert session.take(400) == expected
        for writer in writers:
            writer.join()


def test_a_stream_with_a_long_backlog_does_not_delay_the_others(tmp_path, driver):
    # With several threads, the order would also depend on the kernel's scheduler.
    with Millrace(tmp_path / "data", driver, ["--shards", "1", "--workers", "1"]) as server:
        basin = raw_http.Account(server.target).create_basin(AUTO_CREATE)
        create_consumer(basin)
        for _ in range(100):
            append(basin, "busy", *["x"] * 1000)
        quiet = {f"quiet{number}" for number in range(60)}
        for name in quiet:
            append(basin, name, "y")
        with Subscription(basin, consumer="c") as session:
            session.take(100_060)
    assert {event["stream"] for event in session.events[:-1]} >= quiet, "the long backlog ends last"


def test_small_and_large_records_arrive_unchanged(basin):
    bodies = ["a", "b" * 70_000, "c", "d" * 1_000_000, *["e" * 900] * 100]
    with Subscription(basin, prefix="") as session:
        for batch in (bodies[:1], bodies[1:3], bodies[3:4], bodies[4:]):
            append(basin, "s", *batch)
            assert session.take(len(batch)) == {"s": batch}


def test_a_consumer_resumes_at_its_committed_positions(basin):
    append(basin, "a", "0")
    create_consumer(basin, start="earliest")
    with Subscription(basin, consumer="c") as first:
        assert first.take(1) == {"a": ["0"]}
        early = first.cursors()
        append(basin, "a", "1")
        append(basin, "b", "0")
        first.take(2)
    assert commit(basin, early).json() == {"deleted": [], "stale": [], "refused": []}
    with Subscription(basin, consumer="c") as second:
        assert second.take(2) == {"a": ["1"], "b": ["0"]}
    assert commit(basin, second.cursors()).status == 200
    assert commit(basin, early).status == 200
    assert lag(basin)["records_behind"] == 0, "an old cursor moves no position backwards"


@pytest.fixture
def trimmed_basin(tmp_path, driver):
    """A basin whose consumer is behind a trim. A restart has ended the trim's grace period."""
    with Millrace(tmp_path / "data", driver) as server:
        basin = raw_http.Account(server.target).create_basin(AUTO_CREATE)
        create_consumer(basin)
        append(basin, "s", "0", "1", "2")
        assert basin.stream("s").trim(2).status == 200
        assert server.terminate() == 0
        yield raw_http.Basin(server.start().target, basin.name)


def test_trimmed_records_are_reported_with_a_cursor(trimmed_basin):
    basin = trimmed_basin
    with Subscription(basin, consumer="c") as session:
        trimmed, batch = session.next(), session.next()
    assert (trimmed["event"], trimmed["start_seq_num"], trimmed["end_seq_num"]) == ("trimmed", 0, 2)
    assert batch["records"][0]["seq_num"] == 2
    assert commit(basin, [trimmed["cursor"]]).status == 200
    assert lag(basin)["records_behind"] == 2, "the last record and the trim command"


def test_expired_records_count_as_lost_without_a_member(basin):
    create_consumer(basin)
    assert basin.stream("s").send("PUT", "", {"retention_policy": {"age": 1}}).status == 201
    append(basin, "s", "0", "1", "2")
    wait_until(lambda: lag(basin)["trimmed_records"] == 3, "the records expire")


def test_a_recreated_stream_has_a_new_id_and_ignores_old_cursors(basin):
    create_consumer(basin)
    with Subscription(basin, consumer="c") as session:
        append(basin, "s", "old")
        old = session.next()
        assert basin.stream("s").send("DELETE").status < 300
        wait_until(lambda: basin.stream("s").append("new").status == 200, "the name is free")
        new = session.next()
    assert new["stream_id"] != old["stream_id"] and new["records"][0]["seq_num"] == 0
    assert commit(basin, [old["cursor"]]).json()["deleted"] == [0]
    assert (lag(basin)["records_behind"], lag(basin)["deleted_records"]) == (1, 1)
    assert commit(basin, [new["cursor"], old["cursor"]]).json()["deleted"] == [1]
    assert lag(basin)["records_behind"] == 0


def test_a_forged_or_foreign_cursor_commits_nothing(basin):
    create_consumer(basin)
    create_consumer(basin, "other")
    append(basin, "s", "0")
    with Subscription(basin, consumer="c") as session:
        cursor = session.next()["cursor"]
    raw = base64.urlsafe_b64decode(cursor + "==")
    flipped = [raw[:at] + bytes([raw[at] ^ 1]) + raw[at + 1 :] for at in range(len(raw))]
    texts = [base64.urlsafe_b64encode(it).decode().rstrip("=") for it in (raw, *flipped, raw[:-3], b"")]
    assert texts[0] == cursor
    for forged in (*texts[1:], "not base64"):
        response = commit(basin, [cursor, forged])
        assert (response.status, response.code) == (422, "invalid") and "index 1" in response.json()["message"]
    assert commit(basin, [cursor], "other").code == "invalid"
    assert commit(basin, [cursor] * 1001).code == "invalid"
    assert lag(basin)["records_behind"] == lag(basin, "other")["records_behind"] == 1
    assert commit(basin, [cursor] * 1000).status == 200
    assert basin.send("DELETE", "/consumers/c").status == 204
    create_consumer(basin)
    assert commit(basin, [cursor]).code == "invalid", "the new consumer of that name has another key"


def test_commands_are_left_out_unless_they_are_requested_and_cause_no_lag(basin):
    create_consumer(basin)
    with Subscription(basin, consumer="c") as plain, Subscription(basin, prefix="", include_commands="true") as full:
        assert basin.stream("s").fence("owner").status == 200
        event = plain.next()
        assert (event["records"], event["omitted_commands"], event["end_seq_num"]) == ([], 1, 1)
        assert full.next()["records"][0]["headers"] == [["", "fence"]]
    assert commit(basin, plain.cursors()).status == 200
    assert lag(basin)["records_behind"] == 0


def test_a_prefix_that_looks_like_a_pattern_is_refused_with_a_hint(basin):
    response = basin.send("POST", "/consumers", {"consumer": "c", "prefix": "rooms/*"})
    assert response.code == "invalid" and "`rooms/`" in response.json()["message"]
    assert Subscription(basin, prefix="rooms/*").refusal() == (422, "invalid")


def test_a_session_ends_with_its_consumer_or_basin(account, basin):
    create_consumer(basin)
    with Subscription(basin, consumer="c") as named, Subscription(basin, prefix="") as unnamed:
        assert basin.send("DELETE", "/consumers/c").status == 204
        assert named.end() == "consumer_not_found"
        assert account.send("DELETE", "/basins/" + basin.name).status < 300
        assert unnamed.end() in ("basin_deletion_pending", "basin_not_found")


def test_an_invalid_request_is_refused_before_the_session_starts(basin):
    for query in ({}, {"prefix": "", "consumer": "c"}, {"prefix": "", "member_name": "m"}, {"prefix": "x" * 513}):
        assert Subscription(basin, **query).refusal() == (422, "invalid"), query
    assert Subscription(basin, consumer="c", commit_timeout_secs="x").refusal() == (400, "bad_query")
    assert Subscription(basin, consumer="absent").refusal() == (404, "consumer_not_found")


def test_a_stream_with_another_key_is_failing_until_a_member_has_that_key(account):
    basin = account.create_basin({**AUTO_CREATE, "stream_cipher": "aegis-256"})
    create_consumer(basin)
    with Subscription(basin, KEY, consumer="c") as session:
        append(basin, "foreign", "secret", headers=OTHER_KEY)
        error = session.next()
        assert (error["event"], error["stream"], error["code"]) == ("stream_error", "foreign", "decryption_failed")
        assert "cursor" not in error
        append(basin, "foreign", "more", headers=OTHER_KEY)
        append(basin, "mine", "plain", headers=KEY)
        assert session.next_batch()["stream"] == "mine"
        failure = wait_until(lambda: streams_of(basin)["foreign"].get("failure"), "the stream is failing")
        assert failure["cause"] == "unreadable"
    assert commit(basin, session.cursors()).status == 200
    with Subscription(basin, OTHER_KEY, consumer="c") as session:
        assert session.take(2) == {"foreign": ["secret", "more"]}
        assert session.events[0]["delivery"]["attempt"] == 1


def test_s2s_frames_carry_the_messages_of_grpc(api, basin):
    with raw_http.Session(basin.target) as session:
        session.send_head("GET", "/v1/subscription?prefix=", {"s2-basin": basin.name, "content-type": "s2s/proto"})
        assert session.read_head() == 200
        responses = (api.types.SubscribeResponse.FromString(payload) for _, payload in iter(session.read_frame, None))
        assert next(responses).WhichOneof("event") == "heartbeat"
        append(basin, "s", "x" * 10_000)
        response = next(it for it in responses if it.stream)
    assert (response.stream, response.batch.records[0].body, response.batch.tail.seq_num) == ("s", b"x" * 10_000, 1)


def test_grpc_delivers_commits_and_reports_a_replaced_session(api, basin):
    create_consumer(basin)
    caller = api.in_basin(basin.name)
    session = caller.Subscribe(consumer="c")
    member_id = next(session).heartbeat.member_id
    append(basin, "s", "a")
    response = next(it for it in session if it.stream)
    assert [record.body for record in response.batch.records] == [b"a"]
    assert response.stream_id == caller.Locate(stream="s").stream_id
    with pytest.raises(grpc.RpcError) as forged:
        caller.Commit(consumer="c", cursors=[response.cursor[::-1]])
    assert grpc_client.detail(forged.value, api).code == "invalid"
    assert not caller.Commit(consumer="c", cursors=[response.cursor], member_id=member_id).deleted
    assert lag(basin)["records_behind"] == 0
    with Subscription(basin, consumer="c", member_id=member_id), pytest.raises(grpc.RpcError) as ended:
        list(session)
    detail = grpc_client.detail(ended.value, api)
    assert (detail.code, detail.retryable) == ("session_expired", True)


# ---------------------------------------------------------------- dedicated servers


def test_a_token_follows_only_its_whole_prefix_and_only_until_it_is_revoked(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ["--root-token", ROOT]) as server:
        root = new_root(server)
        scope = {"streams": {"prefix": "tenant/"}, "ops": ["read", "list-streams"]}
        assert Subscription(new_client(root, scope=scope), prefix="tenant").refusal() == (403, "permission_denied")
        reader = new_client(root, scope={**scope, "ops": ["read"]})
        assert Subscription(reader, prefix="tenant/").refusal() == (403, "permission_denied")
        with Subscription(new_client(root, "prefixed", scope=scope, auto_prefix_streams=True), prefix="") as session:
            append(root, "tenant/a", "x")
            assert session.take(1) == {"a": ["x"]}
            assert root.send("DELETE", "/access-tokens/prefixed").status == 204
            assert session.end() == "authn"


def test_a_flood_of_named_sessions_is_rate_limited_and_ends_no_other(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ["--basin-limits", "appends-per-second=1, burst=1ms"]) as server:
        basin = raw_http.Account(server.target).create_basin()
        create_consumer(basin)
        with contextlib.ExitStack() as sessions:
            for _ in range(20):
                if (session := Subscription(basin, consumer="c")).status != 200:
                    break
                newest = sessions.enter_context(session)
            assert session.refusal() == (429, "rate_limited")
            assert newest.read_event()["event"] == "ping"


@pytest.mark.smoke
def test_a_consumer_resumes_after_a_crash_with_cursors_from_before_it(tmp_path, driver):
    with Millrace(tmp_path / "data", driver) as server:
        basin = raw_http.Account(server.target).create_basin(AUTO_CREATE)
        create_consumer(basin)
        with Subscription(basin, consumer="c") as session:
            for name in ("committed", "late", "open"):
                append(basin, name, "x")
                session.take(1)
        committed, late, _ = session.cursors()
        assert commit(basin, [committed]).status == 200
        server.kill_running()
        basin = raw_http.Basin(server.start().target, basin.name)
        assert commit(basin, [late]).status == 200
        assert lag(basin)["streams_behind"] == 1
        with Subscription(basin, consumer="c") as session:
            assert session.take(1) == {"open": ["x"]}
            server.process.terminate()
            assert session.end() == "server_draining"


def test_a_cursor_from_before_a_restore_cannot_skip_later_records(tmp_path, driver):
    with Millrace(tmp_path / "data", driver) as server:
        basin = raw_http.Account(server.target).create_basin()
        create_consumer(basin)
        stream = basin.create_stream()
        backups.back_up(server, tmp_path / "backups")
        stream.append("lost")
        with Subscription(basin, consumer="c") as session:
            session.take(1)
    backups.succeeded(backups.restore(tmp_path / "backups", tmp_path / "restored"))
    with Millrace(tmp_path / "restored", driver) as restored:
        basin = raw_http.Basin(restored.target, basin.name)
        append(basin, stream.name, "later")
        assert "before a restore" in commit(basin, session.cursors()).json()["message"]
        with Subscription(basin, consumer="c") as session:
            assert session.take(1) == {stream.name: ["later"]}
        assert commit(basin, session.cursors()).status == 200


def test_stalled_clients_hold_little_memory_delay_nobody_and_lose_nothing(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ["--workers", "1"]) as server, contextlib.ExitStack() as sessions:
        basin = raw_http.Account(server.target).create_basin(AUTO_CREATE)
        stalled = [sessions.enter_context(Subscription(basin, prefix="big")) for _ in range(2)]
        for number in range(60):
            append(basin, f"big{number % 3}", "x" * 1_000_000)
        with Subscription(basin, prefix="small") as session:
            append(basin, "small", "y")
            assert session.take(1) == {"small": ["y"]}
        assert server.metric('millrace_worker_buffered_bytes{category="sessions"') < len(stalled) * (16 << 20)
        seq_nums = collections.defaultdict(list)
        stalled[0].take(60)
        for event in stalled[0].events:
            seq_nums[event["stream"]] += [record["seq_num"] for record in event["records"]]
        assert list(seq_nums.values()) == [list(range(20))] * 3
        sessions.close()
        wait_until(lambda: server.metric('millrace_worker_buffered_bytes{category="sessions"') == 0, "all is released")


def test_one_session_follows_every_storage_class(tmp_path, driver):
    express = ",".join(f"file:{tmp_path}/zone-{number}" for number in range(3))
    with Millrace(
        tmp_path / "data", driver, ["--tier", f"file:{tmp_path}/bucket", "--tier-express", express]
    ) as server:
        basin = raw_http.Account(server.target).create_basin()
        classes = ("native", "standard", "express")
        create_consumer(basin)
        with Subscription(basin, consumer="c") as named, Subscription(basin, prefix="") as unnamed:
            for name in classes:
                assert basin.create_stream({"storage_class": name}, name).append(name).status == 200
            assert named.take(3) == unnamed.take(3) == {name: [name] for name in classes}
            with Subscription(basin, prefix="") as later:
                for name in classes:
                    assert basin.stream(name).append("again").status == 200
                assert named.take(3) == unnamed.take(3) == later.take(3) == {name: ["again"] for name in classes}
        assert commit(basin, named.cursors()).json() == {"deleted": [], "stale": [], "refused": []}
        assert lag(basin)["streams_behind"] == 0
