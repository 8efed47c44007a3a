"""Measures appends to the storage classes Standard and Express on a single server, with the faults of real buckets.

The buckets are an S3 emulator in this process, whose own time the results include. The tier's bucket takes 30 ms, and
100 ms for a listing. The Express buckets take 5 ms. One request in 100 takes ten times as long, and one in 5,000 gets
no response. So does one more PUT of the journal, a third into each run. Each run has 1,000 appends per second for a
minute. In a second run, the tier's bucket also returns 503 for 3 s, starting with a check of the tier's owner.

    measure storage-classes [[OLD] NEW] [OPTIONS] [-- SERVE_OPTIONS]

Latencies and requests are medians of the runs, and the slowest append and the failures cover all runs. A version that
stalls after a lost request sends fewer requests meanwhile, so compare their numbers with --no-losses.
"""

import dataclasses
import functools
import json
import math
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator

from harness.protocols import raw_http
from harness.services.bucket_faults import Faults, Latency
from harness.services.fake_s3 import Bucket, Request
from measurements.common import Parser, Settings, median, new_server, prepare_server, print_table, quantity

CLASSES = ["standard", "express"]
# All buckets share the emulator's endpoint and namespace, as they must for 0.8.0. Each has its own prefix.
ZONES = [f"zone-{zone}" for zone in range(3)]
TIER_LATENCY = Latency(seconds=0.03, listing_seconds=0.1)
EXPRESS_LATENCY = Latency(seconds=0.005)
LOST_SHARE = 1 / 5000
THROTTLED_SECONDS = 3
RUN_SECONDS = 60
# Unary appends fail one by one. An append that finds all connections busy waits, which counts towards its latency.
LOAD = ["--scenario", "unary-small", "--http", "--rate", "1000", "--streams", "64", "--concurrency", "512"]


@dataclasses.dataclass(frozen=True)
class Run:
    """The results of one run. The latencies are those of the successful appends."""

    p50_ms: float
    p99_ms: float
    slowest_ms: float
    failures_count: int
    requests_count: int
    lost_count: int


@dataclasses.dataclass(frozen=True)
class Column:
    """The runs of one binary and class, without and with a period of throttling."""

    plain: list[Run]
    throttled: list[Run]

    @property
    def requests_count(self) -> float:
        return statistics.median(run.requests_count for run in self.plain)

    def cells(self) -> Iterator[tuple[str, str]]:
        """Yields each label with its value."""
        yield "p50", median([run.p50_ms for run in self.plain], "ms")
        yield "p99", median([run.p99_ms for run in self.plain], "ms")
        yield "Slowest append", quantity(max(run.slowest_ms for run in self.plain), "ms")
        yield "Failed appends", f"{sum(run.failures_count for run in self.plain):,}"
        yield "With 3 s of 503: slowest append", quantity(max(run.slowest_ms for run in self.throttled), "ms")
        yield "With 3 s of 503: failed appends", f"{sum(run.failures_count for run in self.throttled):,}"
        yield "Requests to the buckets", f"{self.requests_count:,.0f}"
        yield "Requests without a response", f"{statistics.median(run.lost_count for run in self.plain):,.0f}"


class FaultyBuckets:
    """Gives each request the faults of its bucket, and starts the scheduled faults of a run."""

    def __init__(self, storage_class: str, is_throttled: bool, has_losses: bool, seed: int) -> None:
        self.faults = {name: Faults(10 * seed + index) for index, name in enumerate(["tier", *ZONES])}
        for name, faults in self.faults.items():
            faults.latency = TIER_LATENCY if name == "tier" else EXPRESS_LATENCY
        self._journal_bucket = "tier" if storage_class == "standard" else ZONES[0]
        self._lost_share = LOST_SHARE if has_losses else 0
        self._is_loss_due = has_losses
        self._is_throttling_due = is_throttled
        self._lock = threading.Lock()
        self._started = math.inf
        self._seconds = 1.0

    @property
    def has_pending_faults(self) -> bool:
        return self._is_loss_due or self._is_throttling_due

    def start_run(self, seconds: float) -> None:
        self._seconds = seconds
        self._started = time.monotonic()
        for faults in self.faults.values():
            faults.lost_share = self._lost_share

    def intercept(self, request: Request) -> bool:
        bucket, _, name = first_key(request).partition("/")
        progress = (time.monotonic() - self._started) / self._seconds
        with self._lock:
            if self._is_loss_due and progress > 1 / 3 and bucket == self._journal_bucket and is_commit(request):
                self._is_loss_due = False
                self.faults[bucket].lose_next(lambda other: other is request)
            # A run that is shorter than the interval between two checks of the owner may have none.
            is_due = progress > 0.85 or (progress > 0.6 and name.startswith("owner/"))
            if self._is_throttling_due and is_due:
                self._is_throttling_due = False
                self.faults["tier"].throttle(THROTTLED_SECONDS)
        return self.faults[bucket].apply(request)


