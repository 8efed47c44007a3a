"""Creating, describing, changing and deleting topics.

The tests that use only the Kafka API of a shared broker also pass against Apache Kafka.
"""

import shutil
import socket
import subprocess
import uuid

import confluent_kafka
import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions, NewTopic

from harness.checks.tier_directory import count_groups_with_catalog
from harness.kafka.kafka_servers import KafkaNode
from harness.kafka.raw_kafka import record_batch
from harness.protocols.raw_http import unique
from harness.servers.millrace_process import binary, wait_until

OFFSET_OUT_OF_RANGE, UNKNOWN_TOPIC, REQUEST_TIMED_OUT, INVALID_TOPIC, TOPIC_DENIED = 1, 3, 7, 17, 29
ALREADY_EXISTS, INVALID_PARTITIONS, INVALID_FACTOR, INVALID_ASSIGNMENT, INVALID_CONFIG = 36, 37, 38, 39, 40
INVALID_REQUEST, POLICY_VIOLATION, SECURITY_DISABLED, UNKNOWN_TOPIC_ID = 42, 44, 54, 100
TOPIC, BROKER = 2, 4


def new_topic(name, partitions=1, config=None, **fields):
    configs = [{"name": key, "value": value} for key, value in (config or {}).items()]
    return {"name": name, "num_partitions": partitions, "replication_factor": -1, "configs": configs, **fields}


def create(server, *topics, **fields):
    return server.call("CreateTopics", 7, topics=list(topics), timeout_ms=30_000, **fields).topics


def delete(server, name):
    return server.call("DeleteTopics", 5, topic_names=[name], timeout_ms=30_000).responses[0].error_code


def settings_of(server, name, kind=TOPIC):
    resource = {"resource_type": kind, "resource_name": name, "configuration_keys": None}
    result = server.call("DescribeConfigs", 4, resources=[resource]).results[0]
    return {entry.name: entry.value for entry in result.configs}


def alter(server, name, setting, value, operation=0):
    configs = [{"name": setting, "config_operation": operation, "value": value}]
    resource = {"resource_type": TOPIC, "resource_name": name, "configs": configs}
    return server.call("IncrementalAlterConfigs", 1, resources=[resource]).responses[0].error_code


def delete_records(server, name, offset):
    topics = [{"name": name, "partitions": [{"partition_index": 0, "offset": offset}]}]
    # The connections of `call` are authenticated.
    leader = server if server.client_settings else server.connect_to_leader(name)
    result = leader.call("DeleteRecords", 2, topics=topics, timeout_ms=30_000)
    return result.topics[0].partitions[0].error_code, result.topics[0].partitions[0].low_watermark


def stream_config(stream):
    return stream.send("GET").json()


def test_librdkafka_manages_a_topic(broker):
    admin, name = broker.admin(), unique("topic")
    admin.create_topics([NewTopic(name, 2, 1, config={"retention.ms": "60000"})])[name].result()
    admin.create_partitions([NewPartitions(name, 5)])[name].result()
    entry = ConfigEntry("cleanup.policy", "compact", incremental_operation=AlterConfigOpType.APPEND)
    [future] = admin.incremental_alter_configs([ConfigResource("topic", name, incremental_configs=[entry])]).values()
    future.result()
    wait_until(lambda: settings_of(broker, name)["cleanup.policy"] == "delete,compact", "the change is visible")
    [future] = admin.describe_configs([ConfigResource("topic", name)]).values()
    configs = future.result()
    assert (configs["retention.ms"].value, configs["retention.ms"].is_default) == ("60000", False)
    assert configs["retention.ms"].synonyms["retention.ms"].value == "60000"
    assert (configs["max.message.bytes"].value, configs["max.message.bytes"].is_default) == ("1048588", True)
    topics = admin.describe_topics(confluent_kafka.TopicCollection([name]), include_authorized_operations=True)
    described = topics[name].result()
    assert (len(described.partitions), len(described.authorized_operations)) == (5, 8)
    assert len(admin.describe_cluster(include_authorized_operations=True).result().authorized_operations) == 7
    admin.delete_topics([name])[name].result()
    wait_until(lambda: name not in admin.list_topics(timeout=10).topics, "the topic is gone")


