"""Attacks the Kafka port with malformed requests and hostile load. Memory stays bounded, and others are served."""

import concurrent.futures
import contextlib
import random
import resource
import struct
import time
import uuid

import pytest

from harness.kafka.raw_kafka import encode_request, record_batch
from harness.kafka.raw_routing import Code
from harness.kafka.raw_transactions import TransactionClient
from harness.protocols import raw_http
from harness.servers.millrace_process import wait_until

pytestmark = pytest.mark.millrace_only

MIB = 1 << 20
# With this budget, a request may have 4 MiB and 16,384 array elements.
SMALL = ("--workers", "1", "--shards", "1", "--worker-bytes-max", "32MiB")
# With this one, it may have 64 MiB and 262,144 array elements.
LARGE = ("--workers", "1", "--shards", "1", "--worker-bytes-max", "512MiB")
# The fields that distinguish the elements of an array.
ELEMENT_KEYS = {"name", "topic", "resource_name", "member_id", "index", "partition", "partition_index", "producer_id"}
# Well below an election timeout, with room for a debug build.
POLL_CPU_SECONDS_MAX = 0.15
BODIES_BYTES_MAX = 16 * MIB
RESIDENT_BYTES_MAX = 256 * MIB


@pytest.fixture(autouse=True, scope="module")
def enough_descriptors():
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def frame(key, version, body):
    """Returns a request. In a flexible version, `body` must start with the header's tagged fields."""
    request = struct.pack(">hhih", key, version, 1, -1) + body
    return struct.pack(">i", len(request)) + request


def send_what_fits(connection, data):
    """Sends without failing if the server stops reading or closes the connection."""
    connection.socket.settimeout(0.05)
    with contextlib.suppress(TimeoutError, ConnectionError):
        connection.socket.sendall(data)


def metric(node, name):
    """Reads a metric. While unread responses fill their budget, the page is rejected with status 429."""

    def scrape():
        response = raw_http.request(node.target, "GET", "/metrics")
        return response.status != 429 and response.body.decode()

    page = wait_until(scrape, "the metrics page is served")
    values = [float(line.rpartition(" ")[2]) for line in page.splitlines() if line.startswith(name)]
    assert values, f"no metric {name}"
    return sum(values)


def buffered_bytes(node, category=""):
    return metric(node, f'millrace_worker_buffered_bytes{{category="{category}')


def wait_while_serving(node, condition, what, seconds):
    """Like `wait_until`, but each completed request restarts the timeout. Clients must have stopped sending."""

    def completed_count():
        return metric(node, "millrace_kafka_requests_total")

    while not condition():
        before = completed_count()
        time.sleep(0.2)
        wait_until(lambda before=before: condition() or completed_count() > before, what, seconds, 0.2)


def assert_serves_others(node, topic):
    """Checks that a new client can produce and fetch a large batch, and that memory is within its bound."""
    with node.connect() as connection:
        produced = connection.produce(topic, record_batch([b"x" * 200_000]))
        assert produced.error_code == 0
        # A fetch keeps its place in the queue for memory only while it waits.
        assert connection.fetch(topic, produced.base_offset, max_wait_ms=10_000).records
    assert node.stream(topic).append("over HTTP").status == 200
    assert node.resident_bytes() <= RESIDENT_BYTES_MAX
    assert metric(node, "millrace_panics_total") == 0


def assert_yields_often(node, request=None):
    """Checks the CPU time between two yields, which does not depend on the load of the machine."""
    assert metric(node, "millrace_kafka_longest_poll_cpu_seconds") < POLL_CPU_SECONDS_MAX, request


def assert_releases_memory(node, attackers):
    for attacker in attackers:
        attacker.close()
    wait_while_serving(node, lambda: buffered_bytes(node) < 64 * 1024, "all memory is released", 10)


