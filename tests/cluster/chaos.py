#!/usr/bin/env python3
"""Kills, pauses, restarts and cuts off the nodes of a cluster while clients append through the others, and checks what must hold.

Round after round on the same three directories: clients write through all nodes; one node is killed with `kill -9`, stopped for some
seconds, or asked to stop; those who write through the others go on. Then, through every node, for every stream, what
`tests/crash/crash.py` checks after a restart: nothing that was acknowledged is lost, doubled, reordered or renumbered, and nothing that
was refused is there. The longest time for which one client at a node that was left alone had to wait is printed.

  tests/cluster/chaos.py --rounds 6 --seed 1             what CI runs
  tests/cluster/chaos.py --rounds 200 --seed $RANDOM     a night's worth

Links are cut, and disks slow, only with a program that makes faults (tests/faults), named by MILLRACE_FAULTS_BIN.

The seed fixes what is done and when; the interleaving of processes stays the machine's own.
"""

import argparse
import os
import pathlib
import random
import shutil
import sys
import tempfile
import threading
import time

TESTS = pathlib.Path(__file__).resolve().parent.parent
sys.path[:0] = [str(TESTS), str(TESTS / "crash")]

import crash  # noqa: E402
import ledger  # noqa: E402
import raw_http  # noqa: E402
import writers  # noqa: E402
from millrace_cluster import Cluster  # noqa: E402

ARGUMENTS = ["--shards", "1", "--fronts", "1", "--segment-bytes", "16MiB", "--cache-bytes-max", "16MiB", "--log-bytes-max", "1GiB"]
DEEDS = ["kill", "pause", "kill", "stop"]
# What they are to a program that makes faults, as long as a file exists.
FAULTS = {"cut": "peers:cut", "slow": "sync:slow=8", "stall": "sync:slow=3000"}


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--driver", default="auto")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--deeds", nargs="+", default=[], help="only these, by turns: kill, cut, slow, stall, pause, stop")
    parser.add_argument("--storage-class", choices=["standard", "express"], help="of all streams, with directories for buckets")
    parser.add_argument("--keep", action="store_true", help="keep the directories of a run that passed")
    options = parser.parse_args()

    folder = pathlib.Path(tempfile.mkdtemp(prefix="millrace-cluster-"))
    zones = ",".join(f"file:{folder}/zone-{n}" for n in range(3))
    buckets = ["--tier", f"file:{folder}/tier", "--tier-express", zones, "--tier-flush-secs", "1", "--storage-class", options.storage_class]
    run = Run(Cluster(folder, options.driver, ARGUMENTS + (buckets if options.storage_class else []), options.nodes), random.Random(options.seed))
    if os.environ.get("MILLRACE_FAULTS_BIN"):
        DEEDS[1:1] = FAULTS
        for node in run.cluster.nodes:
            node.faults = {deed: run.cluster.fault(node, fault) for deed, fault in FAULTS.items()}
    if unknown := set(options.deeds) - set(DEEDS):
        parser.error(f"cannot do {unknown}: there are {set(DEEDS)}")
    DEEDS[:] = options.deeds or DEEDS
    passed = failed = 0
    with run.cluster:
        try:
            run.create()
            for number in range(options.rounds):
                print(f"round {number}: {run.round(number)}", flush=True)
                passed += 1
        except Exception as problem:  # whatever it is: its evidence stays
            failed += 1
            print(f"after {passed} rounds of seed {options.seed}: {type(problem).__name__}: {problem}\ndata: {folder}", flush=True)
            for node in run.cluster.nodes:
                print(f"{node.data.name} ends:\n{node.log_end(2500)}", flush=True)
    if not failed and not options.keep:
        shutil.rmtree(folder, ignore_errors=True)
    print(f"{run.acked} batches acknowledged, {run.verified} records verified, longest gap {run.longest_gap:.2f} s")
    print(f"{passed} passed, {failed} failed")
    return 1 if failed else 0


