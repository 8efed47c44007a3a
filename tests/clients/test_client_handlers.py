"""Members on Millrace's clients treat slow and failing records alike.

The marker `rule` names the row of docs/contributors/client-rules.md that a test checks. That page also lists the record
bodies that make the handler fail or wait.
"""

import collections
import contextlib
import itertools
import signal
import threading
import time

import grpc
import pytest

from harness.clients.official_clients import PATIENT, Scenario
from harness.faults.client_proxies import Relay, scripted_proxy
from harness.protocols.raw_subscription import create_consumer, lag, members_of, wait_for_members
from harness.servers.millrace_cluster import RetryingBasin
from harness.servers.millrace_process import wait_until

# In a cluster, a change of the leader would repeat records and restart their attempts.
pytestmark = [pytest.mark.millrace_only, pytest.mark.standalone, pytest.mark.xdist_group("client_faults")]

ENDLESS_JOB = "sleep:3600000"

Line = collections.namedtuple("Line", "stream seq_num attempt")
Start = collections.namedtuple("Start", "attempt retry_cause records_count")


@pytest.fixture
def basin(account):
    """A new basin for each test, with the consumer `c` of all its streams."""
    basin = account.create_basin()
    create_consumer(basin)
    yield basin
    # The shared server would otherwise keep reporting its failing streams.
    basin.send("DELETE", "/consumers/c")


@pytest.fixture
def start(program, basin):
    """A function that starts a member."""
    with contextlib.ExitStack() as stack:

        def start_member(*flags, mode="run", endpoint=basin.target):
            member = Scenario(program, mode, endpoint, "--basin", basin.name, "--consumer", "c", *PATIENT, *flags)
            return stack.enter_context(member)

        yield start_member


def fill(basin, prefix, count, *bodies):
    """Creates `count` streams with the same records, and returns their names."""
    names = [f"{prefix}-{number}" for number in range(count)]
    for name in names:
        assert basin.create_stream(name=name).append(*bodies).status == 200
    return names


def lines_of(member, kind):
    """Returns the `start` or `record` lines of the mode `run`."""
    return [Line(line[1], int(line[2]), int(line[3])) for line in member.lines if line[0] == kind]


def starts_of(member):
    """Returns what the `start` lines show about their batches."""
    return [Start(int(line[3]), line[5], int(line[6])) for line in member.lines if line[0] == "start"]


def wait_for_count(member, kind, count):
    member.wait_for(lambda lines: sum(line[0] == kind for line in lines) >= count, f"{count} `{kind}` lines")


def wait_until_committed(basin):
    wait_until(lambda: lag(basin)["records_behind"] == 0, "all records are committed", 90)


def streams_behind(basin):
    return {stream["name"]: stream for stream in basin.send("GET", "/consumers/c/streams").json()["streams"]}


def wait_for_failure(basin, stream, attempts):
    def failure():
        found = streams_behind(basin).get(stream, {}).get("failure")
        return found and found["attempts"] >= attempts and found

    return wait_until(failure, f"{stream} has failed {attempts} times", 90)


@pytest.mark.rule("Order")
def test_streams_are_handled_concurrently_and_each_in_order(start, basin):
    basin.create_stream(name="blocked").append(ENDLESS_JOB, "later")
    member = start("--concurrency", "4", "--record-ms", "2")
    wait_for_count(member, "start", 1)
    names = fill(basin, "s", 8, *["record"] * 25)
    wait_for_count(member, "record", 8 * 25)
    seq_nums = collections.defaultdict(list)
    for line in lines_of(member, "record"):
        seq_nums[line.stream].append(line.seq_num)
    assert seq_nums == {name: list(range(25)) for name in names}


@pytest.mark.rule("Handler errors")
@pytest.mark.parametrize("body", ["fail:2", "panic:2"])
def test_failed_record_returns_with_growing_attempts(start, basin, body):
    basin.create_stream(name="s").append(body, "later")
    member = start()
    wait_for_count(member, "record", 2)
    assert [line.attempt for line in lines_of(member, "start")] == [1, 2, 3]
    assert lines_of(member, "record") == [("s", 0, 3), ("s", 1, 1)]


@pytest.mark.rule("Own failures")
def test_postponements_are_not_failures(start, basin):
    for name, body in {"failed": "fail:1", "postponed": "retry:3:0"}.items():
        basin.create_stream(name=name).append(body)
    member = start()
    wait_for_count(member, "record", 2)
    failures = {line[1]: int(line[7]) for line in member.lines if line[0] == "start"}
    assert failures == {"failed": 1, "postponed": 0}


