"""The costs of uploads. Each part yields table rows."""

import itertools
import pathlib
import time
import uuid

from harness.servers.millrace_process import wait_until
from measurements.common import MIB, quantity
from measurements.tier_costs.deployment import IN_FLIGHT, WAIT_SECONDS_MAX, new_deployment, text

EXTENT_BYTES = "millrace_shard_extent_bytes_total"
LOG_MIB = 512
SEGMENT_BYTES = 16 * MIB
UPLOAD_GROUPS_COUNT = 60
CATALOG_FLUSH_SECONDS = 2


def paced(name, size, per_second):
    """Yields appends of one record on a fixed schedule."""
    started_at = time.monotonic()
    for number in itertools.count():
        time.sleep(max(0, started_at + number / per_second - time.monotonic()))
        yield name, [text(size)]


def log_share(settings):
    """A real trickle needs days to fill the log. This one writes an eighth of a segment between two flushes, so a
    version that closes a segment for each flush reaches a tenth of the log. A larger `--scale` slows it down."""
    appends = paced("trickle", min(MIB // 2, round((64 << 10) / settings.scale)), per_second=32)
    with new_deployment(settings, flush_seconds=1, log_mib=LOG_MIB) as deployment:
        deployment.append([("first", [text(100)])])
        while deployment.is_on_disk("first"):
            deployment.append(itertools.islice(appends, 8))
        share = deployment.server.metric(EXTENT_BYTES) / (LOG_MIB * MIB)
    yield "Share of the log that holds written extents at the first eviction", quantity(100 * share, "%")


def upload_reads(settings):
    """Concurrent appends share their extents, so each group's records are much closer together than lone ones."""
    label = f"Bytes read for an upload ÷ the segment, with {UPLOAD_GROUPS_COUNT} groups and concurrent appends"
    yield label, quantity(upload_read_bytes(settings, IN_FLIGHT) / SEGMENT_BYTES)
    yield "The same with lone appends", quantity(upload_read_bytes(settings, 1) / SEGMENT_BYTES)


def upload_read_bytes(settings, in_flight):
    names = [f"users/{number}" for number in range(500)]
    with new_deployment(settings, flush_seconds=3600, log_mib=256, groups_count=UPLOAD_GROUPS_COUNT) as deployment:
        before = read_counters(deployment.server)
        while deployment.server.metric(EXTENT_BYTES) <= SEGMENT_BYTES:
            deployment.append(((name, [text(200)]) for name in names), in_flight)
        wait_until(deployment.chunks, "the upload has started", WAIT_SECONDS_MAX)
        deployment.wait_until_uploaded()
        return max(end - start for start, end in zip(before, read_counters(deployment.server)))


def read_counters(server):
    """Returns two counts of the bytes read from files. The first omits io_uring, and the second the page cache."""
    counters = dict(line.split(": ") for line in pathlib.Path(f"/proc/{server.pid}/io").read_text().splitlines())
    return int(counters["rchar"]), int(counters["read_bytes"])


def catalog_bytes(settings):
    idle_count, new_count = settings.scaled(20_000), settings.scaled(10)
    new_name = lambda: f"runs/{uuid.uuid4()}"
    with new_deployment(settings, flush_seconds=CATALOG_FLUSH_SECONDS, log_mib=256) as deployment:
        deployment.append_concurrently([new_name() for _ in range(idle_count)], lambda _: text(100))
        deployment.wait_until_quiet(3 * CATALOG_FLUSH_SECONDS)
        # The first catalog of a process is complete. Otherwise the result would depend on the age of the last such one.
        deployment.restart()
        deployment.wait_until_quiet(3 * CATALOG_FLUSH_SECONDS)
        deployment.transfers.clear()
        for _ in range(new_count):
            deployment.append([(new_name(), [text(100)])])
            time.sleep(2 * CATALOG_FLUSH_SECONDS)
        deployment.wait_until_quiet(3 * CATALOG_FLUSH_SECONDS)
        uploaded_bytes = sum(deployment.sizes("PUT", is_chunk=False))
    yield f"Catalog bytes for {new_count} new streams beside {idle_count:,}", quantity(uploaded_bytes / 1024, "KiB")


def trickle_requests(settings):
    seconds = max(5, settings.scaled(60))
    with new_deployment(settings, flush_seconds=1, log_mib=LOG_MIB) as deployment:
        deployment.append([("trickle", [text(100)])])
        deployment.wait_until_quiet()
        deployment.transfers.clear()
        deployment.append(itertools.islice(paced("trickle", 100, per_second=4), 4 * seconds + 1))
        transfers = list(deployment.transfers)
    yield "Requests of a trickle, with a flush in each second", quantity(60 * len(transfers) / seconds, "per minute")
    puts_count = sum(each.operation == "PUT" for each in transfers)
    yield "PUTs among them", quantity(60 * puts_count / seconds, "per minute")
