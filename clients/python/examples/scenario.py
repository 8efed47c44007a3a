"""Connects the client to standard input and output, for the fault tests that all of Millrace's clients share."""

import argparse
import asyncio
import contextlib
import contextvars
import datetime
import functools
import logging
import math
import os
import pathlib
import re
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import millrace

COMMAND = re.compile(r"(fail|retry|panic|crash|sleep|gate):(\d+)(?::(\d+))?")
"""A record that controls the handler. docs/contributors/client-rules.md lists them."""
MODES = ["produce", "abandon", "append", "calls", "read", "subscribe", "run", "manage", "lease"]
CALL_ID = contextvars.ContextVar("CALL_ID", default="")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mode", choices=MODES)
    for name in ("endpoints", "basin", "stream", "consumer", "token", "ca", "key", "name"):
        parser.add_argument(f"--{name}")
    parser.add_argument("--token-file", type=pathlib.Path)
    parser.add_argument("--no-routing", action="store_true", help="ignored, because this client never routes")
    parser.add_argument("--log-attempts", action="store_true")
    parser.add_argument("--send-traces", action="store_true", help="send the ID of each call as its traceparent")
    parser.add_argument("--commit-timeout-secs", type=int)
    parser.add_argument("--batch-records-max", type=int)
    parser.add_argument("--gate", type=pathlib.Path, help="the file for which the record `gate:MS` waits")
    parser.add_argument("--streams", type=int, default=0, help="produce each line to STREAM-0, STREAM-1 and so on")
    numbers = {"retry-secs": 30, "silence-ms": 1000, "concurrency": 1, "record-ms": 0, "job-secs": 3600}
    for name, default in numbers.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    return parser.parse_args()


def emit(*words: object) -> None:
    print(" ".join(map(str, words)), flush=True)


async def input_lines() -> AsyncIterator[str]:
    reader = asyncio.StreamReader(limit=4 << 20)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    async for line in reader:
        yield line.decode().removesuffix("\n")


async def until_input_ends(work: Coroutine[Any, Any, None]) -> None:
    """Cancels `work` when the input ends or SIGTERM arrives."""
    task = asyncio.create_task(work)

    async def watch_input() -> None:
        async for _ in input_lines():
            pass
        task.cancel()

    watcher = asyncio.create_task(watch_input())
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await task
    watcher.cancel()


async def produce(streams: list[millrace.Stream]) -> None:
    """Prints `ack`, the line's sequence number in each stream, and the line."""
    sent: asyncio.Queue[tuple[str, list[millrace.Ticket]] | None] = asyncio.Queue()

    async def send_lines() -> None:
        try:
            async with contextlib.AsyncExitStack() as stack:
                producers = [await stack.enter_async_context(stream.producer()) for stream in streams]
                async for line in input_lines():
                    sent.put_nowait((line, [await producer.send(line) for producer in producers]))
        finally:
            sent.put_nowait(None)

    sender = asyncio.create_task(send_lines())
    while item := await sent.get():
        emit("ack", *[await ticket for ticket in item[1]], item[0])
    await sender


async def abandon(stream: millrace.Stream) -> None:
    """Sends all lines, and closes only the client."""
    producer = stream.producer()
    for line in sys.stdin.read().splitlines():
        producer.send_nowait(line)


async def append(stream: millrace.Stream) -> None:
    async for line in input_lines():
        emit("ack", (await stream.append(line)).start, line)


