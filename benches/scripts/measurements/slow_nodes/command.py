"""Measures how three nodes react when one of them is slow, and that they keep their leaders when all or none are.

  benches/scripts/measure slow-nodes [[OLD] NEW] [OPTIONS] [-- SERVE_OPTIONS]

Each part starts new nodes with the default settings in three zones. The Go client sends 150 appends of 1 KiB per second
to 1,000 streams. An append is slow if it fails, or takes over 50 ms from the time at which it was due. Parts:
  control                         no fault, for --seconds
  link                            all links between one node and the others take 30 ms more each way, for --seconds
  cpu                             one node is stopped for 100 of every 150 ms, as by a CPU quota
  disk                            the syncs of one node take 100 ms more. There are only 12 appends per second, and the
                                  time runs until a tailing reader has the record
  all-links, all-cpus, all-disks  the same on all nodes, for --shared-seconds. The nodes are stopped at different times
  calm                            no fault, for --calm-seconds. Run a build beside it to measure a noisy machine

The links pass through a relay, and the slow disks are a preloaded library that also turns io_uring off. Both cost time
even without a fault. Each part therefore has its own control, which is the load of the 15 s before the fault.

Results:
  before         the share of slow appends or deliveries in the control
  after N s      their share from that time until the end of the fault, less the share in the control
  under 2 %      the time after which that difference stays under 2 % in every window of 5 s
  named          the time until `millrace cluster status --json` has the right `latency.node` and `latency.cause`. It is
                 polled twice a second for up to 30 s. With a fault on all nodes, it must name no single node
  leader moves   the new Raft terms of all groups after the first minute, or after the first fifth of a shorter part
  found slow     the times that a node has judged itself slow in the same period. Without any, the moves are elections
                 and the returns that follow them
  CPU            the time of all nodes for each append, in the same period

The last sentence of the status about latency follows the table.
"""

import contextlib
import dataclasses
import json
import pathlib
import subprocess
import time
from collections.abc import Iterator
from typing import Any

from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import Millrace
from measurements import common
from measurements.competitors import systems
from measurements.hot_path.testbed import prepare_load

from . import faults
from .timeline import Timeline

SLOW_MS = 50
CONTROL_SECONDS_MAX = 15
SETTLING_SECONDS_MAX = 60
NAMING_SECONDS_MAX = 30
POLL_SECONDS = 0.5
REPORTED_SECONDS = (3, 5, 10, 15)
HEADINGS = [
    "Part",
    "Slow before",
    *(f"After {seconds} s" for seconds in REPORTED_SECONDS),
    "Under 2 %",
    "Named",
    "Leader moves",
    "Found slow",
    "CPU per append",
]


@dataclasses.dataclass(frozen=True)
class Part:
    # The setting with the duration.
    duration: str
    fault: faults.Fault = faults.no_fault
    # The cause that the status must name.
    cause: str | None = None
    slow_nodes_count: int = 0
    workload: str = "late-appends"
    appends_per_second: int = 150


PARTS = {
    "control": Part("seconds"),
    "link": Part("seconds", faults.slow_links, "link", 1),
    "cpu": Part("seconds", faults.slow_cpus, "cpu", 1),
    "disk": Part("seconds", faults.slow_disks, "disk", 1, "late-deliveries", 12),
    "all-links": Part("shared_seconds", faults.slow_links, "link", 3),
    "all-cpus": Part("shared_seconds", faults.slow_cpus, "cpu", 3),
    "all-disks": Part("shared_seconds", faults.slow_disks, "disk", 3, "late-deliveries", 12),
    "calm": Part("calm_seconds"),
}


@dataclasses.dataclass(frozen=True)
class Observations:
    """What the nodes have reported during a fault."""

    naming_seconds: float | None
    leader_moves_count: int
    verdicts_count: int
    cpu_us_per_append: float
    sentence: str


def main(arguments: list[str]) -> None:
    settings = parse_arguments(arguments)
    systems.build_load(systems.LOAD)
    for program in settings.binaries or [common.prepare_server()]:
        report(settings, program)


def parse_arguments(arguments: list[str]) -> common.Settings:
    parser = common.Parser("slow-nodes", __doc__, repeat=None, parts=PARTS, is_scalable=False)
    add, seconds = parser.add_argument, common.positive(float)
    add("--seconds", type=seconds, default=60, help="time of a fault on one node (default: 60)")
    add("--shared-seconds", type=seconds, default=300, help="time of a fault on all nodes (default: 300)")
    add("--calm-seconds", type=seconds, default=1800, help="time of the part calm (default: 1800)")
    add("--streams", type=common.positive(int), default=1000, help="number of streams (default: 1000)")
    return parser.parse_with_binaries(arguments)


def report(settings: common.Settings, program: pathlib.Path) -> None:
    sentences = []

    def rows() -> Iterator[list[str]]:
        for name in settings.only:
            timeline, observations = measure(settings, program, PARTS[name])
            sentences.append(f"- {name}: {observations.sentence}")
            yield [name, *describe(PARTS[name], timeline, observations)]

    print(f"{program}\n")
    common.print_table(HEADINGS, rows())
    print(*sentences, "", sep="\n", flush=True)


