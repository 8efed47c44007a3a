"""The client's threads. The executors of the standard library refuse all work once the main thread has ended."""

import asyncio
import concurrent.futures
import queue
import sys
import threading
from collections.abc import Callable

from .errors import Error


class ThreadPool:
    """Up to `threads_max` daemon threads, which start on demand. Any thread may call the methods."""

    def __init__(self, threads_max: int, name: str) -> None:
        self._threads_max = threads_max
        self._name = name
        # None ends a thread.
        self._queue: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._threads_count = 0
        self._unfinished_count = 0

    def submit(self, function: Callable[[], object]) -> None:
        """Queues a function, which must not raise an exception."""
        with self._lock:
            if self._threads_count <= self._unfinished_count and self._threads_count < self._threads_max:
                threading.Thread(target=self._work, name=f"{self._name}_{self._threads_count}", daemon=True).start()
                self._threads_count += 1
            self._unfinished_count += 1
            self._queue.put(function)

    def close(self) -> None:
        """Ends the threads after the queued functions, without waiting for them."""
        with self._lock:
            for _ in range(self._threads_count):
                self._queue.put(None)

    def _work(self) -> None:
        while function := self._queue.get():
            function()
            # An idle thread must not keep the last batch in memory.
            del function
            with self._lock:
                self._unfinished_count -= 1


def call_in_daemon_thread[T](function: Callable[[], T], name: str) -> asyncio.Future[T]:
    """With `asyncio.to_thread`, a function that hangs would keep the program from exiting."""
    result: concurrent.futures.Future[T] = concurrent.futures.Future()
    result.set_running_or_notify_cancel()

    def call() -> None:
        try:
            result.set_result(function())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=call, name=name, daemon=True).start()
    return asyncio.wrap_future(result)


def check_native_threads() -> None:
    """Raises `Error` after monkey patching.

    An event loop in a greenlet would count as running in all others. In a native thread, gevent's selector hangs.
    """
    gevent = sys.modules.get("gevent.monkey")
    eventlet = sys.modules.get("eventlet.patcher")
    has_gevent = gevent and any(map(gevent.is_module_patched, ("threading", "selectors")))
    if has_gevent or (eventlet and eventlet.is_monkey_patched("thread")):
        advice = "use native threads, such as gunicorn's `--worker-class gthread` or Celery's `--pool threads`"
        raise Error("invalid", f"the client cannot run under gevent or eventlet; {advice}")
