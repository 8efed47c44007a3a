"""The requests that acquire, renew and release a lease. None waits behind the client's other requests."""

import asyncio
import dataclasses
import json
import math
import secrets
import time
from collections.abc import Mapping
from typing import Any

from ._call import HedgedRequest, Pace
from ._feature_level import FeatureLevel
from ._retry import Retrier
from ._transport import Request, Route, Transport, quote, read_body
from .errors import AttemptError, decoding

_REQUEST_WAIT_MAX = 5.0


@dataclasses.dataclass(slots=True)
class Grant:
    token: str = dataclasses.field(repr=False)
    generation: int
    duration: float
    renewed_at: float
    """When the last successful request was sent. The server ends the lease at least `duration` later."""

    @property
    def renewal_due_at(self) -> float:
        return self.renewed_at + self.duration / 3

    @property
    def expires_at(self) -> float:
        return self.renewed_at + self.duration


@dataclasses.dataclass(frozen=True, slots=True)
class LeaseCalls:
    transport: Transport
    path: str
    headers: Mapping[str, str]

    async def acquire(self, holder: str, duration: float, wait: float) -> Grant:
        """Returns a grant whose renewal is not due yet, or raises `Error`."""
        wait_until = time.monotonic() + wait
        fields: dict[str, Any] = {"holder": holder, "duration_ms": round(1000 * duration)}
        if await self.transport.shared(FeatureLevel).is_sufficient():
            fields["attempt_id"] = secrets.token_hex(16)
        grant = await self._poll(fields, wait_until)
        # The server may have granted the lease at any time since the request was sent.
        if time.monotonic() >= grant.renewal_due_at:
            try:
                await self.renew(grant, time.monotonic() + grant.duration)
            except AttemptError as error:
                raise error.final("unknown") from error.__cause__
        return grant

    async def renew(self, grant: Grant, deadline: float) -> None:
        """Retries until `deadline`, whatever the client's retry time is. Raises `AttemptError`."""
        request = Request("PUT", self.path, self.headers, json.dumps({"token": grant.token}).encode())
        call = _LeaseRequest(self.transport, request, is_urgent=True)
        # A frozen node must leave time for attempts at the others.
        call.patience_max = grant.duration / 6
        call.patience_min = min(call.patience_min, call.patience_max)
        retrier = Retrier(self.transport, math.inf)
        try:
            async with asyncio.timeout(deadline - time.monotonic()):
                reply = await call.first_success(retrier, Pace())
        except TimeoutError:
            reply = None
        # After a pause of the process, a response can precede the timer. A lease that has ended must stay so.
        if reply is None or time.monotonic() >= deadline:
            raise AttemptError("lease_lost", "no renewal has succeeded before the lease expired")
        retrier.record_progress()
        grant.renewed_at = reply.sent_at

    async def release(self, grant: Grant) -> None:
        """Raises `Error`."""
        request = Request("DELETE", f"{self.path}?token={quote(grant.token)}", self.headers)
        call = _LeaseRequest(self.transport, request, is_urgent=True, open_max=1)
        retrier = Retrier(self.transport, self.transport.settings.retry_time)
        try:
            await call.first_success(retrier, Pace())
        except AttemptError as error:
            # An earlier attempt may have released it.
            if not (error.code == "lease_lost" and call.may_have_effect):
                raise error.final("unknown" if call.may_have_effect else "no_effect") from error.__cause__
        retrier.record_progress()

    async def _poll(self, fields: Mapping[str, Any], wait_until: float) -> Grant:
        """A waiting request looks like one at a frozen node. Each therefore waits for only half the silence time."""
        settings = self.transport.settings
        retrier = Retrier(self.transport, settings.retry_time)
        pace = Pace()
        may_have_effect = False
        while True:
            wait = min(max(0, wait_until - time.monotonic()), settings.silence_time / 2, _REQUEST_WAIT_MAX)
            body = json.dumps({**fields, "wait_ms": math.ceil(1000 * wait)}).encode()
            # Without an attempt ID, two open attempts would compete for the lease.
            call = _LeaseRequest(
                self.transport, Request("POST", self.path, self.headers, body), is_urgent=True, open_max=1
            )
            try:
                reply = await call.first_success(retrier, pace)
                may_have_effect = True
                retrier.record_progress()
                return _decode_grant(reply)
            except AttemptError as error:
                may_have_effect |= call.may_have_effect
                if error.code != "lease_held" or time.monotonic() >= wait_until:
                    raise error.final("unknown" if may_have_effect else "no_effect") from error.__cause__
            retrier.record_progress()
            pace.latency = time.monotonic() - call.last_sent_at


@dataclasses.dataclass(frozen=True, slots=True)
class _Reply:
    body: bytes
    sent_at: float


class _LeaseRequest(HedgedRequest[_Reply]):
    last_sent_at = -math.inf

    async def _exchange(self, route: Route) -> _Reply:
        sent_at = self.last_sent_at = time.monotonic()
        async with self._transport.send(route, self._request) as response:
            body = await read_body(response)
        # The page of a proxy must not count as a renewal.
        if response.status != 204 and response.content_type != "application/json":
            raise AttemptError(
                "invalid_response", f"{route.pool.endpoint} is not a Millrace server; check the endpoint"
            )
        return _Reply(body, sent_at)


def _decode_grant(reply: _Reply) -> Grant:
    with decoding():
        lease = json.loads(reply.body)
        return Grant(str(lease["token"]), int(lease["generation"]), lease["duration_ms"] / 1000, reply.sent_at)
