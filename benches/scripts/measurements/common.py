"""The code that the measurements share: options, builds, runs of `millrace bench`, and tables."""

import argparse
import contextlib
import json
import os
import pathlib
import shlex
import statistics
import subprocess
import sys
import tempfile
import time

from harness.servers.millrace_process import ROOT, Millrace, binary, wait_until

MIB = 1 << 20
# A new cluster spreads its leaders a few seconds after its first elections.
LEADERS_QUIET_SECONDS = 4


class Settings(argparse.Namespace):
    """The parsed options of a measurement."""

    def scaled(self, count):
        """Returns `count` times `--scale`, as an integer of at least 1."""
        return max(1, round(count * self.scale))

    @property
    def groups_count(self):
        """The number of Raft groups of a cluster. At full scale, it is the server's default."""
        return max(12, self.scaled(120))


class Parser(argparse.ArgumentParser):
    """The options that have the same meaning in every measurement.

    `repeat` is the default of `--repeat`, or None for a measurement that runs once. `--only` selects from `parts`.
    """

    def __init__(self, name, description, repeat=3, parts=(), is_scalable=True, writes_files=False):
        formatter = argparse.RawDescriptionHelpFormatter
        super().__init__(f"benches/scripts/measure {name}", description=description, formatter_class=formatter)
        self.parts = list(parts)
        add = self.add_argument
        add("--dir", type=directory, default=ROOT / "target", help="directory on the disk to measure (default: target)")
        if repeat:
            add("--repeat", type=positive(int), default=repeat, help=f"number of runs (default: {repeat})")
        if is_scalable:
            add("--scale", type=positive(float), default=1, help="factor for sizes and durations (default: 1)")
        if parts:
            add("--only", type=self.select, default=self.parts, metavar="PART,...", help="parts to run (default: all)")
        if writes_files:
            out = f"target/{name}"
            add("--out", type=pathlib.Path, default=ROOT / out, help=f"output directory (default: {out})")

    def parse(self, arguments):
        return self.parse_args(arguments, Settings())

    def parse_with_binaries(self, arguments):
        """Parses `[[OLD] NEW] [OPTIONS] [-- SERVE_OPTIONS]`, which adds the settings `binaries` and `serve_options`."""
        self.add_argument("binaries", nargs="*", type=executable)
        end = arguments.index("--") if "--" in arguments else len(arguments)
        settings = self.parse(arguments[:end])
        settings.serve_options = arguments[end + 1 :]
        if len(settings.binaries) > 2:
            self.error("give one binary, or an old and a new one")
        return settings

    def select(self, text):
        names = text.split(",")
        if unknown := set(names) - set(self.parts):
            self.error(f"unknown part `{min(unknown)}`: choose from {', '.join(self.parts)}")
        return names


def positive(number_type):
    def number(text):
        if number_type(text) <= 0:
            raise argparse.ArgumentTypeError("must be positive")
        return number_type(text)

    return number


def directory(text):
    if not os.path.isdir(text):
        raise argparse.ArgumentTypeError(f"{text} is not a directory")
    return pathlib.Path(text).resolve()


def executable(text):
    if not (os.path.isfile(text) and os.access(text, os.X_OK)):
        sys.exit(f"error: {text} is not an executable file")
    return pathlib.Path(text).resolve()


def prepare_server():
    """Builds the server unless MILLRACE_BIN names one, and makes the harness start it. Returns its path."""
    path = executable(os.environ.get("MILLRACE_BIN") or build("--package=millrace-server") / "millrace")
    os.environ["MILLRACE_BIN"] = str(path)
    return path


def prepare_rust_client():
    """Builds the Rust client's example `scenario`, unless CLIENT_EXAMPLES_DIR names its directory."""
    if not os.environ.get("CLIENT_EXAMPLES_DIR"):
        os.environ["CLIENT_EXAMPLES_DIR"] = str(build("--package=millrace-client", "--example=scenario") / "examples")


def build(*selection):
    """Builds with the profile of the packages, and returns the output directory."""
    output("cargo", "build", "--locked", "--profile=dist", *selection, cwd=ROOT, stderr=None)
    metadata = json.loads(output("cargo", "metadata", "--format-version=1", "--no-deps", cwd=ROOT))
    return pathlib.Path(metadata["target_directory"], "dist")


