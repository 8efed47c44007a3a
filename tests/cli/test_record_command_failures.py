"""`millrace append` and `read --follow` while the server crashes, stalls and restarts."""

import json
import signal
import subprocess

import pytest

from harness.commands.client_command import SECONDS_MAX, Cli, address, read_line
from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace, free_port, suspend, wait_until


@pytest.fixture
def server(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ["--shards", "1", "--segment-bytes", "16MiB"]) as server:
        yield server


@pytest.fixture
def stream(server):
    return raw_http.Account(server.target).create_basin().create_stream()


@pytest.fixture
def cli(server):
    return Cli(server.target)


@pytest.fixture
def numbers():
    """A pipe with the numbers from 0, one on each line."""
    with subprocess.Popen(["seq", "0", "1000000000"], stdout=subprocess.PIPE) as source:
        yield source.stdout
        source.kill()


def start_again(server):
    """Starts the server on the same port."""
    server.spawn()
    wait_until(server.healthy, "the server has restarted")


def check_prefix(cli, stream, tally):
    """Checks that the stream has all acknowledged numbers, then some of the unknown ones, and nothing else."""
    stored = cli.run("read", address(stream)).stdout.split()
    assert 0 < tally["acknowledged"] <= len(stored) <= tally["acknowledged"] + tally["unknown"]
    assert stored == [b"%d" % number for number in range(len(stored))]


def test_unreachable_server_is_reported_at_once():
    error = Cli(f"http://127.0.0.1:{free_port()}").error("append", "logs-basin/app", data=b"a\n", status=3)
    assert "records acknowledged: 0" in error and "millrace serve" in error


def test_interrupt_waits_for_the_records_in_flight(cli, stream, numbers):
    with cli.spawn("append", address(stream), "--json", stdin=numbers) as writer:
        wait_until(lambda: stream.tail()["seq_num"] > 0, "the append has started")
        writer.send_signal(signal.SIGINT)
        status, tally = writer.wait(SECONDS_MAX), json.load(writer.stdout)
    # Only a server that stalls for ten seconds leaves an outcome unknown.
    assert status == (4 if tally["unknown"] else 130)
    check_prefix(cli, stream, tally)


def test_records_in_flight_during_a_crash_are_stored_once(cli, server, stream):
    with cli.spawn("append", address(stream), "--json") as writer:
        writer.stdin.write(b"0\n")
        wait_until(lambda: stream.tail()["seq_num"] == 1, "the first record is appended")
        writer.stdin.write(b"".join(b"%d\n" % number for number in range(1, 100_000)))
        server.kill()
        writer.stdin.close()
        start_again(server)
        assert writer.wait(SECONDS_MAX) == 0
        tally = json.load(writer.stdout)
    assert (tally["acknowledged"], tally["unknown"]) == (100_000, 0)
    check_prefix(cli, stream, tally)


def test_server_that_stays_down_leaves_the_records_in_flight_unknown(cli, server, stream):
    with cli.spawn("append", address(stream), "--json", "--retry-for", "3s") as writer:
        writer.stdin.write(b"0\n")
        wait_until(lambda: stream.tail()["seq_num"] == 1, "the first record is appended")
        suspend(server.process)
        # Each line is a batch. Four can wait before the producer and five fit in its buffer, so this write returns,
        # and only after some were sent.
        writer.stdin.write((b"x" * 1_000_000 + b"\n") * 7)
        server.kill()
        assert writer.wait(SECONDS_MAX) == 4
        tally, error = json.load(writer.stdout), writer.stderr.read().decode()
    assert tally["acknowledged"] <= 1 and 1 <= tally["unknown"] <= 8
    first = tally["acknowledged"] + 1
    last = tally["acknowledged"] + tally["unknown"]
    records = f"record {first}" if first == last else f"records {first} to {last}"
    assert f"{records} of the input" in error


def test_reader_continues_after_a_crash_with_the_records_that_it_missed(cli, server, stream):
    stream.append("old", "a")
    with cli.spawn("tail", address(stream), "--follow", "-n", 1) as reader:
        assert read_line(reader.stdout) == b"a\n"
        suspend(reader)
        server.kill()
        start_again(server)
        stream.append("b", "c")
        reader.send_signal(signal.SIGCONT)
        assert [read_line(reader.stdout) for _ in range(2)] == [b"b\n", b"c\n"]
        assert b"reconnecting" in read_line(reader.stderr)


@pytest.mark.full
def test_idle_writer_continues_after_a_graceful_restart(cli, server, stream):
    with cli.spawn("append", address(stream)) as writer:
        writer.stdin.write(b"a\n")
        wait_until(lambda: stream.tail()["seq_num"] == 1, "the first record is appended")
        assert server.terminate() == 0
        writer.stdin.write(b"b\nc\n")
        writer.stdin.close()
        start_again(server)
        assert writer.wait(SECONDS_MAX) == 0
    assert cli.text("read", address(stream)) == "a\nb\nc\n"


@pytest.mark.full
@pytest.mark.parametrize("stop", [Millrace.kill, Millrace.terminate], ids=["crash", "shutdown"])
def test_busy_writer_and_reader_neither_lose_nor_repeat_a_record(cli, server, stream, numbers, tmp_path, stop):
    name, followed = address(stream), tmp_path / "followed"
    with followed.open("wb") as output, cli.spawn("read", name, "--follow", stdout=output):
        with cli.spawn("append", name, "--json", stdin=numbers) as writer:
            wait_until(lambda: followed.stat().st_size > 100_000, "records are flowing")
            stop(server)
            start_again(server)
            tail = stream.tail()["seq_num"]
            wait_until(lambda: writer.poll() is not None or stream.tail()["seq_num"] > tail, "the writer has reacted")
            writer.send_signal(signal.SIGINT)
            status, tally = writer.wait(SECONDS_MAX), json.load(writer.stdout)
        assert status == 130
        check_prefix(cli, stream, tally)
        stored = cli.run("read", name).stdout
        wait_until(lambda: followed.stat().st_size >= len(stored), "the reader has caught up")
    assert followed.read_bytes() == stored
