"""An idempotent writer with one batch in flight (docs/concepts/idempotent-appends.md)."""

import asyncio
import contextvars
import dataclasses
import json
import math
import secrets
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NewType

from .._call import Pace, attempt_time_max
from .._feature_level import FeatureLevel
from .._observation import Observer
from .._retry import Retrier, logger
from .._settings import Settings
from .._transport import Transport
from ..errors import AttemptError, Error, Outcome
from ..records import Ack
from .conditions import Conditions
from .entry import Effects, Entry, Operation
from .multiplexer import Multiplexers

_TAIL_AGE_MAX = 600.0
"""A stream forgets a writer after 15 idle minutes, and then needs a recent tail."""
_TIMEOUT_MS_MAX = (1 << 32) - 1
_LOCATE_GROUPS_COUNT = 256
_TRACEPARENT_LENGTH_MAX = 256
"""Version 00 of W3C Trace Context needs 55 characters, and later versions may add fields."""

Address = NewType("Address", bytes)
"""The fields of an entry that name its basin, its stream and its encryption key, in JSON."""


def encode_address(stream: str, headers: Mapping[str, str]) -> Address:
    fields = f'"basin":{json.dumps(headers["s2-basin"])},"stream":{json.dumps(stream)}'
    if key := headers.get("s2-encryption-key"):
        fields += f',"encryption_key":"{key}"'
    return Address(fields.encode())


class Writer:
    """Appends to the stream that has the name at first. The caller starts a batch when the previous one has ended."""

    def __init__(self, transport: Transport, address: Address) -> None:
        self.transport = transport
        self.address = address
        self.token_generation = transport.tokens.generation
        self.is_idle = False
        """True while any handle may take this writer."""
        self.is_reused = False
        """True once it has come from the cache. A batch then fails with `TOKEN_CHANGED` instead of changing tokens."""
        self.effects = Effects()
        """Those of the current batch. While it may be stored, `append` must get only that batch again."""
        self.context: contextvars.Context | None = None
        """The context in which the hooks see the current batch. The default is that of the caller of `append`."""
        self._multiplexers = transport.shared(Multiplexers)
        self._pace = Pace()
        self._id = secrets.randbits(63) + 1
        self._batch_num = 0
        self._stream_id = 0
        self._known_tail = 0
        self._tail_seen_at = -math.inf

    async def append(
        self, records: Sequence[bytes], conditions: Conditions, caller: asyncio.Future[Ack] | None = None
    ) -> Ack:
        """Appends records that are encoded as JSON. It fails if the stream was deleted since the first batch.

        If `caller` is cancelled while no attempt can be stored, it fails with `ABANDONED` instead of sending one.
        """
        if conditions.needs_feature_level:
            await self.transport.shared(FeatureLevel).require()
        # With a newer tail, a stream that has forgotten this writer would store the batch again.
        if not self.effects.may_be_stored and time.monotonic() - self._tail_seen_at > _TAIL_AGE_MAX:
            await self._locate()
        retrier = None
        while isinstance(result := await self._entry(records, conditions, caller).run(), AttemptError):
            retrier = retrier or Retrier(self.transport, self.transport.settings.retry_time)
            is_repeatable = result.code == "outcome_unknown" and not self.effects.may_be_stored
            if not is_repeatable or (delay := retrier.back_off(result)) is None:
                raise result.final(_outcome(self.effects, result, conditions)) from result.__cause__
            await asyncio.sleep(delay)
            await self._locate()
        ack, self._known_tail = result
        self._tail_seen_at = time.monotonic()
        self._batch_num += 1
        self.effects = Effects()
        return ack

    def forget_stream(self) -> None:
        """Makes an idle writer locate the name again, like a new one. A new one would take up memory in the server."""
        self.is_reused = False
        self._stream_id = 0
        self._tail_seen_at = -math.inf

    async def _locate(self) -> None:
        # A later locate would erase what the appends have shown about the storage class.
        pace = dataclasses.replace(self._pace) if self._stream_id else self._pace
        encoded = self.address + b',"locate":{}'
        operation = Operation(encoded, _locate_group(self.address), _decode_location, self._observer("Locate"))
        result = await Entry(self._multiplexers, operation, pace, Effects()).run()
        if isinstance(result, AttemptError):
            raise result.final() from result.__cause__
        stream_id, tail = result
        if self._stream_id not in (0, stream_id):
            raise Error("stream_not_found", "the stream was deleted, and another one has its name")
        self._stream_id = stream_id
        self._known_tail = tail
        self._tail_seen_at = time.monotonic()

    def _entry(
        self, records: Sequence[bytes], conditions: Conditions, caller: asyncio.Future[Ack] | None
    ) -> Entry[tuple[Ack, int]]:
        fields = b'"stream_id":"%d","timeout_ms":%d' % (self._stream_id, _timeout_ms(self.transport.settings))
        writer = b'{"id":"%d","batch_num":%d,"known_tail":%d}' % (self._id, self._batch_num, self._known_tail)
        fields += b',"writer":' + writer
        fields += conditions.encode()
        if (hook := self.transport.settings.traceparent) is not None:
            fields += _traceparent_field(hook, self.context)
        encoded = b'%s,"append":{%s,"records":[%s]}' % (self.address, fields, b",".join(records))
        token_generation = self.token_generation if self.is_reused else None
        observer = self._observer("Append")
        operation = Operation(encoded, self._stream_id >> 32, _decode_ack, observer, token_generation, caller)
        return Entry(self._multiplexers, operation, self._pace, self.effects)

    def _observer(self, operation: str) -> Observer | None:
        settings = self.transport.settings
        if settings.on_attempt is None:
            return None
        names = json.loads(b"{%s}" % self.address)
        is_locate = operation == "Locate"
        return Observer(
            settings, operation, names["basin"], names["stream"], is_read_only=is_locate, context=self.context
        )


