"""One stream, two views: S2 clients read what Kafka clients wrote, and the reverse."""

import base64
import json

import pytest

from harness.kafka.raw_kafka import CODECS, batches, record_batch
from harness.protocols import grpc_client, raw_http
from harness.servers.millrace_process import wait_until

BASE64 = {"s2-format": "base64"}
# The topics keep their records, although the timestamps are from 1970.
KEEP = {"retention.ms": -1}
POLICY_VIOLATION = 44


def produce(broker, topic, records, codec="none"):
    connection, batch = broker.connect_to_leader(topic), record_batch(records, codec)
    wait_until(lambda: connection.produce(topic, batch).error_code == 0, "the leader accepts the batch")


def numbered(numbers, padding=0):
    return [{"value": b"%d" % number + b" " * padding, "timestamp": 1000 + number} for number in numbers]


def unary(stream, **query):
    response = stream.read(**query)
    assert response.status == 200, response
    return response.json()["records"]


def session_batches(session):
    assert session.read_head() == 200
    for flag, payload in iter(session.read_frame, None):
        assert not flag & raw_http.TERMINAL, payload
        yield raw_http.read_batch(payload)["records"]


def over_s2s(stream, **query):
    with raw_http.Session.read(stream, wait=0, **query) as session:
        found = list(session_batches(session))
    assert all(len(batch) <= 1000 for batch in found)
    return [record["seq_num"] for batch in found for record in batch]


def over_sse(stream, **query):
    events = stream.read({"accept": "text/event-stream"}, wait=0, **query).body.decode().split("\n\n")
    data = [event.partition("data: ")[2] for event in events if "event: batch" in event]
    return [record["seq_num"] for batch in data for record in json.loads(batch)["records"]]


def test_a_producer_gets_a_final_error_while_the_partition_has_a_lease(node):
    topic = node.create_topic()
    stream = node.stream(topic)
    produce(node, topic, [b"before"])
    token = stream.send("POST", "/lease", {"holder": "writer", "duration_ms": 600_000}).json()["token"]
    refused = node.connect_to_leader(topic).produce(topic, record_batch([b"refused"]))
    assert refused.error_code == POLICY_VIOLATION and "lease" in refused.error_message
    assert stream.send("DELETE", f"/lease?token={token}").status == 204
    produce(node, topic, [b"after"])
    assert [each.value() for each in node.consume(topic)] == [b"before", b"after"]


@pytest.mark.ci
def test_a_producer_gets_a_final_error_while_the_partition_has_an_epoch(node):
    topic = node.create_topic()
    stream = node.stream(topic)
    assert stream.append("before", epoch=5).status == 200
    refused = node.connect_to_leader(topic).produce(topic, record_batch([b"refused"]))
    assert refused.error_code == POLICY_VIOLATION and "has the epoch 5" in refused.error_message
    assert stream.send("POST", "/epoch/clear", {"epoch": 5}).status == 204
    produce(node, topic, [b"after"])
    assert [each.value() for each in node.consume(topic)] == [b"before", b"after"]


@pytest.fixture(scope="module")
def mixed(node):
    """A stream of 6,010 records: two large compressed batches around S2 records and tiny batches."""
    topic = node.create_topic(config=KEEP)
    stream = node.stream(topic)
    produce(node, topic, numbered(range(3000), 200), "zstd")
    s2_records = [{"body": str(number), "timestamp": 1000 + number} for number in range(3000, 3005)]
    assert stream.append_records(s2_records).status == 200
    for number in range(3005, 3010):
        produce(node, topic, numbered([number]))
    produce(node, topic, numbered(range(3010, 6010), 200), "lz4")
    return stream


@pytest.mark.parametrize("codec", CODECS)
def test_s2_reads_keys_nulls_headers_and_timestamps_of_kafka_records(broker, codec):
    topic = broker.create_topic(config=KEEP)
    first = {"key": b"k", "value": b"v" * 300, "headers": [("h", b"1"), ("h", None)], "timestamp": 2000}
    produce(broker, topic, [first, {"key": b"", "value": None, "timestamp": 1000}], codec)
    for server in getattr(broker, "nodes", [broker]):
        found = unary(server.stream(topic), seq_num=0)
        assert [(each["seq_num"], each["timestamp"], each.get("body", "")) for each in found] == [
            (0, 2000, "v" * 300),
            (1, 2000, ""),
        ]
        assert found[0]["headers"] == [["key", "k"], ["h", "1"], ["millrace.null-header.h", ""]]
        assert dict(found[1]["headers"]) == {"key": "", "millrace.tombstone": "true", "millrace.timestamp": "1000"}


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ({"seq_num": 0}, range(6010)),
        ({"seq_num": 2990, "count": 30}, range(2990, 3020)),
        ({"timestamp": 2500, "until": 4007}, range(1500, 3007)),
        ({"tail_offset": 7}, range(6003, 6010)),
        ({"seq_num": 1000, "bytes": 3 * 212 + 211}, range(1000, 1003)),
    ],
)
def test_every_s2_protocol_applies_its_start_and_limits_inside_batches(mixed, query, expected):
    assert over_s2s(mixed, **query) == over_sse(mixed, **query) == list(expected)
    found = unary(mixed, **query)
    assert [(record["seq_num"], int(record["body"])) for record in found] == [(n, n) for n in expected[:1000]]


