"""The state machine of the Python client's members, in orders of events that a server seldom produces."""

from millrace import Batch, RetryLater, StoredRecord
from millrace._member import Delivery, Member


def started_member(concurrency=1):
    member = Member(concurrency)
    member.start_session("member", 1)
    return member


def deliver(member, stream_id, seq_num, cursor=None, timestamp=0, **flags):
    """Delivers an event with one record. Its cursor names the stream and the record."""
    batch = Batch("stream", stream_id, [StoredRecord(seq_num, timestamp, b"", ())])
    member.receive(Delivery(batch, stream_id, cursor or f"{stream_id}:{seq_num}", seq_num + 1, **flags), now=0)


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


def test_failure_drops_later_events_until_the_position_returns_even_in_a_new_session():
    member = started_member()
    deliver(member, 1, 0)
    deliver(member, 1, 1)
    member.end_job(member.start_job(now=0), RetryLater(9999, "é" * 200))
    assert member.session.finished == 2
    reconnect(member)
    deliver(member, 1, 2)
    assert handle_all(member) == [] and member.session.finished == 1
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
