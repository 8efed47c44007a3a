"""Idempotent requests, with retries and hedging (Dean and Barroso, "The Tail at Scale").

A frozen node closes no connection, and looks like a slow one. A request without a response is therefore repeated at the
next endpoint while its first attempt stays open, and the first success wins.
"""

import abc
import asyncio
import dataclasses
import json
import math
import time
from collections.abc import Callable
from typing import Any, Generic, TypeVar

from ._observation import observing, operation_of, silence_error
from ._retry import TIMEOUT_MAX, Retrier, doubled, wait_for_any
from ._transport import Request, Route, Transport, read_body
from .errors import AttemptError, decoding

T = TypeVar("T")

_ONE_ROUND_TRIP_BYTES = 16 << 10
"""A request of this size fits into TCP's initial congestion window."""
_LINK_BYTES_PER_SECOND_MIN = 16 << 10
_ATTEMPT_TIME_MIN = 3.0


@dataclasses.dataclass(slots=True)
class Pace:
    """The last success of a series of calls. It keeps a slow cluster, link or storage class from causing repeats."""

    latency: float = 0.0
    request_bytes: int = 0

    def patience(self, request_bytes: int, at_least: float) -> float:
        """Returns the seconds after which a request of this size is overdue."""
        expected = self.latency * max(1, request_bytes / max(self.request_bytes, _ONE_ROUND_TRIP_BYTES))
        return max(at_least, min(2 * expected, TIMEOUT_MAX))


def attempt_time_max(retry_time: float, request_bytes: int) -> float:
    """Returns the seconds that an attempt may take. The client cannot see whether its upload progresses."""
    return max(retry_time, _ATTEMPT_TIME_MIN) + request_bytes / _LINK_BYTES_PER_SECOND_MIN


