"""Measures three nodes while one client offers twice the appends that they can take.

  benches/scripts/measure overload [[OLD] NEW] [OPTIONS] [-- SERVE_OPTIONS]

All appends have 1 KiB, and use the Go client's plain `Append`. A closed loop with 4,096 appends in flight first finds
the capacity of the binary. The flood is then an open loop at twice that rate, to random streams. Parts:
  backpressure   the flood's appends wait for as long as it takes
  deadlines      each of the flood's appends has a context with a deadline of 100 ms
  background     like backpressure, but three times as long, and on new nodes with a tier in a directory. One node is
                 killed, misses the flood's warm-up, and then restarts

Results:
  offered        the calls of `Append` that the flood really made. It skips an append while 16,384 are in flight, so
                 under backpressure this rate falls to that of the acknowledgements.
  timely         the acknowledgements that arrived within the deadline, if there is one
  unwanted       the share of the stored appends whose caller got an error. It is computed from the streams' tails
  other client   a second process, which sends 100 appends per second to 100 streams of its own
  tail reader    a consumer of those 100 streams. The run ends only when it has received every record
  catch-up       the time from the restart until every replica is in sync. It is divided by the flood's time, so a
                 result above 1 means that the node caught up only after the flood
  uploads        the bytes uploaded during the flood, and the largest millrace_shard_tier_lag_seconds at its end.
                 The nodes have `--tier-flush 10s`, and a new leader adds what its predecessor may not have uploaded

In the first two parts, the nodes get one half of the CPUs and the clients the other, so that the flood cannot take the
servers' time. The last part shares all CPUs, and finds its own capacity.

Both latencies start when the append was due, so the reader keeps up if they are alike. Each run starts new servers with
the default settings, and waits until they have spread their leaders and zeroed their first segments. Each load has a
warm-up of a quarter of its time. Two binaries take turns, and the table has the medians.
"""

import concurrent.futures
import time
from collections.abc import Iterator

from harness.servers.millrace_process import wait_until
from measurements import common

from . import versions
from .testbed import Testbed, new_testbed
from .versions import Results, Version

OVERLOAD_FACTOR = 2
# The deadline of each part. The load generator takes 0 for none.
DEADLINES_MS = {"backpressure": 0, "deadlines": 100}
OTHER_APPENDS_PER_SECOND = 100
OTHER_STREAMS_COUNT = 100
BACKGROUND_TIME_FACTOR = 3
CATCH_UP_SECONDS_MAX = 180
RECORD_BYTES = 1024
# The default of a minute is longer than the flood.
TIER_FLUSH = "10s"
UPLOADED_BYTES = "millrace_shard_tier_bytes_total"
TIER_LAG_SECONDS = "millrace_shard_tier_lag_seconds"
IN_SYNC_REPLICAS = "millrace_group_in_sync_replicas"


def main(arguments: list[str]) -> None:
    parser = common.Parser("overload", __doc__, parts=[*DEADLINES_MS, "background"], is_scalable=False)
    settings = versions.parse_arguments(parser, arguments, seconds=8)
    versions.compare(settings, lambda version: dict(measure(settings, version)))


def measure(settings: common.Settings, version: Version) -> Iterator[tuple[str, float]]:
    with new_testbed(settings, version, 3) as testbed:
        testbed.wait_until_quiet()
        with testbed.separate_cpus():
            capacity = measure_capacity(testbed)
            yield "Capacity, appends per second", capacity
            for part in DEADLINES_MS:
                if part in settings.only:
                    for name, value in measure_flood(testbed, part, capacity).items():
                        yield f"{part.capitalize()}: {name}", value
    if "background" in settings.only:
        with common.new_folder(settings.dir) as folder:
            tier_options = ["--tier", f"file:{folder / 'bucket'}", "--tier-flush", TIER_FLUSH]
            with new_testbed(settings, version, 3, serve_options=tier_options) as testbed:
                testbed.wait_until_quiet()
                for name, value in measure_background(testbed, measure_capacity(testbed)).items():
                    yield f"Background: {name}", value


def measure_capacity(testbed: Testbed) -> float:
    with testbed.load("spread-4096", duration=f"{testbed.settings.seconds / 2:f}s") as load:
        return load.run()["appends_per_second"]


def measure_flood(testbed: Testbed, part: str, capacity: float) -> Results:
    rate = round(OVERLOAD_FACTOR * capacity)
    with (
        testbed.load("bystander", stream=part, streams=OTHER_STREAMS_COUNT, rate=OTHER_APPENDS_PER_SECOND) as bystander,
        testbed.load("flood", rate=rate, deadline=f"{DEADLINES_MS[part]}ms") as flood,
    ):
        flood.start()
        other = bystander.run()
        flooded = flood.results()
    return {
        "offered ÷ capacity": flooded["offered_per_second"] / capacity,
        "timely acknowledgements ÷ capacity": flooded["timely_per_second"] / capacity,
        "failed appends ÷ capacity": flooded["failed_per_second"] / capacity,
        "unwanted appends, % of those stored": flooded["unwanted_percent"],
        "the flood's own CPU, % of a core": flooded["client_cpu_percent"],
        "other client's p50, ms": other["p50_ms"],
        "other client's p99, ms": other["p99_ms"],
        "tail reader's p50, ms": other["delivery_p50_ms"],
        "tail reader's p99, ms": other["delivery_p99_ms"],
    }


def measure_background(testbed: Testbed, capacity: float) -> Results:
    seconds = BACKGROUND_TIME_FACTOR * testbed.settings.seconds
    *survivors, victim = testbed.nodes
    rate = round(OVERLOAD_FACTOR * capacity)
    with (
        testbed.load("flood", rate=rate, duration=f"{seconds:f}s") as flood,
        concurrent.futures.ThreadPoolExecutor() as executor,
    ):
        victim.kill_running()
        flood.start()
        # This is the flood's warm-up.
        time.sleep(seconds / 4)
        uploaded_before = sum(node.metric(UPLOADED_BYTES) for node in survivors)
        victim.spawn()
        catching_up = executor.submit(time_catch_up, testbed)
        time.sleep(seconds)
        metrics = testbed.read_metrics()
        flooded = flood.results()
        return {
            "acknowledgements ÷ capacity": flooded["timely_per_second"] / capacity,
            "catch-up ÷ the flood's time": catching_up.result() / seconds,
            "uploads, MiB/s": (sum(metrics.samples(UPLOADED_BYTES)) - uploaded_before) / common.MIB / seconds,
            "appended, MiB/s": flooded["timely_per_second"] * RECORD_BYTES / common.MIB,
            "tier lag at the end, s": max(metrics.samples(TIER_LAG_SECONDS)),
        }


def time_catch_up(testbed: Testbed) -> float:
    """Returns the seconds until the leaders report that all replicas are in sync."""
    start = time.monotonic()

    def is_in_sync() -> bool:
        if not all(node.healthy() for node in testbed.nodes):
            return False
        return set(testbed.read_metrics().samples(IN_SYNC_REPLICAS)) == {len(testbed.nodes)}

    wait_until(is_in_sync, "the restarted node is in sync", CATCH_UP_SECONDS_MAX, interval=0.5)
    return time.monotonic() - start
