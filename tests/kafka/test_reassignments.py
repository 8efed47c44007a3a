"""Changing the replication factor of a topic through the reassignment APIs, which move nothing."""

import json
import re
import subprocess

import pytest

from harness.kafka.apache_kafka import run_tool
from harness.protocols.raw_http import unique
from suite_builds import build_go

UNKNOWN_PARTITION, INVALID_FACTOR, INVALID_ASSIGNMENT, NO_REASSIGNMENT = 3, 38, 39, 85


def create_topic(server, factor):
    topic = {"name": unique("topic"), "num_partitions": 2, "replication_factor": factor}
    assert server.call("CreateTopics", 7, topics=[topic], timeout_ms=30_000).topics[0].error_code == 0
    return topic["name"]


def replicas_of(server, topic):
    return [partition.replica_nodes for partition in server.metadata(topic).topics[0].partitions]


def factors_of(server, topic):
    return [len(replicas) for replicas in replicas_of(server, topic)]


def reassign(server, topic, *replica_lists, **fields):
    """Assigns the lists to the partitions from 0, and returns the error code that all of them got."""
    partitions = [{"partition_index": index, "replicas": replicas} for index, replicas in enumerate(replica_lists)]
    topics = [{"name": topic, "partitions": partitions}]
    [result] = server.call("AlterPartitionReassignments", 1, topics=topics, timeout_ms=30_000, **fields).responses
    assert [each.partition_index for each in result.partitions] == list(range(len(replica_lists)))
    [code] = {each.error_code for each in result.partitions}
    return code


def test_a_single_server_accepts_only_the_current_assignment(node):
    topic = create_topic(node, 1)
    assert reassign(node, topic, *replicas_of(node, topic)) == 0
    assert reassign(node, topic, [99]) == INVALID_ASSIGNMENT
    assert reassign(node, topic, []) == INVALID_ASSIGNMENT
    assert reassign(node, topic, [1, 2]) == INVALID_FACTOR
    assert reassign(node, topic, None) == NO_REASSIGNMENT
    assert reassign(node, topic, [1], [1], [1]) == UNKNOWN_PARTITION
    assert reassign(node, unique("missing"), [1]) == UNKNOWN_PARTITION
    listed = node.call("ListPartitionReassignments", 0, topics=None, timeout_ms=30_000)
    assert (listed.error_code, listed.topics) == (0, [])


@pytest.mark.ci
def test_the_length_of_the_lists_becomes_the_factor_of_the_whole_topic(cluster):
    topic = create_topic(cluster, 1)
    assert reassign(cluster, topic, [1, 2, 3], [1, 2]) == INVALID_ASSIGNMENT
    assert reassign(cluster, topic, [1, 2, 3, 4]) == INVALID_FACTOR
    assert reassign(cluster, topic, [1, 2, 3], allow_replication_factor_change=False) == INVALID_FACTOR
    assert factors_of(cluster, topic) == [1, 1]
    assert reassign(cluster, topic, [97, 98, 99]) == 0
    assert factors_of(cluster, topic) == [3, 3]
    assert reassign(cluster, topic, [3, 2, 1], [1, 2, 3], allow_replication_factor_change=False) == 0
    assert reassign(cluster, topic, [1, 2, 99]) == INVALID_ASSIGNMENT


@pytest.mark.full
def test_sarama_changes_the_factor_as_terraform_does_and_the_records_stay(cluster):
    topic = create_topic(cluster, 1)
    cluster.produce(topic, [b"kept"])
    program = build_go("sarama", "build", "./sarama")
    for factor in (3, 2):
        subprocess.run([program, "replicate", cluster.bootstrap, topic, str(factor)], check=True, timeout=120)
        assert factors_of(cluster, topic) == [factor, factor]
    assert cluster.values(topic) == [b"kept"]


@pytest.mark.full
def test_the_java_tool_raises_the_factor(cluster, tmp_path):
    topic = create_topic(cluster, 1)
    partitions = [{"topic": topic, "partition": index, "replicas": [1, 2, 3]} for index in range(2)]
    plan = tmp_path / "plan.json"
    plan.write_text(json.dumps({"version": 1, "partitions": partitions}))

    def reassign_tool(*arguments):
        return run_tool("reassign.ReassignPartitionsCommand", "--bootstrap-server", cluster.bootstrap, *arguments)

    assert "Successfully started" in reassign_tool("--execute", "--reassignment-json-file", plan)
    assert "No partition reassignments found" in reassign_tool("--list")
    description = run_tool("TopicCommand", "--bootstrap-server", cluster.bootstrap, "--describe", "--topic", topic)
    assert re.search(r"ReplicationFactor: 3\b", description), description
