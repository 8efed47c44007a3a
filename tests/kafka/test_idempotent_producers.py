"""Idempotent producers whose batches are refused, and librdkafka's producers while nodes fail.

After OUT_OF_ORDER_SEQUENCE_NUMBER, librdkafka raises its epoch and resends all unacknowledged batches under new
numbers, which can store them twice (https://github.com/confluentinc/librdkafka/issues/4953). So only a real gap may get
that code.
"""

import collections
import contextlib
import os
import random
import re
import time

import pytest

from applications import WAIT_SECONDS, feeding
from harness.kafka.kafka_clients import close_clients
from harness.kafka.kafka_servers import KafkaCluster
from harness.protocols.raw_http import unique
from harness.servers.millrace_process import wait_until
from test_produce import (
    NOT_LEADER_OR_FOLLOWER,
    OUT_OF_ORDER_SEQUENCE_NUMBER,
    UNKNOWN_TOPIC_OR_PARTITION,
    final_code,
    new_topic,
    numbered,
    producer_id,
    serving_connection,
    stored,
)

NOT_ENOUGH_REPLICAS = 19
KAFKA_STORAGE_ERROR = 56
# The time for which a new leader responds to a gap with a retriable code.
GAP_GRACE_SECONDS = 5
PARTITIONS = 4


def pipeline(connection, topic, producer, sequences):
    """Sends one batch for each sequence number without waiting, and returns the error codes."""
    sent = [connection.send_produce(topic, numbered(producer, sequence)) for sequence in sequences]
    return [connection.receive(each).responses[0].partition_responses[0].error_code for each in sent]


class LoggedProducer:
    """An idempotent librdkafka producer that keeps its debug log of exactly-once events, and its delivery reports."""

    def __init__(self, broker, settings):
        self.name, self.lines, self.errors = unique("producer"), [], []
        self.sent = collections.defaultdict(list)
        defaults = {"debug": "eos,msg", "logger": self, "message.timeout.ms": WAIT_SECONDS * 1000}
        self.producer = broker.producer(defaults | settings)

    def log(self, _level, template, *arguments):
        self.lines.append(template % arguments)

    def send(self, topic, partition):
        values = self.sent[topic, partition]
        values.append(f"{self.name} {len(values)}".encode())
        self.producer.produce(topic, values[-1], partition=partition, on_delivery=lambda e, _: self.errors.append(e))
        self.producer.poll(0)

    def wait_for_progress(self):
        sent_count = sum(map(len, list(self.sent.values())))
        wait_until(lambda: len(self.errors) > sent_count, "a new record is acknowledged", WAIT_SECONDS)

    def check(self, broker):
        """Checks that each record is stored in order, and only once unless the producer has caused a real gap."""
        assert self.producer.flush(WAIT_SECONDS) == 0 and not any(self.errors), set(self.errors)
        assert any("Acquired PID" in line for line in self.lines), "the log is incomplete"
        gaps_count = count_gaps_between_brokers(self.lines)
        for (topic, partition), values in self.sent.items():
            found = [each for each in broker.values(topic, partition) if each.startswith(self.name.encode())]
            assert (list(dict.fromkeys(found)) if gaps_count else found) == values


def count_gaps_between_brokers(lines):
    """Returns how often librdkafka's log shows a real gap. Fails if the producer raised its epoch for another reason.

    If a batch fails on the old leader, librdkafka can send the next one to the new leader before it repeats the first.
    """
    failed_at, count = {}, 0
    for line in lines:
        if failure := re.search(r"(\S+): (\S+ \[\d+\]): MessageSet with .* BaseSeq (\d+)\) encountered error", line):
            failed_at[failure[2], failure[3]] = failure[1]
        elif "ERRSEQ" in line:
            address, partition, skipped = re.search(
                r"(\S+): ProduceRequest for (.+?\]) .* next seq (\d+)", line
            ).groups()
            assert failed_at.get((partition, skipped), address) != address, line
            count += 1
        elif "epoch bump" in line:
            assert "skipped sequence numbers" in line, line
    return count


@pytest.mark.skipif("KAFKA_TARGET" in os.environ, reason="Apache Kafka accepts any first sequence number")
def test_a_batch_repeats_a_retriable_refusal_that_did_not_come_from_its_partition(node):
    topic, connection = unique("topic"), node.connect()
    producer = producer_id(connection)
    assert pipeline(connection, topic, producer, [0]) == [UNKNOWN_TOPIC_OR_PARTITION]
    node.create_topic(name=topic)
    serving_connection(node, topic)
    assert pipeline(connection, topic, producer, [1, 2]) == [UNKNOWN_TOPIC_OR_PARTITION] * 2
    # A producer that has given up its first batch learns of the gap.
    assert pipeline(connection, topic, producer, [1, 2]) == [OUT_OF_ORDER_SEQUENCE_NUMBER] * 2
    assert pipeline(connection, topic, producer, [0, 1, 2]) == [0, 0, 0]


@pytest.mark.full
def test_a_full_log_refuses_all_pipelined_batches_retriably_but_still_reports_a_gap(start_node):
    node = start_node("--shards", "1", "--log-bytes-max", "64MiB")
    topic, connection = new_topic(node)
    producer = producer_id(connection)
    assert pipeline(connection, topic, producer, [0]) == [0]
    filler = node.fill_log()

    assert pipeline(connection, topic, producer, [1, 2, 3]) == [KAFKA_STORAGE_ERROR] * 3
    # The producer may resend its first batch, and add a new one, before it has seen the other refusals.
    assert pipeline(connection, topic, producer, [1, 4]) == [KAFKA_STORAGE_ERROR] * 2
    assert pipeline(connection, topic, producer, [1, 7]) == [KAFKA_STORAGE_ERROR, OUT_OF_ORDER_SEQUENCE_NUMBER]
    assert pipeline(connection, topic, producer, [0]) == [0], "a stored batch is still recognized"

    assert filler.send("DELETE").status == 202
    wait_until(lambda: pipeline(connection, topic, producer, [1, 2, 3]) == [0, 0, 0], "the log has space", 60)
    assert [record.value for record in stored(connection, topic)] == [b"0", b"1", b"2", b"3"]


