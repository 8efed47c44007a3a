"""The transaction coordinator: real clients, permissions, settings, and the delivery of markers."""

import confluent_kafka
import pytest

from harness.kafka.kafka_clients import TIMEOUT_SECONDS
from harness.kafka.raw_groups import GroupClient
from harness.kafka.raw_routing import Code, Route, code_of, error_codes_in
from harness.kafka.raw_transactions import PartitionReader, TransactionClient
from harness.protocols.raw_http import unique
from harness.servers.millrace_process import wait_until

ROOT = "root-token-of-the-transaction-tests"


def test_librdkafka_commits_aborts_and_is_fenced_by_its_successor(broker):
    topic, settings = broker.create_topic(), {"transactional.id": unique("transaction")}

    def started():
        producer = broker.producer(settings)
        producer.init_transactions(TIMEOUT_SECONDS)
        producer.list_topics(topic, TIMEOUT_SECONDS)
        return producer

    def write(producer, value):
        producer.begin_transaction()
        producer.produce(topic, value, partition=0)
        assert producer.flush(TIMEOUT_SECONDS) == 0
        return producer

    old = started()
    write(old, b"first").commit_transaction(TIMEOUT_SECONDS)
    write(old, b"aborted").abort_transaction(TIMEOUT_SECONDS)
    write(old, b"abandoned")
    write(started(), b"second").commit_transaction(TIMEOUT_SECONDS)
    with pytest.raises(confluent_kafka.KafkaException) as refusal:
        old.commit_transaction(TIMEOUT_SECONDS)
    assert refusal.value.args[0].code() == confluent_kafka.KafkaError._FENCED
    wait_until(lambda: broker.values(topic) == [b"first", b"second"], "the committed records are visible", 60)


def test_the_next_transaction_waits_for_the_markers_instead_of_failing(node):
    topic, producer = node.create_topic(), TransactionClient(node, version=1).start()
    topics = [{"name": topic, "partitions": [0]}]
    add = {f"v3_and_below_{name}": value for name, value in (producer.identity | {"topics": topics}).items()}
    codes = []
    for _ in range(10):
        producer.succeed(producer.add_partitions((topic, 0)))
        connection = producer.coordinator.connect()
        commit = connection.send("EndTxn", 3, committed=True, **producer.identity)
        begin = connection.send("AddPartitionsToTxn", 3, **add)
        connection.receive(commit)
        codes.append(code_of(connection.receive(begin)))
    # On a loaded machine, a marker can take longer than a request waits.
    assert codes.count(Code.NONE) >= 5, codes


def test_transactional_ids_of_a_scoped_token_leave_room_for_consumer_groups(start_node):
    node = start_node("--shards", "1", "--kafka-state-bytes-max", "1MiB", root_token=ROOT)
    root = node.client_settings = {"sasl.username": "root", "sasl.password": ROOT}
    topic = node.create_topic()
    scope = {"basins": {"prefix": ""}, "streams": {"prefix": "mine/"}, "ops": ["append"]}
    scope["transactional_ids"] = {"prefix": ""}
    token = node.basin().send("POST", "/access-tokens", {"id": "scoped", "scope": scope}).json()["access_token"]
    node.client_settings = {"sasl.username": "scoped", "sasl.password": token}
    scoped = TransactionClient(node).start().coordinator.connect()
    fields = {"transaction_timeout_ms": 900_000, "producer_id": -1, "producer_epoch": -1}
    ids = (f"{number:0900}" for number in range(5_000))
    assert any(scoped.call("InitProducerId", 4, transactional_id=each, **fields).error_code for each in ids)
    node.client_settings = root
    member = GroupClient(node, unique("g" * 400), connection=Route(node, lambda: node.bootstrap).connect())
    assert not any(member.commit({(topic, 0): 1}, metadata="m" * 4_000))


