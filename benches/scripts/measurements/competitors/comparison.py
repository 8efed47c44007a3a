"""Runs the workloads on the systems of one setup, which take turns."""

import collections
import contextlib
import os
import pathlib
import re
import subprocess
import sys
import time
import typing

from harness.servers.millrace_process import wait_until
from measurements.common import new_folder, quantity
from measurements.competitors import systems


class Setup(typing.NamedTuple):
    nodes_count: int
    is_delayed: bool
    # Lists of the workloads of load/. All repetitions of one list precede the next.
    phases: list


SCHEDULED = ["scheduled-200", "scheduled-1000"]
SPREAD = ["spread", "spread-4096"]
# Catch-up reads and failovers come last, because they restart a node.
SETUPS = {
    "single": Setup(
        1,
        False,
        [["sequential", "scheduled-1000", "writers"], [*SPREAD, "consumer", "fan-out"], ["bulk"], ["catch-up"]],
    ),
    "cluster": Setup(3, False, [["sequential", *SCHEDULED, "writers"], [*SPREAD, "consumer"], ["failover"]]),
    "zones": Setup(3, True, [SCHEDULED, ["consumer-200"]]),
}
WORKLOADS = ["memory", *dict.fromkeys(each for setup in SETUPS.values() for phase in setup.phases for each in phase)]
NEEDS_NEW_STREAMS = {"bulk", "catch-up", "consumer", "consumer-200", "fan-out"}
# Every system runs these once before they are measured, so that its files and buffers have grown.
NEEDS_WARM_UP = {"bulk"}
# A JVM also runs these, because they use code that the first warm-up has not compiled.
NEEDS_COMPILATION = {"spread", "consumer", "consumer-200", "fan-out"}


class Column:
    """A system with one of its clients."""

    def __init__(self, system, network, name, settings):
        self.system = system
        self.network = network
        self.name = name
        self.settings = settings
        self.client = system.clients[name]
        self.stream = f"appends-{self.client}"
        # The leader comes first.
        self.nodes = system.nodes

    def supports(self, workload):
        return not (self.client == "s2" and workload.startswith("consumer"))

    def warm_up(self):
        seconds = self.settings.seconds + self.system.compilation_seconds
        self.load("writers", self.stream, seconds)
        self.load("sequential", self.stream, seconds)

    def measure(self, workload, repetition):
        """Returns the results of one workload by name."""
        needs_compilation = workload in NEEDS_COMPILATION and self.system.compilation_seconds
        if repetition == 0 and (workload in NEEDS_WARM_UP or needs_compilation):
            self.measure(workload, "warmup")
        wait_for_quiet_disk()
        if len(self.nodes) > 1:
            leader = wait_until(lambda: self.system.leader(self.client, self.stream), f"{self.name} has a leader")
            self.nodes = sorted(self.nodes, key=lambda node: node is not leader)
        stream = self.stream_for(workload, repetition)
        if workload == "catch-up":
            self.load("interleave", stream)
            self.system.evict_caches()
        if workload != "failover":
            return self.load(workload, stream)
        try:
            return self.load(workload, stream, victim=leader.pid)
        finally:
            leader.kill()
            leader.spawn()
            self.system.wait()

    def stream_for(self, workload, repetition):
        if workload in NEEDS_NEW_STREAMS:
            return f"{workload}-{self.client}-{repetition}"
        return f"spread-{self.client}" if workload in SPREAD else self.stream

    def measure_memory(self):
        """Returns the memory of the largest node before and after a fixed load. The system must be new."""
        largest_mib = lambda: max(resident_mib(node.pid) for node in self.nodes)
        startup_mib = largest_mib()
        self.load("populate", "populated")
        return {"startup_mib": startup_mib, "populated_mib": largest_mib()}

    def load(self, workload, stream, seconds=None, victim=0):
        watched = [self.network.proxy] if self.network.proxy else self.nodes
        flags = {
            "client": self.client,
            "addresses": ",".join(self.system.address(node, self.client) for node in self.nodes),
            "workload": workload,
            "stream": stream,
            "duration": f"{seconds or self.settings.seconds:f}s",
            "kill": victim,
            "watch": ",".join(str(each.pid) for each in watched),
        }
        return run_load(*(f"-{name}={value}" for name, value in flags.items()))


