"""Cuts the power below a real file system, and takes sectors away: what `kill -9` and a disk in memory do not show.

A server runs on ext4 on a loop device over a disk that remembers writes and flushes (disk.py), while clients append and
trim. Then, for places in that log: an image of what had been flushed by then, and of what had not any sectors; it is
mounted, a server starts on it, and every append acknowledged by then must be there. So a sync that is missing, or comes
after its acknowledgement, shows. As a control the disk also forgets the last flushes: that must be noticed.

Then the same below a follower of a cluster whose third node is down. The leader stays away afterwards: what the other two
serve, the follower has kept.

These tests need root, /dev/fuse and loop devices, and are skipped without them.

The seed fixes places and sectors; what is written there stays the machine's own.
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

import crash
import disk
import raw_http
from millrace_cluster import READY_SECONDS_MAX, Cluster
from millrace_process import Millrace, binary

DISK_BYTES = 160 << 20
ARGUMENTS = ["--shards", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "112MiB", "--cache-bytes-max", "16MiB"]
# By the size of their records. All are trimmed, so that segments are used again behind checkpoints.
STREAMS = ["small", "mixed", "churn"]
EXIT_DAMAGED = 65
FLUSHES_FORGOTTEN = 10
# Acknowledged batches of a client that its trims leave.
KEPT_COUNT = 20
LOAD_SECONDS = 8


class Failure(Exception):
    """A promise of the server is broken."""


@pytest.fixture(autouse=True)
def skip_without_loop_devices():
    if reason := disk.is_possible():
        pytest.skip(f"cannot simulate power loss: {reason}")


@pytest.mark.every_driver
def test_acknowledged_records_survive_power_loss(tmp_path, driver, seed, rounds):
    rng = random.Random(seed)
    with disk.Disk(tmp_path / "disk", DISK_BYTES) as live:
        live.format_and_mount()
        history = History(live)
        print(append(live, history, driver, rng))
        cut = disk.PowerCut(live)
        print(lose_a_sector(live, driver))
    for place in sorted(rng.randrange(history.ready, len(cut.log)) for _ in range(rounds(default=2, full=12))):
        print(f"power lost at write {place}:", cut_at(tmp_path, cut, place, history, driver, rng))
    print(forget(tmp_path, disk.PowerCut(live), history, driver, rng))


@pytest.mark.full
def test_a_follower_keeps_acknowledged_records_after_power_loss(tmp_path, driver, seed, rounds):
    cut_follower(tmp_path, driver, rounds(default=3, full=3), random.Random(seed))


class History:
    """What clients sent and what was acknowledged, each with the place in the disk's log by which it was."""

    def __init__(self, live):
        self.live = live
        self.ready = 0
        # (stream, batch id) -> bodies
        self.sent = {}
        # (place, stream, first seq_num, bodies)
        self.acked = []
        # stream -> (place when it was sent, point)
        self.trims = {name: [] for name in STREAMS}
        self.problems = []
        # Full, or being emptied: it comes again.
        self.may_fail = {429, 502}

    def place(self):
        return len(self.live.log)


def append(live, history, driver, rng):
    server = Millrace(live.root / "data", driver, ARGUMENTS)
    server.log_path = live.folder / "server.log"
    return load(server.start(), history, LOAD_SECONDS, rng)


def cut_follower(folder, driver, cuts, rng):
    cluster = Cluster(folder, driver, ARGUMENTS)
    leader, follower, behind = cluster.nodes
    with disk.Disk(folder / "disk", DISK_BYTES) as live:
        live.format_and_mount()
        follower.data, history = live.root / "data", History(live)
        # The only majority is gone whenever this disk stands still.
        history.may_fail.add(503)
        with cluster:
            cluster.lead_by(leader)
            behind.kill_running()
            print(load(leader, history, LOAD_SECONDS / 2, rng))
        cut = disk.PowerCut(live)
    as_it_was = behind.data.rename(folder / "behind")

    @contextlib.contextmanager
    def serve(data, _driver):
        follower.data = data
        shutil.copytree(as_it_was, behind.data)
        try:
            follower.spawn()
            behind.spawn()
            cluster.wait([follower, behind])
            # There are leaders, but they commit nothing until the node that was away has copied their groups. That may take longer than a
            # request waits.
            basin, deadline = raw_http.Basin(follower.target, "power-basin"), time.monotonic() + READY_SECONDS_MAX
            while any(basin.stream(name).send("GET", "/records/tail").status == 502 for name in STREAMS):
                cluster.look_alive(deadline)
            yield follower
        finally:
            cluster.__exit__()
            shutil.rmtree(behind.data)

    for place in sorted(rng.randrange(history.ready, len(cut.log)) for _ in range(cuts)):
        cut_at(folder, cut, place, history, driver, rng, serve=serve)


def load(server, history, seconds, rng):
    """Clients append, and then the server is killed."""
    live = history.live
    basin = raw_http.Account(server.target).create_basin(name="power-basin")
    for name in STREAMS:
        basin.create_stream(name=name)
    history.ready = history.place()
    stop = threading.Event()
    seeds = [rng.getrandbits(64) for _ in range(6)]
    crew = [
        threading.Thread(target=client, args=(basin, STREAMS[n % 3], n, history, random.Random(seeds[n]), stop), daemon=True)
        for n in range(6)
    ]
    for worker in crew:
        worker.start()
    time.sleep(seconds)
    metrics = raw_http.request(server.target, "GET", "/metrics").body.decode()
    checkpoints = next(line.split()[-1] for line in metrics.splitlines() if line.startswith("millrace_shard_checkpoints_total{"))
    server.kill()
    stop.set()
    for worker in crew:
        worker.join(30)
    if history.problems:
        raise Failure(history.problems[0])
    flushes = live.log.count(None)
    return f"{len(history.acked)} batches acked, {len(live.log) - flushes} writes, {flushes} flushes, {checkpoints} checkpoints"


