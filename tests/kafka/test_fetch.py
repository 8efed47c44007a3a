"""The Fetch API: offsets, size limits, long polling, sessions, leader epochs and reads from the tier."""

import os
import threading
import time

import confluent_kafka
import pytest

from harness.kafka.kafka_clients import close_clients, poll
from harness.kafka.kafka_servers import KafkaNode
from harness.kafka.raw_kafka import batches, record_batch
from harness.servers.millrace_process import wait_until
from harness.services.fake_s3 import Bucket

OFFSET_OUT_OF_RANGE = 1
UNKNOWN_TOPIC_OR_PARTITION = 3
NOT_LEADER_OR_FOLLOWER = 6
FETCH_SESSION_ID_NOT_FOUND = 70
INVALID_FETCH_SESSION_EPOCH = 71
FENCED_LEADER_EPOCH = 74
UNKNOWN_LEADER_EPOCH = 75
UNSUPPORTED_COMPRESSION_TYPE = 76
UNKNOWN_TOPIC_ID = 100
MIB = 1 << 20


def new_topic(broker, partitions=1, config=None):
    """Returns a new topic, and a connection to the leader of its first partition."""
    topic = broker.create_topic(partitions, config)
    connection = broker.connect_to_leader(topic)
    for partition in range(partitions):
        wait_until(lambda: connection.fetch(topic, 0, partition).error_code == 0, "the leader serves the topic")
    return topic, connection


def produce(connection, topic, values, partition=0, codec="none"):
    assert connection.produce(topic, record_batch(values, codec), partition).error_code == 0


def send_fetch(connection, topic, offsets, version=12, partition_max_bytes=MIB, epoch=-1, **fields):
    """Requests the partitions in `offsets`, which maps each to its offset. `topic` is a name or an ID."""
    wanted = {"partition_max_bytes": partition_max_bytes, "current_leader_epoch": epoch}
    partitions = [{"partition": partition, "fetch_offset": offset, **wanted} for partition, offset in offsets.items()]
    topics = [{"topic_id" if version >= 13 else "topic": topic, "partitions": partitions}] if offsets else []
    fields = {"max_wait_ms": 0, "min_bytes": 1, "max_bytes": 50 * MIB, **fields}
    return connection.send("Fetch", version, topics=topics, **fields)


def fetch(connection, *arguments, **fields):
    return connection.receive(send_fetch(connection, *arguments, **fields))


def offsets_in(partition):
    return [record.offset for batch in batches(partition.records) for record in batch]


def contents(response):
    """Maps each partition of a response to the offsets of its records."""
    return {each.partition_index: offsets_in(each) for topic in response.responses for each in topic.partitions}


def topic_id(broker, topic):
    return broker.call("Metadata", 12, topics=[{"name": topic}]).topics[0].topic_id


def test_every_version_returns_the_whole_batch_that_contains_the_offset(broker):
    topic, connection = new_topic(broker)
    for values in ([b"a", b"b"], [b"c", b"d", b"e"], [b"f"]):
        produce(connection, topic, values)
    for version in range(4, 18):
        name = topic_id(broker, topic) if version >= 13 else topic
        partition = fetch(connection, name, {0: 3}, version).responses[0].partitions[0]
        assert (offsets_in(partition), partition.high_watermark, partition.last_stable_offset) == ([2, 3, 4, 5], 6, 6)


def test_an_offset_must_lie_between_the_log_start_and_the_high_watermark(broker):
    topic, connection = new_topic(broker)
    produce(connection, topic, [b"a", b"b", b"c"])
    trim = [{"name": topic, "partitions": [{"partition_index": 0, "offset": 2}]}]
    assert connection.call("DeleteRecords", 2, topics=trim, timeout_ms=5000).topics[0].partitions[0].error_code == 0
    for offset in (-1, 1, 4):
        assert connection.fetch(topic, offset, max_wait_ms=20_000).error_code == OFFSET_OUT_OF_RANGE
    partition = connection.fetch(topic, 2)
    assert (offsets_in(partition), partition.log_start_offset) == ([0, 1, 2], 2)
    assert (connection.fetch(topic, 3).error_code, offsets_in(connection.fetch(topic, 3))) == (0, [])


def test_unknown_partitions_and_wrong_epochs_fail_at_once(broker):
    topic, connection = new_topic(broker)
    epoch = broker.metadata(topic).topics[0].partitions[0].leader_epoch

    def error(*arguments, **fields):
        return fetch(connection, *arguments, max_wait_ms=40_000, **fields).responses[0].partitions[0].error_code

    assert error(topic, {1: 0}) == error("no-such-topic", {0: 0}) == UNKNOWN_TOPIC_OR_PARTITION
    assert error(type(topic_id(broker, topic))(int=77), {0: 0}, 13) == UNKNOWN_TOPIC_ID
    assert error(topic, {0: 0}, epoch=epoch + 1) == UNKNOWN_LEADER_EPOCH
    assert epoch == 0 or error(topic, {0: 0}, epoch=epoch - 1) == FENCED_LEADER_EPOCH