class Calls:
    """Starts a concurrent call for each command. docs/contributors/client-rules.md lists the commands."""

    def __init__(self, client: millrace.Client, basin: millrace.Basin) -> None:
        self._client = client
        self._basin = basin
        self._kept_handle = functools.cache(basin.stream)
        self._tasks: dict[str, asyncio.Task[list[object]]] = {}
        self._retries: dict[str, Callable[[], Any] | None] = {}

    async def run(self) -> None:
        async for line in input_lines():
            for command in line.split(";"):
                self._start(*command.split())
        if self._tasks:
            await asyncio.wait(self._tasks.values())

    def _start(self, verb: str, name: str, *words: str) -> None:
        if verb == "cancel":
            self._tasks[name].cancel()
            return
        if verb == "retry":
            call = self._retry(name)
        else:
            call = self._append(*words) if verb == "append" else self._produce(*words)
        CALL_ID.set(name)
        self._tasks[name] = asyncio.create_task(call)
        self._tasks[name].add_done_callback(functools.partial(self._print_result, name))

    def _print_result(self, name: str, task: asyncio.Task[list[object]]) -> None:
        try:
            emit("ack", name, *task.result())
        except asyncio.CancelledError:
            emit("cancelled", name)
        except millrace.Error as error:
            self._retries[name] = error.retry if isinstance(error, millrace.OutcomeUnknown) else None
            emit("failed", name, *describe_failure(error))

    async def _append(self, stream: str, body: str, *words: str) -> list[object]:
        options = dict(word.split("=", 1) for word in words)
        get_handle = self._basin.stream if "handle" in options else self._kept_handle
        if "basin" in options:
            get_handle = self._client.basin(options["basin"]).stream
        handle = get_handle(stream, encryption_key=options.get("key"))
        ack = await handle.append(
            body,
            match_seq_num=int(options["match"]) if "match" in options else None,
            epoch=int(options.get("epoch", 0)),
            idempotency_key=options.get("once"),
        )
        return describe_ack(ack)

    async def _produce(self, stream: str, bodies: str, option: str = "epoch=0") -> list[object]:
        async with self._basin.stream(stream).producer(epoch=int(option.removeprefix("epoch="))) as producer:
            tickets = [producer.send_nowait(body) for body in bodies.split(",")]
        return [await tickets[-1]]

    async def _retry(self, name: str) -> list[object]:
        if not (retry := self._retries.get(name)):
            raise millrace.Error("no_retry", "the error offers no retry")
        return describe_ack(await retry())


def describe_ack(ack: millrace.Ack) -> list[object]:
    return [ack.end - 1, "repeat"] if ack.is_repeat else [ack.end - 1]


def describe_failure(error: millrace.Error) -> list[object]:
    print(error, file=sys.stderr)
    return [error.outcome, error.code] if error.epoch is None else [error.outcome, error.code, error.epoch]


EVERY_SETTING = millrace.StreamConfig(
    storage_class="native",
    retention=4000,
    retention_bytes=1 << 30,
    timestamping="arrival",
    uncapped_timestamps=True,
    delete_on_empty=5000,
    compaction=millrace.Compaction(
        key_header="id",
        min_lag=1.5,
        max_lag=7,
        tombstone_retention=8,
        min_dirty_ratio=0.25,
        min_dirty_bytes=4096,
        min_dirty_age=9,
    ),
)


async def manage(client: millrace.Client, basin: millrace.Basin) -> None:
    """Runs one command for each line. docs/contributors/client-rules.md lists the commands."""
    leases: list[millrace.Lease] = []
    async for line in input_lines():
        try:
            emit("ok", *await run_command(client, basin, leases, line.split(" ")))
        except millrace.Error as error:
            print(error, file=sys.stderr)
            emit("failed", error.outcome, error.code)


