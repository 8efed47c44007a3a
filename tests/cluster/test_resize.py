"""Bootstrap of a cluster, and adding, removing and replacing nodes while it serves clients."""

import os
import shutil
import subprocess

import pytest

import millrace_process
import raw_http
from millrace_cluster import Cluster
from millrace_process import wait_until
from test_cluster import ARGUMENTS, STREAMS, Writer, basins, wait_until_healthy
from test_cluster import cluster  # noqa: F401


def test_nodes_with_the_same_join_secret_bootstrap_automatically(tmp_path):
    cluster = Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS)
    first, _, third = cluster.nodes
    try:
        for node, secret in zip(cluster.nodes, "aab"):
            node.data.with_suffix(".secret").write_text(secret * 32)
            node.arguments += [
                "--join",
                ",".join(each.peer for each in cluster.nodes),
                "--join-secret-file",
                node.data.with_suffix(".secret"),
            ]
            node.spawn()
        wait_until(lambda: f"{third.peer} has a different join secret" in first.log_end(), seconds=60)
        third.kill()
        third.data.with_suffix(".secret").write_text("a" * 32)
        third.spawn()
        wait_until_healthy(cluster)
        # With the same settings and an empty disk, the node must not bootstrap. Only the operator can admit it.
        first.kill()
        shutil.rmtree(first.data)
        first.spawn()
        wait_until(lambda: "some of the nodes already belong to cluster" in first.log_end(), seconds=60)
        join_code = first.log_end().rsplit("`replace` instead, pass ", 1)[1].split()[0]
        replaced = cluster.command("replace", "--data", third.data, first.peer, join_code)
        assert replaced.returncode == 0, replaced
        wait_until_healthy(cluster)
    finally:
        cluster.__exit__()


def test_a_lost_node_is_replaced_while_the_others_serve(cluster):
    first, second, lost = cluster.nodes
    basin_client = basins(cluster)[0]
    basin_client.create_basin(name=basin_client.name)
    writer = Writer(basin_client)
    for _ in range(200):
        writer.append()
    rejected = cluster.command("replace", "--data", first.data, lost.peer, lost.peer)
    assert rejected.returncode == 2 and "already belongs to a cluster" in rejected.stderr, rejected
    lost.kill()
    successor = cluster.node(4)
    cluster.spawn_new(successor)
    with writer:
        replaced = cluster.command("replace", "--data", first.data, lost.peer, successor.peer)
        assert replaced.returncode == 0, replaced
        cluster.nodes = [first, second, successor]
        wait_until_healthy(cluster)
    assert not (successor.data / "newcomer").exists()
    # The command is idempotent, and the replaced node is fenced.
    assert cluster.command("replace", "--data", first.data, lost.peer, successor.peer).returncode == 0
    lost.spawn()
    wait_until_healthy(cluster)
    wait_until(lambda: "A removed or replaced node must be stopped" in lost.log_end(), seconds=60)
    lost.kill()
    first.kill()
    cluster.wait([second, successor])
    writer.verify(successor)


def test_standalone_node_grows_into_a_cluster_while_serving(tmp_path):
    cluster = Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS, encrypt=True)
    first, second, third = cluster.nodes
    # The node first runs standalone, without a peer address.
    cluster_arguments, first.arguments = first.arguments, ARGUMENTS
    first.spawn()
    try:
        cluster.wait([first])
        basin_client = raw_http.Basin(first.target, "some-basin")
        basin_client.create_basin(name=basin_client.name)
        writer = Writer(basin_client)
        for _ in range(500):
            writer.append()
        assert first.terminate() == 0
        first.arguments = cluster_arguments
        cluster.spawn_new(first)
        cluster.wait([first])
        for node in (second, third):
            cluster.spawn_new(node)
        with writer:
            initialized = cluster.command("init", "--encrypt", *(node.peer for node in cluster.nodes))
            assert (
                initialized.returncode == 0 and "The other nodes are replicating the data of node" in initialized.stdout
            ), initialized
            # One learner is lost before it has any data or a vote.
            third.kill()
            successor = cluster.node(4)
            cluster.spawn_new(successor)
            replace = ("replace", "--data", first.data, third.peer, successor.peer)
            wait_until(lambda: cluster.command(*replace).returncode == 0, seconds=60)
            third, cluster.nodes[2] = successor, successor
            wait_until_healthy(cluster)
        # The cluster now tolerates the loss of the original node.
        first.kill()
        cluster.wait([second, third])
        writer.verify(third)
        assert raw_http.Basin(third.target, basin_client.name).stream(STREAMS[0]).append("after it").status == 200
        first.spawn()
        wait_until(cluster.is_healthy, seconds=60)
        assert not (first.data / "first").exists(), "the status is healthy only after the last restart"
    finally:
        cluster.__exit__()


def test_node_with_data_can_join_a_cluster_during_recovery(tmp_path):
    cluster = Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS)
    first = cluster.nodes[0]
    arguments, first.arguments = first.arguments, ARGUMENTS
    try:
        first.spawn()
        cluster.wait([first])
        stream = raw_http.Account(first.target).create_basin().create_stream()
        # Write enough data that recovery takes a while.
        for _ in range(200):
            assert stream.append("x" * 900_000).status == 200
        first.kill()
        first.arguments = arguments
        for node in cluster.nodes[1:]:
            cluster.spawn_new(node)
        first.spawn()
        wait_until(lambda: cluster.command("init", *(node.peer for node in cluster.nodes)).returncode == 0, seconds=60)
        cluster.wait()
        assert first.alive() and stream.tail()["seq_num"] == 200
    finally:
        cluster.__exit__()