def expire_records(basin, name):
    """Creates a stream whose three records expire before the consumer gets them."""
    stream = basin.create_stream({"retention_policy": {"age": 1}}, name)
    stream.append("a", "b", "c")
    wait_until(lambda: lag(basin)["trimmed_records"] == 3, "the records expire")
    assert stream.send("PATCH", "", {"retention_policy": {"infinite": {}}}).status == 200
    return stream


@pytest.mark.rule("Missed records")
def test_handler_learns_of_missed_records_although_no_record_follows(start, basin):
    stream = expire_records(basin, "s")
    member = start()
    wait_for_count(member, "missed", 1)
    stream.append("later")
    wait_for_count(member, "record", 1)
    assert [list(line[1:]) for line in member.lines if line[0] == "missed"] == [["s", "3", "0"]]
    assert lines_of(member, "record") == [("s", 3, 1)]


@pytest.mark.full
@pytest.mark.rule("Missed records")
def test_stream_continues_if_the_handler_keeps_failing_for_missed_records(start, basin):
    expire_records(basin, "fail").append("later")
    member = start()
    wait_for_count(member, "record", 1)
    # The first attempt covers several sequence numbers, so it is not known to have failed alone.
    assert sum(line[0] == "missed" for line in member.lines) == 4


@pytest.mark.rule("Failures")
@pytest.mark.parametrize(
    ("mode", "body", "reason"),
    [
        ("run", "fail:99", "scripted failure"),
        ("run", "panic:99", "scripted panic"),
        ("subscribe", "fail:99", "scripted failure"),
    ],
)
def test_nothing_is_committed_past_a_failure_and_other_streams_continue(start, basin, mode, body, reason):
    bad = basin.create_stream(name="bad")
    bad.append("earlier")
    member = start(mode=mode)
    wait_for_count(member, "record", 1)
    bad.append(body, *["later"] * 20)
    failure = wait_for_failure(basin, "bad", 2)
    assert failure["cause"] == "reported" and reason in failure["reason"]
    fill(basin, "good", 3, *["good"] * 10)
    wait_for_count(member, "record", 31)
    assert member.finish() == 0
    assert [line[-1] for line in member.lines if line[0] == "record"] == ["earlier", *["good"] * 30]
    assert {name: stream["position"] for name, stream in streams_behind(basin).items()} == {"bad": 1}


@pytest.mark.rule("Progress")
def test_failed_and_dropped_events_leave_the_window(start, basin):
    """The streams wait for an hour, so the member would get no more events if it still held theirs."""
    names = fill(basin, "bad", 30, "retry:1:3600000", *["later"] * 20)
    member = start()
    for name in names:
        assert wait_for_failure(basin, name, 1)["retry_in_ms"] > 3_000_000
    fill(basin, "good", 1, *["good"] * 500)
    wait_for_count(member, "record", 500)
    assert {line.stream for line in lines_of(member, "record")} == {"good-0"}


@pytest.mark.rule("Clean stops")
def test_clean_stop_repeats_no_record_and_raises_no_attempt(start, basin):
    names = fill(basin, "s", 10, *["sleep:30"] * 10)
    first = start("--concurrency", "2")
    wait_for_count(first, "start", 3)
    first.process.send_signal(signal.SIGTERM)
    first.process.wait(90)
    assert first.finish() == 0
    second = start("--concurrency", "10")
    wait_until_committed(basin)
    assert second.finish() == 0
    for kind in ("start", "record"):
        handled = sorted(lines_of(first, kind) + lines_of(second, kind))
        assert handled == [(name, seq_num, 1) for name in names for seq_num in range(10)]


@pytest.mark.full
@pytest.mark.rule("Clean stops")
def test_stopping_member_keeps_only_the_stream_of_its_long_job(start, basin):
    (long,) = fill(basin, "long", 1, "sleep:600000")
    first = start("--commit-timeout-secs", "2")
    wait_for_count(first, "start", 1)
    names = fill(basin, "s", 10, "a")
    first.process.send_signal(signal.SIGTERM)
    second = start()
    wait_for_count(second, "record", len(names))
    assert sorted(lines_of(second, "record")) == [(name, 0, 1) for name in names]
    assert lines_of(first, "start") == [(long, 0, 1)] and lines_of(second, "start") == []
    first.process.kill()


