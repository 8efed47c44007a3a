"""Tests recovery from on-disk corruption.

If durable data is corrupt, the server refuses to start and names the file. Data that was not yet durable is truncated.
The server must never serve wrong records, crash or hang.
"""

import os
import pathlib
import random
import re
import shutil
import subprocess
import sys
import time

import pytest

from harness.protocols import raw_http
from harness.servers.millrace_process import START_SECONDS_MAX, Millrace, binary
from harness.suite.markers import full_except_first

pytestmark = pytest.mark.xdist_group("corruption")

SECTOR_BYTES = 4096
# With small segments, 60 MiB fills several of them. With one shard, a single log holds all records.
ARGUMENTS = ["--shards", "1", "--segment-bytes", "16MiB", "--cache-bytes-max", "16MiB"]
# Recovery may treat only the last extents as torn, because no later extent confirms that they were durable. They hold a
# few appends of at most four records each.
MISSING_RECORDS_MAX = 40


class Failure(Exception):
    """The server violated a guarantee."""


@pytest.fixture(scope="module")
def original(tmp_path_factory, driver):
    """The data directory that each test copies and then corrupts."""
    original = OriginalData(tmp_path_factory.mktemp("corruption") / "original", driver)
    original.write()
    yield original
    shutil.rmtree(original.data.parent)


def test_a_second_server_on_the_same_directory_rejects_to_start(original):
    original.check_second_server_fails()


def test_an_intact_copy_has_every_record(original):
    CorruptedCopy(original, "whole").expect_all()


def test_inspect_lists_the_extents(original):
    original.inspect()


@pytest.mark.parametrize("fraction", full_except_first([0.5, 0.2, 0.8]))
def test_a_flipped_byte_in_the_log_prevents_start_up(original, fraction):
    CorruptedCopy(original, "flip").flip_in_log(fraction)


def test_accept_data_loss_serves_the_log_up_to_the_corruption(original):
    CorruptedCopy(original, "accept").accept_loss()


def test_a_start_that_accepts_a_loss_and_then_fails_must_be_repeated(original):
    CorruptedCopy(original, "repeat").accept_loss_in_a_failing_start()


def test_a_torn_last_extent_is_truncated(original):
    CorruptedCopy(original, "torn").tear_last_sector()


def test_a_truncated_segment_is_rejected_or_read_to_its_end(original):
    CorruptedCopy(original, "short").truncate_last_segment()


def test_a_missing_segment_prevents_start_up(original):
    CorruptedCopy(original, "missing").remove_middle_segment()


def test_random_corruption_never_yields_wrong_records(original, seed, rounds):
    rng = random.Random(f"{seed} damage")
    for _ in range(rounds(default=2, full=12)):
        CorruptedCopy(original, "random").random_flip(random.Random(rng.getrandbits(64)))


class Unreadable(Exception):
    """The server reported with a 5xx status that it cannot read stored records. This is an acceptable outcome."""

    def __init__(self, bodies):
        super().__init__(f"unreadable starting at record {len(bodies)}")
        self.bodies = bodies


class OriginalData:
    """A data directory with about 60 MiB in two streams, written in many commits."""

    def __init__(self, data, driver):
        self.data = data
        self.driver = driver
        self.basin_name = "corruption-basin"
        self.records = {}

    def write(self):
        rng = random.Random("data")
        server = Millrace(self.data, self.driver, ARGUMENTS).start()
        try:
            basin = raw_http.Account(server.target).create_basin(name=self.basin_name)
            for name in ("one", "two"):
                basin.create_stream(name=name)
            records = {"one": [], "two": []}
            for i in range(600):
                name = rng.choice(["one", "two"])
                bodies = [f"{name} {i} {n} " + "d" * rng.randint(0, 80_000) for n in range(rng.randint(1, 4))]
                response = basin.stream(name).append(*bodies)
                if response.status != 200:
                    raise Failure(f"{response}")
                records[name] += [body.encode() for body in bodies]
        finally:
            # A clean shutdown may write a checkpoint. Kill the server instead, so that the tests exercise log recovery.
            server.kill()
        self.records = records
        return (
            f"{sum(path.stat().st_blocks * 512 for path in self.segments()) >> 20} "
            f"MiB on disk in {len(self.segments())} segments"
        )

    def segments(self):
        return log_segments(self.data)

    def check_second_server_fails(self):
        with Millrace(self.copy("locked"), self.driver, ARGUMENTS) as first:
            second = Millrace(first.data, self.driver, ARGUMENTS)
            second.log_path = first.data.with_name("second.log")
            second.spawn()
            expect_startup_error(second, first.data.name)
            if not first.healthy():
                raise Failure("the first server became unhealthy")

    def run_inspect(self):
        command = [binary(), "inspect", "--extents", "--streams", str(self.copy("inspect"))]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, errors="replace")

    def inspect(self):
        result = self.run_inspect()
        if result.returncode != 0:
            raise Failure(f"exit status {result.returncode}: {result.stderr[-500:]}")
        lines = result.stdout.splitlines()
        if not any(".seg" in line or "extent" in line for line in lines):
            raise Failure(f"no extent in {len(lines)} lines: {result.stdout[:500]}")
        return f"{len(lines)} lines"

    def copy(self, name):
        target = self.data.with_name(name)
        shutil.rmtree(target, ignore_errors=True)
        # Segments are mostly zeros, so make a sparse copy.
        subprocess.run(["cp", "-r", "--sparse=always", str(self.data), str(target)], check=True)
        target.with_name(target.name + ".log").unlink(missing_ok=True)
        return target


