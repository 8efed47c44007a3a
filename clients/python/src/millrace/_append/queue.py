"""The appends of one handle, which run one at a time in the order of the calls."""

import asyncio
import collections
import contextvars
import dataclasses
from collections.abc import Sequence

from .._retry import logger
from .._transport import Transport
from ..errors import ConditionFailed, Error, OutcomeUnknown, is_retryable
from ..records import Ack
from .cache import WriterCache
from .conditions import Conditions
from .entry import ABANDONED, TOKEN_CHANGED
from .recovery import Recovery
from .writer import Address, Writer

_CLIENT_BYTES_MAX = 1 << 30
"""The memory for the unfinished appends of all handles. Further calls fail with `queue_full`."""
_CALL_OVERHEAD_BYTES = 8 << 10


@dataclasses.dataclass(eq=False, slots=True)
class _Call:
    records: Sequence[bytes]
    conditions: Conditions
    is_trim: bool
    memory_bytes: int
    result: asyncio.Future[Ack]
    context: contextvars.Context | None
    """The caller's context, if there is a hook. The calls of a handle run in one task."""


class AppendQueue:
    """A batch that may be stored is finished even if its caller is cancelled. It could otherwise follow a later one."""

    def __init__(self, transport: Transport, stream: str, address: Address) -> None:
        self.transport = transport
        self._stream = stream
        self._address = address
        self._cache = transport.shared(WriterCache)
        self._last_writer: Writer | None = None
        self._waiting: collections.OrderedDict[_Call, None] = collections.OrderedDict()
        self._task: asyncio.Task[None] | None = None

    async def append(self, records: Sequence[bytes], conditions: Conditions, *, is_trim: bool = False) -> Ack:
        transport = self.transport
        memory_bytes = sum(map(len, records), _CALL_OVERHEAD_BYTES)
        if transport.append_bytes + memory_bytes > _CLIENT_BYTES_MAX:
            raise Error("queue_full", "the client has too many unfinished appends; await some before you start more")
        transport.append_bytes += memory_bytes
        has_hook = transport.settings.on_attempt is not None or transport.settings.traceparent is not None
        context = contextvars.copy_context() if has_hook else None
        call = _Call(records, conditions, is_trim, memory_bytes, transport.loop.create_future(), context)
        self._waiting[call] = None
        if self._task is None or self._task.done():
            self._task = transport.spawn(self._run_calls())
        try:
            return await call.result
        except asyncio.CancelledError:
            # The cancellation can arrive in the same turn of the event loop as the failure.
            if call.result.done() and not call.result.cancelled() and (error := call.result.exception()):
                self._log_discarded(error)
            raise
        finally:
            if call in self._waiting:
                del self._waiting[call]
                transport.append_bytes -= memory_bytes

    async def _run_calls(self) -> None:
        while self._waiting:
            call, _ = self._waiting.popitem(last=False)
            try:
                if not call.result.done():
                    _settle(call, await self._append_by_name(call))
            except Exception as error:
                if call.result.cancelled():
                    self._log_discarded(error)
                _settle(call, error)
                if isinstance(error, Error) and is_retryable(error.code) and not self.transport.is_closed:
                    self._expire_waiting(error)
            except asyncio.CancelledError:
                for unfinished in (call, *self._waiting):
                    unfinished.result.cancel()
                raise
            finally:
                self.transport.append_bytes -= call.memory_bytes
        self._task = None

    def _log_discarded(self, error: BaseException) -> None:
        if isinstance(error, Error) and error.code == ABANDONED:
            return
        outcome = error.outcome if isinstance(error, Error) else "unknown"
        logger.warning("cancelled append has failed for stream %r with outcome %s: %s", self._stream, outcome, error)

    def _expire_waiting(self, cause: Error) -> None:
        reason = f"an earlier one has failed for the retry time at {self.transport.failed_endpoint}"
        message = f"the append was not sent, because {reason}: {cause.message}"
        for call in self._waiting:
            _settle(call, Error("timeout", message))

    async def _append_by_name(self, call: _Call) -> Ack:
        """If the name belongs to a new stream by now, or the token has changed, it starts again with a new writer.

        A trim never starts again, because it would delete the new stream's records. It uses no cached ID instead.
        """
        if writer := self._cache.take(self._address, self._last_writer):
            if call.is_trim:
                writer.forget_stream()
                return await self._append_with(writer, call)
            try:
                return await self._append_with(writer, call)
            except Error as error:
                if error.code not in ("stream_not_found", TOKEN_CHANGED) or error.outcome == "unknown":
                    raise
        return await self._append_with(Writer(self.transport, self._address), call)

    async def _append_with(self, writer: Writer, call: _Call) -> Ack:
        self._last_writer = writer
        writer.context = call.context
        try:
            ack = await writer.append(call.records, call.conditions, call.result)
        except OutcomeUnknown as error:
            error.retry = Recovery(writer, [call.records], call.conditions).retry
            raise
        except Error as error:
            is_writer_usable = isinstance(error, ConditionFailed) or error.code in (
                ABANDONED,
                "idempotency_key_conflict",
            )
            # If a late attempt can still arrive, its batch number must not be used for other records.
            if is_writer_usable and not writer.effects.may_be_stored:
                self._cache.put(writer)
            raise
        finally:
            # An idle writer must not keep the caller's values alive.
            writer.context = None
        self._cache.put(writer)
        return ack


def _settle(call: _Call, result: Ack | Exception) -> None:
    if call.result.done():
        return
    if isinstance(result, Ack):
        call.result.set_result(result)
    else:
        call.result.set_exception(result)
