"""Measures the Kafka listener beside Apache Kafka, with records of 1 KiB.

  loads         the Kafka scenarios of `millrace bench`, on one node
  transactions  transactions of one record per second, from one librdkafka producer, on one node
  commit-pause  the longest pause in those commits when the transaction coordinator of three nodes is killed

The single brokers take turns. Apache Kafka runs with `log.flush.interval.messages=1` (synced), and with its default
(unsynced). Millrace always syncs.
"""

import contextlib
import functools
import itertools
import os
import time

import confluent_kafka

from harness.kafka.apache_kafka import PRODUCTION, VERSION, ApacheKafka
from harness.kafka.kafka_clients import Clients
from harness.kafka.kafka_servers import SERVER_DEFAULTS, KafkaCluster, KafkaNode
from harness.servers.millrace_process import free_port, wait_until
from measurements.common import Parser, alternate, bench, median, new_folder, prepare_server, print_table

RECORD_BYTES = 1024
# The label and the unit of each scenario.
SCENARIOS = {
    "kafka-produce-latency": ("One produce at a time, p50", "µs"),
    "kafka-produce": ("Bulk produce to eight partitions", "MiB/s"),
    "kafka-consume": ("Bulk consume of eight partitions", "MiB/s"),
}


def main(arguments):
    settings = Parser("kafka", __doc__, parts=["loads", "transactions", "commit-pause"]).parse(arguments)
    prepare_server()
    print_table(["Workload", "Millrace", "Kafka, synced", "Kafka, unsynced"], rows(settings))
    print(f"Apache Kafka {VERSION}, librdkafka {confluent_kafka.libversion()[0]}.")


def rows(settings):
    if {"loads", "transactions"} & set(settings.only):
        yield from on_one_node(settings)
    if "commit-pause" in settings.only:
        yield commit_pause(settings)


class Kafka(ApacheKafka, Clients):
    def __init__(self, folder, properties=None, **cluster):
        # Deleted topics free their space at once.
        super().__init__(folder, {"log.segment.delete.delay.ms": 0} | (properties or {}), PRODUCTION, **cluster)


def on_one_node(settings):
    with (
        new_folder(settings.dir) as folder,
        KafkaNode(folder, arguments=SERVER_DEFAULTS) as millrace,
        Kafka(folder / "synced", {"log.flush.interval.messages": 1}) as synced,
        Kafka(folder / "unsynced") as unsynced,
    ):

        def medians(measure, unit):
            # The first run warms up the JVM, and lets the log prepare its segments.
            results = alternate(measure, [millrace, synced, unsynced], 1 + settings.repeat)
            return [median(values[1:], unit) for values in results]

        if "loads" in settings.only:
            for scenario, (label, unit) in SCENARIOS.items():
                yield label, *medians(functools.partial(run_scenario, scenario, settings), unit)
        if "transactions" in settings.only:
            rates = medians(functools.partial(commit_rate, settings.scaled(300)), "per s")
            yield "Transactions of one record from one producer", *rates


def run_scenario(scenario, settings, broker):
    # The writeback of unsynced data would otherwise slow down this run.
    os.sync()
    load = ["--kafka-bootstrap", broker.bootstrap, "--catch-up-bytes", f"{settings.scaled(1024)}MiB"]
    return bench(scenario, *load, seconds=settings.scaled(2))[0]["value"]["median"]


class Committer:
    """A transactional producer of a new topic, whose name is also the transactional ID."""

    def __init__(self, clients):
        self.clients = clients
        self.topic = clients.create_topic()
        config = {"bootstrap.servers": clients.bootstrap, "transactional.id": self.topic, "linger.ms": 0}
        self.producer = confluent_kafka.Producer(config | {"log_level": 0})
        self.producer.init_transactions()
        # The first transaction also waits for metadata and connections.
        self.commit()

    def commit(self):
        self.producer.begin_transaction()
        self.producer.produce(self.topic, bytes(RECORD_BYTES))
        self.producer.commit_transaction()

    def commit_times(self, count):
        """Commits that many transactions, and returns the time at which each ended."""
        times = []
        for _ in range(count):
            self.commit()
            times.append(time.monotonic())
        return times

    def coordinator(self, nodes):
        found = self.clients.call("FindCoordinator", 3, key=self.topic, key_type=1)
        return next(node for node in nodes if node.bootstrap == f"{found.host}:{found.port}")


def commit_rate(count, broker):
    times = Committer(broker).commit_times(count + 1)
    return count / (times[-1] - times[0])


def commit_pause(settings):
    def median_pause(clients, nodes, is_ready):
        pauses = []
        for _ in range(settings.repeat):
            wait_until(is_ready, "all three nodes are ready", 120, 0.3)
            pauses.append(longest_pause_seconds(Committer(clients), nodes, settings.scaled(100)))
        return median(pauses, "s")

    with new_folder(settings.dir) as folder:
        with KafkaCluster(folder, arguments=["--raft-groups", settings.groups_count]) as cluster:
            millrace = median_pause(cluster, cluster.nodes, cluster.is_healthy)
        with three_kafka_brokers(folder) as brokers:
            clients = Clients()
            clients.bootstrap = ",".join(broker.bootstrap for broker in brokers)
            kafka = median_pause(clients, brokers, lambda: all(len(each.metadata().brokers) == 3 for each in brokers))
    return "Longest pause in commits when the coordinator of three nodes is killed", millrace, "", kafka


def longest_pause_seconds(committer, nodes, commits_count):
    """Kills the coordinator between two series of commits, and restarts it afterwards."""
    victim = committer.coordinator(nodes)
    last_before = committer.commit_times(commits_count)[-1]
    victim.kill()
    times = [last_before, *committer.commit_times(commits_count)]
    victim.spawn()
    wait_until(victim.is_serving, "the node has restarted", 600, 0.3)
    return max(later - earlier for earlier, later in itertools.pairwise(times))


@contextlib.contextmanager
def three_kafka_brokers(folder):
    voters, properties = [free_port() for _ in range(3)], {"default.replication.factor": 3}
    brokers = [Kafka(folder, properties, node_id=number, voters=voters) for number in (1, 2, 3)]
    with contextlib.ExitStack() as running:
        for broker in brokers:
            broker.cluster_id = brokers[0].cluster_id
            running.push(broker).spawn()
        yield [broker.wait() for broker in brokers]
