"""Calls of the application's handler: an async one in the application's event loop, and any other in a thread."""

import asyncio
import collections
import contextlib
import contextvars
import functools
import inspect
import threading
from collections.abc import Callable
from typing import Any

from ._threads import ThreadPool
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
        self._threads = ThreadPool(concurrency, "millrace-handler")
        self._unstarted: collections.deque[tuple[Batch, Callable[[], object], Report]] = collections.deque()
        # By the `id` of their batch. Only the application's loop uses this.
        self._tasks: dict[int, asyncio.Task[None]] = {}

    def start(self, batch: Batch, report: Report) -> None:
        """Calls the handler. Once that has really ended, its thread calls `report` with its exception or None."""
        if self._is_async:
            self._await_in_loop(batch, lambda: self._handler(batch), report)
        else:
            self._threads.submit(functools.partial(self._context.copy().run, self._call_in_thread, batch, report))

    def cancel(self, batch: Batch) -> None:
        def cancel_task() -> None:
            if task := self._tasks.get(id(batch)):
                task.cancel()

        batch.cancelled.set()
        # The application may have closed its loop already.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(cancel_task)

    def close(self) -> None:
        self._threads.close()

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
        self._unstarted.append((batch, call, report))
        # In the application's loop, the caller is the `report` in `_end_task`.
        if threading.get_ident() != self._loop_thread:
            self._loop.call_soon_threadsafe(self._start_tasks)

    def _start_tasks(self) -> None:
        while self._unstarted:
            batch, call, report = self._unstarted.popleft()
            end = functools.partial(self._end_task, batch, report)
            context = self._context.copy()
            # Tools such as Sentry wrap each task with a factory. An eager one starts the task inside this call.
            has_factory = self._loop.get_task_factory() is not None
            work = _await(call) if has_factory else self._run_task(batch, call, end)
            task = context.run(self._loop.create_task, work)
            task.add_done_callback(end, context=context)
            self._tasks[id(batch)] = task

    async def _run_task(self, batch: Batch, call: Callable[[], Any], end: Callable[[Any], None]) -> None:
        await call()
        # A success is reported at once. The callback would cost each event a second turn of the event loop.
        self._tasks[id(batch)].remove_done_callback(end)
        end(None)

    def _end_task(self, batch: Batch, report: Report, task: asyncio.Task[None] | None) -> None:
        """`task` is None if it is still running, and its handler has succeeded."""
        del self._tasks[id(batch)]
        if task is None:
            report(None)
        else:
            report(asyncio.CancelledError("the handler was cancelled") if task.cancelled() else task.exception())
        self._start_tasks()


async def _await(call: Callable[[], Any]) -> None:
    await call()
