"""Injects I/O errors, short writes, full disks and slow disks, and checks docs/concepts/durability.md.

Needs a binary with the `faults` feature, named by MILLRACE_FAULTS_BIN.

The seed determines when faults occur and what clients send, but not the interleaving of threads.
"""

import pathlib
import random
import re
import subprocess
import threading
import time

import pytest

import crash
import full
import raw_http
import torn
from lives import BINARY, EXIT_DAMAGED, EXIT_DEVICE, EXIT_SETTINGS, EXIT_SYSTEM, expect, server, until
from markers import full_except_first
from millrace_process import binary

pytestmark = pytest.mark.every_driver

# Each fatal fault of the log device, with a pattern that the final log line must match.
DEATHS = [
    ("write:eio", "write .* Input/output error"),
    ("sync:eio", "sync .* Input/output error"),
    ("write:short", "write .* only [0-9]+ of [0-9]+ bytes"),
    ("write:enospc", "write .* No space left on device"),
]
SHORTAGES = [("emfile", "Too many open files"), ("enfile", "Too many open files"), ("enomem", "Cannot allocate memory")]
# The error for an unknown plan, which only a build with the feature contains. The variable's name is in every build.
REFUSAL = b"MILLRACE_FAULTS: `"


@pytest.mark.full
def test_a_default_build_cannot_inject_faults():
    assert REFUSAL in pathlib.Path(BINARY).read_bytes(), f"{BINARY} was built without the feature"
    assert REFUSAL not in pathlib.Path(binary()).read_bytes(), f"{binary()} was built with the feature"


def test_an_unknown_plan_is_rejected(tmp_path, driver):
    one = server(tmp_path, driver, "write:oops")
    one.spawn()
    assert one.process.wait(30) == EXIT_SETTINGS
    assert "`oops` of `write:oops` is not known" in one.log_end()


@pytest.mark.parametrize(("plan", "message"), full_except_first(DEATHS))
def test_a_failed_log_write_ends_the_process_and_loses_nothing(tmp_path_factory, driver, seed, rounds, plan, message):
    rng = random.Random(f"{seed} {plan}")
    for _ in range(rounds()):
        die(tmp_path_factory.mktemp("write"), driver, f"{plan}:at={rng.randint(20, 300)}", message, rng.getrandbits(32))


def test_a_read_error_fails_only_the_affected_reads(tmp_path, driver):
    unreadable(tmp_path, driver)


def test_an_unreadable_sector_prevents_start_up(tmp_path, driver):
    unreadable_at_start(tmp_path, driver)


def test_recovered_extents_are_synced_before_they_are_served(tmp_path, driver):
    unsynced_at_start(tmp_path, driver)


def test_a_slow_device_delays_requests_but_fails_none(tmp_path, driver):
    slow(tmp_path, driver, "sync:slow=20,write:slow=1500:at=40,read:slow=50")


def test_a_full_file_system_stops_appends_until_space_is_freed(tmp_path, driver):
    full.file_system(tmp_path, driver)


@pytest.mark.full
@pytest.mark.parametrize(("errno", "message"), SHORTAGES)
def test_resource_exhaustion_while_opening_segments_only_delays_requests(tmp_path, driver, errno, message):
    full.shortage(tmp_path, driver, errno, message)


@pytest.mark.full
@pytest.mark.parametrize("plan", ["checkpoint:enospc", "rename:eio"])
def test_failing_checkpoints_stop_appends_until_one_succeeds(tmp_path, driver, plan):
    full.checkpoint(tmp_path, driver, plan)


@pytest.mark.full
def test_failed_segment_preparation_is_retried(tmp_path, driver):
    full.now_and_then(tmp_path, driver)


@pytest.mark.full
def test_torn_writes_lose_no_acknowledged_record(tmp_path_factory, driver, seed, rounds):
    rng = random.Random(seed)
    for _ in range(rounds()):
        torn.ends(tmp_path_factory.mktemp("torn"), driver, rng.getrandbits(32))


def die(place, driver, plan, said, seed):
    """Appends until the fault ends the process, then restarts without faults and verifies every stream."""
    one = server(place, driver, plan)
    run = crash.Run(one, random.Random(seed), 10)
    one.start()
    basin = raw_http.Basin(one.target, run.basin_name)
    run.create(basin)
    stop = threading.Event()
    crew = run.make_clients(basin, 0, stop)
    for worker in crew:
        worker.start()
    until(60, lambda: not one.alive(), "the fault does not end the process")
    stop.set()
    for worker in crew:
        worker.join(30)
        expect(not worker.is_alive(), f"{worker.name} hangs although the server has exited")
        if worker.problem:
            raise worker.problem
    expect(one.process.returncode == EXIT_DEVICE, f"exit status {one.process.returncode}")
    told = [line for line in one.log_end().splitlines() if "the log cannot be written" in line]
    expect(len(told) == 1 and re.search(said, told[0]) and ".seg" in told[0], f"unexpected error lines: {told}")
    expect("panicked" not in one.log_end(), one.log_end())
    one.environment["MILLRACE_FAULTS"] = ""
    one.start()
    records = run.verify(raw_http.Basin(one.target, run.basin_name))
    expect(one.terminate() == 0, "the server did not stop cleanly")
    return f"{sum(worker.acked for worker in crew)} batches acked, {records} records verified"


