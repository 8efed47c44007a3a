"""The Produce and InitProducerId APIs: validation, acknowledgements, pipelining and idempotent producers."""

import random
import time

import pytest

from harness.kafka.raw_kafka import CODECS, batches, record_batch
from harness.servers.millrace_process import wait_until

CORRUPT_MESSAGE = 2
UNKNOWN_TOPIC_OR_PARTITION = 3
NOT_LEADER_OR_FOLLOWER = 6
MESSAGE_TOO_LARGE = 10
NOT_ENOUGH_REPLICAS = 19
INVALID_REQUIRED_ACKS = 21
INVALID_TIMESTAMP = 32
OUT_OF_ORDER_SEQUENCE_NUMBER = 45
INVALID_PRODUCER_EPOCH = 47
UNSUPPORTED_COMPRESSION_TYPE = 76
INVALID_RECORD = 87


def new_topic(broker, partitions=1, config=None):
    """Returns a new topic, and a connection on which its first partition can be used."""
    topic = broker.create_topic(partitions, config)
    return topic, serving_connection(broker, topic)


def serving_connection(broker, topic):
    def connect():
        try:
            connection = broker.connect_to_leader(topic)
            return connection.list_offset(topic, -1).error_code == 0 and connection
        except ConnectionError, EOFError:
            return None

    return wait_until(connect, "the leader serves the partition")


def producer_id(connection):
    def request():
        response = connection.call("InitProducerId", 4, transactional_id=None, producer_id=-1, producer_epoch=-1)
        return response.error_code == 0 and response

    return wait_until(request, "the broker allocates a producer ID").producer_id


def final_code(connection, topic, batch):
    """Repeats a batch while its code is NOT_ENOUGH_REPLICAS, which a cluster gives a new gap for a few seconds."""

    def attempt():
        code = connection.produce(topic, batch).error_code
        return code != NOT_ENOUGH_REPLICAS and [code]

    return wait_until(attempt, "the batch gets another code", interval=0.2)[0]


def numbered(producer, sequence, epoch=0):
    return record_batch([b"%d" % sequence], producer_id=producer, epoch=epoch, sequence=sequence)


def outcome(partition):
    return partition.error_code, partition.base_offset


def stored(connection, topic):
    fetched = batches(connection.fetch(topic, 0, max_bytes=8 << 20).records)
    return [record for batch in fetched for record in batch]


def test_batches_are_stored_as_received_in_every_codec(broker):
    topic, connection = new_topic(broker)
    sent = [record_batch([{"key": b"k", "value": codec.encode() * 100}, b"x"], codec) for codec in CODECS]
    assert [outcome(connection.produce(topic, batch)) for batch in sent] == [(0, 2 * n) for n in range(len(sent))]
    for n, batch in enumerate(sent):
        fetched = bytes(connection.fetch(topic, 2 * n).records)[: len(batch)]
        assert (int.from_bytes(fetched[:8], "big"), fetched[16:]) == (2 * n, batch[16:])


def test_invalid_batches_get_the_error_codes_of_kafka_and_write_nothing(broker):
    topic, connection = new_topic(broker, config={"max.message.bytes": 2000})
    valid, next_year_ms = record_batch([b"value"]), int(time.time() + 365 * 86400) * 1000
    refused = [
        (connection.produce(topic, valid[:-2] + b"??"), CORRUPT_MESSAGE),
        (connection.produce(topic, valid + valid), INVALID_RECORD),
        (connection.produce(topic, record_batch([bytes(2000)])), MESSAGE_TOO_LARGE),
        (connection.produce(topic, record_batch([{"value": b"", "timestamp": next_year_ms}])), INVALID_TIMESTAMP),
        (connection.produce(topic, record_batch([bytes(1000)], "zstd"), version=6), UNSUPPORTED_COMPRESSION_TYPE),
        (connection.produce(topic, valid, acks=2), INVALID_REQUIRED_ACKS),
        (connection.produce(topic, valid, partition=1), UNKNOWN_TOPIC_OR_PARTITION),
        (connection.produce("no-such-topic", valid), UNKNOWN_TOPIC_OR_PARTITION),
    ]
    assert [outcome(partition) for partition, _ in refused] == [(code, -1) for _, code in refused]
    assert outcome(connection.produce(topic, valid)) == (0, 0)