def test_only_the_first_batch_of_a_response_may_exceed_the_limits(node):
    topic, connection = new_topic(node, 3)
    for partition in (1, 2, 1, 2):
        produce(connection, topic, [os.urandom(10_000)], partition)

    def fetched(order, **limits):
        return contents(fetch(connection, topic, dict.fromkeys(order, 0), **limits))

    assert fetched([0, 1, 2], max_bytes=1) == {0: [], 1: [0], 2: []}
    assert fetched([2, 1], partition_max_bytes=100) == {2: [0], 1: []}
    assert fetched([1, 2], partition_max_bytes=15_000) == {1: [0], 2: [0]}
    assert fetched([1, 2], max_bytes=35_000) == {1: [0, 1], 2: [0]}


def test_a_fetch_waits_for_min_bytes_from_any_partition(node):
    topic, connection = new_topic(node, 8)
    producer, started = node.connect(), time.monotonic()
    assert contents(fetch(connection, topic, {0: 0}, max_wait_ms=200)) == {0: []}
    assert time.monotonic() - started >= 0.19
    sent = send_fetch(connection, topic, dict.fromkeys(range(8), 0), max_wait_ms=40_000, min_bytes=2500)
    for partition in (7, 2, 7):
        time.sleep(0.05)
        produce(producer, topic, [os.urandom(1000)], partition)
    assert {key: value for key, value in contents(connection.receive(sent)).items() if value} == {2: [0], 7: [0, 1]}


def test_a_repeated_long_poll_sees_what_happened_since_the_last_one(broker):
    topic, connection = new_topic(broker)
    other = broker.connect_to_leader(topic)

    def long_poll(offset, max_wait_ms=60):
        return connection.fetch(topic, offset, max_wait_ms=max_wait_ms)

    assert offsets_in(long_poll(0)) == offsets_in(long_poll(0)) == []
    produce(other, topic, [b"a", b"b"])
    assert offsets_in(long_poll(0, 40_000)) == [0, 1]
    assert offsets_in(long_poll(2)) == []
    trim = [{"name": topic, "partitions": [{"partition_index": 0, "offset": 1}]}]
    assert other.call("DeleteRecords", 2, topics=trim, timeout_ms=5000).topics[0].partitions[0].error_code == 0
    wait_until(lambda: long_poll(2).log_start_offset == 1, "the trim is reported")
    sent = send_fetch(connection, topic, {0: 2}, max_wait_ms=40_000)
    time.sleep(0.05)
    produce(other, topic, [b"c"])
    assert contents(connection.receive(sent)) == {0: [2]}
    assert offsets_in(long_poll(3)) == []
    assert offsets_in(long_poll(2)) == [2]


def test_deleting_a_topic_ends_a_waiting_fetch(broker):
    topic, connection = new_topic(broker)
    sent = send_fetch(connection, topic, {0: 0}, max_wait_ms=40_000)
    assert broker.call("DeleteTopics", 5, topic_names=[topic], timeout_ms=20_000).responses[0].error_code == 0
    error_code = connection.receive(sent).responses[0].partitions[0].error_code
    assert error_code in (UNKNOWN_TOPIC_OR_PARTITION, NOT_LEADER_OR_FOLLOWER)


def test_a_session_lists_only_changes_and_lets_partitions_take_turns(node):
    topic, connection = new_topic(node, 3)
    full = fetch(connection, topic, {0: 0, 1: 0, 2: 0}, session_epoch=0)
    assert full.session_id != 0 and contents(full) == {0: [], 1: [], 2: []}

    def incremental(epoch, offsets, **fields):
        return fetch(connection, topic, offsets, session_id=full.session_id, session_epoch=epoch, **fields)

    assert contents(incremental(1, {})) == {}
    for partition in (0, 0, 1):
        produce(connection, topic, [b"x"], partition)
    assert contents(incremental(2, {}, max_bytes=1)) == {0: [0], 1: []}
    assert contents(incremental(3, {0: 1}, max_bytes=1)) == {1: [0]}
    assert contents(incremental(4, {1: 1}, forgotten_topics_data=[{"topic": topic, "partitions": [0]}])) == {}
    assert incremental(9, {}).error_code == INVALID_FETCH_SESSION_EPOCH
    assert incremental(-1, {0: 1}).session_id == 0
    assert incremental(5, {}).error_code == FETCH_SESSION_ID_NOT_FOUND


