"""Shared fixtures of the Kafka tests.

`KAFKA_TARGET=HOST:PORT` runs the tests that use `node`, `cluster` or `broker` against a running broker, such as Apache
Kafka. That checks the expectations of a test. Tests that need Millrace itself are then skipped.
"""

import contextlib
import os

import pytest

from harness.kafka.kafka_clients import Clients, close_clients
from harness.kafka.kafka_servers import KafkaCluster, KafkaGateway, KafkaNode
from harness.suite.markers import full_except_first


class ExternalBroker(Clients):
    """A broker that the tests do not control."""

    def __init__(self, bootstrap):
        self.bootstrap = bootstrap

    @property
    def target(self):
        pytest.skip("needs the HTTP API of Millrace")


def shared(server_class, tmp_path_factory, driver, arguments=()):
    if bootstrap := os.environ.get("KAFKA_TARGET"):
        return contextlib.nullcontext(ExternalBroker(bootstrap))
    arguments = [*arguments, "--kafka-consumer-heartbeat-interval", "100ms"]
    return server_class(tmp_path_factory.mktemp("kafka"), driver, arguments)


@pytest.fixture(scope="session")
def node(tmp_path_factory, driver, shared_arguments):
    """A single node that tests share. Use unique names, and do not stop it."""
    with shared(KafkaNode, tmp_path_factory, driver, shared_arguments) as server:
        yield server


@pytest.fixture(scope="session")
def cluster(tmp_path_factory, driver):
    """Three nodes that tests share. Use unique names, and do not stop them."""
    with shared(KafkaCluster, tmp_path_factory, driver) as servers:
        yield servers


@pytest.fixture(scope="session")
def gateway(tmp_path_factory, driver):
    """A shared cluster that clients enter through a node without replicas."""
    with shared(KafkaGateway, tmp_path_factory, driver) as servers:
        yield servers
        assert isinstance(servers, ExternalBroker) or not servers.member(servers.gateway)["replicas"]


@pytest.fixture(params=full_except_first(["node", "cluster", "gateway"]))
def broker(request):
    """The shared node, and in a deep slice also the two shared clusters."""
    return request.getfixturevalue(request.param)


def starter(server_class, tmp_path, driver):
    if os.environ.get("KAFKA_TARGET"):
        pytest.skip("starts its own Millrace")
    with contextlib.ExitStack() as servers:
        yield lambda *arguments, **options: servers.enter_context(server_class(tmp_path, driver, arguments, **options))
        # A consumer that closes after its broker has stopped waits for a timeout.
        close_clients()


@pytest.fixture
def start_node(tmp_path, driver):
    """A function that starts a node for this test: `start_node("--tier-flush", "1s", tier=True)`."""
    yield from starter(KafkaNode, tmp_path, driver)


@pytest.fixture
def start_cluster(tmp_path, driver):
    """Like `start_node`, for three nodes."""
    yield from starter(KafkaCluster, tmp_path, driver)


@pytest.fixture(autouse=True)
def closed_clients():
    yield
    close_clients()