def measure(settings: common.Settings, program: pathlib.Path, part: Part) -> tuple[Timeline, Observations]:
    seconds = getattr(settings, part.duration)
    control_seconds = min(CONTROL_SECONDS_MAX, seconds)
    with contextlib.ExitStack() as stack:
        cluster = new_cluster(stack.enter_context(common.new_folder(settings.dir)), program, settings.serve_options)
        inject = stack.enter_context(part.fault(cluster))
        stack.enter_context(cluster)
        common.wait_until_leaders_are_spread(*cluster.nodes)
        flags = {
            "client": "grpc",
            "workload": part.workload,
            "addresses": ",".join(f"{node.host}:{node.port}" for node in cluster.nodes),
            "stream": "user",
            "streams": settings.streams,
            "rate": part.appends_per_second,
            "deadline": f"{SLOW_MS}ms",
            "duration": f"{control_seconds + seconds:f}s",
        }
        load = stack.enter_context(prepare_load(systems.LOAD, flags))
        common.wait_until_prepared(*cluster.nodes)
        slow_nodes = cluster.nodes[len(cluster.nodes) - part.slow_nodes_count :]
        observer = Observer(cluster, part, slow_nodes)
        load.start()
        time.sleep(control_seconds)
        with inject(slow_nodes):
            observations = observer.observe(seconds)
            slow_times = sorted(due - control_seconds for due in load.results().values())
    return Timeline(slow_times, part.appends_per_second, -control_seconds, seconds), observations


def new_cluster(folder: pathlib.Path, program: pathlib.Path, serve_options: list[str]) -> Cluster:
    cluster = Cluster(folder, arguments=serve_options, zones=3)
    cluster.groups_count = 0
    for node in cluster.nodes:
        node.binary = program
    return cluster


class Observer:
    """Watches a cluster as an operator does, through its first node."""

    def __init__(self, cluster: Cluster, part: Part, slow_nodes: list[Millrace]) -> None:
        self.cluster = cluster
        self.part = part
        self.slow_id = cluster.member(slow_nodes[0])["id"] if len(slow_nodes) == 1 else None

    def observe(self, seconds: float) -> Observations:
        """Must be called when the fault starts. Returns when the load ends."""
        start = time.monotonic()
        settling_seconds = min(SETTLING_SECONDS_MAX, seconds / 5)
        naming_until = start + min(NAMING_SECONDS_MAX, seconds)
        named_at = self.await_name(min(naming_until, start + settling_seconds))
        sleep_until(start + settling_seconds)
        terms_before = self.terms(self.status())
        verdicts_before = self.verdicts_count()
        settled_at, cpu_seconds_before = time.monotonic(), self.cpu_seconds()
        named_at = named_at or self.await_name(naming_until)
        sleep_until(start + seconds)
        cpu_seconds = self.cpu_seconds() - cpu_seconds_before
        appends_count = self.part.appends_per_second * (time.monotonic() - settled_at)
        status = self.status()
        terms = self.terms(status)
        return Observations(
            naming_seconds=named_at and named_at - start,
            leader_moves_count=sum(terms[group] - terms_before[group] for group in terms.keys() & terms_before),
            verdicts_count=self.verdicts_count() - verdicts_before,
            cpu_us_per_append=1e6 * cpu_seconds / appends_count,
            sentence=(status.get("latency") or status)["summary"],
        )

    def await_name(self, deadline: float) -> float | None:
        """Returns the time at which the status has named the fault, unless that is not by the deadline."""
        while self.part.cause and (polled_at := time.monotonic()) < deadline:
            latency = self.status().get("latency") or {}
            if (latency.get("node"), latency.get("cause")) == (self.slow_id, self.part.cause):
                return time.monotonic()
            sleep_until(min(deadline, polled_at + POLL_SECONDS))
        return None

    def status(self) -> dict[str, Any]:
        node = self.cluster.nodes[0]
        command = [node.binary, "cluster", "status", "--json", "--endpoint", node.target]
        # The exit status is 1 unless the cluster is healthy.
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert result.stdout, result.stderr
        return json.loads(result.stdout)

    def verdicts_count(self) -> int:
        return sum(node.log().count("this node is slow") for node in self.cluster.nodes)

    def cpu_seconds(self) -> float:
        return sum(node.cpu_seconds() for node in self.cluster.nodes)

    @staticmethod
    def terms(status: dict[str, Any]) -> dict[int, int]:
        return {group["group"]: group["term"] for group in status["groups"] if group["term"]}


def sleep_until(end: float) -> None:
    time.sleep(max(0, end - time.monotonic()))


def describe(part: Part, timeline: Timeline, observations: Observations) -> Iterator[str]:
    """Yields the cells of a row, after its name."""
    yield f"{100 * timeline.control_share():.1f} %"
    for start in REPORTED_SECONDS:
        yield f"{100 * timeline.excess_share(start, timeline.end):.1f} %" if start < timeline.end else ""
    for seconds in (timeline.recovery_seconds(), observations.naming_seconds):
        yield "" if not part.cause else "never" if seconds is None else f"{seconds:.1f} s"
    yield str(observations.leader_moves_count)
    yield str(observations.verdicts_count)
    yield common.quantity(observations.cpu_us_per_append, "µs")
