"""Tests consumer groups with real clients: rebalancing, commits, administration, failover and the lag metrics."""

import asyncio
import random
import re
import time

import confluent_kafka
import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition

import kafka
from harness.kafka.kafka_clients import TIMEOUT_SECONDS, poll
from harness.kafka.raw_groups import GroupClient
from harness.kafka.raw_kafka import record_batch
from harness.protocols import raw_http
from harness.protocols.raw_http import unique
from harness.servers.millrace_process import wait_until

LAG_EVERY_SECOND = ["--kafka-lag-interval", "1s"]


class Member:
    """A confluent-kafka consumer that records its rebalances and its messages."""

    def __init__(self, server, group, topic, settings=None):
        self.consumer, self.events, self.messages = server.consumer(group, settings), [], []
        callbacks = {f"on_{kind}": self.recorder(kind) for kind in ("assign", "revoke", "lost")}
        self.consumer.subscribe([topic], **callbacks)

    def recorder(self, kind):
        return lambda _, partitions: self.events.append((kind, {each.partition for each in partitions}))

    def poll(self):
        for message in self.consumer.consume(1_000, 0.02):
            assert not message.error(), message.error()
            self.messages.append(message)

    @property
    def partitions(self):
        return {each.partition for each in self.consumer.assignment()}


def poll_until(members, condition, description):
    def check():
        for member in members:
            member.poll()
        return condition()

    wait_until(check, description, 2 * TIMEOUT_SECONDS, 0)


def wait_for_shares(members, partitions_count):
    """Polls until the members have equal shares of all partitions."""

    def is_shared():
        shares = [member.partitions for member in members]
        is_even = all(len(share) == partitions_count // len(members) for share in shares)
        return is_even and set().union(*shares) == set(range(partitions_count))

    poll_until(members, is_shared, "the members share the partitions")


def append(server, topic, partition, values):
    """Appends values once, and retries while the partition has no leader."""
    batch = record_batch(values, producer_id=random.getrandbits(62), epoch=0, sequence=0)

    def attempt():
        try:
            return server.connect_to_leader(topic, partition).produce(topic, batch, partition).error_code == 0
        except ConnectionRefusedError:
            return False

    wait_until(attempt, f"partition {partition} accepts records", TIMEOUT_SECONDS)


def series(server, name, group):
    """Returns the values of a consumer group's metric by topic, over all running nodes."""
    values = {}
    for node in filter(lambda each: each.alive(), getattr(server, "nodes", [server])):
        page = raw_http.request(node.target, "GET", "/metrics").body.decode()
        labels = f'basin="kafka-topics",consumer_group="{re.escape(group)}"(?:,topic="(.*)")?'
        for topic, value in re.findall(rf"^millrace_kafka_consumer_{name}{{{labels}}} (\d+)$", page, re.M):
            values[topic] = values.get(topic, 0) + int(value)
    return values


@pytest.mark.parametrize("strategy", ["range", "cooperative-sticky"])
def test_consumers_share_partitions_and_continue_from_committed_offsets(broker, strategy):
    topic, group, settings = broker.create_topic(4), unique("group"), {"partition.assignment.strategy": strategy}
    for partition in range(4):
        append(broker, topic, partition, [b"old"])
    first = Member(broker, group, topic, settings)
    poll_until([first], lambda: len(first.messages) == 4, "the first member reads every partition")
    first.consumer.commit(asynchronous=False)

    second = Member(broker, group, topic, settings)
    wait_for_shares([first, second], 4)
    revoked = [partitions for kind, partitions in first.events if kind == "revoke"]
    assert revoked == [{0, 1, 2, 3} if strategy == "range" else second.partitions]

    first.consumer.close()
    wait_for_shares([second], 4)
    for partition in range(4):
        append(broker, topic, partition, [b"new"])
    poll_until([second], lambda: len(second.messages) >= 4, "the second member reads the new records")
    assert [message.value() for message in second.messages] == [b"new"] * 4


def test_static_member_restarts_without_a_rebalance(broker):
    topic, group = broker.create_topic(2), unique("group")
    first, second = (Member(broker, group, topic, {"group.instance.id": name}) for name in "ab")
    wait_for_shares([first, second], 2)
    events, partitions = list(first.events), second.partitions
    second.consumer.close()
    second = Member(broker, group, topic, {"group.instance.id": "b"})
    wait_for_shares([first, second], 2)
    assert (first.events, second.partitions) == (events, partitions)


def test_admin_client_lists_describes_resets_and_deletes_a_group(broker):
    topic, group, admin = broker.create_topic(), unique("group"), broker.admin()
    append(broker, topic, 0, [b"0", b"1", b"2"])
    member = Member(broker, group, topic)
    wait_for_shares([member], 1)
    states = {each.group_id: each.state for each in admin.list_consumer_groups().result().valid}
    assert states[group] == confluent_kafka.ConsumerGroupState.STABLE
    (described,) = admin.describe_consumer_groups([group])[group].result().members
    assert described.assignment.topic_partitions == [TopicPartition(topic, 0)]
    with pytest.raises(confluent_kafka.KafkaException, match="NON_EMPTY_GROUP"):
        admin.delete_consumer_groups([group])[group].result()
    member.consumer.close()

    admin.alter_consumer_group_offsets([ConsumerGroupTopicPartitions(group, [TopicPartition(topic, 0, 2)])])[
        group
    ].result()
    listed = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)])[group].result()
    assert [(each.topic, each.offset) for each in listed.topic_partitions] == [(topic, 2)]
    consumer = broker.consumer(group)
    consumer.assign([TopicPartition(topic, 0)])
    assert poll(consumer, 1)[0].value() == b"2"
    admin.delete_consumer_groups([group])[group].result()
    assert group not in [each.group_id for each in admin.list_consumer_groups().result().valid]


