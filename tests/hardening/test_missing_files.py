"""Missing files in a data directory prevent startup with a clear error, and are never treated as an empty log.

Files that can be repaired do not prevent it. Also checks that only one server can use a directory, even if its lock
file is deleted.
"""

import os
import re
import shutil
import subprocess
import time

import pytest

from harness.protocols import raw_http
from harness.servers import millrace_process

EXIT_CORRUPT, EXIT_IN_USE = 65, 75
ARGUMENTS = ["--shards", "2", "--segment-bytes", "16MiB", "--log-bytes-max", "512MiB"]


def segments(data):
    return sorted((data / "log").glob("*/*.seg"))


def remove_segments(data):
    for path in segments(data):
        if path.parent.name == "01":
            path.unlink()


def truncate_segment(data):
    os.truncate(segments(data)[0], 8192)


def flip_a_bit(path, at):
    with open(path, "r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 0x80]), at)


def flip_a_byte_of_the_superblock(data):
    for path in data.glob("millrace.toml*"):
        flip_a_bit(path, 70)


def remove_superblock(data):
    for path in data.glob("millrace.toml*"):
        path.unlink()


def remove_superblock_and_log(data):
    remove_superblock(data)
    shutil.rmtree(data / "log")


def run_until_exit(server):
    server.spawn()
    status = server.process.wait(60)
    return status, re.sub(r"\x1b\[[0-9;]*m", "", server.log_end())


def server_with_data(serve):
    server = serve(*ARGUMENTS)
    basin = raw_http.Account(server.target).create_basin()
    for number in range(8):
        assert basin.create_stream(name=f"s{number}").append("kept").status == 200
    return server, basin


@pytest.mark.parametrize(
    "corrupt, message",
    [
        (lambda data: shutil.rmtree(data / "log"), "the log directory is missing"),
        (lambda data: shutil.rmtree(data / "log" / "01"), "directory log/01 is missing"),
        (lambda data: [path.unlink() for path in (data / "log" / "00").iterdir()], "log/00 has no segment"),
        (remove_segments, "log/01 has no segment"),
        (truncate_segment, "has 8192 bytes, but should have 16777216"),
        (flip_a_byte_of_the_superblock, "millrace.toml is corrupt"),
        (remove_superblock, "millrace.toml is missing"),
        (remove_superblock_and_log, "millrace.toml is missing"),
    ],
    ids=[
        "log",
        "a shard's folder",
        "all in a folder",
        "all segments",
        "the end of a segment",
        "a byte of millrace.toml",
        "millrace.toml",
        "millrace.toml and log",
    ],
)
def test_missing_or_corrupt_files_prevent_startup(serve, corrupt, message):
    server, basin = server_with_data(serve)
    assert server.terminate() == 0
    copy = server.data.with_name("copy")
    shutil.copytree(server.data, copy)
    corrupt(server.data)
    before = sorted(path.relative_to(server.data) for path in server.data.rglob("*"))
    status, output = run_until_exit(server)
    assert status == EXIT_CORRUPT and message in output and "panicked" not in output, output
    inspected = subprocess.run(
        [millrace_process.binary(), "inspect", server.data], capture_output=True, text=True, timeout=60
    )
    if corrupt is truncate_segment:
        # The command can still describe this directory, and reports the result of its recovery.
        assert inspected.returncode == 1 and message in inspected.stdout, inspected
    else:
        assert inspected.returncode == EXIT_CORRUPT and message in inspected.stderr, inspected
    assert sorted(path.relative_to(server.data) for path in server.data.rglob("*")) == before, (
        "the directory was modified"
    )
    shutil.rmtree(server.data)
    copy.rename(server.data)
    server.start()
    stream = raw_http.Basin(server.target, basin.name).stream("s3")
    assert [record["body"] for record in stream.read(seq_num=0).json()["records"]] == ["kept"]


def test_damage_that_loses_nothing_is_repaired_at_the_start(serve):
    server, basin = server_with_data(serve)
    millrace_process.wait_until(lambda: len(segments(server.data)) >= 4, "each shard has an unused segment")
    assert server.terminate() == 0
    used, unused = sorted(server.data.glob("log/00/*.seg"))[:2]
    flip_a_bit(used, 9)
    os.truncate(unused, 0)
    superblock = server.data / "millrace.toml"
    text = superblock.read_text()
    superblock.unlink()
    server.start()
    assert superblock.read_text() == text and unused.stat().st_size == 16 << 20
    assert not list(server.data.glob("log/*/end")), "the record of the stop would be outdated after a crash"
    for number in range(8):
        stream = raw_http.Basin(server.target, basin.name).stream(f"s{number}")
        assert [record["body"] for record in stream.read(seq_num=0).json()["records"]] == ["kept"]


def test_directory_of_an_older_version_is_accepted_and_gets_marker_files(serve):
    server, _ = server_with_data(serve)
    assert server.terminate() == 0
    marker_files = sorted(server.data.glob("*.begun"))
    assert [path.name for path in marker_files] == ["log-00.begun", "log-01.begun"]
    for path in marker_files:
        path.unlink()
    server.start()
    assert server.terminate() == 0
    assert sorted(server.data.glob("*.begun")) == marker_files
    remove_segments(server.data)
    assert run_until_exit(server)[0] == EXIT_CORRUPT


def test_directory_stays_locked_without_its_lock_file(serve):
    server, basin = server_with_data(serve)
    (server.data / "millrace.lock").unlink()
    second = millrace_process.Millrace(server.data, server.driver, ARGUMENTS)
    second.log_path = server.data.with_name("second.log")
    status, output = run_until_exit(second)
    assert status == EXIT_IN_USE and f"process {server.pid}" in output, output
    assert basin.stream("s0").append("more").status == 200
    drained = subprocess.run(
        [millrace_process.binary(), "stop", "--data", server.data], capture_output=True, text=True, timeout=60
    )
    assert drained.returncode == 0 and f"draining process {server.pid}" in drained.stdout, drained
    assert server.process.wait(10) == 0


def test_a_drain_signals_servers_only(serve):
    unrelated_process = subprocess.Popen(["sleep", "60"])
    try:
        rejected = subprocess.run(
            [millrace_process.binary(), "stop", "--pid", str(unrelated_process.pid)],
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert rejected.returncode != 0 and "is not a Millrace server" in rejected.stderr, rejected
        assert unrelated_process.poll() is None
    finally:
        unrelated_process.kill()
        unrelated_process.wait()
    server = serve(*ARGUMENTS)
    drained = subprocess.run(
        [millrace_process.binary(), "stop", "--pid", str(server.pid)], capture_output=True, text=True, timeout=60
    )
    assert drained.returncode == 0, drained
    assert server.process.wait(10) == 0


def test_failed_start_leaves_no_directory(tmp_path):
    for arguments in (
        ["--log-bytes-max", "64MiB", "--segment-bytes", "128MiB"],
        ["--tls-cert", str(tmp_path / "none.pem"), "--tls-key", str(tmp_path / "none.key")],
    ):
        server = millrace_process.Millrace(tmp_path / "data", "auto", arguments)
        status, output = run_until_exit(server)
        assert status == 2, output
        assert not server.data.exists(), arguments


def test_data_directory_is_private_to_its_owner(serve):
    server, _ = server_with_data(serve)
    assert server.terminate() == 0
    for path in [server.data, *server.data.rglob("*")]:
        assert path.stat().st_mode & 0o077 == 0, path


def test_an_idle_server_has_three_segments(serve):
    server = serve("--shards", "1", "--segment-bytes", "16MiB")
    raw_http.Account(server.target).create_basin()
    deadline = time.monotonic() + 20
    while len(segments(server.data)) < 3 and time.monotonic() < deadline:
        time.sleep(0.05)
    # No further segments appear later.
    time.sleep(1)
    assert len(segments(server.data)) == 3
