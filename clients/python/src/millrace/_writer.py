"""An idempotent writer with one batch in flight (docs/concepts/idempotent-appends.md)."""

import asyncio
import dataclasses
import json
import secrets
import time
from collections.abc import Mapping, Sequence
from typing import Any

from ._call import Call, Pace, query
from ._retry import Retrier
from ._transport import Request, Transport
from .errors import AttemptError, Error, Outcome
from .records import Ack

_TAIL_AGE_MAX = 600.0
"""A stream forgets a writer after 15 idle minutes, and then needs a recent tail."""


@dataclasses.dataclass(frozen=True, slots=True)
class Conditions:
    match_seq_num: int | None = None
    fencing_token: str | None = None


class Writer:
    """Appends to the stream at `path`. The caller starts a batch only when the previous one has ended."""

    def __init__(self, transport: Transport, path: str, headers: Mapping[str, str]) -> None:
        self.transport = transport
        self._path = path
        self._headers = headers
        self._pace = Pace()
        self._stream_id: str | None = None
        self._known_tail = 0
        self._tail_seen_at = 0.0
        self._turn = asyncio.Lock()
        self._choose_id()

    async def append_in_turn(self, records: Sequence[bytes], conditions: Conditions) -> Ack:
        """Appends after all earlier calls. If the name belongs to a new stream by now, it appends to that one.

        A batch that has started is finished even if the caller is cancelled. It could otherwise overtake a later one.
        """
        await self._turn.acquire()
        task = self.transport.spawn(self._append_by_name(records, conditions))
        task.add_done_callback(lambda _: self._turn.release())
        return await asyncio.shield(task)

    async def append(self, records: Sequence[bytes], conditions: Conditions) -> Ack:
        """Appends records that are encoded as JSON. It fails if the stream was deleted since the first batch."""
        if self._stream_id is None or time.monotonic() - self._tail_seen_at > _TAIL_AGE_MAX:
            await self._locate()
        retrier = Retrier(self.transport, self.transport.settings.retry_time)
        while True:
            call = Call(self.transport, self._request(records, conditions), _decode_ack)
            try:
                ack, self._known_tail = await call.run(pace=self._pace)
            except BaseException as error:
                if call.may_have_effect:
                    # A late attempt may still arrive, so its batch number must not be used for other records.
                    self._choose_id()
                if not isinstance(error, AttemptError):
                    raise
                is_forgotten = error.code == "outcome_unknown" and not call.may_have_effect
                if not is_forgotten or (delay := retrier.back_off(error)) is None:
                    raise error.final(_outcome(call, error, conditions)) from error.__cause__
            else:
                self._batch_num += 1
                self._tail_seen_at = time.monotonic()
                return ack
            await asyncio.sleep(delay)
            await self._locate()

    async def _append_by_name(self, records: Sequence[bytes], conditions: Conditions) -> Ack:
        if self._stream_id is not None:
            try:
                return await self.append(records, conditions)
            except Error as error:
                if error.code != "stream_not_found" or error.outcome == "unknown":
                    raise
            self._stream_id = None
            self._choose_id()
        return await self.append(records, conditions)

    def _choose_id(self) -> None:
        self._id = str(secrets.randbits(63) + 1)
        self._batch_num = 0

    async def _locate(self) -> None:
        request = Request("POST", f"{self._path}/locate", self._headers)
        # A later locate would erase what the appends have shown about the storage class.
        pace = self._pace if self._stream_id is None else dataclasses.replace(self._pace)
        stream_id, tail = await query(self.transport, request, _decode_location, pace)
        if self._stream_id not in (None, stream_id):
            raise Error("stream_not_found", "the stream was deleted, and another one has its name")
        self._stream_id = stream_id
        self._known_tail = tail
        self._tail_seen_at = time.monotonic()

    def _request(self, records: Sequence[bytes], conditions: Conditions) -> Request:
        writer = {"id": self._id, "batch_num": self._batch_num, "known_tail": self._known_tail}
        fields: dict[str, Any] = {"stream_id": self._stream_id, "writer": writer}
        if conditions.match_seq_num is not None:
            fields["match_seq_num"] = conditions.match_seq_num
        if conditions.fencing_token is not None:
            fields["fencing_token"] = conditions.fencing_token
        body = b'{"records":[%s],%s' % (b",".join(records), json.dumps(fields).encode().removeprefix(b"{"))
        return Request("POST", f"{self._path}/records", self._headers, body)


def _outcome(call: Call[Any], error: AttemptError, conditions: Conditions) -> Outcome:
    """Returns the outcome of all attempts of a batch, given the last error."""
    if not call.may_have_effect:
        return "no_effect"
    if call.has_unanswered_attempt:
        return "unknown"
    # The server recognizes a stored batch before it checks conditions, and neither of these can hold again.
    has_passed = error.code == "seq_num_mismatch" and error.body["seq_num_mismatch"] > (conditions.match_seq_num or 0)
    return "no_effect" if has_passed or error.code == "fencing_token_mismatch" else "unknown"


def _decode_ack(body: Any) -> tuple[Ack, int]:
    return Ack(body["start"]["seq_num"], body["end"]["seq_num"]), body["tail"]["seq_num"]


def _decode_location(body: Any) -> tuple[str, int]:
    return body["stream_id"], body["tail"]["seq_num"]
