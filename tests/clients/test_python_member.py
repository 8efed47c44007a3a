"""The state machine of the Python client's members, in orders of events that a server seldom produces."""

import pytest

from millrace import Batch, RetryLater, StoredRecord
from millrace._member import Delivery, Member
from millrace.records import decode_event


def started_member(concurrency=1):
    member = Member(concurrency)
    member.start_session("member", 1)
    return member


def deliver(member, stream_id, seq_num, cursor=None, timestamp=0, count=1, now=0, **flags):
    """Delivers an event with `count` records. Its cursor names the stream and the first record."""
    batch = Batch("stream", stream_id, [StoredRecord(seq_num + index, timestamp, b"", ()) for index in range(count)])
    member.receive(Delivery(batch, stream_id, cursor or f"{stream_id}:{seq_num}", seq_num + count, **flags), now)


def handle_all(member):
    cursors = []
    while job := member.start_job(now=0):
        cursors.append(job.event.cursor)
        member.end_job(job, None)
    return cursors


def commit(member):
    """Returns the pending cursors and failures, and forgets them."""
    cursors, failures = [], []
    for outcomes in member.outcomes.commits():
        body = member.commit_body(outcomes, now=0)
        cursors += body["cursors"]
        failures += body["failures"]
        member.outcomes.forget(outcomes)
    return cursors, failures


def reconnect(member, member_id="member"):
    member.end_session()
    member.start_session(member_id, 2)


def test_events_start_in_order_of_arrival_with_one_job_for_each_stream():
    member = started_member(concurrency=3)
    for stream_id, seq_num in [(2, 0), (2, 1), (1, 0), (2, 2), (3, 0)]:
        deliver(member, stream_id, seq_num)
    first = member.start_job(now=0)
    assert handle_all(member) == ["1:0", "3:0"]
    member.end_job(first, None)
    assert handle_all(member) == ["2:1", "2:2"]
    assert commit(member) == (["1:0", "2:2", "3:0"], []) and not member._streams


def test_failure_drops_later_events_until_the_position_returns():
    member = started_member()
    deliver(member, 1, 0)
    deliver(member, 1, 1)
    member.end_job(member.start_job(now=0), RetryLater(9999, "é" * 200))
    assert member.session.finished == 2
    deliver(member, 1, 2)
    assert handle_all(member) == [] and member.session.finished == 3
    assert commit(member) == ([], [{"cursor": "1:0", "reason": "é" * 128, "delay_ms": 3_600_000}])
    deliver(member, 1, 0, at_position=True)
    assert handle_all(member) == ["1:0"]


def test_failure_is_not_reported_once_its_stream_has_started_again():
    member = started_member()
    deliver(member, 1, 0)
    job = member.start_job(now=0)
    deliver(member, 1, 5, at_position=True, generation=1)
    member.end_job(job, KeyError("skipped by a seek"))
    assert handle_all(member) == ["1:5"] and commit(member) == (["1:5"], [])


def test_only_the_same_records_of_the_same_generation_count_as_a_repeat():
    for change, is_handled in [({}, False), ({"generation": 1}, True), ({"timestamp": 1}, True)]:
        member = started_member()
        deliver(member, 1, 0)
        job = member.start_job(now=0)
        reconnect(member)
        deliver(member, 1, 0, "again", at_position=True, **change)
        member.end_job(job, None)
        assert handle_all(member) == ["again"] * is_handled
        assert commit(member) == (["again", "1:0"], []) and member.session.finished == 1


def test_cursor_from_before_a_rewind_does_not_hide_the_later_one():
    member = started_member()
    deliver(member, 1, 9)
    handle_all(member)
    deliver(member, 1, 0, at_position=True, generation=1)
    handle_all(member)
    assert commit(member) == (["1:9", "1:0"], [])


def test_outcome_that_arrives_during_a_commit_stays_pending():
    member = started_member()
    deliver(member, 1, 0)
    handle_all(member)
    [in_flight] = member.outcomes.commits()
    deliver(member, 1, 1)
    handle_all(member)
    member.outcomes.forget(in_flight)
    assert commit(member) == (["1:1"], [])


def test_commit_is_split_at_the_servers_limit():
    member = started_member()
    for stream_id in range(2001):
        deliver(member, stream_id, 0)
    handle_all(member)
    assert [len(outcomes) for outcomes in member.outcomes.commits()] == [1000, 1000, 1]


def test_long_jobs_and_failures_of_an_earlier_member_id_are_not_reported():
    member = started_member()
    deliver(member, 1, 0)
    deliver(member, 1, 1, weight=3)
    job = member.start_job(now=0)
    assert member.start_report(now=0.5)["report"]["long_jobs"] == []
    assert member.start_report(now=1)["report"]["long_jobs"] == [{"cursor": "1:0", "weight": 4}]
    reconnect(member, "another")
    assert member.start_report(now=1)["report"]["long_jobs"] == []
    member.end_job(job, ValueError())
    assert commit(member) == ([], [])


def test_late_success_of_an_abandoned_job_commits_nothing():
    member = started_member(concurrency=2)
    deliver(member, 1, 0)
    job = member.start_job(now=0)
    assert member.abandon_jobs(now=5, time_max=5) == [job]
    deliver(member, 1, 0, "retry", at_position=True)
    assert member.start_job(now=5) is None
    member.end_job(job, None)
    cursors, [failure] = commit(member)
    assert (cursors, failure["cursor"], member.session.finished) == ([], "retry", 2)