@pytest.mark.full
@pytest.mark.rule("Long jobs")
def test_long_jobs_outlast_the_commit_timeout_and_a_joining_member(start, basin):
    """With this many streams, some of them belong to the second member."""
    names = fill(basin, "s", 10, "sleep:12000")
    flags = ["--concurrency", "16", "--commit-timeout-secs", "4"]
    first = start(*flags)
    wait_for_count(first, "start", len(names))
    second = start(*flags)
    wait_for_members(basin, 2)
    wait_until_committed(basin)
    assert [first.finish(), second.finish()] == [0, 0]
    assert sorted(lines_of(first, "start")) == [(name, 0, 1) for name in names]
    assert lines_of(second, "start") == []


@pytest.mark.rule("Busy members")
def test_instant_jobs_behind_a_long_job_move_to_a_member_with_room(start, basin):
    """With this many streams, some of them still belong to the first member after the second has joined."""
    (long,) = fill(basin, "long", 1, ENDLESS_JOB)
    first = start()
    wait_for_count(first, "start", 1)
    names = fill(basin, "s", 16, "instant")
    second = start()
    wait_for_count(second, "record", len(names))
    assert sorted(lines_of(second, "record")) == sorted((name, 0, 1) for name in names)
    assert lines_of(first, "start") == [(long, 0, 1)] and lines_of(first, "record") == []
    assert lines_of(second, "start") == []


@pytest.mark.rule("Busy members")
def test_only_member_handles_its_returned_streams_once_and_in_order(language, start, basin, tmp_path):
    responses = []

    def record_responses(_, forward):
        for response in forward():
            responses.append(response)
            yield response

    gate = tmp_path / "gate"
    basin.create_stream(name="long").append("gate:20", "later")
    with scripted_proxy(language, basin.target, Subscribe=itertools.repeat(record_responses)) as proxy:
        member = start("--gate", str(gate), "--no-routing", endpoint=proxy.target)
        wait_for_count(member, "start", 1)
        returned = basin.create_stream(name="returned-stream")
        returned.append("first")
        wait_until(lambda: sum(b"returned-stream" in each for each in responses) >= 2, "the stream is back", 90)
        returned.append(*["later"] * 4)
        counts = {"long": 2, "returned-stream": 5} | dict.fromkeys(fill(basin, "s", 3, *["record"] * 5), 5)
        gate.touch()
        wait_for_count(member, "record", sum(counts.values()))
        wait_until_committed(basin)
        assert member.finish() == 0
    # The sort is stable, so it keeps the order within each stream.
    handled = sorted(lines_of(member, "record"), key=lambda line: line.stream)
    assert handled == [(name, seq_num, 1) for name in sorted(counts) for seq_num in range(counts[name])]


@pytest.mark.rule("Record limit")
@pytest.mark.parametrize("limit", [1, 3])
def test_no_batch_exceeds_the_record_limit(start, basin, limit):
    basin.create_stream(name="s").append(*["sleep:0"] * 40)
    member = start("--batch-records-max", str(limit))
    wait_for_count(member, "record", 40)
    assert member.finish() == 0
    assert lines_of(member, "record") == [("s", seq_num, 1) for seq_num in range(40)]
    assert max(each.records_count for each in starts_of(member)) <= limit


@pytest.mark.rule("Retry causes")
def test_retry_after_an_error_has_the_cause_reported(start, basin):
    basin.create_stream(name="s").append("retry:1:10", "sleep:0")
    member = start("--batch-records-max", "1")
    wait_for_count(member, "record", 2)
    assert starts_of(member) == [(1, "none", 1), (2, "reported", 1), (1, "none", 1)]


@pytest.mark.rule("Retry causes")
def test_retry_after_a_crash_has_the_cause_member_lost(start, basin):
    basin.create_stream(name="s").append("crash:1")
    assert start().process.wait(90) == 3
    second = start()
    wait_for_count(second, "record", 1)
    assert starts_of(second) == [(2, "member_lost", 1)]


@pytest.mark.rule("Job limit")
def test_handler_is_cancelled_at_its_limit(start, basin):
    basin.create_stream(name="s").append(ENDLESS_JOB)
    member = start("--job-secs", "1")
    wait_for_count(member, "start", 2)
    assert lines_of(member, "start")[:2] == [("s", 0, 1), ("s", 0, 2)]
    assert wait_for_failure(basin, "s", 1)["cause"] == "reported"


