"""The check that a cluster knows idempotency keys, epochs and attempt IDs. Version 0.8.0 ignores these fields."""

import asyncio

from ._call import HedgedRequest, Pace
from ._retry import Retrier
from ._transport import Request, Route, Transport, read_body
from .errors import AttemptError, Error, decoding

_LEVEL_MIN = 5
_HEALTH = Request("GET", "/health", {}, root="")


class FeatureLevel:
    """Concurrent callers share one check. Only a sufficient level is remembered, because it never falls."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._is_sufficient = False
        self._check: asyncio.Task[AttemptError | None] | None = None

    async def is_sufficient(self) -> bool:
        """Raises `Error` if no node reports its health."""
        while not self._is_sufficient:
            if self._check is None or self._check.done():
                self._check = self._transport.spawn(self._read_level())
            check = self._check
            await asyncio.wait([check])
            # The end of `asyncio.run` cancels the check, but still waits for a producer that needs it.
            if check.cancelled():
                continue
            if error := check.result():
                raise error.final() from error.__cause__
            break
        return self._is_sufficient

    async def require(self) -> None:
        if not await self.is_sufficient():
            raise Error(
                "invalid",
                f"idempotency keys and epochs need feature level {_LEVEL_MIN}, which `GET /health` does not report; "
                "upgrade all nodes to Millrace 0.9.0 or newer, and run `millrace cluster finalize`",
            )

    async def _read_level(self) -> AttemptError | None:
        retrier = Retrier(self._transport, self._transport.settings.retry_time)
        try:
            level = await _LevelRequest(self._transport, _HEALTH, is_urgent=True).first_success(retrier, Pace())
        except AttemptError as error:
            if error.code == "invalid_response":
                error.message += "; keys, epochs and leases need `GET /health`, so a proxy must forward it"
            return error
        retrier.record_progress()
        self._is_sufficient = level >= _LEVEL_MIN
        return None


class _LevelRequest(HedgedRequest[int]):
    async def _exchange(self, route: Route) -> int:
        async with self._transport.send(route, self._request) as response:
            await read_body(response)
        with decoding():
            return int(response.headers.get("millrace-feature-level", 0))
