"""The client, and its handles of basins and streams. Creating a handle sends no request."""

import base64
import contextlib
import contextvars
import json
import os
import ssl
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Self

from ._append.conditions import Conditions, check_epoch
from ._append.queue import AppendQueue
from ._append.writer import Writer, encode_address
from ._call import query
from ._exits import close_transport, flush_producers, is_cancellation, is_orderly, running_loop
from ._feature_level import FeatureLevel
from ._guarantees import Guarantees, real_class
from ._lease_calls import LeaseCalls
from ._management import change, ensure, ignore
from ._settings import Settings, Token, load_tls, parse_endpoints
from ._transport import Request, Transports, quote
from .access import Scope, encode_scope
from .attempt import Attempt
from .config import (
    BasinConfig,
    StreamConfig,
    StreamField,
    decode_stream_config,
    encode_basin_config,
    encode_stream_config,
)
from .consumer import Consumer
from .errors import Error
from .lease import Lease, LeaseInfo, decode_lease
from .listing import (
    BasinInfo,
    ConsumerInfo,
    Listing,
    StreamDescription,
    StreamInfo,
    decode_basin,
    decode_consumer,
    decode_description,
    decode_stream,
)
from .producer import BUFFER_BYTES, Producer
from .reader import OLDEST, Cursor, Reader
from .records import Ack, NewRecord, Record, check_batch, encode_record
from .subscription import Subscription