class Run(crash.Run):
    def __init__(self, cluster, rng):
        super().__init__(cluster.nodes[0], rng, trim_seconds_max=10)
        self.cluster = cluster
        self.longest_gap = 0.0

    def create(self):
        super().create(raw_http.Basin(self.server.target, self.basin_name))

    def round(self, number):
        """One deed to one node. Returns a line about it."""
        rng, nodes = self.rng, self.cluster.nodes
        victim, deed = rng.choice(nodes), DEEDS[number % len(DEEDS)]
        stop, crews = threading.Event(), []
        for at, node in enumerate(nodes):
            # Whoever counts numbers, and whoever trims, must be alone with that.
            crew = self.crew(raw_http.Basin(node.target, self.basin_name), f"{number}.{at}", stop)
            crews.append([worker for worker in crew if at == number % len(nodes) or isinstance(worker, (writers.Unary, writers.Session))])
        untouched = [crew for node, crew in zip(nodes, crews) if node is not victim]
        clock = Clock([worker for worker in sum(untouched, []) if isinstance(worker, writers.Unary)])
        for worker in sum(crews, []):
            worker.start()
        clock.start()
        time.sleep(0.3 + rng.random())
        self.disturb(victim, deed)
        time.sleep(1.5 + rng.random())
        clock.stop()
        stop.set()
        for worker in sum(crews, []):
            worker.join(70)
            if worker.is_alive():
                raise RuntimeError(f"{worker.name} hangs")
            if worker.problem:
                raise worker.problem
        ended = [node.data.name for node in nodes if not node.alive() and (node is not victim or deed not in ("kill", "stop"))]
        if ended:
            raise ledger.Violation(f"{ended} ended by themselves after {deed} of {victim.data.name}")
        if not victim.alive():
            victim.spawn()
        self.cluster.wait()
        records = [self.verify(Patient(node.target, self.basin_name)) for node in nodes]
        acked = sum(worker.acked for worker in sum(crews, []))
        self.acked += acked
        self.verified += sum(records)
        self.longest_gap = max(self.longest_gap, clock.longest)
        return f"{deed} {victim.data.name}, {acked} batches acked, longest gap {clock.longest:.2f} s, {records[0]} records verified"

    def disturb(self, victim, deed):
        if deed == "kill":
            victim.kill_running()
        elif deed == "pause":
            self.cluster.pause(victim, 2 + 2 * self.rng.random())
        elif deed in FAULTS:
            fault = victim.faults[deed]
            fault.touch()
            time.sleep(2 + 2 * self.rng.random())
            fault.unlink()
        elif victim.terminate() != 0:
            raise ledger.Violation(f"{victim.data.name} ends badly after SIGTERM")


    def read_everything(self, stream, tail):
        return patiently(lambda: super(Run, self).read_everything(stream, tail), crash.Unreadable)


class Patient(raw_http.Basin):
    """Asks again while nobody leads, as clients do: three nodes on one disk may take a stall of it for the end of another at any time."""

    def send(self, *arguments, **options):
        def ask():
            answer = super(Patient, self).send(*arguments, **options)
            if answer.status in (502, 503):
                raise TimeoutError(answer)
            return answer

        return patiently(ask, TimeoutError)


def patiently(what, problem, seconds=10):
    deadline = time.monotonic() + seconds
    while True:
        try:
            return what()
        except problem:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.05)


class Clock(threading.Thread):
    """Sees the longest time in which one client gets nothing acknowledged, though it tries."""

    def __init__(self, workers):
        super().__init__(daemon=True)
        self.workers = workers
        self.over = threading.Event()
        self.longest = 0.0

    def run(self):
        begun = time.monotonic()
        seen = [(0, begun) for _ in self.workers]
        while not self.over.wait(0.005):
            now = time.monotonic()
            for at, worker in enumerate(self.workers):
                count, last = seen[at]
                self.longest = max(self.longest, now - last)
                if worker.acked > count:
                    seen[at] = (worker.acked, now)

    def stop(self):
        self.over.set()
        self.join()


if __name__ == "__main__":
    sys.exit(main())
