"""Runs new seeds in every mode of the simulator, on all cores, for a given time (docs/contributors/verification.md).

Each seed is a process of its own. So a seed that aborts or never ends does not stop the campaign, and the command that
is reported for a violation is the one that ran.
"""

import argparse
import concurrent.futures
import dataclasses
import itertools
import os
import re
import shlex
import subprocess
import threading
import time

from .runner import Failure, counts

MODES = [
    "--minutes 5",
    "--tier --minutes 2",
    "--nodes 3 --minutes 1",
    "--nodes 5 --minutes 1",
    "--nodes 3 --tier --minutes 1",
    "--multi-shard --minutes 1",
    "--multi-shard --tier --minutes 1",
    "--swarm --minutes 2",
    "--swarm --tier --minutes 3",
    "--swarm --consumers --minutes 2",
    "--swarm --kafka --tier --minutes 2",
    "--operator grow --nodes 5 --minutes 1",
    "--operator scale --nodes 12 --tier --minutes 2",
    "--operator scale --nodes 12 --tier --kafka --minutes 2",
    "--operator recover --minutes 2",
    "--operator recover --tier --multi-shard --minutes 2",
    "--operator recover --kafka --tier --minutes 2",
    "--operator recover --kafka --consumers --minutes 2",
    "--operator copies --minutes 3",
    "--operator copies --nodes 3 --minutes 3",
    "--operator copies --nodes 5 --multi-shard --writers --minutes 3",
    "--operator backups --minutes 1",
    "--operator backups --tier --minutes 1",
    "--operator drives --minutes 2",
    "--operator drives --nodes 5 --tier --minutes 2",
    "--operator drives --nodes 7 --kafka --minutes 2",
    "--upgrade --nodes 3 --tier --minutes 1",
    "--upgrade --swarm --minutes 2",
    "--upgrade --operator recover --tier --multi-shard --minutes 2",
    "--upgrade --operator copies --minutes 2",
    "--upgrade --operator copies --nodes 3 --minutes 2",
    "--upgrade --operator backups --minutes 1",
    "--lasting",
    "--lasting --nodes 5",
    "--stalled-group",
    "--stalled-group --tier",
    "--slow-nodes",
    "--slow-nodes --nodes 5 --multi-shard",
    "--races --multi-shard --minutes 1",
    "--races --tier --minutes 1",
    "--damage --minutes 2",
    "--damage --tier --minutes 2",
    "--damage --nodes 3 --minutes 1",
    "--damage --nodes 3 --tier --minutes 1",
    "--restore --minutes 1",
    "--classes --minutes 1",
    "--writers --nodes 3 --tier --minutes 1",
    "--writers --operator scale --nodes 12 --minutes 2",
    "--keys --nodes 3 --tier --minutes 1",
    "--keys --swarm --upgrade --minutes 2",
    "--keys --classes --minutes 1",
    "--keys --restore --minutes 1",
    "--consumers --nodes 3 --tier --minutes 1",
    "--consumers --operator scale --nodes 12 --minutes 2",
    "--consumers --kafka --nodes 3 --minutes 1",
    "--consumers --restore --minutes 1",
    "--kafka --minutes 1",
    "--kafka --nodes 3 --minutes 1",
    "--kafka --nodes 3 --tier --minutes 1",
    "--kafka --multi-shard --minutes 1",
    "--kafka --restore --minutes 1",
]
MINUTES_DEFAULT = 20
# A mode keeps its turn until its seeds have used this much CPU time, so the cheap modes get more seeds.
TURN_CPU_SECONDS = 2
# A seed that takes longer is killed, and reported as a violation.
SEED_SECONDS_MAX = 900
# A seed is short, so the allocator need not return memory to the kernel. That saves a tenth of the CPU time.
ENVIRONMENT = os.environ | {"MIMALLOC_PURGE_DELAY": "-1"}


@dataclasses.dataclass
class Totals:
    seeds: int = 0
    simulated_seconds: int = 0
    cpu_seconds: float = 0
    violations: int = 0

    def add(self, other):
        for field in dataclasses.fields(self):
            setattr(self, field.name, getattr(self, field.name) + getattr(other, field.name))

    def table_row(self, name):
        hours = self.simulated_seconds / 3600
        return f"| {name} | {self.seeds:,} | {hours:.1f} | {self.cpu_seconds:,.0f} | {self.violations} |"


