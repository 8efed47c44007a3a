"""A failure detector for requests that cannot be hedged, and whose response can take long."""

import asyncio

from ._retry import wait_for_any
from ._transport import Request, Transport, read_body
from .errors import AttemptError

PROBE = Request("GET", "/admin/identity", {})
"""It needs no permission, disk or quorum, so a node that is only slow still responds."""


async def wait_for_silence(transport: Transport, endpoint: str) -> None:
    """Returns once `endpoint` has not responded to a probe for the silence time, although another endpoint has.

    That witness shows that the fault is not in the client or its link. With one endpoint, it never returns.
    """
    silence_time = transport.settings.silence_time
    others = set(transport.settings.endpoints) - {endpoint}
    if not others:
        await transport.loop.create_future()
    while True:
        await asyncio.sleep(silence_time / 2)
        probe = asyncio.create_task(_responds(transport, endpoint))
        witnesses = [asyncio.create_task(_responds(transport, other)) for other in others]
        try:
            await wait_for_any([probe], silence_time)
            if not probe.done() and any(witness.done() and witness.result() for witness in witnesses):
                return
        finally:
            for task in (probe, *witnesses):
                task.cancel()


async def _responds(transport: Transport, endpoint: str) -> bool:
    try:
        async with transport.send(await transport.route(endpoint=endpoint), PROBE) as response:
            await read_body(response)
    except AttemptError as error:
        # A rejection is a response too.
        return error.status is not None and not error.is_retryable
    return True
