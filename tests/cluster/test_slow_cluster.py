"""A cluster whose nodes are all slow must slow down, but not stop."""

import signal
import time

import pytest

from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_process import wait_until
from test_cluster import ARGUMENTS

BACKOFF_METRIC = "millrace_shard_election_backoff_groups"


class OneGroup(Cluster):
    groups_count = 1


def leader_of(cluster, stream):
    name = f"{stream.basin.name}/{stream.name}"
    return wait_until(lambda: next((node for node in cluster.nodes if cluster.leads(node, name)), None), "a leader")


def through(node, stream):
    return RetryingBasin(node.target, stream.basin.name).stream(stream.name)


def append_once(node, stream, seq_num):
    """Stores one record at `seq_num` through `node`, however many attempts that takes."""
    assert through(node, stream).append(f"record {seq_num}", match_seq_num=seq_num).status in (200, 412)


def test_appends_and_a_failover_complete_while_every_write_outlasts_the_election_timeout(tmp_path, driver):
    cluster = OneGroup(tmp_path, driver, ARGUMENTS)
    switches = [cluster.fault(node, "write:slow=1000") for node in cluster.nodes]
    with cluster:
        stream = RetryingBasin.create(cluster.nodes[0].target).create_stream()
        leader = leader_of(cluster, stream)
        survivor = next(node for node in cluster.nodes if node is not leader)
        for switch in switches:
            switch.touch()
        append_once(survivor, stream, 0)
        append_once(survivor, stream, 1)
        leader.kill()
        append_once(survivor, stream, 2)
        for switch in switches:
            switch.unlink()
        records = through(survivor, stream).read(seq_num=0).json()["records"]
        assert [record["body"] for record in records] == ["record 0", "record 1", "record 2"]


@pytest.mark.full
def test_a_raised_election_timeout_is_reported_and_ends(tmp_path, driver):
    with OneGroup(tmp_path, driver, ARGUMENTS) as cluster:

        def backoff_count():
            return sum(node.metric(BACKOFF_METRIC) for node in cluster.nodes)

        def pause_all_and_count():
            for node in cluster.nodes:
                node.process.send_signal(signal.SIGSTOP)
            for node in cluster.nodes:
                time.sleep(0.7)
                node.process.send_signal(signal.SIGCONT)
            time.sleep(1)
            return backoff_count()

        wait_until(pause_all_and_count, "a raised timeout", 120)
        wait_until(lambda: backoff_count() == 0, "the configured timeout", 180, 1)


def test_a_longer_election_timeout_outlasts_a_pause_of_the_leader(tmp_path, driver):
    with OneGroup(tmp_path, driver, [*ARGUMENTS, "--election-timeout", "3s"]) as cluster:
        stream = RetryingBasin.create(cluster.nodes[0].target).create_stream()
        name = f"{stream.basin.name}/{stream.name}"
        leader = leader_of(cluster, stream)
        cluster.move_leader(name, leader)

        def term():
            return cluster.status()["groups"][cluster.group_of(name)]["term"]

        before = term()
        cluster.pause(leader, 1)
        append_once(leader, stream, 0)
        assert term() == before