def test_each_topic_of_a_request_gets_its_own_result(broker):
    existing, repeated = broker.create_topic(), unique("topic")
    unknown_broker = [{"partition_index": 0, "broker_ids": [999]}]
    cases = [
        (new_topic(unique("topic")), 0),
        (new_topic(existing), ALREADY_EXISTS),
        (new_topic("a/b"), INVALID_TOPIC),
        (new_topic(unique("topic"), 0), INVALID_PARTITIONS),
        (new_topic(unique("topic"), replication_factor=0), INVALID_FACTOR),
        (new_topic(unique("topic"), replication_factor=4), INVALID_FACTOR),
        (new_topic(unique("topic"), -1, assignments=unknown_broker), INVALID_ASSIGNMENT),
        (new_topic(unique("topic"), config={"no.such.setting": "1"}), INVALID_CONFIG),
        (new_topic(unique("topic"), config={"retention.ms": "soon"}), INVALID_CONFIG),
        (new_topic(unique("topic"), config={"retention.ms": None}), INVALID_CONFIG),
        (new_topic(repeated), INVALID_REQUEST),
    ]
    results = create(broker, *[topic for topic, _ in cases], new_topic(repeated))
    assert {result.name: result.error_code for result in results} == {topic["name"]: code for topic, code in cases}


def test_the_batch_limit_of_a_topic_is_honoured_or_refused(node):
    name = node.create_topic(config={"max.message.bytes": 2 << 20})
    assert node.connect_to_leader(name).produce(name, record_batch([bytes((1 << 20) - 100)] * 2)).error_code == 0
    excessive = str((2 << 20) + 1)
    assert alter(node, name, "max.message.bytes", excessive) == INVALID_CONFIG
    [result] = create(node, new_topic(unique("topic"), config={"max.message.bytes": excessive}))
    assert result.error_code == INVALID_CONFIG and str(2 << 20) in result.error_message


def test_validation_creates_nothing(broker):
    name = unique("topic")
    [result] = create(broker, new_topic(name, 3), validate_only=True)
    assert (result.error_code, result.num_partitions) == (0, 3)
    assert broker.metadata(name).topics[0].error_code == UNKNOWN_TOPIC


def test_a_recreated_topic_has_a_new_id_and_no_records(broker):
    name = unique("topic")
    [first] = create(broker, new_topic(name))
    broker.produce(name, [b"old"])
    deleted = broker.call("DeleteTopics", 6, topics=[{"name": None, "topic_id": first.topic_id}], timeout_ms=30_000)
    assert (deleted.responses[0].error_code, deleted.responses[0].name) == (0, name)
    assert delete(broker, name) == UNKNOWN_TOPIC
    [second] = create(broker, new_topic(name))
    assert second.error_code == 0 and second.topic_id != first.topic_id
    assert broker.produce(name, [b"new"]) == [0]
    ids = [{"name": None, "topic_id": each.topic_id} for each in (first, second)]
    codes = {topic.topic_id: topic.error_code for topic in broker.call("Metadata", 12, topics=ids).topics}
    assert codes == {first.topic_id: UNKNOWN_TOPIC_ID, second.topic_id: 0}


def test_every_version_of_every_request_gets_a_response(node):
    name = node.create_topic()
    resource = {"resource_type": TOPIC, "resource_name": name}
    everything = {"include_topic_authorized_operations": True, "include_cluster_authorized_operations": True}
    for api, versions, fields in [
        ("Metadata", range(8), {"topics": [{"name": name}, {"name": "?"}]}),
        ("Metadata", range(8, 11), {"topics": None, **everything}),
        ("Metadata", range(12, 14), {"topics": [{"name": None, "topic_id": uuid.uuid4()}]}),
        ("FindCoordinator", range(4), {"key": "group"}),
        ("FindCoordinator", range(4, 7), {"coordinator_keys": ["a", ""]}),
        ("CreateTopics", range(2, 8), {"topics": [new_topic("valid"), new_topic("?")], "validate_only": True}),
        ("CreatePartitions", range(4), {"topics": [{"name": name, "count": 1, "assignments": None}]}),
        ("DeleteTopics", range(1, 6), {"topic_names": ["missing"]}),
        ("DeleteRecords", range(3), {"topics": [{"name": name, "partitions": [{"partition_index": 7}]}]}),
        ("DescribeConfigs", range(1, 5), {"resources": [resource], "include_synonyms": True}),
        ("AlterConfigs", range(3), {"resources": [resource]}),
        ("IncrementalAlterConfigs", range(2), {"resources": [resource]}),
        ("ListConfigResources", range(2), {}),
        ("DescribeCluster", range(3), {}),
        ("DescribeLogDirs", range(1, 5), {"topics": None}),
    ]:
        with node.connect() as connection:
            for version in versions:
                connection.call(api, version, **fields)


