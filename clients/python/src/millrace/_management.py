"""The retry rules of calls that manage resources (docs/contributors/client-rules.md).

Most of these requests name their object without a condition, so a repeat could hit a newer object of that name. They
are never hedged, and are repeated only after an attempt without effect. An attempt ends when its node falls silent.
"""

import asyncio
import json
import time
from collections.abc import Callable
from typing import Any, TypeVar

from ._call import Call, create
from ._liveness import PROBE, wait_for_silence
from ._observation import observing, operation_of, silence_error
from ._retry import TIMEOUT_MAX, Retrier
from ._transport import Request, Route, Transport, read_body
from .errors import AttemptError, Error, decoding

T = TypeVar("T")

_MISSING = ("basin_not_found", "stream_not_found", "consumer_not_found")


async def ensure(transport: Transport, creation: Request, *lookups: Request) -> bool:
    """Returns True if it has created a resource. If that is forbidden, the first permitted lookup must find it."""
    try:
        return await create(transport, creation)
    except Error as error:
        if error.code != "permission_denied" or not await _exists(transport, lookups, error):
            raise
    return False


async def change(
    transport: Transport,
    request: Request,
    decode: Callable[[Any], T],
    *,
    is_repeatable: bool = False,
    time_limit: float = TIMEOUT_MAX,
) -> T:
    """Sends one attempt at a time, which may take `time_limit` seconds. `decode` gets None for an empty response."""
    await _find_responsive_endpoint(transport)
    retrier = Retrier(transport, transport.settings.retry_time)
    may_have_effect = False
    while True:
        try:
            result = await _attempt(transport, request, decode, time_limit)
        except AttemptError as error:
            may_have_effect |= error.may_have_effect
            delay = retrier.next_delay(error) if is_repeatable or not may_have_effect else None
            if delay is None:
                raise error.final("unknown" if may_have_effect else "no_effect") from error.__cause__
            await asyncio.sleep(delay)
        else:
            retrier.record_progress()
            return result


def ignore(_body: Any) -> None:
    """Decodes a response whose content does not matter."""


async def _exists(transport: Transport, lookups: tuple[Request, ...], denial: Error) -> bool:
    for lookup in lookups:
        try:
            await Call(transport, lookup, ignore).run()
        except AttemptError as error:
            if error.code in _MISSING:
                return False
            if error.code != "permission_denied":
                raise error.final(denial.outcome) from error.__cause__
        else:
            return True
    return False


async def _find_responsive_endpoint(transport: Transport) -> None:
    """At a frozen node, a change would have an unknown outcome. A hedged probe avoids it. A rejection counts too."""
    try:
        await Call(transport, PROBE, ignore).run()
    except AttemptError as error:
        if error.is_retryable:
            raise error.final() from error.__cause__


async def _attempt(transport: Transport, request: Request, decode: Callable[[Any], T], time_limit: float) -> T:
    async with transport.request_slots:
        route = await transport.route()
        try:
            with observing(transport.settings, request, route.pool.endpoint):
                body = await _exchange(transport, route, request, time_limit)
        except AttemptError as error:
            transport.report(route.pool, error)
            raise
    with decoding():
        return decode(json.loads(body) if body else None)


async def _exchange(transport: Transport, route: Route, request: Request, time_limit: float) -> bytes:
    async def send() -> bytes:
        async with transport.send(route, request) as response:
            return await read_body(response)

    started_at = time.monotonic()
    sending = asyncio.create_task(send())
    silence = asyncio.create_task(wait_for_silence(transport, route.pool.endpoint))
    try:
        done, _ = await asyncio.wait([sending, silence], timeout=time_limit, return_when=asyncio.FIRST_COMPLETED)
    finally:
        sending.cancel()
        silence.cancel()
    if sending not in done:
        raise silence_error(route.pool.endpoint, time.monotonic() - started_at, operation_of(request))
    return sending.result()
