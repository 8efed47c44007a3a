"""Chaos test: kills, pauses, restarts and partitions nodes while clients append.

All rounds use the same three data directories. In each round, clients write through all nodes while one node is
disrupted. Then the invariants of the crash test are checked for every stream through every node: no acknowledged record
is lost, duplicated, reordered or renumbered, and no rejected record is stored. The test prints the longest time that a
client of a healthy node had to wait.

The seed determines the actions and their timing, but not the interleaving of processes.
"""

import random
import threading
import time

import pytest

from harness.crash import crash, stream_oracle, writers
from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster, RetryingBasin

ARGUMENTS = [
    "--shards",
    "1",
    "--workers",
    "1",
    "--segment-bytes",
    "16MiB",
    "--cache-bytes-max",
    "16MiB",
    "--log-bytes-max",
    "1GiB",
]
DISRUPTIONS = ["kill", "cut", "slow", "stall", "pause", "kill", "stop"]
# The MILLRACE_FAULTS specification for each disruption that needs fault injection.
FAULTS = {"cut": "peers:cut", "slow": "sync:slow=8", "stall": "sync:slow=3000"}


def test_acknowledged_records_survive_node_faults(tmp_path, driver, seed, rounds):
    run_rounds(Cluster(tmp_path, driver, ARGUMENTS), seed, DISRUPTIONS, rounds(default=2, full=len(DISRUPTIONS)))


@pytest.mark.full
def test_acknowledged_express_records_survive_node_faults(tmp_path, driver, seed, rounds):
    zones = ",".join(f"file:{tmp_path}/zone-{number}" for number in range(3))
    buckets = ["--tier", f"file:{tmp_path}/tier", "--tier-express", zones, "--tier-flush", "1s"]
    cluster = Cluster(tmp_path, driver, [*ARGUMENTS, *buckets, "--storage-class", "express"])
    run_rounds(cluster, seed, ["kill", "pause", "stop"], rounds(default=4, full=4))


def run_rounds(cluster, seed, disruptions, rounds):
    """Applies the disruptions in turn, one per round."""
    for node in cluster.nodes:
        node.faults = {name: cluster.fault(node, fault) for name, fault in FAULTS.items() if name in disruptions}
    run = Run(cluster, random.Random(seed))
    with cluster:
        run.create()
        for number in range(rounds):
            print(f"round {number}: {run.round(number, disruptions[number % len(disruptions)])}")
    print(f"{run.acked} batches acknowledged, {run.verified} records verified, longest gap {run.longest_gap:.2f} s")


class Run(crash.Run):
    def __init__(self, cluster, rng):
        super().__init__(cluster.nodes[0], rng, trim_seconds_max=10)
        self.cluster = cluster
        self.longest_gap = 0.0

    def create(self):
        super().create(raw_http.Basin(self.server.target, self.basin_name))

    def round(self, number, disruption):
        """Applies one disruption to a random node and verifies the streams. Returns a summary line."""
        rng, nodes = self.rng, self.cluster.nodes
        victim = rng.choice(nodes)
        stop, client_sets = threading.Event(), []
        for at, node in enumerate(nodes):
            # Clients that track sequence numbers or trim must be unique, so they run on only one node.
            clients = self.make_clients(raw_http.Basin(node.target, self.basin_name), f"{number}.{at}", stop)
            client_sets.append(
                [
                    worker
                    for worker in clients
                    if at == number % len(nodes) or isinstance(worker, (writers.Unary, writers.Session))
                ]
            )
        unaffected = [clients for node, clients in zip(nodes, client_sets) if node is not victim]
        gap_monitor = GapMonitor([worker for worker in sum(unaffected, []) if isinstance(worker, writers.Unary)])
        for worker in sum(client_sets, []):
            worker.start()
        gap_monitor.start()
        time.sleep(0.3 + rng.random())
        self.disrupt(victim, disruption)
        time.sleep(1.5 + rng.random())
        gap_monitor.stop()
        stop.set()
        for worker in sum(client_sets, []):
            worker.join(70)
            if worker.is_alive():
                raise RuntimeError(f"{worker.name} hangs")
            if worker.problem:
                raise worker.problem
        exited = [
            node.data.name
            for node in nodes
            if not node.alive() and (node is not victim or disruption not in ("kill", "stop"))
        ]
        if exited:
            raise stream_oracle.Violation(f"{exited} exited unexpectedly after {disruption} of {victim.data.name}")
        if not victim.alive():
            victim.spawn()
        self.cluster.wait()
        records = [self.verify(RetryingBasin(node.target, self.basin_name)) for node in nodes]
        acked = sum(worker.acked for worker in sum(client_sets, []))
        self.acked += acked
        self.verified += sum(records)
        self.longest_gap = max(self.longest_gap, gap_monitor.longest)
        return (
            f"{disruption} {victim.data.name}, {acked} batches acked, "
            f"longest gap {gap_monitor.longest:.2f} s, {records[0]} records verified"
        )

    def disrupt(self, victim, disruption):
        if disruption == "kill":
            victim.kill_running()
        elif disruption == "pause":
            self.cluster.pause(victim, 2 + 2 * self.rng.random())
        elif disruption in FAULTS:
            fault = victim.faults[disruption]
            fault.touch()
            time.sleep(2 + 2 * self.rng.random())
            fault.unlink()
        elif victim.terminate() != 0:
            raise stream_oracle.Violation(f"{victim.data.name} exited with an error after SIGTERM")

    def read_everything(self, stream, tail):
        return retry(lambda: super(Run, self).read_everything(stream, tail), crash.Unreadable)


def retry(action, problem, seconds=10):
    deadline = time.monotonic() + seconds
    while True:
        try:
            return action()
        except problem:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.05)


class GapMonitor(threading.Thread):
    """Measures the longest interval in which an active client receives no acknowledgement."""

    def __init__(self, workers):
        super().__init__(daemon=True)
        self.workers = workers
        self.stopped = threading.Event()
        self.longest = 0.0

    def run(self):
        started_at = time.monotonic()
        seen = [(0, started_at) for _ in self.workers]
        while not self.stopped.wait(0.005):
            now = time.monotonic()
            for at, worker in enumerate(self.workers):
                count, last = seen[at]
                self.longest = max(self.longest, now - last)
                if worker.acked > count:
                    seen[at] = (worker.acked, now)

    def stop(self):
        self.stopped.set()
        self.join()
