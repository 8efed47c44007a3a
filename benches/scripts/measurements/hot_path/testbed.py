"""New servers for one run, and the processes of competitors/load that append to them."""

import contextlib
import dataclasses
import os
import pathlib
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from typing import IO

from harness.protocols import raw_http
from measurements import common
from measurements.competitors import systems
from measurements.competitors.comparison import LoadError, parse_results

from .versions import Version


@dataclasses.dataclass
class Load:
    """A load generator that has prepared its streams, and waits for `start`."""

    process: subprocess.Popen[str]
    log: IO[str]

    def start(self) -> None:
        assert self.process.stdin
        self.process.stdin.close()

    def results(self) -> dict[str, float]:
        """Waits for the end of the load, and returns its results by name."""
        assert self.process.stdout
        output = self.process.stdout.read()
        if self.process.wait() != 0:
            self.log.seek(0)
            raise LoadError(self.log.read().strip()[-1000:])
        return parse_results(output)

    def run(self) -> dict[str, float]:
        self.start()
        return self.results()


@contextlib.contextmanager
def prepare_load(program: pathlib.Path, flags: dict[str, object]) -> Iterator[Load]:
    """Yields a load once it is ready to measure. Ends it at the end of the block."""
    command = [str(program), "-pause", *(f"-{name}={value}" for name, value in flags.items())]
    # The client logs its retries, and would block on a pipe that nobody reads.
    with (
        tempfile.TemporaryFile("w+") as log,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True) as process,
    ):
        try:
            load = Load(process, log)
            assert process.stdout
            if process.stdout.readline() != "ready\n":
                raise LoadError(f"the load did not pause: {load.results()}")
            yield load
        finally:
            process.kill()


@dataclasses.dataclass
class Metrics:
    """The lines of the pages /metrics of all nodes."""

    lines: list[str]

    def samples(self, prefix: str) -> list[float]:
        """Returns the values of the lines with this prefix, of which there must be some."""
        values = [float(line.rpartition(" ")[2]) for line in self.lines if line.startswith(prefix)]
        assert values, f"no metric {prefix}"
        return values


class Testbed:
    """One node or a cluster of one version."""

    def __init__(self, settings: common.Settings, version: Version, system: systems.Millrace) -> None:
        self.settings = settings
        self.version = version
        self.system = system
        self.nodes = system.nodes

    def wait_until_quiet(self) -> None:
        """Waits until new nodes have spread their leaders and zeroed their first segments."""
        if len(self.nodes) > 1:
            common.wait_until_leaders_are_spread(*self.nodes)
        common.wait_until_prepared(*self.nodes)

    @contextlib.contextmanager
    def separate_cpus(self) -> Iterator[None]:
        """Moves the nodes to one half of the CPUs, and starts the loads of this block on the other half."""
        cpus = sorted(os.sched_getaffinity(0))
        half = len(cpus) // 2
        for node in self.nodes:
            for thread in pathlib.Path(f"/proc/{node.pid}/task").iterdir():
                with contextlib.suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread.name), cpus[:half] or cpus)
        os.sched_setaffinity(0, cpus[half:])
        try:
            yield
        finally:
            os.sched_setaffinity(0, cpus)

    def read_metrics(self) -> Metrics:
        """Makes only one request to each node, because a request adds to the counts."""
        pages = [raw_http.request(node.target, "GET", "/metrics").body.decode() for node in self.nodes]
        return Metrics([line for page in pages for line in page.splitlines()])

    def load(self, workload: str, **flags: object) -> contextlib.AbstractContextManager[Load]:
        """Prepares a workload with the Go client's plain `Append`. `flags` replace the defaults."""
        defaults = {
            "client": "grpc",
            "workload": workload,
            "addresses": ",".join(self.system.address(node, "grpc") for node in self.nodes),
            "watch": ",".join(str(node.pid) for node in self.nodes),
            "stream": "user",
            "streams": self.settings.streams,
            "duration": f"{self.settings.seconds:f}s",
        }
        return prepare_load(self.version.load, defaults | flags)


@contextlib.contextmanager
def new_testbed(
    settings: common.Settings,
    version: Version,
    nodes_count: int,
    round_trip_ms: float = 0,
    serve_options: Sequence[str] = (),
) -> Iterator[Testbed]:
    """Yields servers as soon as they are healthy. They have the default settings, apart from the options."""
    with common.new_folder(settings.dir) as folder:
        network = systems.Network(round_trip_ms)
        system = systems.Millrace(folder, nodes_count, network, [*serve_options, *settings.serve_options])
        with network, system:
            yield Testbed(settings, version, system)
