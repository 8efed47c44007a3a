"""Named consumers (docs/concepts/subscriptions.md)."""

import asyncio
import json
import math
import os
import socket
from collections.abc import Mapping
from typing import Literal

from . import _call
from ._handlers import Handler, Handlers
from ._management import change, ensure, ignore
from ._retry import TIMEOUT_MAX
from ._runner import MemberThread, RunOptions
from ._transport import Request, Transports, quote
from .errors import Error
from .listing import ConsumerInfo, decode_consumer

JOB_TIME_MAX = 3600.0
_SEEK_ALL_TIME_MAX = 3600.0
"""A seek to a time reads a record of each stream. The server fails it if it stops making progress."""


class Consumer:
    """A named consumer, whose positions the server stores. Get one with `Basin.consumer`."""

    def __init__(self, transports: Transports, name: str, headers: Mapping[str, str]) -> None:
        self.name = name
        self._transports = transports
        self._path = f"/consumers/{quote(name)}"
        self._headers = headers

    async def ensure(self, *, prefix: str | None = None, start: Literal["earliest", "now"] = "earliest") -> None:
        """Creates a consumer of the streams under `prefix`, unless one has this name. That one keeps its settings.

        By default, a new consumer follows all streams from their first retained records. With `start="now"`, it skips
        the existing records. If the consumer exists, the token needs only the operation `consume`.

        Raises:
            Error: The code is `resource_already_exists` if `prefix` is given, and the consumer has another one.
        """
        body = json.dumps({"consumer": self.name, "prefix": prefix, "start": start}).encode()
        lookup = Request("GET", self._path, self._headers)
        await ensure(self._transports.current(), Request("POST", "/consumers", self._headers, body), lookup)
        if prefix is not None and (existing := (await self.describe()).prefix) != prefix:
            raise Error(
                "resource_already_exists",
                f"consumer {self.name!r} follows the prefix {existing!r}, not {prefix!r}; pass its prefix, choose "
                "another name, or delete it first",
            )

    async def describe(self) -> ConsumerInfo:
        """Returns the consumer's settings and its lag."""
        return await _call.query(self._transports.current(), Request("GET", self._path, self._headers), decode_consumer)

    async def seek(
        self,
        to: Literal["earliest", "now"] | None = None,
        *,
        timestamp: int | None = None,
        seq_num: int | None = None,
        stream: str | None = None,
        if_position: int | None = None,
    ) -> int:
        """Moves the consumer, also while its members run. Returns the number of streams that have moved.

        Give one of `to`, `timestamp` and `seq_num`.

        Args:
            to: Move to the first retained record, or to the tail.
            timestamp: Move to the first record of this time or later, in Unix milliseconds, or else to the tail.
            seq_num: Move to this record. It needs `stream`.
            stream: Move only this stream. By default, all streams move.
            if_position: Move only if this is the first sequence number that is not committed. It needs `stream`.

        Raises:
            OutcomeUnknown: Some streams may have moved. The code is `seek_conflict` if `if_position` does not hold, or
                if another seek has superseded this one. That can be an attempt of this call whose response was lost.
            Error: Nothing has moved.
        """
        if to not in (None, "earliest", "now"):
            raise Error("invalid", '`to` must be "earliest" or "now"; pass a number as `seq_num` or `timestamp`')
        transport = self._transports.current()
        # All attempts have the same revision, so none can run after a later seek, or reach a newer consumer.
        revision = await _call.query(
            transport, Request("GET", self._path, self._headers), lambda body: body["revision"]
        )
        fields = {"to": to, "timestamp": timestamp, "seq_num": seq_num, "stream": stream, "if_position": if_position}
        request = Request(
            "POST", f"{self._path}/seek", self._headers, json.dumps(fields | {"revision": revision}).encode()
        )
        time_limit = _SEEK_ALL_TIME_MAX if stream is None else TIMEOUT_MAX
        return await change(
            transport, request, lambda body: int(body["stream_count"]), is_repeatable=True, time_limit=time_limit
        )

    async def delete(self) -> None:
        """Deletes the consumer and its positions. An attempt with an unknown outcome is not repeated."""
        await change(self._transports.current(), Request("DELETE", self._path, self._headers), ignore)

    async def run(
        self,
        handler: Handler,
        *,
        concurrency: int = 1,
        job_time_max: float = JOB_TIME_MAX,
        batch_records_max: int | None = None,
        member_name: str | None = None,
        commit_timeout: float | None = None,
        include_commands: bool = False,
    ) -> None:
        """Joins the consumer as a member, and calls `handler` for its batches until the task is cancelled.

        Each record is handled at least once, and the records of each stream in order. A batch is committed when the
        handler returns. If it raises an exception, only that stream is retried, after a growing delay or that of a
        `RetryLater`. No record is ever skipped. To give up on one, store it elsewhere once `Batch.failures` is high.

        If records were trimmed or have expired before their delivery, the handler gets a batch without records, whose
        `missed` is their number. The stream then continues, at the latest after that batch has failed three times.

        A cancellation lets the running handlers finish, commits, and leaves the consumer. A second one cancels them.

        Args:
            handler: An async function runs in the caller's event loop, and any other function in a thread.
            concurrency: The number of streams that are handled at the same time, at most 1,000.
            job_time_max: The seconds after which a handler is cancelled, and its batch fails.
            batch_records_max: The maximum number of records in a batch. With 1, each record is committed on its own,
                which suits long jobs.
            member_name: The name that operators see. The default is the host name and the process ID.
            commit_timeout: The seconds after which the server fails a batch that is neither committed nor running.
            include_commands: If true, batches include the records that fence or trim a stream.

        Raises:
            Error: No retry can help, for example after `consumer_not_found`. Outages are retried without a limit.
                If the client is closed, the member stops as after a cancellation, and the code is `closed`.
            OutcomeUnknown: The last commit has not succeeded within the retry time, so records may be handled again.
        """
        if not 1 <= concurrency <= 1000 or not job_time_max > 0:
            raise Error("invalid", "concurrency must be from 1 to 1,000, and job_time_max must be positive")
        if batch_records_max is not None and (type(batch_records_max) is not int or batch_records_max < 1):
            raise Error("invalid", "batch_records_max must be an integer of at least 1")
        transport = self._transports.current()
        if transport.is_closed:
            raise Error("closed", "the client is closed")
        query = {
            "consumer": self.name,
            "concurrency": concurrency,
            "batch_records_max": batch_records_max,
            "member_name": member_name or f"{socket.gethostname()[:100]}:{os.getpid()}",
            "commit_timeout_secs": None if commit_timeout is None else math.ceil(commit_timeout),
            "include_commands": "true" if include_commands else None,
        }
        options = RunOptions(self.name, self._headers, query, concurrency, job_time_max)
        handlers = Handlers(handler, concurrency, asyncio.get_running_loop())
        member = MemberThread(self._transports.settings, options, handlers)
        result = asyncio.wrap_future(member.result)
        try:
            await asyncio.wait([result, transport.closed], return_when=asyncio.FIRST_COMPLETED)
        finally:
            member.stop.set()
            try:
                await result
            finally:
                member.abort.set()
        raise Error("closed", "the client is closed")
