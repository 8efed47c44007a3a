"""The retries of one entry of the multiplexed append. It is hedged like a request in `_call.py`."""

import asyncio
import dataclasses
import time
from collections.abc import Callable
from typing import Any, Generic, TypeVar

from .._call import Pace, attempt_time_max
from .._observation import Observation, Observer, silence_error
from .._retry import TIMEOUT_STEPS, Retrier, doubled, wait_for_any
from ..errors import AttemptError
from .exchange import Attempt, SharedRejection
from .multiplexer import Expired, Multiplexers

T = TypeVar("T")

TOKEN_CHANGED = "token_changed"
"""The code of an entry whose cached stream ID and writer belong to an earlier token. No application sees it."""
ABANDONED = "abandoned"
"""The code of an entry that was dropped without effect, because its caller has given up. No application sees it."""


@dataclasses.dataclass(slots=True)
class Operation(Generic[T]):
    """An append or a locate. `decode` converts a successful result, and `Caller` describes the other fields."""

    json: bytes
    group: int
    decode: Callable[[Any], T]
    observer: Observer | None
    token_generation: int | None = None
    """The only token that may send the entry, unless it may be stored already. None allows any token."""
    caller: asyncio.Future[Any] | None = None
    """If it is cancelled, the entry is not sent any more, unless it may be stored already."""


@dataclasses.dataclass(slots=True)
class Effects:
    """The possible effects of the attempts of a batch."""

    may_be_stored: bool = False
    has_unanswered_attempt: bool = False


