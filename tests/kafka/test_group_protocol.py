"""Tests every version of the consumer group APIs with single requests: fields, error codes, limits and permissions.

Single requests do not follow a coordinator that moves, so most of these tests use one node.
"""

import re

import pytest

from harness.kafka import raw_groups as codes
from harness.kafka.raw_groups import NONE, GroupClient, error_codes
from harness.protocols import raw_http
from harness.servers.millrace_process import wait_until

ROOT = "the-root-token-of-these-tests"


@pytest.mark.parametrize("version", range(10))
def test_member_joins_and_leaves_in_every_version(node, version):
    member = GroupClient(node)
    joined = member.join(version)
    if version >= 4:
        assert (joined.error_code, joined.generation_id) == (codes.MEMBER_ID_REQUIRED, -1)
        assert joined.protocol_name == ("" if version < 7 else None)
        joined = member.join(version)
    assert (joined.error_code, joined.generation_id, joined.protocol_name) == (NONE, 1, "range")
    assert joined.leader == member.member_id and member.member_id.startswith("raw-")
    assert [(each.member_id, each.metadata) for each in joined.members] == [(member.member_id, member.metadata)]
    assert member.sync({member.member_id: b"mine"}, min(version, 5)).assignment == b"mine"
    assert member.heartbeat(min(version, 4)) == NONE

    group = member.describe(min(version, 6), include_authorized_operations=version >= 3)
    assert (group.group_state, group.protocol_type, group.protocol_data) == ("Stable", "consumer", "range")
    (described,) = group.members
    assert (described.client_id, described.member_assignment) == ("raw", b"mine")
    assert described.client_host.startswith("/127.")
    assert member.listing(min(version, 5)).protocol_type == "consumer"
    assert member.delete(min(version, 2)) == codes.NON_EMPTY_GROUP

    assert [member.leave(min(version, 5)) for _ in range(2)] == [NONE, codes.UNKNOWN_MEMBER_ID]
    assert member.describe().group_state == "Empty"
    assert [member.delete(min(version, 2)) for _ in range(2)] == [NONE, codes.GROUP_ID_NOT_FOUND]
    group = member.describe(min(version, 6))
    assert (group.error_code, group.group_state) == (NONE if version < 6 else codes.GROUP_ID_NOT_FOUND, "Dead")
    assert member.listing() is None


def test_offsets_round_trip_in_every_version(node):
    topic, client = node.create_topic(2), GroupClient(node)
    for version in range(1, 10):
        assert client.commit({(topic, 1): version}, max(version, 2), "é", 7) == [NONE]
        response = client.fetch([(topic, 0), (topic, 1), ("missing", 0)], version)
        found = [(p.committed_offset, p.metadata, p.error_code) for t in response.topics for p in t.partitions]
        assert found == [(-1, "", NONE), (version, "é", NONE), (-1, "", NONE)]
        if version >= 2:
            ((partition,),) = [each.partitions for each in client.fetch(None, version).topics]
            assert partition.committed_offset == version
            assert partition.committed_leader_epoch == (7 if version >= 6 else -1)


def test_commit_has_a_result_for_each_partition(node):
    topic, client = node.create_topic(), GroupClient(node)
    unknown = codes.UNKNOWN_TOPIC_OR_PARTITION
    assert client.commit({(topic, 1): 1, (topic, 0): 2, ("missing", 0): 3}) == [unknown, NONE, unknown]
    assert client.commit({(topic, 0): 4}, metadata="x" * 4097) == [codes.OFFSET_METADATA_TOO_LARGE]
    assert client.offsets() == {(topic, 0): 2}
    other = GroupClient(node)
    other.generation = 1
    results = [other.commit({(topic, 0): 1}, version) for version in (8, 9)]
    assert results == [[codes.ILLEGAL_GENERATION], [codes.GROUP_ID_NOT_FOUND]]


def test_invalid_requests_get_the_errors_of_kafka(node):
    first = GroupClient(node).form()
    second = GroupClient(node, first.group)
    assert second.join(session_timeout_ms=1).error_code == codes.INVALID_SESSION_TIMEOUT
    assert second.join(session_timeout_ms=-1).error_code == codes.INVALID_SESSION_TIMEOUT
    assert second.join(protocol_type="connect").error_code == codes.INCONSISTENT_GROUP_PROTOCOL
    assert second.join(member_id="unknown").error_code == codes.UNKNOWN_MEMBER_ID
    assert second.heartbeat() == codes.UNKNOWN_MEMBER_ID
    for name in ("other", None):
        assert first.sync(protocol_name=name).error_code == codes.INCONSISTENT_GROUP_PROTOCOL
    first.generation += 1
    assert first.heartbeat() == codes.ILLEGAL_GENERATION
    assert GroupClient(node, "").join().error_code == codes.INVALID_GROUP_ID


