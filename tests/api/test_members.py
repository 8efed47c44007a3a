"""Tests the members of a consumer: how they share its streams, and what happens when one leaves, dies or hangs."""

import collections
import contextlib
import signal
import threading

import pytest

from harness.clients.official_clients import deliveries, python_member
from harness.protocols import raw_http
from harness.protocols.raw_subscription import Subscription, commit, create_consumer, lag, members_of, wait_for_members
from harness.servers.millrace_process import Millrace, wait_until
from test_access_tokens import ROOT, new_client
from test_grants import new_root

pytestmark = pytest.mark.millrace_only

STREAMS = [f"s{number}" for number in range(60)]


@pytest.fixture
def basin(account):
    basin = account.create_basin({"create_stream_on_append": True})
    create_consumer(basin)
    return basin


@pytest.fixture
def start_member(basin):
    with contextlib.ExitStack() as stack:
        yield lambda: stack.enter_context(python_member(basin))


def append_to_all(basin):
    for name in STREAMS:
        assert basin.stream(name).append("x").status == 200


@contextlib.contextmanager
def steady_load(basin):
    stop = threading.Event()

    def write():
        while not stop.wait(0.02):
            append_to_all(basin)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield
    finally:
        stop.set()
        writer.join()


def all_records(basin):
    return [(name, seq_num) for name in STREAMS for seq_num in range(basin.stream(name).tail()["seq_num"])]


def wait_for_a_record(member):
    member.wait_for(lambda _: deliveries([member]), "a record")


def wait_until_committed(basin):
    wait_until(lambda: lag(basin)["records_behind"] == 0, "all records are committed", 60)


def test_members_join_and_leave_under_load_without_duplicates(basin, start_member):
    members = []
    with steady_load(basin):
        for _ in range(3):
            members.append(start_member())
            wait_for_a_record(members[-1])
        assert members[0].finish() == 0
    wait_until_committed(basin)
    for member in members[1:]:
        assert member.finish() == 0
    assert collections.Counter(deliveries(members)) == collections.Counter(all_records(basin))


@pytest.mark.parametrize("number", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.ci)], ids=str)
def test_the_others_take_over_from_a_member_that_dies_or_freezes(basin, start_member, number):
    victim, survivor = start_member(), start_member()
    wait_for_members(basin, 2)
    append_to_all(basin)
    wait_for_a_record(victim)
    victim.process.send_signal(number)
    append_to_all(basin)
    wait_until_committed(basin)
    assert survivor.finish() == 0
    assert set(deliveries([victim, survivor])) == set(all_records(basin))
    assert {(name, 1) for name in STREAMS} <= set(deliveries([survivor]))


@pytest.mark.ci
def test_a_member_that_is_alive_but_never_commits_loses_its_streams(basin, start_member):
    with Subscription(basin, reports=False, consumer="c", commit_timeout_secs=2) as stuck:
        append_to_all(basin)
        stuck.take(4)
        worker = start_member()

        def has_lost_them():
            assert stuck.commit().status in (200, 409)
            return lag(basin)["records_behind"] == 0

        wait_until(has_lost_them, "the other member has committed all records", 60)
        assert stuck.end() == "session_expired"
    assert worker.finish() == 0
    assert sorted(deliveries([worker])) == sorted(all_records(basin))


def test_a_new_session_of_a_member_replaces_the_old_one_and_keeps_its_streams(basin):
    with Subscription(basin, consumer="c", member_name="pod-1") as old:
        assert basin.stream("s").append("a").status == 200
        old.take(1)
        with Subscription(basin, consumer="c", member_name="pod-1", member_id=old.member_id) as new:
            assert old.end() == "session_expired"
            assert (new.member_id, new.take(1)) == (old.member_id, {"s": ["a"]})
            expected = {"id": old.member_id[:16], "name": "pod-1", "uncommitted_streams": 1}
            assert members_of(basin) == [expected]


def test_every_commit_reports_that_the_session_has_ended_but_stores_its_cursors(basin):
    with Subscription(basin, consumer="c") as session:
        assert basin.stream("s").append("a").status == 200
        event = session.next()
        assert session.commit().status == 200
        session.disconnect()
    wait_until(lambda: session.commit().status == 409, "the heartbeat fails")
    assert session.commit(event).code == "session_expired"
    assert lag(basin)["records_behind"] == 0


def test_a_member_id_works_only_for_its_consumer_and_principal(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ["--root-token", ROOT]) as server:
        root = new_root(server)
        create_consumer(root)
        create_consumer(root, "other")
        scope = {"streams": {"prefix": ""}, "ops": ["read", "list-streams", "consume"]}
        owner, thief = new_client(root, scope=scope), new_client(root, scope=scope)
        with Subscription(owner, consumer="c") as session:
            real = session.member_id
            attempts = [(thief, "c", real), (owner, "other", real), (owner, "c", real[::-1]), (owner, "c", real[:16])]
            for client, consumer, member_id in attempts:
                assert Subscription(client, consumer=consumer, member_id=member_id).refusal() == (
                    404,
                    "member_not_found",
                )
                assert commit(client, [], consumer, member_id=member_id).code == "member_not_found"
            assert root.stream("s").append("a").status == 200
            assert session.take(1) == {"s": ["a"]}


@pytest.mark.full
def test_a_consumer_refuses_members_beyond_its_limit_and_others_are_unaffected(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ["--shards", "1", "--workers", "1"]) as server:
        basin = raw_http.Account(server.target).create_basin({"create_stream_on_append": True})
        create_consumer(basin)
        create_consumer(basin, "other")
        with contextlib.ExitStack() as stack:
            sessions = []
            while (session := Subscription(basin, consumer="c")).status == 200:
                sessions.append(stack.enter_context(session))
                assert len(sessions) <= 1000
                for each in sessions[len(sessions) % 16 :: 16]:
                    commit(basin, [], member_id=each.member_id)
            assert session.refusal() == (429, "rate_limited")
            assert 200 < lag(basin)["member_count"] <= 256
            with Subscription(basin, consumer="other") as other:
                assert basin.stream("s").append("a").status == 200
                assert other.take(1) == {"s": ["a"]}
