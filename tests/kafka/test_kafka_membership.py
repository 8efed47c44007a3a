"""Kafka state across changes of the cluster: growth, and the placement of leaders."""

import subprocess
import time

import pytest
from confluent_kafka import TopicPartition

import millrace_process
from kafka_servers import KafkaCluster
from millrace_process import wait_until

pytestmark = pytest.mark.full


def commit(server, group, topic, offset):
    server.consumer(group).commit(offsets=[TopicPartition(topic, 0, offset)], asynchronous=False)


def committed(server, group, topic):
    return server.consumer(group).committed([TopicPartition(topic, 0)], timeout=30)[0].offset


def test_a_node_that_grows_into_a_cluster_keeps_its_topics_and_offsets(tmp_path, driver):
    cluster = KafkaCluster(tmp_path, driver)
    first, *others = cluster.nodes
    clustered = first.arguments
    first.arguments = [word for word in clustered if word not in ("--peer-listen", first.peer)]
    try:
        topic = first.start().create_topic()
        first.produce(topic, [b"a", b"b"])
        commit(first, "group", topic, 1)
        assert first.terminate() == 0
        inspected = subprocess.check_output([millrace_process.binary(), "inspect", first.data], text=True)
        assert "1 keyed row of kind CommittedOffset" in inspected

        first.arguments = clustered
        cluster.start().wait_until_healthy()
        first.kill()
        assert others[0].values(topic) == [b"a", b"b"]
        assert committed(others[0], "group", topic) == 1
    finally:
        cluster.__exit__()


def test_a_partition_returns_to_its_home_node_under_load(start_cluster):
    cluster = start_cluster()
    topic, producer = cluster.create_topic(), cluster.producer({"linger.ms": 0})

    def leader_after_producing(seconds):
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            producer.produce(topic, b"value", partition=0)
            assert producer.flush(30) == 0
            time.sleep(0.01)
        return cluster.leader(topic)

    cluster.wait_until_healthy()
    home = leader_after_producing(8)
    home.kill()
    assert leader_after_producing(3) is not home
    home.spawn()
    # An idle group would return after 30 s anyway, but this one is never idle.
    wait_until(lambda: leader_after_producing(1) is home, "the partition returns", 60, 0)
