"""Well-formed but hostile requests to the APIs of transactions and of the consumer group protocol.

Each gets an error or a bounded response, and leaves the transactions and groups of other clients intact.
"""

import contextlib
import itertools
import uuid

import pytest

from harness.kafka.kafka_servers import KafkaNode
from harness.kafka.raw_consumer_members import ConsumerMember, reconcile
from harness.kafka.raw_routing import Code, code_of
from harness.kafka.raw_transactions import PartitionReader, TransactionClient, stable_offset
from harness.protocols.raw_http import unique

pytestmark = pytest.mark.millrace_only

INT16_MAX, INT32_MAX, INT64_MAX = 2**15 - 1, 2**31 - 1, 2**63 - 1
LONG = "x" * INT16_MAX
RESIDENT_BYTES_MAX = 256 << 20


@pytest.fixture(scope="module")
def small_node(tmp_path_factory, driver):
    arguments = ["--workers", "1", "--shards", "1", "--worker-bytes-max", "32MiB", "--cache-bytes-max", "16MiB"]
    # The members send no heartbeats. On a slow machine, the first would otherwise expire before their group is full.
    arguments += ["--kafka-consumer-session-timeout", "600s"]
    with KafkaNode(tmp_path_factory.mktemp("hostile"), driver, arguments) as server:
        yield server


@pytest.fixture
def topic(small_node):
    return small_node.create_topic(2)


@pytest.fixture(autouse=True)
def victim(small_node, topic):
    """A producer whose transaction is open during the attack, and must commit afterwards."""
    producer = TransactionClient(small_node, timeout_ms=900_000).start()
    producer.write(topic, [b"victim"])
    producer.write_offsets(topic, {(topic, 0): 1})
    yield producer
    producer.commit()
    response = PartitionReader(small_node, topic).fetch()
    assert response.last_stable_offset == response.high_watermark
    assert producer.producer_id not in [each.producer_id for each in response.aborted_transactions or []]
    assert stable_offset(small_node, topic, topic) == 1
    assert small_node.metric("millrace_panics_total") == 0
    assert peak_resident_bytes(small_node) <= RESIDENT_BYTES_MAX


def peak_resident_bytes(node):
    with open(f"/proc/{node.pid}/status") as status:
        return next(int(line.split()[1]) << 10 for line in status if line.startswith("VmHWM"))


def test_extreme_producer_ids_and_epochs_are_refused(victim, topic):
    identities = [(each, victim.epoch) for each in (-INT64_MAX - 1, -2, -1, INT64_MAX)]
    identities += [(victim.producer_id, each) for each in (-INT16_MAX - 1, -2, -1, INT16_MAX - 1, INT16_MAX)]
    for (producer_id, epoch), version in itertools.product(identities, (1, 2)):
        attacker = victim.copy(producer_id=producer_id, epoch=epoch, version=version, sequences={})
        codes = [attacker.init_producer_id(), attacker.add_partitions((topic, 1)), attacker.add_offsets(topic)]
        codes += [attacker.produce(topic, [b"x"]), attacker.txn_offset_commit(topic, {(topic, 0): 9})]
        codes += [attacker.end_txn(False)]
        assert Code.NONE not in codes and Code.UNKNOWN_SERVER_ERROR not in codes, (producer_id, epoch, codes)


def test_another_transactional_id_cannot_borrow_a_producer_id(small_node, victim, topic):
    attacker = TransactionClient(small_node).start().copy(producer_id=victim.producer_id, epoch=victim.epoch)
    assert attacker.produce(topic, [b"x"], partition=1) == Code.INVALID_PRODUCER_ID_MAPPING
    assert attacker.txn_offset_commit(unique("group"), {(topic, 0): 9}) == Code.INVALID_PRODUCER_ID_MAPPING
    assert attacker.end_txn(False) == Code.INVALID_PRODUCER_ID_MAPPING


def test_client_cannot_write_a_commit_marker(small_node, victim, topic):
    assert victim.copy().write_txn_marker(topic, commit=True) != Code.NONE
    assert PartitionReader(small_node, topic).list_offset() == 0