def test_librdkafka_keeps_its_epoch_while_the_log_is_full(start_node):
    node = start_node("--shards", "1", "--log-bytes-max", "64MiB")
    topic, producer = node.create_topic(), LoggedProducer(node, {"batch.num.messages": 1})
    producer.send(topic, 0)
    assert producer.producer.flush(WAIT_SECONDS) == 0
    filler = node.fill_log()

    for _ in range(5):
        producer.send(topic, 0)

    def refusals_count():
        producer.producer.poll(0)
        return sum("encountered error" in line for line in producer.lines)

    wait_until(lambda: refusals_count() >= 10, "the batches are refused")
    assert filler.send("DELETE").status == 202
    producer.check(node)


@pytest.mark.full
def test_a_new_leader_repeats_the_refusal_that_it_sent_as_a_follower(start_cluster):
    cluster = start_cluster()
    topic, first = new_topic(cluster)
    producer, leader = producer_id(first), cluster.leader(topic)
    assert pipeline(first, topic, producer, [0]) == [0]
    follower = next(node for node in cluster.nodes if node is not leader)
    connection = cluster.connect(follower.bootstrap)
    assert pipeline(connection, topic, producer, [1]) == [NOT_LEADER_OR_FOLLOWER]

    cluster.move_all_leaders_to(follower)
    serving = serving_connection(cluster, topic)
    assert final_code(serving, topic, numbered(producer, 2)) == OUT_OF_ORDER_SEQUENCE_NUMBER
    assert pipeline(connection, topic, producer, [2, 3]) == [NOT_LEADER_OR_FOLLOWER] * 2
    assert pipeline(connection, topic, producer, [1, 2, 3]) == [0, 0, 0]


@pytest.mark.parametrize("storage_class", ["native", pytest.param("standard", marks=pytest.mark.full)])
def test_a_batch_that_overtakes_another_at_a_new_leader_gets_a_retriable_code(start_cluster, storage_class):
    def send(*sequences):
        """Returns the codes from the leader, which may change at any time."""

        def attempt():
            codes = set(pipeline(serving_connection(cluster, topic), topic, producer, sequences))
            return NOT_LEADER_OR_FOLLOWER not in codes and codes

        return wait_until(attempt, "the leader responds")

    cluster = start_cluster("--raft-groups", 2, "--storage-class", storage_class, tier=storage_class != "native")
    topic, connection = new_topic(cluster)
    producer = producer_id(connection)
    assert send(0) == {0}
    wait_until(lambda: send(2) == {OUT_OF_ORDER_SEQUENCE_NUMBER}, "a lasting gap is reported", interval=0.5)

    leader = cluster.leader(topic)
    cluster.move_all_leaders_to(next(node for node in cluster.nodes if node is not leader))
    # The old leader may refuse the missing batch long after the election.
    time.sleep(GAP_GRACE_SECONDS + 1)
    started = time.monotonic()
    codes = send(2, 3)
    assert codes <= {NOT_ENOUGH_REPLICAS, OUT_OF_ORDER_SEQUENCE_NUMBER}
    assert codes == {NOT_ENOUGH_REPLICAS} or time.monotonic() - started > GAP_GRACE_SECONDS
    assert send(1, 2, 3) == {0}


def disturb(cluster, generator, producers):
    """Kills, isolates and suspends one node at a time, for longer than the producers' request timeout."""
    killed, isolated, suspended = generator.choices(cluster.nodes, k=3)
    killed.kill_running()
    time.sleep(2)
    killed.spawn()
    cluster.wait([killed])
    isolated.partition.touch()
    time.sleep(5)
    isolated.partition.unlink()
    cluster.pause(suspended, 5)
    for producer in producers:
        producer.wait_for_progress()


@pytest.mark.full
@pytest.mark.exclusive
@pytest.mark.timeout(1800)
def test_librdkafka_raises_its_epoch_only_for_real_gaps_while_nodes_fail_join_and_are_lost(
    tmp_path, driver, seed, rounds
):
    cluster = KafkaCluster(tmp_path, driver, ["--raft-groups", "6", "--log-bytes-max", "1GiB"], tier=True)
    joining, generator = [cluster.node(number) for number in (4, 5)], random.Random(seed)
    for node in [*cluster.nodes, *joining]:
        node.partition = cluster.fault(node, "peers:cut")
    with cluster, contextlib.ExitStack() as running:
        running.callback(close_clients)
        topics = [cluster.create_topic(PARTITIONS, {"millrace.storage.class": each}) for each in ("native", "standard")]
        timeouts = {"request.timeout.ms": 3000, "socket.timeout.ms": 3000}
        producers = [LoggedProducer(cluster, timeouts | {"linger.ms": linger_ms}) for linger_ms in (0, 5, 50)]

        def write(_):
            for producer in producers:
                for topic in topics:
                    for partition in range(PARTITIONS):
                        producer.send(topic, partition)

        with feeding(write):
            for _ in range(rounds()):
                disturb(cluster, generator, producers)
            cluster.join(*joining)
            for _ in range(rounds()):
                disturb(cluster, generator, producers)
            cluster.wait_until_healthy()
            lost = generator.choice(cluster.nodes[:3])
            lost.kill_running()
            cluster.remove(lost)
            disturb(cluster, generator, producers)

        for producer in producers:
            producer.check(cluster)