def test_partitions_are_described_in_pages(broker):
    names = sorted(broker.create_topic(count) for count in (2, 2, 3))
    request = {"topics": [{"name": name} for name in names[::-1]], "response_partition_limit": 2}
    cursor, seen = None, []
    while True:
        page = broker.call("DescribeTopicPartitions", 0, cursor=cursor, **request)
        partitions = [(topic.name, each.partition_index) for topic in page.topics for each in topic.partitions]
        assert 0 < len(partitions) <= 2
        seen += partitions
        if not page.next_cursor:
            break
        cursor = {"topic_name": page.next_cursor.topic_name, "partition_index": page.next_cursor.partition_index}
    assert seen == sorted(set(seen)) and len(seen) == 7


def test_replacing_the_settings_resets_the_others(broker):
    name = broker.create_topic(config={"retention.ms": 5000, "segment.ms": 7000})
    resource = {"resource_type": TOPIC, "resource_name": name, "configs": [{"name": "segment.ms", "value": "9000"}]}
    assert broker.call("AlterConfigs", 2, resources=[resource]).responses[0].error_code == 0
    wait_until(lambda: settings_of(broker, name)["segment.ms"] == "9000", "the change is visible")
    assert settings_of(broker, name)["retention.ms"] == settings_of(broker, broker.create_topic())["retention.ms"]
    assert alter(broker, name, "retention.ms", "1", operation=2) == INVALID_CONFIG
    assert alter(broker, unique("missing"), "retention.ms", "1") == UNKNOWN_TOPIC


def test_deleting_records_moves_the_start_but_not_the_end(broker):
    name, compacted = broker.create_topic(), broker.create_topic(config={"cleanup.policy": "compact"})
    broker.produce(name, [b"0", b"1", b"2"])
    assert delete_records(broker, name, 4) == (OFFSET_OUT_OF_RANGE, -1)
    assert delete_records(broker, name, 2) == delete_records(broker, name, 1) == (0, 2)
    assert broker.values(name) == [b"2"]
    assert delete_records(broker, name, -1) == (0, 3)
    assert broker.produce(name, [b"3"]) == [3]
    assert delete_records(broker, compacted, 0) == (POLICY_VIOLATION, -1)


def test_acl_requests_of_an_anonymous_client_report_that_security_is_disabled(node):
    acl = {"resource_type": 2, "resource_name": "t", "principal": "User:a", "host": "*"}
    anything = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}
    creation = {**acl, "operation": 3, "permission_type": 3}
    assert node.call("DescribeAcls", 3, **anything).error_code == SECURITY_DISABLED
    assert node.call("CreateAcls", 3, creations=[creation]).results[0].error_code == SECURITY_DISABLED
    assert node.call("DeleteAcls", 3, filters=[anything]).filter_results[0].error_code == SECURITY_DISABLED


def test_topic_settings_reach_the_streams_and_s2_cannot_delete_them(broker):
    basin, name = broker.basin(), broker.create_topic(2, {"retention.ms": 90_000})
    stream = basin.stream(f"{name}/1")
    assert stream_config(stream)["retention_policy"] == {"age": 90}
    assert alter(broker, name, "retention.bytes", "1000") == 0
    assert stream_config(stream)["retention_bytes"] == 1000
    assert stream.send("DELETE").status == 422
    assert delete(broker, name) == 0
    assert stream.send("GET").status in (404, 409)


def test_s2_cannot_change_what_the_settings_of_a_topic_promise(broker):
    stream = broker.stream(broker.create_topic(config={"cleanup.policy": "compact"}))
    before = stream_config(stream)
    assert stream.send("PUT", value={}).status == 422
    for change, setting in [
        ({"compaction": None}, "cleanup.policy"),
        ({"compaction": before["compaction"] | {"tombstone_retention_ms": 0}}, "cleanup.policy"),
        ({"retention_policy": {"age": 1}}, "retention.ms"),
        ({"retention_bytes": 1}, "retention.bytes"),
        ({"timestamping": {"mode": "arrival"}}, "message.timestamp.type"),
    ]:
        response = stream.send("PATCH", value=change)
        assert response.status == 422 and setting in response.json()["message"]
    assert stream_config(stream) == before
    assert stream.send("PUT", value=before).status == 200
    unrelated = {"compaction": before["compaction"] | {"key_header": "id"}, "timestamping": {"uncapped": True}}
    assert stream.send("PATCH", value=unrelated).status == 200


