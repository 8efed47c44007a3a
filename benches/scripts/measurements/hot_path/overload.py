"""Measures three nodes while one client offers twice the appends that they can take.

  benches/scripts/measure overload [[OLD] NEW] [OPTIONS] [-- SERVE_OPTIONS]

All appends have 1 KiB, and use the Go client's plain `Append`. A closed loop with 4,096 appends in flight first finds
the capacity of the binary. The flood is then an open loop at twice that rate, to random streams. Parts:
  backpressure   the flood's appends wait for as long as it takes
  deadlines      each of the flood's appends has a context with a deadline of 100 ms

Results:
  offered        the calls of `Append` that the flood really made. It skips an append while 16,384 are in flight, so
                 under backpressure this rate falls to that of the acknowledgements. It also shares the servers' CPUs
  timely         the acknowledgements that arrived within the deadline, if there is one
  unwanted       the share of the stored appends whose caller got an error. It is computed from the streams' tails
  other client   a second process, which sends 100 appends per second to 100 streams of its own
  tail reader    a consumer of those 100 streams. The run ends only when it has received every record

Both latencies start when the append was due, so the reader keeps up if they are alike. Each run starts new servers with
the default settings, and waits until they have spread their leaders and zeroed their first segments. Each load has a
warm-up of a quarter of its time. Two binaries take turns, and the table has the medians.
"""

from collections.abc import Iterator

from measurements import common

from . import versions
from .testbed import Testbed, new_testbed
from .versions import Results, Version

OVERLOAD_FACTOR = 2
# The deadline of each part. The load generator takes 0 for none.
DEADLINES_MS = {"backpressure": 0, "deadlines": 100}
OTHER_APPENDS_PER_SECOND = 100
OTHER_STREAMS_COUNT = 100


def main(arguments: list[str]) -> None:
    parser = common.Parser("overload", __doc__, parts=DEADLINES_MS, is_scalable=False)
    settings = versions.parse_arguments(parser, arguments, seconds=8)
    versions.compare(settings, lambda version: dict(measure(settings, version)))


def measure(settings: common.Settings, version: Version) -> Iterator[tuple[str, float]]:
    with new_testbed(settings, version, 3) as testbed:
        testbed.wait_until_quiet()
        capacity = measure_capacity(testbed)
        yield "Capacity, appends per second", capacity
        for part in DEADLINES_MS:
            if part in settings.only:
                for name, value in measure_flood(testbed, part, capacity).items():
                    yield f"{part.capitalize()}: {name}", value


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
