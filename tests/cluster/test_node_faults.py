"""Single-node faults: a stale data directory, clock skew, a full log and a network partition.

The node must report the fault, and clients must not lose data.
"""

import os
import shutil
import time

import pytest

from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import wait_until
from test_cluster import ARGUMENTS, LEAD_SECONDS, Writer, leads, wait_until_healthy

DAY_SECONDS = 86_400


@pytest.fixture
def cluster(tmp_path):
    """Three nodes that are not started yet."""
    cluster = Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS)
    yield cluster
    cluster.__exit__()


def new_basin(node):
    return raw_http.Account(node.target).create_basin(name="some-basin")


def status_text(cluster, node):
    return cluster.command("status", node.peer).stdout


def test_node_with_a_stale_directory_does_not_vote_until_its_replicas_are_replaced(cluster, tmp_path):
    """If the stale node voted, it could elect a leader that lacks acknowledged records."""
    first, restored, behind = cluster.start().nodes
    writer = Writer(new_basin(first))
    assert restored.terminate() == 0
    shutil.copytree(restored.data, tmp_path / "copy")
    restored.spawn()
    wait_until_healthy(cluster)
    assert behind.terminate() == 0
    for _ in range(100):
        writer.append()
    first.kill()
    restored.kill()
    shutil.rmtree(restored.data)
    shutil.move(tmp_path / "copy", restored.data)
    for node in (restored, behind):
        node.spawn()
    time.sleep(4)
    assert not cluster.ready(behind), "two stale nodes serve without the up-to-date node"
    wait_until(lambda: "stale data directory" in restored.log_end(20_000), seconds=60)
    first.spawn()
    wait_until_healthy(cluster)
    first.kill()
    cluster.wait([restored, behind])
    writer.verify(restored)


@pytest.mark.full
def test_two_stale_nodes_serve_only_after_the_operator_accepts_the_loss(cluster):
    first, *restored = cluster.start().nodes
    writer = Writer(new_basin(first))
    writer.append()
    for node in restored:
        assert node.terminate() == 0
        shutil.copytree(node.data, node.data.with_suffix(".copy"))
        node.spawn()
        wait_until_healthy(cluster)
    for node in restored:
        node.kill()
        shutil.rmtree(node.data)
        node.data.with_suffix(".copy").rename(node.data)
    for node in restored:
        node.spawn()
    wait_until(lambda: all("stale data directory" in node.log_end(20_000) for node in restored), seconds=60)
    wait_until(lambda: "too many replicas have lost data" in status_text(cluster, first), seconds=60)
    first.kill()
    cluster.command("recover", "--metadata", "--yes", "--data", first.data).check_returncode()
    first.spawn()
    recovered = cluster.manage("recover", "--yes", "--skip-seq-nums", "0")
    assert recovered["lost"] == []
    assert {group["survivor"]["node"] for group in recovered["groups"]} == {cluster.member(first)["id"]}
    wait_until_healthy(cluster)
    writer.verify(restored[0])


def test_directories_moved_while_stopped_are_not_considered_stale(cluster, tmp_path):
    writer = Writer(new_basin(cluster.start().nodes[0]))
    writer.append()
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        shutil.move(node.data, tmp_path / "before")
        shutil.copytree(tmp_path / "before", node.data)
        shutil.rmtree(tmp_path / "before")
        node.spawn()
    wait_until_healthy(cluster)
    writer.verify(cluster.nodes[1])
    assert not any("stale data directory" in node.log_end(20_000) for node in cluster.nodes)