@pytest.mark.full
@pytest.mark.rule("Repeats")
def test_handler_continues_across_a_reconnection_and_runs_once(start, basin):
    stream = basin.create_stream(name="s")
    stream.append("sleep:10000")
    with Relay(basin.target) as relay:
        member = start("--concurrency", "2", "--no-routing", endpoint=relay.target)
        wait_for_count(member, "start", 1)
        connections_count = relay.connections_count
        relay.drop_responses()
        wait_until(lambda: relay.connections_count > connections_count, "a new connection")
        stream.append("later")
        wait_until_committed(basin)
        assert member.finish() == 0
    assert [line.seq_num for line in lines_of(member, "record")] == [0, 1]


@pytest.mark.rule("Repeats")
def test_finished_job_does_not_run_again_when_its_event_arrives_later(language, start, basin):
    """The session breaks after the job has finished, and before its commit has reached the server."""
    has_finished = threading.Event()
    is_repeated = threading.Event()

    def break_after_the_job(context, forward):
        for response in forward():
            yield response
            if b"long-job" in response:
                has_finished.wait(90)
                context.abort(grpc.StatusCode.UNAVAILABLE, "scripted")

    def watch_for_the_repeat(_, forward):
        for response in forward():
            yield response
            if b"long-job" in response:
                is_repeated.set()

    def hold_until_the_repeat(_, forward):
        is_repeated.wait(90)
        return forward()

    stream = basin.create_stream(name="long-job")
    stream.append("sleep:1200")
    sessions = itertools.chain([break_after_the_job], itertools.repeat(watch_for_the_repeat))
    commits = itertools.repeat(hold_until_the_repeat)
    with scripted_proxy(language, basin.target, Subscribe=sessions, Commit=commits) as proxy:
        member = start("--no-routing", endpoint=proxy.target)
        wait_for_count(member, "record", 1)
        has_finished.set()
        assert is_repeated.wait(90)
        stream.append("later")
        member.wait_for(lambda lines: lines[-1][-1] == "later", "the next record")
        wait_until_committed(basin)
        assert member.finish() == 0
    assert lines_of(member, "start") == [("long-job", 0, 1)]
    assert [line.seq_num for line in lines_of(member, "record")] == [0, 1]


@pytest.mark.full
@pytest.mark.rule("Slow handlers")
def test_member_restarts_its_window_when_its_handler_becomes_slow(language, start, basin):
    streams = [basin.create_stream(name=f"s-{number}") for number in range(60)]
    with scripted_proxy(language, basin.target) as proxy:
        member = start("--no-routing", endpoint=proxy.target)
        fill(basin, "fast", 5, *["record"] * 1000)
        wait_for_count(member, "record", 5000)
        [before] = members_of(basin)
        sessions_count = len(proxy.calls_of("Subscribe"))
        # After a second, the member would be busy, and would return its queue before that has waited for long.
        for stream in streams:
            stream.append("sleep:700")
        wait_until(lambda: len(proxy.calls_of("Subscribe")) > sessions_count, "a new session", 90)
        wait_for_count(member, "start", len(lines_of(member, "start")) + 3)
        assert [each["id"] for each in members_of(basin)] == [before["id"]]
        assert {line.attempt for line in lines_of(member, "start")} == {1}


@pytest.mark.rule("Outages")
def test_run_outlasts_an_outage_that_is_longer_than_the_retry_time(program, server):
    basin = RetryingBasin.create(server.target)
    create_consumer(basin)
    stream = basin.create_stream()
    flags = ["--basin", basin.name, "--consumer", "c", "--retry-secs", "1"]
    with Scenario(program, "run", server.target, *flags) as member:
        stream.append("before")
        wait_for_count(member, "record", 1)
        server.kill_running()
        time.sleep(3)
        # Unlike `start`, this keeps the port.
        server.spawn()
        wait_until(server.healthy, "the server has restarted", 90)
        stream.append("after")
        member.wait_for(lambda lines: lines[-1][-1] == "after", "the new record")
        assert member.finish() == 0


@pytest.mark.rule("Final errors")
def test_run_ends_when_its_consumer_is_deleted(start, basin):
    member = start()
    wait_for_members(basin, 1)
    assert basin.send("DELETE", "/consumers/c").status < 300
    assert member.error()[1] == "consumer_not_found"


@pytest.mark.full
def test_a_member_commits_thousands_of_streams(basin, start):
    names = fill(basin, "s", 5000, "record")
    member = start()
    wait_for_count(member, "record", len(names))
    wait_until_committed(basin)
    assert sorted(lines_of(member, "record")) == sorted(Line(name, 0, 1) for name in names)