async def run_command(
    client: millrace.Client, basin: millrace.Basin, leases: list[millrace.Lease], words: list[str]
) -> list[object]:
    match words:
        case ["acquire", name, holder, duration_ms, wait_ms]:
            leases.append(await basin.stream(name).acquire_lease(holder, int(duration_ms) / 1000, int(wait_ms) / 1000))
            return [leases[-1].generation, leases[-1].token]
        case ["release"]:
            await leases[-1].release()
        case ["await-loss"]:
            await leases[-1].lost()
        case ["clear-epoch", name, epoch]:
            await basin.stream(name).clear_epoch(int(epoch))
        case ["basins", prefix]:
            return [each.name async for each in client.basins(prefix)]
        case ["streams", prefix]:
            return [each.name async for each in basin.streams(prefix)]
        case ["consumers", prefix]:
            return [each.name async for each in basin.consumers(prefix)]
        case ["describe", name]:
            state = await basin.stream(name).describe()
            return [state.first_seq_num, state.tail, state.storage_class, round(state.created_at.timestamp() * 1000)]
        case ["read", name, seq_num, *gaps]:
            records = basin.stream(name).read(seq_num=int(seq_num), accept_gaps=bool(gaps))
            return [record.seq_num async for record in records]
        case ["describe-consumer", name]:
            consumer = await basin.consumer(name).describe()
            return [consumer.prefix, consumer.lag.streams_behind, consumer.lag.records_behind]
        case ["seek", name, target, *rest]:
            kind, _, number = target.partition("=")
            options: dict[str, Any] = {kind: int(number)} if number else {"to": kind}
            options |= zip(("stream", "if_position"), (*rest[:1], *map(int, rest[1:])))
            return [await basin.consumer(name).seek(**options)]
        case ["issue", name, prefix, time_ms]:
            scope = millrace.Scope(ops=["append", "read"], basins=basin.name, streams=millrace.Prefix(prefix))
            expires_at = datetime.datetime.fromtimestamp(int(time_ms) / 1000)
            return [await client.issue_token(name, scope, expires_at=expires_at, auto_prefix_streams=True)]
        case ["revoke", name]:
            await client.revoke_token(name)
        case ["revoke-alone", name]:
            await client.revoke_token(name, keep_issued=True)
        case ["ensure-basin", name]:
            config = millrace.BasinConfig(
                default_stream_config=millrace.StreamConfig(retention=4000),
                stream_cipher="aegis-256",
                allow_multiple_keys=True,
                create_stream_on_append=True,
            )
            await client.basin(name).ensure(config)
        case ["ensure-basin", name, "plain"]:
            await client.basin(name).ensure()
        case ["require-basin", name, storage_class]:
            await client.basin(name).ensure({"default_stream_config": {"storage_class": storage_class}})
        case ["delete-basin", name]:
            await client.basin(name).delete()
        case ["ensure", name, *model]:
            await basin.stream(name).ensure(await basin.stream(model[0]).config() if model else None)
        case ["require", name, "native" | "express" | "standard" as storage_class]:
            unlimited = millrace.StreamConfig(storage_class=storage_class, retention=math.inf, retention_bytes=math.inf)
            await basin.stream(name).ensure(unlimited)
        case ["configure", name]:
            await basin.stream(name).configure(EVERY_SETTING)
        case ["reset", name]:
            forever = millrace.StreamConfig(retention=math.inf)
            await basin.stream(name).configure(forever, reset=["retention_bytes", "timestamping", "compaction"])
        case ["trim", name, seq_num]:
            await basin.stream(name).trim(int(seq_num))
        case ["copy", source, destination]:
            await basin.stream(destination).append(*[record async for record in basin.stream(source).read()])
        case ["delete", name]:
            await basin.stream(name).delete()
        case ["ensure-consumer", name, prefix]:
            await basin.consumer(name).ensure(prefix=prefix)
        case ["delete-consumer", name]:
            await basin.consumer(name).delete()
        case _:
            raise ValueError(f"invalid command {words}")
    return []


async def hold_lease(stream: millrace.Stream) -> None:
    async with await stream.acquire_lease("scenario", 3) as lease:

        async def report_loss() -> None:
            await lease.lost()
            emit("lost")

        emit("token", lease.token)
        await until_input_ends(report_loss())


async def read(stream: millrace.Stream) -> None:
    async for record in stream.read(follow=True):
        emit("record", stream.name, record.seq_num, record.text)


async def print_batch(batch: millrace.Batch) -> None:
    commands = [COMMAND.fullmatch(record.text) for record in batch.records]
    if any(command and command[1] == "fail" and batch.attempt <= int(command[2]) for command in commands):
        raise RuntimeError("scripted failure")
    for record in batch.records:
        emit("record", batch.stream, record.seq_num, record.text)


async def subscribe(basin: millrace.Basin, key: str | None) -> None:
    async with basin.subscribe(encryption_key=key) as events:
        emit("ready")
        async for event in events:
            if isinstance(event, millrace.StreamError):
                raise event.error
            if isinstance(event, millrace.Batch):
                await print_batch(event)


