"""Measures the Go client's plain appends to 10,000 streams, with 256 in flight and records of 1 KiB.

Each run starts new servers with the default settings. With --old, that version and its own Go client take turns with
this one in each workload. As a control, franz-go appends to 10,000 partitions through Kafka's Produce. That uses the
same engine and as many streams, but each request has only one response.

With --keys, it instead compares appends that have an idempotency key with plain ones. Both have a writer. The memory of
a key is the additional growth of a node's resident memory during 500,000 appends of one byte, with a small cache. A
lower --scale has too few keys for that result.
"""

import collections
import contextlib
import os
import statistics
from collections.abc import Iterator

from measurements import common
from measurements.competitors import systems
from measurements.competitors.comparison import progress, run_load, wait_for_quiet_disk
from measurements.hot_path.testbed import prepare_load

Version = collections.namedtuple("Version", "name server load")
# The client and the workload of competitors/load.
WORKLOADS = {
    "A client's first append to each stream": ("grpc", "first-appends"),
    "Kept handles": ("grpc", "spread"),
    "A new handle for each append": ("grpc-new-handles", "spread"),
    "Control: Kafka's Produce": ("kafka-partitions", "spread"),
}
RESULTS = {"appends_per_second": "Appends per second", "cpu_us": "Server CPU, µs", "client_cpu_us": "Client CPU, µs"}
KEY_HEADINGS = ["Nodes", "Server CPU without keys, µs", "With keys, µs", "Ratio", "Bytes for each key and node"]
# The growth of a larger cache would hide that of the keys.
SMALL_CACHE = ["--cache-bytes-max", "16MiB"]
SETUPS = {"single": 1, "cluster": 3}


def main(arguments):
    parser = common.Parser("many-streams", __doc__, parts=SETUPS)
    parser.add_argument("--old", nargs=2, metavar=("BINARY", "SOURCE"), help="another version, and its source tree")
    parser.add_argument("--keys", action="store_true", help="measure the cost of idempotency keys instead")
    settings = parser.parse(arguments)
    if settings.keys and settings.old:
        parser.error("--keys measures only this version")
    systems.build_load(systems.LOAD)
    versions = [Version("New", common.prepare_server(), systems.LOAD)]
    if settings.keys:
        common.print_table(KEY_HEADINGS, key_rows(settings))
        return
    if settings.old:
        binary, source = settings.old
        versions.append(Version("Old", common.executable(binary), systems.build_old_load(source)))
    common.print_table(["Workload", "Nodes", "Version", *RESULTS.values()], rows(settings, versions))


def rows(settings, versions):
    for nodes_count in map(SETUPS.get, settings.only):
        # The version that goes first alternates.
        orders = [versions[::-1] if number % 2 else versions for number in range(settings.repeat)]
        for title in WORKLOADS:
            runs = [measure(settings, order, nodes_count, title) for order in orders]
            for version in versions:
                medians = [common.median([run[version][key] for run in runs]) for key in RESULTS]
                yield [title, str(nodes_count), version.name, *medians]


def measure(settings, versions, nodes_count, title):
    """Returns the results of each version, on new servers. The results on used ones depend on the earlier workloads."""
    with contextlib.ExitStack() as stack:
        running = {}
        for version in versions:
            os.environ["MILLRACE_BIN"] = str(version.server)
            folder = stack.enter_context(common.new_folder(settings.dir))
            running[version] = stack.enter_context(systems.Millrace(folder, nodes_count, systems.Network()))
        return {version: run_workload(settings, version, system, title) for version, system in running.items()}


def key_rows(settings: common.Settings) -> Iterator[list[str]]:
    for nodes_count in map(SETUPS.get, settings.only):
        plain_us, keyed_us = compare_keys(settings, nodes_count, "spread", "cpu_us")
        plain_bytes, keyed_bytes = compare_keys(settings, nodes_count, "small-appends", "resident_bytes")
        results = [plain_us, keyed_us, keyed_us / plain_us, keyed_bytes - plain_bytes]
        yield [str(nodes_count), *map(common.quantity, results)]


def compare_keys(settings: common.Settings, nodes_count: int, workload: str, result: str) -> list[float]:
    """Returns the medians of a result for each append, without and with keys. Each run has new servers."""

    options = SMALL_CACHE if result == "resident_bytes" else []

    def run(client: str) -> float:
        with (
            common.new_folder(settings.dir) as folder,
            systems.Millrace(folder, nodes_count, systems.Network(), options) as system,
        ):
            flags = load_flags(settings, system, client, workload) | {"streams": settings.scaled(10_000)}
            wait_for_quiet_disk()
            with prepare_load(systems.LOAD, flags) as load:
                before = [node.resident_bytes() for node in system.nodes]
                results = load.run()
            growth = statistics.mean(node.resident_bytes() for node in system.nodes) - statistics.mean(before)
        results["resident_bytes"] = growth / results["appends"]
        progress(f"{workload}, {client}: {result} {common.quantity(results[result])}")
        return results[result]

    return [statistics.median(runs) for runs in common.alternate(run, ["grpc", "grpc-keys"], settings.repeat)]


def load_flags(settings: common.Settings, system: systems.Millrace, client: str, workload: str) -> dict[str, object]:
    protocol = client.partition("-")[0]
    return {
        "client": client,
        "workload": workload,
        "addresses": ",".join(system.address(node, protocol) for node in system.nodes),
        "watch": ",".join(str(node.pid) for node in system.nodes),
        "stream": "user",
        "duration": f"{3 * settings.scale:f}s",
    }


def run_workload(settings, version, system, title):
    flags = load_flags(settings, system, *WORKLOADS[title])
    wait_for_quiet_disk()
    results = run_load(*(f"-{name}={value}" for name, value in flags.items()), program=version.load)
    progress(f"{title}, {version.name}: " + ", ".join(f"{key} {common.quantity(results[key])}" for key in RESULTS))
    return results
