"""Tests how a consumer retries a stream after a reported failure, a timeout or the death of a member."""

import concurrent.futures
import contextlib
import threading
import time

import pytest

from harness.clients.official_clients import ANY_STREAM, deliveries, one_group_cluster, python_member
from harness.protocols import raw_http
from harness.protocols.raw_subscription import Subscription, commit, create_consumer, lag, streams_of, wait_for_members
from harness.servers.millrace_cluster import RetryingBasin
from harness.servers.millrace_process import Millrace, memory_bound, wait_until

pytestmark = pytest.mark.millrace_only

AUTO_CREATE = {"create_stream_on_append": True}
DELAY_MS_MAX = 3_600_000


@pytest.fixture
def basin(account):
    basin = account.create_basin(AUTO_CREATE)
    create_consumer(basin)
    return basin


@pytest.fixture
def session(basin):
    """A member whose first window has room for the events of these tests."""
    with Subscription(basin, consumer="c", concurrency=20) as session:
        yield session


def append(basin, name, *bodies):
    response = basin.stream(name).append(*bodies)
    assert response.status == 200, response


def deliver(session, name, *bodies):
    """Appends a batch, and returns the event with its last record."""
    append(session.basin, name, *bodies)
    assert session.take(len(bodies)) == {name: list(bodies)}
    return session.events[-1]


def bodies_of(event):
    return [record["body"] for record in event["records"]]


def attempt_of(event):
    return event["delivery"]["attempt"]


def failure_of(basin, name):
    return wait_until(lambda: streams_of(basin)[name].get("failure"), f"{name} is failing")


def test_a_retry_has_its_cause_and_starts_after_the_cursor_of_the_same_commit(basin):
    append(basin, "s", "good", "bad")
    with Subscription(basin, consumer="c", batch_records_max=1) as session:
        good, bad = session.next(), session.next()
        assert (bodies_of(good), good["delivery"].get("retry_cause")) == (["good"], None)
        assert session.commit(good, failures=[{"cursor": bad["cursor"], "delay_ms": 0}]).status == 200
        retry = session.next()
        assert (bodies_of(retry), attempt_of(retry), retry["delivery"]["retry_cause"]) == (["bad"], 2, "reported")


def test_a_returned_event_comes_back_without_a_failure(session):
    event = deliver(session, "s", "a")
    assert event["delivery"]["may_return"]
    assert session.fail(event, unstarted=True).status == 200
    again = session.next()
    assert (bodies_of(again), attempt_of(again), again["delivery"]["at_position"]) == (["a"], 1, True)
    assert lag(session.basin)["failing_streams"] == 0


def test_a_failed_event_returns_record_by_record_until_it_is_passed(basin):
    append(basin, "s", *map(str, range(1000)))
    with Subscription(basin, consumer="c") as session:
        failed = session.next_with_records(3)
        assert attempt_of(failed) == 1
        assert session.fail(failed, delay_ms=1).status == 200
        while attempt_of(first := session.next()) == 1:
            pass
        assert first["delivery"]["at_position"]
        retries = [first, *(session.next() for _ in failed["records"][1:])]
        assert [bodies_of(event) for event in retries] == [[body] for body in bodies_of(failed)]
        assert [attempt_of(event) for event in retries] == [2] + [1] * (len(retries) - 1)
        assert session.commit(retries[-1]).json()["refused"] == []
        assert session.next()["records"][0]["seq_num"] == failed["end_seq_num"]
        assert lag(basin)["failing_streams"] == 0


def test_a_failing_stream_is_listed_first_and_delays_no_other(basin, session):
    assert session.fail(deliver(session, "bad", "x"), delay_ms=DELAY_MS_MAX, reason="no database").status == 200
    append(basin, "bad", "waits")
    deliver(session, "good", "a", "b", "c")
    streams = streams_of(basin)
    assert list(streams) == ["bad", "good"] and "failure" not in streams["good"]
    failure = streams["bad"]["failure"]
    assert (failure["cause"], failure["attempts"], failure["reason"]) == ("reported", 1, "no database")
    assert DELAY_MS_MAX / 2 < failure["retry_in_ms"] <= DELAY_MS_MAX
    assert lag(basin)["failing_streams"] == 1


def test_only_the_errors_of_a_single_record_are_its_failures(basin, session):
    event = deliver(session, "s", "x")
    counts = []
    for delay in ({"delay_ms": 0}, {}, {"delay_ms": 0}):
        assert session.fail(event, **delay).status == 200
        event = session.next()
        counts.append((attempt_of(event), event["delivery"].get("failures", 0)))
    assert counts == [(2, 0), (3, 1), (4, 1)]