@pytest.mark.full
def test_three_nodes_become_five_and_four_while_they_serve(cluster):
    basin_client = basins(cluster)[0]
    basin_client.create_basin(name=basin_client.name)
    writer = Writer(basin_client)
    for _ in range(200):
        writer.append()
    data, new = cluster.nodes[0].data, [cluster.node(number) for number in (4, 5)]
    for node in new:
        cluster.spawn_new(node)
    with writer:
        added = cluster.command("add", "--data", data, *(node.peer for node in new))
        assert added.returncode == 0 and "its 5 voters tolerate 2 failures" in added.stdout, added
        cluster.nodes += new
        wait_until_healthy(cluster)
        again = cluster.command("add", "--data", data, new[0].peer)
        assert again.returncode == 0, again
        # Kill two of the original three nodes, so that every quorum needs the new nodes.
        lost = cluster.nodes[1:3]
        for node in lost:
            node.kill()
        cluster.wait([cluster.nodes[0], *new])
        writer.verify(new[1])
        lost[1].spawn()
        removed = cluster.command("remove", "--data", data, lost[0].peer)
        assert removed.returncode == 0 and "its 4 voters tolerate 1 failure" in removed.stdout, removed
        unknown = cluster.command("remove", "--data", data, lost[0].peer)
        assert unknown.returncode == 2 and "the cluster has no node" in unknown.stderr, unknown
        cluster.nodes.remove(lost[0])
        wait_until_healthy(cluster)
        # A running node transfers its leadership and exits.
        removed = cluster.command("remove", "--data", data, new[0].peer)
        assert removed.returncode == 0 and "its 3 voters tolerate 1 failure" in removed.stdout, removed
        cluster.nodes.remove(new[0])
        wait_until(lambda: new[0].process.poll() not in (None, 0), seconds=60)
        assert "can rejoin only with an empty data directory" in new[0].log_end()
    wait_until_healthy(cluster)
    last = cluster.command("remove", "--data", data, new[1].peer)
    assert last.returncode == 2 and "cannot tolerate any failure" in last.stderr, last
    # The quorum now needs the new node in place of the former leader.
    cluster.nodes[0].kill()
    cluster.wait(cluster.nodes[1:])
    writer.verify(new[1])


@pytest.mark.full
def test_two_permanently_lost_nodes_of_five_can_be_replaced_or_removed(tmp_path):
    with Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS, nodes=5) as cluster:
        basin_client = basins(cluster)[0]
        basin_client.create_basin(name=basin_client.name)
        writer = Writer(basin_client)
        for _ in range(200):
            writer.append()
        data, lost = cluster.nodes[0].data, cluster.nodes[3:]
        rejected = cluster.command("remove", "--data", data, lost[0].peer, "--also-lost", lost[1].peer)
        assert rejected.returncode == 2 and "is still running. Stop it permanently" in rejected.stderr, rejected
        for node in lost:
            node.kill()
        successor = cluster.node(6)
        cluster.spawn_new(successor)
        replaced = cluster.command("replace", "--data", data, "--also-lost", lost[1].peer, lost[0].peer, successor.peer)
        assert replaced.returncode == 0, replaced
        cluster.nodes = [*cluster.nodes[:3], successor]
        wait_until(lambda: cluster.status()["summary"].startswith("DEGRADED: serving with 4 of 5 nodes"), seconds=60)
        removed = cluster.command("remove", "--data", data, lost[1].peer)
        assert removed.returncode == 0 and "its 4 voters tolerate 1 failure" in removed.stdout, removed
        wait_until_healthy(cluster)
        cluster.nodes[0].kill()
        cluster.wait(cluster.nodes[1:])
        writer.verify(successor)


@pytest.mark.parametrize("command", ["remove", "replace"])
@pytest.mark.full
def test_node_lost_while_being_added_can_be_removed_or_replaced(cluster, command):
    data, lost = cluster.nodes[0].data, cluster.node(4)
    cluster.spawn_new(lost)
    with subprocess.Popen(
        [millrace_process.binary(), "cluster", "add", "--data", data, lost.peer], stderr=subprocess.DEVNULL
    ) as adding:
        # The change is recorded on every node, but not yet active on any.
        wait_until(
            lambda: all("changes = 1" in (node.data / "cluster.toml").read_text() for node in cluster.nodes), seconds=60
        )
        adding.kill()
    lost.kill()
    successor = cluster.node(5)
    if command == "replace":
        cluster.spawn_new(successor)
    done = cluster.command(command, "--data", data, lost.peer, *([successor.peer] if command == "replace" else []))
    assert done.returncode == 0, done
    if command == "replace":
        assert "run `millrace cluster add` to promote it" in done.stdout, done
        cluster.nodes.append(successor)
        added = cluster.command("add", "--data", data, successor.peer)
        assert added.returncode == 0, added
    wait_until_healthy(cluster)
    assert len(cluster.status()["nodes"]) == len(cluster.nodes)