@pytest.mark.parametrize("from_its_start", [False, True])
def test_a_clock_that_is_a_month_ahead_expires_nothing(cluster, from_its_start):
    skewed = cluster.nodes[0]
    fault = cluster.fault(skewed, f"clock:ahead={30 * DAY_SECONDS}")
    stream = new_basin(cluster.start().nodes[0]).create_stream({"retention_policy": {"age": DAY_SECONDS}})
    assert stream.append("before").status == 200
    cluster.move_all_leaders_to(skewed)
    if from_its_start:
        skewed.kill()
    fault.touch()
    if from_its_start:
        skewed.spawn()
        cluster.wait()
        wait_until(lambda: leads(cluster) == [31, 0, 0], seconds=LEAD_SECONDS)
    time.sleep(3)
    assert stream.append("after").status == 200
    records = stream.read(seq_num=0).json()["records"]
    assert [record["body"] for record in records] == ["before", "after"]
    assert abs(records[1]["timestamp"] / 1000 - time.time()) < 60
    wait_until(lambda: "s ahead of the other nodes" in status_text(cluster, skewed), seconds=60)
    assert skewed.metric("millrace_peer_clock_offset_seconds") == pytest.approx(-2 * 30 * DAY_SECONDS, abs=10)
    fault.unlink()
    wait_until_healthy(cluster)


def test_two_clocks_that_are_a_month_apart_wait_for_a_third(cluster):
    skewed, correct, third = cluster.nodes
    fault = cluster.fault(skewed, f"clock:ahead={30 * DAY_SECONDS}")
    stream = new_basin(cluster.start().nodes[0]).create_stream({"retention_policy": {"age": DAY_SECONDS}})
    assert stream.append("kept").status == 200
    for node in cluster.nodes:
        node.kill()
    fault.touch()
    for node in (skewed, correct):
        node.spawn()
    wait_until(lambda: "no majority confirms either" in correct.log_end(), seconds=60)
    time.sleep(2)
    assert not cluster.ready(correct)
    third.spawn()
    cluster.wait()
    assert stream.read(seq_num=0).json()["records"][0]["body"] == "kept"


@pytest.mark.full
def test_node_with_a_full_log_does_not_block_the_cluster(cluster):
    small, other, third = cluster.nodes
    original_arguments, small.arguments = small.arguments, [*small.arguments[:-1], "112MiB"]
    basin = new_basin(cluster.start().nodes[0])
    writer = Writer(basin)
    large = basin.create_stream(name="large")
    cluster.move_leader("some-basin/large", small, seconds=20)
    for _ in range(200):
        wait_until(lambda: large.append("x" * 900_000).status == 200, seconds=60)
    wait_until(lambda: leads(cluster)[0] == 0, seconds=60)
    assert "the log is full" in status_text(cluster, other)
    wait_until(lambda: cluster.status("--stream", "some-basin/large")["groups"][0]["in_sync_replicas"] == 2, seconds=60)
    for _ in range(100):
        writer.append()
    small.kill_running()
    small.arguments = original_arguments
    small.spawn()
    wait_until_healthy(cluster)
    third.kill()
    cluster.wait([small, other])
    writer.verify(small)


def test_partitioned_node_accepts_no_appends_and_serves_no_stale_reads(cluster):
    isolated, other, _ = cluster.nodes
    partition = cluster.fault(isolated, "peers:cut")
    via_isolated = new_basin(cluster.start().nodes[0]).create_stream(name="s")
    via_majority = raw_http.Basin(other.target, "some-basin").stream("s")
    cluster.move_all_leaders_to(isolated)
    partition.touch()
    wait_until(lambda: via_majority.append("elsewhere", match_seq_num=0).status in (200, 412), seconds=60)
    assert via_isolated.send("GET", "/records/tail").status in (502, 503)
    assert via_isolated.append("there").status in (502, 503)
    assert [raw_http.request(isolated.target, "GET", path).status for path in ("/livez", "/readyz")] == [200, 503]
    partition.unlink()
    wait_until_healthy(cluster)
    assert [record["body"] for record in via_isolated.read(seq_num=0).json()["records"]] == ["elsewhere"]


def test_node_that_is_behind_lists_the_streams_that_it_lacks(cluster):
    leader, _, behind = cluster.nodes
    stall = cluster.fault(behind, "sync:slow=30000")
    cluster.start().move_all_leaders_to(leader)
    basin, names = new_basin(leader), [f"stream-{number}" for number in range(8)]
    lagging = raw_http.Basin(behind.target, "some-basin")
    wait_until(lambda: lagging.send("GET", "/streams").status == 200)
    stall.touch()
    for name in names:
        basin.create_stream(name=name)
    listing = lagging.send("GET", "/streams")
    assert listing.status == 200, listing
    assert [found["name"] for found in listing.json()["streams"]] == names
