"""No default and no omitted setting removes the records of a topic, as librdkafka and the commands see it."""

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions, NewTopic

from harness.commands.backups import back_up, finish, spawn, succeeded
from harness.commands.client_command import Cli
from harness.kafka.kafka_clients import TIMEOUT_SECONDS
from harness.protocols.raw_http import unique
from harness.servers.millrace_process import wait_until

FOR_EVER, HOUR = {"infinite": {}}, {"age": 3600}


def described(admin, kind, name):
    [future] = admin.describe_configs([ConfigResource(kind, name)]).values()
    return future.result(TIMEOUT_SECONDS)


def reported(admin, topic, setting="retention.ms"):
    """Returns the value of a setting, and whether it is a default."""
    entry = described(admin, "topic", topic)[setting]
    return entry.value, entry.is_default


def default_of_broker(admin):
    broker_id = next(iter(admin.list_topics(timeout=TIMEOUT_SECONDS).brokers))
    return described(admin, "broker", str(broker_id))["log.retention.ms"].value


def applied(server, topic, partition=0):
    return server.stream(topic, partition).send("GET").json()["retention_policy"]


def alter(admin, topic, value):
    """Sets `retention.ms`, or resets it."""
    operation = AlterConfigOpType.SET if value else AlterConfigOpType.DELETE
    entry = ConfigEntry("retention.ms", value, incremental_operation=operation)
    [future] = admin.incremental_alter_configs([ConfigResource("topic", topic, incremental_configs=[entry])]).values()
    future.result(TIMEOUT_SECONDS)


def replace_settings(admin, topic, settings):
    [future] = admin.alter_configs([ConfigResource("topic", topic, set_config=settings)]).values()
    future.result(TIMEOUT_SECONDS)


def test_new_topics_keep_their_records(broker):
    admin, created, automatic = broker.admin(), unique("topic"), unique("topic")
    admin.create_topics([NewTopic(created, 1)])[created].result(TIMEOUT_SECONDS)
    broker.produce(automatic, [b"record"])
    for topic in (created, automatic):
        assert (applied(broker, topic), reported(admin, topic)) == (FOR_EVER, ("-1", True))
    assert default_of_broker(admin) == "-1"


@pytest.mark.filterwarnings("ignore:alter_configs")
def test_a_topic_keeps_the_default_of_its_creation(start_node, tmp_path):
    node = start_node("--default-retention", "1h")
    admin = node.admin()
    assert default_of_broker(admin) == "3600000"
    for validate_only in (True, False):
        topics = [{"name": "old", "num_partitions": 1, "replication_factor": -1}]
        [result] = node.call("CreateTopics", 7, topics=topics, timeout_ms=30_000, validate_only=validate_only).topics
        assert {entry.name: entry.value for entry in result.configs}["retention.ms"] == "3600000"
    node.basin().create_stream({"retention_policy": FOR_EVER}, "adopting/0")
    node.create_topic(2, name="adopting")
    assert [applied(node, "adopting", partition) for partition in (0, 1)] == [FOR_EVER, HOUR]
    back_up(node, tmp_path / "backups")

    node.arguments[node.arguments.index("--default-retention") + 1] = "1s"
    admin = node.restart().admin()
    admin.create_partitions([NewPartitions("old", 2)])["old"].result(TIMEOUT_SECONDS)
    restore = ["restore-topic", "old", "--to", "copy", "--from", tmp_path / "backups", "--json"]
    succeeded(finish(spawn(*restore, "--endpoint", node.target)))
    assert applied(node, "old", 1) == HOUR
    for topic in ("old", "copy"):
        assert (applied(node, topic), reported(admin, topic)) == (HOUR, ("3600000", True))
        alter(admin, topic, "-1")
        replace_settings(admin, topic, {"segment.ms": "9000"})
        assert (applied(node, topic), reported(admin, topic)) == (FOR_EVER, ("-1", False))
        alter(admin, topic, None)
        assert (applied(node, topic), reported(admin, topic)) == (HOUR, ("3600000", True))
    assert applied(node, node.create_topic()) == {"age": 1}


