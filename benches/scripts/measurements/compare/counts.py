"""Counts the work that the server and the Go client do for each byte or append. Other load hardly changes the counts.

Each function of `COUNTS` takes a `Version` and an empty directory, and yields pairs of a label and a count.
"""

import pathlib
import sys
import time

from harness.clients.official_clients import ANY_STREAM, one_group_cluster
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_drives import SMALL
from harness.servers.millrace_process import Millrace
from measurements.common import (
    MIB,
    cores,
    disk_bytes,
    new_folder,
    output,
    print_table,
    quantity,
    switches_by_thread,
    wait_until_prepared,
)

from .version import HERE, Version

RECORD_BYTES = 1024
BULK_RECORDS_COUNT = 128 << 10
BULK_BYTES = BULK_RECORDS_COUNT * RECORD_BYTES
LONE_APPENDS_COUNT = 5000
CONNECTIONS_COUNT = 10
IDLE_SECONDS = 10
# The defaults depend on the version and the machine. The small cache makes reads go to the disk.
ONE_WORKER = ["--workers", "1", "--shards", "1", "--cache-bytes-max", "16MiB", "--worker-bytes-max", "512MiB"]
SEGMENTS = ["--segment-bytes", "32MiB"]


def compare(settings):
    names = settings.only or list(COUNTS)
    if unknown := set(names) - set(COUNTS):
        sys.exit(f"error: unknown count `{min(unknown)}`\nhint: choose from {', '.join(COUNTS)}")
    with new_folder(settings.dir) as folder:
        old = Version("old", settings.old, settings.old_source, folder)
        new = Version("new", settings.new, settings.new_source, folder)
        print_table(["Count", "Old", "New", "New / old"], rows(names, [old, new]))


def rows(names, versions):
    for name in names:
        old, new = (measure(COUNTS[name], version) for version in versions)
        for label in old:
            ratio = f"{new[label] / old[label]:.2f}" if old[label] else "-"
            yield label[0].upper() + label[1:], quantity(old[label]), quantity(new[label]), ratio


def measure(count, version):
    with version.selected() as folder:
        return dict(count(version, folder))


def new_stream(server):
    return RetryingBasin.create(server.target).create_stream()


def increase(counter, action, *arguments):
    """Returns by how much `counter()` grows during the action."""
    before = counter()
    action(*arguments)
    return counter() - before


def catch_up(version, folder):
    """One session reads the part of a stream that has left the cache. An earlier read has warmed up the buffers."""
    records_count = 100 << 10
    read_bytes = records_count * RECORD_BYTES
    with Millrace(folder / "data", arguments=[*ONE_WORKER, *SEGMENTS]) as server:
        for label, sizes in {"128": [128], "600": [600], "1 to 1,000": [1, 600, 30, 1000, 128, 7, 333]}.items():
            stream = new_stream(server)
            version.load("batches", stream, BULK_RECORDS_COUNT, *sizes)
            wait_until_prepared(server, quiet_seconds=0.5)
            version.load("read", stream, records_count)
            faults_before = page_faults(server)
            from_disk = increase(lambda: disk_bytes(server, "read"), version.load, "read", stream, records_count)
            faults_count = page_faults(server) - faults_before
            if from_disk < 0.9 * read_bytes:
                sys.exit("error: the records did not come from a disk\nhint: name a directory on a disk with --dir")
            yield f"catch-up, appends of {label} records: bytes from the disk per byte", from_disk / read_bytes
            yield f"catch-up, appends of {label} records: page faults per MiB", faults_count / (read_bytes / MIB)


def page_faults(server):
    return int(pathlib.Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()[7])