class Entry(Generic[T]):
    """An overdue attempt stays open, because it may only be slow. One hedge at a time runs beside it."""

    def __init__(self, multiplexers: Multiplexers, operation: Operation[T], pace: Pace, effects: Effects) -> None:
        self.json = operation.json
        self.group = operation.group
        self.is_locate = operation.group < 0
        self.travels_alone = False
        self._effects = effects
        self._multiplexers = multiplexers
        self._transport = multiplexers.transport
        self._decode = operation.decode
        self._observer = operation.observer
        self._token_generation = operation.token_generation
        self._caller = operation.caller
        self._pace = pace
        self._patience_min = self._transport.settings.silence_time
        self._first: Attempt | None = None
        self._hedge: Attempt | None = None
        # The endpoint of the next attempt, unless that is the preferred one.
        self._endpoint: str | None = None
        self._result: T | None = None
        self._error: AttemptError | None = None
        self._changed: asyncio.Future[None] | None = None

    async def run(self) -> T | AttemptError:
        """Returns the result of the first attempt that succeeds, or the last error."""
        try:
            await self._start_attempt()
            return await self._retry() if self._result is None else self._result
        finally:
            self._abandon(self._first)
            self._abandon(self._hedge)
            # The attempts refer to this entry. A cycle would keep the records until the next garbage collection.
            self._first = self._hedge = None

    def before_send(self, attempt: Attempt) -> None:
        has_open_request = self._first and self._first.is_open and self._first.exchange
        if has_open_request or self._effects.may_be_stored:
            return
        if self._caller and self._caller.cancelled():
            attempt.fail(AttemptError(ABANDONED, "the call was cancelled"))
        elif self._token_generation not in (None, self._transport.tokens.generation):
            attempt.fail(AttemptError(TOKEN_CHANGED, "the token has changed"))

    def on_result(self, attempt: Attempt, line: Any) -> None:
        assert attempt.exchange
        self._result = self._decode(line)
        # The caller can still be cancelled before it takes the result.
        self._effects.may_be_stored = True
        now = time.monotonic()
        self._pace.latency = now - attempt.exchange.started_at
        self._pace.request_bytes = len(self.json)
        pool = attempt.exchange.route.pool
        if self._hedge:
            self._transport.prefer(pool)
        self._transport.served_at[pool.endpoint] = now
        if attempt.observation:
            attempt.observation.end()
        self._notify()

    def on_error(self, attempt: Attempt, error: AttemptError) -> None:
        if attempt.observation and error.code in (TOKEN_CHANGED, ABANDONED):
            attempt.observation.abandon()
        elif attempt.observation:
            attempt.observation.end(error)
        if attempt.exchange:
            self._effects.may_be_stored |= error.may_have_effect
            self._endpoint = self._transport.report_entry(attempt.exchange.route.pool, error)
        # The hedge may have a newer token.
        if error.code != "authn" or attempt is (self._hedge or self._first):
            self._error = error
            self._notify()

    def on_delay(self) -> None:
        self._notify()

    async def _retry(self) -> T | AttemptError:
        retrier = Retrier(self._transport, self._transport.settings.retry_time)
        while error := await self._wait_for_failure():
            if isinstance(error, SharedRejection):
                self.travels_alone = True
            elif isinstance(error, Expired) or (delay := retrier.next_delay(error)) is None:
                return await self._give_up(error)
            else:
                await asyncio.wait([self._next_change()], timeout=delay)
            if self._result is None:
                await self._start_attempt()
        retrier.record_progress()
        assert self._result is not None
        return self._result

    def _start_attempt(self) -> asyncio.Future[None]:
        """Returns a future that is done at a result, an error or a delay. The wait for a slot or token is no delay."""
        self._abandon(self._hedge)
        self._error = None
        attempt = Attempt(self, time.monotonic(), Observation(self._observer) if self._observer else None)
        if (self._first and self._first.is_open) or (self.is_locate and self._hedge):
            self._hedge = attempt
            # The locates of a basin count as one group, so an overdue one must leave its room to other streams.
            if self.is_locate and self._multiplexers.main.is_crowded():
                self._abandon(self._first)
        else:
            self._first = attempt
            self._hedge = None
        self._multiplexers.submit(attempt, self._endpoint, is_hedge=attempt is self._hedge)
        return self._next_change()

    async def _wait_for_failure(self) -> AttemptError | None:
        """Waits until an attempt fails, or the latest one is overdue. Returns None after a success."""
        if self._is_pending():
            attempt = self._hedge or self._first
            assert attempt and attempt.exchange
            # The size of the whole request would multiply one slow result, and delay the failover of a small entry.
            patience = self._pace.patience(len(self.json), self._patience_min)
            waited = TIMEOUT_STEPS[0] * self._transport.settings.silence_time
            await wait_for_any([self._next_change()], patience - waited)
            if self._is_pending():
                pool = attempt.exchange.route.pool
                self._error = silence_error(pool.endpoint, patience, "Locate" if self.is_locate else "Append")
                self._endpoint = self._transport.report_entry(pool, self._error)
                self._patience_min = doubled(patience)
        return self._error if self._result is None else None

    async def _give_up(self, error: AttemptError) -> T | AttemptError:
        """After a rejection, open attempts get a short time. After the retry time, a slow upload may still finish."""
        settings = self._transport.settings
        deadline = time.monotonic() + settings.silence_time
        sent = [each for each in (self._first, self._hedge) if each and each.is_open and each.exchange]
        if error.is_retryable and sent and (oldest := sent[0].exchange):
            deadline = oldest.started_at + attempt_time_max(settings.retry_time, oldest.size_bytes)
        while self._result is None and any(each.is_open for each in sent) and time.monotonic() < deadline:
            await wait_for_any([self._next_change()], deadline - time.monotonic())
        if self._result is not None:
            return self._result
        if error.is_retryable and not isinstance(error, Expired):
            self._multiplexers.expire_queued(error)
        return error

    def _abandon(self, attempt: Attempt | None) -> None:
        if attempt and attempt.is_open:
            attempt.is_open = False
            if attempt.observation:
                attempt.observation.abandon()
            if attempt.exchange:
                attempt.exchange.abandon(attempt)
                self._effects.may_be_stored = True
                self._effects.has_unanswered_attempt = True

    def _is_pending(self) -> bool:
        return self._result is None and self._error is None

    def _next_change(self) -> asyncio.Future[None]:
        self._changed = self._transport.loop.create_future()
        return self._changed

    def _notify(self) -> None:
        if self._changed and not self._changed.done():
            self._changed.set_result(None)
