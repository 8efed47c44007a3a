"""Sessions of server-sent events, which end with an error when their node is silent."""

import asyncio
import contextlib
import dataclasses
import json
import logging
import time
import urllib.parse
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from typing import Any, NamedTuple

import aiohttp
from ld_eventsource.async_client import AsyncSSEClient
from ld_eventsource.config.async_connect_strategy import (
    AsyncConnectionClient,
    AsyncConnectionResult,
    AsyncConnectStrategy,
)

from ._admission import Admission
from ._call import HedgedRequest, Pace
from ._observation import operation_of, silence_error
from ._retry import TIMEOUT_MAX, TIMEOUT_STEPS, Retrier, doubled
from ._transport import Pool, Request, Route, Transport
from .errors import AttemptError, decoding

_KEEPALIVE_MS_MAX = 60_000
_EVENT_BYTES_MAX = 64 << 20
"""Far more than the JSON of the largest batch. The parser has no limit of its own."""


class Event(NamedTuple):
    name: str
    data: Any
    size_bytes: int


class Sessions:
    """Opens one session after another for a reader or a subscription, and keeps their timeout and backoff.

    Once a session has delivered an event, its timeout is at least `idle_timeout_min` seconds.
    """

    def __init__(self, transport: Transport, retry_time: float, idle_timeout_min: float = 0.0) -> None:
        self.retrier = Retrier(transport, retry_time)
        self.stream_id: str | None = None
        """The ID of the stream that the last session has read."""
        self._transport = transport
        self._idle_timeout_min = idle_timeout_min
        self._timeout_min = transport.settings.silence_time
        self._timeout = self._timeout_min
        self._timed_out_at = 0.0
        self._has_started = False

    async def events(
        self, path: str, query: Mapping[str, Any], headers: Mapping[str, str]
    ) -> AsyncGenerator[Event, None]:
        """Yields the events of a new session until the server completes it. Raises `AttemptError` otherwise."""
        keepalive_ms = min(int(self._timeout_min * 500), _KEEPALIVE_MS_MAX)
        parameters = {name: value for name, value in query.items() if value is not None}
        encoded = urllib.parse.urlencode(parameters | {"keepalive_ms": keepalive_ms}, quote_via=urllib.parse.quote)
        request = Request("GET", f"{path}?{encoded}", {**headers, "accept": "text/event-stream"})
        # A second attempt of a member would replace the session of the first, or join as another member.
        open_max = 1 if "consumer" in query else 2
        pool = None
        try:
            async with contextlib.AsyncExitStack() as stack:
                opening = _Opening(self._transport, request, open_max, stack)
                pool, response = await opening.first_success(self.retrier, Pace())
                self.stream_id = response.headers.get("millrace-stream-id", self.stream_id)
                parser = await stack.enter_async_context(AsyncSSEClient(_Body(self._chunks(request, pool, response))))
                async for event in parser.events:
                    if event.data == "[DONE]":
                        return
                    if event.event == "error":
                        raise AttemptError.parse(event.data)
                    with decoding():
                        data = json.loads(event.data)
                    self._record_progress()
                    yield Event(event.event, data, len(event.data))
                raise AttemptError("transport", f"{pool.endpoint} has closed the session")
        except UnicodeDecodeError as error:
            raise AttemptError("invalid_response", "the server has sent an event that is not UTF-8") from error
        except AttemptError as error:
            if error.code == "timeout":
                self._timeout = doubled(self._timeout)
                self._timed_out_at = time.monotonic()
            if pool:
                self._transport.report(pool, error)
            raise

    async def back_off(self, error: AttemptError) -> None:
        """Waits before the next session. Raises the final error if there must be none."""
        delay = self.retrier.next_delay(error)
        if delay is None:
            raise error.final() from error.__cause__
        await asyncio.sleep(delay)

    async def _chunks(self, request: Request, pool: Pool, response: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
        """The timeout runs only while the caller waits, and any byte restarts it."""
        event_bytes = 0
        while True:
            timeout = max(self._timeout, self._idle_timeout_min) if self._has_started else self._timeout
            for share in TIMEOUT_STEPS:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(share * timeout):
                        chunk = await response.content.readany()
                    break
            else:
                raise silence_error(pool.endpoint, timeout, operation_of(request))
            if not chunk:
                return
            # An empty line ends each event and each keepalive comment.
            event_bytes = 0 if b"\n\n" in chunk else event_bytes + len(chunk)
            if event_bytes > _EVENT_BYTES_MAX:
                raise AttemptError("invalid_response", f"{pool.endpoint} has sent an event of more than 64 MiB")
            yield chunk

    def _record_progress(self) -> None:
        self._has_started = True
        self.retrier.record_progress()
        if self._timeout > self._timeout_min and time.monotonic() - self._timed_out_at > TIMEOUT_MAX:
            self._timeout = self._timeout_min


class _Opening(HedgedRequest[tuple[Pool, aiohttp.ClientResponse]]):
    """The start of a session, whose response stays open until `stack` is closed.

    The server sends nothing until its first read has finished, which can take seconds if the records are in the tier.
    """

    def __init__(self, transport: Transport, request: Request, open_max: int, stack: contextlib.AsyncExitStack) -> None:
        super().__init__(transport, request, is_urgent=True, open_max=open_max)
        self._stack = stack

    async def _acquire_slot(self) -> Callable[[], None]:
        return await self._transport.shared(Admission).acquire()

    async def _exchange(self, route: Route) -> tuple[Pool, aiohttp.ClientResponse]:
        pool = route.pool
        async with contextlib.AsyncExitStack() as attempt:
            response = await attempt.enter_async_context(self._transport.send(route, self._request))
            if response.content_type != "text/event-stream":
                raise AttemptError("invalid_response", f"{pool.endpoint} is not a Millrace server; check the endpoint")
            if not self._result.done():
                self._stack.push_async_exit(attempt.pop_all())
        return pool, response


@dataclasses.dataclass
class _Body(AsyncConnectStrategy, AsyncConnectionClient):
    """Passes an open response to the library's parser, which would otherwise make its own requests."""

    chunks: AsyncIterator[bytes]

    def create_client(self, logger: logging.Logger) -> AsyncConnectionClient:
        return self

    async def connect(self, last_event_id: str | None) -> AsyncConnectionResult:
        return AsyncConnectionResult(self.chunks, None)
