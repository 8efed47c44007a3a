"""Runs the parts of a test tier, and reports the time and the test counts of each."""

import collections
import contextlib
import os
import pathlib
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent.parent
# The closing lines of `cargo test`, pytest and scripts/fuzz.
CLOSING_LINE = re.compile(r"^(test result: \w+\. )?\d+ (passed|failed|skipped)\b")

# The number of tests of the current part, by outcome.
counts = collections.Counter()


class Failure(Exception):
    """A command failed. Its own output has the details."""


def run(*command, environment=None, accepted=(0,)):
    """Runs a command, counts the tests that it reports, and returns its exit status."""
    command = list(map(str, command))
    try:
        process = subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | (environment or {}))
    except FileNotFoundError:
        raise Failure(f"{command[0]} is not installed") from None
    with process:
        output = bytearray()
        # Progress is reported without line ends, so it is passed on as it arrives.
        while chunk := process.stdout.read1():
            sys.stdout.buffer.write(chunk)
            sys.stdout.flush()
            output += chunk
    for line in filter(CLOSING_LINE.match, output.decode(errors="replace").splitlines()):
        for count, outcome in re.findall(r"(\d+) (passed|failed|skipped)\b", line):
            counts[outcome] += int(count)
    if process.returncode not in accepted:
        raise Failure(f"`{' '.join(command)}` exited with status {process.returncode}")
    return process.returncode


def output_of(*command):
    if not shutil.which(command[0]):
        raise Failure(f"{command[0]} is not installed")
    result = subprocess.run(command, stdout=subprocess.PIPE, text=True)
    if result.returncode != 0:
        raise Failure(f"`{' '.join(command)}` exited with status {result.returncode}")
    return result.stdout


@contextlib.contextmanager
def on_idle_cpu(*commands):
    """Runs commands in turn at the lowest priority until the block ends. Discards their output and exit statuses."""
    command = ["sh", "-c", "; ".join(map(shlex.join, commands))]
    streams = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.DEVNULL)
    # It must stay in this session, because Linux can give each session an equal share regardless of priorities.
    with subprocess.Popen(["nice", "-n", "19", *command], process_group=0, **streams) as process:
        try:
            yield
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)


class install(contextlib.AbstractContextManager):
    """Runs scripts/install-test-tools in the background. A failure elsewhere does not interrupt its package manager."""

    def __init__(self, level):
        self.process = subprocess.Popen(["scripts/install-test-tools", level])

    def wait(self):
        if self.process.wait() != 0:
            raise Failure("scripts/install-test-tools failed; see its output above")

    def __exit__(self, *_):
        if self.process.poll() is None:
            print("waiting for scripts/install-test-tools to finish", file=sys.stderr)
        self.process.wait()


Result = collections.namedtuple("Result", "name seconds cpu_seconds tests")


class Runner(contextlib.AbstractContextManager):
    """Times each part, and prints a table at the end. The first part that fails ends the run."""

    def __init__(self, tier):
        self.tier = tier
        self.results = []

    def run_part(self, name, function):
        print(f"== {self.tier}: {name}")
        counts.clear()
        started, cpu_before = time.monotonic(), children_cpu_seconds()
        try:
            function()
        finally:
            tests = ", ".join(f"{count:,} {outcome}" for outcome, count in counts.items() if count)
            self.results.append(Result(name, time.monotonic() - started, children_cpu_seconds() - cpu_before, tests))

    def __exit__(self, error_type, *_):
        total = Result(
            "failed" if error_type else "all passed",
            sum(result.seconds for result in self.results),
            sum(result.cpu_seconds for result in self.results),
            "",
        )
        print(f"\n{self.tier:<14}{'time':>8}{'CPU':>8}")
        for result in [*self.results, total]:
            print(f"{result.name:<14}{result.seconds:>6.0f} s{result.cpu_seconds:>6.0f} s  {result.tests}".rstrip())


def children_cpu_seconds():
    times = os.times()
    return times.children_user + times.children_system
