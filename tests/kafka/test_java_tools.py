"""Apache Kafka's command line tools."""

import json
import re

import pytest

from harness.kafka.apache_kafka import run_tool
from harness.kafka.kafka_clients import poll
from harness.kafka.raw_transactions import PartitionReader, TransactionClient
from harness.protocols.raw_http import unique

pytestmark = pytest.mark.full


@pytest.fixture
def tool(cluster):
    return lambda name, *arguments, **options: run_tool(
        name, "--bootstrap-server", cluster.bootstrap, *arguments, **options
    )


def test_the_topic_tool_creates_describes_alters_and_deletes(tool):
    topic = unique("topic")
    tool("TopicCommand", "--create", "--topic", topic, "--partitions", 2, "--config", "retention.ms=3600000")
    assert "already exists" in tool("TopicCommand", "--create", "--topic", topic, check=False)
    tool("TopicCommand", "--alter", "--topic", topic, "--partitions", 5)
    description = tool("TopicCommand", "--describe", "--topic", topic)
    assert "PartitionCount: 5" in description and "retention.ms=3600000" in description
    assert re.findall(r"Partition: (\d+)\s+Leader: \d+", description) == list("01234")
    tool("TopicCommand", "--delete", "--topic", topic)
    assert topic not in tool("TopicCommand", "--list").split()


def test_the_config_tool_alters_and_describes(cluster, tool):
    topic = cluster.create_topic(config={"retention.bytes": 1 << 30})
    changes = [
        "--add-config",
        "cleanup.policy=[compact,delete],retention.ms=60000",
        "--delete-config",
        "retention.bytes",
    ]

    def run_config_tool(*arguments):
        return tool("ConfigCommand", *arguments)

    run_config_tool("--alter", "--topic", topic, *changes)
    explicit = re.findall(r"^ +(\S+=\S*) sensitive", run_config_tool("--describe", "--topic", topic), re.M)
    assert sorted(explicit) == ["cleanup.policy=compact,delete", "retention.ms=60000"]
    assert "max.message.bytes=1048588" in run_config_tool("--describe", "--all", "--topic", topic)
    assert "num.partitions=" in run_config_tool("--describe", "--all", "--entity-type", "brokers")


@pytest.mark.guide("guides/troubleshoot.md", "A read_committed consumer stops")
def test_the_transaction_tool_describes_producers_and_aborts(cluster, tool, guide):
    topic, producer = cluster.create_topic(), TransactionClient(cluster, timeout_ms=600_000).start()
    cluster.produce(topic, [b"plain"])
    producer.write(topic, [b"open"])
    # The fixture supplies the first three words: the program and the bootstrap server.
    commands = guide.script().replace("orders", topic).replace("--start-offset 1234", "--start-offset 1")
    describe, abort = (command.split()[3:] for command in commands.splitlines())
    described = tool("TransactionsCommand", *describe)
    assert re.search(rf"^{producer.producer_id}\s+0\s+-1\s+0\s+\d+\s+1\s*$", described, re.M), described
    # The search must not list a transaction that its coordinator knows.
    hanging = tool("TransactionsCommand", "find-hanging", "--topic", topic, "--max-transaction-timeout", 0)
    assert "StartOffset" in hanging and topic not in hanging, hanging
    tool("TransactionsCommand", *abort)
    assert PartitionReader(cluster, topic).log() == [(0, b"plain"), (1, b"open"), (2, "abort")]


def test_the_group_tool_shows_lag_resets_offsets_and_deletes(cluster, tool):
    topic, group = cluster.create_topic(), unique("group")
    cluster.produce(topic, [b"record"] * 10)
    consumer = cluster.consumer(group, {"client.id": "reader", "session.timeout.ms": 45_000})
    consumer.subscribe([topic])
    consumer.commit(poll(consumer, 4)[-1], asynchronous=False)

    def groups(*arguments):
        return tool("consumer.group.ConsumerGroupCommand", *arguments)

    assert re.search(
        rf"{group} +{topic} +0 +4 +10 +6 +reader-\S+ +/127\.\S+ +reader", groups("--describe", "--group", group)
    )
    assert re.search(rf"{group} +Stable", groups("--list", "--state"))
    consumer.close()
    groups("--reset-offsets", "--group", group, "--topic", topic, "--shift-by", 3, "--execute")
    assert re.search(rf"{group} +{topic} +0 +7 +10 +3 ", groups("--describe", "--group", group))
    assert "Successful" in groups("--delete-offsets", "--group", group, "--topic", topic)
    # Apache Kafka can remove a group as soon as it has no offsets.
    cluster.commit_offset(group, topic, 1)
    assert "was successful" in groups("--delete", "--group", group)
    assert group not in groups("--list").split()


def test_the_offset_tools_delete_records_and_show_offsets_and_sizes(cluster, tool, tmp_path):
    topic = cluster.create_topic()
    cluster.produce(topic, [b"x" * 1000] * 10)
    offsets = tmp_path / "offsets.json"
    offsets.write_text(json.dumps({"version": 1, "partitions": [{"topic": topic, "partition": 0, "offset": 4}]}))
    assert "low_watermark: 4" in tool("DeleteRecordsCommand", "--offset-json-file", offsets)
    assert tool("GetOffsetShell", "--topic", topic, "--time", "earliest").split() == [f"{topic}:0:4"]
    assert tool("GetOffsetShell", "--topic", topic).split() == [f"{topic}:0:10"]
    brokers = json.loads(tool("LogDirsCommand", "--describe", "--topic-list", topic).splitlines()[-1])["brokers"]
    sizes = [each["size"] for broker in brokers for folder in broker["logDirs"] for each in folder["partitions"]]
    assert max(sizes) >= 6000


def test_the_version_tool_reaches_every_broker(cluster, tool):
    output = tool("BrokerApiVersionsCommand")
    assert sorted(re.findall(r"^(\S+) \(id: ", output, re.M)) == sorted(cluster.bootstrap.split(","))
    assert re.search(r"Produce\(0\): 0 to \d+ \[usable: \d+\]", output)
