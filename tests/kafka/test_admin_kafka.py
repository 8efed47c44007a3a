"""Tests the admin API's listings of topics, groups and transactions. Responses must match the OpenAPI document."""

import re
import struct

import pytest

from harness.checks import openapi
from harness.kafka.kafka_servers import KafkaNode
from harness.kafka.raw_groups import NONE, GroupClient
from harness.kafka.raw_transactions import TransactionClient
from harness.protocols import raw_http
from harness.protocols.raw_http import segment, unique
from harness.servers.millrace_process import wait_until

ROOT = "the-root-token-of-these-tests"


@pytest.fixture(autouse=True)
def validate_responses(node, monkeypatch):
    monkeypatch.setattr(raw_http, "request", openapi.Witness(openapi.Document(node.target), raw_http.request))


def get(basin, path):
    """Returns a response body. Retries while a Raft group has no leader."""

    def attempt():
        response = basin.send("GET", "/admin/kafka/" + path)
        return response.status < 500 and response

    response = wait_until(attempt, f"a response for {path}")
    assert response.status == 200, response
    return response.json()


def each_node(broker):
    return [server.basin() for server in getattr(broker, "nodes", [broker])]


def assignment(topic, partition):
    """Returns version 0 of a consumer's assignment."""
    return struct.pack(">hih", 0, 1, len(topic)) + topic.encode() + struct.pack(">iii", 1, partition, -1)


def test_every_node_lists_open_transactions_in_pages(broker):
    topic, prefix = broker.create_topic(2), unique("transaction")
    first, second, _idle = (TransactionClient(broker, transactional_id=f"{prefix}-{end}").start() for end in "abc")
    for partition in (0, 1):
        first.write(topic, [b"value"], partition)
    second.write_offsets(prefix, {(topic, 0): 1})
    for basin in each_node(broker):
        page = get(basin, f"transactions?prefix={prefix}&limit=1")
        [listed] = page["transactions"]
        assert page["has_more"] and listed.pop("started_at_ms") > 0
        producer = {"id": first.transactional_id, "producer_id": first.producer_id, "producer_epoch": first.epoch}
        participants = {"partitions_count": 2, "topics": [topic], "groups": []}
        assert listed == {**producer, "state": "Ongoing", "timeout_ms": first.timeout_ms, **participants}
        page = get(basin, f"transactions?prefix={prefix}&start_after={first.transactional_id}")
        assert [each["groups"] for each in page["transactions"]] == [[prefix]] and not page["has_more"]
    first.commit()
    second.abort()
    basin = each_node(broker)[0]
    wait_until(lambda: not get(basin, f"transactions?prefix={prefix}")["transactions"], "both completions are stored")


def test_every_node_lists_topics_and_partitions_in_pages(broker):
    prefix = unique("topic")
    first, second = broker.create_topic(3, {"retention.ms": 86_400_000}, prefix + "-a"), prefix + "-b"
    broker.create_topic(1, {"cleanup.policy": "compact"}, second)
    broker.produce(first, [b"a", b"b"], partition=1)
    for basin in each_node(broker):
        page = get(basin, f"topics?prefix={prefix}&limit=1")
        assert page == {
            "topics": [{"name": first, "partitions_count": 3, "cleanup_policy": "delete"}],
            "has_more": True,
        }
        page = get(basin, f"topics?prefix={prefix}&start_after={first}")
        assert [(it["name"], it["cleanup_policy"]) for it in page["topics"]] == [(second, "compact")]
        assert not page["has_more"]

        topic = get(basin, f"topics/{first}?offset=1&limit=1")
        [partition] = topic["partitions"]
        assert topic["config"] == {"retention.ms": "86400000"} and topic["has_more"]
        assert (partition["stream"], partition["start_offset"], partition["end_offset"]) == (f"{first}/1", 0, 2)
        assert get(basin, f"topics/{first}?offset={2**63}")["partitions"] == []


def test_every_node_reports_the_members_and_lag_of_a_group(broker):
    topic, group = broker.create_topic(2), unique("group/ü")
    broker.produce(topic, [b"a", b"b", b"c"], partition=1)

    def form_group():
        member = GroupClient(broker, group, instance="static", topics=[topic])
        is_formed = (
            member.join(5).error_code == member.sync({member.member_id: assignment(topic, 1)}).error_code == NONE
        )
        return is_formed and member.commit({(topic, 0): 7, (topic, 1): 1}) == [NONE, NONE] and member

    member = wait_until(form_group, "a stable group")
    for basin in each_node(broker):
        summary = {"state": "Stable", "protocol_type": "consumer", "members_count": 1, "topics": [topic], "lag": 2}
        summary["group_protocol"] = "classic"
        assert get(basin, f"groups?prefix={segment(group)}")["groups"] == [{"id": group, **summary}]
        described = get(basin, f"groups/{segment(group)}")
        assert [(it["id"], it["instance_id"]) for it in described["members"]] == [(member.member_id, "static")]
        rows = [(it["committed_offset"], it["end_offset"], it["lag"], it["member"]) for it in described["partitions"]]
        assert rows == [(7, 0, 0, None), (1, 3, 2, member.member_id)]
        page = get(basin, f"groups/{segment(group)}?limit=1")
        assert (len(page["partitions"]), page["has_more"], page["lag"]) == (1, True, 2)