def client(basin, name, number, history, rng, stop):
    stream = basin.stream(name)
    largest = {"small": 100, "mixed": 20_000, "churn": 300_000}[name]
    count, starts = 0, []
    while not stop.is_set():
        count += 1
        bodies = [f"{number}-{count}.{n}|" + "p" * rng.randint(0, largest) for n in range(rng.randint(1, 3))]
        history.sent[name, f"{number}-{count}"] = bodies
        try:
            answer = stream.append(*bodies)
            if answer.status == 200:
                start = answer.json()["start"]["seq_num"]
                history.acked.append((history.place(), name, start, bodies))
                starts.append(start)
                if count % 8 == 0 and count > KEPT_COUNT:
                    history.trims[name].append((history.place(), starts[-KEPT_COUNT]))
                    stream.trim(starts[-KEPT_COUNT])
            elif answer.status not in history.may_fail:
                history.problems.append(f"an append is answered {answer}")
        except (OSError, EOFError, raw_http.http.client.HTTPException):
            return


def alone(data, driver):
    server = Millrace(data, driver, ARGUMENTS)
    server.log_path = data.parent.with_name("cut.log")
    server.log_path.unlink(missing_ok=True)
    return server


def cut_at(folder, cut, place, history, driver, rng, shown=None, serve=alone):
    """`shown`: where the disk's memory ends, when that is before what it promised."""
    image = folder / "image"
    cached = cut.write_image(image, place if shown is None else shown, rng)
    with disk.Mounted(image, folder / "root") as root, serve(root / "data", driver) as server:
        basin = raw_http.Basin(server.target, "power-basin")
        found = {name: read(basin.stream(name)) for name in STREAMS}
    count = 0
    for name in STREAMS:
        trimmed = max((point for at, point in history.trims[name] if at <= place), default=0)
        check_sent(name, found[name], history)
        for at, stream, start, bodies in history.acked:
            if stream != name or at > place:
                continue
            count += 1
            for seq_num, body in enumerate(bodies, start):
                if seq_num >= trimmed and found[name].get(seq_num, {}).get("body") != body.encode():
                    raise Failure(f"{name}: {seq_num} was acknowledged at {at} and is not there")
    return f"{cached} writes were in its cache; all of {count} batches acked by then are there"


def read(stream):
    tail = stream.tail()
    return {record["seq_num"]: record for record in crash.read_everything(stream, tail)}


def check_sent(name, found, history):
    """Every record was sent, and its batch is there whole, unless a trim has cut it."""
    first = min(found, default=0)
    batches = {}
    for seq_num, record in found.items():
        if record["headers"]:
            continue  # a trim
        batch, _, index = record["body"].split(b"|")[0].decode("utf-8", "replace").partition(".")
        bodies = history.sent.get((name, batch))
        if bodies is None or bodies[int(index)].encode() != record["body"]:
            raise Failure(f"{name}: {seq_num} is nothing that was sent")
        batches.setdefault(batch, []).append(seq_num - int(index))
    for batch, starts in batches.items():
        size = len(history.sent[name, batch])
        whole = len(set(starts)) == 1 and (len(starts) == size or starts[0] < first)
        if not whole:
            raise Failure(f"{name}: batch {batch} is torn apart: {starts} of {size}")


def last_extent(data):
    """The file and the offset of the last extent of the log."""
    told = subprocess.run([binary(), "inspect", "--extents", data], capture_output=True, text=True, timeout=60).stdout
    found = segment = None
    for name, offset in re.findall(r"^  ([0-9a-f]{16}\.seg)|extent at offset (\d+): .*, good$", told, re.M):
        segment = name or segment
        found = (next(data.glob(f"log/*/{segment}")), int(offset)) if offset else found
    return found


def lose_a_sector(live, driver):
    """A read of a sector that recovery needs fails with EIO, as on a disk that has lost it."""
    # The last extent: a checkpoint may have all before it.
    path, offset = last_extent(live.root / "data")
    with open(path, "rb") as file:
        file.seek(offset)
        at = live.memory.find(file.read(disk.SECTOR_BYTES))
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    if at < 0:
        raise Failure(f"what is at {offset} of {path.name} is not on the disk")
    live.lost = range(at, at + disk.SECTOR_BYTES)
    server = Millrace(live.root / "data", driver, ARGUMENTS)
    server.log_path = live.folder / "lost.log"
    server.spawn()
    status = server.process.wait(30)
    live.lost = range(0)
    said = server.log_end().strip().splitlines()
    if status != EXIT_DAMAGED or ".seg at offset " not in said[-1] or "Input/output error" not in said[-1]:
        raise Failure(f"exit status {status}: {said[-1:]}")
    with server:
        return said[-1][said[-1].index("log/") :][:70]


def forget(folder, cut, history, driver, rng):
    """The control: the checks above must be able to fail."""
    for _ in range(10):
        place = rng.randrange(max(history.ready, len(cut.log) * 2 // 3), len(cut.log))
        shown = place
        for _ in range(FLUSHES_FORGOTTEN):
            shown = cut.flushed_before(shown - 1)
        cut.done, cut.image = 0, bytearray(DISK_BYTES)
        try:
            cut_at(folder, cut, place, history, driver, rng, shown)
        except (Failure, crash.ledger.Violation) as noticed:
            return f"{noticed}"[:80]
    raise Failure("no record was missed although the disk forgot flushes")
