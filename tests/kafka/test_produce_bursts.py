"""Tests that producers wait for a worker's memory, and that none is disconnected while it does."""

import concurrent.futures
from collections.abc import Callable

import pytest

from harness.kafka.kafka_servers import KafkaNode
from harness.kafka.raw_kafka import encode_request, record_batch

pytestmark = pytest.mark.millrace_only

PRODUCERS_COUNT = 48


@pytest.mark.parametrize(("partitions_count", "value_bytes"), [(4000, 100), (2000, 300)])
def test_a_burst_that_exceeds_the_memory_is_served(
    start_node: Callable[..., KafkaNode], partitions_count: int, value_bytes: int
) -> None:
    node = start_node("--workers", "1", "--shards", "1", "--worker-bytes-max", "32MiB")
    topic = node.create_topic()
    # Partitions that do not exist take the same memory, and spare the test 100,000 appends.
    batch = record_batch([b"x" * value_bytes])
    data = [{"name": topic, "partition_data": [{"index": at, "records": batch} for at in range(partitions_count)]}]
    request = encode_request("Produce", 9, 1, transactional_id=None, acks=-1, timeout_ms=60_000, topic_data=data)
    connections = [node.connect(timeout=60) for _ in range(PRODUCERS_COUNT)]

    def finish(number: int) -> None:
        with connections[number] as connection:
            connection.socket.sendall(request[50_000:])
            connection.read_frame()

    with node.frozen():
        for connection in connections:
            connection.socket.sendall(request[:50_000])
    with concurrent.futures.ThreadPoolExecutor(PRODUCERS_COUNT) as pool:
        list(pool.map(finish, range(PRODUCERS_COUNT)))
    assert node.metric("millrace_connections_evicted_total") == 0
    with node.connect() as connection:
        assert connection.list_offset(topic, -1).offset == PRODUCERS_COUNT