def test_a_postponed_batch_isolates_no_record(basin):
    with Subscription(basin, consumer="c") as session:
        assert session.fail(deliver(session, "single", "busy"), delay_ms=DELAY_MS_MAX).status == 200
        append(basin, "batch", *map(str, range(1000)))
        assert session.fail(session.next_with_records(2), delay_ms=DELAY_MS_MAX).status == 200
        assert [failure_of(basin, name)["isolated"] for name in ("batch", "single")] == [False, True]


def test_the_attempt_and_the_default_delay_grow_with_each_failure(basin, session):
    event = deliver(session, "s", "x")
    for attempt in range(2, 10):
        assert session.fail(event, delay_ms=1).status == 200
        event = session.next()
        assert attempt_of(event) == attempt
    assert session.fail(event).status == 200
    failure = failure_of(basin, "s")
    assert failure["attempts"] == 9 and 128_000 < failure["retry_in_ms"] <= 300_000


def test_a_repeated_report_of_a_failure_counts_once(basin, session):
    event = deliver(session, "s", "x")
    for _ in range(3):
        assert session.fail(event, delay_ms=DELAY_MS_MAX).status == 200
    assert failure_of(basin, "s")["attempts"] == 1


def test_no_cursor_commits_past_a_failed_event(basin, session):
    before, failed, after = (deliver(session, "s", body) for body in ("before", "failed", "after"))
    failure = {"cursor": failed["cursor"], "delay_ms": DELAY_MS_MAX}
    assert session.commit(before, failures=[failure]).json()["refused"] == []
    assert session.commit(deliver(session, "other", "x"), after).json()["refused"] == [1]
    assert commit(basin, [after["cursor"]]).json()["refused"] == [0]
    assert {name: stream["position"] for name, stream in streams_of(basin).items()} == {"s": 1}


@pytest.mark.ci
def test_an_event_that_is_not_committed_in_time_fails_and_its_late_commit_counts(basin):
    with Subscription(basin, consumer="c", commit_timeout_secs=1) as session:
        late = deliver(session, "s", "x")
        again = session.next()
        assert (bodies_of(again), attempt_of(again)) == (["x"], 2)
        assert failure_of(basin, "s")["cause"] == "timed_out"
        assert session.commit(late).json() == {"deleted": [], "stale": [], "refused": []}
        assert (lag(basin)["records_behind"], lag(basin)["failing_streams"]) == (0, 0)


@contextlib.contextmanager
def running_long_jobs(session, events):
    """Reports `events` as long jobs until the end of the block. They must be all events of the session so far."""
    stop = threading.Event()

    def report():
        while True:
            response = session.commit(report=session.progress(0, events))
            assert response.status == 200, response
            if stop.wait(0.3):
                return

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        reporter = pool.submit(report)
        try:
            yield
        finally:
            stop.set()
        reporter.result()


def check_that_long_jobs_keep_their_streams(basin, disturb):
    """A second member joins during 20 long jobs. The hash gives it about half of their streams, once they end."""
    names = [f"job-{number}" for number in range(20)]
    timeout_secs = 4
    for name in names:
        append(basin, name, "long")
    query = {"consumer": "c", "concurrency": 30, "commit_timeout_secs": timeout_secs}
    with Subscription(basin, reports=False, **query) as holder, contextlib.ExitStack() as stack:
        holder.take(len(names))
        with running_long_jobs(holder, holder.events):
            added = stack.enter_context(python_member(basin))
            wait_for_members(basin, 2)
            for name in names:
                append(basin, name, "next")
            disturb()
            time.sleep(timeout_secs + 3)
            assert (deliveries([added]), lag(basin)["failing_streams"]) == ([], 0)
        assert holder.commit(*holder.events, leave=True).status == 200
        wait_until(lambda: lag(basin)["records_behind"] == 0, "the added member has handled the rest")
        assert set(deliveries([added])) == {(name, 1) for name in names}


@pytest.mark.ci
def test_a_long_job_neither_times_out_nor_runs_on_a_second_member(basin):
    check_that_long_jobs_keep_their_streams(basin, lambda: None)


@pytest.mark.full
def test_a_long_job_with_a_pending_handover_keeps_its_stream_when_the_leader_changes(tmp_path, driver):
    with one_group_cluster(tmp_path, driver) as cluster:
        mine, old_leader, new_leader = cluster.nodes
        basin = RetryingBasin.create(mine.target, config=AUTO_CREATE)
        create_consumer(basin)
        cluster.move_leader(ANY_STREAM, old_leader)
        check_that_long_jobs_keep_their_streams(basin, lambda: cluster.move_leader(ANY_STREAM, new_leader))


def test_long_jobs_do_not_occupy_the_window(basin):
    for name in ("a", "b"):
        append(basin, name, "long", "long")
    with Subscription(basin, reports=False, consumer="c", concurrency=3) as session:
        session.take(4)
        with running_long_jobs(session, list(session.events)):
            deliver(session, "c", "short")


