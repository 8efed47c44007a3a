"""Runs clients/member-traces.txt against the state machine of the Python client's members."""

import dataclasses
import fractions
import re

import pytest
from millrace import RetryLater
from millrace._member import Delivery, Member

from harness.servers.millrace_process import ROOT


@dataclasses.dataclass
class Trace:
    name: str
    steps: list[str]

    def is_for(self, client):
        command, *clients = self.steps[0].split()
        return command != "only" or client in clients


def read_traces():
    _, *sections = (ROOT / "clients/member-traces.txt").read_text().split("\n== ")
    return [Trace(section.splitlines()[0], re.findall(r"^    (.+)$", section, re.M)) for section in sections]


def server_event(cursor, kind="batch", timestamp=0, **delivery):
    """Returns the name and the data of a server-sent event."""
    stream_id, first, end = map(int, re.findall(r"\d+", cursor))
    defaults = {"attempt": 1, "report_after": 100, "generation": 0, "weight": end - first if kind == "batch" else 1}
    assert delivery.keys() <= {*defaults, "at_position", "commit_now", "may_return", "failures", "retry_cause"}
    data = {"stream": "s", "stream_id": str(stream_id), "cursor": cursor, "delivery": defaults | delivery}
    data |= {"start_seq_num": first, "end_seq_num": end}
    if kind == "batch":
        data["records"] = [{"seq_num": seq_num, "timestamp": timestamp} for seq_num in range(first, end)]
    return "batch" if kind == "empty" else kind, data


def parse_options(words):
    options = {}
    for word in words:
        name, _, value = word.partition("=")
        options[name] = int(value) if value.isdigit() else value or True
    return options


def describe_failure(failure):
    if "delay_ms" in failure:
        return f"postponed={failure['cursor']}/{failure['delay_ms']}/{failure['reason']}"
    return f"{'returned' if failure.get('unstarted') else 'failed'}={failure['cursor']}"


class Player:
    """Has a method for each step, which returns the words of its result."""

    def __init__(self):
        # A float would miss the exact limits.
        self.now = fractions.Fraction(0)
        self.session_id = 100
        self.jobs = {}

    def play(self, step):
        if loop := re.fullmatch(r"for (\d+): (.+)", step):
            for index in range(int(loop[1])):
                for inner in loop[2].replace("$", str(index)).split("; "):
                    self.play(inner)
            return
        action, _, expected = step.partition(" -> ")
        command, *arguments = action.split()
        result = " ".join(getattr(self, command)(*arguments) or ["nothing"])
        assert not expected or result == expected, step

    def only(self, *clients):
        assert set(clients) <= {"rust", "go", "python", "typescript"}

    def run(self, concurrency):
        self.member = Member(int(concurrency))
        self.connect("first")

    def event(self, cursor, *options):
        if delivery := Delivery.decode(*server_event(cursor, **parse_options(options)), size_bytes=0):
            self.member.receive(delivery, self.now)

    def start(self):
        started = []
        while job := self.member.start_job(self.now):
            if job.event.handler_batch():
                self.jobs[job.event.cursor] = job
                started.append(job.event.cursor)
            else:
                self.member.end_job(job, None)
        return started

    def drain(self):
        handled = []
        while started := self.start():
            handled += started
            for cursor in started:
                self.ack(cursor)
        return handled

    def batch(self, cursor):
        batch = self.jobs[cursor].event.handler_batch()
        counts = f"records={len(batch.records)} missed={batch.missed} attempt={batch.attempt} failures={batch.failures}"
        return [counts, f"retry_cause={batch.retry_cause or ''}"]

    def ack(self, cursor):
        self.member.end_job(self.jobs.pop(cursor), None)

    def fail(self, cursor, *words):
        options = parse_options(words)
        error = RetryLater(options["delay_ms"] / 1000, options["reason"]) if options else ValueError()
        self.member.end_job(self.jobs.pop(cursor), error)

    def wait(self, duration_ms):
        member = self.member
        self.now += fractions.Fraction(int(duration_ms), 1000)
        member.tick(self.now)
        if not member.is_stopping and (member.is_overloaded(self.now) or member.has_too_many_failed_streams()):
            member.end_session()

    def cancel(self, limit_ms):
        abandoned = self.member.abandon_jobs(self.now, fractions.Fraction(int(limit_ms), 1000))
        return sorted(job.event.cursor for job in abandoned)

    def stuck(self):
        return [str(self.member.stuck_jobs_count(self.now))]

    def stop(self):
        self.member.stop()

    def disconnect(self):
        self.member.end_session()

    def connect(self, member_id):
        self.session_id += 1
        self.member.end_session()
        self.member.start_session(member_id, self.session_id)

    def refuse(self):
        self.member.id = None
        self.member.end_session()

    def due(self):
        member = self.member
        is_due = {"commit": member.is_commit_due, "report": member.is_report_due()}
        is_due["reconnect"] = not member.session.is_open
        return [name for name in is_due if is_due[name]]

    def report(self):
        report = self.member.start_report(self.now).get("report")
        if not report:
            return []
        assert report["session_id"] == self.session_id
        long_jobs = sorted(f"long={job['cursor']}/{job['weight']}" for job in report["long_jobs"])
        return [f"finished={report['finished']}", *long_jobs, *(flag for flag in ("stopping", "busy") if report[flag])]

    def send(self):
        self.member.is_commit_due = False
        self.in_flight = self.member.outcomes.commits()
        words = []
        for outcomes in self.in_flight:
            body = self.member.commit_body(outcomes, self.now)
            words += [*body["cursors"], *map(describe_failure, body.get("failures", []))]
        return sorted(words)

    def stored(self):
        for outcomes in self.in_flight:
            self.member.outcomes.forget(outcomes)

    def commit(self):
        sent = self.send()
        self.stored()
        return sent

    def requests(self):
        return [str(len(outcomes)) for outcomes in self.member.outcomes.commits()]


@pytest.mark.parametrize("trace", [trace for trace in read_traces() if trace.is_for("python")], ids=lambda it: it.name)
def test_trace(trace):
    player = Player()
    for step in trace.steps:
        player.play(step)


def test_each_rule_of_members_and_handlers_has_a_trace():
    page = (ROOT / "docs/contributors/client-rules.md").read_text()
    sections = [section for section in page.split("\n## ") if section.startswith(("Members\n", "Handlers\n"))]
    documented = re.findall(r"^\| \*\*(.+?)\*\* \|", "".join(sections), re.M)
    assert {trace.name.partition(":")[0] for trace in read_traces()} == set(documented)


def test_member_keeps_no_state_of_finished_streams():
    player = Player()
    for step in ["run 1", "for 3: event $:0..1; drain", "event 0:0..1 at_position"]:
        player.play(step)
    assert not player.member._streams
