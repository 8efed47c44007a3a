"""The bookkeeping of a consumer's member: its queued events, its jobs, and its progress for the server's window.

This is a state machine without I/O or a clock. docs/contributors/client-rules.md lists its rules.
"""

import collections
import dataclasses
import functools
import heapq
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from ._outcomes import EventOutcome, Outcomes, Unstarted
from ._repeats import HandledSpans, Span
from .errors import RetryLater
from .records import Batch, Trimmed, decode_batch, decode_event

P = ParamSpec("P")
T = TypeVar("T")

_LONG_JOB_TIME = 1.0
_QUEUE_WAIT_MAX = 10.0
"""The window is about two seconds of work, so this wait means that the handler has become much slower."""
_INITIAL_WINDOW = 4
_CANCELLATION_TIME = 0.5
"""A cancelled handler that has not returned after this many seconds is stuck."""
_RETURN_WAIT = 2.0
"""A busy member returns a stream whose first event has waited for this many seconds."""
_FAILED_STREAMS_MAX = 10_000
"""A failed or returned stream may never come back. Beyond this number, the member restarts its session."""
_MISSED_FAILURES_MAX = 3
"""After this many failures, a batch that only reports missed records no longer holds up its stream."""


@dataclasses.dataclass(eq=False, slots=True)
class Chain:
    """Events of one stream in which each continues the previous one. An event at the position starts a new chain."""

    has_failed: bool = False


@dataclasses.dataclass(eq=False, slots=True)
class Delivery:
    """An event that has a cursor. docs/reference/http-api.md describes the fields that the server sends."""

    content: Batch | None
    stream_id: int
    cursor: str
    end: int
    size_bytes: int = 0
    weight: int = 1
    report_after: int = 1
    generation: int = 0
    at_position: bool = False
    commit_now: bool = False
    may_return: bool = False
    span: Span | None = dataclasses.field(init=False, default=None)
    """None if the event has no records."""
    # `Member.receive` sets the remaining fields.
    session: int = 0
    order: int = 0
    arrived_at: float = 0.0
    chain: Chain = dataclasses.field(default_factory=Chain)

    def __post_init__(self) -> None:
        if self.content and (records := self.content.records):
            self.span = Span(self.generation, records[0].seq_num, self.end, records[-1].timestamp)

    @classmethod
    def decode(cls, name: str, data: Mapping[str, Any], size_bytes: int) -> Self | None:
        """Returns None for an event without a cursor. One of an unknown kind is treated as an empty batch."""
        if name not in ("batch", "trimmed") and "cursor" not in data:
            return None
        content = decode_event(name, data)
        if isinstance(content, Trimmed):
            content = decode_batch(data, [], missed=content.end - content.start)
        delivery = data["delivery"]
        return cls(
            content if isinstance(content, Batch) else None,
            int(data["stream_id"]),
            data["cursor"],
            data["end_seq_num"],
            size_bytes,
            weight=delivery["weight"],
            report_after=delivery["report_after"],
            generation=delivery["generation"],
            at_position=delivery.get("at_position", False),
            commit_now=delivery.get("commit_now", False),
            may_return=delivery.get("may_return", False),
        )

    def handler_batch(self) -> Batch | None:
        """Returns the argument of the handler, or None if the event is committed without it."""
        batch = self.content
        return batch if batch and (batch.records or batch.failures < _MISSED_FAILURES_MAX) else None


@dataclasses.dataclass(eq=False, slots=True)
class Job:
    """One call of the handler."""

    event: Delivery
    started_at: float
    abandoned_at: float | None = None
    """The time at which the job exceeded its limit, and its event failed."""
    is_long: bool = False
    """True once `tick` has found that it is a long job, or the member is stopping."""
    must_yield: bool = False
    """True if other streams were returned while it ran. Its stream must then not go ahead of them."""