def test_overlong_names_are_refused(small_node, victim, topic):
    assert victim.copy(transactional_id=LONG, producer_id=-1, epoch=-1).init_producer_id() == Code.INVALID_REQUEST
    assert victim.add_partitions((LONG, 0)) != Code.NONE
    assert victim.add_offsets(LONG) != Code.NONE
    member = ConsumerMember(small_node, [topic])
    for field in ("group_id", "member_id", "instance_id", "rack_id", "server_assignor", "subscribed_topic_regex"):
        assert member.join(**{field: LONG}) not in (Code.NONE, Code.UNKNOWN_SERVER_ERROR), field
    assert code_of(member.describe()) == Code.GROUP_ID_NOT_FOUND


@pytest.mark.parametrize(
    "pattern",
    ["((a{900}){900}){900}", "(" * 400 + "a" + ")" * 400, "(.*.*)*(.*.*)*!", "a)|(.*", "()" * 1900],
    ids=["repeated", "nested", "backtracking", "unbalanced", "many groups"],
)
def test_pathological_regular_expression_is_refused_or_matches_nothing(small_node, victim, pattern):
    member = ConsumerMember(small_node, [])
    assert member.join(subscribed_topic_regex=pattern) in (Code.NONE, Code.INVALID_REGULAR_EXPRESSION)
    assert not member.assigned
    response = victim.coordinator.call("ListTransactions", 2, transactional_id_pattern=pattern)
    assert code_of(response) in (Code.NONE, Code.INVALID_REGULAR_EXPRESSION)
    assert not response.transaction_states


def test_extreme_heartbeats_take_no_partitions_from_other_members(small_node, topic):
    member = ConsumerMember(small_node, [topic]).start()
    reconcile([member], 2)
    attacker = ConsumerMember(small_node, [], member.group).start(rebalance_timeout_ms=INT32_MAX)
    claims = [(uuid.UUID(int=7), 0), *member.assigned]
    claims += [(topic_id, index) for topic_id, _ in member.assigned for index in (-INT32_MAX - 1, -1, INT32_MAX)]
    for epoch in (attacker.epoch, INT32_MAX, -INT32_MAX - 1):
        twin = attacker.copy(epoch=epoch)
        assert twin.heartbeat(owned=claims) != Code.UNKNOWN_SERVER_ERROR
        assert not twin.assigned
    assert (member.acknowledge(), member.partitions) == (Code.NONE, [0, 1])


def add_long_groups(producer, count):
    """Adds groups to a transaction, and returns the first error."""
    return next(filter(None, (producer.add_offsets(f"{number:0250}") for number in range(count))), Code.NONE)


def test_participants_of_a_transaction_are_bounded_and_it_still_ends(small_node):
    attacker = TransactionClient(small_node, timeout_ms=600_000).start()
    assert add_long_groups(attacker, 33) == Code.POLICY_VIOLATION
    assert attacker.abort().settled_state() == "CompleteAbort"


@pytest.mark.full
def test_members_of_a_group_are_bounded(small_node):
    template = ConsumerMember(small_node, [unique("absent")])
    codes = (template.copy(member_id=f"member-{number}").join() for number in range(20_000))
    assert next(filter(None, codes)) == Code.GROUP_MAX_SIZE_REACHED


@pytest.mark.full
@pytest.mark.parametrize("api", ["DescribeTransactions", "DescribeProducers", "ConsumerGroupDescribe"])
def test_repeating_one_name_does_not_multiply_the_response_without_bound(small_node, api):
    """Each description has about 20 KiB, so 16,000 of them would exceed the node's memory bound."""
    wide, count = small_node.create_topic(), 16_000
    if api == "DescribeTransactions":
        producer = TransactionClient(small_node).start()
        topics = [small_node.create_topic(name=unique("t" * 200)) for _ in range(100)]
        producer.succeed(producer.add_partitions(*[(name, 0) for name in topics]))
        fields = {"transactional_ids": [producer.transactional_id] * count}
    elif api == "DescribeProducers":
        for _ in range(500):
            TransactionClient(small_node).start().write(wide, [b"x"])
        fields = {"topics": [{"name": wide, "partition_indexes": [0] * count}]}
    else:
        member = ConsumerMember(small_node, [unique("t" * 200) for _ in range(100)]).start()
        fields = {"group_ids": [member.group] * count}
    with small_node.connect(timeout=300) as connection, contextlib.suppress(EOFError, ConnectionError):
        connection.send(api, 0, **fields)
        assert len(connection.read_frame()) < 32 << 20