MALFORMED = {
    "negative size": struct.pack(">i", -1),
    "huge size": struct.pack(">i", 2**31 - 1),
    "empty request": struct.pack(">i", 0),
    "HTTP": b"GET / HTTP/1.1\r\n\r\n",
    "TLS": b"\x16\x03\x01\x02\x00\x01",
    "unknown API": frame(9999, 0, b""),
    "API between brokers": frame(52, 0, b"\0"),
    "unknown version": frame(3, 99, b"\0\x01\0\0\0"),
    "negative version": frame(3, -1, b"\0\0\0\0"),
    "advertised but rejected Produce version": frame(0, 2, struct.pack(">hii", 1, 1000, 0)),
    "four billion compact elements": frame(3, 12, b"\0\xff\xff\xff\xff\x0f"),
    "two billion elements": frame(3, 1, struct.pack(">i", 2**31 - 1)),
    "nested huge array": frame(0, 7, struct.pack(">hhiihi", -1, 1, 1000, 1, 0, 2**31 - 1)),
    "too many empty names": frame(3, 1, struct.pack(">i", 300_000) + bytes(600_000)),
    "string beyond the request": frame(3, 1, struct.pack(">ih", 1, 100) + b"x"),
    "huge array of partitions to add": frame(24, 0, struct.pack(">hqhihi", 0, 1, 0, 1, 0, 2**31 - 1)),
    "huge array of markers": frame(27, 1, b"\0\xff\xff\xff\xff\x07"),
    "huge array of owned partitions": frame(68, 0, b"\0\x01\x01" + bytes(12) + b"\xff\xff\xff\xff\x07"),
    "invalid UTF-8": frame(3, 1, struct.pack(">ih", 1, 1) + b"\xff"),
}


@pytest.mark.parametrize("name", MALFORMED)
def test_malformed_request_closes_the_connection_after_earlier_responses(node, name):
    invalid_before, connection = metric(node, "millrace_kafka_invalid_requests_total"), node.connect(timeout=10)
    connection.socket.sendall(encode_request("ApiVersions", 0, 7) + MALFORMED[name])
    assert connection.receive(("ApiVersions", 0, 7)).error_code == 0
    assert connection.is_closed_by_broker()
    assert metric(node, "millrace_kafka_invalid_requests_total") == invalid_before + 1


class Request:
    def __init__(self, api, version, /, **fields):
        self.api, self.version, self.fields = api, version, fields

    def encode(self):
        return encode_request(self.api, self.version, **self.fields)


