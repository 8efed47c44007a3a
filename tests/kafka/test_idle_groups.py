"""The offsets of idle consumer groups stay until their memory is full."""

import re

import confluent_kafka

from harness.kafka.kafka_clients import TIMEOUT_SECONDS
from harness.servers.millrace_process import faults_binary, wait_until

INVALID_COMMIT_OFFSET_SIZE = 28
DAY_SECONDS = 86_400


def commit_large_offsets(node, group, topic):
    offsets = [{"partition_index": index, "committed_offset": 1, "committed_metadata": "x" * 4000} for index in (0, 1)]
    response = node.call("OffsetCommit", 8, group_id=group, topics=[{"name": topic, "partitions": offsets}])
    return response.topics[0].partitions[-1].error_code


def test_a_full_pool_removes_and_logs_the_groups_that_have_been_idle_longest(start_node):
    node = start_node("--shards", "1", "--kafka-state-bytes-max", "1MiB")
    topic = node.create_topic(2)
    node.commit_offset("oldest", topic, 7)
    filled = next(number for number in range(200) if commit_large_offsets(node, f"filler-{number}", topic))
    assert commit_large_offsets(node, "new", topic) == INVALID_COMMIT_OFFSET_SIZE
    assert node.committed_offset("oldest", topic) == 7

    node.binary = faults_binary()
    node.environment["MILLRACE_FAULTS"] = f"clock:ahead={8 * DAY_SECONDS}"
    node.restart()
    wait_until(lambda: commit_large_offsets(node, "new", topic) == 0, "a new group finds memory")
    node.producer({"transactional.id": "new"}).init_transactions(TIMEOUT_SECONDS)
    wait_until(lambda: node.committed_offset("oldest", topic) == confluent_kafka.OFFSET_INVALID, "the oldest is gone")
    assert node.committed_offset(f"filler-{filled // 2}", topic) == 1
    wait_until(lambda: re.search("removed an idle consumer group.*oldest", node.log()), "the removal is logged")
