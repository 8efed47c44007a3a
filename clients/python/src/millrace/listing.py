"""The descriptions of basins, streams and consumers, and listings that request their pages by themselves."""

import collections
import dataclasses
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, Generic, Literal, Self, TypeVar

from ._call import query
from ._transport import Request, Transports, quote

T = TypeVar("T")

_PAGE_ITEMS = 250
"""A page fits into the 1 MiB that the client reads, even if JSON escapes every byte of its names."""


@dataclasses.dataclass(frozen=True, slots=True)
class BasinInfo:
    """A basin in a listing."""

    name: str
    created_at: datetime


@dataclasses.dataclass(frozen=True, slots=True)
class StreamInfo:
    """A stream in a listing."""

    name: str
    created_at: datetime


@dataclasses.dataclass(frozen=True, slots=True)
class StreamDescription:
    """The state of a stream."""

    name: str
    created_at: datetime
    storage_class: str
    is_encrypted: bool
    first_seq_num: int
    """The first sequence number that is neither trimmed nor expired."""
    tail: int
    """The sequence number that the next record will get."""
    last_timestamp: int
    """The timestamp of the last record in Unix milliseconds, or 0 if there has been none."""
    stored_bytes: int
    """The metered bytes of its records. It can include recently trimmed ones."""


@dataclasses.dataclass(frozen=True, slots=True)
class ConsumerLag:
    """The work that a consumer has not committed."""

    streams_behind: int
    """The number of streams with uncommitted records."""
    records_behind: int
    """The number of sequence numbers between the committed positions and the tails."""
    oldest_age: float
    """The age of the oldest uncommitted record in seconds. It can be too high, but not too low."""
    deleted_records: int
    """The number of uncommitted records that were deleted with their streams, since the consumer was created."""
    trimmed_records: int
    """The number of records that were trimmed or expired before a member had received them, since then."""
    failing_streams: int
    """The number of streams whose delivery has failed, and has not succeeded since."""
    member_count: int
    is_partial: bool
    """True if some streams are unavailable, or have not been counted yet. The other fields do not include them."""


@dataclasses.dataclass(frozen=True, slots=True)
class ConsumerInfo:
    """The settings and the lag of a named consumer."""

    name: str
    prefix: str
    start: Literal["earliest", "now"]
    created_at: datetime
    lag: ConsumerLag


class Listing(Generic[T]):
    """An async iterator over the resources under a prefix, ordered by name. It leaves out those that are being deleted.

    A listing is not a snapshot. It returns each item that exists throughout once, so you may delete items meanwhile.
    """

    def __init__(
        self, transports: Transports, kind: str, headers: Mapping[str, str], prefix: str, decode: Callable[[Any], T]
    ) -> None:
        self._transports = transports
        self._kind = kind
        self._headers = headers
        self._prefix = prefix
        self._decode = decode
        self._items: collections.deque[T] = collections.deque()
        # None after the last page.
        self._start_after: str | None = ""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        if not self._items:
            self._items.extend(await self.next_page())
        if not self._items:
            raise StopAsyncIteration
        return self._items.popleft()

    async def next_page(self) -> list[T]:
        """Returns the next items, or none at the end. After an error, another call requests the same page again."""
        items = list(self._items)
        self._items.clear()
        while not items and self._start_after is not None:
            parameters = f"prefix={quote(self._prefix)}&start_after={quote(self._start_after)}&limit={_PAGE_ITEMS}"
            request = Request("GET", f"/{self._kind}?{parameters}", self._headers)
            items, self._start_after = await query(self._transports.current(), request, self._decode_page)
        return items

    def _decode_page(self, body: Any) -> tuple[list[T], str | None]:
        listed = body[self._kind]
        items = [self._decode(item) for item in listed if not item.get("deleted_at")]
        return items, listed[-1]["name"] if body["has_more"] else None


def decode_basin(body: Any) -> BasinInfo:
    return BasinInfo(body["name"], datetime.fromisoformat(body["created_at"]))


def decode_stream(body: Any) -> StreamInfo:
    return StreamInfo(body["name"], datetime.fromisoformat(body["created_at"]))


def decode_description(body: Any) -> StreamDescription:
    return StreamDescription(
        name=body["stream"],
        created_at=datetime.fromisoformat(body["created_at"]),
        storage_class=body["storage_class"],
        is_encrypted=body["encrypted"],
        first_seq_num=body["first_seq_num"],
        tail=body["tail"]["seq_num"],
        last_timestamp=body["tail"]["timestamp"],
        stored_bytes=body["stored_bytes"],
    )


def decode_consumer(body: Any) -> ConsumerInfo:
    counts = body["lag"]
    lag = ConsumerLag(
        streams_behind=counts["streams_behind"],
        records_behind=counts["records_behind"],
        oldest_age=counts["oldest_age_secs"],
        deleted_records=counts["deleted_records"],
        trimmed_records=counts["trimmed_records"],
        failing_streams=counts["failing_streams"],
        member_count=counts["member_count"],
        is_partial=counts["partial"],
    )
    return ConsumerInfo(body["name"], body["prefix"], body["start"], datetime.fromisoformat(body["created_at"]), lag)