class LoadError(Exception):
    """The load generator has failed."""


# The errors of a load, and those with which the harness reports a server that has failed.
FAILURES = (LoadError, OSError, AssertionError, RuntimeError)


def run_load(*arguments, program=systems.LOAD):
    result = subprocess.run([program, *arguments], capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise LoadError(result.stderr.strip()[-300:])
    return parse_results(result.stdout)


def parse_results(text):
    return {name: float(value) for name, value in map(str.split, text.splitlines())}


class Comparison:
    """The measurements of all systems in one setup."""

    def __init__(self, name, settings):
        self.name = name
        self.setup = SETUPS[name]
        self.settings = settings
        selected = [systems.SYSTEMS[key] for key in settings.systems]
        self.kinds = [kind for kind in selected if kind.has_quorum or self.setup.nodes_count == 1]
        # The values of each column, by "WORKLOAD.RESULT".
        self.samples = collections.defaultdict(lambda: collections.defaultdict(list))
        self.failures = []

    def run(self):
        if "memory" in self.settings.only and not self.setup.is_delayed:
            self.measure_memory()
        phases = [[each for each in phase if each in self.settings.only] for phase in self.setup.phases]
        if any(phases):
            self.measure_phases(phases)

    def measure_memory(self):
        for kind in self.kinds:
            for name in kind.clients:
                with self.start(kind) as columns:
                    self.record("memory", name, columns[name].measure_memory)

    def measure_phases(self, phases):
        with contextlib.ExitStack() as running:
            columns = [each for kind in self.kinds for each in running.enter_context(self.start(kind)).values()]
            for column in columns:
                progress(f"{self.name}: warming up {column.name}")
                column.warm_up()
            for repetition, workload, column in schedule(phases, columns, self.settings.repeat):
                if column.supports(workload):
                    self.record(workload, column.name, lambda: column.measure(workload, repetition))

    @contextlib.contextmanager
    def start(self, kind):
        """Runs a system with new data directories, and yields its columns by name."""
        progress(f"{self.name}: starting {kind.__name__}")
        with new_folder(self.settings.dir) as folder:
            network = systems.Network(self.settings.round_trip_ms if self.setup.is_delayed else 0)
            system = kind(folder, self.setup.nodes_count, network)
            with network, system:
                yield {name: Column(system, network, name, self.settings) for name in kind.clients}

    def record(self, workload, column, measure):
        try:
            found = measure()
        except FAILURES as error:
            self.failures.append(f"{self.name}, {workload}, {column}: {error}")
            progress(self.failures[-1])
            return
        for name, value in found.items():
            self.samples[f"{workload}.{name}"][column].append(value)
        values = ", ".join(f"{name} {quantity(value)}" for name, value in sorted(found.items()))
        progress(f"{self.name}, {workload}, {column}: {values}")


def measure_proxy(round_trip_ms):
    """Returns the round trip that a program without any other work sees through the proxy."""
    network = systems.Network(round_trip_ms)
    target = systems.free_address()
    proxy = network.advertise(target)
    with network:
        return {"round_trip_ms": round_trip_ms} | run_load("round-trip", proxy, target)


def schedule(phases, columns, repeat):
    """Yields the measurements in order. The systems take turns in each workload, and the first one rotates."""
    for workloads in phases:
        for repetition in range(repeat):
            first = repetition * max(1, len(columns) // repeat) % len(columns) if columns else 0
            for workload in workloads:
                for column in columns[first:] + columns[:first]:
                    yield repetition, workload, column


def wait_for_quiet_disk():
    """Waits for up to 30 s, so that one system's writeback or preparation of files does not slow down the next."""
    written_kib = lambda: int(re.search(r"^pgpgout (\d+)", pathlib.Path("/proc/vmstat").read_text(), re.M)[1])
    os.sync()
    for _ in range(100):
        before = written_kib()
        time.sleep(0.3)
        if written_kib() - before < 1024:
            return


def resident_mib(pid):
    return int(re.search(r"VmRSS:\s+(\d+)", pathlib.Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def progress(text):
    print(text, file=sys.stderr, flush=True)
