"""The I/O of a consumer's member. It has a thread of its own, so a handler that blocks cannot stop the heartbeats.

The thread in which a handler ends starts the next one. A run of queued events therefore needs no switch between
threads, and each event stays in the member's queue until its handler starts.
"""

import asyncio
import concurrent.futures
import contextlib
import dataclasses
import functools
import math
import threading
import time
from collections.abc import Mapping
from typing import Any

from ._committer import Committer
from ._handlers import Handlers
from ._member import Delivery, Job, Member
from ._outcomes import describe
from ._retry import logger
from ._session import Event, Sessions
from ._settings import Settings
from ._threads import check_native_threads
from ._transport import Transport, quote
from .errors import AttemptError, RetryLater, decoding
from .records import Batch, StreamError, decode_event

_SUPERVISION_INTERVAL = 0.25
_QUEUE_BYTES_MAX = 64 << 20
"""While its queued events have this size, the member does not read its session."""


@dataclasses.dataclass(frozen=True)
class RunOptions:
    consumer: str
    headers: Mapping[str, str]
    query: Mapping[str, Any]
    concurrency: int
    job_time_max: float


class MemberThread:
    """Runs a member until it is stopped. `result` then has None or the final error."""

    def __init__(self, settings: Settings, options: RunOptions, handlers: Handlers) -> None:
        check_native_threads()
        self.result: concurrent.futures.Future[None] = concurrent.futures.Future()
        self.result.set_running_or_notify_cancel()
        self.stop = threading.Event()
        """Once it is set, the member lets its handlers finish, commits, and leaves."""
        self.abort = threading.Event()
        """Once it is set, the member cancels its handlers, and then stops."""
        self._application_loop = asyncio.get_running_loop()
        arguments = (settings, options, handlers)
        threading.Thread(target=self._run, args=arguments, name="millrace-member", daemon=True).start()

    def _run(self, settings: Settings, options: RunOptions, handlers: Handlers) -> None:
        async def run() -> None:
            async with contextlib.AsyncExitStack() as stack:
                transport = Transport(settings, self._application_loop)
                stack.push_async_callback(transport.close)
                stack.callback(handlers.close)
                await _Runner(transport, options, handlers, self).run()

        try:
            asyncio.run(run())
        except BaseException as error:
            self.result.set_exception(error)
        else:
            self.result.set_result(None)