def test_lag_includes_partitions_without_a_committed_offset(node):
    topic, group = node.create_topic(2), unique("group")
    node.produce(topic, [b"a", b"b", b"c"], partition=1)
    member = GroupClient(node, group, topics=[topic], instance="static")
    assert member.join(5).error_code == member.sync({member.member_id: assignment(topic, 1)}).error_code == NONE
    assert get(node.basin(), f"groups/{group}")["lag"] == 3, "the member has not committed anything"
    node.commit_offset(other := unique("group"), topic, 0)
    partitions = get(node.basin(), f"groups/{other}")["partitions"]
    assert [(it["committed_offset"], it["lag"]) for it in partitions] == [(0, 0), (None, 3)]


def test_groups_are_paged_in_the_order_of_their_ids(broker):
    topic, prefix = broker.create_topic(), unique("group")
    groups = [prefix + suffix for suffix in ("aaaa", "b", "bbb", "cc", "d")]
    for group in groups:
        broker.commit_offset(group, topic, 0)
    listed, page = [], {"has_more": True}
    while page["has_more"]:
        page = get(broker.basin(), f"groups?prefix={prefix}&limit=2&start_after={listed[-1] if listed else ''}")
        listed += [group["id"] for group in page["groups"]]
    assert listed == groups


def test_token_learns_nothing_outside_its_scope(tmp_path, driver):
    with KafkaNode(tmp_path, driver, ["--kafka-lag-interval", "1s"], root_token=ROOT) as server:
        server.client_settings = {"sasl.username": "root", "sasl.password": ROOT}
        for topic in ("mine", "secret"):
            server.create_topic(2, name=topic)
        connection = server.connect()
        assert connection.authenticate("root", ROOT).error_code == NONE
        for group, topics in [("hidden", ["secret"]), ("shared", ["mine", "secret"])]:
            offsets = {(topic, partition): 0 for topic in topics for partition in (0, 1)}
            assert set(GroupClient(server, group, connection=connection).commit(offsets)) == {NONE}
        assert server.stream("secret").append("x").status == 200

        def client(basins=server.basin().name, streams=None, ops=("read", "list-streams"), **fields):
            scope = {"basins": {"exact": basins}, "streams": streams or {"prefix": "mine/"}, "ops": ops}
            scope["groups"] = {"exact": "shared"}
            issued = server.basin().send("POST", "/access-tokens", {"id": unique("token"), "scope": scope, **fields})
            return server.basin(token=issued.json()["access_token"])

        basin = client()
        assert [topic["name"] for topic in get(basin, "topics")["topics"]] == ["mine"]
        page = get(basin, "groups?limit=1")
        assert [(it["id"], it["topics"], it["lag"]) for it in page["groups"]] == [("shared", ["mine"], 0)]
        assert not page["has_more"] and get(server.basin(), "groups/shared")["lag"] == 1
        assert {partition["topic"] for partition in get(basin, "groups/shared")["partitions"]} == {"mine"}
        assert basin.send("GET", "/admin/kafka/topics/secret").code == "topic_not_found"
        assert basin.send("GET", "/admin/kafka/groups/hidden").code == "permission_denied"

        def lag_series(client):
            headers = {"authorization": f"Bearer {client.token}"}
            page = raw_http.request(server.target, "GET", "/metrics", headers).body.decode()
            return set(re.findall(r'consumer_group="([^"]+)",topic="([^"]+)"', page))

        wait_until(lambda: len(lag_series(server.basin())) == 3, "the metrics have the lag of both groups")
        assert lag_series(client(ops=["read", "account-metrics"])) == {("shared", "mine")}

        assert get(basin, "aborted/mine%2F0")["ranges"] == []
        assert basin.send("GET", "/admin/kafka/aborted/secret%2F0").code == "permission_denied"

        basin = client(streams={"exact": "mine/0"})
        for path in ("topics/mine", "groups/shared"):
            assert [partition["partition"] for partition in get(basin, path)["partitions"]] == [0]

        for basin in (client(basins="other-basin"), client(ops=["trim"]), client(auto_prefix_streams=True)):
            for path in ("topics", "topics/mine", "groups", "groups/shared", "transactions"):
                assert basin.send("GET", "/admin/kafka/" + path).code == "permission_denied"
