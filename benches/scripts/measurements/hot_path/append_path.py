"""Counts the work that the servers do for each append of 1 KiB, summed over all nodes.

  benches/scripts/measure append-path [[OLD] NEW] [OPTIONS] [-- SERVE_OPTIONS]

The Go client's plain `Append` writes to random streams, on one node and on three. Parts:
  idle        no client and no stream. Only on three nodes. Its results are for each second
  lone        an open loop of 200 appends per second, so that each append is alone
  256, 4096   a closed loop with that many appends in flight

Results:
  CPU         user and system time of the server processes
  polls       task polls of the workers: the count of millrace_worker_poll_seconds
  entries     Raft entries: the count of millrace_replication_seconds with the stage "quorum"
  extents     synced writes to the logs: millrace_shard_extents_total
  frames      messages to peers: millrace_peer_sent_messages_total
  switches    voluntary context switches of all threads, including the kernel's threads for io_uring

The results include the periodic work of the nodes, which matters for a lone append. Each run starts new servers with
the default settings, and waits until they have spread their leaders and zeroed their first segments. It then measures
the parts in the order above, each after a warm-up. Two binaries take turns, and the table has the medians.

For a quick look at one row, use `--nodes 3 --only 256 --repeat 1`.
"""

import collections
from collections.abc import Iterator

from measurements import common

from . import versions
from .testbed import Testbed, new_testbed
from .versions import Results, Version

LONE_APPENDS_PER_SECOND = 200
# The title of each part, and its workload in competitors/load.
PARTS = {
    "idle": ("idle", "idle"),
    "lone": ("lone append", "spread-scheduled"),
    "256": ("256 in flight", "spread"),
    "4096": ("4,096 in flight", "spread-4096"),
}
# The start of the lines in /metrics whose sum is each count.
COUNTERS = {
    "task polls": "millrace_worker_poll_seconds_count",
    "Raft entries": 'millrace_replication_seconds_count{stage="quorum"',
    "synced extents": "millrace_shard_extents_total",
    "peer frames": "millrace_peer_sent_messages_total",
}
CLUSTER_COUNTERS = {"Raft entries", "peer frames"}
TOPOLOGIES = {1: "One node", 3: "Three nodes"}


def main(arguments: list[str]) -> None:
    parser = common.Parser("append-path", __doc__, parts=PARTS, is_scalable=False)
    parser.add_argument("--nodes", type=int, choices=TOPOLOGIES, help="measure only this topology")
    settings = versions.parse_arguments(parser, arguments, seconds=4)
    if settings.nodes == 1 and not selected_parts(settings, 1):
        parser.error("the part `idle` needs three nodes")
    versions.compare(settings, lambda version: dict(measure(settings, version)))


def selected_parts(settings: common.Settings, nodes_count: int) -> list[str]:
    return [part for part in PARTS if part in settings.only and (part != "idle" or nodes_count > 1)]


def measure(settings: common.Settings, version: Version) -> Iterator[tuple[str, float]]:
    for nodes_count in [settings.nodes] if settings.nodes else TOPOLOGIES:
        parts = selected_parts(settings, nodes_count)
        if not parts:
            continue
        with new_testbed(settings, version, nodes_count) as testbed:
            testbed.wait_until_quiet()
            for part in parts:
                title, workload = PARTS[part]
                for name, value in measure_workload(testbed, workload).items():
                    yield f"{TOPOLOGIES[nodes_count]}, {title}: {name}", value


def measure_workload(testbed: Testbed, workload: str) -> Results:
    with testbed.load(workload, rate=LONE_APPENDS_PER_SECOND) as load:
        counts_before = read_counters(testbed)
        switches_before = read_switches(testbed)
        found = load.run()
    # A thread that has ended is left out.
    switches = read_switches(testbed) - switches_before
    counts = {name: count - counts_before[name] for name, count in read_counters(testbed).items()}
    counts["context switches"] = switches.total()
    if workload == "idle":
        rates = {f"{name} per second": count / testbed.settings.seconds for name, count in counts.items()}
        return {"server CPU, µs per second": found["cpu_us_per_second"]} | rates
    return {
        "appends per second": found["appends_per_second"],
        "p50, ms": found["p50_ms"],
        "server CPU, µs": found["cpu_us"],
        "client CPU, µs": found["client_cpu_us"],
    } | {name: count / found["appends"] for name, count in counts.items()}


def read_counters(testbed: Testbed) -> Results:
    metrics = testbed.read_metrics()
    names = [name for name in COUNTERS if len(testbed.nodes) > 1 or name not in CLUSTER_COUNTERS]
    return {name: sum(metrics.samples(COUNTERS[name])) for name in names}


def read_switches(testbed: Testbed) -> collections.Counter[object]:
    switches: collections.Counter[object] = collections.Counter()
    for node in testbed.nodes:
        switches.update(common.switches_by_thread(node))
    return switches
