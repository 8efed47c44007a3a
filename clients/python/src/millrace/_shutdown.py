"""Draining of producers at the end of `asyncio.run`.

`asyncio.run` stops its loop, cancels all tasks, and runs the loop again until they have ended. It also does that after
a normal return or `sys.exit`, and even to the task that closes an abandoned generator. Inside a task, this looks like
any other cancellation. Only `Task.cancel` can distinguish them, so the tasks that send records override it.
"""

import asyncio
import sys
from collections.abc import Coroutine
from typing import Any


class Shutdown:
    """The end of the event loop of one transport."""

    def __init__(self) -> None:
        self.awaited_producers: set[object] = set()
        """The producers that have unacknowledged records, except those whose block was cancelled."""
        self.is_draining = False
        """True once the end of the loop waits for them."""


class DrainingTask(asyncio.Task[None]):
    """A task that an orderly end of the loop does not cancel while producers have records."""

    def __init__(self, work: Coroutine[Any, Any, None], loop: asyncio.AbstractEventLoop, shutdown: Shutdown) -> None:
        super().__init__(work, loop=loop)
        self._shutdown = shutdown

    def cancel(self, msg: Any = None) -> bool:
        # `asyncio.run` calls this while it handles the exception that ends it, such as `KeyboardInterrupt`.
        is_orderly = isinstance(sys.exception(), Exception | SystemExit | None)
        if is_orderly and not self.get_loop().is_running() and self._shutdown.awaited_producers:
            self._shutdown.is_draining = True
            return False
        return super().cancel(msg)