@dataclasses.dataclass(slots=True)
class MemberSession:
    """The progress of the latest session. Its amounts are sums of weights."""

    number: int = 0
    server_id: int = 0
    is_open: bool = False
    finished: int = 0
    reported: int = 0
    report_after: int = 1
    may_return: bool = False
    """The flag of the latest event. Without it, the server rejects `busy` and `unstarted`."""
    is_busy: bool = False
    """True while long jobs occupy all slots, and the member returns its other streams."""
    has_unreported_change: bool = False
    """True if the server does not know of a running job yet, or of a change of `is_busy`."""


@dataclasses.dataclass(slots=True)
class _Stream:
    queue: collections.deque[Delivery] = dataclasses.field(default_factory=collections.deque)
    chain: Chain = dataclasses.field(default_factory=Chain)
    job: Job | None = None


def _locked(method: Callable[Concatenate["Member", P], T]) -> Callable[Concatenate["Member", P], T]:
    @functools.wraps(method)
    def call(self: "Member", /, *args: P.args, **kwargs: P.kwargs) -> T:
        with self.lock:
            return method(self, *args, **kwargs)

    return call


class Member:
    """Times are seconds of a monotonic clock. Any thread may call the methods. A user of `outcomes` holds `lock`."""

    def __init__(self, concurrency: int) -> None:
        self.lock = threading.RLock()
        self.concurrency = concurrency
        self.id: str | None = None
        self.session = MemberSession()
        self.jobs: set[Job] = set()
        self.outcomes = Outcomes()
        self.queued_bytes = 0
        self.is_commit_due = False
        self.is_stopping = False
        # The first session with this ID. The failures and long jobs of earlier ones are those of another member.
        self._first_session = 0
        # The streams that have queued events, a job or a failure.
        self._streams: dict[int, _Stream] = {}
        # A heap of the order and the stream ID of events that can start. `_oldest_ready` skips outdated entries.
        self._ready: list[tuple[int, int]] = []
        self._handled = HandledSpans()
        self._events_count = 0
        self._queued_weight = 0

    @_locked
    def start_session(self, member_id: str, server_id: int) -> None:
        number = self.session.number + 1
        self.session = MemberSession(number, server_id, is_open=True, has_unreported_change=bool(self.jobs))
        if member_id != self.id:
            self.id = member_id
            self._first_session = number
            self._handled = HandledSpans()

    @_locked
    def end_session(self) -> None:
        """Drops the queued events and those that still arrive. Counting them as finished would only bring more."""
        self.session.is_open = False
        self._set_busy(False)
        self._ready.clear()
        self._queued_weight = 0
        self.queued_bytes = 0
        # Failed streams need no state any more, because the next session starts each stream at its position.
        self._streams = {stream_id: stream for stream_id, stream in self._streams.items() if stream.job}
        for stream in self._streams.values():
            stream.queue.clear()

    @_locked
    def stop(self) -> None:
        """Starts no further job. The reports then give up all streams but those of the running jobs."""
        self.is_stopping = True
        self._set_busy(False)
        for job in self.jobs:
            job.is_long = True

    @_locked
    def receive(self, event: Delivery, now: float) -> None:
        """Queues an event of the current session, unless it follows a failed one or repeats a successful one."""
        if not self.session.is_open:
            return
        stream = self._streams.get(event.stream_id)
        if stream is None:
            stream = self._streams[event.stream_id] = _Stream()
        elif event.at_position:
            self._drop_queue(stream)
            stream.chain = Chain()
        if event.at_position:
            self.outcomes.remove_failure(event.stream_id)
        self._events_count += 1
        event.session = self.session.number
        event.order = self._events_count
        event.arrived_at = now
        event.chain = stream.chain
        self.session.report_after = event.report_after
        self.session.may_return = event.may_return
        if not event.may_return:
            self._set_busy(False)
        if stream.chain.has_failed:
            self._free_window(event)
        elif stream.job and stream.job.abandoned_at is not None:
            self._fail(event, TimeoutError("an earlier handler of this stream ignores its cancellation"))
        else:
            stream.queue.append(event)
            self._queued_weight += event.weight
            self.queued_bytes += event.size_bytes
            if len(stream.queue) == 1:
                self._refresh(event.stream_id)

    @_locked
    def start_job(self, now: float) -> Job | None:
        """Returns a job for the oldest event whose stream has none, if a job may start."""
        if self.is_stopping or len(self.jobs) >= self.concurrency or not (stream := self._oldest_ready()):
            return None
        # Once its stream has a job, this queue would no longer count, and the session would never restart.
        if self.is_overloaded(now):
            return None
        stream.job = Job(self._dequeue(stream), now)
        self.jobs.add(stream.job)
        return stream.job

    @_locked
    def end_job(self, job: Job, error: BaseException | None) -> None:
        """Applies the result of a handler. That of an abandoned job is ignored."""
        event = job.event
        if job.abandoned_at is not None:
            pass
        elif error is not None:
            self._fail(event, error)
        else:
            self._ack(event)
            if event.span and self._owns(event.session):
                self._handled.add(event.stream_id, event.span)
        self.jobs.remove(job)
        self._set_busy(False)
        stream = self._streams[event.stream_id]
        stream.job = None
        self._refresh(event.stream_id)
        if job.must_yield and stream.queue and stream.queue[0].may_return:
            self._fail(self._dequeue(stream), Unstarted())

    @_locked
    def tick(self, now: float) -> None:
        """Finds new long jobs. If long jobs occupy all slots, returns the streams that have waited for a slot."""
        for job in self.jobs:
            if not job.is_long and now - job.started_at >= _LONG_JOB_TIME:
                job.is_long = True
                self.session.has_unreported_change = True
        long_count = sum(job.is_long or job.abandoned_at is not None for job in self.jobs)
        may_be_busy = self.session.is_open and self.session.may_return and not self.is_stopping
        self._set_busy(may_be_busy and long_count >= self.concurrency)
        if not self.session.is_busy:
            return
        has_returned = False
        for stream in self._streams.values():
            first = stream.queue[0] if stream.queue and not stream.job else None
            if first and first.may_return and now - first.arrived_at >= _RETURN_WAIT:
                self._fail(self._dequeue(stream), Unstarted())
                has_returned = True
        for job in self.jobs:
            job.must_yield |= has_returned
        # No job can start, so nothing else removes the entries of the returned streams.
        self._oldest_ready()

    @_locked
    def abandon_jobs(self, now: float, time_max: float) -> list[Job]:
        """Fails and returns the jobs that have run for `time_max`. They keep their slots and streams until they end."""
        overdue = [job for job in self.jobs if job.abandoned_at is None and now - job.started_at >= time_max]
        # A limit of 0 aborts the member, which is no fault of the records.
        timeout = TimeoutError("the handler did not finish within its time limit")
        error = timeout if time_max else RetryLater(0, "the member is stopping")
        for job in overdue:
            job.abandoned_at = now
            self._fail(job.event, error)
            # Events are left if the stream has started again meanwhile.
            stream = self._streams[job.event.stream_id]
            if stream.queue:
                self._fail(self._dequeue(stream), error)
        return overdue

    @_locked
    def stuck_jobs_count(self, now: float) -> int:
        return sum(job.abandoned_at is not None and now - job.abandoned_at >= _CANCELLATION_TIME for job in self.jobs)

    @_locked
    def is_overloaded(self, now: float) -> bool:
        """Returns true if the member holds much more work than a new session would send."""
        if self._queued_weight <= self.concurrency + _INITIAL_WINDOW or not (stream := self._oldest_ready()):
            return False
        return now - stream.queue[0].arrived_at > _QUEUE_WAIT_MAX

    @_locked
    def has_too_many_failed_streams(self) -> bool:
        if len(self._streams) <= _FAILED_STREAMS_MAX:
            return False
        return (
            sum(stream.chain.has_failed and not stream.job for stream in self._streams.values()) > _FAILED_STREAMS_MAX
        )

    @_locked
    def is_report_due(self) -> bool:
        """Returns true if the server needs a report before the next periodic one."""
        session = self.session
        has_progress = session.finished - session.reported >= max(session.report_after, 1)
        return session.is_open and (has_progress or session.has_unreported_change)

    @_locked
    def start_report(self, now: float) -> dict[str, Any]:
        """Returns the body of a commit with only a report, and notes that it is sent."""
        self.session.reported = self.session.finished
        self.session.has_unreported_change = False
        return self.commit_body([], now)

    @_locked
    def commit_body(self, outcomes: Sequence[EventOutcome], now: float) -> dict[str, Any]:
        body: dict[str, Any] = {"cursors": [outcome.cursor for outcome in outcomes if not outcome.failure]}
        if self.id:
            body["member_id"] = self.id
            body["failures"] = [each.failure for each in outcomes if each.failure and self._owns(each.session)]
            body["report"] = {
                "session_id": self.session.server_id,
                "finished": self.session.finished,
                "long_jobs": [self._long_job(job.event) for job in self.jobs if self._is_long(job, now)],
                "stopping": self.is_stopping,
                "busy": self.session.is_busy,
            }
        return body

    def _ack(self, event: Delivery) -> None:
        self._free_window(event)
        if not event.chain.has_failed:
            self.outcomes.add_ack(event.session, event.stream_id, event.cursor, event.end)
            self.is_commit_due |= event.commit_now

    def _fail(self, event: Delivery, error: BaseException) -> None:
        """Fails an event, and drops the rest of its chain. Only the first failure of a chain is reported."""
        self._free_window(event)
        if event.chain.has_failed:
            return
        event.chain.has_failed = True
        stream = self._streams[event.stream_id]
        # If the stream has started again from its position, that is already the retry, or a seek has skipped the event.
        if stream.chain is event.chain:
            self._drop_queue(stream)
            self.outcomes.add_failure(event.session, event.stream_id, event.cursor, error)
            self.is_commit_due = True

    def _free_window(self, event: Delivery) -> None:
        """Counts an event as finished. This happens once for each event, whether it is handled, failed or dropped."""
        self.session.finished += self._session_weight(event)

    def _set_busy(self, is_busy: bool) -> None:
        if is_busy != self.session.is_busy:
            self.session.is_busy = is_busy
            self.session.has_unreported_change = True

    def _is_long(self, job: Job, now: float) -> bool:
        is_long = job.is_long or now - job.started_at >= _LONG_JOB_TIME
        return is_long and job.abandoned_at is None and self._owns(job.event.session)

    def _long_job(self, event: Delivery) -> dict[str, Any]:
        queued_weight = sum(queued.weight for queued in self._streams[event.stream_id].queue)
        return {"cursor": event.cursor, "weight": self._session_weight(event) + queued_weight}

    def _owns(self, session: int) -> bool:
        return self.id is not None and session >= self._first_session

    def _session_weight(self, event: Delivery) -> int:
        return event.weight if event.session == self.session.number else 0

    def _oldest_ready(self) -> _Stream | None:
        while self._ready:
            order, stream_id = self._ready[0]
            stream = self._streams.get(stream_id)
            if stream and not stream.job and stream.queue and stream.queue[0].order == order:
                return stream
            heapq.heappop(self._ready)
        return None

    def _dequeue(self, stream: _Stream) -> Delivery:
        event = stream.queue.popleft()
        self._queued_weight -= event.weight
        self.queued_bytes -= event.size_bytes
        return event

    def _drop_queue(self, stream: _Stream) -> None:
        while stream.queue:
            self._free_window(self._dequeue(stream))

    def _refresh(self, stream_id: int) -> None:
        """Acknowledges the repeats of an idle stream. Then lists it as ready, or removes it if it has no state."""
        stream = self._streams[stream_id]
        if stream.job:
            return
        while stream.queue and self._handled.covers(stream_id, stream.queue[0].span):
            self._ack(self._dequeue(stream))
        if stream.queue:
            heapq.heappush(self._ready, (stream.queue[0].order, stream_id))
        elif not stream.chain.has_failed:
            del self._streams[stream_id]
