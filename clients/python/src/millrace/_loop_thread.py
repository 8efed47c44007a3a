"""An event loop in a background thread, in which the blocking client runs the async one."""

import asyncio
import concurrent.futures
import os
import sys
import threading
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from ._threads import check_native_threads
from .errors import Error

T = TypeVar("T")


class Call(concurrent.futures.Future[T]):
    """A coroutine in the loop. Unlike `cancel`, `interrupt` leaves the future pending until the coroutine has ended."""

    def __init__(self, start: Callable[[], Awaitable[T]]) -> None:
        super().__init__()
        self._loop = _loop()
        self._task: asyncio.Task[T] | None = None
        self._loop.call_soon_threadsafe(self._start, start)

    def interrupt(self) -> None:
        self._loop.call_soon_threadsafe(lambda: self._task and self._task.cancel())

    def _start(self, start: Callable[[], Awaitable[T]]) -> None:
        async def run() -> T:
            return await start()

        self._task = self._loop.create_task(run())
        self._task.add_done_callback(self._end)

    def _end(self, task: asyncio.Task[T]) -> None:
        if task.cancelled():
            self.cancel()
            self.set_running_or_notify_cancel()
        elif (error := task.exception()) is not None:
            self.set_exception(error)
        else:
            self.set_result(task.result())


def run(start: Callable[[], Awaitable[T]]) -> T:
    """Calls `start` in the loop, and waits for its result. An exception such as `KeyboardInterrupt` cancels it."""
    if threading.current_thread().name == _THREAD_NAME:
        raise RuntimeError("an async handler cannot use millrace.blocking; make it a plain function")
    if sys.is_finalizing():
        raise Error("closed", "Python is shutting down, and has stopped the client's thread")
    call = Call(start)
    try:
        return call.result()
    finally:
        if not call.done():
            call.interrupt()


def leave_block(start: Callable[[], Awaitable[object]]) -> None:
    """Like `run`, but it does not wait where that would hang. The garbage collector can close a generator there."""
    if sys.is_finalizing():
        return
    if threading.current_thread().name == _THREAD_NAME:
        Call(start)
    else:
        run(start)


def _loop() -> asyncio.AbstractEventLoop:
    """Returns the loop of this process. Threads do not survive a fork, so a child starts its own."""
    if (loop := _LOOPS.get(os.getpid())) is None:
        check_native_threads()
        created = asyncio.new_event_loop()
        loop = _LOOPS.setdefault(os.getpid(), created)
        if loop is created:
            try:
                threading.Thread(target=loop.run_forever, name=_THREAD_NAME, daemon=True).start()
            except RuntimeError:
                # Later calls would wait for this loop forever.
                del _LOOPS[os.getpid()]
                raise
        else:
            created.close()
    return loop


_THREAD_NAME = "millrace-io"
_LOOPS: dict[int, Any] = {}
