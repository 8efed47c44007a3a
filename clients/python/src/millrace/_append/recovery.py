"""The safe retry that an append with an unknown outcome offers."""

import asyncio
import collections
from collections.abc import Iterable, Sequence

from ..errors import Error, OutcomeUnknown
from ..records import Ack
from .conditions import Conditions
from .writer import Writer


class Recovery:
    """Takes over a failed writer, its current batch, and any unsent batches after that one.

    All errors of these batches share it, so a repeated or concurrent retry stores nothing twice.
    """

    def __init__(self, writer: Writer, batches: Iterable[Sequence[bytes]], conditions: Conditions) -> None:
        self._writer = writer
        # The hook now sees the context of the retry's caller.
        writer.context = None
        self._batches = collections.deque(batches)
        self._conditions = conditions
        self._turn = asyncio.Lock()
        self._last_ack: Ack | None = None
        self._stored_count = 0

    async def retry(self) -> Ack:
        if asyncio.get_running_loop() is not self._writer.transport.loop:
            raise self._unknown("closed", "the retry belongs to another process or event loop")
        async with self._turn:
            while self._batches:
                self._last_ack = await self._append(self._batches[0])
                self._conditions = self._conditions.after(self._last_ack)
                self._stored_count += len(self._batches.popleft())
        assert self._last_ack
        return self._last_ack

    async def _append(self, records: Sequence[bytes]) -> Ack:
        try:
            return await self._writer.append(records, self._conditions)
        except Error as error:
            if self._stored_count:
                # After "no effect", the application would send the stored records again.
                message = f"{error.message}; the first {self._stored_count:,} records of the retry are stored"
                raise self._unknown(error.code, message, error.status) from error
            if isinstance(error, OutcomeUnknown):
                error.retry = self.retry
            raise

    def _unknown(self, code: str, message: str, status: int | None = None) -> OutcomeUnknown:
        error = OutcomeUnknown(code, message, status)
        error.retry = self.retry
        return error