class HedgedRequest(abc.ABC, Generic[T]):
    """One request and its attempts, of which `open_max` can be open. An urgent one does not wait for other requests."""

    def __init__(self, transport: Transport, request: Request, *, is_urgent: bool, open_max: int = 2) -> None:
        self.may_have_effect = False
        """True if an attempt has ended without a response, or with an error that leaves its outcome unknown."""
        self.patience_min = transport.settings.silence_time
        """The seconds after which the first attempt is overdue. Each timeout doubles them, up to `patience_max`."""
        self.patience_max = math.inf
        self._transport = transport
        self._request = request
        self._request_bytes = len(request.body or b"")
        self._is_urgent = is_urgent
        self._open_max = open_max
        self._result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        # Oldest first.
        self._open: list[asyncio.Task[AttemptError | None]] = []

    async def first_success(self, retrier: Retrier, pace: Pace) -> T:
        """Returns the result of the first attempt that succeeds, or raises the last `AttemptError`."""
        try:
            error = await self._try_repeatedly(retrier, pace)
            if error is not None:
                await self._wait_for_open_attempts(error)
        finally:
            for attempt in self._open:
                if attempt.cancel():
                    self.may_have_effect = True
        if error is not None and not self._result.done():
            raise error
        return self._result.result()

    @abc.abstractmethod
    async def _exchange(self, route: Route) -> T:
        """Sends the request once."""

    async def _acquire_slot(self) -> Callable[[], None] | None:
        """Waits until a first attempt may start. Returns the function to call when that has ended, if there is one."""
        if self._is_urgent:
            return None
        await self._transport.request_slots.acquire()
        return self._transport.request_slots.release

    async def _try_repeatedly(self, retrier: Retrier, pace: Pace) -> AttemptError | None:
        """Returns None after a success, or the error after which no attempt may start."""
        patience = pace.patience(self._request_bytes, self.patience_min)
        time_limit = attempt_time_max(max(retrier.retry_time, patience), self._request_bytes)
        while not self._result.done():
            error = await self._try_once(pace, patience, time_limit)
            if error is None or self._result.done():
                break
            if error.code == "timeout":
                patience = min(doubled(patience), self.patience_max)
            if (delay := retrier.next_delay(error)) is None:
                return error
            await asyncio.wait([self._result], timeout=delay)
        return None

    async def _try_once(self, pace: Pace, patience: float, time_limit: float) -> AttemptError | None:
        """Starts an attempt, and waits until it ends or is overdue. The waits for a slot and a token do not count."""
        try:
            attempt, route = await self._start_attempt(pace, time_limit)
        except AttemptError as unsent:
            return unsent
        await wait_for_any([self._result, attempt], patience)
        if self._result.done():
            return None
        error = (attempt.done() and attempt.result()) or self._silence_error(route, patience)
        self._transport.report(route.pool, error)
        return error

    async def _wait_for_open_attempts(self, error: AttemptError) -> None:
        """After a rejection, the wait is short. After the retry time, a slow attempt may run up to its own limit."""
        timeout = None if error.is_retryable else self._transport.settings.silence_time
        for attempt in self._open:
            either: list[asyncio.Future[Any]] = [self._result, attempt]
            await asyncio.wait(either, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)

    async def _start_attempt(self, pace: Pace, time_limit: float) -> tuple[asyncio.Task[AttemptError | None], Route]:
        self._open = [attempt for attempt in self._open if not attempt.done()]
        if len(self._open) == self._open_max:
            self._open.pop().cancel()
            self.may_have_effect = True
        # A repeat needs no slot, because the attempts at a frozen node could hold all of them.
        release = None if self._open else await self._acquire_slot()
        try:
            route = await self._transport.route(self._result)
        except BaseException:
            if release:
                release()
            raise
        attempt = asyncio.create_task(self._attempt(route, pace, time_limit))
        if release:
            attempt.add_done_callback(lambda _: release())
        self._open.append(attempt)
        return attempt, route

    async def _attempt(self, route: Route, pace: Pace, time_limit: float) -> AttemptError | None:
        started_at = time.monotonic()
        try:
            with observing(self._transport.settings, self._request, route.pool.endpoint):
                async with asyncio.timeout(time_limit):
                    result = await self._exchange(route)
        except TimeoutError:
            self.may_have_effect = True
            return self._silence_error(route, time_limit)
        except AttemptError as error:
            self.may_have_effect |= error.may_have_effect
            return error
        if not self._result.done():
            pace.latency = time.monotonic() - started_at
            pace.request_bytes = self._request_bytes
            self._result.set_result(result)
            if len(self._open) > 1:
                # This node may have been slow only because the next one was its leader, and has frozen.
                self._transport.prefer(route.pool)
        return None

    def _silence_error(self, route: Route, seconds: float) -> AttemptError:
        return silence_error(route.pool.endpoint, seconds, operation_of(self._request))


class Call(HedgedRequest[T]):
    """A request with one response. `decode` converts the JSON of a successful one."""

    def __init__(
        self, transport: Transport, request: Request, decode: Callable[[Any], T], *, is_urgent: bool = False
    ) -> None:
        super().__init__(transport, request, is_urgent=is_urgent)
        self._decode = decode

    async def run(self, *, pace: Pace | None = None, retry_time: float | None = None) -> T:
        retrier = Retrier(self._transport, self._transport.settings.retry_time if retry_time is None else retry_time)
        result = await self.first_success(retrier, pace or Pace())
        retrier.record_progress()
        return result

    async def _exchange(self, route: Route) -> T:
        async with self._transport.send(route, self._request) as response:
            body = await read_body(response)
        with decoding():
            return self._decode(json.loads(body))


async def query(transport: Transport, request: Request, decode: Callable[[Any], T]) -> T:
    """Sends a request that stores no records, and whose errors therefore count as having no effect."""
    try:
        return await Call(transport, request, decode).run()
    except AttemptError as error:
        raise error.final() from error.__cause__


async def create(transport: Transport, request: Request) -> bool:
    """Creates a resource. Returns False if one of that name exists."""
    call = Call(transport, request, lambda _: None)
    try:
        await call.run()
    except AttemptError as error:
        if error.code != "resource_already_exists":
            raise error.final("unknown" if call.may_have_effect else "no_effect") from error.__cause__
        return False
    return True