def test_a_topic_adopts_existing_streams_without_shortening_their_retention(broker):
    basin, name = broker.basin(), unique("topic")
    broker.metadata()
    stream = basin.create_stream({"retention_policy": {"infinite": {}}}, f"{name}/0")
    stream.append("adopted")
    broker.create_topic(2, {"cleanup.policy": "delete"}, name)
    assert alter(broker, name, "message.timestamp.type", "LogAppendTime") == 0
    assert stream_config(stream)["retention_policy"] == {"infinite": {}}
    assert broker.values(name) == [b"adopted"]
    assert [alter(broker, name, "cleanup.policy", policy) for policy in ("compact", "delete")] == [0, 0]
    assert stream_config(stream)["retention_policy"] == {"infinite": {}}


def test_an_exposed_stream_outlives_its_topic(broker):
    broker.metadata()
    stream = broker.basin().create_stream({"retention_policy": {"age": 999}}, unique("any name/of a stream"))
    stream.append("from s2")
    name = broker.create_topic(config={"millrace.stream": stream.name})
    assert broker.produce(name, [b"from kafka"]) == [1]
    assert settings_of(broker, name)["retention.ms"] == "999000"
    assert stream.send("PATCH", value={"retention_policy": {"age": 777}}).status == 200
    assert settings_of(broker, name)["retention.ms"] == "777000"
    others = [new_topic(unique("topic"), config={"millrace.stream": each}) for each in (stream.name, "missing")]
    assert [result.error_code for result in create(broker, *others)] == [POLICY_VIOLATION, INVALID_CONFIG]
    assert delete(broker, name) == 0
    assert [record["body"] for record in stream.read(seq_num=0).json()["records"]] == ["from s2", "from kafka"]
    assert stream.send("DELETE").status == 202


def test_a_partition_is_trimmed_to_its_size_limit(node):
    basin, name = node.basin(), node.create_topic(config={"retention.bytes": 500_000})
    for _ in range(6):
        assert basin.stream(f"{name}/0").append("x" * 300_000).status == 200
    connection = node.connect_to_leader(name)
    wait_until(lambda: connection.list_offset(name, -2).offset == 4, "two records remain")
    [directory] = connection.call("DescribeLogDirs", 4, topics=[{"topic": name, "partitions": [0]}]).results
    assert 600_000 <= directory.topics[0].partitions[0].partition_size < 601_000


@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
def test_a_topic_compresses_the_batches_that_arrive_uncompressed(broker, codec):
    name, values = broker.create_topic(config={"compression.type": codec}), [b"x" * 100_000, b"y" * 100_000]
    connection = broker.connect_to_leader(name)
    assert connection.produce(name, record_batch(values)).error_code == 0
    assert 0 < len(connection.fetch(name, 0).records) < 20_000
    assert broker.values(name) == values


def test_automatic_creation_follows_the_settings_and_survives_a_restart(start_node):
    node = start_node("--kafka-default-partitions", "3")
    assert node.metadata("auto").topics[0].error_code == UNKNOWN_TOPIC
    wait_until(lambda: node.call("Metadata", 12, topics=[{"name": "auto"}]).topics[0].partitions, "it is created")
    before = node.call("Metadata", 12, topics=None)
    node.arguments += ["--kafka-auto-create-topics=false"]
    node.restart()
    assert node.call("Metadata", 12, topics=[{"name": "other"}]).topics[0].error_code == UNKNOWN_TOPIC
    after = node.call("Metadata", 12, topics=None)
    assert (after.cluster_id, after.topics[0].topic_id) == (before.cluster_id, before.topics[0].topic_id)
    assert after.topics[0].partitions[2].leader_epoch > before.topics[0].partitions[2].leader_epoch
    assert settings_of(node, str(after.controller_id), BROKER)["num.partitions"] == "3"


def test_a_topic_beyond_the_stream_limit_reports_why_and_can_be_deleted(start_node):
    node = start_node("--streams-max", "10")
    [result] = create(node, new_topic("large", 1000))
    assert result.error_code == POLICY_VIOLATION and "streams-max" in result.error_message
    assert delete(node, "large") == 0
    wait_until(lambda: node.basin().send("GET", "/streams").json()["streams"] == [], "no partition remains")


