"""Tests that a Fetch request ends when its client closes the connection, and that later Produce requests still run."""

import socket

import pytest

from harness.kafka.kafka_servers import KafkaNode
from harness.kafka.raw_kafka import record_batch

pytestmark = pytest.mark.millrace_only


# The larger request does not fit into the connection's read buffer.
@pytest.mark.parametrize("value_bytes", [100, 40_000])
def test_a_close_ends_a_fetch_and_keeps_the_produce_request_behind_it(node: KafkaNode, value_bytes: int) -> None:
    topic = node.create_topic()
    wanted = [{"topic": topic, "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1000}]}]
    with node.connect(timeout=30) as connection:
        connection.send("Fetch", 12, replica_id=-1, max_wait_ms=60_000, min_bytes=1, max_bytes=1000, topics=wanted)
        produce = connection.send_produce(topic, record_batch([b"x" * value_bytes]))
        connection.socket.shutdown(socket.SHUT_WR)
        assert connection.receive(produce).responses[0].partition_responses[0].error_code == 0
        assert connection.is_closed_by_broker()