def test_kafka_python_and_aiokafka_continue_from_each_others_commits(broker):
    topic, group = broker.create_topic(), unique("group")
    append(broker, topic, 0, [b"0", b"1", b"2"])
    options = {"group_id": group, "enable_auto_commit": False, "max_poll_records": 1, "fetch_max_wait_ms": 50}

    def read_with_kafka_python():
        consumer = broker.python_consumer(topic, **options)
        message = next(consumer)
        consumer.commit({kafka.TopicPartition(topic, 0): kafka.OffsetAndMetadata(message.offset + 1, "", -1)})
        consumer.close()
        return message.value

    async def read_with_aiokafka():
        async with broker.aio_consumer(topic, **options) as consumer:
            message = await asyncio.wait_for(consumer.getone(), TIMEOUT_SECONDS)
            await consumer.commit()
            return message.value

    assert [read_with_kafka_python(), asyncio.run(read_with_aiokafka()), read_with_kafka_python()] == [b"0", b"1", b"2"]


@pytest.mark.smoke
def test_members_and_offsets_survive_a_crash(start_node):
    node = start_node()
    topic, member = node.create_topic(), GroupClient(node).form()
    assert member.commit({(topic, 0): 7}) == [0]
    member.connection = node.restart().connect_to_coordinator(member.group)
    assert (member.heartbeat(), member.sync().assignment, member.offsets()) == (0, b"assigned", {(topic, 0): 7})


def test_lag_is_reported_until_the_group_is_deleted(start_node):
    node = start_node(*LAG_EVERY_SECOND)
    topic, member = node.create_topic(4), GroupClient(node, 'a "quoted"\ngroup').form()
    label = r"a \"quoted\"\ngroup"
    for partition in range(4):
        append(node, topic, partition, [b"v"] * 10)
    assert member.commit({(topic, 0): 3, (topic, 1): 8, (topic, 2): 99}) == [0] * 3
    wait_until(lambda: series(node, "lag", label) == {topic: 7 + 2}, "the lag is reported")
    assert (series(node, "partition_lag_max", label), series(node, "group_members", label)) == ({topic: 7}, {"": 1})
    assert node.metric('millrace_kafka_consumer_groups{state="Stable"}') == 1
    assert node.metric("millrace_kafka_consumer_groups_omitted") == 0
    assert (member.leave(), member.delete()) == (0, 0)
    wait_until(lambda: series(node, "lag", label) == {}, "the series disappears")


@pytest.mark.full
def test_lag_series_are_bounded_and_groups_with_members_come_first(start_node):
    node = start_node(*LAG_EVERY_SECOND)
    topic, client = node.create_topic(), GroupClient(node)
    for number in range(2_200):
        client.group = f"dormant-{number}"
        assert client.commit({(topic, 0): 0}) == [0]
    assert len(client.connection.call("ListGroups", 5).groups) == 2_200
    assert GroupClient(node, "the-group-with-the-longest-id").form().commit({(topic, 0): 0}) == [0]
    wait_until(lambda: node.metric("millrace_kafka_consumer_groups_omitted") == 1_201, "groups are omitted", 60)
    wait_until(lambda: series(node, "lag", "the-group-with-the-longest-id") == {topic: 0}, "the group is reported")


