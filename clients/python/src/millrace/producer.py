"""A producer, which batches the records of one stream."""

import asyncio
import collections
import contextlib
import dataclasses
import os
import threading
import time
from collections.abc import Generator
from typing import Any, Self

from ._append.conditions import Conditions
from ._append.recovery import Recovery
from ._append.writer import Writer
from ._exits import SENDING, is_cancellation, is_orderly, running_loop
from ._retry import logger
from .errors import Error, OutcomeUnknown
from .records import BATCH_BYTES_MAX, BATCH_RECORDS_MAX, Ack, EncodedRecord, NewRecord, check_batch, encode_record

BUFFER_BYTES = 16 << 20

_RECORD_OVERHEAD_BYTES = 48
"""The memory that Python needs for a buffered record, besides its bytes."""
_YIELD_INTERVAL = 0.001


@dataclasses.dataclass(slots=True)
class _Batch:
    records: list[bytes] = dataclasses.field(default_factory=list)
    metered_bytes: int = 0
    memory_bytes: int = 0
    is_started: bool = False
    has_ended: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    result: Ack | Error | None = None

    def has_room(self, metered_bytes: int) -> bool:
        fits = len(self.records) < BATCH_RECORDS_MAX and self.metered_bytes + metered_bytes <= BATCH_BYTES_MAX
        return fits and not self.is_started

    def end(self, result: Ack | Error) -> None:
        self.records = []
        self.result = result
        self.has_ended.set()


class Ticket:
    """Awaiting a ticket returns its record's sequence number once that is durable, or raises `Error`.

    A ticket need not be awaited, because `Producer.flush` and `Producer.close` report a failure too.
    """

    __slots__ = ("_batch", "_index")

    def __init__(self, batch: _Batch, index: int) -> None:
        self._batch = batch
        self._index = index

    def __await__(self) -> Generator[Any, None, int]:
        yield from self._batch.has_ended.wait().__await__()
        result = self._batch.result
        assert result is not None
        if isinstance(result, Error):
            raise result.with_traceback(None)
        return result.start + self._index


