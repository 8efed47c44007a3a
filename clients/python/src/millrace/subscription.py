"""An unnamed subscription (docs/concepts/subscriptions.md)."""

import asyncio
from collections.abc import AsyncGenerator, Mapping
from typing import Any, Self

from ._session import Event, Sessions
from ._transport import Transports
from .errors import AttemptError, Error, decoding
from .records import Batch, StreamError, Trimmed, decode_event

_IDLE_TIMEOUT_MIN = 10.0
"""A timeout ends a subscription that has started, so it is longer than that of a reader."""


class Subscription:
    """An async iterator over the events of all streams under a prefix. Create one with `Basin.subscribe`.

    It delivers every record that is appended after `async with` has entered it. It cannot resume, so it raises `Error`
    with the code `subscription_lost` when its connection fails. Cancelling the wait for an event loses nothing.
    """

    def __init__(
        self, transports: Transports, query: Mapping[str, Any], headers: Mapping[str, str], accept_gaps: bool
    ) -> None:
        self._transports = transports
        self._query = query
        self._headers = headers
        self._accept_gaps = accept_gaps
        self._events: AsyncGenerator[Event, None] | None = None
        self._next: asyncio.Task[Batch | Trimmed | StreamError | Error] | None = None

    async def __aenter__(self) -> Self:
        transport = self._transports.current()
        sessions = Sessions(transport, transport.settings.retry_time, _IDLE_TIMEOUT_MIN)
        while self._events is None:
            events = sessions.events("/subscription", self._query, self._headers)
            try:
                # The first ping shows that the subscription has started.
                await anext(events, None)
                self._events = events
            except AttemptError as error:
                await sessions.back_off(error)
        return self

    async def __aexit__(self, *_: object) -> None:
        events = self._events
        self._events = None
        if self._next and self._next.cancel():
            await asyncio.wait([self._next])
        self._next = None
        if events:
            await events.aclose()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Batch | Trimmed | StreamError:
        if self._events is None:
            raise Error("closed", "the subscription is not open; use it in `async with`")
        self._next = self._next or asyncio.create_task(_receive(self._events, self._accept_gaps))
        event = await asyncio.shield(self._next)
        if isinstance(event, Error):
            raise event
        self._next = None
        return event


async def _receive(events: AsyncGenerator[Event, None], accept_gaps: bool) -> Batch | Trimmed | StreamError | Error:
    reason = "the session has ended"
    try:
        async for event in events:
            with decoding():
                decoded = decode_event(event.name, event.data)
            if isinstance(decoded, Trimmed) and not accept_gaps:
                records = f"records {decoded.start} to {decoded.end - 1} of stream {decoded.stream!r}"
                raise AttemptError("records_removed", f"{records} were trimmed, have expired or are lost")
            if decoded:
                return decoded
    except AttemptError as error:
        if not error.is_retryable:
            return error.final()
        reason = error.message
    return Error("subscription_lost", f"{reason}; only a named consumer can resume without skipping records")