@pytest.mark.full
@pytest.mark.parametrize("storage_class", ["native", "standard"])
def test_lag_includes_partitions_that_other_nodes_lead(start_cluster, storage_class):
    cluster = start_cluster(*LAG_EVERY_SECOND, "--storage-class", storage_class, tier=True)
    cluster.wait_until_healthy()
    topic = cluster.create_topic(6)
    for partition in range(6):
        append(cluster, topic, partition, [b"v"] * 5)

    def find_group_on_another_node():
        groups = (f"group-{number}" for number in range(20))
        return next((each for each in groups if cluster.coordinator(each) is not cluster.leader(topic)), None)

    group = wait_until(find_group_on_another_node, "leadership is spread over the nodes", 60, 0.3)
    offsets = {(topic, partition): 1 for partition in range(6)}
    wait_until(lambda: GroupClient(cluster, group).commit(offsets) == [0] * 6, "the offsets are committed")
    wait_until(lambda: series(cluster, "lag", group) == {topic: 6 * 4}, "the lag is reported once")


@pytest.mark.full
def test_group_continues_without_a_rebalance_when_its_coordinator_is_killed(start_cluster):
    cluster = start_cluster()
    topic, group = cluster.create_topic(6), unique("group")
    members = [Member(cluster, group, topic, {"session.timeout.ms": 20_000}) for _ in range(2)]
    wait_for_shares(members, 6)
    events = [list(member.events) for member in members]

    def consume_round(number):
        for partition in range(6):
            append(cluster, topic, partition, [b"%d" % number])
        poll_until(members, lambda: all(len(each.messages) >= 3 * (number + 1) for each in members), "records arrive")
        for member in members:
            wait_until(lambda: try_commit(member.consumer), "the commit succeeds", TIMEOUT_SECONDS)

    consume_round(0)
    for number in (1, 2):
        coordinator = cluster.coordinator(group)
        coordinator.kill()
        wait_until(lambda: cluster.coordinator(group) is not coordinator, "another node coordinates the group")
        committed = members[0].consumer.committed([TopicPartition(topic, each) for each in range(6)], TIMEOUT_SECONDS)
        assert [each.offset for each in committed] == [number] * 6
        consume_round(number)
        coordinator.start()
        cluster.wait_until_healthy()

    deadline = time.monotonic() + 2
    poll_until(members, lambda: time.monotonic() > deadline, "several heartbeats were sent")
    assert [member.events for member in members] == events
    received = sorted((each.partition(), each.value()) for member in members for each in member.messages)
    assert received == [(partition, b"%d" % number) for partition in range(6) for number in range(3)]


@pytest.mark.full
def test_rebalance_completes_after_its_coordinator_is_killed(start_cluster):
    cluster = start_cluster()
    topic, group = cluster.create_topic(4), unique("group")
    old = Member(cluster, group, topic)
    wait_for_shares([old], 4)
    # The old member does not poll, so it cannot rejoin yet.
    new = Member(cluster, group, topic)
    poll_until([new], lambda: len(GroupClient(cluster, group).describe().members) == 2, "the rebalance starts")
    cluster.coordinator(group).kill()
    wait_for_shares([old, new], 4)
    assert "lost" not in [kind for kind, _ in old.events]


@pytest.mark.full
@pytest.mark.parametrize("client", ["kafka-python", "aiokafka"])
def test_python_clients_commit_after_their_coordinator_is_killed(start_cluster, client):
    cluster = start_cluster()
    topic, group = cluster.create_topic(), unique("group")
    append(cluster, topic, 0, [b"0", b"1"])
    options = {"group_id": group, "enable_auto_commit": False, "max_poll_records": 1, "heartbeat_interval_ms": 200}

    async def run_aiokafka():
        async with cluster.aio_consumer(topic, **options) as consumer:
            for number in range(2):
                await asyncio.wait_for(consumer.getone(), TIMEOUT_SECONDS)
                await asyncio.wait_for(consumer.commit(), 2 * TIMEOUT_SECONDS)
                if number == 0:
                    cluster.coordinator(group).kill()

    if client == "aiokafka":
        asyncio.run(run_aiokafka())
    else:
        consumer = cluster.python_consumer(topic, **options)
        for number in range(2):
            next(consumer)
            consumer.commit()
            if number == 0:
                cluster.coordinator(group).kill()
    assert GroupClient(cluster, group).offsets() == {(topic, 0): 2}


def try_commit(consumer):
    """Commits a consumer's positions. Returns false while its coordinator is unavailable."""
    try:
        positions = consumer.position(consumer.assignment())
        return not any(each.error for each in consumer.commit(offsets=positions, asynchronous=False))
    except confluent_kafka.KafkaException as error:
        assert "COORD" in error.args[0].name() or "TRANSPORT" in error.args[0].name(), error
        return False