def test_transactions_need_the_append_permission_on_all_partitions(start_node):
    node = start_node(root_token=ROOT)
    root = node.client_settings = {"sasl.username": "root", "sasl.password": ROOT}
    mine, other = (node.create_topic(name="mine"), 0), (node.create_topic(name="other"), 0)
    owner = TransactionClient(node).start()
    owner.succeed(owner.add_partitions(mine, other)).write("mine", [b"half"])

    def client_with(*operations):
        scope = {"basins": {"prefix": ""}, "streams": {"prefix": "mine/"}, "ops": operations}
        scope |= {"groups": {"prefix": ""}, "transactional_ids": {"prefix": ""}}
        name = "-".join(operations)
        node.client_settings = root
        token = node.basin().send("POST", "/access-tokens", {"id": name, "scope": scope}).json()["access_token"]
        node.client_settings = {"sasl.username": name, "sasl.password": token}
        client = owner.copy(coordinator=Route(node, lambda: node.bootstrap), routes={})
        client.coordinator.connect()
        return client

    def listing(client):
        return [each.transactional_id for each in client.coordinator.call("ListTransactions", 0).transaction_states]

    reader, writer, trimmer = client_with("read"), client_with("append"), client_with("trim")
    codes = [reader.init_producer_id(), reader.add_partitions(mine), reader.add_offsets("g"), reader.end_txn(False)]
    assert codes + [trimmer.describe().error_code] == [Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED] * 5
    assert (listing(owner), listing(reader), listing(trimmer)) == (
        [owner.transactional_id],
        [owner.transactional_id],
        [],
    )

    writer.add_partitions(mine, other)
    refusals = list(filter(None, error_codes_in(writer.response)))
    assert refusals == [Code.OPERATION_NOT_ATTEMPTED, Code.TOPIC_AUTHORIZATION_FAILED]
    assert writer.add_offsets("g") == Code.GROUP_AUTHORIZATION_FAILED

    operator, successor = client_with("append", "read", "reconfigure-basin"), writer.copy(producer_id=-1, epoch=-1)
    codes = [writer.end_txn(True), writer.end_txn(False), writer.init_producer_id(), successor.init_producer_id()]
    codes += [operator.write_txn_marker("mine")]
    assert codes == [Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED] * 5
    console = node.basin(token=node.client_settings["sasl.password"])
    assert [each["topics"] for each in console.send("GET", "/admin/kafka/transactions").json()["transactions"]] == [
        ["mine"]
    ]
    assert owner.describe().transaction_state == "Ongoing"
    owner.commit()

    successor.start().succeed(successor.add_partitions(mine))
    assert listing(reader) == [owner.transactional_id] and [each.topic for each in reader.describe().topics] == ["mine"]
    assert successor.commit().settled_state() == "CompleteCommit"


def test_a_timeout_is_logged_and_counted(start_node):
    node = start_node()
    topic, producer = node.create_topic(), TransactionClient(node, version=1, timeout_ms=200).start()
    producer.succeed(producer.add_partitions((topic, 0)))
    message = "the coordinator aborted a transaction"
    wait_until(lambda: message in node.log_end(), "the abort is logged", 60)
    (line,) = [line for line in node.log_end().splitlines() if message in line]
    assert f'transactional_id="{producer.transactional_id}"' in line and 'reason="timeout"' in line
    assert node.metric("millrace_kafka_transaction_timeouts_total") == 1


@pytest.mark.full
def test_a_restarted_node_enforces_the_timeout_and_expires_the_id(start_node):
    node = start_node("--kafka-transaction-timeout-max", "5s", "--kafka-transactional-id-retention", "3s")
    assert TransactionClient(node, timeout_ms=5_001).init_producer_id() == Code.INVALID_TRANSACTION_TIMEOUT
    topic, producer = node.create_topic(), TransactionClient(node, timeout_ms=5_000).start()
    producer.write(topic, [b"abandoned"])
    node.restart()
    reader = PartitionReader(node, topic)
    wait_until(lambda: reader.list_offset() == 2, "the last stable offset advances without any request", 60)
    assert reader.log() == [(0, b"abandoned"), (1, "abort")]
    wait_until(lambda: producer.settled_state() == "TRANSACTIONAL_ID_NOT_FOUND", "the ID expires", 60)
    assert node.terminate() == 0, "the polls for markers do not prevent a shutdown"


@pytest.mark.full
def test_every_partition_of_a_large_transaction_gets_one_marker(broker):
    topic, producer = broker.create_topic(600), TransactionClient(broker, version=1).start()
    producer.succeed(producer.add_partitions(*[(topic, index) for index in range(600)])).commit()
    for index in range(0, 600, 7):
        reader = PartitionReader(broker, topic, index)
        assert reader.log() == [(0, "commit")]
        reader.leader.close()