def test_repeat_that_arrives_later_is_committed_without_a_slot():
    member = started_member()
    deliver(member, 1, 0, count=4)
    handle_all(member)
    commit(member)
    reconnect(member)
    deliver(member, 2, 0)
    member.start_job(now=0)
    deliver(member, 1, 0, count=2, at_position=True)
    deliver(member, 1, 2, count=2)
    assert commit(member) == (["1:2"], []) and member.session.finished == 2 and 1 not in member._streams


@pytest.mark.parametrize(
    ("member_id", "change"),
    [
        ("member", {"generation": 1}),
        ("member", {"count": 2}),
        ("member", {"seq_num": 4, "count": 2}),
        ("member", {"timestamp": 1}),
        ("member", {"stream_id": 2}),
        ("another", {}),
    ],
)
def test_later_event_is_handled_unless_it_is_covered_wholly(member_id, change):
    member = started_member()
    deliver(member, 1, 5)
    handle_all(member)
    reconnect(member, member_id)
    deliver(member, cursor="again", at_position=True, **{"stream_id": 1, "seq_num": 5, **change})
    assert handle_all(member) == ["again"]


def test_success_runs_again_after_an_earlier_event_has_run_again():
    member = started_member()
    deliver(member, 1, 1)
    handle_all(member)
    deliver(member, 1, 0, at_position=True)
    deliver(member, 1, 1)
    assert handle_all(member) == ["1:0", "1:1"]


def test_success_is_remembered_although_later_events_have_run():
    member = started_member()
    for expected_jobs in (["1:0", "1:1", "1:2"], []):
        for seq_num in range(3):
            deliver(member, 1, seq_num, at_position=seq_num == 0)
        assert handle_all(member) == expected_jobs
        assert commit(member) == (["1:2"], [])


def test_oldest_of_too_many_successes_is_forgotten():
    member = started_member()
    for stream_id in range(10_000):
        deliver(member, stream_id, 0)
    deliver(member, 0, 1)
    deliver(member, 10_000, 0)
    handle_all(member)
    for stream_id, seq_num in [(0, 1), (1, 0), (2, 0)]:
        deliver(member, stream_id, seq_num, at_position=True)
    assert handle_all(member) == ["1:0"]


def is_busy_at(member, now):
    member.return_streams_if_busy(now)
    return member.start_report(now)["report"]["busy"]


def test_busy_member_returns_waiting_streams_and_takes_them_again():
    member = started_member()
    for stream_id, seq_num in [(1, 0), (1, 1), (2, 0), (2, 1)]:
        deliver(member, stream_id, seq_num, may_return=True)
    job = member.start_job(now=0)
    assert not is_busy_at(member, 0.9)
    assert is_busy_at(member, 1) and not member.is_commit_due
    assert is_busy_at(member, 2) and member.is_commit_due
    deliver(member, 2, 2, may_return=True)
    assert commit(member) == ([], [{"cursor": "2:0", "unstarted": True}]) and member.session.finished == 3
    deliver(member, 2, 0, now=2, at_position=True, may_return=True, report_after=100)
    assert is_busy_at(member, 3) and not member.is_report_due()
    member.end_job(job, None)
    assert member.is_report_due() and member.start_report(now=3)["report"]["busy"] is False
    assert handle_all(member) == ["2:0"] and commit(member)[1] == [{"cursor": "1:1", "unstarted": True}]


@pytest.mark.parametrize("reason", ["not allowed", "free slot", "stopping", "new session"])
def test_member_that_is_not_busy_returns_nothing(reason):
    member = started_member(concurrency=2 if reason == "free slot" else 1)
    deliver(member, 1, 0, may_return=True)
    member.start_job(now=0)
    deliver(member, 2, 0, may_return=reason != "not allowed")
    if reason == "stopping":
        member.stop()
    if reason == "new session":
        reconnect(member)
    assert is_busy_at(member, 5) is False and commit(member) == ([], [])


def test_abandoned_job_occupies_its_slot():
    member = started_member()
    deliver(member, 1, 0, may_return=True)
    member.start_job(now=0)
    member.abandon_jobs(now=0.1, time_max=0.1)
    assert is_busy_at(member, 0.1)


def test_failed_streams_are_bounded_and_forgotten_with_their_session():
    member = started_member()
    for stream_id in range(10_001):
        assert not member.has_too_many_failed_streams()
        deliver(member, stream_id, 0)
        member.end_job(member.start_job(now=0), ValueError())
    assert member.has_too_many_failed_streams()
    reconnect(member)
    assert not member._streams
    deliver(member, 0, 0, at_position=True)
    assert len(commit(member)[1]) == 10_000


@pytest.mark.parametrize("fields", [{}, {"retry_cause": "member_lost"}, {"retry_cause": "from_the_future"}])
def test_batch_has_any_retry_cause(fields):
    records = [{"seq_num": 0, "timestamp": 0}]
    event = {"stream": "s", "stream_id": "1", "records": records, "delivery": {"attempt": 2, **fields}}
    assert decode_event("batch", event).retry_cause == fields.get("retry_cause")