async def obey(word: str, number: int, delay_ms: int, attempt: int, gate: pathlib.Path) -> None:
    if word == "sleep":
        await asyncio.sleep(number / 1000)
    elif word == "gate":
        while not gate.exists():
            await asyncio.sleep(number / 1000)
    elif attempt > number:
        return
    elif word == "crash":
        os._exit(3)
    elif word == "retry":
        raise millrace.RetryLater(delay_ms / 1000, "scripted failure")
    else:
        raise RuntimeError("scripted panic" if word == "panic" else "scripted failure")


async def run(consumer: millrace.Consumer, arguments: argparse.Namespace) -> None:
    async def handle(batch: millrace.Batch) -> None:
        if batch.missed:
            emit("missed", batch.stream, batch.missed, len(batch.records))
            if batch.stream == "fail":
                raise RuntimeError("scripted failure")
        for record in batch.records:
            place = (batch.stream, record.seq_num, batch.attempt)
            if command := COMMAND.fullmatch(record.text):
                details = (batch.retry_cause or "none", len(batch.records), batch.failures)
                emit("start", *place, int(time.time() * 1000), *details, record.text)
            if arguments.record_ms:
                await asyncio.sleep(arguments.record_ms / 1000)
            if command:
                await obey(command[1], int(command[2]), int(command[3] or 0), batch.attempt, arguments.gate)
            emit("record", *place, int(time.time() * 1000), record.text)

    emit("ready")
    await consumer.run(
        handle if arguments.mode == "run" else print_batch,
        concurrency=arguments.concurrency,
        job_time_max=arguments.job_secs,
        batch_records_max=arguments.batch_records_max,
        member_name=arguments.name,
        commit_timeout=arguments.commit_timeout_secs,
    )


def log_attempt(attempt: millrace.Attempt) -> None:
    names = [name or "" for name in (attempt.basin, attempt.stream, attempt.node)]
    result = f"{attempt.error.outcome}/{attempt.error.code}" if attempt.error else "ok"
    times = [str(int(1e6 * seconds)) for seconds in (attempt.start, attempt.duration, attempt.queue_time)]
    sys.stderr.write(",".join(["attempt", CALL_ID.get(), attempt.operation, *names, result, *times]) + "\n")


def read_token(path: pathlib.Path) -> str:
    if (token := path.read_text()) == "signed out":
        raise millrace.SignedOut
    return token


async def main(arguments: argparse.Namespace) -> None:
    async with millrace.Client(
        arguments.endpoints,
        token=functools.partial(read_token, arguments.token_file) if arguments.token_file else arguments.token,
        ca_file=arguments.ca,
        retry_time=arguments.retry_secs,
        silence_time=arguments.silence_ms / 1000,
        on_attempt=log_attempt if arguments.log_attempts else None,
        traceparent=CALL_ID.get if arguments.send_traces else None,
    ) as client:
        basin = client.basin(arguments.basin)
        if arguments.mode == "produce":
            names = [f"{arguments.stream}-{number}" for number in range(arguments.streams)] or [arguments.stream]
            await produce([basin.stream(name, encryption_key=arguments.key) for name in names])
        elif arguments.mode == "abandon":
            await abandon(basin.stream(arguments.stream))
        elif arguments.mode == "append":
            await append(basin.stream(arguments.stream, encryption_key=arguments.key))
        elif arguments.mode == "calls":
            await Calls(client, basin).run()
        elif arguments.mode == "manage":
            await manage(client, basin)
        elif arguments.mode == "lease":
            await hold_lease(basin.stream(arguments.stream))
        elif arguments.mode == "read":
            await until_input_ends(read(basin.stream(arguments.stream, encryption_key=arguments.key)))
        elif arguments.consumer:
            await until_input_ends(run(basin.consumer(arguments.consumer, encryption_key=arguments.key), arguments))
        else:
            await until_input_ends(subscribe(basin, arguments.key))


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    try:
        asyncio.run(main(parse_arguments()))
    except millrace.Error as error:
        emit("error", error.outcome, error.code, error.message)
        sys.exit(1)