def test_a_token_sees_and_changes_only_the_topics_in_its_scope(start_node):
    node = start_node(root_token="root-token-of-the-test")

    def log_in(user, password):
        sasl = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
        node.client_settings = {**sasl, "sasl.username": user, "sasl.password": password}

    log_in("root", node.root_token)
    node.create_topic(name="other")
    scope = {"basins": {"prefix": ""}, "streams": {"prefix": "team"}, "ops": ["create-stream", "read"]}
    log_in("team", node.basin().send("POST", "/access-tokens", {"id": "team", "scope": scope}).json()["access_token"])
    topics = [new_topic("team-a"), new_topic("foreign"), new_topic("team-b", config={"retention.ms": "1"})]
    assert [result.error_code for result in create(node, *topics)] == [0, TOPIC_DENIED, TOPIC_DENIED]
    assert [topic.name for topic in node.call("Metadata", 12, topics=None).topics] == ["team-a"]
    assert [topic.error_code for topic in node.metadata("other", "missing").topics] == [TOPIC_DENIED] * 2
    assert delete(node, "team-a") == alter(node, "team-a", "retention.ms", "1") == TOPIC_DENIED
    assert delete_records(node, "team-a", 0) == (TOPIC_DENIED, -1)
    stream = node.basin().create_stream({}, "team-c/0")
    [refused] = create(node, new_topic("team-c"))
    assert refused.error_code == POLICY_VIOLATION and "reconfigure-stream" in refused.error_message
    assert stream.send("DELETE").status == 202


@pytest.mark.full
def test_ten_thousand_partitions_are_created_in_seconds(start_node):
    node = start_node()
    assert create(node, new_topic("wide", 10_000))[0].error_code == 0
    assert {result.error_code for result in create(node, *[new_topic(f"t{n}") for n in range(2000)])} == {0}
    assert sum(len(topic.partitions) for topic in node.call("Metadata", 12, topics=None).topics) == 12_000
    assert delete(node, "wide") == 0


@pytest.mark.full
def test_a_topic_of_a_storage_class_can_be_recreated(start_cluster):
    cluster = start_cluster("--class-shards", "3", tier=True)
    for value in (b"first", b"second"):
        name = cluster.create_topic(6, {"millrace.storage.class": "standard"}, "cold")
        assert [cluster.produce(name, [value], partition) for partition in range(6)] == [[0]] * 6
        assert stream_config(cluster.stream(name, 5))["storage_class"] == "standard"
        assert alter(cluster, name, "millrace.storage.class", "native") == INVALID_CONFIG
        assert delete(cluster, name) == 0
    assert create(cluster, new_topic("t", config={"millrace.storage.class": "express"}))[0].error_code == INVALID_CONFIG


@pytest.mark.full
def test_every_node_reflects_an_acknowledged_change(cluster):
    for node in cluster.nodes * 3:
        name = unique("topic")
        assert create(node, new_topic(name, 4))[0].error_code == 0
        assert [len(other.metadata(name).topics[0].partitions) for other in cluster.nodes] == [4] * 3
        assert delete(node, name) == 0
        assert [other.metadata(name).topics[0].error_code for other in cluster.nodes] == [UNKNOWN_TOPIC] * 3
    assert sorted(broker.rack for broker in cluster.metadata().brokers) == ["zone-1", "zone-2", "zone-3"]


@pytest.mark.full
def test_a_topic_reports_as_many_replicas_as_it_was_created_with(start_cluster):
    cluster = start_cluster()
    wait_until(lambda: all(len(node.metadata().brokers) == 3 for node in cluster.nodes), "all brokers are registered")
    assigned = [{"partition_index": 0, "broker_ids": [1, 2]}]
    topics = [new_topic(f"factor{factor}", 8, replication_factor=factor) for factor in (1, 2, 3, -1)]
    topics.append(new_topic("assigned", -1, assignments=assigned))
    factors = dict(zip([topic["name"] for topic in topics], [1, 2, 3, 3, 2], strict=True))
    assert {result.name: result.replication_factor for result in create(cluster, *topics)} == factors
    uneven = new_topic("uneven", -1, assignments=[*assigned, {"partition_index": 1, "broker_ids": [1]}])
    assert create(cluster, uneven)[0].error_code == INVALID_ASSIGNMENT
    lost, survivor, _ = cluster.nodes
    lost.kill()
    wait_until(lambda: len(survivor.metadata().brokers) == 2, "the lost broker leads no partition")
    for topic in survivor.metadata(*factors).topics:
        for partition in topic.partitions:
            assert len(set(partition.replica_nodes)) == factors[topic.name]
            assert partition.leader_id in (partition.replica_nodes[0], -1)

    def are_survivors_in_sync():
        partitions = [partition for topic in survivor.metadata(*factors).topics for partition in topic.partitions]
        return all(sorted(it.isr_nodes + it.offline_replicas) == sorted(it.replica_nodes) for it in partitions)

    # The in-sync replicas come from the leaders' reports to the controller, which follow an election.
    wait_until(are_survivors_in_sync, "every replica is in sync or offline")


