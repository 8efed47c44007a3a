"""Measures the latency of replicated appends of 1 KiB, beside the least that this machine allows.

  benches/scripts/measure latency-floor [[OLD] NEW] [OPTIONS] [-- SERVE_OPTIONS]

The floor is a minimal replicated log in C, which only forwards, writes and syncs. Millrace has three nodes with the
default settings, and the Go client's plain `Append` writes to random streams. A proxy delays the traffic between the
nodes of both. The load is an open loop, and a latency starts when the append was due. The CPU time is that of the three
servers for each append, without the proxy. Parts:
  young   the p99 at 1,000 appends per second of a cluster that is five seconds old, and again after a minute
  rates   each rate of --rates, first on the floor, while Millrace is idle, and then on Millrace

A cluster's age starts when it is healthy, and the first measurement is later if creating the streams takes longer. The
table has the real age. Before each rate, the nodes have spread their leaders and zeroed their segments. Each load has a
warm-up of a quarter of its time. Each run starts new servers. Two binaries take turns, and the table has the medians.
"""

import time
from collections.abc import Iterator

from measurements import common

from . import floor, versions
from .testbed import Testbed, new_testbed, prepare_load
from .versions import Results, Version

WORKLOAD = "spread-scheduled"
YOUNG_SECONDS = 5
YOUNG_APPENDS_PER_SECOND = 1000


def main(arguments: list[str]) -> None:
    parser = common.Parser("latency-floor", __doc__, parts=["young", "rates"], is_scalable=False)
    add = parser.add_argument
    add("--rates", type=rates, default="200,1000,4000", help="appends per second (default: %(default)s)")
    add("--round-trip-ms", type=common.positive(float), default=1, help="delay between the nodes (default: 1)")
    add("--mature-seconds", type=common.positive(float), default=60, help="second age of `young` (default: 60)")
    settings = versions.parse_arguments(parser, arguments, seconds=4)
    floor.build()
    versions.compare(settings, lambda version: dict(measure(settings, version)))


def rates(text: str) -> list[int]:
    return [common.positive(int)(word) for word in text.split(",")]


def measure(settings: common.Settings, version: Version) -> Iterator[tuple[str, float]]:
    with new_testbed(settings, version, 3, settings.round_trip_ms) as testbed:
        if "young" in settings.only:
            yield from measure_ageing(testbed).items()
        if "rates" in settings.only:
            testbed.wait_until_quiet()
            for rate in settings.rates:
                for name, value in measure_rate(testbed, rate).items():
                    yield f"{rate:,} per second: {name}", value


def measure_ageing(testbed: Testbed) -> Results:
    healthy_at = time.monotonic()

    def measure_at(age_seconds: float) -> Results:
        with testbed.load(WORKLOAD, rate=YOUNG_APPENDS_PER_SECOND) as load:
            time.sleep(max(0, healthy_at + age_seconds - time.monotonic()))
            real_age = {"age_seconds": time.monotonic() - healthy_at}
            return real_age | load.run()

    young = measure_at(YOUNG_SECONDS)
    mature = measure_at(testbed.settings.mature_seconds)
    return {
        "Young cluster: age, s": young["age_seconds"],
        "Young cluster: p99, ms": young["p99_ms"],
        "Mature cluster: p99, ms": mature["p99_ms"],
        "Young ÷ mature cluster: p99": young["p99_ms"] / mature["p99_ms"],
    }


def measure_rate(testbed: Testbed, rate: int) -> Results:
    # The previous load may have made the logs prepare further segments.
    common.wait_until_prepared(*testbed.nodes)
    least = measure_floor(testbed.settings, testbed.version, rate)
    with testbed.load(WORKLOAD, rate=rate) as load:
        found = load.run()
    return {
        "p50, ms": found["p50_ms"],
        "the floor's p50, ms": least["p50_ms"],
        "p50 beyond the floor's, ms": found["p50_ms"] - least["p50_ms"],
        "p99, ms": found["p99_ms"],
        "the floor's p99, ms": least["p99_ms"],
        "server CPU, µs": found["cpu_us"],
        "the floor's CPU, µs": least["cpu_us"],
        "server CPU ÷ the floor's": found["cpu_us"] / least["cpu_us"],
    }


def measure_floor(settings: common.Settings, version: Version, rate: int) -> Results:
    flags = {"workload": WORKLOAD, "rate": rate, "duration": f"{settings.seconds:f}s"}
    with (
        floor.new_cluster(settings.dir, settings.round_trip_ms) as cluster_flags,
        prepare_load(version.load, cluster_flags | flags) as load,
    ):
        return load.run()
