"""Tests the Kafka listener: its settings, version negotiation, the order of responses, metrics and shutdown."""

import re
import signal
import struct
import subprocess

import pytest

from harness.kafka.raw_kafka import Connection, batches, encode_request, record_batch
from harness.servers import millrace_process
from harness.servers.millrace_process import wait_until

API_VERSIONS = 18
UNSUPPORTED_VERSION = 35
INVALID_REQUEST = 42
SOFTWARE = {"client_software_name": "tests", "client_software_version": "1.0"}


def send_long_poll(connection, topic):
    topics = [{"topic": topic, "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1000}]}]
    return connection.send("Fetch", 12, replica_id=-1, max_wait_ms=100_000, min_bytes=1, max_bytes=1000, topics=topics)


@pytest.mark.parametrize("version", range(5))
def test_api_versions_advertises_produce_from_version_0(node, version):
    response = node.call("ApiVersions", version, **SOFTWARE)
    ranges = {api.api_key: (api.min_version, api.max_version) for api in response.api_keys}
    assert (response.error_code, ranges[API_VERSIONS], ranges[0][0]) == (0, (0, 4), 0)


@pytest.mark.parametrize("version", [5, 9, 32767])
def test_unknown_api_versions_version_gets_the_fallback_and_the_connection_stays_open(node, version):
    connection = node.connect()
    request = struct.pack(">hhih", API_VERSIONS, version, 7, -1) + b"\0\x02x\x021\0"
    connection.socket.sendall(struct.pack(">i", len(request)) + request)
    assert connection.read_frame() == struct.pack(">ihihhh", 7, UNSUPPORTED_VERSION, 1, API_VERSIONS, 0, 4)
    assert connection.call("ApiVersions", 4, **SOFTWARE).error_code == 0


def test_invalid_client_software_name_is_rejected(node):
    connection = node.connect()
    connection.send("ApiVersions", 3, client_software_name="a b", client_software_version="1")
    assert struct.unpack_from(">ih", connection.read_frame()) == (1, INVALID_REQUEST)


def test_request_may_arrive_one_byte_at_a_time(node):
    connection = node.connect()
    for byte in encode_request("Metadata", 12, 5, topics=[]):
        connection.socket.sendall(bytes([byte]))
    assert connection.receive(("Metadata", 12, 5)).brokers


def test_pipelined_requests_take_effect_and_get_responses_in_order(broker):
    topic = broker.create_topic()
    connection = broker.connect_to_leader(topic)
    latest = [{"name": topic, "partitions": [{"partition_index": 0, "timestamp": -1}]}]
    values = [b"%d" % number + b"." * (40_000 if number % 7 == 0 else 0) for number in range(200)]
    sent = [connection.send_produce(topic, record_batch([value]), acks=-(n % 2)) for n, value in enumerate(values)]
    lookup = connection.send("ListOffsets", 7, replica_id=-1, topics=latest)
    offsets = [connection.receive(each).responses[0].partition_responses[0].base_offset for each in sent[1::2]]
    assert offsets == list(range(1, 200, 2))
    assert connection.receive(lookup).topics[0].partitions[0].offset == 200
    assert broker.values(topic) == values


def test_requests_with_acks_0_are_processed_after_the_client_has_closed(node):
    topic = node.create_topic()
    with node.connect() as connection:
        for _ in range(300):
            connection.send_produce(topic, record_batch([b"x"]), acks=0)
    reader = node.connect()
    wait_until(lambda: reader.list_offset(topic, -1).offset == 300, "all records are stored", 10)


def test_request_larger_than_the_first_allocation_arrives_intact(node):
    topic, connection = node.create_topic(4), node.connect()
    values = [bytes(range(number, 256)) * 3500 for number in range(4)]
    partitions = [{"index": index, "records": record_batch([value])} for index, value in enumerate(values)]
    data = [{"name": topic, "partition_data": partitions}]
    response = connection.call("Produce", 9, transactional_id=None, acks=-1, timeout_ms=20_000, topic_data=data)
    assert [partition.error_code for partition in response.responses[0].partition_responses] == [0] * 4
    assert [next(iter(batches(connection.fetch(topic, 0, index).records)[0])).value for index in range(4)] == values


def test_metrics_count_requests_and_errors_and_a_disconnect_ends_a_long_poll(start_node):
    node = start_node()
    topic = node.create_topic()
    node.metadata("missing")
    assert node.metric('millrace_kafka_errors_total{api="Metadata",error="UNKNOWN_TOPIC_OR_PARTITION"}') == 1
    assert node.metric('millrace_kafka_requests_total{api="CreateTopics"}') == 1
    assert node.metric('millrace_kafka_request_seconds_count{api="CreateTopics"}') == 1
    with node.connect() as connection:
        send_long_poll(connection, topic)
        # The scrape is an open request too.
        wait_until(lambda: node.metric("millrace_requests_open") == 2, "the fetch waits")
        assert node.metric("millrace_kafka_connections") >= 1
    wait_until(lambda: node.metric("millrace_kafka_connections") == 0, "the connection is released")
    assert node.metric("millrace_requests_open") == 1


def test_shutdown_acknowledges_every_produce_that_it_stores_and_ends_long_polls(start_node):
    node = start_node()
    topic, empty = node.create_topic(), node.create_topic()
    producer, waiting, idle = node.connect(), node.connect(), node.connect()
    send_long_poll(waiting, empty)
    assert producer.produce(topic, record_batch([b"x"])).error_code == 0
    sent = [producer.send_produce(topic, record_batch([b"x" * 1000])) for _ in range(500)]
    node.process.send_signal(signal.SIGTERM)
    acknowledged = 1
    for each in sent:
        try:
            acknowledged += producer.receive(each).responses[0].partition_responses[0].error_code == 0
        except EOFError:
            break
    assert waiting.is_closed_by_broker() and idle.is_closed_by_broker()
    for connection in (producer, waiting, idle):
        connection.close()
    assert node.process.wait(20) == 0
    assert node.start().connect().list_offset(topic, -1).offset == acknowledged


def test_port_0_is_reported_and_advertised(tmp_path):
    arguments = ["--kafka-listen", "0", "--kafka-advertise", "localhost:0", "--kafka-basin", "other-topics"]
    with millrace_process.Millrace(tmp_path / "data", arguments=[*arguments, "--segment-bytes", "16MiB"]) as server:
        banner = r"kafka: 127\.0\.0\.1:(\d+) \(PLAINTEXT\), advertised as localhost:\1, default basin other-topics"
        port = int(wait_until(lambda: re.search(banner, server.log_end(100_000)), "the banner")[1])
        with Connection(f"127.0.0.1:{port}") as connection:
            brokers = wait_until(lambda: connection.call("Metadata", 12, topics=[]).brokers, "the broker is listed")
        assert [(each.host, each.port) for each in brokers] == [("localhost", port)]


def run_serve(tmp_path, *arguments):
    command = [millrace_process.binary(), "serve", "--data", tmp_path / "data", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--kafka-listen :9092 --kafka-advertise a:1", "refusing to listen on 0.0.0.0:9092 without TLS"),
        ("--kafka-listen :9092 --insecure --auth off", "Set --kafka-advertise"),
        ("--kafka-advertise a:1", "requires --kafka-listen"),
        ("--kafka-listen 9092 --kafka-advertise a", "expected HOST:PORT"),
        ("--kafka-basin short", "kafka-basin is `short`"),
    ],
)
def test_invalid_settings_are_explained(tmp_path, arguments, message):
    result = run_serve(tmp_path, "--check-config", *arguments.split())
    assert result.returncode == 2 and message in result.stderr, result


def test_exposed_kafka_port_from_a_settings_file_requires_tokens(tmp_path):
    (tmp_path / "settings.toml").write_text('kafka-listen = ":9092"\nkafka-advertise = "a:1"\ntls-self-signed = true\n')
    printed = run_serve(tmp_path, "--config", tmp_path / "settings.toml", "--print-config").stdout
    assert re.search(r'^auth = "auto" .* effective: required$', printed, re.M), printed
    assert re.search(r'^kafka-advertise = "a:1" +# file$', printed, re.M), printed


@pytest.mark.millrace_only
def test_kafka_port_in_use_is_reported_before_the_data_directory_is_created(node, tmp_path):
    result = run_serve(tmp_path, "--listen", "0", "--kafka-listen", node.bootstrap)
    assert result.returncode == 69 and "--kafka-listen" in result.stderr, result
    assert not (tmp_path / "data").exists()
