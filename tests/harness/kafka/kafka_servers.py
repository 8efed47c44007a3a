"""Millrace nodes and clusters with the Kafka listener. Each also has the client helpers of `Clients`."""

import pathlib
import socket

from harness.kafka.kafka_clients import Clients
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import START_SECONDS_MAX, Millrace, free_port, wait_until

DEFAULTS = {"--shards": "2", "--workers": "2", "--segment-bytes": "16MiB", "--kafka-initial-rebalance-delay": "0s"}
CLUSTER_DEFAULTS = DEFAULTS | {"--shards": "1", "--workers": "1"}
# Arguments with which benchmarks restore the server's own defaults.
SERVER_DEFAULTS = ["--shards", "auto", "--raft-groups", "auto", "--workers", "auto", "--segment-bytes", "128MiB"]


def with_defaults(arguments, defaults, folder, tier):
    """Returns `arguments` and each default that they do not set. With `tier`, the tier is a directory in `folder`."""
    if tier:
        defaults = defaults | {"--tier": f"file:{folder / 'tier'}", "--tier-flush": "1s"}
    missing = [word for flag, value in defaults.items() if flag not in arguments for word in (flag, value)]
    return [*missing, *map(str, arguments)]


class KafkaNode(Millrace, Clients):
    """One node with its data in `folder/name`. Its ports stay the same across restarts."""

    def __init__(self, folder, driver="auto", arguments=(), tier=False, root_token=None, name="data", host="127.0.0.1"):
        folder = pathlib.Path(folder)
        self.kafka_port = free_port()
        self.bootstrap = f"{host}:{self.kafka_port}"
        defaults = DEFAULTS | {"--kafka-listen": self.bootstrap}
        super().__init__(folder / name, driver, with_defaults(arguments, defaults, folder, tier))
        self.host, self.port = host, free_port()
        self.root_token = root_token
        if root_token:
            self.environment["MILLRACE_ROOT_TOKEN"] = root_token

    def start(self):
        """Starts the node and waits until it serves Kafka clients."""
        self.spawn()
        try:
            wait_until(self.is_serving, "the node serves Kafka clients", START_SECONDS_MAX, 0.02)
        except AssertionError as error:
            self.kill()
            raise RuntimeError(f"{error}:\n{self.log_end()}") from None
        return self

    def restart(self):
        """Kills the node with SIGKILL and starts it again."""
        self.kill_running()
        return self.start()

    def fill_log(self):
        """Fills the log of a node with one shard. Returns the stream that has to be deleted to free it."""
        filler = self.basin().create_stream()
        for size in (200_000, 1_000):
            assert any(filler.append("x" * size).status == 502 for _ in range(2000))
        wait_until(lambda: self.metric("millrace_shard_log_full") == 1, "the log is full")
        return filler

    def is_serving(self, broker_count=1):
        """Returns whether Metadata lists that many brokers. With TLS or tokens, it only checks the ports."""
        assert self.alive(), f"exited with status {self.process.returncode}"
        try:
            has_tls = any(word.startswith("--tls") for word in self.arguments)
            if has_tls or self.root_token or any(word.startswith("--auth") for word in self.arguments):
                socket.create_connection((self.host, self.kafka_port)).close()
                return has_tls or self.healthy()
            return len(self.metadata().brokers) >= broker_count
        except OSError, EOFError:
            return False


class KafkaCluster(Cluster, Clients):
    """Three nodes, each in its own zone. Further nodes take turns in those zones."""

    def __init__(self, folder, driver="auto", arguments=(), tier=False, root_token=None, nodes=3, zones=3):
        self.root_token = root_token
        arguments = with_defaults(arguments, CLUSTER_DEFAULTS, pathlib.Path(folder), tier)
        super().__init__(folder, driver, arguments, nodes, zones=zones)

    def new_server(self, name, host, arguments):
        return KafkaNode(self.folder, self.driver, arguments, False, self.root_token, name, host)

    @property
    def bootstrap(self):
        return ",".join(node.bootstrap for node in self.nodes)

    @property
    def target(self):
        """The HTTP address of a running node."""
        return next(node.target for node in self.nodes if node.alive())

    def start(self):
        super().start()
        return self.wait_for_brokers()

    def wait_for_brokers(self):
        for node in self.nodes:
            wait_until(lambda: node.is_serving(len(self.nodes)), f"{node.bootstrap} lists every broker", 60)
        return self

    def leader(self, topic, partition=0):
        """Returns the node that leads a partition."""
        return self.node_at(self.leader_address(topic, partition))

    def coordinator(self, group):
        """Returns the node that coordinates a consumer group."""
        return self.node_at(self.coordinator_address(group))

    def node_at(self, address):
        return next(node for node in self.nodes if node.bootstrap == address)


class KafkaGateway(KafkaCluster):
    """A cluster that clients enter through a fourth node, which has no replica of any data."""

    def start(self):
        super().start()
        self.gateway = self.add_node_without_replicas()
        return self.wait_for_brokers()

    @property
    def bootstrap(self):
        return self.gateway.bootstrap

    @property
    def target(self):
        return self.gateway.target
