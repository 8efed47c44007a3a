"""The number of groups is chosen when a server or cluster is created, and cannot change afterwards."""

import subprocess

import pytest

from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import Millrace, binary, wait_until

ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "128MiB"]


def recorded_groups(node):
    [line] = [line for line in (node.data / "millrace.toml").read_text().splitlines() if line.startswith("groups_")]
    return int(line.split()[-1])


def refusal(data, *arguments):
    command = [binary(), "serve", "--listen", "0", "--data", data, *ARGUMENTS, *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return result.returncode, result.stderr


@pytest.fixture
def cluster(tmp_path, driver):
    """Three nodes that are not started yet."""
    cluster = Cluster(tmp_path, driver, ARGUMENTS)
    yield cluster
    cluster.__exit__()


def test_a_server_keeps_the_groups_with_which_it_was_created(tmp_path, driver):
    data = tmp_path / "data"
    status, message = refusal(data, "--raft-groups", "513")
    assert status == 2 and "513 Raft groups do not fit on 1 shard" in message, message
    with Millrace(data, driver, [*ARGUMENTS, "--raft-groups", "5"]) as server:
        stream = raw_http.Account(server.target).create_basin().create_stream()
        assert stream.append("x").status == 200
    status, message = refusal(data, "--raft-groups", "6")
    assert status == 73 and "created with 5 Raft groups, but --raft-groups is 6" in message, message
    with Millrace(data, driver, ARGUMENTS) as server:
        assert raw_http.Basin(server.target, stream.basin.name).stream(stream.name).tail()["seq_num"] == 1
        assert recorded_groups(server) == 5


@pytest.mark.full
def test_a_new_cluster_has_120_groups(cluster):
    cluster.groups_count = 0
    assert cluster.start().status()["groups_count"] == 1 + 120


def test_nodes_with_different_groups_form_no_cluster(cluster):
    cluster.nodes[2].arguments += ["--raft-groups", "6"]
    cluster.spawn_seeds(*cluster.nodes)
    wait_until(lambda: "all nodes must have the same number" in cluster.nodes[0].log(), "the refusal")
    assert not any((node.data / "cluster.toml").exists() for node in cluster.nodes)


def test_a_new_node_adopts_the_groups_of_its_cluster_unless_its_setting_differs(cluster):
    cluster.groups_count = 6
    new = cluster.start().node(4)
    new.environment["MILLRACE_RAFT_GROUPS"] = "7"
    cluster.spawn_seeds(new)
    wait_until(lambda: "--raft-groups is 7, but the cluster has 6 Raft groups" in new.log(), "the refusal")
    assert len(cluster.status()["nodes"]) == 3
    new.kill()

    del new.environment["MILLRACE_RAFT_GROUPS"]
    cluster.join(new)
    wait_until(lambda: len(cluster.status()["nodes"]) == 4, "four members")
    assert recorded_groups(new) == 6