class _Runner:
    def __init__(self, transport: Transport, options: RunOptions, handlers: Handlers, thread: MemberThread) -> None:
        self._options = options
        self._handlers = handlers
        self._thread = thread
        self._loop = asyncio.get_running_loop()
        self._member = Member(options.concurrency)
        self._sessions = Sessions(transport, retry_time=math.inf)
        self._session: asyncio.Task[None] | None = None
        path = f"/consumers/{quote(options.consumer)}"
        self._committer = Committer(transport, path, options.headers, self._member, self._end_session)
        self._has_left = False
        self._is_dispatch_scheduled = False
        # It is set while the member may open a session, and has room for its events.
        self._may_receive = asyncio.Event()
        self._may_receive.set()

    async def run(self) -> None:
        committer = self._committer
        loops = [self._supervise(), self._receive(), committer.commit_periodically(), committer.report_periodically()]
        tasks = [asyncio.create_task(each) for each in loops]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            self._member.stop()
            self._end_session()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            # After an error, other members get these streams.
            self._cancel_jobs(time_max=0)
            while not self._is_idle():
                await asyncio.sleep(_SUPERVISION_INTERVAL)

    async def _supervise(self) -> None:
        """Checks the time limits, and returns once the member has stopped cleanly."""
        member = self._member
        while not (member.is_stopping and self._is_idle()):
            await asyncio.sleep(_SUPERVISION_INTERVAL)
            self._cancel_jobs(0 if self._thread.abort.is_set() else self._options.job_time_max)
            member.tick(time.monotonic())
            self._dispatch()
            if member.is_stopping:
                continue
            await self._leave_while_stuck()
            if member.is_overloaded(time.monotonic()):
                logger.info("handler has become slow; returning the queued events")
                await self._restart_session()
            elif member.has_too_many_failed_streams():
                logger.info("too many streams have failed or were returned; restarting the session")
                await self._restart_session()
        if error := await self._leave():
            raise error.final("unknown") from error.__cause__

    def _is_idle(self) -> bool:
        with self._member.lock:
            return self._member.stuck_jobs_count(time.monotonic()) == len(self._member.jobs)

    async def _leave_while_stuck(self) -> None:
        is_stuck = self._member.stuck_jobs_count(time.monotonic()) == self._member.concurrency
        if is_stuck and not self._has_left:
            logger.warning("all handlers ignore their cancellation; leaving the consumer until one returns")
            # After an error, the outcomes stay pending.
            await self._leave()
        self._has_left = is_stuck

    async def _leave(self) -> AttemptError | None:
        self._has_left = True
        self._dispatch()
        return await self._committer.leave()

    async def _restart_session(self) -> None:
        session = self._session
        self._member.end_session()
        # This keeps the next session from repeating work. After an error, the outcomes stay pending.
        with contextlib.suppress(AttemptError):
            await self._committer.commit()
        if self._session is session:
            self._end_session()

    async def _receive(self) -> None:
        """Runs one session after another. Ends only with an error that no retry can cure."""
        while True:
            await self._may_receive.wait()
            member_id = self._member.id
            session = self._session = asyncio.create_task(self._run_session(member_id))
            await asyncio.wait([session])
            self._end_session()
            error = AttemptError("session_expired", "the session has ended")
            try:
                if not session.cancelled():
                    session.result()
            except AttemptError as failure:
                error = failure
            if error.code == "member_not_found" and member_id:
                # The token is now that of another principal, or the consumer has been created again.
                self._member.id = None
            elif error.code == "session_expired":
                await asyncio.sleep(self._sessions.retrier.back_off(error) or 0)
            else:
                await self._sessions.back_off(error)

    async def _run_session(self, member_id: str | None) -> None:
        query = {**self._options.query, "member_id": member_id}
        async with contextlib.aclosing(self._sessions.events("/subscription", query, self._options.headers)) as events:
            async for event in events:
                with decoding():
                    self._apply(event)
                # The events of one read then reach the handlers as one run.
                if self._claim_dispatch():
                    self._loop.call_soon(self._dispatch)
                await self._may_receive.wait()

    def _apply(self, event: Event) -> None:
        if delivery := Delivery.decode(event.name, event.data, event.size_bytes):
            self._member.receive(delivery, time.monotonic())
        elif isinstance(content := decode_event(event.name, event.data), StreamError):
            logger.warning("stream %r cannot be read; retrying: %s", content.stream, content.error)
        elif event.name == "ping" and "member_id" in event.data and not self._has_left:
            self._member.start_session(event.data["member_id"], event.data["session_id"])

    def _end_session(self) -> None:
        self._member.end_session()
        if self._session:
            self._session.cancel()
        self._dispatch()

    def _dispatch(self) -> None:
        """Must follow each change of the member. It starts jobs, and wakes the tasks that have work."""
        with self._member.lock:
            self._start_jobs()
            self._is_dispatch_scheduled = False
            self._committer.wake()
            if self._has_left or self._member.queued_bytes >= _QUEUE_BYTES_MAX:
                self._may_receive.clear()
            else:
                self._may_receive.set()

    def _start_jobs(self) -> None:
        """The caller holds the member's lock, so that the handlers start in order."""
        member = self._member
        if self._thread.stop.is_set() or self._thread.abort.is_set():
            member.stop()
        while job := member.start_job(time.monotonic()):
            batch = job.event.content
            if batch and batch.missed:
                message = "%d records of stream %r were trimmed before they were delivered, up to record %d"
                logger.warning(message, batch.missed, batch.stream, job.event.end - 1)
            if batch := job.event.handler_batch():
                self._handlers.start(batch, functools.partial(self._end_job, job))
            else:
                member.end_job(job, None)

    def _end_job(self, job: Job, error: BaseException | None) -> None:
        """Runs in the handler's thread. It wakes the member's thread only if that has work."""
        batch = job.event.content
        if error is not None and job.abandoned_at is None and isinstance(batch, Batch):
            message = "handler has failed for stream %r in attempt %d: %s"
            traceback = None if isinstance(error, RetryLater) else error
            logger.warning(message, batch.stream, batch.attempt, describe(error), exc_info=traceback)
        with self._member.lock:
            self._member.end_job(job, error)
            self._start_jobs()
            has_work = self._committer.needs_wake() or not self._may_receive.is_set()
        if has_work and self._claim_dispatch():
            # A handler that has ignored its cancellation can outlive this loop.
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._dispatch)

    def _claim_dispatch(self) -> bool:
        """Returns true if the caller must schedule `_dispatch`, because no other has done so."""
        with self._member.lock:
            was_scheduled = self._is_dispatch_scheduled
            self._is_dispatch_scheduled = True
        return not was_scheduled

    def _cancel_jobs(self, time_max: float) -> None:
        now = time.monotonic()
        for job in self._member.abandon_jobs(now, time_max):
            batch = job.event.content
            assert isinstance(batch, Batch)
            reason = "it has exceeded job_time_max" if time_max else "the member is stopping"
            logger.warning(
                "handler is cancelled for stream %r after %.1f s: %s", batch.stream, now - job.started_at, reason
            )
            self._handlers.cancel(batch)