def _locate_group(address: Address) -> int:
    """Returns the group for the locates of a basin. Basins are hashed, which bounds the number of groups."""
    basin_field = address.partition(b",")[0]
    return -1 - zlib.crc32(basin_field) % _LOCATE_GROUPS_COUNT


def _timeout_ms(settings: Settings) -> int:
    """Returns the time for which an unanswered attempt stays open. Version 0.8.0 ignores it."""
    seconds = settings.silence_time + attempt_time_max(settings.retry_time, 0)
    return int(min(1000 * seconds, _TIMEOUT_MS_MAX))


def _traceparent_field(hook: Callable[[], str | None], context: contextvars.Context | None) -> bytes:
    """Returns the caller's trace context as a JSON field, which version 0.8.0 ignores. It never fails an append."""
    try:
        value = hook() if context is None else context.run(hook)
    except Exception:
        logger.exception("the hook traceparent has failed")
        return b""
    if not isinstance(value, str) or not value.isascii() or not 0 < len(value) <= _TRACEPARENT_LENGTH_MAX:
        return b""
    return b',"traceparent":' + json.dumps(value).encode()


def _outcome(effects: Effects, error: AttemptError, conditions: Conditions) -> Outcome:
    """Returns the outcome of all attempts of a batch, given the last error."""
    if not effects.may_be_stored:
        return "no_effect"
    if effects.has_unanswered_attempt:
        return "unknown"
    # The server recognizes a stored batch before it checks conditions, and none of these can hold again.
    has_passed = error.code == "seq_num_mismatch" and error.body["seq_num_mismatch"] > (conditions.match_seq_num or 0)
    is_excluded = error.code in ("fencing_token_mismatch", "epoch_mismatch", "idempotency_key_conflict")
    return "no_effect" if has_passed or is_excluded else "unknown"


def _decode_ack(line: Any) -> tuple[Ack, int]:
    ack = line["ack"]
    return Ack(ack["start"]["seq_num"], ack["end"]["seq_num"], ack.get("is_repeat", False)), int(ack["tail"]["seq_num"])


def _decode_location(line: Any) -> tuple[int, int]:
    location = line["location"]
    return int(location["stream_id"]), int(location["tail"]["seq_num"])