@pytest.mark.filterwarnings("ignore:alter_configs")
def test_an_omitted_cleanup_policy_brings_no_limit_into_force(broker):
    admin, topic = broker.admin(), broker.create_topic(config={"cleanup.policy": "compact"})
    replace_settings(admin, topic, {"retention.ms": "1", "retention.bytes": "0"})
    wait_until(lambda: reported(admin, topic, "retention.bytes") == ("0", False), "the change is visible")
    config = broker.stream(topic).send("GET").json()
    assert (config["retention_policy"], config.get("retention_bytes")) == (FOR_EVER, None)
    assert reported(admin, topic, "cleanup.policy") == ("compact", False)
    replace_settings(admin, topic, {"cleanup.policy": "delete", "retention.bytes": "0"})
    assert broker.stream(topic).send("GET").json()["retention_bytes"] == 0


def test_if_not_exists_fails_if_the_topic_gives_less(start_node):
    node = start_node(tier=True)
    cli, topic = Cli(node.target), node.create_topic(2, {"retention.ms": 60_000, "retention.bytes": 5000})
    ensure = ["topic", "create", topic, "--if-not-exists", "--set"]
    for setting, problem in [
        ("retention.ms=61000", "a retention of 1m"),
        ("retention.ms=-1", "instead of infinite"),
        ("cleanup.policy=compact", "instead of infinite"),
        ("retention.bytes=-1", "a smaller size limit"),
        ("millrace.storage.class=standard", "native instead of standard"),
        ("min.compaction.lag.ms=1", "a shorter min.compaction.lag.ms"),
    ]:
        assert problem in cli.error(*ensure, setting)
    cli.run(*ensure, "retention.ms=60000", "--set", "retention.bytes=10", "--set", "segment.ms=1", "--partitions", 9)

    adopting = unique("topic")
    node.basin().create_stream({"retention_policy": HOUR}, f"{adopting}/1")
    node.create_topic(2, name=adopting)
    assert "partition 1 of" in cli.error("topic", "create", adopting, "--if-not-exists", "--set", "retention.ms=-1")


def test_configure_asks_on_a_terminal_before_it_removes_records(node):
    cli, admin, topic = Cli(node.target), node.admin(), node.create_topic(2)

    def prompts(*options):
        status, shown = cli.on_terminal("topic", "configure", topic, *options, typed=b"n\n")
        assert status == (b"The topic has up to 3 records" in shown), shown
        return status == 1

    assert not prompts("--set", "retention.ms=3600000"), "the topic is empty"
    node.produce(topic, [{"key": b"k", "value": b"v"}] * 3, partition=1)
    for setting in ("retention.ms=30", "retention.bytes=0", "cleanup.policy=compact"):
        assert prompts("--set", setting)
    assert reported(admin, topic) == ("3600000", False)
    assert not prompts("--set", "retention.ms=7200000", "--set", "segment.ms=1000")
    assert not prompts("--set", "cleanup.policy=compact", "--yes")
    assert prompts("--reset", "cleanup.policy"), "the retention would come into force"
    cli.run("topic", "configure", topic, "--set", "cleanup.policy=delete")
    assert applied(node, topic, 1) == {"age": 7200}


@pytest.mark.filterwarnings("ignore:alter_configs")
def test_a_topic_with_a_size_limit_of_0_can_be_restored(start_node, tmp_path):
    node = start_node()
    node.create_topic(name="tiny")
    replace_settings(node.admin(), "tiny", {"retention.bytes": "0"})
    back_up(node, tmp_path / "backups")
    restore = ["restore-topic", "tiny", "--to", "copy", "--from", tmp_path / "backups", "--json"]
    succeeded(finish(spawn(*restore, "--endpoint", node.target)))
    assert node.stream("copy", 0).send("GET").json()["retention_bytes"] == 0
