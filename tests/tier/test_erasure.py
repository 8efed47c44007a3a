"""The erasure deadline on real servers, whose clocks are shifted by weeks."""

import itertools
import mmap

import pytest

from harness.faults.shifted_clock import Clock
from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace, wait_until

pytestmark = [pytest.mark.millrace_only, pytest.mark.ci]

DAY_SECONDS = 86_400
NAME, SECRET = "name-of-the-deleted-user", "record-of-the-deleted-user"
# The live record shares a chunk with the deleted one, and is most of it.
KEPT = "k" * 10_000
SMALL = [
    "--shards",
    "1",
    "--workers",
    "1",
    "--raft-groups",
    "1",
    "--segment-bytes",
    "16MiB",
    "--log-bytes-max",
    "128MiB",
]
FOREVER = {"retention_policy": {"infinite": {}}}


def files_with(folder, text):
    def contains(path):
        try:
            with path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as content:
                return content.find(text.encode()) >= 0
        except FileNotFoundError, IsADirectoryError, ValueError:
            return False

    return [path for path in folder.rglob("*") if contains(path)]


def run_day(server, clock, day, until):
    """Restarts the server on that day, because a running one distrusts such a step. Lets minutes pass `until`."""
    server.kill()
    clock.shift(wall_seconds=day * DAY_SECONDS, monotonic_seconds=0)
    server.start()
    shifts = itertools.count(step=120)

    def step():
        seconds = next(shifts)
        clock.shift(wall_seconds=day * DAY_SECONDS + seconds, monotonic_seconds=seconds)
        # The request wakes the shard, which then finds that its timers have expired.
        assert raw_http.Basin(server.target, "erasure-test").stream("kept").tail()["seq_num"] == 1
        return until(seconds)

    wait_until(step, f"the work of day {day}", 120, interval=0.1)


@pytest.mark.parametrize("has_tier", [False, True])
def test_a_deleted_stream_leaves_all_files_by_the_deadline_and_not_weeks_earlier(tmp_path, has_tier):
    clock, stored = Clock(tmp_path), tmp_path / "stored"
    stored.mkdir()
    tier = ["--tier", f"file:{stored}/bucket", "--tier-compression", "none", "--tier-flush", "1s"]
    server = Millrace(stored / "data", arguments=SMALL + (tier if has_tier else []))
    server.environment = clock.environment
    server.log_path = tmp_path / "server.log"
    with server:
        basin = raw_http.Account(server.target).create_basin(name="erasure-test")
        deleted, kept = basin.create_stream(FOREVER, name=NAME), basin.create_stream(FOREVER, name="kept")
        assert deleted.append(SECRET).status == kept.append(KEPT).status == 200
        if has_tier:
            wait_until(lambda: files_with(stored / "bucket", KEPT), "the upload")
        assert deleted.send("DELETE").status == 202
        assert server.metric("millrace_shard_oldest_local_record_seconds") >= 0

        run_day(server, clock, 2, until=lambda seconds: seconds > 1200)
        assert files_with(stored / "data", SECRET)

        run_day(server, clock, 26, until=lambda _: not files_with(stored, SECRET) and not files_with(stored, NAME))
        server.kill_running()
        server.start()
        response = raw_http.Basin(server.target, "erasure-test").stream("kept").read(seq_num=0)
        assert [record["body"] for record in response.json()["records"]] == [KEPT]