class Producer:
    """Stores records once and in order. Those that arrive while a batch is in flight form the next batch.

    After its first error, a producer stores nothing more, so the stream has a prefix of the records and no hole.
    The `retry` of an `OutcomeUnknown` stores all remaining records that have a ticket. The producer stays failed.
    A producer that stops with unacknowledged records also logs a warning with their number.
    Create one with `Stream.producer`, and use it in `async with`.
    """

    def __init__(self, stream: str, writer: Writer, conditions: Conditions, buffer_bytes: int) -> None:
        self._stream = stream
        self._writer = writer
        self._transport = writer.transport
        self._conditions = conditions
        self._buffer_bytes_max = buffer_bytes
        # It guards the next four fields and the unstarted batches, for `send_nowait`.
        self._lock = threading.Lock()
        self._buffer_bytes = 0
        self._unacknowledged_count = 0
        self._batches: collections.deque[_Batch] = collections.deque()
        self._error: Error | None = None
        self._is_closed = False

    async def send(self, record: NewRecord) -> Ticket:
        """Queues a record, and then waits while the buffer is full. If that wait is cancelled, the record stays queued.

        Raises:
            Error: The record was not queued: it is larger than 1 MiB, or the producer is closed or has failed. After an
                unknown outcome, `__cause__` is that `OutcomeUnknown`. Any other failure is raised as it is.
        """
        self._check_loop()
        ticket = self.send_nowait(record)
        if self.is_full:
            await self.wait_for_room()
        # A caller that awaits nothing else would keep the batches from being sent.
        transport = self._transport
        if (now := time.monotonic()) - transport.producer_yielded_at > _YIELD_INTERVAL:
            transport.producer_yielded_at = now
            await asyncio.sleep(0)
        return ticket

    def send_nowait(self, record: NewRecord) -> Ticket:
        """Like `send`, but it exceeds the buffer instead of waiting. Any thread may call it."""
        if self._is_inherited():
            raise Error("closed", "the producer belongs to another process; create a new one after a fork")
        encoded = encode_record(record)
        check_batch(1, encoded.metered_bytes)
        with self._lock:
            if isinstance(self._error, OutcomeUnknown):
                # Its retry would succeed without this record.
                raise _refusal(self._error) from self._error
            self._check_error()
            if self._is_closed:
                raise Error("closed", "the producer is closed")
            if self._transport.is_closing:
                raise Error("closed", "the client is closed")
            return self._queue(encoded)

    @property
    def is_full(self) -> bool:
        """True while the unacknowledged records exceed the buffer."""
        return self._buffer_bytes > self._buffer_bytes_max and self._error is None

    async def wait_for_room(self) -> None:
        """Waits while `is_full`."""
        while self.is_full:
            await self._batches[0].has_ended.wait()

    async def flush(self) -> None:
        """Waits until all records so far are durable.

        Raises:
            Error: The error of the first batch that has failed. The later ones were not sent.
        """
        self._check_loop()
        if self._batches:
            await self._batches[-1].has_ended.wait()
        self._check_error()

    async def close(self) -> None:
        """Refuses further records, and then calls `flush`."""
        self._is_closed = True
        await self.flush()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _type: object, exception: BaseException | None, _traceback: object) -> None:
        """Waits for the queued records, unless the task is cancelled. They are then sent while the client is open."""
        self._is_closed = True
        if running_loop() is None or self._is_inherited() or self._transport.loop.is_closed():
            return
        shutdown = self._transport.shutdown
        try:
            if shutdown.is_draining or not is_cancellation(exception):
                await self._flush_after(exception)
        finally:
            # Records remain only after a cancellation.
            if not shutdown.is_draining:
                shutdown.awaited_producers.discard(self)

    async def _flush_after(self, exception: BaseException | None) -> None:
        if is_orderly(exception):
            await self.flush()
        else:
            with contextlib.suppress(Error):
                await self.flush()
            # The error of one later record must not report "no effect" for the whole block.
            reports_no_effect = isinstance(exception, Error) and exception.outcome == "no_effect"
            if reports_no_effect and isinstance(self._error, OutcomeUnknown):
                self._check_error()

    def _is_inherited(self) -> bool:
        """Returns true in a forked process. Only the parent sends the records, and reports their loss."""
        return os.getpid() != self._transport.process_id

    def _check_loop(self) -> None:
        if asyncio.get_running_loop() is not self._transport.loop:
            raise Error("closed", "the producer belongs to another process or event loop; create a new one here")

    def _check_error(self) -> None:
        if self._error:
            raise self._error.with_traceback(None)

    def _queue(self, encoded: EncodedRecord) -> Ticket:
        if not self._batches:
            if running_loop() is self._transport.loop:
                # After `sys.exit`, a callback would start the task too late for `asyncio.run` to wait for it.
                self._start_sending()
            else:
                self._transport.loop.call_soon_threadsafe(self._start_sending)
            SENDING.add(self)
            self._transport.shutdown.awaited_producers.add(self)
        if not self._batches or not self._batches[-1].has_room(encoded.metered_bytes):
            self._batches.append(_Batch())
        batch = self._batches[-1]
        memory_bytes = len(encoded.json) + _RECORD_OVERHEAD_BYTES
        batch.records.append(encoded.json)
        batch.metered_bytes += encoded.metered_bytes
        batch.memory_bytes += memory_bytes
        self._buffer_bytes += memory_bytes
        self._unacknowledged_count += 1
        return Ticket(batch, len(batch.records) - 1)

    def _start_sending(self) -> None:
        if not self._is_inherited():
            self._transport.spawn_draining(self._send_batches()).add_done_callback(self._end_sending)

    def _end_sending(self, task: asyncio.Task[None]) -> None:
        """The task cannot handle its own cancellation, because that can precede its first step."""
        if not self._batches:
            return
        if task.cancelled():
            self._fail(OutcomeUnknown("closed", "the event loop has ended before the producer was closed"))
        elif error := task.exception():
            self._fail(OutcomeUnknown("closed", f"the producer's task has ended with {error!r}"))

    async def _send_batches(self) -> None:
        """One such task runs while there are batches."""
        # The caller's next records join the first batch.
        await asyncio.sleep(0)
        try:
            while await self._send_batch():
                pass
        except Error as error:
            self._fail(error)
        if self._transport.shutdown.is_draining:
            await self._transport.wait_for_requests()

    async def _send_batch(self) -> bool:
        """Sends the oldest batch. Returns true if another follows."""
        with self._lock:
            batch = self._batches[0]
            batch.is_started = True
        ack = await self._writer.append(batch.records, self._conditions)
        self._conditions = self._conditions.after(ack)
        with self._lock:
            self._buffer_bytes -= batch.memory_bytes
            self._unacknowledged_count -= len(batch.records)
            self._batches.popleft().end(ack)
            if not self._batches:
                SENDING.discard(self)
                self._transport.shutdown.awaited_producers.discard(self)
            return bool(self._batches)

    def _fail(self, error: Error) -> None:
        with self._lock:
            if isinstance(error, OutcomeUnknown):
                error.retry = Recovery(self._writer, [batch.records for batch in self._batches], self._conditions).retry
            self._error = error
            self._transport.shutdown.awaited_producers.discard(self)
            self._batches.popleft().end(error)
            while self._batches:
                self._batches.popleft().end(Error("closed", f"an earlier record has failed with {error.code}"))
        self._log_dropped(error)

    def _log_dropped(self, reason: object) -> None:
        """Logs at most once, although the end of the program can coincide with a failure."""
        try:
            SENDING.remove(self)
        except KeyError:
            return
        if not self._is_inherited():
            message = "producer has stopped with %d unacknowledged records for stream %r: %s"
            logger.warning(message, self._unacknowledged_count, self._stream, reason)


def _refusal(cause: OutcomeUnknown) -> Error:
    message = "this record was not queued, because earlier ones have an unknown outcome; `flush` raises their error"
    return Error(cause.code, f"{message}, which offers a retry: {cause.message}", cause.status)