def test_an_old_client_gets_the_batches_before_a_zstd_batch_and_then_an_error(node):
    topic, connection = new_topic(node)
    produce(connection, topic, [b"a" * 500])
    produce(connection, topic, [b"b" * 500], codec="zstd")
    assert offsets_in(connection.fetch(topic, 0, version=9)) == [0]
    assert connection.fetch(topic, 1, version=9).error_code == UNSUPPORTED_COMPRESSION_TYPE
    assert offsets_in(connection.fetch(topic, 0, version=10)) == [0, 1]


def test_a_consumer_catches_up_from_disk_within_a_small_memory_budget(start_node):
    node = start_node("--cache-bytes-max", "4MiB", "--worker-bytes-max", "32MiB")
    topic, connection = new_topic(node, 24)
    values = [os.urandom(100_000) for _ in range(4)]
    for partition in list(range(24)) * 4:
        produce(connection, topic, values, partition)
    messages = poll_all(node, topic, 24, 24 * 16)
    for partition in range(24):
        found = [(each.offset(), each.value()) for each in messages if each.partition() == partition]
        assert found == list(enumerate(values * 4))


def poll_all(broker, topic, partitions, count):
    consumer = broker.consumer()
    consumer.assign([confluent_kafka.TopicPartition(topic, partition, 0) for partition in range(partitions)])
    return poll(consumer, count)


def test_a_client_that_disconnects_leaves_no_reader_session_or_buffer(start_node):
    node = start_node()
    topic, connection = new_topic(node, 2)
    for _ in range(6):
        produce(connection, topic, [os.urandom(500_000)])
    assert contents(fetch(connection, topic, {0: 0}, session_epoch=0)) == {0: [0, 1]}
    send_fetch(connection, topic, {1: 0}, max_wait_ms=40_000)
    wait_until(lambda: node.metric("millrace_shard_readers") == 1, "the fetch waits")
    assert node.metric('millrace_worker_buffered_bytes{category="sessions"') > 500_000
    connection.close()
    wait_until(lambda: node.metric("millrace_shard_readers") == 0, "the fetch is cancelled")
    assert node.metric('millrace_worker_buffered_bytes{category="sessions"') == 0
    idle = node.connect()
    assert contents(fetch(idle, topic, {1: 0}, max_wait_ms=60)) == {1: []}
    wait_until(lambda: node.metric("millrace_shard_readers") == 1, "the watch stays for the next fetch")
    idle.close()
    wait_until(lambda: node.metric("millrace_shard_readers") == 0, "the watch is cancelled")


def test_a_consumer_counts_against_the_session_limit_of_its_basin(start_node):
    node = start_node("--basin-limits", "sessions=1")
    topic, first = new_topic(node)
    produce(first, topic, [b"a"])
    second = node.connect()
    refused = fetch(second, topic, {0: 0})
    assert contents(refused) == {0: []} and refused.throttle_time_ms > 0
    first.close()
    wait_until(lambda: offsets_in(second.fetch(topic, 0)) == [0], "the second consumer gets records")


@pytest.mark.full
def test_a_follower_names_the_leader(cluster):
    topic, _ = new_topic(cluster)
    leader = cluster.leader(topic)
    follower = next(node for node in cluster.nodes if node is not leader)
    response = fetch(follower.connect(), topic_id(cluster, topic), {0: 0}, 16)
    partition, (endpoint,) = response.responses[0].partitions[0], response.node_endpoints
    assert (partition.error_code, partition.current_leader.leader_id) == (NOT_LEADER_OR_FOLLOWER, endpoint.node_id)
    assert f"{endpoint.host}:{endpoint.port}" == leader.bootstrap


@pytest.mark.full
def test_a_stalled_tier_read_does_not_delay_other_partitions(tmp_path, driver):
    sizes = ["--shards", "1", "--log-bytes-max", "160MiB", "--cache-bytes-max", "4MiB"]
    node = KafkaNode(tmp_path, driver, [*sizes, "--tier", Bucket.URL, "--tier-flush", "1s"])
    with Bucket().endpoint() as endpoint:
        node.environment = endpoint.environment
        with node:
            topic, connection = new_topic(node, 2)
            batch = record_batch([os.urandom(1_000_000)])
            for _ in range(200):
                wait_until(lambda: connection.produce(topic, batch).error_code == 0, "the log has space")
            released = threading.Event()
            endpoint.intercept = lambda request: request.operation == "GET" and not released.wait(20)
            for offset in range(20):
                produce(connection, topic, [b"hot"], 1)
                assert contents(fetch(connection, topic, {0: 0, 1: offset}, max_wait_ms=40_000)) == {0: [], 1: [offset]}
            wait_until(lambda: node.metric("millrace_shard_tier_reads_total") == 1, "exactly one read of the tier")
            released.set()
            assert contents(fetch(connection, topic, {0: 0, 1: 20}, max_wait_ms=40_000)) == {0: [0], 1: []}
            assert [each.offset() for each in poll_all(node, topic, 1, 200)] == list(range(200))
            close_clients()