def unreadable(place, driver):
    """Reads that hit the fault fail promptly, other requests succeed, and all records are readable afterwards."""
    bad = place / "bad"
    with server(place, driver, f"read:eio:while={bad}", ["--cache-bytes-max", "16MiB"]) as one:
        basin = raw_http.Account(one.target).create_basin()
        stream = basin.create_stream(name="old")
        bodies = [f"{number} " + "r" * 60_000 for number in range(700)]
        for at in range(0, len(bodies), 10):
            expect(stream.append(*bodies[at : at + 10]).status == 200, "an append fails")
        bad.touch()
        answer = stream.read(seq_num=0, count=10)
        expect(answer.status == 500 and answer.code == "storage", f"an unreadable record returned {answer}")
        with raw_http.Session.read(stream, seq_num=0, count=700) as session:
            status = session.read_head()
            if status == 200:
                status, _ = session.read_terminal()
            expect(status == 500, f"a read session returned {status}")
        expect(stream.append("new").status == 200, "an append failed during the read fault")
        expect(stream.read(tail_offset=1).json()["records"][0]["body"] == "new", "a read from the cache failed")
        said = [line for line in one.log_end().splitlines() if "read " in line and "Input/output error" in line]
        expect(said and any(name in said[0] for name in (".seg", ".tbl")), f"the read error was not logged: {one.log_end()}")
        bad.unlink()
        got = []
        while len(got) < len(bodies):
            got += [record["body"] for record in stream.read(seq_num=len(got), count=1000).json()["records"]]
        expect(got[: len(bodies)] == bodies, "wrong records")
        expect(one.terminate() == 0, "the server did not stop cleanly")
    return answer.json()["message"]


def unreadable_at_start(place, driver):
    one = server(place, driver, "")
    with one:
        stream = raw_http.Account(one.target).create_basin().create_stream(name="s")
        expect(stream.append("kept").status == 200, "an append fails")
    one.environment["MILLRACE_FAULTS"] = "image:eio:after=3"
    one.spawn()
    expect(one.process.wait(30) == EXIT_DAMAGED, f"exit status {one.process.returncode}: {one.log_end()}")
    told = one.log_end().splitlines()[-1]
    expect(re.search(r"does not give back .*\.seg at offset \d+: Input/output error", told), told)
    inspected = subprocess.run([BINARY, "inspect", str(one.data)], capture_output=True, text=True, timeout=60)
    expect(inspected.returncode == 0, f"inspect should ignore the fault plan: {inspected}")
    one.environment["MILLRACE_FAULTS"] = ""
    with one:
        stream.basin.target = stream.target = one.target
        expect(stream.read(seq_num=0).json()["records"][0]["body"] == "kept", "the record is missing")
    return told[told.index("log/") :][:60]


def unsynced_at_start(place, driver):
    """A kill leaves unsynced extents in caches. If recovery cannot sync them, the server must not start."""
    one = server(place, driver, "")
    one.start()
    stream = raw_http.Account(one.target).create_basin().create_stream(name="s")
    expect(stream.append("kept").status == 200, "an append fails")
    one.kill()
    one.environment["MILLRACE_FAULTS"] = "resync:eio"
    one.spawn()
    expect(one.process.wait(30) == EXIT_SYSTEM, f"exit status {one.process.returncode}: {one.log_end()}")
    told = one.log_end().splitlines()[-1]
    expect(re.search(r"sync .*\.seg: Input/output error", told), told)
    one.environment["MILLRACE_FAULTS"] = ""
    with one:
        stream.basin.target = stream.target = one.target
        expect(stream.read(seq_num=0).json()["records"][0]["body"] == "kept", "the record is missing")
    return told[-80:]


def slow(place, driver, plan):
    """Every request succeeds on a slow device, and shutdown is clean."""
    one = server(place, driver, plan)
    with one:
        basin = raw_http.Account(one.target).create_basin()
        problems, counts, slowest = [], [0] * 8, [0.0] * 8
        over = threading.Event()

        def work(number):
            stream = basin.stream(f"s{number % 4}")
            while not over.is_set():
                started = time.monotonic()
                answer = stream.append(f"{number} {counts[number]}")
                slowest[number] = max(slowest[number], time.monotonic() - started)
                if answer.status != 200:
                    problems.append(answer)
                    return
                counts[number] += 1

        for number in range(4):
            basin.create_stream(name=f"s{number}")
        threads = [threading.Thread(target=work, args=(number,), daemon=True) for number in range(8)]
        for thread in threads:
            thread.start()
        time.sleep(5)
        over.set()
        for thread in threads:
            thread.join(30)
        expect(not any(thread.is_alive() for thread in threads), "an append hangs")
        expect(not problems, f"an append was rejected: {problems}")
        expect(max(slowest) >= 1.4, "the fault was not triggered")
        expect(min(counts) > 20, f"too slow: {counts}")
        started = time.monotonic()
        expect(one.terminate() == 0, "the server did not stop cleanly")
        expect(time.monotonic() - started < 15, "shutdown took too long")
    with server(place, driver, "") as again:
        basin.target = again.target
        tails = [raw_http.Basin(again.target, basin.name).stream(f"s{number}").tail()["seq_num"] for number in range(4)]
        expect(sum(tails) == sum(counts), f"{sum(counts)} acknowledged, {sum(tails)} stored")
    return f"{sum(counts)} appends, the slowest {max(slowest):.1f} s"
