"""Simulates power loss and bad sectors below a real file system, which `kill -9` and simulated disks cannot test.

A server runs on ext4 on a disk that records writes and flushes, while clients append and trim. For random positions in
that record, the test builds an image with all flushed writes and random sectors of the unflushed ones. A server starts
on the image and must have every append that was acknowledged by then. This detects a sync that is missing or that
follows its acknowledgement. As a control, the disk also drops its last flushes, and the test must notice.

The same is done for a follower in a cluster whose third node is down. The leader stays down afterwards, so everything
that the other two nodes serve was persisted by the follower.

These tests need root, /dev/fuse and loop devices, and are skipped without them.

The seed determines the positions and sectors, but not what the system writes there.
"""

import contextlib
import os
import random
import re
import shutil
import subprocess
import threading
import time

import pytest

import disk
from harness.crash import crash
from harness.protocols import raw_http
from harness.servers.millrace_cluster import READY_SECONDS_MAX, Cluster
from harness.servers.millrace_process import Millrace, binary

DISK_BYTES = 160 << 20
ARGUMENTS = ["--shards", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "112MiB", "--cache-bytes-max", "16MiB"]
# Streams by record size. All are trimmed, so that segments are recycled after checkpoints.
STREAMS = ["small", "mixed", "churn"]
EXIT_CORRUPT = 65
FLUSHES_DROPPED = 10
# The number of a client's most recent acknowledged batches that its trims retain.
RETAINED_BATCHES = 20
LOAD_SECONDS = 8


class Failure(Exception):
    """The server violated a guarantee."""


@pytest.fixture(autouse=True)
def skip_without_loop_devices():
    if reason := disk.unsupported_reason():
        pytest.skip(f"cannot simulate power loss: {reason}")


@pytest.mark.every_driver
def test_acknowledged_records_survive_power_loss(tmp_path, driver, seed, rounds):
    rng = random.Random(seed)
    with disk.Disk(tmp_path / "disk", DISK_BYTES) as live:
        live.format_and_mount()
        history = History(live)
        print(append(live, history, driver, rng))
        cut = disk.PowerCut(live)
        print(check_bad_sector(live, driver))
    for position in sorted(rng.randrange(history.ready, len(cut.log)) for _ in range(rounds(default=2, full=12))):
        print(f"power lost at write {position}:", check_power_loss_at(tmp_path, cut, position, history, driver, rng))
    print(check_dropped_flushes_are_detected(tmp_path, disk.PowerCut(live), history, driver, rng))


@pytest.mark.full
def test_a_follower_keeps_acknowledged_records_after_power_loss(tmp_path, driver, seed, rounds):
    check_follower_power_loss(tmp_path, driver, rounds(default=3, full=3), random.Random(seed))


class History:
    """The batches that clients sent and the acks that they received, with the disk log position of each ack."""

    def __init__(self, live):
        self.live = live
        self.ready = 0
        # (stream, batch id) -> bodies
        self.sent = {}
        # (log position, stream, first seq_num, bodies)
        self.acked = []
        # stream -> (log position when the trim was sent, trim point)
        self.trims = {name: [] for name in STREAMS}
        self.problems = []
        # Statuses of a log that is full or being cleaned. The client continues.
        self.may_fail = {429, 502}

    def position(self):
        return len(self.live.log)


def append(live, history, driver, rng):
    server = Millrace(live.root / "data", driver, ARGUMENTS)
    server.log_path = live.folder / "server.log"
    return load(server.start(), history, LOAD_SECONDS, rng)


