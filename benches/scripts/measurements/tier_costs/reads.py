"""Reads of records that are only in the tier. Each part yields table rows."""

import contextlib
import json
import random
import subprocess
import sys
import threading
import time
import uuid

from harness.protocols import raw_http
from harness.protocols.raw_subscription import create_consumer
from harness.servers.millrace_process import binary, wait_until
from measurements.common import MIB, median, quantity
from measurements.tier_costs.deployment import BASIN, LATENCY_SECONDS, WAIT_SECONDS_MAX, new_deployment, text

# With this interval, only full segments are uploaded.
RARE_FLUSH_SECONDS = 3600
CONSUMER_CACHE_MIB = 16
# A consumer is stopped once it has downloaded its backlog this often. Its result is then an extrapolation.
DOWNLOADS_MAX = 4
EVENTS_PER_BATCH = 1000
# A prime, so that a stream does not get the same batch twice in a chunk, where compression would remove it.
DISTINCT_BATCHES_COUNT = 67


def scattered_stream(settings):
    count, reader = settings.scaled(30), "users/250"
    names = [f"users/{number}" for number in range(501)]
    with new_deployment(settings, flush_seconds=RARE_FLUSH_SECONDS) as deployment:
        # Each round fills one segment.
        for _ in range(count):
            deployment.append_concurrently(names, lambda name: text(200 if name == reader else 32 << 10))
        deployment.evict()
        round_trips, downloads = [], []
        for _ in range(settings.repeat):
            deployment.restart()
            round_trips.append(read_seconds(deployment.basin.stream(reader), count) / LATENCY_SECONDS)
            downloads.append(deployment.sizes("GET"))
    yield f"{count} small records in {count} chunks: time in round trips to the bucket", median(round_trips)
    yield "Download for each of them", median([sum(sizes) / count / 1024 for sizes in downloads], "KiB")
    yield "GETs for each of them", median([len(sizes) / count for sizes in downloads])


def read_seconds(stream, count):
    """Returns the time in which a read session delivers the first `count` records."""
    started_at = time.monotonic()
    with raw_http.Session.read(stream, seq_num=0, count=count) as session:
        assert session.read_head() == 200, session.received_body()
        while count:
            flag, payload = session.read_frame()
            assert not flag & raw_http.TERMINAL, raw_http.terminal(payload)
            count -= len(raw_http.read_batch(payload)["records"])
        return time.monotonic() - started_at


def consumer_backlog(settings, caches_count):
    count = settings.scaled(2000 * caches_count)
    names = [f"users/{number}" for number in random.Random(1).choices(range(4000), k=count)]
    cache = ["--tier-cache-bytes-max", f"{CONSUMER_CACHE_MIB}MiB"]
    with new_deployment(settings, *cache, flush_seconds=RARE_FLUSH_SECONDS) as deployment:
        deployment.append_concurrently(names, lambda _: text(8 << 10))
        deployment.evict()
        deployment.restart()
        stored_bytes = deployment.stored_bytes()
        downloads_count = lambda: sum(deployment.sizes("GET")) / stored_bytes
        create_consumer(deployment.basin, "backlog", prefix="users/", start="earliest")
        with printing(deployment, "subscribe", BASIN, "--consumer", "backlog") as output:
            is_over = lambda: output.has_lines(count) or (output.lines_count and downloads_count() > DOWNLOADS_MAX)
            wait_until(is_over, "the consumer has its backlog", WAIT_SECONDS_MAX, 0.25)
            share = output.lines_count / count
            result = quantity(downloads_count() / share)
    note = f" (from the first {quantity(100 * share, '%')} of the records)" if share < 1 else ""
    yield f"A consumer's download ÷ its stored backlog, at {caches_count} times the cache", result + note


def bulk(settings):
    """One stream gets chunks of its own, and 16 streams share theirs."""
    batches = [[event() for _ in range(EVENTS_PER_BATCH)] for _ in range(DISTINCT_BATCHES_COUNT)]
    rounds_count = settings.scaled(256 * MIB / 16 / sum(map(len, batches[0])))
    batches = [batches[number % len(batches)] for number in range(16 * rounds_count)]
    mib = sum(len(body) for batch in batches for body in batch) / MIB
    for label, streams_count in {"one stream": 1, "16 streams": 16}.items():
        names = [f"events/{number}" for number in range(streams_count)]
        with new_deployment(settings, flush_seconds=RARE_FLUSH_SECONDS) as deployment:
            deployment.append((names[number % streams_count], batch) for number, batch in enumerate(batches))
            deployment.evict()
            stored_mib = deployment.stored_bytes() / MIB
            yield f"Size of the tier for {mib:.0f} MiB of events in {label}", quantity(stored_mib, "MiB")
            records_count = len(batches) * EVENTS_PER_BATCH // streams_count
            rates = [mib / read_in_turn(deployment, names, records_count) for _ in range(settings.repeat)]
            yield "Rate of one reader of those events", median(rates, "MiB/s")
            yield "GETs of that reader", quantity(len(deployment.sizes("GET")))


def event():
    """Returns JSON, because its compression depends on the size of the compressed unit. That of `text` does not."""
    user = random.randrange(500)
    fields = {
        "id": str(uuid.uuid4()),
        "type": random.choice(["page_viewed", "item_added", "item_removed", "order_placed"]),
        "user": {"id": str(uuid.uuid5(uuid.NAMESPACE_OID, str(user))), "email": f"user-{user}@example.com"},
        "page": f"https://shop.example.com/products/{random.randrange(2000)}",
        "duration_ms": random.randrange(5000),
    }
    return json.dumps(fields).encode()


def read_in_turn(deployment, names, records_count):
    """Returns the seconds in which `millrace read` prints one stream after the other, with cold caches."""
    deployment.restart()
    started_at = time.monotonic()
    for name in names:
        with printing(deployment, "read", f"{BASIN}/{name}") as output:
            wait_until(lambda: output.has_lines(records_count), "the read has ended", WAIT_SECONDS_MAX, 0.01)
    return time.monotonic() - started_at


@contextlib.contextmanager
def printing(deployment, *arguments):
    """Yields the output of a client command, and kills the command at the end."""
    command = [binary(), *arguments, "--endpoint", deployment.server.target]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        output = LineCounter(process)
        output.start()
        try:
            yield output
        finally:
            process.kill()
            output.join()


class LineCounter(threading.Thread):
    def __init__(self, process):
        super().__init__()
        self.process, self.lines_count = process, 0

    def run(self):
        while data := self.process.stdout.read1(MIB):
            self.lines_count += data.count(b"\n")

    def has_lines(self, count):
        """Exits if the output has ended with fewer lines."""
        if not self.is_alive() and self.lines_count < count:
            sys.exit(f"error: `millrace {self.process.args[1]}` ended after {self.lines_count} of {count} records")
        return self.lines_count >= count
