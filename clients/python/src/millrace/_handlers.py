"""Calls of the application's handler: an async one in the application's event loop, and any other in a thread."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import inspect
import threading
from collections.abc import Awaitable, Callable

from .records import Batch

Handler = Callable[[Batch], object]
Report = Callable[[BaseException | None], None]


class Handlers:
    """Create it in the application's thread. Its methods may be called from any."""

    def __init__(self, handler: Handler, concurrency: int, loop: asyncio.AbstractEventLoop) -> None:
        if not callable(handler) or inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
            raise TypeError("the handler must be a function that takes a batch, and not a generator")
        self._handler = handler
        self._is_async = inspect.iscoroutinefunction(handler)
        self._loop = loop
        self._loop_thread = threading.get_ident()
        self._context = contextvars.copy_context()
        self._threads = concurrent.futures.ThreadPoolExecutor(concurrency, "millrace-handler")
        # By the `id` of their batch. Only the application's loop uses this.
        self._tasks: dict[int, asyncio.Future[object]] = {}

    def start(self, batch: Batch, report: Report) -> None:
        """Calls the handler. Once that has really ended, its thread calls `report` with its exception or None."""
        if self._is_async:
            self._await_in_loop(batch, lambda: self._handler(batch), report)
        else:
            self._threads.submit(self._context.copy().run, self._call_in_thread, batch, report)

    def cancel(self, batch: Batch) -> None:
        def cancel_task() -> None:
            if task := self._tasks.get(id(batch)):
                task.cancel()

        batch.cancelled.set()
        # The application may have closed its loop already.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(cancel_task)

    def close(self) -> None:
        self._threads.shutdown(wait=False)

    def _call_in_thread(self, batch: Batch, report: Report) -> None:
        try:
            result = self._handler(batch)
            if inspect.isawaitable(result):
                # A lambda or a decorator hides an async function. Its work has not started yet.
                self._await_in_loop(batch, lambda: result, report)
                return
        except BaseException as error:
            report(error)
        else:
            report(None)

    def _await_in_loop(self, batch: Batch, call: Callable[[], object], report: Report) -> None:
        async def run() -> object:
            result = call()
            assert isinstance(result, Awaitable)
            return await result

        def start_task() -> None:
            task = self._tasks[id(batch)] = self._loop.create_task(run())
            task.add_done_callback(end_task)

        def end_task(task: asyncio.Future[object]) -> None:
            del self._tasks[id(batch)]
            report(asyncio.CancelledError("the handler was cancelled") if task.cancelled() else task.exception())

        is_in_loop = threading.get_ident() == self._loop_thread
        schedule = self._loop.call_soon if is_in_loop else self._loop.call_soon_threadsafe
        schedule(start_task, context=self._context.copy())