def copies(version, folder):
    """A bulk append is a session of the Go producer. Unary appends take another path, so they have their own row."""
    library = folder / "copies.so"
    output("cc", "-O2", "-fno-builtin", "-shared", "-fPIC", "-o", library, HERE / "copies.c")

    def preload(server):
        counter = server.data.with_suffix(".copies")
        counter.write_bytes(bytes(8))
        server.environment |= {"LD_PRELOAD": str(library), "COPIES_FILE": str(counter)}
        return lambda: int.from_bytes(counter.read_bytes(), sys.byteorder) / BULK_BYTES

    server = Millrace(folder / "data", arguments=[*ONE_WORKER, *SEGMENTS])
    copied = preload(server)
    with server:
        in_session = increase(copied, version.load, "bulk", new_stream(server), BULK_RECORDS_COUNT)
        unary = increase(copied, version.load, "batches", new_stream(server), BULK_RECORDS_COUNT, 600)
    if in_session < 0.5:
        sys.exit(f"error: cannot count the copies of {version.binary}\nhint: use a dynamically linked build")
    yield "unary gRPC appends of 600 records: copies per byte", unary
    yield "bulk gRPC append: copies per byte", in_session

    cluster = one_group_cluster(folder, "auto", *ONE_WORKER)
    counters = [preload(node) for node in cluster.nodes]
    with cluster:
        leader = cluster.nodes[0]
        cluster.move_leader(ANY_STREAM, leader)
        stream = new_stream(leader)
        before = [counter() for counter in counters]
        version.load("bulk", stream, BULK_RECORDS_COUNT)
        cluster.wait()
        on_leader, *on_followers = (counter() - earlier for counter, earlier in zip(counters, before))
    yield "bulk gRPC append: copies per byte on the leader of three nodes", on_leader
    # A follower that falls behind gets its records in another way.
    yield "bulk gRPC append: copies per byte on a follower", min(on_followers)


def allocations(version, folder):
    records_count = 2 * BULK_RECORDS_COUNT
    with Millrace(folder / "data", arguments=[*ONE_WORKER, *SEGMENTS]) as server:
        allocated_bytes = int(version.load("bulk", new_stream(server), records_count))
    yield "Go producer: bytes allocated per byte", allocated_bytes / (records_count * RECORD_BYTES)


def system_calls(version, folder):
    """Uses `perf`, because `strace` slows the server so much that it takes other paths."""
    counted = folder / "perf.csv"
    # The number of busy polls depends on the speed of the client.
    with Millrace(folder / "data", arguments=[*ONE_WORKER, *SEGMENTS, "--busy-poll", "off"]) as server:
        perf = ["perf", "stat", "-x,", "-o", counted, "-e", "raw_syscalls:sys_enter", "-p", server.pid, "--"]
        for mode, label in {"session": "", "session-with-reader": " with a reader at the tail"}.items():
            stream = new_stream(server)
            wait_until_prepared(server, quiet_seconds=0.5)
            output(*perf, *version.load_command(mode, stream, LONE_APPENDS_COUNT))
            calls_count = int(counted.read_text().splitlines()[-1].split(",")[0])
            # With `-p`, perf ignores the exit status of the command.
            assert stream.tail()["seq_num"] == LONE_APPENDS_COUNT, "the load has failed"
            yield f"lone append{label}: system calls", calls_count / LONE_APPENDS_COUNT


def switches(version, folder):
    """The kernel gives each new connection to a random worker, so this is the mean of several."""
    appends_count = LONE_APPENDS_COUNT // CONNECTIONS_COUNT
    with Millrace(folder / "data", arguments=cores(8)) as server:
        streams = [new_stream(server) for _ in range(CONNECTIONS_COUNT)]
        for mode, label in {"session": "Producer.Send", "unary": "Stream.Append"}.items():
            wait_until_prepared(server, quiet_seconds=0.5)
            total = 0
            for stream in streams:
                before = switches_by_thread(server)
                version.load(mode, stream, appends_count)
                total += sum(count - before.get(thread, 0) for thread, count in switches_by_thread(server).items())
            yield f"lone {label} in Go, eight workers: context switches", total / LONE_APPENDS_COUNT


def idle_messages(_, folder):
    """The cluster has 128 groups, and its other two nodes are small."""
    cluster = Cluster(folder, arguments=SMALL)
    cluster.groups_count = 128
    node = cluster.nodes[0]
    node.arguments = ["--peer-listen", node.peer, *cores(64)]
    with cluster:
        wait_until_prepared(*cluster.nodes)
        cluster.wait_until_healthy()
        started_at = time.monotonic()
        sent_count = increase(lambda: node.metric("millrace_peer_sent_messages_total"), time.sleep, IDLE_SECONDS)
        yield "idle cluster node with 64 shards: messages sent per second", sent_count / (time.monotonic() - started_at)


COUNTS = {
    count.__name__.replace("_", "-"): count
    for count in (catch_up, copies, allocations, system_calls, switches, idle_messages)
}
