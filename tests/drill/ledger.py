"""Writes the drill's streams, remembers what was acknowledged, and compares that with what reads return."""

import contextlib
import dataclasses
import http.client
import json
import random

import stored
from deployment import BASIN, Deployment
from harness.protocols import raw_http

# The streams with this prefix have no records, so one listing verifies them all.
IDLE_PREFIX = "idle-"
FILLER = "filler"
FILLER_APPEND = raw_http.append_input([b"x" * 1_000_000])
RETRYABLE_STATUSES = {408, 429, 502, 503, 504}


@dataclasses.dataclass
class Stream:
    # The number of each live record, by its sequence number.
    records: dict[int, int] = dataclasses.field(default_factory=dict)
    # The records of failed appends, which the stream may or may not have.
    doubtful: set[int] = dataclasses.field(default_factory=set)
    is_deleted: bool = False


@dataclasses.dataclass
class Reading:
    """The result of reading some streams."""

    # The stream and the sequence number of each live record that was not returned, by its number.
    missing: dict[int, tuple[str, int]] = dataclasses.field(default_factory=dict)
    # Descriptions of the records that must not have been returned.
    wrong: list[str] = dataclasses.field(default_factory=list)
    last_error: str = ""
    # False if a read has failed with an error that a client would retry.
    is_final: bool = True


class Ledger:
    def __init__(self) -> None:
        self.streams: dict[str, Stream] = {}
        self.bodies: list[str] = []

    def live_records(self) -> set[int]:
        return {number for stream in self.streams.values() for number in stream.records.values()}

    def create(self, deployment: Deployment, name: str, storage_class: str = "native") -> None:
        stream, config = deployment.basin().stream(name), {"storage_class": storage_class}
        deployment.wait(lambda: stream.send("PUT", value=config).status in (200, 201, 204), f"`{name}` is created")
        self.streams.setdefault(name, Stream())

    def create_idle(self, deployment: Deployment, names: list[str]) -> None:
        """Creates many empty streams with one request."""
        self.streams |= {name: Stream() for name in names}
        entries = [{"id": at, "basin": BASIN, "stream": name, "locate": {}} for at, name in enumerate(names)]

        def attempt() -> bool:
            raw_http.Account(deployment.entrance.target).send("POST", "/appends", {"entries": entries})
            return self.lists_idle_streams(deployment)

        deployment.wait(attempt, "the idle streams are created")

    def append(self, deployment: Deployment, names: list[str], rng: random.Random) -> None:
        """Appends a few records to each stream. A retry has new records, so that none can be stored twice."""
        waiting = set(names)

        def attempt() -> bool:
            batches = [(name, self._new_batch(name, rng)) for name in sorted(waiting)]
            entries = [
                {"id": at, "basin": BASIN, "stream": name, "append": {"records": self._records(numbers)}}
                for at, (name, numbers) in enumerate(batches)
            ]
            response = raw_http.Account(deployment.entrance.target).send("POST", "/appends", {"entries": entries})
            results = map(json.loads, response.body.splitlines()) if response.status == 200 else []
            for result in filter(lambda each: "ack" in each, results):
                name, numbers = batches[result["id"]]
                self.streams[name].records.update(enumerate(numbers, result["ack"]["start"]["seq_num"]))
                self.streams[name].doubtful.difference_update(numbers)
                waiting.remove(name)
            return not waiting

        deployment.wait(attempt, "appends are acknowledged")

    def trim_first_record(self, deployment: Deployment, name: str) -> None:
        first = min(self.streams[name].records)
        deployment.wait(lambda: deployment.basin().stream(name).trim(first + 1).status == 200, "a trim")
        del self.streams[name].records[first]

    def delete(self, deployment: Deployment, name: str) -> None:
        deployment.wait(lambda: deployment.basin().stream(name).send("DELETE").status in (202, 404), "a deletion")
        self.streams[name] = Stream(is_deleted=True)

    def read(self, deployment: Deployment, names: set[str] | None = None) -> Reading:
        """Reads these streams, or all, from their start. It continues after each record that fails."""
        reading = Reading()
        connection = http.client.HTTPConnection(deployment.entrance.host, deployment.entrance.port, timeout=30)
        with contextlib.closing(connection):
            for name in sorted(names or self.streams):
                if not name.startswith(IDLE_PREFIX):
                    self._read_stream(connection, name, reading)
        return reading

    def lists_idle_streams(self, deployment: Deployment) -> bool:
        response = deployment.basin().send("GET", f"/streams?prefix={IDLE_PREFIX}")
        listed = {each["name"] for each in response.json().get("streams", []) if not each.get("deleted_at")}
        existing = (name for name, stream in self.streams.items() if not stream.is_deleted)
        return listed == {name for name in existing if name.startswith(IDLE_PREFIX)}

    def _read_stream(self, connection: http.client.HTTPConnection, name: str, reading: Reading) -> None:
        stream, position = self.streams[name], 0
        unread = dict(stream.records)
        while position is not None:
            path = f"/v1/streams/{name}/records?seq_num={position}"
            response = raw_http.request_on(connection, "GET", path, {"s2-basin": BASIN})
            records = response.json()["records"] if response.status == 200 else []
            # The other records are trim commands.
            for record in filter(lambda each: not each.get("headers"), records):
                number = unread.pop(record["seq_num"], None)
                allowed = stream.doubtful if number is None else [number]
                if all(record["body"] != self.bodies[each] for each in allowed):
                    reading.wrong.append(f"{name} has {record['body'][:20]!r} at {record['seq_num']}")
            if not records and unread:
                reading.last_error = f"{name} at {position}: {response.status} {response.body.decode()}"
                if response.status in RETRYABLE_STATUSES:
                    reading.is_final = False
                    break
            passed = records[-1]["seq_num"] if records else position
            position = min((seq_num for seq_num in unread if seq_num > passed), default=None)
        reading.missing |= {number: (name, seq_num) for seq_num, number in unread.items()}

    def _new_batch(self, name: str, rng: random.Random) -> list[int]:
        numbers = list(range(len(self.bodies), len(self.bodies) + rng.randint(1, 2)))
        for number in numbers:
            size = 10_000 if rng.random() < 0.01 else rng.randint(10, 100)
            self.bodies.append(stored.label(number) + rng.randbytes(size).hex())
        self.streams.setdefault(name, Stream()).doubtful.update(numbers)
        return numbers

    def _records(self, numbers: list[int]) -> list[dict[str, str]]:
        return [{"body": self.bodies[number]} for number in numbers]


def append_filler(deployment: Deployment) -> None:
    """Appends 1 MB that only takes space in the log. It must stay live until it has displaced the older records."""
    filler, headers = deployment.basin().stream(FILLER), {"content-type": "application/protobuf"}
    deployment.wait(lambda: filler.send("POST", "/records", None, headers, FILLER_APPEND).status == 200, "an append")


def trim_filler(deployment: Deployment) -> None:
    filler = deployment.basin().stream(FILLER)
    deployment.wait(lambda: filler.trim(tail_of(filler)).status == 200, "a trim")


def tail_of(stream: raw_http.Stream) -> int:
    """Returns 0 while the stream is unavailable."""
    response = stream.send("GET", "/records/tail")
    return response.json()["tail"]["seq_num"] if response.status == 200 else 0