class Campaign:
    """Gives the modes their turns. Each mode runs consecutive seeds, because a seed's remainder selects variants."""

    def __init__(self, simulator, modes, first_seed):
        self.simulator = simulator
        self.lock = threading.Lock()
        self.turns = itertools.cycle(modes)
        self.seeds = {mode: itertools.count(first_seed) for mode in modes}
        self.totals = {mode: Totals() for mode in modes}
        self.violations = []
        self.stopped = threading.Event()

    def run(self, seconds, jobs):
        """Starts seeds for `seconds`, or until Ctrl-C, and waits for those that still run."""
        with concurrent.futures.ThreadPoolExecutor(jobs) as pool:
            workers = [pool.submit(self.take_turns) for _ in range(jobs)]
            try:
                concurrent.futures.wait(workers, seconds, return_when=concurrent.futures.FIRST_EXCEPTION)
            except KeyboardInterrupt:
                print("waiting for the seeds that still run")
            self.stopped.set()
        for worker in workers:
            worker.result()

    def take_turns(self):
        while not self.stopped.is_set():
            with self.lock:
                mode = next(self.turns)
            cpu_seconds = 0
            while cpu_seconds < TURN_CPU_SECONDS and not self.stopped.is_set():
                cpu_seconds += self.run_next_seed(mode)

    def run_next_seed(self, mode):
        """Runs one seed and records its result. Returns its CPU time in seconds."""
        with self.lock:
            command = [self.simulator, *mode.split(), "--seed", str(next(self.seeds[mode]))]
        result, problem = run_seed(command)
        with self.lock:
            self.totals[mode].add(result)
            if problem:
                self.violations.append(f"{shlex.join(command)}\n    {problem}")
                print(f"violation: {self.violations[-1]}")
        return result.cpu_seconds

    def report(self):
        """Returns the totals as a Markdown table, and then the command and the message of each violation."""
        lines = ["| Mode | Seeds | Simulated hours | CPU seconds | Violations |", "|---|---:|---:|---:|---:|"]
        overall = Totals()
        for mode, totals in self.totals.items():
            overall.add(totals)
            lines.append(totals.table_row(f"`{mode}`"))
        return "\n".join([*lines, overall.table_row("All"), "", *self.violations])


def run_seed(command):
    """Returns the totals of one run of the simulator, and its violation or `None`."""
    # In a process group of its own, a seed does not receive the terminal's Ctrl-C.
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, env=ENVIRONMENT, text=True, errors="replace", process_group=0, **streams) as process:
        timeout = threading.Timer(SEED_SECONDS_MAX, process.kill)
        timeout.start()
        output = process.stdout.read()
        timeout.cancel()
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    cpu_seconds = usage.ru_utime + usage.ru_stime
    simulated = re.search(r"^1 seeds?, (\d+) simulated seconds", output, re.M)
    if violation := re.search(r"INVARIANT VIOLATED\n\s*(.*)", output):
        problem = violation[1]
    elif process.returncode != 0 or not simulated:
        last_line = output.strip().rpartition("\n")[2]
        problem = f"no result after {cpu_seconds:.0f} s of CPU time, exit status {process.returncode}: {last_line}"
    else:
        problem = None
    return Totals(1, int(simulated[1]) if simulated else 0, cpu_seconds, int(problem is not None)), problem


def parse_arguments(arguments):
    parser = argparse.ArgumentParser(prog="scripts/test deep new-seeds")
    parser.add_argument("--minutes", type=float, default=MINUTES_DEFAULT, help="real time for which seeds start")
    # No mode runs a thousand seeds in a second, so a later campaign never repeats a seed.
    parser.add_argument("--first-seed", type=int, default=int(time.time()) * 1000)
    parser.add_argument("--only", metavar="TEXT", action="append", help="run the modes that contain one such text")
    options = parser.parse_args(arguments)
    options.modes = [mode for mode in MODES if any(text in mode for text in options.only or [""])]
    if not options.modes:
        parser.error(f"no mode contains `{'` or `'.join(options.only)}`; the modes are in scripts/testing/campaign.py")
    return options


def run(simulator, options):
    """Runs a campaign and prints its report. Raises `Failure` if a seed has a violation."""
    jobs = len(os.sched_getaffinity(0))
    print(f"{len(options.modes)} modes on {jobs} cores for {options.minutes:g} min, from seed {options.first_seed}")
    campaign = Campaign(simulator, options.modes, options.first_seed)
    campaign.run(options.minutes * 60, jobs)
    print(campaign.report())
    seeds_count = sum(totals.seeds for totals in campaign.totals.values())
    counts.update(passed=seeds_count - len(campaign.violations), failed=len(campaign.violations))
    if campaign.violations:
        raise Failure(f"{len(campaign.violations)} of {seeds_count} seeds have a violation; see their commands above")