def main(arguments: list[str]) -> None:
    parser = Parser("storage-classes", __doc__, repeat=1)
    parser.add_argument("--no-losses", action="store_true", help="every request gets a response")
    settings = parser.parse_with_binaries(arguments)
    programs = settings.binaries or [prepare_server()]
    versions = [""] if len(programs) == 1 else [", old", ", new"]
    columns = {}
    for storage_class in CLASSES:
        for version, program in zip(versions, programs, strict=True):
            run = functools.partial(measure, settings, program, programs[-1], storage_class)
            columns[storage_class.capitalize() + version] = Column(
                plain=[run(seed, is_throttled=False) for seed in range(settings.repeat)],
                throttled=[run(seed, is_throttled=True) for seed in range(settings.repeat)],
            )
    cells = [dict(column.cells()) for column in columns.values()]
    rows = [[label, *(each[label] for each in cells)] for label in cells[0]]
    if len(programs) == 2:
        counts = [column.requests_count for column in columns.values()]
        ratios = [f"{count / counts[index - index % 2]:.2f}" for index, count in enumerate(counts)]
        rows.append(["Requests ÷ old", *ratios])
    print_table(["1,000 appends per second", *columns], rows)


def measure(
    settings: Settings,
    program: pathlib.Path,
    generator: pathlib.Path,
    storage_class: str,
    seed: int,
    is_throttled: bool,
) -> Run:
    """Runs the load of the binary `generator` against a new server of the binary `program`."""
    seconds = max(2, RUN_SECONDS * settings.scale)
    zones = ",".join(f"s3://{zone}/{zone}" for zone in ZONES)
    flags = ["--tier", Bucket.URL, "--tier-express", zones, "--storage-class", storage_class, *settings.serve_options]
    buckets = FaultyBuckets(storage_class, is_throttled, not settings.no_losses, seed)
    with Bucket().endpoint() as s3:
        s3.intercept = buckets.intercept
        with new_server(settings.dir, *flags, program=program, environment=s3.environment) as server:
            # The first append starts the class shard, which is not part of the measurement.
            basin = raw_http.Account(server.target).create_basin()
            assert basin.create_stream().append("first").status == 200
            s3.requests.clear()
            buckets.start_run(seconds)
            result = append(generator, server.target, seconds)
            requests_count = len(s3.requests)
    if buckets.has_pending_faults:
        sys.exit(f"error: the run of {storage_class} ended before all its faults had occurred; raise --scale")
    latency = result["latency"]
    return Run(
        p50_ms=latency["p50_us"] / 1000,
        p99_ms=latency["p99_us"] / 1000,
        slowest_ms=latency["max_us"] / 1000,
        failures_count=result["failures"],
        requests_count=requests_count,
        lost_count=sum(faults.counts["lost"] for faults in buckets.faults.values()),
    )


def append(generator: pathlib.Path, endpoint: str, seconds: float) -> dict:
    """Runs `millrace bench`, and returns the results of its one repetition, also if appends have failed."""
    options = ["--no-baselines", "--repeat", "1", "--duration", f"{round(1000 * seconds)}ms", "--endpoint", endpoint]
    with tempfile.NamedTemporaryFile(suffix=".json") as report:
        command = [str(generator), "bench", *LOAD, *options, "--json", report.name]
        process = subprocess.run(command, capture_output=True, text=True, check=False)
        text = pathlib.Path(report.name).read_text()
    result = json.loads(text)["rows"][0]["repetitions"][0] if text else {}
    if not result.get("latency"):
        sys.exit(f"error: `millrace bench` measured no append\n{process.stdout}{process.stderr}")
    return result


def first_key(request: Request) -> str:
    """Returns the key of a request. A deletion has its keys in its body."""
    listed = re.search(rb"<Key>(.*?)</Key>", request.body) if request.operation == "DELETE" else None
    return listed[1].decode() if listed else request.key


def is_commit(request: Request) -> bool:
    """Returns True for the PUT of a journal's slot, for which appends wait."""
    return request.operation == "PUT" and bool(re.search(r"/journal/[^/]+/[0-9a-f]{8}-[0-9a-f]{16}$", request.key))