@pytest.mark.full
def test_a_new_controller_finishes_an_interrupted_creation(start_cluster):
    cluster = start_cluster()
    metadata = cluster.metadata()
    [controller] = [each for each in metadata.brokers if each.node_id == metadata.controller_id]
    lost = cluster.node_at(f"{controller.host}:{controller.port}")
    survivor = next(node for node in cluster.nodes if node is not lost)
    lost.connect().send("CreateTopics", 7, topics=[new_topic("wide", 10_000)], timeout_ms=30_000)
    wait_until(lambda: survivor.stream("wide").send("GET").status == 200, "the first partition exists", interval=0.005)
    lost.kill()
    wait_until(lambda: len(survivor.metadata("wide").topics[0].partitions) == 10_000, "the topic is complete", 60)
    wait_until(lambda: len(survivor.metadata("wide").brokers) == 2, "the lost broker is no longer listed")
    metadata = survivor.metadata("wide")
    assert controller.node_id not in [each.node_id for each in metadata.brokers]
    assert metadata.topics[0].partitions[0].offline_replicas == [controller.node_id]
    assert survivor.stream("wide", 9999).send("GET").status == 200


@pytest.mark.full
def test_a_lost_broker_disappears_first_from_responses_without_topics(start_cluster):
    """Java's admin client waits for every broker in such a response. librdkafka needs the broker in the others."""
    cluster = start_cluster()
    topic, (lost, survivor, _) = cluster.create_topic(), cluster.nodes
    lost.kill()
    wait_until(lambda: len(survivor.metadata().brokers) == 2, "the lost broker is no longer listed")
    assert len(survivor.metadata(topic).brokers) == 3
    wait_until(lambda: len(survivor.metadata(topic).brokers) == 2, "responses with topics omit it too")


@pytest.mark.full
def test_partitions_that_a_restore_lacks_are_created_again(start_node, tmp_path):
    node = start_node(tier=True)
    node.create_topic(name="early")
    wait_until(lambda: count_groups_with_catalog(tmp_path / "tier") == 17, "every group has a catalog", 60)
    node.terminate()
    shutil.copytree(tmp_path / "tier", tmp_path / "older")
    node.start().create_topic(8, name="late")
    epoch = node.metadata("late").topics[0].partitions[0].leader_epoch
    node.create_topic(name="marker")
    catalogs = tmp_path / "tier/catalog/00000000"
    wait_until(lambda: b"marker" in max(catalogs.glob("0*")).read_bytes(), "a catalog has the complete topic", 60)
    node.terminate()
    # The topics are now newer than the streams.
    shutil.copytree(catalogs, tmp_path / "older/catalog/00000000", dirs_exist_ok=True)
    shutil.rmtree(tmp_path / "tier")
    (tmp_path / "older").rename(tmp_path / "tier")
    restore = ["restore", "--from", f"file:{tmp_path / 'tier'}", "--data", tmp_path / "restored", "--shards", "2"]
    subprocess.run([binary(), *restore, "--force", "--skip-seq-nums", "0"], check=True)
    restored = start_node(tier=True, name="restored")
    assert restored.metadata("late").topics[0].partitions[0].leader_epoch > epoch
    wait_until(lambda: len(restored.basin().send("GET", "/streams?prefix=late").json()["streams"]) == 8, "they exist")
    assert [restored.produce("late", [b"x"], partition) for partition in range(8)] == [[0]] * 8


def test_a_frozen_broker_neither_creates_nor_deletes_a_topic_for_a_client_that_has_left(tmp_path, driver):
    with KafkaNode(tmp_path, driver) as node:
        old = node.create_topic()
        with node.connect() as creator, node.connect() as deleter:
            with node.frozen():
                creation = creator.send("CreateTopics", 7, topics=[new_topic("new")], timeout_ms=30_000)
                deletion = deleter.send("DeleteTopics", 5, topic_names=[old], timeout_ms=30_000)
                for connection in (creator, deleter):
                    connection.socket.shutdown(socket.SHUT_WR)
            assert creator.receive(creation).topics[0].error_code == REQUEST_TIMED_OUT
            assert deleter.receive(deletion).responses[0].error_code == REQUEST_TIMED_OUT
        assert settings_of(node, old) and not settings_of(node, "new")