def test_a_compacted_topic_lists_the_records_without_a_key(broker):
    topic, connection = new_topic(broker, config={"cleanup.policy": "compact"})
    partition = connection.produce(topic, record_batch([{"key": b"k", "value": b"1"}, b"2", {"key": b""}, b"4"]))
    assert partition.error_code == INVALID_RECORD
    assert [error.batch_index for error in partition.record_errors] == [1, 3]


def test_the_partitions_of_a_request_succeed_and_fail_separately(node):
    topic, connection = new_topic(node, partitions=3)
    valid = record_batch([b"value"])
    partitions = [{"index": n, "records": batch} for n, batch in enumerate([valid, valid[:-2] + b"??", valid])]
    topic_id = node.call("Metadata", 12, topics=[{"name": topic}]).topics[0].topic_id
    data = [{"topic_id": topic_id, "partition_data": partitions}]
    response = connection.call("Produce", 13, transactional_id=None, acks=1, timeout_ms=20_000, topic_data=data)
    results = {each.index: outcome(each) for each in response.responses[0].partition_responses}
    assert results == {0: (0, 0), 1: (CORRUPT_MESSAGE, -1), 2: (0, 0)}


def test_acks_0_has_no_response_and_an_error_closes_the_connection(broker):
    topic, connection = new_topic(broker)
    connection.send_produce(topic, record_batch([b"a"]), acks=0)
    assert outcome(connection.produce(topic, record_batch([b"b"]))) == (0, 1)
    connection.send_produce(topic, record_batch([b"c"]), partition=1, acks=0)
    assert connection.is_closed_by_broker()


def test_pipelined_batches_keep_their_order_although_some_take_long_to_validate(broker):
    topic, connection = new_topic(broker)
    slow, fast = record_batch([bytes(900_000)] * 3, "gzip"), record_batch([b"a", b"b", b"c"])
    sent = [connection.send_produce(topic, fast if n % 4 else slow) for n in range(12)]
    responses = [connection.receive(each).responses[0].partition_responses[0] for each in sent]
    assert [outcome(partition) for partition in responses] == [(0, 3 * n) for n in range(12)]


def test_a_retry_gets_its_first_offset_and_a_gap_or_an_old_epoch_is_refused(broker):
    topic, connection = new_topic(broker)
    producer = producer_id(connection)
    assert producer_id(connection) != producer
    sent = [connection.send_produce(topic, numbered(producer, sequence)) for sequence in [0, 1, 0, 2, 4, 1]]
    outcomes = [outcome(connection.receive(each).responses[0].partition_responses[0]) for each in sent]
    assert outcomes.pop(4) in [(OUT_OF_ORDER_SEQUENCE_NUMBER, -1), (NOT_ENOUGH_REPLICAS, -1)]
    assert outcomes == [(0, 0), (0, 1), (0, 0), (0, 2), (0, 1)]
    assert final_code(connection, topic, numbered(producer, 4)) == OUT_OF_ORDER_SEQUENCE_NUMBER
    assert outcome(connection.produce(topic, numbered(producer, 0, epoch=1))) == (0, 3)
    assert connection.produce(topic, numbered(producer, 3)).error_code == INVALID_PRODUCER_EPOCH
    assert [record.value for record in stored(connection, topic)] == [b"0", b"1", b"2", b"0"]


def test_log_append_time_is_stored_and_reported_also_to_a_retry(broker):
    topic, connection = new_topic(broker, config={"message.timestamp.type": "LogAppendTime"})
    batch = record_batch([{"value": b"a", "timestamp": 5}], producer_id=producer_id(connection), epoch=0, sequence=0)
    time_ms = connection.produce(topic, batch).log_append_time_ms
    assert abs(time_ms / 1000 - time.time()) < 10
    time.sleep(0.01)
    assert connection.produce(topic, batch).log_append_time_ms == time_ms
    assert [(record.timestamp, record.timestamp_type) for record in stored(connection, topic)] == [(time_ms, 1)]