def valid_requests(topic):
    """Returns a request for each API that carries a client's names and numbers to a handler."""
    group = {"group_id": "group"}
    member = group | {"member_id": ""}
    produce = [{"name": topic, "partition_data": [{"index": 0, "records": record_batch([b"a", b"b"], "gzip")}]}]
    fetch = [{"topic": topic, "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1000}]}]
    protocols = {"protocol_type": "consumer", "protocols": [{"name": "range", "metadata": b"m"}]}
    resources = [{"resource_type": 2, "resource_name": topic}]

    def partition(**fields):
        return [{"name": topic, "partitions": [{"partition_index": 0, **fields}]}]

    return [
        Request("Produce", 7, transactional_id=None, acks=1, timeout_ms=1000, topic_data=produce),
        Request("Fetch", 11, replica_id=-1, max_bytes=1000, topics=fetch),
        Request("ListOffsets", 7, replica_id=-1, topics=partition(timestamp=5)),
        Request("Metadata", 12, topics=[{"name": topic}], allow_auto_topic_creation=False),
        Request("InitProducerId", 4, transactional_id=None, transaction_timeout_ms=1000),
        Request("FindCoordinator", 4, key_type=0, coordinator_keys=["group"]),
        Request("JoinGroup", 5, session_timeout_ms=10_000, rebalance_timeout_ms=10, **member, **protocols),
        Request("SyncGroup", 3, generation_id=1, assignments=[{"member_id": "member", "assignment": b""}], **member),
        Request("Heartbeat", 4, generation_id=1, **member),
        Request("OffsetCommit", 8, topics=partition(committed_offset=1), **member),
        Request("OffsetFetch", 7, topics=[{"name": topic, "partition_indexes": [0]}], **group),
        Request("DescribeGroups", 5, groups=["group"]),
        Request("DescribeConfigs", 4, resources=[resources[0] | {"configuration_keys": ["retention.ms"]}]),
        Request("DeleteRecords", 2, topics=partition(offset=0), timeout_ms=1000),
        Request("CreateTopics", 5, topics=[{"name": "new", "num_partitions": 1}], validate_only=True),
        Request("OffsetForLeaderEpoch", 3, topics=[{"topic": topic, "partitions": [{"partition": 0}]}]),
        Request("OffsetDelete", 0, topics=partition(), **group),
        Request("LeaveGroup", 4, members=[{"member_id": "member"}], **group),
        Request("ListGroups", 4, states_filter=["Stable"]),
        Request("DeleteGroups", 2, groups_names=["other"]),
        Request("DescribeLogDirs", 2, topics=[{"topic": topic, "partitions": [0]}]),
        Request("DescribeTopicPartitions", 0, topics=[{"name": topic}], cursor=None),
        Request("AlterConfigs", 2, resources=[resources[0] | {"configs": [{"name": "x", "value": "1"}]}]),
        Request("CreatePartitions", 2, topics=[{"name": topic, "count": 2, "assignments": None}], validate_only=True),
        Request("DeleteTopics", 5, topic_names=["missing"], timeout_ms=1000),
        Request("SaslHandshake", 1, mechanism="PLAIN"),
    ]


def transactional_requests(topic, producer_id):
    """Returns a request for each API of transactions and of the consumer group protocol."""
    producer = {"producer_id": producer_id, "producer_epoch": 0}
    identity = {"transactional_id": "transaction", **producer}
    batch = record_batch([b"a"], "none", producer_id, 0, 0, transactional=True)
    produce = [{"name": topic, "partition_data": [{"index": 0, "records": batch}]}]
    added = identity | {"topics": [{"name": topic, "partitions": [0]}]}
    offsets = [{"name": topic, "partitions": [{"partition_index": 0, "committed_offset": 1}]}]
    indexes = [{"name": topic, "partition_indexes": [0]}]
    member = {"group_id": "consumers", "member_id": "member", "instance_id": "instance", "rebalance_timeout_ms": 10}
    subscription = {"subscribed_topic_names": [topic], "subscribed_topic_regex": "t.*", "server_assignor": "range"}
    owned = [{"topic_id": uuid.UUID(int=7), "partitions": [0]}]
    filters = {"state_filters": ["Ongoing"], "producer_id_filters": [producer_id], "transactional_id_pattern": "t.*"}
    return [
        Request("InitProducerId", 5, transactional_id="other", transaction_timeout_ms=1000, **producer),
        Request("AddPartitionsToTxn", 3, **{f"v3_and_below_{name}": value for name, value in added.items()}),
        Request("AddOffsetsToTxn", 4, group_id="consumers", **identity),
        Request("Produce", 12, transactional_id="transaction", acks=-1, timeout_ms=1000, topic_data=produce),
        Request("TxnOffsetCommit", 5, group_id="consumers", topics=offsets, **identity),
        Request("EndTxn", 4, committed=True, **identity),
        Request("WriteTxnMarkers", 1, markers=[{"transaction_result": False, "topics": indexes, **producer}]),
        Request("DescribeProducers", 0, topics=indexes),
        Request("DescribeTransactions", 0, transactional_ids=["transaction"]),
        Request("ListTransactions", 2, duration_filter=1, **filters),
        Request("ConsumerGroupHeartbeat", 1, member_epoch=0, topic_partitions=[], **member, **subscription),
        Request("ConsumerGroupHeartbeat", 0, member_epoch=2, topic_partitions=owned, **member),
        Request("ConsumerGroupDescribe", 1, group_ids=["consumers"]),
    ]


@pytest.mark.parametrize("count", [600, pytest.param(30_000, marks=pytest.mark.full)])
def test_corrupted_requests_never_cause_a_panic(start_node, count):
    node, generator = start_node(*SMALL), random.Random(count)
    topic, producer = node.create_topic(), TransactionClient(node, 1, "transaction").start()
    requests = [each.encode() for each in valid_requests(topic) + transactional_requests(topic, producer.producer_id)]
    extremes = [b"\0", b"\x01", b"\xff", b"\xff" * 8, b"\x7f" + b"\xff" * 7, b"\x80" + bytes(7), b"\x7f\xff\xff\xff"]
    for _ in range(count):
        request = bytearray(generator.choice(requests))
        at, patch = generator.randrange(6, len(request)), generator.choice([*extremes, generator.randbytes(1)])
        request[at : at + len(patch)] = patch[: len(request) - at]
        # A corrupted request may legitimately wait, or get no response.
        with node.connect(timeout=0.2) as connection, contextlib.suppress(TimeoutError, EOFError, ConnectionError):
            connection.socket.sendall(request)
            connection.read_frame()
    assert_serves_others(node, node.create_topic())
    assert_releases_memory(node, [])
    assert_yields_often(node)


def inflations(value, count):
    """Yields a copy of `value` for each array in it, in which that array has `count` different elements."""

    def numbered(element, number):
        if not isinstance(element, dict):
            return f"{element}{number}" if isinstance(element, str) else number
        key = next((key for key in element if key in ELEMENT_KEYS), None)
        emptied = {name: [] for name, field in element.items() if isinstance(field, list)}
        return element | emptied | ({key: numbered(element[key], number)} if key else {})

    if isinstance(value, dict):
        yield from (value | {name: each} for name, field in value.items() for each in inflations(field, count))
    elif isinstance(value, list) and value:
        # The step is prime, so the elements are distinct but not sorted.
        yield [numbered(value[0], number * 7919 % count) for number in range(count)]
        yield from ([each] for each in inflations(value[0], count))


def with_long_topic_name(fields):
    """Returns the fields with a name of the maximum length, if they have one topic with many partitions."""
    for name, field in fields.items():
        if isinstance(field, list) and len(field) == 1 and isinstance(field[0], dict):
            for key in field[0].keys() & {"name", "topic"}:
                if any(isinstance(nested, list) and len(nested) > 1 for nested in field[0].values()):
                    return fields | {name: [field[0] | {key: "x" * 32_000}]}
    return None


@pytest.mark.full
@pytest.mark.parametrize(("count", "apis"), [(20_000, ["ListOffsets", "Fetch"]), (250_000, None)])
@pytest.mark.timeout(0)  # Each request has a time limit of its own.
def test_requests_with_many_elements_yield_often(start_node, count, apis):
    node = start_node(*LARGE)
    topic, producer = node.create_topic(), TransactionClient(node, 1, "transaction").start()
    requests = valid_requests(topic) + transactional_requests(topic, producer.producer_id)
    for request in (each for each in requests if not apis or each.api in apis):
        for inflated in inflations(request.fields, count):
            for fields in filter(None, [inflated, with_long_topic_name(inflated)]):
                encoded = encode_request(request.api, request.version, **fields)
                with node.connect(timeout=120) as connection:
                    connection.call("ApiVersions", 0)  # The first request of a connection has a time limit.
                    connection.socket.sendall(encoded)
                    connection.read_frame()
                assert_yields_often(node, request.api)


@pytest.mark.full
def test_requests_with_large_responses_yield_often(start_node):
    node = start_node(*LARGE)
    topics = [{"name": f"t{number}", "num_partitions": 10, "replication_factor": -1} for number in range(5000)]
    node.connect(timeout=120).call("CreateTopics", 5, topics=topics, timeout_ms=60_000)
    resources = [{"resource_type": 2, "resource_name": each["name"], "configuration_keys": None} for each in topics]
    requests = [Request("Metadata", 12, topics=None)] * 20 + [
        Request("DescribeConfigs", 4, resources=resources, include_synonyms=True),
        Request("DescribeLogDirs", 2, topics=None),
    ]
    connections = [node.connect(timeout=120) for _ in requests]
    for connection, request in zip(connections, requests):
        connection.call("ApiVersions", 0)
        connection.socket.sendall(request.encode())
    with concurrent.futures.ThreadPoolExecutor(len(connections)) as pool:
        assert all(len(response) > MIB for response in pool.map(lambda each: each.read_frame(), connections))
    assert_yields_often(node)


def test_a_topic_name_that_is_too_long_fails_only_its_own_partitions(node):
    topic, partitions = node.create_topic(), [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1000}]
    wanted = [{"topic": name, "partitions": partitions} for name in ("x" * 250, topic)]
    response = node.call("Fetch", 11, replica_id=-1, max_wait_ms=60_000, min_bytes=1, max_bytes=1000, topics=wanted)
    codes = {each.topic: each.partitions[0].error_code for each in response.responses}
    assert codes == {topic: Code.NONE, "x" * 250: Code.UNKNOWN_TOPIC_OR_PARTITION}


def test_declared_sizes_take_no_memory_from_other_clients(start_node):
    node = start_node(*SMALL)
    topic, attackers = node.create_topic(), [node.connect() for _ in range(600)]
    for number, attacker in enumerate(attackers):
        attacker.socket.sendall(struct.pack(">i", 4 * MIB) + bytes(20_000 if number % 4 == 0 else 100))
    assert_serves_others(node, topic)
    assert buffered_bytes(node, "bodies") <= 150 * 20_000
    assert metric(node, "millrace_connections_evicted_total") == 0
    assert_releases_memory(node, attackers)


def test_senders_that_stop_within_a_request_are_evicted(start_node):
    node = start_node(*SMALL)
    topic, attackers = node.create_topic(), [node.connect() for _ in range(30)]
    for attacker in attackers:
        send_what_fits(attacker, struct.pack(">i", MIB) + bytes(MIB - 1))
    wait_until(lambda: buffered_bytes(node, "bodies") > BODIES_BYTES_MAX / 2, "the attack holds memory", 10)
    assert buffered_bytes(node, "bodies") <= BODIES_BYTES_MAX * 9 / 8
    assert_serves_others(node, topic)
    wait_until(lambda: metric(node, "millrace_connections_evicted_total") > 0, "an eviction", 10)
    assert_releases_memory(node, attackers)


@pytest.mark.full
@pytest.mark.parametrize("api", ["Fetch", "Metadata"])
@pytest.mark.timeout(0)
def test_clients_that_never_read_are_evicted(start_node, api):
    node = start_node(*SMALL)
    topic, producer = node.create_topic(2000), node.connect()
    for _ in range(4):
        assert producer.produce(topic, record_batch([bytes(900_000)])).error_code == 0
    wanted = [{"topic": topic, "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 50 * MIB}]}]
    requests = {
        "Fetch": encode_request("Fetch", 11, replica_id=-1, max_wait_ms=500, max_bytes=50 * MIB, topics=wanted),
        "Metadata": encode_request("Metadata", 9, topics=None),
    }
    attackers = [node.connect() for _ in range(100)]
    for attacker in attackers:
        send_what_fits(attacker, requests[api] * 200)
    wait_while_serving(node, lambda: metric(node, "millrace_connections_evicted_total") > 0, "an eviction", 100)
    assert buffered_bytes(node) <= 32 * MIB
    assert_serves_others(node, topic)
    assert_releases_memory(node, attackers)


@pytest.mark.full
def test_long_polls_with_many_elements_are_evicted(start_node):
    node = start_node(*SMALL)
    topic, idle = node.create_topic(), node.create_topic()
    wanted = [{"topic": idle, "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1000}]}]
    forgotten = [{"topic": idle, "partitions": list(range(4000))}]
    limits = {"max_wait_ms": 100_000, "min_bytes": 1, "max_bytes": 1000}
    request = encode_request("Fetch", 11, replica_id=-1, topics=wanted, forgotten_topics_data=forgotten, **limits)
    attackers = [node.connect() for _ in range(60)]
    for attacker in attackers:
        attacker.socket.sendall(request)
    assert_serves_others(node, topic)
    wait_until(lambda: metric(node, "millrace_connections_evicted_total") > 0, "an eviction", 20)
    assert buffered_bytes(node, "requests") <= 18 * MIB
    assert_releases_memory(node, attackers)


@pytest.mark.full
def test_producers_beyond_the_memory_budget_are_delayed_but_not_disconnected(start_node):
    node = start_node(*SMALL)
    topic, batch = node.create_topic(), record_batch([bytes(900_000)])

    def produce(connection):
        sent = [connection.send_produce(topic, batch) for _ in range(5)]
        return [connection.receive(each).responses[0].partition_responses[0].base_offset for each in sent]

    with concurrent.futures.ThreadPoolExecutor(40) as pool:
        offsets = list(pool.map(produce, [node.connect() for _ in range(40)]))
    assert sorted(offset for each in offsets for offset in each) == list(range(200))
    assert all(each == sorted(each) for each in offsets)


def test_connections_beyond_the_limit_are_closed(start_node):
    node = start_node(*SMALL, "--connections-max", "20")
    admitted = [node.connect() for _ in range(15)]
    assert all(connection.call("ApiVersions", 0).error_code == 0 for connection in admitted)
    excess = [node.connect(timeout=10) for _ in range(10)]
    assert excess[-1].is_closed_by_broker()
    assert admitted[0].call("Metadata", 12, topics=[]).brokers


@pytest.mark.full
def test_slow_and_unauthenticated_clients_time_out_but_idle_ones_do_not(start_node):
    root = "the-root-token-of-these-tests"
    unused = start_node(name="open").connect(timeout=5)
    node = start_node(root_token=root)
    silent, chatty, trickling, idle = (node.connect(timeout=5) for _ in range(4))
    assert trickling.authenticate("root", root).error_code == idle.authenticate("root", root).error_code == 0
    trickling.socket.sendall(struct.pack(">i", 1000))
    started, closed_after = time.monotonic(), {}
    steps = {"chatty": lambda: chatty.call("ApiVersions", 0), "trickling": lambda: trickling.socket.sendall(b"\0")}
    while len(closed_after) < len(steps):
        assert time.monotonic() - started < 60, closed_after
        for name in steps.keys() - closed_after.keys():
            try:
                steps[name]()
            except EOFError, ConnectionError:
                closed_after[name] = time.monotonic() - started
        time.sleep(0.5)
    assert 18 < closed_after["chatty"] < closed_after["trickling"] and silent.is_closed_by_broker()
    assert idle.call("Metadata", 12, topics=[]).brokers
    assert unused.call("Metadata", 12, topics=[]).brokers
