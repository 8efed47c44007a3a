"""Simulates torn writes after a power loss, on real files.

Random sectors are zeroed in the extents that were in flight when the process was killed. Every acknowledged batch must
survive, and every other batch must be whole or absent. If a sector of a durable extent is zeroed instead, the server
must refuse to start and name the segment.

Syncs are slowed down, so that several extents are in flight at the kill.
"""

import random
import re
import shutil
import subprocess
import time

from common import BINARY, EXIT_CORRUPT, expect, server
from harness.protocols import raw_http

SECTOR_BYTES = 512
SYNC_MS = 600
TRIALS = 6
BATCHES = 400
EXTENT = re.compile(r"extent at offset (\d+): lsn (\d+), (\d+) bytes, .* durable before (\d+), valid")


def check_torn_writes(directory, driver, seed):
    rng = random.Random(seed)
    acked_batches, sent = write(directory, driver, rng)
    extents = inspect(directory / "data")
    durable = max(extent.durable for extent in extents)
    unacked_extents = in_flight(directory, extents, durable, len(acked_batches))
    expect(unacked_extents, "nothing was in flight")
    extra_max = 0
    for trial in range(TRIALS):
        data = copy(directory, f"torn-{trial}")
        for extent in unacked_extents:
            missing = rng.choice([0, 0, 0.001, 0.3, 1])
            for sector in range(extent.offset, extent.offset + extent.bytes, SECTOR_BYTES):
                if rng.random() < missing:
                    zero(data / extent.path, sector)
        extra_max = max(extra_max, check(directory / f"torn-{trial}", driver, acked_batches, sent))
    errors = [check_corruption_is_detected(directory, driver, rng, extents, durable, trial) for trial in range(TRIALS)]
    return (
        f"{len(acked_batches)} batches acked, {len(unacked_extents)} extents in flight, "
        f"up to {extra_max} batches kept; then {errors[0]}"
    )


def in_flight(directory, extents, durable, acked):
    """Returns the extents without acknowledged batches. An extent can be acked before a later one marks it durable."""
    suspects = [extent for extent in extents if extent.lsn >= durable]
    while suspects:
        data = copy(directory, "without")
        for extent in suspects:
            zero(data / extent.path, extent.offset, extent.bytes)
        result = subprocess.run([BINARY, "inspect", "--streams", str(data)], capture_output=True, text=True, timeout=60)
        shutil.rmtree(directory / "without")
        if int(re.search(r'"s": records 0\.\.(\d+)', result.stdout)[1]) >= 4 * acked:
            break
        suspects.pop(0)
    return suspects


def write(directory, driver, rng):
    """Pipelines appends and kills the server with extents in flight. Returns the acked and the sent batches."""
    with server(directory, driver, f"sync:slow={SYNC_MS}") as node:
        stream = raw_http.Account(node.target).create_basin(name="torn-basin").create_stream(name="s")
        sent = [
            [f"{batch}.{n} ".encode() + b"t" * rng.choice([10, 3000, 40_000]) for n in range(4)]
            for batch in range(BATCHES)
        ]
        acked = 0
        with raw_http.Session.append(stream, timeout=60) as session:
            session.read_head()
            for bodies in sent[:20]:
                session.send_frame(raw_http.append_input(records(bodies)))
            while acked < 20:
                session.read_ack()
                acked += 1
            for bodies in sent[20:]:
                session.send_frame(raw_http.append_input(records(bodies)))
            # The first extent is written alone, and the others follow once it is durable.
            first = session.read_ack()
            time.sleep(SYNC_MS / 3000)
            node.kill()
            acked += 1
            try:
                while session.read_frame() is not None:
                    acked += 1
            except OSError, EOFError, raw_http.http.client.HTTPException, AssertionError:
                pass
        expect(first["start"]["seq_num"] == 80, f"{first}")
    return sent[:acked], sent


def check(directory, driver, acked_batches, sent):
    """Checks that recovery keeps a prefix of `sent` with all acked batches. Returns the number of extra batches."""
    with server(directory, driver, "") as node:
        stream = raw_http.Basin(node.target, "torn-basin").stream("s")
        tail = stream.tail()["seq_num"]
        expect(tail % 4 == 0, f"a batch is incomplete: {tail} records")
        expect(
            tail // 4 >= len(acked_batches), f"{len(acked_batches)} batches were acked, but only {tail // 4} are stored"
        )
        bodies = []
        with raw_http.Session.read(stream, seq_num=0, count=tail) as session:
            expect(session.read_head() == 200, f"the stream is unreadable: {session.status}")
            for flag, payload in raw_http.frames(session.read_rest()):
                expect(not flag & raw_http.TERMINAL, f"the read failed: {payload}")
                bodies += [record["body"] for record in raw_http.read_batch(payload)["records"]]
        expect(bodies == [body for batch in sent[: tail // 4] for body in batch], "wrong records")
        expect(stream.append("after", match_seq_num=tail).status == 200, "an append after recovery failed")
        node.kill()
    shutil.rmtree(directory)
    return tail // 4 - len(acked_batches)


def check_corruption_is_detected(directory, driver, rng, extents, durable, trial):
    """Zeroes a non-empty sector of an extent that a later extent marks durable, and expects startup to fail."""
    data = copy(directory, f"lost-{trial}")
    extent = rng.choice([extent for extent in extents if extent.lsn + extent.bytes <= durable])
    content = (data / extent.path).read_bytes()[extent.offset : extent.offset + extent.bytes]
    sectors = [at for at in range(0, extent.bytes, SECTOR_BYTES) if any(content[at : at + SECTOR_BYTES])]
    zero(data / extent.path, extent.offset + rng.choice(sectors))
    node = server(directory / f"lost-{trial}", driver, "")
    node.spawn()
    expect(node.process.wait(30) == EXIT_CORRUPT, f"exit status {node.process.returncode}: {node.log_end()}")
    error_line = next(line for line in node.log_end().splitlines() if line.startswith("millrace: shard"))
    expect(f"segment {extent.path.name}" in error_line and "is corrupt" in error_line, error_line)
    shutil.rmtree(directory / f"lost-{trial}")
    return error_line[:90]


class Extent:
    def __init__(self, path, numbers):
        self.path = path
        self.offset, self.lsn, self.bytes, self.durable = map(int, numbers)


def inspect(data):
    result = subprocess.run([BINARY, "inspect", "--extents", str(data)], capture_output=True, text=True, timeout=60)
    expect(result.returncode == 0, f"{result.stdout[-500:]} {result.stderr[-500:]}")
    extents, path = [], None
    for line in result.stdout.splitlines():
        if name := re.match(r"  ([0-9a-f]{16}\.seg)", line):
            path = next(data.glob(f"log/*/{name[1]}")).relative_to(data)
        elif numbers := EXTENT.search(line):
            extents.append(Extent(path, numbers.groups()))
    return extents


def copy(directory, name):
    """Copies the data directory into the new subdirectory `name`, and returns the copy's path."""
    (directory / name).mkdir()
    subprocess.run(["cp", "-r", "--sparse=always", str(directory / "data"), str(directory / name / "data")], check=True)
    return directory / name / "data"


def zero(path, at, count=SECTOR_BYTES):
    with open(path, "r+b") as file:
        file.seek(at)
        file.write(bytes(count))


def records(bodies):
    return [raw_http.Encoded(raw_http.append_record(body)) for body in bodies]
