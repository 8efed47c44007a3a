"""Logs of different sizes fill up. Appends are rejected in time, deletion still works, and all nodes recover."""

import concurrent.futures
import os
import time

import pytest

from harness.protocols import raw_http
from harness.servers.millrace_cluster import MOVE_SECONDS_MAX, Cluster, RetryingBasin
from harness.servers.millrace_process import wait_until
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


@pytest.mark.full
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


@pytest.mark.full
def test_an_added_node_makes_a_full_cluster_writable(tmp_path, driver):
    arguments = ["--workers", "1", "--raft-groups", "12", "--segment-bytes", "16MiB", "--log-bytes-max", "256MiB"]
    with Cluster(tmp_path, driver, arguments) as cluster, concurrent.futures.ThreadPoolExecutor(4) as pool:
        first, body = cluster.nodes[0], "x" * 128_000
        basin = RetryingBasin.create(first.target)
        names = [basin.create_stream(name=f"s{number}").name for number in range(96)]
        streams = [raw_http.Basin(first.target, basin.name).stream(name) for name in names]
        disks = lambda: [node["disk"] for node in cluster.status()["nodes"][:3] if node["disk"]]
        # Every segment gets records of every group.
        append_round = lambda: sum(pool.map(lambda stream: stream.append(body).status == 200, streams))
        is_quorum_full = lambda: sum(disk["is_full"] for disk in disks()) >= 2
        wait_until(lambda: not append_round() and is_quorum_full(), "the cluster is full", 400, 0)
        assert all(0.85 * disk["used_bytes"] < disk["live_bytes"] <= disk["used_bytes"] for disk in disks())
        full_bytes = min(disk["live_bytes"] for disk in disks())

        cluster.grow(1)
        has_shrunk = lambda: sum(disk["live_bytes"] < 0.85 * full_bytes for disk in disks()) == 3
        wait_until(has_shrunk, "each old node has given up replicas", MOVE_SECONDS_MAX, 0.5)
        for stream in streams:
            wait_until(lambda: stream.append(body).status == 200, "the append is accepted", 120, 0.2)


@pytest.mark.full
@pytest.mark.timeout(600)
def test_a_full_node_and_a_lost_one_are_recovered_as_the_status_advises(cluster):
    small, lost, large = cluster.nodes
    basin = RetryingBasin.create(large.target)
    filler, orders = basin.create_stream(name="filler"), basin.create_stream(name="orders")
    cluster.move_all_leaders_to(large)
    accepted = [filler.append(BODY).status for _ in range(200)].count(200)
    assert accepted * len(BODY) > 160 << 20 and orders.append("before").status == 200
    lost.kill()

    def summary():
        return (text := cluster.status()["summary"]).startswith("UNAVAILABLE") and small.peer in text and text

    assert "Run `millrace cluster recover`" in wait_until(summary, "the status names the full node", 120, 0.5)
    recover = ("recover", "--yes", "--data", large.data, lost.peer)
    wait_until(lambda: cluster.command(*recover).returncode == 0, "the recovery", 120, 1)
    cluster.forget(lost)
    assert filler.send("DELETE").status == 202
    assert orders.append("after").status == 200
    assert [record["body"] for record in orders.read(seq_num=0, count=1).json()["records"]] == ["before"]
    cluster.grow(1)
    cluster.wait_until_healthy()