class CorruptedCopy:
    """A copy of the original data directory, which one test corrupts."""

    def __init__(self, original, name):
        self.original = original
        self.data = original.copy(name)
        self.server = Millrace(self.data, original.driver, ARGUMENTS)

    # ------------------------------------------------------------ corruption

    def flip_in_log(self, fraction):
        """Flips a byte that is known to be durable: it is in the middle of the written data, and later extents follow
        it.
        """
        path, end = last_written(log_segments(self.data))
        at = nonzero_byte(path, int(end * fraction))
        flip(path, at)
        self.server.spawn()
        expect_startup_error(self.server, path.name)
        return f"{path.name} at {at} of {end}"

    def accept_loss(self):
        """Recovers with `--accept-data-loss`, as the start-up error advises. Records before the corruption must survive
        this start and the next.
        """
        self.flip_in_log(0.5)
        arguments = [*ARGUMENTS, "--accept-data-loss", "--skip-seq-nums", "0"]
        with Millrace(self.data, self.original.driver, arguments) as server:
            output = self.check_prefix(server, missing_max=sys.maxsize)
            surviving = [read(server, self.original.basin_name, name) for name in ("one", "two")]
        if not any(surviving):
            raise Failure("no records survived")
        with self.server as server:
            if [read(server, self.original.basin_name, name) for name in ("one", "two")] != surviving:
                raise Failure("the records changed after another restart")
        return output

    def accept_loss_in_a_failing_start(self):
        """The failing start gives a truncated segment its size again, so the log no longer shows the loss."""
        path, end = last_written(log_segments(self.data))
        os.truncate(path, end - SECTOR_BYTES)
        # A start fails on this after it has repaired the segments.
        obstacle = path.parent / "end"
        obstacle.unlink(missing_ok=True)
        obstacle.mkdir()
        accepting = Millrace(self.data, self.original.driver, [*ARGUMENTS, "--accept-data-loss"])
        accepting.spawn()
        expect_startup_error(accepting, None)
        assert path.stat().st_size == 16 << 20
        obstacle.rmdir()
        self.server.spawn()
        expect_startup_error(self.server, "a start with --accept-data-loss has truncated the log")
        for server in (accepting, self.server):
            with server:
                stream = raw_http.Basin(server.target, self.original.basin_name).stream("one")
                assert stream.send("GET", "/records/tail").json()["tail"]["seq_num"] > 2_000_000_000

    def tear_last_sector(self):
        path, end = last_written(log_segments(self.data))
        with open(path, "r+b") as file:
            file.seek(end - SECTOR_BYTES)
            file.write(os.urandom(SECTOR_BYTES // 2) + bytes(SECTOR_BYTES // 2))
        with self.server as server:
            return self.check_prefix(server)

    def truncate_last_segment(self):
        path, end = last_written(log_segments(self.data))
        with open(path, "r+b") as file:
            file.truncate(end - SECTOR_BYTES)
        self.server.spawn()
        return self.expect_startup_error_or_correct_data()

    def remove_middle_segment(self):
        written = [path for path in log_segments(self.data) if last_nonzero(path) > SECTOR_BYTES]
        if len(written) < 3:
            raise Failure(f"the log has only {len(written)} written segments: write more")
        victim = written[len(written) // 2]
        victim.unlink()
        self.server.spawn()
        return self.expect_startup_error_or_correct_data(missing_max=0)

    def random_flip(self, rng):
        """Flips up to eight non-zero bytes in a random file."""
        files = [path for path in sorted(self.data.rglob("*")) if path.is_file() and last_nonzero(path) > 0]
        path = rng.choice(files)
        offsets = [nonzero_byte(path, rng.randrange(last_nonzero(path))) for _ in range(rng.choice([1, 1, 8]))]
        for at in offsets:
            flip(path, at, rng.randint(1, 255))
        self.server.spawn()
        return f"{path.relative_to(self.data)} at {offsets[0]}: {self.expect_startup_error_or_correct_data()}"

    # ------------------------------------------------------------ checks

    def expect_all(self):
        with self.server as server:
            for name, bodies in self.original.records.items():
                if read(server, self.original.basin_name, name) != bodies:
                    raise Failure(f"stream {name} differs")

    def check_prefix(self, server, missing_max=MISSING_RECORDS_MAX):
        """Checks that each stream has its original records, except for a few at the end, and accepts appends."""
        missing = 0
        for name in ("one", "two"):
            expected = self.original.records[name]
            try:
                actual = read(server, self.original.basin_name, name)
            except Unreadable as unreadable:
                if unreadable.bodies != expected[: len(unreadable.bodies)]:
                    raise Failure(f"stream {name}: wrong records before the corruption") from unreadable
                return f"started, {name} is {unreadable}"
            if actual != expected[: len(actual)]:
                raise Failure(
                    f"stream {name}: "
                    f"record {next(i for i, (a, b) in enumerate(zip(actual, expected)) if a != b)} is wrong"
                )
            missing += len(expected) - len(actual)
            response = (
                raw_http.Basin(server.target, self.original.basin_name)
                .stream(name)
                .append("after", match_seq_num=len(actual))
            )
            if response.status != 200:
                raise Failure(f"stream {name} rejected an append: {response}")
        if missing > missing_max:
            raise Failure(f"the server started but silently lost {missing} acknowledged records")
        return f"started, {missing} records truncated"

    def expect_startup_error_or_correct_data(self, missing_max=MISSING_RECORDS_MAX):
        """Checks that the server either exits with an error message, or serves all records except those in the last
        extents.
        """
        deadline = time.monotonic() + START_SECONDS_MAX
        try:
            while time.monotonic() < deadline:
                if not self.server.alive():
                    return "refused: " + expect_startup_error(self.server, None)
                if self.server.healthy():
                    return self.check_prefix(self.server, missing_max)
                time.sleep(0.02)
            raise Failure(f"the server neither started nor exited: {self.server.log_end()}")
        finally:
            self.server.kill()


def expect_startup_error(server, named):
    """Checks that the server exits with an error, without a panic, and mentions `named`. Returns the last line of its
    output.
    """
    try:
        status = server.process.wait(START_SECONDS_MAX)
    except subprocess.TimeoutExpired:
        healthy = server.healthy()
        server.kill()
        raise Failure(
            f"the server {'is serving' if healthy else 'hangs'} instead of refusing to start: {server.log_end()}"
        ) from None
    output = re.sub(r"\x1b\[[0-9;]*m", "", server.log_end())
    if status <= 0:
        raise Failure(f"exit status {status} instead of an error: {output}")
    if "panicked" in output:
        raise Failure(f"a panic instead of a message: {output}")
    if named is not None and named not in output:
        raise Failure(f"exit status {status}, but the message does not name {named}: {output}")
    return output.strip().splitlines()[-1][:200] if output.strip() else ""


def read(server, basin_name, stream_name):
    stream = raw_http.Basin(server.target, basin_name).stream(stream_name)
    response = stream.send("GET", "/records/tail")
    if response.status == 404:
        return []
    tail = response.json()["tail"]["seq_num"]
    if tail == 0:
        return []
    with raw_http.Session.read(stream, seq_num=0, count=tail) as session:
        bodies = []
        if session.read_head() >= 500:
            raise Unreadable(bodies)
        if session.status != 200:
            raise Failure(f"stream {stream_name} cannot be read: {session.status}")
        for flag, payload in raw_http.frames(session.read_rest()):
            if flag & raw_http.TERMINAL:
                if raw_http.terminal(payload)[0] >= 500:
                    raise Unreadable(bodies)
                raise Failure(f"stream {stream_name} cannot be read: {raw_http.terminal(payload)}")
            bodies += [record["body"] for record in raw_http.read_batch(payload)["records"]]
    if len(bodies) != tail:
        raise Failure(f"stream {stream_name}: {len(bodies)} records below tail {tail}")
    return bodies


# ---------------------------------------------------------------- files


def log_segments(data):
    return sorted(pathlib.Path(data).glob("log/**/*.seg"))


def last_nonzero(path):
    """Returns the end offset of the written part of a zero-filled file. For a segment, rounds up to a whole sector."""
    end = 0
    with open(path, "rb") as file:
        at = 0
        while block := file.read(1 << 20):
            stripped = len(block.rstrip(b"\0"))
            if stripped:
                end = at + stripped
            at += len(block)
    return -(-end // SECTOR_BYTES) * SECTOR_BYTES if path.suffix == ".seg" else end


def last_written(segments):
    """Returns the last segment that contains data, and the end offset of that data."""
    written = [(path, last_nonzero(path)) for path in segments]
    return [(path, end) for path, end in written if end > SECTOR_BYTES][-1]


def nonzero_byte(path, start):
    """Returns the offset of the first non-zero byte at or after `start`, wrapping around, so that a flip misses
    padding.
    """
    for at in (start, 0):
        with open(path, "rb") as file:
            file.seek(at)
            while block := file.read(1 << 16):
                stripped = block.lstrip(b"\0")
                if stripped:
                    return at + len(block) - len(stripped)
                at += len(block)
    raise Failure(f"{path} contains only zeros")


def flip(path, at, mask=0xFF):
    with open(path, "r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ mask]))