def check_follower_power_loss(folder, driver, cuts, rng):
    cluster = Cluster(folder, driver, ARGUMENTS)
    leader, follower, behind = cluster.nodes
    with disk.Disk(folder / "disk", DISK_BYTES) as live:
        live.format_and_mount()
        follower.data, history = live.root / "data", History(live)
        # The only possible quorum is lost whenever this disk stalls.
        history.may_fail.add(503)
        with cluster:
            cluster.move_all_leaders_to(leader)
            behind.kill_running()
            print(load(leader, history, LOAD_SECONDS / 2, rng))
        cut = disk.PowerCut(live)
    stale_copy = behind.data.rename(folder / "behind")

    @contextlib.contextmanager
    def serve(data, _driver):
        follower.data = data
        shutil.copytree(stale_copy, behind.data)
        try:
            follower.spawn()
            behind.spawn()
            cluster.wait([follower, behind])
            # Leaders cannot commit until the stale node has installed snapshots of their groups, which may take longer
            # than a request's timeout.
            basin, deadline = raw_http.Basin(follower.target, "power-basin"), time.monotonic() + READY_SECONDS_MAX
            while any(basin.stream(name).send("GET", "/records/tail").status == 502 for name in STREAMS):
                cluster.sleep_and_check(deadline)
            yield follower
        finally:
            cluster.__exit__()
            shutil.rmtree(behind.data)

    for position in sorted(rng.randrange(history.ready, len(cut.log)) for _ in range(cuts)):
        check_power_loss_at(folder, cut, position, history, driver, rng, serve=serve)


def load(server, history, seconds, rng):
    """Runs appending clients for `seconds`, then kills the server."""
    live = history.live
    basin = raw_http.Account(server.target).create_basin(name="power-basin")
    for name in STREAMS:
        basin.create_stream(name=name)
    history.ready = history.position()
    stop = threading.Event()
    seeds = [rng.getrandbits(64) for _ in range(6)]
    clients = [
        threading.Thread(
            target=client, args=(basin, STREAMS[n % 3], n, history, random.Random(seeds[n]), stop), daemon=True
        )
        for n in range(6)
    ]
    for worker in clients:
        worker.start()
    time.sleep(seconds)
    metrics = raw_http.request(server.target, "GET", "/metrics").body.decode()
    checkpoints = next(
        line.split()[-1] for line in metrics.splitlines() if line.startswith("millrace_shard_checkpoints_total{")
    )
    server.kill()
    stop.set()
    for worker in clients:
        worker.join(30)
    if history.problems:
        raise Failure(history.problems[0])
    flushes = live.log.count(None)
    return (
        f"{len(history.acked)} batches acked, {len(live.log) - flushes} writes, "
        f"{flushes} flushes, {checkpoints} checkpoints"
    )


def client(basin, name, number, history, rng, stop):
    stream = basin.stream(name)
    largest = {"small": 100, "mixed": 20_000, "churn": 300_000}[name]
    count, starts = 0, []
    while not stop.is_set():
        count += 1
        bodies = [f"{number}-{count}.{n}|" + "p" * rng.randint(0, largest) for n in range(rng.randint(1, 3))]
        history.sent[name, f"{number}-{count}"] = bodies
        try:
            response = stream.append(*bodies)
            if response.status == 200:
                start = response.json()["start"]["seq_num"]
                history.acked.append((history.position(), name, start, bodies))
                starts.append(start)
                if count % 8 == 0 and count > RETAINED_BATCHES:
                    history.trims[name].append((history.position(), starts[-RETAINED_BATCHES]))
                    stream.trim(starts[-RETAINED_BATCHES])
            elif response.status not in history.may_fail:
                history.problems.append(f"an append failed with {response}")
        except OSError, EOFError, raw_http.http.client.HTTPException:
            return


def single_node(data, driver):
    server = Millrace(data, driver, ARGUMENTS)
    server.log_path = data.parent.with_name("cut.log")
    server.log_path.unlink(missing_ok=True)
    return server