@pytest.mark.parametrize("codec", CODECS[1:])
def test_librdkafka_produces_large_compressed_batches(node, codec):
    topic, generator = node.create_topic(), random.Random(1)
    values = [generator.randbytes(100) * 10 for _ in range(2000)]
    assert node.produce(topic, values, settings={"compression.type": codec, "linger.ms": 50}) == list(range(2000))
    assert node.values(topic) == values


def test_producer_state_survives_a_crash(start_node):
    node = start_node()
    topic, connection = new_topic(node)
    producer = producer_id(connection)
    assert [outcome(connection.produce(topic, numbered(producer, n))) for n in range(2)] == [(0, 0), (0, 1)]
    node.restart()
    connection = serving_connection(node, topic)
    assert [outcome(connection.produce(topic, numbered(producer, n))) for n in range(3)] == [(0, 0), (0, 1), (0, 2)]
    wait_until(lambda: node.metric("millrace_shard_duplicate_batches_total") == 2, "the shard publishes its counters")
    assert producer_id(connection) > producer


def test_limits_delay_a_producer_and_refuse_a_bomb(start_node):
    node = start_node("--stream-limits", "appends-per-second=20, burst=1ms")
    topic, connection = new_topic(node)
    started = time.monotonic()
    responses = [
        connection.receive(each) for each in [connection.send_produce(topic, record_batch([b"a"])) for _ in range(5)]
    ]
    assert time.monotonic() - started >= 0.19
    assert [outcome(each.responses[0].partition_responses[0]) for each in responses] == [(0, n) for n in range(5)]
    assert any(each.throttle_time_ms > 0 for each in responses)

    for bomb in [[bytes(3 << 20)], [bytes(1 << 20)] * 65]:
        assert connection.produce(topic, record_batch(bomb, "zstd")).error_code == MESSAGE_TOO_LARGE


@pytest.mark.full
def test_a_follower_names_the_leader_and_a_new_leader_recognizes_a_retry(start_cluster):
    cluster = start_cluster()
    topic, connection = new_topic(cluster)
    producer, leader = producer_id(connection), cluster.leader(topic)
    follower = cluster.connect(next(node for node in cluster.nodes if node is not leader).bootstrap)
    response = follower.receive(follower.send_produce(topic, numbered(producer, 0), version=10))
    partition, endpoint = response.responses[0].partition_responses[0], response.node_endpoints[0]
    assert (partition.error_code, partition.current_leader.leader_id) == (NOT_LEADER_OR_FOLLOWER, endpoint.node_id)
    assert f"{endpoint.host}:{endpoint.port}" == leader.bootstrap

    assert [outcome(connection.produce(topic, numbered(producer, n))) for n in range(2)] == [(0, 0), (0, 1)]
    leader.kill()
    connection = serving_connection(cluster, topic)
    assert [outcome(connection.produce(topic, numbered(producer, n))) for n in range(3)] == [(0, 0), (0, 1), (0, 2)]
    assert [record.value for record in stored(connection, topic)] == [b"0", b"1", b"2"]


def test_a_producer_that_predates_the_data_directory_continues_in_order(broker):
    topic, connection = new_topic(broker)
    old_producer = 1_000
    corrupt = numbered(old_producer, 57)[:-1] + b"?"
    assert connection.produce(topic, corrupt).error_code != 0
    assert final_code(connection, topic, numbered(old_producer, 58)) == OUT_OF_ORDER_SEQUENCE_NUMBER
    outcomes = [outcome(connection.produce(topic, numbered(old_producer, sequence))) for sequence in (57, 58)]
    assert outcomes == [(0, 0), (0, 1)]


def test_a_new_producer_must_start_at_zero(broker):
    topic, connection = new_topic(broker)
    assert final_code(connection, topic, numbered(producer_id(connection), 1)) == OUT_OF_ORDER_SEQUENCE_NUMBER
    assert connection.list_offset(topic, -1).offset == 0
