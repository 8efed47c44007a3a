"""Which exits from a block wait for the records of producers, and the wait at the end of the program."""

import asyncio
import atexit
import concurrent.futures
import contextlib
import os
import sys
import threading
from typing import Protocol

from ._transport import Transport
from .errors import Error


class Sender(Protocol):
    """A producer."""

    @property
    def _transport(self) -> Transport: ...

    async def flush(self) -> None: ...

    def _log_dropped(self, reason: object) -> None: ...


SENDING: set[Sender] = set()
"""The producers that have unacknowledged records, including those of the parent of a forked process."""
PROGRAM_IS_ENDING = threading.Event()
"""Once it is set, nothing waits for a new record unless its sender does."""


def is_orderly(exception: BaseException | None) -> bool:
    """Returns true if a block ends without a failure: normally, with `sys.exit`, or because its generator is closed."""
    return exception is None or (isinstance(exception, SystemExit | GeneratorExit) and not is_cancellation(exception))


def is_cancellation(exception: BaseException | None) -> bool:
    """Returns true if a block must end promptly, as after Ctrl-C. Call it in the task that leaves the block."""
    if isinstance(exception, GeneratorExit):
        # The caller of a generator also closes it when that caller is cancelled.
        task = asyncio.current_task()
        return bool(task and task.cancelling()) or isinstance(exception.__context__, KeyboardInterrupt)
    return not (exception is None or isinstance(exception, Exception | SystemExit))


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Returns None outside a loop. The garbage collector ends the blocks of an abandoned task there."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


async def close_transport(transport: Transport) -> None:
    """Closes a transport at once, unless the end of its loop waits for the producers, which log their own errors."""
    transport.is_closing = True
    if transport.shutdown.is_draining and transport.shutdown.awaited_producers:
        with contextlib.suppress(Error):
            await flush_producers(transport)
    await transport.close()


async def flush_producers(transport: Transport) -> None:
    """Waits for all producers of a transport, and then raises the first of their errors."""
    flushes = [producer.flush() for producer in SENDING.copy() if producer._transport is transport]
    for result in await asyncio.gather(*flushes, return_exceptions=True):
        if result is not None:
            raise result


@atexit.register
def _flush_at_exit() -> None:
    PROGRAM_IS_ENDING.set()
    producers = [producer for producer in SENDING.copy() if producer._transport.process_id == os.getpid()]
    try:
        if not isinstance(getattr(sys, "last_value", None), KeyboardInterrupt):
            for producer in producers:
                _wait_from_another_thread(producer)
    finally:
        for producer in producers:
            producer._log_dropped("the program has ended before the producer was closed")


def _wait_from_another_thread(producer: Sender) -> None:
    """A loop that has stopped is not started again, because that would also resume the application's tasks."""
    loop = producer._transport.loop
    if loop.is_running():
        flush = asyncio.run_coroutine_threadsafe(producer.flush(), loop)
        while loop.is_running() and not flush.done():
            concurrent.futures.wait([flush], timeout=0.1)
