"""A cluster grows and shrinks under `millrace verify` and Kafka clients."""

import contextlib
import time

import pytest
from confluent_kafka import KafkaException, TopicPartition

from applications import PARTITIONS, WAIT_SECONDS, feeding, feeding_topic
from harness.checks.acknowledged_records import Acknowledged
from harness.checks.verify_command import verifying
from harness.kafka.apache_kafka import write_properties
from harness.kafka.kafka_clients import close_clients
from harness.kafka.kafka_servers import KafkaCluster
from harness.servers.millrace_process import wait_until
from test_verifiable_clients import GROUP, History
from test_verifiable_clients import PARTITIONS as JAVA_PARTITIONS

pytestmark = [pytest.mark.full, pytest.mark.exclusive, pytest.mark.timeout(1800)]

ARGUMENTS = ["--raft-groups", "18", "--log-bytes-max", "1GiB"]


class Transactions:
    """Writes each number to all partitions and to a committed offset, in one transaction. It aborts every fifth."""

    def __init__(self, cluster, bootstrap):
        self.cluster, self.topic, self.committed = cluster, cluster.create_topic(PARTITIONS), []
        timeouts = dict.fromkeys(("transaction.timeout.ms", "message.timeout.ms"), WAIT_SECONDS * 1000)
        # After its coordinator has left the metadata, `send_offsets_to_transaction` ignores its timeout, and continues
        # only when some connection opens or closes (issues 5456 and 5511 of librdkafka).
        timeouts["connections.max.idle.ms"] = 10_000
        self.producer = cluster.producer({"bootstrap.servers": bootstrap, "transactional.id": "numbers", **timeouts})
        self.group = cluster.consumer("numbers").consumer_group_metadata()
        retry(self.producer.init_transactions)

    def run_one(self, number):
        self.producer.begin_transaction()
        try:
            for partition in range(PARTITIONS):
                self.producer.produce(self.topic, b"%d" % number, partition=partition)
            retry(self.producer.send_offsets_to_transaction, [TopicPartition(self.topic, 0, number)], self.group)
            if number % 5 != 4:
                retry(self.producer.commit_transaction)
                self.committed.append(number)
                return
            self.producer.flush(WAIT_SECONDS)
        except KafkaException as error:
            if not error.args[0].txn_requires_abort():
                raise
        retry(self.producer.abort_transaction)

    def wait_for_progress(self):
        count = len(self.committed)
        wait_until(lambda: len(self.committed) > count + 1, "a transaction commits", WAIT_SECONDS)

    def check(self):
        expected = [b"%d" % number for number in self.committed]
        for partition in range(PARTITIONS):
            wait_until(lambda: expected[-1] in self.cluster.values(self.topic, partition), "the last commit is visible")
            assert self.cluster.values(self.topic, partition) == expected
        assert self.cluster.committed_offset("numbers", self.topic) == self.committed[-1]


def retry(call, *arguments):
    def succeeds():
        try:
            call(*arguments, 30)
            return True
        except KafkaException as error:
            if not error.args[0].retriable():
                raise
            return False

    wait_until(succeeds, call.__name__, WAIT_SECONDS)


def add_ballast(cluster):
    """Gives most groups so many records that they cannot move at the lowest rate."""
    first = cluster.nodes[0]
    ballast = Acknowledged(first, {f"s{number}": {} for number in range(54)})
    for name in ballast.records:
        ballast.append(first, name, "x" * 500_000)
    return ballast


def node_in_a_move(cluster, role):
    """Returns the destination of a move that is copying records, the leader that sends them, or the controller."""

    def find():
        status = cluster.status()
        for move in status["placement"]["moves"]:
            if move["phase"] == "copying" and move["to"]:
                leaders = {group["group"]: group["leader"] for group in status["groups"]}
                wanted = {"destination": move["to"][0], "leader": leaders[move["group"]], "controller": leaders[0]}[
                    role
                ]
                return next((node["address"] for node in status["nodes"] if node["id"] == wanted), None)
        return None

    address = wait_until(find, "a move is copying records", WAIT_SECONDS, 0.3)
    return next(node for node in cluster.nodes if node.peer == address)