def test_a_member_that_leaves_raises_no_attempt(basin):
    append(basin, "s", "x")
    for _ in range(3):
        with Subscription(basin, consumer="c") as session:
            assert attempt_of(session.next()) == 1


def test_a_reconnection_raises_no_attempt(basin, session):
    deliver(session, "s", "x")
    with Subscription(basin, consumer="c", member_id=session.member_id) as successor:
        assert attempt_of(successor.next()) == 1


def test_one_death_raises_the_attempt_but_is_no_failure(basin, session):
    deliver(session, "s", "x")
    session.disconnect()
    with Subscription(basin, consumer="c") as successor:
        assert attempt_of(successor.next()) == 2
        assert lag(basin)["failing_streams"] == 0


@pytest.mark.ci
def test_a_record_that_kills_its_members_is_isolated_and_the_other_streams_catch_up(basin):
    for number in range(10):
        append(basin, f"s{number}", "fatal" if number == 5 else "a", "b", "c")

    def is_isolated():
        return [(name, "failure" in stream) for name, stream in streams_of(basin).items()] == [("s5", True)]

    def run_member():
        """Returns the event that has killed the member, or None once the other streams have caught up."""
        with Subscription(basin, consumer="c") as session:
            while (event := session.read_event())["event"] != "ping" or not is_isolated():
                if event["event"] == "ping":
                    assert time.monotonic() < deadline, streams_of(basin)
                elif "fatal" in bodies_of(event):
                    session.disconnect()
                    return event
                else:
                    assert session.commit(event, report=session.progress()).status == 200
        return None

    deadline = time.monotonic() + 90
    fatal = [run_member() for _ in range(3)]
    assert [attempt_of(event) for event in fatal] == [1, 2, 3]
    assert bodies_of(fatal[2]) == ["fatal"] and fatal[2]["delivery"]["commit_now"]
    assert run_member() is None
    wait_until(lambda: failure_of(basin, "s5")["attempts"] == 3, "the third member is gone")
    stream = streams_of(basin)["s5"]
    assert (stream["position"], stream["failure"]["cause"]) == (0, "member_lost")


# ---------------------------------------------------------------- bad input


def test_a_member_cannot_fail_the_event_of_another(basin, session):
    event = deliver(session, "s", "x")
    with Subscription(basin, consumer="c") as other:
        assert other.fail(event, delay_ms=DELAY_MS_MAX).code == "invalid"
    assert commit(basin, [], failures=[{"cursor": event["cursor"]}]).code == "invalid"
    assert lag(basin)["failing_streams"] == 0


def test_an_invalid_failure_changes_nothing(basin, session):
    handled, event = deliver(session, "other", "x"), deliver(session, "s", "x")
    failure = {"cursor": event["cursor"]}
    for failures in ([{**failure, "delay_ms": DELAY_MS_MAX + 1}], [failure] * 1001, [{"cursor": "forged"}]):
        assert session.commit(handled, failures=failures).code == "invalid", failures[0]
    for delay_ms in (-1, 2**64):
        assert session.fail(event, delay_ms=delay_ms).status in (400, 422)
    assert (lag(basin)["records_behind"], lag(basin)["failing_streams"]) == (2, 0)


def test_a_reason_is_cut_and_has_no_control_characters(basin, session):
    reason = "first\x1b[2J\n" + "é" * 5000
    assert session.fail(deliver(session, "s", "x"), delay_ms=DELAY_MS_MAX, reason=reason).status == 200
    kept = failure_of(basin, "s")["reason"]
    assert kept.startswith("first") and kept.endswith("é") and kept.isprintable() and len(kept.encode()) <= 256


@pytest.mark.full
def test_very_many_failing_streams_take_bounded_memory_and_harm_no_other_consumer(tmp_path, driver, rounds):
    """Each round is a thousand streams, so `--rounds 1000` tests a million."""
    count = 1000 * rounds(full=10)
    with Millrace(tmp_path / "data", driver) as server:
        basin = raw_http.Account(server.target).create_basin(AUTO_CREATE)
        create_consumer(basin, prefix="bad/")
        create_consumer(basin, "other", prefix="good/")
        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda number: append(basin, f"bad/{number}", "x"), range(count)))
        failure = {"delay_ms": DELAY_MS_MAX, "reason": "x" * 300}
        with Subscription(basin, consumer="c") as session, Subscription(basin, consumer="other") as other:
            for _ in range(count // 500):
                failures = [{"cursor": session.next()["cursor"], **failure} for _ in range(500)]
                assert session.commit(failures=failures, report=session.progress()).status == 200
                session.events.clear()
            assert lag(basin)["failing_streams"] == count
            assert ["failure" in stream for stream in streams_of(basin).values()] == [True] * 100
            assert server.resident_bytes() < memory_bound(server)
            deliver(session, "bad/new", "x")
            assert other.commit(deliver(other, "good/s", "x")).status == 200
            assert lag(basin, "other")["records_behind"] == 0
