"""The differential test: requests in the wrong state get the same responses from Millrace as from Apache Kafka.

Clients choose between retrying, aborting and exiting by the error code. Apache Kafka's responses are recorded in
`wrong_state/apache_kafka.json`. After you add a case, update the record:

    UPDATE_RECORD=1 scripts/test system --checked --full tests/kafka/test_wrong_state.py -k apache_kafka
"""

import enum
import json
import os
import pathlib
import tomllib

import pytest

import wrong_state_groups
import wrong_state_transactions
from harness.kafka.apache_kafka import ApacheKafka
from harness.kafka.kafka_clients import Clients, close_clients
from harness.kafka.kafka_servers import KafkaNode

CASES = wrong_state_transactions.CASES | wrong_state_groups.CASES
RECORD = pathlib.Path(__file__).with_name("wrong_state") / "apache_kafka.json"
DIFFERENCES = tomllib.loads(RECORD.with_name("differences.toml").read_text()).get("difference", [])
# These settings only remove delays.
KAFKA_PROPERTIES = {
    "offsets.topic.num.partitions": 1,
    "transaction.state.log.num.partitions": 1,
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": 100,
    "group.consumer.assignment.interval.ms": 0,
    "group.consumer.assignor.offload.enable": "false",
}


def as_text(response):
    if isinstance(response, list | tuple):
        return f"[{', '.join(map(as_text, response))}]"
    return response.name if isinstance(response, enum.Enum) else str(response)


def responses(broker, name):
    steps = [(request, as_text(response)) for request, response in CASES[name](broker)]
    close_clients()
    assert len(dict(steps)) == len(steps), "two requests of a case have the same name"
    return dict(steps)


def assert_responds_as_recorded(broker, name):
    expected = json.loads(RECORD.read_text())[name]
    for difference in DIFFERENCES:
        if name in difference["cases"]:
            assert all(expected[request] != response for request, response in difference["responses"].items())
            expected |= difference["responses"]
    actual = responses(broker, name)
    assert list(actual) == list(expected), "the record is out of date"
    wrong = [f"{key}: {actual[key]} (expected {expected[key]})" for key in actual if actual[key] != expected[key]]
    assert not wrong, "\n".join(wrong)


@pytest.fixture(scope="module")
def own_node(tmp_path_factory, driver):
    """The cases leave hundreds of open transactions, so they do not use the shared node."""
    with KafkaNode(tmp_path_factory.mktemp("wrong-state"), driver) as server:
        yield server


def as_parameter(name):
    """Each `state_` case has 28 transactions, so CI runs only half of them."""
    return pytest.param(name, marks=[pytest.mark.full] if name.startswith(("state_empty", "state_aborted")) else [])


@pytest.mark.parametrize("name", [as_parameter(name) for name in CASES])
def test_one_node_responds_as_recorded(own_node, name):
    assert_responds_as_recorded(own_node, name)


@pytest.mark.full
def test_three_nodes_respond_as_recorded_in_every_state(start_cluster):
    """Here the verification of a write and the markers cross nodes, and their errors must survive that."""
    cluster = start_cluster()
    for name in CASES:
        if name.startswith(("state_", "fenced_", "unknown_transactional_id")):
            assert_responds_as_recorded(cluster, name)


@pytest.mark.full
def test_apache_kafka_responds_as_recorded(tmp_path):
    with ApacheKafka(tmp_path, KAFKA_PROPERTIES) as kafka:
        broker = Clients()
        broker.bootstrap = kafka.bootstrap
        actual = {name: responses(broker, name) for name in CASES}
    if os.environ.get("UPDATE_RECORD"):
        RECORD.write_text(json.dumps(actual, indent=1) + "\n")
    recorded = json.loads(RECORD.read_text())
    assert actual.keys() == recorded.keys()
    for name in CASES:
        assert actual[name] == recorded[name], name