def disturb_moves(cluster, transactions):
    """Kills and isolates the nodes that take part in slow moves, and then lets the moves finish."""
    for role in ("destination", "leader", "controller"):
        killed = node_in_a_move(cluster, role)
        killed.kill_running()
        time.sleep(1)
        killed.spawn()
        cluster.wait([killed])
        isolated = node_in_a_move(cluster, role)
        isolated.partition.touch()
        time.sleep(3)
        isolated.partition.unlink()
        transactions.wait_for_progress()
    cluster.manage("set", "move-rate", "64MiB")


def test_one_node_becomes_three_nine_and_six_despite_kills_and_partitions(tmp_path, driver, seed):
    cluster = KafkaCluster(tmp_path, driver, ARGUMENTS, nodes=1)
    nodes = [*cluster.nodes, *(cluster.node(number) for number in range(2, 10))]
    for node in nodes:
        node.partition = cluster.fault(node, "peers:cut")
    with contextlib.ExitStack() as running:
        running.push(cluster)
        running.callback(close_clients)
        cluster.start_standalone(nodes[0])
        ballast = add_ballast(cluster)
        assert nodes[0].terminate() == 0
        nodes[0].start()
        transactions = Transactions(cluster, ",".join(node.bootstrap for node in nodes))
        target = running.enter_context(cluster.balancer(nodes))

        with verifying(target, seed), feeding(transactions.run_one):
            for joining in (nodes[1:3], nodes[3:]):
                cluster.manage("set", "move-rate", "1KiB")
                cluster.join(*joining)
                disturb_moves(cluster, transactions)
                cluster.wait_until_settled()
            # One node of each zone, including the first server.
            leaving = nodes[::4]
            cluster.manage("set", "move-rate", "1KiB")
            cluster.manage("remove", "--no-wait", *(node.peer for node in leaving))
            disturb_moves(cluster, transactions)
            cluster.forget(*leaving)
            cluster.wait_until_settled()
            transactions.wait_for_progress()

        transactions.check()
        ballast.check(cluster.nodes[-1])
        status = cluster.status()
        assert len(status["nodes"]) == 6 and status["placement"]["zone_violations"] == []


@contextlib.contextmanager
def consuming(cluster, topic):
    """Runs a librdkafka consumer in a group, which must get no error. Yields the list of its values so far."""
    consumer, values = cluster.consumer(settings={"enable.auto.commit": True, "session.timeout.ms": 45_000}), []
    consumer.subscribe([topic])

    def receive(_):
        for message in consumer.consume(1000, 0):
            assert not message.error(), message.error()
            values.append(int(message.value()))

    with feeding(receive):
        yield values


def test_java_and_librdkafka_clients_get_no_error_while_all_nodes_are_exchanged(start_cluster, tmp_path):
    cluster, history = start_cluster(*ARGUMENTS), History()
    initial_members, java_topic, topic = list(cluster.nodes), *map(cluster.create_topic, (JAVA_PARTITIONS, PARTITIONS))
    common = ["--bootstrap-server", cluster.bootstrap, "--topic", java_topic]
    # These are the defaults of the client, which the tool overrides.
    defaults = write_properties(tmp_path / "producer.properties", {"enable.idempotence": "true", "retries": 1 << 30})
    producer = [*common, "--throughput", 300, "--command-config", defaults]
    consumer = [*common, "--group-id", GROUP, "--verbose", "--reset-policy", "earliest"]

    with contextlib.ExitStack() as running:
        running.enter_context(history.watching_offsets(cluster, java_topic))
        running.enter_context(history.recording("VerifiableConsumer", consumer, tmp_path / "consumer.log"))
        consumed = running.enter_context(consuming(cluster, topic))
        with (
            history.recording("VerifiableProducer", producer, tmp_path / "producer.log"),
            feeding_topic(cluster, topic) as numbers,
        ):
            history.wait_for_progress()
            cluster.grow(3)
            cluster.wait_until_settled()
            history.wait_for_progress()
            cluster.remove(*initial_members)
            history.wait_for_progress()
        last = history.acknowledged
        wait_until(lambda: all(history.fetched[at] > last[at] for at in last), "no lag", WAIT_SECONDS)
        wait_until(lambda: len(consumed) >= len(numbers), "librdkafka has consumed all records", WAIT_SECONDS)

    assert sorted(consumed) == numbers
    assert history.events["producer_send_error"] == [] and history.regressions == []
    assert [event for event in history.events["offsets_committed"] if not event["success"]] == []
    sent, received = (
        [each["value"] for each in history.events[name]] for name in ("producer_send_success", "record_data")
    )
    assert len(set(received)) == len(received) and set(sent) <= set(received)
