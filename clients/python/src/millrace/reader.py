"""A reader of one stream, which resumes on any node."""

import asyncio
import collections
import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Mapping
from typing import Any, Self

from ._session import Event, Sessions
from ._transport import Transports
from .errors import AttemptError, decoding
from .records import StoredRecord, decode_records

OLDEST = {"tail_offset": 2**64 - 1}
"""The start at the first retained record. Unlike with the sequence number 0, the server finds no gap before it."""
_POLL_INTERVAL_MIN = 0.05
_POLL_INTERVAL_MAX = 0.5


@dataclasses.dataclass
class Cursor:
    """A read, and how far it has come."""

    transports: Transports
    path: str
    headers: Mapping[str, str]
    start: dict[str, Any]
    """The query parameters that select the next record."""
    follow: bool
    wait_for_stream: bool
    include_commands: bool
    accept_gaps: bool
    stream_id: str | None = None

    async def batches(self) -> AsyncGenerator[list[StoredRecord], None]:
        transport = self.transports.current()
        sessions = Sessions(transport, transport.settings.retry_time)
        poll_interval = _POLL_INTERVAL_MIN
        while True:
            query = {**self.start, "stream_id": self.stream_id, "wait": None if self.follow else 0}
            query["fail_on_gap"] = None if self.accept_gaps else "true"
            try:
                async with contextlib.aclosing(sessions.events(f"{self.path}/records", query, self.headers)) as events:
                    async for event in events:
                        self.stream_id = sessions.stream_id
                        if records := self._advance(event):
                            yield records
                if not self.follow:
                    return
                raise AttemptError("transport", "the session has ended")
            except AttemptError as error:
                if self._is_at_end(error):
                    return
                if not self._must_wait(error):
                    await sessions.back_off(error)
                    continue
            sessions.retrier.record_progress()
            if "tail_offset" in self.start:
                # All records of a stream that appears later are new.
                self.start = dict(OLDEST)
            await asyncio.sleep(poll_interval)
            poll_interval = min(2 * poll_interval, _POLL_INTERVAL_MAX)

    def _advance(self, event: Event) -> list[StoredRecord]:
        with decoding():
            records = decode_records(event.data["records"]) if event.name == "batch" else []
            if records and records[0].seq_num < self.start.get("seq_num", 0):
                raise ValueError("a record is out of order")
            if records:
                self.start = {"seq_num": records[-1].seq_num + 1}
            elif event.name == "ping":
                # No record remains before this tail. A later session must not count from another one.
                self.start = {"seq_num": event.data["tail"]["seq_num"]}
        return records if self.include_commands else [record for record in records if not record.is_command]

    def _is_at_end(self, error: AttemptError) -> bool:
        if self.follow or error.code != "unwritten":
            return False
        return bool(self.start.get("seq_num", 0) <= error.body["tail"]["seq_num"])

    def _must_wait(self, error: AttemptError) -> bool:
        return self.wait_for_stream and self.stream_id is None and error.code == "stream_not_found"


class Reader:
    """An async iterator over the records of a stream. Create one with `Stream.read`.

    After a failure, it continues behind its last record. So it does after a cancelled wait, such as a timeout around
    `anext`. It raises `Error` if the server rejects the read, if the stream is deleted, or after the retry time.
    The code is `records_removed` if its next records are gone.

    Its connection closes when it is dropped. `close` does that at once.
    """

    def __init__(self, cursor: Cursor) -> None:
        # The generator refers only to the cursor. Without a cycle, a `break` finalizes it at once.
        self._cursor = cursor
        self._batches = cursor.batches()
        self._records: collections.deque[StoredRecord] = collections.deque()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> StoredRecord:
        if not self._records:
            self._records.extend(await self.next_batch())
        if not self._records:
            raise StopAsyncIteration
        return self._records.popleft()

    async def next_batch(self) -> list[StoredRecord]:
        """Waits for at least one record, and returns all that have arrived with it. The list is empty at the end."""
        if self._records:
            records = list(self._records)
            self._records.clear()
            return records
        try:
            return await anext(self._batches, [])
        except BaseException:
            # The generator has ended, and would look like the end of the stream.
            self._batches = self._cursor.batches()
            raise

    async def close(self) -> None:
        """Ends the iteration."""
        self._records.clear()
        await self._batches.aclose()
