"""Exhausted file descriptors or disk space, which a client or another process can cause.

Some requests are rejected with a retryable error, but the server keeps running and serves what it can.
"""

import base64
import contextlib
import http.client
import json
import os
import re
import socket
import subprocess
import time

import pytest

from harness.protocols import raw_http
from harness.servers import millrace_process
from harness.servers.millrace_process import wait_until
from harness.suite.markers import skip_unless_driver_works

BODY = "f" * 250_000
ARGUMENTS = ["--shards", "1", "--segment-bytes", "16MiB"]


def flood(server, count):
    """Opens up to `count` idle connections."""
    connections = []
    with contextlib.suppress(OSError):
        for _ in range(count):
            connections.append(socket.create_connection(("127.0.0.1", server.port), timeout=2))
    return connections


def test_idle_connections_up_to_the_limit_do_not_break_the_log(serve):
    server = serve(*ARGUMENTS, "--log-bytes-max", "96MiB", descriptors=(160, 160))
    stream = raw_http.Account(server.target).create_basin().create_stream()
    address = raw_http.host_and_port(server.target)
    writer = http.client.HTTPConnection(*address, timeout=20)
    headers = {"s2-basin": stream.basin.name, "content-type": "application/json"}

    def send(method, subpath, value=None):
        body = None if value is None else json.dumps(value)
        return raw_http.request_on(writer, method, "/v1" + stream.path + subpath, headers, body)

    last = 0

    def append_and_trim(rounds):
        nonlocal last
        statuses = {}
        for number in range(rounds):
            response = send("POST", "/records", {"records": [{"body": BODY}]})
            statuses[response.status] = statuses.get(response.status, 0) + 1
            if response.status == 200:
                last = response.json()["start"]["seq_num"]
            if number % 20 == 0:
                point = last.to_bytes(8, "big")
                trim = {"headers": [["", "dHJpbQ=="]], "body": base64.b64encode(point).decode()}
                record = json.dumps({"records": [trim]})
                path = "/v1" + stream.path + "/records"
                raw_http.request_on(writer, "POST", path, {**headers, "s2-format": "base64"}, record)
        return statuses

    # Append enough that segments are recycled.
    assert append_and_trim(500) == {200: 500}
    connections = flood(server, 400)
    time.sleep(0.5)
    statuses = append_and_trim(400)
    assert server.alive(), server.log_end()
    assert set(statuses) <= {200, 429}, statuses
    assert send("GET", "/records?tail_offset=1&count=1").status in (200, 429)
    for connection in connections:
        connection.close()
    deadline = time.monotonic() + 20
    while send("POST", "/records", {"records": [{"body": "small"}]}).status != 200:
        assert time.monotonic() < deadline, "appends did not resume"
        time.sleep(0.1)
    assert append_and_trim(100) == {200: 100}
    assert not re.search("cannot write the log|cannot be written", server.log_end())
    assert server.terminate() == 0


@pytest.fixture
def small_disk(tmp_path, request):
    """A file system that the test fills and frees. It has 96 MiB, unless a parameter gives its size."""
    mount_point = tmp_path / "disk"
    mount_point.mkdir()
    size = f"size={getattr(request, 'param', '96m')}"
    if subprocess.run(["mount", "-t", "tmpfs", "-o", size, "tmpfs", mount_point], capture_output=True).returncode != 0:
        pytest.skip("cannot mount a tmpfs")
    yield mount_point
    subprocess.run(["umount", "-l", mount_point], check=False)


def fill(mount_point):
    """Uses up every free block."""
    with open(mount_point / "filler", "ab", buffering=0) as filler, contextlib.suppress(OSError):
        while True:
            filler.write(bytes(4096))


@pytest.mark.parametrize("driver", ["inline", "glommio"])
@pytest.mark.parametrize("stop", ["kill", "terminate"])
def test_server_survives_a_completely_full_file_system(small_disk, driver, stop):
    skip_unless_driver_works(driver)
    server = millrace_process.Millrace(small_disk / "data", driver, [*ARGUMENTS, "--log-bytes-max", "1GiB"])
    server.log_path = small_disk.parent / "server.log"
    try:
        server.start()
        assert "tmpfs" in server.log_end() and "lost" in server.log_end(), server.log_end()
        basin = raw_http.Account(server.target).create_basin()
        stream = basin.create_stream(name="s")
        count = 0
        while (response := stream.append(BODY)).status == 200:
            count += 1
        assert response.status == 502 and "the log is full" in response.json()["message"], response
        fill(small_disk)
        check_still_served(server, stream, count)
        getattr(server, stop)()
        fill(small_disk)
        server.start()
        stream.target = stream.basin.target = server.target
        assert "less than one segment" in server.log_end(), server.log_end()
        check_still_served(server, stream, count)
        assert stream.append(BODY).status in (200, 502)
        stopped = server.terminate()
        assert stopped == 0, server.log_end()
        os.unlink(small_disk / "filler")
        server.start()
        stream.target = stream.basin.target = server.target
        trim_and_wait_for_space(stream, count)
    finally:
        if server.alive():
            server.kill()


@pytest.mark.parametrize("small_disk", ["256m"], indirect=True)
def test_a_restart_on_a_full_file_system_keeps_the_default_log_limit(small_disk):
    server = millrace_process.Millrace(small_disk / "data", arguments=[*ARGUMENTS, "--log-bytes-max", "auto"])
    server.log_path = small_disk.parent / "server.log"
    readiness = lambda: raw_http.request(server.target, "GET", "/readyz").body.decode()
    with server:
        stream = raw_http.Account(server.target).create_basin().create_stream(name="s")
        assert server.terminate() == 0
        fill(small_disk)
        server.start()
        stream.target = stream.basin.target = server.target
        wait_until(lambda: "the file system is full" in readiness(), "the condition is reported", 60)
        os.unlink(small_disk / "filler")
        # More than the segments that the log had at the restart can hold.
        for _ in range(240):
            wait_until(lambda: stream.append(BODY).status == 200, "the append is accepted", 60)
        wait_until(lambda: "the file system is full" not in readiness(), "the condition has ended", 60)


def test_new_directory_is_removed_if_the_disk_is_full(small_disk):
    fill(small_disk)
    server = millrace_process.Millrace(small_disk / "data", arguments=[*ARGUMENTS, "--log-bytes-max", "64MiB"])
    server.log_path = small_disk.parent / "server.log"
    server.spawn()
    try:
        assert server.process.wait(20) == 73 and "No space left" in server.log_end(), server.log_end()
    finally:
        server.kill()
    assert not server.data.exists()


def check_still_served(server, stream, count):
    assert server.alive(), server.log_end()
    response = stream.read(seq_num=count - 2, count=1)
    assert response.status == 200 and response.json()["records"][0]["body"] == BODY, response
    assert stream.trim(1).status == 200
    assert stream.basin.stream("other").send("GET", "/records/tail").status == 404
    assert raw_http.request(server.target, "GET", "/health").status == 200


def trim_and_wait_for_space(stream, count):
    assert stream.trim(count - 1).status == 200
    deadline = time.monotonic() + 20
    while stream.append(BODY).status != 200:
        assert time.monotonic() < deadline, "the log is still full although nearly everything is trimmed"
        time.sleep(0.2)
