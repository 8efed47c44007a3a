"""Runs the recipes of docs/guides/kafka-permissions.md, and then the application that each is for."""

import os
import re

import pytest

import millrace_process
from apache_kafka import background, compile_java, java, write_properties
from command import run
from kafka_clients import poll
from principals import ROOT, log_in, route_of
from raw_groups import GroupClient
from raw_kafka import record_batch
from raw_routing import Code

GUIDE = millrace_process.ROOT / "docs/guides/kafka-permissions.md"


@pytest.fixture
def root(start_node):
    root = log_in(start_node(root_token=ROOT), "root", ROOT)
    for topic in ("orders", "orders2", "totals"):
        root.create_topic(name=topic)
    return root


@pytest.fixture
def follow(root, tmp_path):
    """A function that runs the commands under a heading, and returns a client with the token that they issue."""
    (tmp_path / "millrace").symlink_to(os.path.abspath(millrace_process.binary()))
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "no_proxy": root.host}
    environment |= {"S2_ACCOUNT_ENDPOINT": root.target, "S2_ACCESS_TOKEN": ROOT}

    def follow(heading):
        section = re.search(rf"^## {heading}\n(.*?)^## ", GUIDE.read_text(), re.M | re.S)[1]
        script = "".join(re.findall(r"^```sh\n(.*?)^```$", section, re.M | re.S))
        output = run("bash", "-eu", "-c", script, cwd=tmp_path, environment=environment)
        return log_in(root, re.search(r"token issue (\S+)", script)[1], re.search(r"^mr_\S+$", output, re.M)[0])

    return follow


def produce(client, topic):
    return route_of(client).connect().produce(topic, record_batch([b"x"])).error_code


def fetch(client, topic):
    return route_of(client).connect().fetch(topic, 0).error_code


def test_the_producer_writes_only_its_topic(follow):
    client = follow("Producer")
    assert client.produce("orders", [b"idempotent"]) == [0]
    producer = client.producer({"transactional.id": "checkout-1"})
    producer.init_transactions(30)
    producer.begin_transaction()
    producer.produce("orders", b"transactional")
    producer.commit_transaction(30)
    assert produce(client, "orders2") == fetch(client, "orders") == Code.TOPIC_AUTHORIZATION_FAILED


@pytest.mark.parametrize("protocol", ["classic", pytest.param("consumer", marks=pytest.mark.full)])
def test_the_consumer_reads_only_its_topic_in_its_group(root, follow, protocol):
    client = follow("Consumer")
    root.produce("orders", [b"x"])
    consumer = client.consumer("billing", {"group.protocol": protocol})
    consumer.subscribe(["orders"])
    consumer.commit(poll(consumer, 1)[0], asynchronous=False)
    consumer.close()
    own, foreign = (GroupClient(root, group, connection=route_of(client)) for group in ("billing", "billing2"))
    assert own.offsets() == {("orders", 0): 1}
    assert [own.delete(), *foreign.commit({("orders", 0): 1})] == [Code.GROUP_AUTHORIZATION_FAILED] * 2
    assert produce(client, "orders") == fetch(client, "orders2") == Code.TOPIC_AUTHORIZATION_FAILED


def test_the_read_only_console_shows_lag_and_changes_nothing(root, follow):
    client = follow("Read-only console")
    root.produce("orders", [b"x"] * 10)
    assert GroupClient(root, "billing", connection=route_of(root)).commit({("orders", 0): 4}) == [Code.NONE]
    console, group = root.basin(token=client.secret), GroupClient(root, "billing", connection=route_of(client))
    assert console.send("GET", "/admin/kafka/groups/billing").json()["lag"] == 6
    for path in ("/basins", "/streams", "/admin/kafka/topics/orders", "/admin/kafka/transactions"):
        assert console.send("GET", path).status == 200
    assert group.listing() is not None and fetch(client, "orders") == Code.NONE

    codes = [*group.commit({("orders", 0): 10}), group.delete_offsets([("orders", 0)]), group.leave(), group.delete()]
    assert codes == [Code.GROUP_AUTHORIZATION_FAILED] * 4
    assert produce(client, "orders") == Code.TOPIC_AUTHORIZATION_FAILED
    denied = console.send("DELETE", "/admin/kafka/groups/billing")
    assert denied.status == 403 and "`delete-group`" in denied.json()["message"]
    assert group.offsets() == {("orders", 0): 4}


@pytest.mark.full
def test_the_streams_application_aggregates_without_a_denial(root, follow, tmp_path):
    client = follow("Kafka Streams application")
    login = f'username="{client.user}" password="{client.secret}";'
    settings = {
        "bootstrap.servers": root.bootstrap,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.jaas.config": f"org.apache.kafka.common.security.plain.PlainLoginModule required {login}",
        "application.id": "order-totals",
        "input.topic": "orders",
        "output.topic": "totals",
        "key.count": 1,
        "statestore.cache.max.bytes": 0,
        "repartition.purge.interval.ms": 100,
        "state.dir": tmp_path / "state",
    }
    root.produce("orders", [b"1", b"2", b"3"])
    config, class_path = write_properties(tmp_path / "streams.properties", settings), compile_java("streams", tmp_path)
    environment = os.environ | {"JDK_JAVA_OPTIONS": f"-Djava.io.tmpdir={tmp_path}"}
    with background(java("StreamsSums", config, class_path=class_path), tmp_path / "streams.log", env=environment):
        consumer = root.consumer(settings={"isolation.level": "read_committed"})
        consumer.subscribe(["totals"])
        assert [each.value() for each in poll(consumer, 3, 180)] == [b"1 1 1", b"2 2 3", b"3 3 6"]
    assert "request denied" not in root.log()
    assert produce(client, "orders") == Code.TOPIC_AUTHORIZATION_FAILED
