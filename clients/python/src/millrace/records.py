"""Records and the events that carry them, and their encoding in JSON."""

import dataclasses
import json
import threading
from binascii import a2b_base64, b2a_base64
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

from .errors import Error

BATCH_RECORDS_MAX = 1000
BATCH_BYTES_MAX = 1 << 20

RetryCause = Literal["reported", "timed_out", "member_lost", "crashed"] | str
"""Why the previous attempt of a batch has failed. A newer server can send other values.

- `reported`: The handler has failed, or has exceeded its time limit.
- `timed_out`: The batch was not committed in time.
- `member_lost`: A member was lost while it had this batch. Another record may have caused that.
- `crashed`: A member was lost while this record was the only suspect.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class Record:
    """A record to append. Text is stored as UTF-8. A plain `str` or `bytes` is a record without headers."""

    body: str | bytes = b""
    headers: Mapping[str, str | bytes] | Sequence[tuple[str | bytes, str | bytes]] = ()
    timestamp: int | None = None
    """Unix milliseconds. By default, the server uses the time of arrival."""


@dataclasses.dataclass(slots=True)
class StoredRecord:
    """A record that was read. It can be appended as it is, with its headers and its timestamp."""

    seq_num: int
    timestamp: int
    """Unix milliseconds."""
    body: bytes
    headers: Sequence[tuple[bytes, bytes]]

    @property
    def text(self) -> str:
        """The body, decoded as UTF-8."""
        return self.body.decode()

    @property
    def is_command(self) -> bool:
        """True for a record that has fenced or trimmed the stream."""
        return len(self.headers) == 1 and not self.headers[0][0]

    def header(self, name: str) -> str | None:
        """Returns the first header with this name, decoded as UTF-8."""
        encoded = name.encode()
        return next((value.decode() for key, value in self.headers if key == encoded), None)


NewRecord = Record | StoredRecord | str | bytes
"""What `append` and `send` accept."""


@dataclasses.dataclass(frozen=True, slots=True)
class Ack:
    """The sequence numbers of a durable batch."""

    start: int
    """That of the first record."""
    end: int
    """One more than that of the last record."""
    is_repeat: bool = False
    """True if an earlier append with the same idempotency key has stored the batch, and this one has stored nothing."""


@dataclasses.dataclass(frozen=True, slots=True)
class Batch:
    """The next records of one stream, from a subscription or for the handler of a consumer."""

    stream: str
    stream_id: int
    """Changes if the stream is deleted and created again. Its sequence numbers then start at 0."""
    records: Sequence[StoredRecord]
    """At least one record, unless `missed` is set. After a failure, the batch's records return one at a time."""
    attempt: int = 1
    """1, plus the earlier deliveries of the first record, whatever has ended them. A new leader starts at 1."""
    retry_cause: RetryCause | None = None
    """Why the previous attempt has failed. None in the first attempt."""
    failures: int = 0
    """How often this record has failed by itself. If that is not 0, it is the batch's only record.

    `RetryLater`, the failure of a larger batch and the crashes of other jobs do not count. A new leader starts at 0.
    """
    missed: int = 0
    """The number of records that were trimmed or expired before the consumer got them. Such a batch has no records."""
    _lazy: dict[str, threading.Event] = dataclasses.field(default_factory=dict, repr=False, compare=False)

    @property
    def cancelled(self) -> threading.Event:
        """Set when the handler must stop. Python cannot cancel a thread, so a long plain handler checks it."""
        # An event is expensive to create, and few batches need one. `setdefault` is atomic.
        return self._lazy.get("cancelled") or self._lazy.setdefault("cancelled", threading.Event())


@dataclasses.dataclass(frozen=True, slots=True)
class Trimmed:
    """Records from `start` up to `end`, exclusive, were trimmed before they were delivered."""

    stream: str
    stream_id: int
    start: int
    end: int


@dataclasses.dataclass(frozen=True, slots=True)
class StreamError:
    """A stream cannot be read. The subscription continues without it."""

    stream: str
    stream_id: int
    error: Error


class EncodedRecord(NamedTuple):
    json: bytes
    metered_bytes: int


def encode_record(record: NewRecord) -> EncodedRecord:
    if not isinstance(record, (Record, StoredRecord)):
        body = _to_bytes(record)
        return EncodedRecord(b'{"body":"%s"}' % b2a_base64(body, newline=False), 8 + len(body))
    body = _to_bytes(record.body)
    pairs = record.headers.items() if isinstance(record.headers, Mapping) else record.headers
    headers = [(_to_bytes(name), _to_bytes(value)) for name, value in pairs]
    fields: dict[str, Any] = {
        "body": _base64(body),
        "headers": [(_base64(name), _base64(value)) for name, value in headers],
    }
    if record.timestamp is not None:
        fields["timestamp"] = record.timestamp
    metered_bytes = 8 + len(body) + sum(2 + len(name) + len(value) for name, value in headers)
    return EncodedRecord(json.dumps(fields).encode(), metered_bytes)


def check_batch(records_count: int, metered_bytes: int) -> None:
    if not 1 <= records_count <= BATCH_RECORDS_MAX:
        raise Error("invalid", f"an append must have 1 to 1,000 records, not {records_count}; a producer splits more")
    if metered_bytes > BATCH_BYTES_MAX:
        raise Error("invalid", f"a record or an append can have at most 1 MiB, not {metered_bytes:,} bytes")


def decode_records(records: Sequence[Mapping[str, Any]]) -> list[StoredRecord]:
    return [
        StoredRecord(
            record["seq_num"],
            record["timestamp"],
            a2b_base64(record.get("body", "")),
            [(a2b_base64(name), a2b_base64(value)) for name, value in record["headers"]] if "headers" in record else (),
        )
        for record in records
    ]


def decode_event(name: str, data: Mapping[str, Any]) -> Batch | Trimmed | StreamError | None:
    """Decodes an event of a subscription. Returns None if it has nothing for the application."""
    if name == "batch" and data.get("records"):
        return decode_batch(data, decode_records(data["records"]))
    if name == "trimmed":
        return Trimmed(data["stream"], int(data["stream_id"]), data["start_seq_num"], data["end_seq_num"])
    if name == "stream_error":
        return StreamError(data["stream"], int(data["stream_id"]), Error(data["code"], data["message"]))
    return None


def decode_batch(data: Mapping[str, Any], records: Sequence[StoredRecord], missed: int = 0) -> Batch:
    delivery = data.get("delivery", {"attempt": 1})
    return Batch(
        data["stream"],
        int(data["stream_id"]),
        records,
        attempt=delivery["attempt"],
        retry_cause=delivery.get("retry_cause"),
        failures=delivery.get("failures", 0),
        missed=missed,
    )


def _to_bytes(value: str | bytes) -> bytes:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes | bytearray):
        return value
    raise TypeError(
        f"a body or header must be str or bytes, not {type(value).__name__}; encode it, for example as JSON"
    )


def _base64(value: bytes) -> str:
    return b2a_base64(value, newline=False).decode()
