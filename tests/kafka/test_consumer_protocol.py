"""Tests the `consumer` group protocol (KIP-848) with real clients: rebalancing, topics, migration and failover."""

import re
import time

import pytest
from confluent_kafka.admin import NewPartitions, NewTopic

from harness.kafka.apache_kafka import run_tool
from harness.kafka.kafka_clients import TIMEOUT_SECONDS
from harness.kafka.kafka_servers import KafkaNode
from harness.kafka.raw_consumer_members import ConsumerMember
from harness.kafka.raw_routing import Code
from harness.protocols.raw_http import unique
from harness.servers.millrace_process import wait_until
from test_admin_kafka import each_node, get
from test_consumer_groups import Member, append, poll_until, series, try_commit, wait_for_shares
from test_security import ROOT, credentials, issue, with_settings

NEW_PROTOCOL = {"group.protocol": "consumer"}
FAST_HEARTBEATS = ["--kafka-consumer-heartbeat-interval", "100ms"]


def assigned_topics(member):
    return sorted(each.topic for each in member.consumer.assignment())


def group_protocol(server, group):
    return get(server.basin(), f"groups/{group}")["group_protocol"]


def assert_never_lost(*members):
    assert "lost" not in [kind for member in members for kind, _ in member.events]


def test_members_move_only_the_necessary_partitions_and_continue_from_committed_offsets(broker):
    topic, group = broker.create_topic(4), unique("group")
    for partition in range(4):
        append(broker, topic, partition, [b"old"])
    first = Member(broker, group, topic, NEW_PROTOCOL)
    poll_until([first], lambda: len(first.messages) == 4, "the first member reads every partition")
    wait_until(lambda: try_commit(first.consumer), "the commit succeeds", TIMEOUT_SECONDS)

    second = Member(broker, group, topic, NEW_PROTOCOL)
    wait_for_shares([first, second], 4)
    assert [partitions for kind, partitions in first.events if kind == "revoke"] == [second.partitions]
    for basin in each_node(broker):
        described = get(basin, f"groups/{group}")
        assert (described["group_protocol"], described["members_count"]) == ("consumer", 2)
        assert {each["member"] for each in described["partitions"]} == {each["id"] for each in described["members"]}

    first.consumer.close()
    wait_for_shares([second], 4)
    for partition in range(4):
        append(broker, topic, partition, [b"new"])
    poll_until([second], lambda: len(second.messages) >= 4, "the second member reads the new records")
    assert [message.value() for message in second.messages] == [b"new"] * 4


def test_static_member_of_a_range_assignment_restarts_without_a_rebalance(broker):
    topic, group = broker.create_topic(4), unique("group")

    def start(instance):
        settings = {"group.instance.id": instance, "group.remote.assignor": "range"}
        return Member(broker, group, topic, NEW_PROTOCOL | settings)

    def has_left():
        return -2 in [each.member_epoch for each in ConsumerMember(broker, [], group).describe().members]

    first, second = start("a"), start("b")
    wait_for_shares([first, second], 4)
    events = list(first.events)
    second.consumer.close()
    wait_until(has_left, "the coordinator knows that the member has left")
    second = start("b")
    wait_for_shares([first, second], 4)
    assert (first.events, second.partitions) == (events, {2, 3})


def test_regular_expression_follows_the_topics_that_the_token_may_read(tmp_path, driver):
    with KafkaNode(tmp_path, driver, FAST_HEARTBEATS, root_token=ROOT) as server:
        server.client_settings = credentials("PLAIN", "root", ROOT)
        admin = server.admin()

        def create(name):
            admin.create_topics([NewTopic(name, 1)])[name].result()

        create("public-1")
        create("secret-1")
        token = issue(server, {"streams": {"prefix": "public"}})
        member = Member(with_settings(server, credentials("PLAIN", *token)), "group", r"^\w+-\d", NEW_PROTOCOL)
        poll_until([member], lambda: assigned_topics(member) == ["public-1"], "the readable topic is assigned")
        create("public-2")
        poll_until([member], lambda: assigned_topics(member) == ["public-1", "public-2"], "a new topic is assigned")
        (described,) = admin.describe_consumer_groups(["group"])["group"].result().members
        assert sorted(each.topic for each in described.assignment.topic_partitions) == ["public-1", "public-2"]
        member.consumer.close()


def test_subscription_by_name_needs_permission_for_every_topic(tmp_path, driver):
    with KafkaNode(tmp_path, driver, root_token=ROOT) as server:
        server.client_settings = credentials("PLAIN", "root", ROOT)
        admin = server.admin()
        for created in admin.create_topics([NewTopic("public", 1), NewTopic("secret", 1)]).values():
            created.result()
        client = with_settings(server, credentials("PLAIN", *issue(server, {"streams": {"prefix": "public"}})))
        member = ConsumerMember(client, ["public"])
        for forbidden in ("secret", "absent"):
            assert member.join(subscribed_topic_names=["public", forbidden]) == Code.TOPIC_AUTHORIZATION_FAILED
        assert member.describe().error_code == Code.GROUP_ID_NOT_FOUND

        member.start().wait_for(1)
        assert member.heartbeat(subscribed_topic_names=["secret"]) == Code.TOPIC_AUTHORIZATION_FAILED
        assert [each.subscribed_topic_names for each in member.describe().members] == [["public"]]


