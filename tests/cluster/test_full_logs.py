"""Logs of different sizes fill up. Appends are rejected in time, deletion still works, and all nodes recover."""

import concurrent.futures
import os
import time

import pytest

import raw_http
from millrace_cluster import Cluster
from millrace_process import wait_until
from test_cluster import ARGUMENTS, Writer, wait_until_healthy

BODY = "x" * 900_000


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS)
    for node, size in zip(cluster.nodes, ["160MiB", "256MiB", "512MiB"]):
        node.arguments = [*node.arguments[:-1], size]
    with cluster:
        yield cluster


def fill(stream):
    """Appends until rejections last longer than a leader change would. Returns the last rejection."""
    accepted_at = time.monotonic()
    while True:
        response = stream.append(BODY)
        if response.status == 200:
            accepted_at = time.monotonic()
        elif time.monotonic() - accepted_at > 5:
            return response
        else:
            time.sleep(0.2)


def test_deletion_frees_space_in_full_logs(cluster):
    small, middle, large = cluster.nodes
    basin = raw_http.Account(large.target).create_basin(name="some-basin")
    writer = Writer(basin)
    for _ in range(100):
        writer.append()
    streams = [basin.create_stream(name=f"large-{number}") for number in range(4)]
    with concurrent.futures.ThreadPoolExecutor() as pool:
        rejections = list(pool.map(fill, streams))
    assert {(rejection.status, rejection.code) for rejection in rejections} == {(502, "hot_server")}
    assert sum(stream.tail()["seq_num"] for stream in streams) * len(BODY) > 160 << 20, (
        "two nodes should continue without the smallest"
    )
    for stream in streams:
        wait_until(lambda: stream.send("DELETE").status in (202, 404), seconds=60)
    wait_until_healthy(cluster)
    large.kill()
    cluster.wait([small, middle])
    via_small = raw_http.Basin(small.target, "some-basin")
    for number in range(4):
        wait_until(lambda: via_small.stream(f"large-{number}").send("PUT", value={}).status in (200, 201), seconds=60)
        wait_until(lambda: via_small.stream(f"large-{number}").append(BODY).status == 200, seconds=60)
    writer.verify(small)
