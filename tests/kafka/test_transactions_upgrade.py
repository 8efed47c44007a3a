"""A rolling upgrade from the previous release, whose binary is named by `PREVIOUS_RELEASE_BIN`."""

import os

import pytest
from confluent_kafka import Consumer

from kafka_clients import close_clients, poll, tracked
from kafka_servers import KafkaCluster
from millrace_process import wait_until

pytestmark = pytest.mark.full


def restart_with(cluster, node, binary):
    assert node.terminate() == 0
    node.binary = binary
    node.spawn()
    wait_until(lambda: cluster.command("status", node.peer).returncode == 0, "a healthy cluster", 120, 0.3)
    cluster.wait_for_brokers()


def test_a_transaction_and_a_consumer_group_continue_across_a_rolling_upgrade(tmp_path, driver):
    cluster = KafkaCluster(tmp_path, driver, tier=True)
    for node in cluster.nodes:
        node.binary = os.environ["PREVIOUS_RELEASE_BIN"]
    with cluster:
        topic = cluster.create_topic()
        producer = cluster.producer({"transactional.id": "upgraded", "transaction.timeout.ms": 600_000})
        producer.init_transactions(60)
        settings = {"group.id": "group", "group.protocol": "consumer", "auto.offset.reset": "earliest"}
        consumer = tracked(Consumer(cluster.settings(settings)))
        consumer.subscribe([topic])

        for number, node in enumerate(cluster.nodes):
            values = [b"before %d" % number, b"after %d" % number]
            producer.begin_transaction()
            producer.produce(topic, values[0])
            assert producer.flush(60) == 0
            restart_with(cluster, node, None)
            producer.produce(topic, values[1])
            producer.commit_transaction(60)

            producer.begin_transaction()
            producer.produce(topic, b"aborted")
            assert producer.flush(60) == 0
            producer.abort_transaction(60)
            assert [message.value() for message in poll(consumer, len(values))] == values
            consumer.commit(asynchronous=False)
        close_clients()
        for node in cluster.nodes:
            assert node.metric("millrace_shard_invalid_peer_messages_total") == 0
