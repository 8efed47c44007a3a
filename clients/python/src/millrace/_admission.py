"""Admission control for the starts of sessions.

Each session needs a connection. If a thousand TLS handshakes start at once, all are overdue, and their repeats keep the
client or the server from finishing any: a congestion collapse.
"""

import asyncio
import functools
from collections.abc import Callable

from ._transport import Transport

_STARTS_MAX = 64


class Admission:
    """Limits the starts in progress. If none ends for the silence time, they stop counting, so others can proceed."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._slots = asyncio.Semaphore(_STARTS_MAX)
        self._holders: set[object] = set()
        self._timer: asyncio.TimerHandle | None = None

    async def acquire(self) -> Callable[[], None]:
        """Waits for a slot, and returns the function that releases it."""
        await self._slots.acquire()
        holder = object()
        self._holders.add(holder)
        if len(self._holders) == 1:
            self._restart_timer()
        return functools.partial(self._release, holder)

    def _release(self, holder: object) -> None:
        if holder in self._holders:
            self._holders.remove(holder)
            self._slots.release()
        self._restart_timer()

    def _restart_timer(self) -> None:
        if self._timer:
            self._timer.cancel()
        if self._holders:
            self._timer = self._transport.loop.call_later(self._transport.settings.silence_time, self._release_all)

    def _release_all(self) -> None:
        while self._holders:
            self._holders.pop()
            self._slots.release()
