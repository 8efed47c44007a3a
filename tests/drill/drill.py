"""Injects single faults into three real nodes with a tier, and counts the lost records and the operator's work.

Each fault is one flipped bit, truncation or removal, in a fresh copy of the same deployment. See "The damage drill" in
docs/contributors/testing.md.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import itertools
import pathlib
import random
import resource
import shutil
import sys
import tempfile
import time

import report
import workload
from damage import KINDS, Kind
from deployment import Deployment
from harness.servers.millrace_process import ROOT
from trial import Outcome, Trial


def main() -> int:
    options = parse_arguments()
    queue = collections.deque(schedule(options))
    started = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        jobs = [pool.submit(run_faults, queue, options) for _ in range(min(options.jobs, len(queue)))]
        try:
            outcomes = [outcome for job in jobs for outcome in job.result()]
        finally:
            queue.clear()
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    cpu_seconds = sum(usage.ru_utime + usage.ru_stime for usage in usages)
    print(f"\n{report.table(outcomes)}\n")
    print(f"seed {options.seed}: {time.monotonic() - started:.0f} s, and {cpu_seconds:.0f} s of CPU time")
    if failed := sorted(each.number for each in outcomes if each.has_failed):
        print(f"The logs are in {options.logs}. To repeat the failed faults, use these options:")
        print(f"--seed {options.seed} --only", *failed)
    return 1 if failed else 0


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/test deep drill", description=__doc__)
    names = [kind.name for kind in KINDS]
    faults_help = f"number of faults; the first {len(KINDS)} are one of each kind (default: %(default)s)"
    parser.add_argument("--faults", type=positive, default=200, metavar="N", help=faults_help)
    parser.add_argument("--seed", type=int, default=1, help="seed of the data and the faults (default: %(default)s)")
    parser.add_argument("--kind", nargs="+", choices=names, default=names, metavar="KIND", help=", ".join(names))
    parser.add_argument("--only", nargs="+", type=positive, metavar="N", help="run only the faults with these numbers")
    parser.add_argument("--jobs", type=positive, default=4, help="number of clusters (default: %(default)s)")
    patience_help = "time after which a stalled deployment gets an operator (default: %(default)s)"
    parser.add_argument("--patience", type=positive, default=60, metavar="SECONDS", help=patience_help)
    logs_help = "directory for the logs of the faults that fail or need an operator (default: target/drill)"
    parser.add_argument("--logs", type=pathlib.Path, default=ROOT / "target/drill", metavar="DIR", help=logs_help)
    return parser.parse_args()


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def schedule(options: argparse.Namespace) -> list[tuple[int, Kind]]:
    """Returns the faults to run. A number has the same kind, plan and fault whichever others are selected."""
    cycle = [kind for turn in range(max(each.weight for each in KINDS)) for kind in KINDS if kind.weight > turn]
    if options.only:
        return [(number, cycle[(number - 1) % len(cycle)]) for number in options.only]
    faults = ((number, kind) for number, kind in enumerate(itertools.cycle(cycle), 1) if kind.name in options.kind)
    return list(itertools.islice(faults, options.faults))


def run_faults(queue: collections.deque[tuple[int, Kind]], options: argparse.Namespace) -> list[Outcome]:
    """Builds a deployment, and runs faults in it until the queue is empty."""
    outcomes = []
    with tempfile.TemporaryDirectory(prefix="millrace-drill-") as folder, contextlib.ExitStack() as stack:
        deployment = Deployment(pathlib.Path(folder), options.patience)
        stack.callback(deployment.kill)
        template = workload.build_template(deployment, random.Random(options.seed))
        while fault := take(queue):
            outcome = Trial(deployment, template, options.seed, *fault).run()
            print(report.describe(outcome) + "\n", end="", flush=True)
            if outcome.has_failed or outcome.remedies:
                keep_logs(deployment, options.logs / f"{options.seed}-{outcome.number}")
            outcomes.append(outcome)
    return outcomes


def take(queue: collections.deque[tuple[int, Kind]]) -> tuple[int, Kind] | None:
    with contextlib.suppress(IndexError):
        return queue.popleft()
    return None


def keep_logs(deployment: Deployment, folder: pathlib.Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for log in deployment.folder.glob("*.log"):
        shutil.copy(log, folder)


if __name__ == "__main__":
    sys.exit(main())