def test_rebalance_waits_for_the_old_member_and_fences_its_generation(node):
    topic, first = node.create_topic(), GroupClient(node).form()
    second = GroupClient(node, first.group)
    waiting = second.send_join(3)
    wait_until(lambda: first.heartbeat() == codes.REBALANCE_IN_PROGRESS, "the rebalance starts", interval=0.01)
    assert first.commit({(topic, 0): 1}) == [NONE]
    assert first.listing(states_filter=["preparingrebalance"], types_filter=["Classic"]).group_type == "classic"
    assert first.listing(states_filter=["Stable"]) is None and first.listing(types_filter=["consumer"]) is None
    assert len(first.join().members) == 2 and second.receive_join(waiting).members == []
    assert first.commit({(topic, 0): 2}) == [codes.REBALANCE_IN_PROGRESS]
    assert first.sync({second.member_id: b"second"}).assignment == b""
    assert second.sync().assignment == b"second"
    first.generation -= 1
    assert first.commit({(topic, 0): 3}) == [codes.ILLEGAL_GENERATION]
    assert second.offsets() == {(topic, 0): 1}


def test_restarted_static_leader_skips_the_assignment_and_fences_the_old_process(node):
    old = GroupClient(node, instance="a").form()
    new = GroupClient(node, old.group, instance="a")
    joined = new.join()
    assert (joined.generation_id, joined.skip_assignment, joined.members[0].group_instance_id) == (1, True, "a")
    assert new.sync().assignment == b"assigned"
    assert (old.heartbeat(), new.heartbeat()) == (codes.FENCED_INSTANCE_ID, NONE)
    assert GroupClient(node, old.group, instance="a").leave() == NONE
    assert new.describe().group_state == "Empty"


def test_only_offsets_of_unsubscribed_topics_can_be_deleted(node):
    used, unused = node.create_topic(), node.create_topic()
    member = GroupClient(node, topics=[used])
    assert member.delete_offsets([(used, 0)]) == codes.GROUP_ID_NOT_FOUND
    member.form().commit({(used, 0): 1, (unused, 0): 2})
    assert member.delete_offsets([(used, 0), (unused, 0)]) == [codes.GROUP_SUBSCRIBED_TO_TOPIC, NONE]
    assert member.delete_offsets([("missing", 0)]) == [codes.UNKNOWN_TOPIC_OR_PARTITION]
    assert member.offsets() == {(used, 0): 1}


def test_recreated_topic_does_not_inherit_offsets(node):
    topic, client = node.create_topic(), GroupClient(node)
    assert client.commit({(topic, 0): 5}) == [NONE]
    assert node.call("DeleteTopics", 5, topic_names=[topic], timeout_ms=30_000).responses[0].error_code == NONE
    wait_until(lambda: client.offsets() == {}, "the offsets of the deleted topic disappear")
    node.create_topic(name=topic)
    assert client.offsets([(topic, 0)]) == {(topic, 0): -1}
    assert client.commit({(topic, 0): 1}) == [NONE] and client.offsets() == {(topic, 0): 1}


@pytest.mark.full
def test_requests_above_the_size_of_one_write_are_split(node):
    topic, client = node.create_topic(2_500), GroupClient(node)
    offsets = {(topic, partition): partition for partition in range(2_500)}
    assert client.commit(offsets) == [NONE] * 2_500
    assert client.offsets() == client.offsets(list(offsets)) == offsets
    assert client.delete_offsets(list(offsets)[:1_200]) == [NONE] * 1_200
    assert len(client.offsets()) == 1_300
    assert (client.delete(), client.offsets(), client.listing()) == (NONE, {}, None)


@pytest.mark.full
def test_other_nodes_respond_with_not_coordinator(cluster):
    topic = cluster.create_topic()

    def responses_of_another_node():
        group = raw_http.unique("group")
        coordinator = cluster.coordinator_address(group)
        address = next(each for each in cluster.bootstrap.split(",") if each != coordinator)
        client = GroupClient(cluster, group, connection=cluster.connect(address))
        errors = [client.join().error_code, client.sync().error_code, client.heartbeat(), client.leave()]
        errors += [client.describe().error_code, client.delete(), client.delete_offsets([(topic, 0)])]
        errors += [client.fetch(None, version).error_code for version in (2, 9)]
        errors += client.commit({(topic, 0): 1})
        return cluster.coordinator_address(group) == coordinator and errors

    assert wait_until(responses_of_another_node, "the coordinator stays in place") == [codes.NOT_COORDINATOR] * 10


@pytest.mark.full
def test_every_node_returns_the_latest_offset_of_a_named_partition(cluster):
    key, group = (cluster.create_topic(), 0), raw_http.unique("group")
    readers = [GroupClient(cluster, group, connection=cluster.connect(each)) for each in cluster.bootstrap.split(",")]
    for offset in range(50):
        wait_until(lambda: any(each.commit({key: offset}) == [NONE] for each in readers), "the offset is committed")
        assert [reader.offsets([key]) for reader in readers] == [{key: offset}] * 3