@pytest.mark.parametrize("strategy", ["range", pytest.param("cooperative-sticky", marks=pytest.mark.full)])
def test_group_migrates_in_both_directions_while_it_consumes(broker, strategy):
    topic, group = broker.create_topic(4), unique("group")
    classic = Member(broker, group, topic, {"partition.assignment.strategy": strategy})
    wait_for_shares([classic], 4)

    new = Member(broker, group, topic, NEW_PROTOCOL)
    wait_for_shares([classic, new], 4)
    assert group_protocol(broker, group) == "consumer"
    for partition in range(4):
        append(broker, topic, partition, [b"shared"])
    poll_until([classic, new], lambda: len(classic.messages) == len(new.messages) == 2, "both members read")
    for member in (classic, new):
        wait_until(lambda: try_commit(member.consumer), "the commit succeeds", TIMEOUT_SECONDS)

    new.consumer.close()
    wait_for_shares([classic], 4)
    assert group_protocol(broker, group) == "classic"
    for partition in range(4):
        append(broker, topic, partition, [b"last"])
    poll_until([classic], lambda: len(classic.messages) >= 6, "the classic member reads every partition")
    assert [message.value() for message in classic.messages] == [b"shared"] * 2 + [b"last"] * 4
    assert_never_lost(classic, new)


def test_assignment_follows_new_partitions_and_a_deleted_topic(broker):
    topic, admin = broker.create_topic(), broker.admin()
    member = ConsumerMember(broker, [topic]).start().wait_for(1)
    admin.create_partitions([NewPartitions(topic, 3)])[topic].result()
    member.wait_for(3)
    admin.delete_topics([topic])[topic].result()
    member.wait_for(0)


@pytest.mark.full
def test_silent_member_is_removed_and_the_metrics_follow(start_node):
    node = start_node(*FAST_HEARTBEATS, "--kafka-consumer-session-timeout", "5s", "--kafka-lag-interval", "1s")
    topic = node.create_topic(2)
    append(node, topic, 0, [b"0", b"1", b"2"])
    silent = ConsumerMember(node, [topic]).start().wait_for(2)
    assert silent.commit(topic, 1) == Code.NONE
    ConsumerMember(node, [topic], silent.group).start().wait_for(2)
    assert silent.heartbeat() == Code.UNKNOWN_MEMBER_ID
    wait_until(lambda: series(node, "lag", silent.group) == {topic: 2}, "the lag is reported")


@pytest.mark.full
def test_members_keep_their_partitions_when_the_coordinator_is_killed(start_cluster):
    cluster = start_cluster(*FAST_HEARTBEATS)
    topic, group = cluster.create_topic(6), unique("group")
    members = [Member(cluster, group, name, NEW_PROTOCOL) for name in (topic, f"^{topic}$")]
    wait_for_shares(members, 6)
    events, observer = [list(member.events) for member in members], ConsumerMember(cluster, [], group)
    epoch = observer.describe().group_epoch

    cluster.coordinator(group).kill()
    for partition in range(6):
        append(cluster, topic, partition, [b"record"])
    poll_until(members, lambda: all(len(each.messages) == 3 for each in members), "records arrive")
    for member in members:
        wait_until(lambda: try_commit(member.consumer), "the commit succeeds", TIMEOUT_SECONDS)
    deadline = time.monotonic() + 2
    poll_until(members, lambda: time.monotonic() > deadline, "several heartbeats were sent")
    assert ([member.events for member in members], observer.describe().group_epoch) == (events, epoch)

    members.append(Member(cluster, group, topic, NEW_PROTOCOL))
    wait_for_shares(members, 6)
    assert_never_lost(*members)


@pytest.mark.full
def test_java_consumer_commits_and_the_group_tool_describes_its_group(cluster):
    topic, group, server = cluster.create_topic(), unique("group"), ["--bootstrap-server", cluster.bootstrap]
    append(cluster, topic, 0, [b"0", b"1", b"2"])
    arguments = ["--topic", topic, "--group", group, "--from-beginning", "--max-messages", 3]
    output = run_tool("consumer.ConsoleConsumer", *server, *arguments, "--command-property", "group.protocol=consumer")
    assert output.split() == ["0", "1", "2"]

    member = Member(cluster, group, topic, NEW_PROTOCOL | {"client.id": "reader"})
    wait_for_shares([member], 1)
    description = run_tool("consumer.group.ConsumerGroupCommand", *server, "--describe", "--group", group)
    assert re.search(rf"{group} +{topic} +0 +3 +3 +0 +\S+ +/127\.\S+ +reader", description)
    assert group in run_tool("consumer.group.ConsumerGroupCommand", *server, "--list", "--type", "consumer")
