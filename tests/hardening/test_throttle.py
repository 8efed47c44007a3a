"""Catch-up reads are throttled while append latency suffers, and only then."""

import contextlib
import json
import statistics
import subprocess
import threading
import time

import pytest

import raw_http
from millrace_process import Millrace, binary, faults_binary


@contextlib.contextmanager
def appending(stream, pause_seconds):
    stop = threading.Event()

    def append():
        while not stop.wait(pause_seconds):
            stream.append("meanwhile")

    thread = threading.Thread(target=append)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@pytest.mark.full
@pytest.mark.exclusive
def test_catch_up_is_throttled_during_slow_appends_and_then_tails(tmp_path, driver):
    slow_disk = tmp_path / "slow-disk"
    server = Millrace(tmp_path / "data", driver, ["--shards", "1", "--catch-up-rate", "4MiB"])
    server.binary = faults_binary()
    server.environment["MILLRACE_FAULTS"] = f"write:slow=8:while={slow_disk}"
    with server:
        basin = raw_http.Account(server.target).create_basin()
        stream, other = basin.create_stream(), basin.create_stream()
        for _ in range(20):
            assert stream.append("x" * 1_000_000).status == 200
            assert other.append("baseline").status == 200
        slow_disk.touch()
        with appending(other, 0), appending(other, 0):
            assert other.append("slow").status == 200
            started_at, found = time.monotonic(), []
            with raw_http.Session.read(stream, seq_num=0) as session:
                session.read_head()
                for count in (20, 21):
                    while len(found) < count:
                        records = raw_http.read_batch(session.read_frame()[1])["records"]
                        found += [record["seq_num"] for record in records]
                    assert stream.append("new").status == 200
        assert found == list(range(21))
        assert time.monotonic() - started_at > 2, "20 MB should take more than 4 s at this rate"


def catch_up_speed(data, driver, arguments):
    """Returns the catch-up throughput in MiB/s while another stream gets five appends per second."""
    report = data.with_suffix(".json")
    with Millrace(data, driver, arguments) as server:
        with appending(raw_http.Account(server.target).create_basin().create_stream(), 0.2):
            options = ["--scenario", "catch-up", "--repeat", "2", "--duration", "3s", "--json", report]
            subprocess.run([binary(), "bench", "--endpoint", server.target, *options], check=True, timeout=200)
    return json.loads(report.read_text())["rows"][0]["value"]["median"]


@pytest.mark.full
@pytest.mark.exclusive
def test_a_trickle_of_appends_does_not_cap_catch_up(tmp_path, driver):
    def ratio(turn):
        limited = catch_up_speed(tmp_path / f"limited-{turn}", driver, [])
        return limited / catch_up_speed(tmp_path / f"unlimited-{turn}", driver, ["--catch-up-rate", "0"])

    assert statistics.median(map(ratio, range(3))) >= 0.7