def check_power_loss_at(folder, cut, position, history, driver, rng, image_position=None, serve=single_node):
    """Checks recovery after a power loss at `position`. If given, the image ends earlier, at `image_position`."""
    image = folder / "image"
    cached = cut.write_image(image, position if image_position is None else image_position, rng)
    with disk.Mounted(image, folder / "root") as root, serve(root / "data", driver) as server:
        basin = raw_http.Basin(server.target, "power-basin")
        found = {name: read(basin.stream(name)) for name in STREAMS}
    count = 0
    for name in STREAMS:
        trimmed = max((point for at, point in history.trims[name] if at <= position), default=0)
        check_sent(name, found[name], history)
        for at, stream, start, bodies in history.acked:
            if stream != name or at > position:
                continue
            count += 1
            for seq_num, body in enumerate(bodies, start):
                if seq_num >= trimmed and found[name].get(seq_num, {}).get("body") != body.encode():
                    raise Failure(f"{name}: {seq_num} was acknowledged at {at} but is missing")
    return f"{cached} writes were unflushed; all {count} batches acked by then are stored"


def read(stream):
    tail = stream.tail()
    return {record["seq_num"]: record for record in crash.read_everything(stream, tail)}


def check_sent(name, found, history):
    """Checks that every record was sent by a client, and that its batch is whole unless it was trimmed."""
    first = min(found, default=0)
    batches = {}
    for seq_num, record in found.items():
        if record["headers"]:
            continue  # a trim
        batch, _, index = record["body"].split(b"|")[0].decode("utf-8", "replace").partition(".")
        bodies = history.sent.get((name, batch))
        if bodies is None or bodies[int(index)].encode() != record["body"]:
            raise Failure(f"{name}: no client sent record {seq_num}")
        batches.setdefault(batch, []).append(seq_num - int(index))
    for batch, starts in batches.items():
        size = len(history.sent[name, batch])
        whole = len(set(starts)) == 1 and (len(starts) == size or starts[0] < first)
        if not whole:
            raise Failure(f"{name}: batch {batch} is incomplete: {starts} of {size}")


def last_extent(data):
    """Returns the file and offset of the last extent in the log."""
    output = subprocess.run([binary(), "inspect", "--extents", data], capture_output=True, text=True, timeout=60).stdout
    found = segment = None
    for name, offset in re.findall(r"^  ([0-9a-f]{16}\.seg)|extent at offset (\d+): .*, valid$", output, re.M):
        segment = name or segment
        found = (next(data.glob(f"log/*/{segment}")), int(offset)) if offset else found
    return found


def check_bad_sector(live, driver):
    """Makes a sector that recovery needs fail with EIO, and expects startup to fail."""
    # Use the last extent, because a checkpoint may cover all earlier ones.
    path, offset = last_extent(live.root / "data")
    with open(path, "rb") as file:
        file.seek(offset)
        at = live.memory.find(file.read(disk.SECTOR_BYTES))
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    if at < 0:
        raise Failure(f"the data at offset {offset} of {path.name} is not on the disk")
    live.lost = range(at, at + disk.SECTOR_BYTES)
    server = Millrace(live.root / "data", driver, ARGUMENTS)
    server.log_path = live.folder / "lost.log"
    server.spawn()
    status = server.process.wait(30)
    live.lost = range(0)
    lines = server.log_end().strip().splitlines()
    if status != EXIT_CORRUPT or ".seg at offset " not in lines[-1] or "Input/output error" not in lines[-1]:
        raise Failure(f"exit status {status}: {lines[-1:]}")
    with server:
        return lines[-1][lines[-1].index("log/") :][:70]


def check_dropped_flushes_are_detected(folder, cut, history, driver, rng):
    """Control experiment: the checks must fail if the disk drops flushes."""
    for _ in range(10):
        position = rng.randrange(max(history.ready, len(cut.log) * 2 // 3), len(cut.log))
        image_position = position
        for _ in range(FLUSHES_DROPPED):
            image_position = cut.flushed_before(image_position - 1)
        cut.done, cut.image = 0, bytearray(DISK_BYTES)
        try:
            check_power_loss_at(folder, cut, position, history, driver, rng, image_position)
        except (Failure, crash.stream_oracle.Violation) as failure:
            return f"{failure}"[:80]
    raise Failure("no record was missing although the disk dropped flushes")