class Client:
    """A client of a Millrace server or cluster. Use it in `async with`, or call `close`.

    Args:
        endpoints: The URL of a node or load balancer, or several, in a list or separated by commas. The client uses
            one until that fails. The default is `S2_ACCOUNT_ENDPOINT`, or else `http://127.0.0.1:8080`.
        token: An access token or JWT, or a function that returns one. It is called at first, and whenever the server
            rejects its token. An async function runs in the caller's event loop, and any other in a thread. After 30
            seconds, its call counts as failed. A failure is retried, unless the function raises `SignedOut`. The
            default is `S2_ACCESS_TOKEN`.
        ca_file: A PEM file with the certificate of a private authority.
        tls: Other TLS settings, such as a client certificate.
        retry_time: The seconds for which a failing call is retried. `math.inf` never gives up.
        silence_time: The seconds without a response after which the client tries the next endpoint.
        requests_max: The number of requests that are sent at the same time. Others wait. Readers do not count.
        on_attempt: A function that gets each `Attempt` when that has ended, for metrics and traces. It sees the
            caller's context variables, except for the batches of producers and the requests of members. It runs in an
            event loop, so it must not block. Its exceptions are logged.
        traceparent: A function that returns the W3C trace context of the caller, or None. The server's log line for a
            slow append then has the trace ID. It is called for each append, under the same rules as `on_attempt`.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        token: Token = None,
        ca_file: str | os.PathLike[str] | None = None,
        tls: ssl.SSLContext | None = None,
        retry_time: float = 30.0,
        silence_time: float = 1.0,
        requests_max: int = 256,
        on_attempt: Callable[[Attempt], object] | None = None,
        traceparent: Callable[[], str | None] | None = None,
    ) -> None:
        token = token or os.environ.get("S2_ACCESS_TOKEN")
        tls = load_tls(tls, ca_file)
        urls = parse_endpoints(endpoints)
        settings = Settings(urls, token, tls, retry_time, silence_time, requests_max, on_attempt, traceparent)
        self._transports = Transports(settings)

    def basin(self, name: str) -> "Basin":
        return Basin(self._transports, name)

    def basins(self, prefix: str = "") -> Listing[BasinInfo]:
        """Iterates over all basins under `prefix` that the token may see."""
        return Listing(self._transports, "basins", {}, prefix, decode_basin)

    async def issue_token(
        self, id: str, scope: Scope, *, expires_at: datetime | None = None, auto_prefix_streams: bool = False
    ) -> str:
        """Issues an access token, and returns its secret, which cannot be retrieved again.

        Args:
            id: The name by which the token is revoked.
            scope: The permissions, which cannot exceed the client's own.
            expires_at: By default, the token expires with the client's own.
            auto_prefix_streams: If true, the server adds the scope's prefix to each stream name in a request.

        Raises:
            OutcomeUnknown: The token may exist. Revoke the ID, and issue it again.
        """
        fields = {"id": id, "scope": encode_scope(scope), "auto_prefix_streams": auto_prefix_streams}
        if expires_at is not None:
            fields["expires_at"] = expires_at.astimezone(UTC).isoformat()
        request = Request("POST", "/access-tokens", {}, json.dumps(fields).encode())
        return await change(self._transports.current(), request, lambda body: str(body["access_token"]))

    async def revoke_token(self, id: str, *, keep_issued: bool = False) -> None:
        """Revokes an access token, the tokens that it has issued and theirs, and ends their sessions.

        An attempt with an unknown outcome is not repeated.

        Args:
            id: The name of the token.
            keep_issued: If true, the tokens that it has issued stay valid, as a rotation needs.
        """
        path = f"/access-tokens/{quote(id)}" + ("?keep_issued=true" if keep_issued else "")
        await change(self._transports.current(), Request("DELETE", path, {}), ignore)

    async def close(self) -> None:
        """Waits until the records of all producers are durable, and closes the connections. Other calls then fail.

        The wait ends when the retry time passes without progress, or when it is cancelled.

        Raises:
            Error: A producer has failed during the wait. The client is closed, so the error's retry cannot succeed.
        """
        transport = self._transports.current()
        transport.is_closing = True
        try:
            await flush_producers(transport)
        finally:
            await close_transport(transport)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _type: object, exception: BaseException | None, _traceback: object) -> None:
        """Calls `close`. After a cancellation or Ctrl-C, it does not wait for the producers."""
        if running_loop() is None:
            return
        if is_cancellation(exception):
            await close_transport(self._transports.current())
        elif is_orderly(exception):
            await self.close()
        else:
            # The producer has logged its error, which must not hide that of the block.
            with contextlib.suppress(Error):
                await self.close()


class Basin:
    """A namespace of streams. Get one with `Client.basin`.

    An `encryption_key` has 32 bytes, or is their base64 text. The basin must have a `stream_cipher`.
    """

    def __init__(self, transports: Transports, name: str) -> None:
        if not (name.isascii() and name.isprintable()):
            raise Error("invalid", f"a basin's name has lowercase letters, digits and hyphens, unlike {name!r}")
        self.name = name
        self._transports = transports

    async def ensure(self, config: BasinConfig | Mapping[str, Any] | None = None) -> None:
        """Creates the basin, unless it exists. An existing basin keeps its configuration.

        A mapping has the fields of the HTTP API. If the basin exists, the token needs only one of the operations
        `create-basin`, `get-basin-config` and `list-streams`.

        Raises:
            Error: The code is `resource_already_exists` if the basin has no cipher, or its new streams get a shorter
                retention, a smaller size limit or a weaker storage class than `config` names. That comparison needs
                `get-basin-config`.
        """
        fields = encode_basin_config(config)
        body = json.dumps({"basin": self.name, "config": fields}).encode()
        get_config = Request("GET", f"/basins/{quote(self.name)}", {})
        list_streams = Request("GET", "/streams?limit=1", self._headers(None))
        transport = self._transports.current()
        if await ensure(transport, Request("POST", "/basins", {}, body), get_config, list_streams):
            return
        requested = Guarantees.requested(fields.get("default_stream_config"), fields.get("stream_cipher"))

        async def read_existing() -> Guarantees:
            existing: dict[str, Any] = await query(transport, get_config, dict)
            defaults = existing.get("default_stream_config") or {}
            if requested.is_in_object_storage:
                defaults["storage_class"] = await real_class(transport, defaults.get("storage_class"))
            return Guarantees.existing(defaults, existing.get("stream_cipher"))

        await requested.check(f"basin {self.name}", read_existing)

    async def delete(self) -> None:
        """Starts deleting the basin with all its streams and consumers. Its name stays in use until that is complete.

        An attempt with an unknown outcome is not repeated, because it could delete a newer basin of this name.
        """
        await change(self._transports.current(), Request("DELETE", f"/basins/{quote(self.name)}", {}), ignore)

    def streams(self, prefix: str = "") -> Listing[StreamInfo]:
        """Iterates over all streams under `prefix` that the token may see."""
        return Listing(self._transports, "streams", self._headers(None), prefix, decode_stream)

    def consumers(self, prefix: str = "") -> Listing[ConsumerInfo]:
        """Iterates over all consumers whose names start with `prefix`, and that the token may see."""
        return Listing(self._transports, "consumers", self._headers(None), prefix, decode_consumer)

    def stream(self, name: str, *, encryption_key: bytes | str | None = None) -> "Stream":
        """Returns a handle. A new one is as cheap as a kept one, but only the appends of one handle are ordered."""
        return Stream(self._transports, name, self._headers(encryption_key))

    def consumer(self, name: str, *, encryption_key: bytes | str | None = None) -> Consumer:
        return Consumer(self._transports, name, self._headers(encryption_key))

    def subscribe(
        self,
        prefix: str = "",
        *,
        encryption_key: bytes | str | None = None,
        include_commands: bool = False,
        accept_gaps: bool = False,
    ) -> Subscription:
        """Returns a subscription to the new records of all streams under `prefix`. Use it in `async with`.

        It fails with `records_removed` if records are removed before their delivery. With `accept_gaps`, it delivers a
        `Trimmed` event instead.
        """
        parameters = {"prefix": prefix, "include_commands": "true" if include_commands else None}
        return Subscription(self._transports, parameters, self._headers(encryption_key), accept_gaps)

    def _headers(self, key: bytes | str | None) -> dict[str, str]:
        if key is None:
            return {"s2-basin": self.name}
        try:
            raw = base64.b64decode(key.strip(), validate=True) if isinstance(key, str) else key
        except ValueError:
            raw = b""
        if len(raw) != 32:
            raise Error("invalid", "an encryption key must have 32 bytes, or be their base64 text")
        return {"s2-basin": self.name, "s2-encryption-key": base64.b64encode(raw).decode()}


class Stream:
    """An append-only sequence of records. Get one with `Basin.stream`."""

    def __init__(self, transports: Transports, name: str, headers: Mapping[str, str]) -> None:
        if name in ("", ".", ".."):
            raise Error("invalid", f"a stream cannot have the name {name!r}")
        self.name = name
        self._transports = transports
        self._path = f"/streams/{quote(name)}"
        self._headers = headers
        self._address = encode_address(name, headers)
        self._queue: AppendQueue | None = None

    async def ensure(self, config: StreamConfig | Mapping[str, Any] | None = None) -> None:
        """Creates the stream, unless it exists. An existing stream keeps its configuration.

        A mapping has the fields of the HTTP API. If the stream exists, the token needs only `create-stream` or any
        operation on its records.

        Raises:
            Error: The code is `resource_already_exists` if the stream has a shorter retention, a smaller size limit or
                a weaker storage class than `config` names. That comparison needs `get-stream-config`, and for a class
                also `check-tail`.
        """
        fields = encode_stream_config(config)
        body = json.dumps({"stream": self.name, "config": fields}).encode()
        # A locate creates the stream if an append would, so it needs the configuration too.
        locate = Request("POST", f"{self._path}/locate", {**self._headers, "s2-stream-config": json.dumps(fields)})
        transport = self._transports.current()
        if await ensure(transport, Request("POST", "/streams", self._headers, body), locate):
            return
        requested = Guarantees.requested(fields)

        async def read_existing() -> Guarantees:
            existing: dict[str, Any] = await query(transport, Request("GET", self._path, self._headers), dict)
            if requested.is_in_object_storage:
                # A stream can name a class for which it has fallen back to Native.
                existing["storage_class"] = (await self.describe()).storage_class
            return Guarantees.existing(existing)

        await requested.check(f"stream {self.name!r}", read_existing)

    async def describe(self) -> StreamDescription:
        """Returns the stream's range of records and its size."""
        request = Request("GET", f"{self._path}/description", self._headers)
        return await query(self._transports.current(), request, decode_description)

    async def config(self) -> StreamConfig:
        """Returns the stream's configuration, with the defaults applied."""
        return await query(self._transports.current(), Request("GET", self._path, self._headers), decode_stream_config)

    async def configure(
        self, config: StreamConfig = StreamConfig(), *, reset: Collection[StreamField] = ()
    ) -> StreamConfig:
        """Sets the fields that `config` has, and returns those in `reset` to the basin's defaults.

        The others keep their values. A shorter retention deletes records. Returns the new configuration. An attempt
        with an unknown outcome is not repeated.
        """
        request = Request("PATCH", self._path, self._headers, json.dumps(encode_stream_config(config, reset)).encode())
        return await change(self._transports.current(), request, decode_stream_config)

    async def delete(self) -> None:
        """Starts deleting the stream. Its name stays in use until that is complete.

        Raises:
            OutcomeUnknown: The client has not repeated the request, which could delete a newer stream of this name.
            Error: Nothing was deleted. The code is `stream_not_found` if the stream does not exist.
        """
        await change(self._transports.current(), Request("DELETE", self._path, self._headers), ignore)

    async def trim(
        self,
        seq_num: int,
        *,
        match_seq_num: int | None = None,
        fencing_token: str | None = None,
        epoch: int | None = None,
    ) -> Ack:
        """Deletes the records before `seq_num`, by appending a command record. The errors are those of `append`.

        A retry never reaches a newer stream of this name.
        """
        if not 0 <= seq_num < 1 << 64:
            raise Error("invalid", f"a sequence number is an unsigned 64-bit integer, unlike {seq_num}")
        command = Record(seq_num.to_bytes(8, "big"), headers=[("", "trim")])
        conditions = Conditions(match_seq_num, fencing_token, epoch)
        return await self._current_queue().append([encode_record(command).json], conditions, is_trim=True)

    async def tail(self) -> int:
        """Returns the sequence number that the next record will get."""
        request = Request("GET", f"{self._path}/records/tail", self._headers)
        return await query(self._transports.current(), request, lambda body: int(body["tail"]["seq_num"]))

    async def append(
        self,
        *records: NewRecord,
        match_seq_num: int | None = None,
        fencing_token: str | None = None,
        epoch: int | None = None,
        idempotency_key: str | None = None,
    ) -> Ack:
        """Stores up to 1,000 records and 1 MiB atomically and once, and returns when they are durable.

        The appends of one handle run one at a time, in the order of the calls. If a call is cancelled while its records
        may be stored, that append continues in the background, and later ones follow it. Its failure is then only
        logged. Any other cancelled append is dropped. If an append fails for the retry time, the calls behind it fail
        too. Concurrent appends of different handles share requests.

        Args:
            records: The records of the batch.
            match_seq_num: The sequence number that the first record must get.
            fencing_token: The token that the stream must have.
            epoch: The writer's epoch, such as `Lease.generation`. The stream remembers the highest one, and then
                rejects records with a lower one or none. Raising it needs the operation `fence`.
            idempotency_key: A name for the batch, of 1 to 128 bytes. Within the server's window, by default five
                minutes, a repeat from any process stores nothing, and returns the original positions with `is_repeat`.
                Other records with the same key fail with `idempotency_key_conflict`.

        Raises:
            ConditionFailed: The stream does not accept `match_seq_num`, `fencing_token` or `epoch`.
            OutcomeUnknown: The records may or may not be stored. Its `retry` stores them once.
            Error: Nothing was stored.
        """
        encoded = [encode_record(record) for record in records]
        check_batch(len(encoded), sum(record.metered_bytes for record in encoded))
        conditions = Conditions(match_seq_num, fencing_token, epoch, idempotency_key)
        return await self._current_queue().append([record.json for record in encoded], conditions)

    async def fence(
        self,
        token: str,
        *,
        match_seq_num: int | None = None,
        fencing_token: str | None = None,
        epoch: int | None = None,
    ) -> Ack:
        """Sets the stream's fencing token, so that appends with another one fail. Those without a token still succeed.

        The token has at most 36 bytes. Never set one that the stream has had before. The errors are those of `append`.
        """
        command = Record(token, headers=[("", "fence")])
        return await self.append(command, match_seq_num=match_seq_num, fencing_token=fencing_token, epoch=epoch)

    async def acquire_lease(self, holder: str, duration: float, wait: float = 0.0) -> Lease:
        """Acquires the stream's lease, and renews it in the background. The stream must exist.

        Args:
            holder: A name for this process, of 1 to 64 bytes.
            duration: The seconds for which the lease lasts without a renewal, from 1 to 3,600.
            wait: The seconds to wait if another process holds the lease. `math.inf` waits without a limit.

        Raises:
            OutcomeUnknown: An attempt may have acquired the lease, which then expires by itself.
            Error: The code is `lease_held` if another process still holds the lease after `wait`.
        """
        if not 1 <= duration <= 3600 or not wait >= 0:
            raise Error("invalid", "duration must be from 1 to 3,600 seconds, and wait must not be negative")
        calls = LeaseCalls(self._transports.current(), f"{self._path}/lease", self._headers)
        return Lease(self.name, calls, await calls.acquire(holder, duration, wait))

    async def describe_lease(self) -> LeaseInfo | None:
        """Returns the stream's lease, or None if no process holds it."""
        request = Request("GET", f"{self._path}/lease", self._headers)
        return await query(self._transports.current(), request, decode_lease)

    async def clear_epoch(self, epoch: int) -> None:
        """Makes the stream forget its epoch, so that it accepts any or none. It does nothing if the stream has none.

        An attempt with an unknown outcome is not repeated.

        Raises:
            ConditionFailed: The stream has another epoch than `epoch`. The error's `epoch` is the current one.
        """
        check_epoch(epoch)
        transport = self._transports.current()
        await transport.shared(FeatureLevel).require()
        request = Request("POST", f"{self._path}/epoch/clear", self._headers, json.dumps({"epoch": epoch}).encode())
        await change(transport, request, ignore)

    def producer(
        self,
        *,
        match_seq_num: int | None = None,
        fencing_token: str | None = None,
        epoch: int | None = None,
        buffer_bytes: int = BUFFER_BYTES,
    ) -> Producer:
        """Returns a producer, which batches records.

        With `match_seq_num`, the first record must get that number, and no other writer may append in between.
        Each batch has `fencing_token` and `epoch`. `Producer.send` waits while more than `buffer_bytes` are
        unacknowledged.
        """
        writer = Writer(self._transports.current(), self._address)
        # A batch has the records of many callers.
        writer.context = contextvars.Context()
        return Producer(self.name, writer, Conditions(match_seq_num, fencing_token, epoch), buffer_bytes)

    def read(
        self,
        *,
        seq_num: int | None = None,
        timestamp: int | None = None,
        tail_offset: int | None = None,
        follow: bool = False,
        wait_for_stream: bool = False,
        include_commands: bool = False,
        accept_gaps: bool = False,
    ) -> Reader:
        """Returns an async iterator over the records. By default, it reads from the first retained one to the tail.

        Args:
            seq_num: Start at this record. 0 is the first retained one. A number beyond the tail fails with `unwritten`.
            timestamp: Start at the first record of this time or later, in Unix milliseconds, or else at the tail.
            tail_offset: Start this many records before the tail.
            follow: At the tail, wait for new records instead of ending.
            wait_for_stream: If the stream does not exist yet, wait for it instead of failing.
            include_commands: Also return the records that fence or trim the stream.
            accept_gaps: Continue after records that were trimmed, have expired or are marked as lost, instead of
                failing with `records_removed`. Numbers without a record, as after compaction or a restore, are no gap.
        """
        starts = {"seq_num": seq_num, "timestamp": timestamp, "tail_offset": tail_offset}
        start: dict[str, Any] = {name: value for name, value in starts.items() if value is not None}
        if len(start) > 1:
            raise Error("invalid", "give only one of seq_num, timestamp and tail_offset")
        if start in ({}, {"seq_num": 0}):
            start = dict(OLDEST)
        if timestamp is not None:
            start["clamp"] = "true"
        cursor = Cursor(
            self._transports, self._path, self._headers, start, follow, wait_for_stream, include_commands, accept_gaps
        )
        return Reader(cursor)

    def _current_queue(self) -> AppendQueue:
        transport = self._transports.current()
        queue = self._queue
        if queue is None or queue.transport is not transport:
            queue = self._queue = AppendQueue(transport, self.name, self._address)
        return queue
