"""A lease, which makes one process the only writer of a stream (docs/guides/leases.md)."""

import asyncio
import contextvars
import dataclasses
import os
import time
from typing import Any, Self

from ._exits import is_cancellation, running_loop
from ._lease_calls import Grant, LeaseCalls
from ._retry import logger
from .errors import AttemptError, Error


@dataclasses.dataclass(frozen=True, slots=True)
class LeaseInfo:
    """The lease that some process holds. Times are in seconds."""

    holder: str
    generation: int
    duration: float
    expires_in: float
    """The time that remained when the server responded."""


class Lease:
    """The right to be a stream's only writer. Get one with `Stream.acquire_lease`, and use it in `async with`.

    A task renews it after each third of its duration, so an event loop that is blocked for longer can lose it.
    Only `token` and `generation` make appends safe, because a process can be paused after it has checked `is_held`.
    """

    def __init__(self, stream: str, calls: LeaseCalls, grant: Grant) -> None:
        self._stream = stream
        self._calls = calls
        self._transport = calls.transport
        self._grant = grant
        self._reason: Error | None = None
        # The hook must not attribute the renewals to the acquisition.
        self._renewals = contextvars.Context().run(self._transport.spawn, self._renew_until_lost())

    @property
    def token(self) -> str:
        """The `fencing_token` for appends to the lease's stream."""
        return self._grant.token

    @property
    def generation(self) -> int:
        """A number that grows with each grant. Use it as the `epoch` of appends to other streams."""
        return self._grant.generation

    @property
    def is_held(self) -> bool:
        """False once the lease is released or lost, or may have expired. It never becomes true again."""
        is_renewed = self._reason is None and not self._renewals.done() and not self._transport.is_closed
        return is_renewed and not self._is_inherited() and time.monotonic() < self._grant.expires_at

    async def lost(self) -> Error:
        """Waits until the lease has ended, and returns the reason. Cancelling the wait does not affect the lease.

        The code is `lease_lost` if the server has rejected a renewal, or none has succeeded for the lease's duration.
        It is `closed` after a release, or once the client is closed.
        """
        self._check_loop()
        await asyncio.wait([self._renewals])
        return self._reason or Error("closed", "the client is closed")

    async def release(self) -> None:
        """Ends the lease, so that another process can acquire it at once. Appends with its token then fail.

        Raises:
            Error: The code is `lease_lost` if the lease had ended before. After any other error, it expires by itself.
        """
        self._check_loop()
        self._stop_renewing()
        await self._calls.release(self._grant)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _type: object, exception: BaseException | None, _traceback: object) -> None:
        """Releases the lease if it is still held. A failure is only logged, because the lease then expires."""
        if running_loop() is not self._transport.loop or self._is_inherited():
            return
        if not self.is_held:
            self._stop_renewing()
            return
        time_limit = self._grant.expires_at - time.monotonic()
        if is_cancellation(exception):
            time_limit = min(time_limit, self._transport.settings.silence_time)
        try:
            async with asyncio.timeout(time_limit):
                await self.release()
        except (Error, TimeoutError) as error:
            logger.warning("cannot release the lease of stream %r: %s", self._stream, str(error) or "no response")

    async def _renew_until_lost(self) -> None:
        try:
            while not self._transport.is_closed:
                await asyncio.wait([self._transport.closed], timeout=self._grant.renewal_due_at - time.monotonic())
                await self._calls.renew(self._grant, self._grant.expires_at)
        except AttemptError as error:
            if not self._transport.is_closed:
                self._reason = Error("lease_lost", f"cannot renew the lease: {error.message}", error.status)
                logger.warning("lease of stream %r is lost: %s", self._stream, error)

    def _stop_renewing(self) -> None:
        if self._renewals.cancel():
            self._reason = Error("closed", "the lease was released")

    def _is_inherited(self) -> bool:
        """Returns true in a forked process. Only the parent renews and releases the lease."""
        return os.getpid() != self._transport.process_id

    def _check_loop(self) -> None:
        if asyncio.get_running_loop() is not self._transport.loop or self._is_inherited():
            raise Error("closed", "the lease belongs to another process or event loop")


def decode_lease(body: Any) -> LeaseInfo | None:
    if (lease := body["lease"]) is None:
        return None
    return LeaseInfo(lease["holder"], lease["generation"], lease["duration_ms"] / 1000, lease["expires_in_ms"] / 1000)