def test_grpc_reads_kafka_records(mixed):
    with grpc_client.plain(mixed.target) as channel:
        client = grpc_client.ReflectionClient(channel).in_basin(mixed.basin.name)
        batch = client.Read(stream=mixed.name, seq_num=2999, count=8)
        assert [int(record.body) for record in batch.records] == list(range(2999, 3007))
        responses = client.ReadSession(stream=mixed.name, seq_num=10, count=5000)
        assert [record.seq_num for each in responses for record in each.records] == list(range(10, 5010))


def test_a_session_at_the_tail_receives_kafka_records(broker):
    topic = broker.create_topic(config=KEEP)
    with raw_http.Session.read(broker.stream(topic), seq_num=0) as session:
        received = (record["seq_num"] for batch in session_batches(session) for record in batch)
        for numbers, codec in [(range(2), "none"), (range(2, 9000), "gzip"), (range(9000, 9001), "none")]:
            produce(broker, topic, numbered(numbers, 50), codec)
            assert [next(received) for _ in numbers] == list(numbers)


def test_an_s2_trim_inside_a_batch_hides_only_the_trimmed_records(broker):
    topic = broker.create_topic(config=KEEP)
    produce(broker, topic, numbered(range(10)))
    assert broker.stream(topic).trim(7).status == 200
    assert [record["seq_num"] for record in unary(broker.stream(topic), seq_num=0)] == [7, 8, 9, 10]
    assert broker.values(topic) == [b"7", b"8", b"9"]


@pytest.mark.ci
def test_kafka_consumers_read_s2_records_and_skip_commands(broker):
    topic = broker.create_topic()
    stream = broker.stream(topic)
    assert stream.append_records([{"headers": [["h", "1"], ["key", "k"]], "body": "one"}]).status == 200
    assert stream.fence("").status == 200
    produce(broker, topic, [b"two"])
    assert stream.append_records([{"headers": [["millrace.tombstone", ""]]}, {}]).status == 200
    assert stream.fence("").status == 200
    found = [(each.offset(), each.key(), each.value(), each.headers()) for each in broker.consume(topic)]
    assert found == [
        (0, b"k", b"one", [("h", b"1")]),
        (2, None, b"two", None),
        (3, None, None, None),
        (4, None, b"", None),
    ]
    assert broker.kcat("-C", "-t", topic, "-e", "-q", "-f", "%o ").stdout == b"0 2 3 4 "
    fetched = batches(broker.connect_to_leader(topic).fetch(topic, 0).records)
    assert all(batch.base_offset == 5 for batch in fetched if batch.is_control_batch), "only the end needs a filler"


def test_kafka_consumers_read_s2_records_that_a_helper_thread_converts(broker):
    topic = broker.create_topic()
    stream = broker.stream(topic)
    headers_counts = [1, 40_000, 2]
    for count in headers_counts:
        assert stream.append_records([{"headers": [["n", ""]] * count}]).status == 200
    assert [(each.offset(), len(each.headers())) for each in broker.consume(topic)] == list(enumerate(headers_counts))


def test_a_record_survives_a_copy_through_the_other_protocol(node):
    source, copy = node.create_topic(config=KEEP), node.create_topic(config=KEEP)
    headers = [("", b"unnamed"), ("key", b"not the key"), ("millrace.tombstone", b""), ("null", None)]
    produce(node, source, [{"key": b"\xff", "value": b"", "headers": headers, "timestamp": 9}, {"timestamp": 5}])
    records = unary(node.stream(source), headers=BASE64, seq_num=0)
    fields = ("timestamp", "headers", "body")
    copied = [{name: record[name] for name in fields if name in record} for record in records]
    assert node.stream(copy).append_records(copied, BASE64).status == 200
    assert base64.b64decode(records[0]["headers"][0][1]) == b"\xff"

    def seen_in(topic):
        return [(each.key(), each.value(), each.headers(), each.timestamp()) for each in node.consume(topic)]

    assert seen_in(copy) == seen_in(source)
