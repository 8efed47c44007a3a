"""On-disk format compatibility: a directory of 0.4.0 is readable and writable, and other formats are rejected."""

import json
import os
import pathlib
import re
import subprocess
import tarfile

import pytest

import make
import millrace_process
import raw_http
from millrace_drives import DriveServer

# The number of records that the last trim left in the stream "bulk".
BULK_LEFT = 3
# The format that this version writes.
FORMAT = 2
EXIT_CORRUPT = 65


@pytest.fixture(params=sorted(pathlib.Path(__file__).parent.glob("format-*.tar.xz")), ids=lambda path: path.stem)
def directory(request, tmp_path):
    with tarfile.open(request.param) as tar:
        tar.extractall(tmp_path, filter="data")
    return tmp_path / "data", json.loads((tmp_path / "wanted.json").read_text())


def check(server, expected):
    account = raw_http.Account(server.target)
    basin, encrypted = raw_http.Basin(server.target, "golden-data"), raw_http.Basin(server.target, "golden-data-sealed")
    for name, stream in expected.items():
        if name == "secret":
            assert make.read(encrypted.stream(name), 0, make.KEY) == stream, name
        elif name == "bulk":
            assert basin.stream(name).tail() == stream["tail"]
        else:
            assert make.read(basin.stream(name), stream["records"][0]["seq_num"]) == stream, name
    left = (
        basin.stream("bulk").read(seq_num=expected["bulk"]["tail"]["seq_num"] - BULK_LEFT, count=10).json()["records"]
    )
    assert left[0]["body"] == "z" * 60000, "the untrimmed records should be readable"
    assert basin.stream("stream-4").read(seq_num=0, count=1).json()["records"][0]["seq_num"] == 3, "it was trimmed"
    names = {stream["name"] for stream in list_streams(basin)}
    assert set(expected) - {"secret"} <= names
    assert account.send("GET", "/basins/golden-data-gone").status in (404, 409), "it was deleted"


def list_streams(basin):
    return make.expect_success(basin.send("GET", "/streams")).json()["streams"]


def test_old_format_is_readable_and_writable(directory):
    data, expected = directory
    with millrace_process.Millrace(data) as server:
        check(server, expected)
        basin = raw_http.Basin(server.target, "golden-data")
        fenced = basin.stream("stream-3")
        assert fenced.append("x", fencing_token="another").status == 412, "the fencing token should still be active"
        make.expect_success(fenced.append("x", fencing_token="a-token"))
        assert basin.stream("stream-5").append("x").status in (200, 409), "it was being deleted"
        for name in ("stream-0", "stream-7", "brand-new"):
            make.expect_success(basin.stream(name).append("of today"))
        for name in ("stream-0", "stream-3", "stream-7", "brand-new"):
            expected[name] = make.read(basin.stream(name), 0)
        server.kill()
        server.start()
        check(server, expected)
        # A clean shutdown writes a checkpoint in the current format.
        server.terminate()
        assert f"format = {FORMAT}\n" in (data / "millrace.toml").read_text()
        inspected = subprocess.run(
            [millrace_process.binary(), "inspect", data], capture_output=True, text=True, timeout=60
        )
        assert inspected.returncode == 0 and f", format {FORMAT}, checksums valid" in inspected.stdout, inspected
        server.start()
        check(server, expected)


@pytest.mark.full
def test_old_directory_gains_a_drive_and_the_previous_release_then_rejects_it(directory):
    data, expected = directory
    server = DriveServer(data, arguments=[], drives_count=1)
    server.drive("add")
    with server:
        check(server, expected)
        assert server.terminate() == 0
    assert f"moved shard 1 to {server.drives[0]}" in server.drive("rebalance")
    with server:
        server.wait_until_filled()
        check(server, expected)
    server.binary, server.drives = os.environ["PREVIOUS_RELEASE_BIN"], []
    assert "format 3" in server.failed_start(EXIT_CORRUPT)


def failed_start_log(data):
    """Expects startup to fail on `data`, and returns the log."""
    server = millrace_process.Millrace(data)
    server.spawn()
    assert server.process.wait(60) == EXIT_CORRUPT
    return re.sub(r"\x1b\[[0-9;]*m", "", server.log_end())


def set_format(data, number, version):
    file = data / "millrace.toml"
    text = re.sub(r"format = \d+\nversion = .*\n", f'format = {number}\nversion = "{version}"\n', file.read_text())
    covered = text[: text.rindex("crc32c")]
    file.write_text(f'{covered}crc32c = "{crc32c(covered.encode()):08x}"\n')


def test_directory_of_an_unsupported_version_is_rejected_and_not_modified(directory):
    data, _ = directory
    set_format(data, FORMAT, "0.3.0")
    before = {file: file.stat().st_mtime_ns for file in data.rglob("*")}
    assert "a version of Millrace before 0.4.0 created it" in failed_start_log(data)
    assert {file: file.stat().st_mtime_ns for file in data.rglob("*")} == before


def test_newer_format_is_rejected_with_the_version_that_reads_it(directory):
    data, _ = directory
    set_format(data, 99, "7.1.0")
    assert "it uses format 99" in (output := failed_start_log(data)) and "Run version 7.1.0" in output


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF
