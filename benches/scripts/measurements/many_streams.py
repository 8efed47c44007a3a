"""Measures the Go client's plain appends to 10,000 streams, with 256 in flight and records of 1 KiB.

Each run starts new servers with the default settings. With --old, that version and its own Go client take turns with
this one.
"""

import collections
import os
import shutil

from measurements import common
from measurements.competitors import systems
from measurements.competitors.comparison import run_load, wait_for_quiet_disk

Version = collections.namedtuple("Version", "name server load")
# The client and the workload of competitors/load.
WORKLOADS = {
    "A client's first append to each stream": ("grpc", "first-appends"),
    "Kept handles": ("grpc", "spread"),
    "A new handle for each append": ("grpc-new-handles", "spread"),
}
RESULTS = {"appends_per_second": "Appends per second", "cpu_us": "Server CPU, µs", "client_cpu_us": "Client CPU, µs"}
SETUPS = {"single": 1, "cluster": 3}


def main(arguments):
    parser = common.Parser("many-streams", __doc__, parts=SETUPS)
    parser.add_argument("--old", nargs=2, metavar=("BINARY", "SOURCE"), help="another version, and its source tree")
    settings = parser.parse(arguments)
    systems.build_load(systems.LOAD)
    versions = [Version("New", common.prepare_server(), systems.LOAD)]
    if settings.old:
        binary, source = settings.old
        versions.append(Version("Old", common.executable(binary), build_old_load(os.path.abspath(source))))
    common.print_table(["Workload", "Nodes", "Version", *RESULTS.values()], rows(settings, versions))


def build_old_load(source):
    for suffix in ("mod", "sum"):
        shutil.copy(systems.LOAD_SOURCE / f"go.{suffix}", systems.TOOLS / f"old.{suffix}")
    module = systems.TOOLS / "old.mod"
    common.output("go", "mod", "edit", f"-replace=millrace.dev/clients/go={source}/clients/go", module)
    systems.build_load(systems.TOOLS / "old-load", f"-modfile={module}")
    return systems.TOOLS / "old-load"


def rows(settings, versions):
    for nodes_count in map(SETUPS.get, settings.only):
        runs = common.alternate(lambda version: measure(settings, version, nodes_count), versions, settings.repeat)
        for title in WORKLOADS:
            for version, results in zip(versions, runs, strict=True):
                medians = [common.median([each[title][key] for each in results]) for key in RESULTS]
                yield [title, str(nodes_count), version.name, *medians]


def measure(settings, version, nodes_count):
    """Returns the results of each workload by its title."""
    os.environ["MILLRACE_BIN"] = str(version.server)
    with common.new_folder(settings.dir) as folder, systems.Millrace(folder, nodes_count, systems.Network()) as system:
        addresses = ",".join(system.address(node, "grpc") for node in system.nodes)
        watched = ",".join(str(node.pid) for node in system.nodes)
        flags = [f"-addresses={addresses}", f"-watch={watched}", "-stream=user", f"-duration={3 * settings.scale:f}s"]

        def run(client, workload):
            wait_for_quiet_disk()
            return run_load(*flags, f"-client={client}", f"-workload={workload}", program=version.load)

        return {title: run(*selection) for title, selection in WORKLOADS.items()}