def test_groups_need_their_own_permissions_and_offsets_need_read_on_their_stream(start_node):
    node = start_node(root_token=ROOT)
    node.client_settings = {"sasl.username": "root", "sasl.password": ROOT}
    mine, other = (node.create_topic(name="mine"), 0), (node.create_topic(name="other"), 0)

    def client(user, password):
        connection = node.connect()
        assert connection.authenticate(user, password).error_code == NONE
        return GroupClient(node, "group", connection=connection)

    def client_with(operation, *others):
        scope = {"basins": {"prefix": ""}, "streams": {"prefix": "mine/"}, "ops": [operation, *others]}
        scope["groups"] = {"exact": "group"}
        response = node.basin().send("POST", "/access-tokens", {"id": operation, "scope": scope})
        return client(operation, response.json()["access_token"])

    root, reader, writer = (
        client("root", ROOT),
        client_with("read", "consume-group", "delete-group"),
        client_with("append"),
    )
    assert root.commit({mine: 1, other: 1}) == [NONE, NONE]

    errors = [writer.join().error_code, writer.sync().error_code, writer.heartbeat(), writer.leave(), writer.delete()]
    errors += [writer.describe().error_code, writer.fetch().error_code, writer.delete_offsets([mine])]
    assert errors + writer.commit({mine: 2}) == [codes.GROUP_AUTHORIZATION_FAILED] * 9
    assert writer.listing() is None and reader.listing() is not None

    partly = [NONE, codes.TOPIC_AUTHORIZATION_FAILED]
    assert reader.commit({mine: 3, other: 3}) == partly and reader.offsets() == {mine: 3}
    response = reader.fetch([mine, other])
    assert error_codes(response) == partly and response.topics[1].partitions[0].committed_offset == -1
    assert reader.delete_offsets([mine, other]) == partly
    assert (root.offsets(), reader.delete(), root.offsets()) == ({other: 1}, NONE, {})


def test_settings_control_the_initial_delay_the_session_timeout_and_the_retention(start_node):
    delay, minimum = ["--kafka-initial-rebalance-delay", "500ms"], ["--kafka-session-timeout-min", "1s"]
    node = start_node(*delay, *minimum, "--kafka-offsets-retention", "1s")
    topic = node.create_topic()
    first = GroupClient(node, topics=[topic])
    second = GroupClient(node, first.group, topics=[topic])
    waiting = [member.send_join(3, session_timeout_ms=1_000) for member in (first, second)]
    joins = [first.receive_join(waiting[0]), second.receive_join(waiting[1])]
    assert [joined.generation_id for joined in joins] == [1, 1]
    leader = first if joins[0].members else second
    assert leader.sync().error_code == NONE and leader.commit({(topic, 0): 1}) == [NONE]
    wait_until(lambda: leader.describe().group_state == "Dead", "the members time out, and the group expires")
    assert leader.offsets() == {}


@pytest.mark.full
def test_existing_offsets_can_be_committed_when_the_memory_for_offsets_is_full(start_node):
    node = start_node("--kafka-state-bytes-max", "1MiB", "--shards", "1")
    topic, client = node.create_topic(200), GroupClient(node)
    results = [client.commit({(topic, partition): 1}, metadata="x" * 4_096)[0] for partition in range(200)]
    assert (results[0], results[-1]) == (NONE, codes.INVALID_COMMIT_OFFSET_SIZE)
    assert client.commit({(topic, 0): 2}, metadata="x" * 4_096) == [NONE]
    assert client.delete() == NONE and client.commit({(topic, 199): 1}) == [NONE]


def test_joins_can_wait_on_every_connection_but_those_of_disconnected_clients_are_bounded(start_node):
    limits = ("--workers", "1", "--shards", "1", "--connections-max", "100")
    node = start_node(*limits, "--kafka-initial-rebalance-delay", "600s")
    topic, observer = node.create_topic(), GroupClient(node)
    share = 182  # One holder's share of two permits for each connection.
    for first in range(0, share, 16):
        observer.group, count = str(first), min(16, share - first)
        members = [GroupClient(node, observer.group, connection=node.connect()) for _ in range(count)]
        for member in members:
            member.send_join(3)
        wait_until(lambda count=count: len(observer.describe().members) == count, "the joins wait", interval=0.002)
        for member in members:
            member.connection.close()
    assert GroupClient(node).join(3).error_code == codes.COORDINATOR_NOT_AVAILABLE
    assert node.produce(topic, [b"v"]) == [0]
    observer.member_id = observer.describe().members[0].member_id
    assert observer.leave() == NONE
    wait_until(lambda: GroupClient(node).join().error_code == codes.MEMBER_ID_REQUIRED, "a join is admitted again")


@pytest.mark.parametrize("limit", ["appends-per-second=2", "bytes-per-second=8KiB"])
def test_offset_commits_count_against_the_rate_limits_of_their_basin(start_node, limit):
    node = start_node("--basin-limits", f"{limit}, burst=1ms")
    topic, client = node.create_topic(), GroupClient(node)

    def commit_has_waited():
        assert client.commit({(topic, 0): 1}, metadata="x" * 4_096) == [NONE]
        page = raw_http.request(node.target, "GET", "/metrics").body.decode()
        return re.search(r'^millrace_rate_limit_waits_total\{scope="basin".* [1-9]', page, re.M)

    wait_until(commit_has_waited, "a commit is delayed")