def output(*command, stderr=subprocess.PIPE, **options):
    """Runs a command and returns its output. Exits with its error message if it fails."""
    words = list(map(str, command))
    try:
        result = subprocess.run(words, stdout=subprocess.PIPE, stderr=stderr, text=True, check=False, **options)
    except FileNotFoundError:
        sys.exit(f"error: this measurement needs `{command[0]}`, which is not installed")
    if result.returncode != 0:
        sys.exit(f"error: `{shlex.join(words)}` failed\n{result.stdout}{result.stderr or ''}")
    return result.stdout


@contextlib.contextmanager
def new_folder(parent):
    with tempfile.TemporaryDirectory(prefix="millrace-bench-", dir=parent) as folder:
        yield pathlib.Path(folder).resolve()


@contextlib.contextmanager
def new_server(parent, *arguments, program=None, environment=None):
    """Yields a single server with a temporary directory in `parent`."""
    with new_folder(parent) as folder:
        server = Millrace(folder / "data", arguments=arguments)
        server.binary = program
        server.environment = environment or {}
        with server:
            yield server


def cores(count):
    """Returns the flags for a machine with that many cores, and 2 GiB for each."""
    return f"--workers {count} --shards {count} --memory-bytes-max {2 * count}GiB --segment-bytes 16MiB".split()


def disk_bytes(server, direction):
    """Returns the bytes that a server has transferred to or from a disk. `direction` is `read` or `write`."""
    lines = pathlib.Path(f"/proc/{server.pid}/io").read_text().splitlines()
    return int(dict(line.split(": ") for line in lines)[f"{direction}_bytes"])


def wait_until_prepared(*servers, quiet_seconds=2):
    """Waits until the new logs have filled their first segments with zeros."""
    written = lambda: sum(disk_bytes(server, "write") for server in servers)

    def is_quiet():
        before = written()
        time.sleep(quiet_seconds)
        return written() - before < MIB

    wait_until(is_quiet, "the segments are prepared", 600)


def wait_until_leaders_are_spread(*nodes):
    def count_changes():
        return sum(node.metric("millrace_shard_leaders_changed_total") for node in nodes)

    def keep_their_leaders():
        before = count_changes()
        time.sleep(LEADERS_QUIET_SECONDS)
        return count_changes() == before

    wait_until(keep_their_leaders, "the leaders are spread", 120)


def switches_by_thread(server):
    """Returns the voluntary context switches of each thread, including the kernel's threads for io_uring."""
    counts = {}
    for thread in pathlib.Path(f"/proc/{server.pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            counts[thread] = int((thread / "status").read_text().split("\nvoluntary_ctxt_switches:")[1].split()[0])
    return counts


def bench(scenario, *arguments, seconds, repeat=1, program=None):
    """Runs `millrace bench` without baselines, and returns the rows of its report. Exits if a request fails."""
    with tempfile.NamedTemporaryFile(suffix=".json") as report:
        options = ["--duration", f"{round(1000 * seconds)}ms", "--repeat", repeat, "--json", report.name]
        output(program or binary(), "bench", "--scenario", scenario, "--no-baselines", *options, *arguments)
        rows = json.loads(pathlib.Path(report.name).read_text())["rows"]
    if failures := [row["failures"] for row in rows if row["failures"]]:
        sys.exit(f"error: requests failed in the scenario {scenario}: {failures}")
    return rows


def alternate(measure, variants, repeat):
    """Returns a list of the results of `measure(variant)` for each variant. Every other round is in reverse order."""
    results = [[] for _ in variants]
    order = list(enumerate(variants))
    for _ in range(repeat):
        for index, variant in order:
            results[index].append(measure(variant))
        order.reverse()
    return results


def quantity(value, unit=""):
    """Formats a value with at most three significant digits."""
    rounded = float(f"{value:.3g}")
    decimals = 2 if rounded < 10 else 1 if rounded < 100 else 0
    return f"{rounded:,.{decimals}f} {unit}".strip()


def median(values, unit=""):
    """Formats the median of the values."""
    return quantity(statistics.median(values), unit)


def print_table(headings, rows):
    """Prints a Markdown table. If `rows` is a generator, each row appears as soon as it is measured."""
    print(f"| {' | '.join(headings)} |\n|---|{'---:|' * (len(headings) - 1)}", flush=True)
    for cells in rows:
        print(f"| {' | '.join(cells)} |", flush=True)
    print(flush=True)
