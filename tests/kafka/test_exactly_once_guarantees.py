"""Nine guarantees of transactions and consumer groups, which Kafka-compatible servers have often broken.

The quick tier checks them on one node without faults. A deep slice repeats them on three nodes, and kills a node
or cuts its links at the critical step. The simulator has a rule for each: see docs/contributors/verification.md.
"""

import collections
import concurrent.futures
import contextlib
import itertools
import random
import threading

import confluent_kafka
import pytest

from faulty_cluster import FaultyCluster
from harness.kafka.kafka_clients import poll, tracked
from harness.kafka.raw_consumer_members import ConsumerMember, reconcile
from harness.kafka.raw_kafka import record_batch
from harness.kafka.raw_routing import TRANSIENT, Code, code_of
from harness.kafka.raw_transactions import (
    API_VERSIONS,
    READ_UNCOMMITTED,
    PartitionReader,
    TransactionClient,
    stable_offset,
)
from harness.protocols.raw_http import unique
from harness.servers.millrace_process import wait_until

ONLY_COMMITTED = {"isolation.level": "read_committed"}
both_versions = pytest.mark.parametrize("version", [1, 2], ids=["v1", "v2"])


@pytest.fixture(scope="module")
def three_nodes(tmp_path_factory, driver):
    arguments = ["--kafka-consumer-heartbeat-interval", "200ms"]
    with FaultyCluster(tmp_path_factory.mktemp("faulty"), driver, arguments) as cluster:
        yield cluster


@pytest.fixture
def faulty(three_nodes):
    three_nodes.wait_until_healthy()
    return three_nodes.wait_for_brokers()


@pytest.fixture(params=["steady", *(pytest.param(name, marks=pytest.mark.full) for name in ("killed", "cut_off"))])
def fault_name(request):
    return request.param


@pytest.fixture
def server(request, fault_name):
    return request.getfixturevalue("node" if fault_name == "steady" else "faulty")


@pytest.fixture
def fault(server, fault_name):
    """A context manager during which the node at an address has failed. Without faults, it does nothing."""

    def inject(address):
        if fault_name == "steady":
            return contextlib.nullcontext()
        server.wait_until_healthy()
        return getattr(server, fault_name)(address)

    return inject


def committed_values(server, topic, partition=0):
    """Returns what librdkafka reads with `read_committed`, once the partition has no open transaction."""
    reader = PartitionReader(server, topic, partition)
    wait_until(
        lambda: reader.list_offset() == reader.list_offset(isolation=READ_UNCOMMITTED), "no open transaction", 60, 0.01
    )
    return [message.value() for message in server.consume(topic, partition, settings=ONLY_COMMITTED)]


def end_without_waiting(producer, commit):
    """Sends EndTxn and never reads the response, so the producer does not learn the outcome."""
    connection = producer.server.connect(producer.coordinator.locate())
    connection.send("EndTxn", API_VERSIONS[producer.version]["EndTxn"], committed=commit, **producer.identity)


# ---------------------------------------------------------------- 1


def until_definite(call):
    """Repeats a transactional call of librdkafka after retriable errors. Returns False if it requires an abort."""
    for _ in range(10):
        try:
            call(20)
            return True
        except confluent_kafka.KafkaException as exception:
            if exception.args[0].txn_requires_abort():
                return False
            assert exception.args[0].retriable(), exception
    raise AssertionError(f"{call.__name__} never completed")


class TransactionLoad:
    """A librdkafka producer that writes each transaction to every partition, and aborts every third."""

    def __init__(self, server, topic, partitions_count):
        self.name, self.topic, self.partitions_count = unique("producer"), topic, partitions_count
        self.producer = server.producer({"transactional.id": self.name, "linger.ms": 0})
        self.committed, self.is_stopped = [], threading.Event()

    def run(self):
        self.producer.list_topics(self.topic, 30)
        assert until_definite(self.producer.init_transactions)
        for number in itertools.takewhile(lambda _: not self.is_stopped.wait(0.01), itertools.count()):
            value = f"{self.name} {number}".encode()
            self.producer.begin_transaction()
            with contextlib.suppress(confluent_kafka.KafkaException):
                for partition in range(self.partitions_count):
                    self.producer.produce(self.topic, value, partition=partition)
                self.producer.flush(60)
            if number % 3 != 1 and until_definite(self.producer.commit_transaction):
                self.committed.append(value)
            else:
                assert until_definite(self.producer.abort_transaction)


def test_read_committed_sees_all_of_a_committed_transaction_and_nothing_of_an_aborted_one(server, fault):
    topic, seen = server.create_topic(3), collections.defaultdict(list)
    loads = [TransactionLoad(server, topic, 3) for _ in range(2)]
    consumer = server.consumer(settings=ONLY_COMMITTED)
    consumer.assign([confluent_kafka.TopicPartition(topic, index, 0) for index in range(3)])

    def receive(messages):
        for message in messages:
            assert not message.error(), message.error()
            seen[message.partition(), message.value().split()[0].decode()].append(message.value())

    def wait_for_commits():
        goals = [len(load.committed) + 2 for load in loads]

        def is_reached():
            receive(consumer.consume(1000, 0.01))
            assert not [run.result() for run in runs if run.done()]
            return all(len(load.committed) >= goal for load, goal in zip(loads, goals, strict=True))

        wait_until(is_reached, "more commits", 120, 0)

    with concurrent.futures.ThreadPoolExecutor() as pool, contextlib.ExitStack() as running:
        runs = [pool.submit(load.run) for load in loads]
        for load in loads:
            running.callback(load.is_stopped.set)
        wait_for_commits()
        for locate in (lambda: server.coordinator_address(loads[0].name, 1), lambda: server.leader_address(topic)):
            with fault(locate()):
                wait_for_commits()
    assert [run.result() for run in runs] == [None, None]

    expected = {(index, load.name): load.committed for index in range(3) for load in loads}
    receive(poll(consumer, sum(map(len, expected.values())) - sum(map(len, seen.values())), 60))
    assert seen == expected
    assert sorted(committed_values(server, topic)) == sorted(loads[0].committed + loads[1].committed)


# ---------------------------------------------------------------- 2


@both_versions
def test_repeated_commit_succeeds_and_never_gets_a_definite_error(server, fault, version):
    topic, producer = server.create_topic(), TransactionClient(server, version).start()
    producer.write(topic, [b"response lost"])
    failure = fault(producer.coordinator.locate())
    end_without_waiting(producer, True)
    with failure:
        assert [producer.copy().end_txn(True) for _ in range(3)] == [Code.NONE] * 3
    # With version 1, only a new epoch keeps the first request, which may be delayed, from the next transaction.
    producer.commit().start().write(topic, [b"response received"])
    repeat = producer.copy()
    producer.commit()
    with fault(producer.coordinator.locate()):
        assert repeat.end_txn(True) == Code.NONE
        assert repeat.identity == producer.identity
    assert committed_values(server, topic) == [b"response lost", b"response received"]


# ---------------------------------------------------------------- 3


@contextlib.contextmanager
def decided_without_markers(cluster, version, commit, fault):
    """Ends a transaction while its partition's leader is suspended, and applies `fault` to the coordinator.

    Yields the producer and the topic. The coordinator has failed between its decision and the partition's marker.
    """
    for _ in range(50):
        topic, producer = cluster.create_topic(), TransactionClient(cluster, version).start()
        producer.write(topic, [b"decided"])
        producer.write_offsets(topic, {(topic, 0): 1})
        leader, coordinator = cluster.leader_address(topic), producer.coordinator.locate()
        if leader == coordinator:
            continue
        with contextlib.ExitStack() as faults:
            with cluster.suspended(leader):
                producer.succeed(producer.end_txn(commit))
                if is_in_time := producer.describe().transaction_state.startswith("Prepare"):
                    faults.enter_context(fault(coordinator))
            if is_in_time:
                producer.coordinator.close()
                yield producer, topic
                return
        cluster.wait_until_healthy()
    raise AssertionError("the markers were always written before the fault")


@pytest.mark.full
@pytest.mark.parametrize(("fault_name", "version"), [("killed", 1), ("killed", 2), ("cut_off", 2)])
def test_new_coordinator_finishes_a_commit_without_the_producer(faulty, fault_name, version):
    with decided_without_markers(faulty, version, True, getattr(faulty, fault_name)) as (producer, topic):
        assert committed_values(faulty, topic) == [b"decided"]
        wait_until(lambda: stable_offset(faulty, topic, topic) == 1, "the offset is committed", 60)
        assert producer.settled_state() == "CompleteCommit"


# ---------------------------------------------------------------- 4


@both_versions
def test_late_abort_does_not_hit_a_newer_epoch(server, fault, version):
    topic, zombie = server.create_topic(), TransactionClient(server, version).start()
    zombie.write(topic, [b"zombie"])
    producer = TransactionClient(server, version, zombie.transactional_id).start()
    producer.write(topic, [b"successor"])
    with fault(producer.coordinator.locate()):
        assert zombie.end_txn(False) == Code.PRODUCER_FENCED
        assert zombie.write_txn_marker(topic) == Code.INVALID_PRODUCER_EPOCH
        assert zombie.produce(topic, [b"late"]) == Code.INVALID_PRODUCER_EPOCH
        producer.commit()
    assert committed_values(server, topic) == [b"successor"]


def test_timeout_of_an_earlier_epoch_does_not_hit_a_newer_one(server, fault):
    topic, zombie = server.create_topic(), TransactionClient(server, timeout_ms=300).start()
    zombie.succeed(zombie.add_offsets(topic))
    producer = TransactionClient(server, 2, zombie.transactional_id).start()
    producer.write(topic, [b"successor"])
    with fault(producer.coordinator.locate()):
        clock = TransactionClient(server, timeout_ms=400).start()
        clock.succeed(clock.add_offsets(topic))
        wait_until(lambda: clock.settled_state() == "CompleteAbort", "a later timeout", 60)
        producer.commit()
    assert committed_values(server, topic) == [b"successor"]


@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
def test_delayed_end_txn_does_not_end_the_next_transaction(server, fault, commit):
    """Only transaction version 2 can guarantee this, because it gives each transaction its own epoch."""
    topic, producer = server.create_topic(), TransactionClient(server).start()
    producer.write(topic, [b"first"])
    delayed = producer.copy()
    producer.succeed(producer.end_txn(commit)).write(topic, [b"second"])
    with fault(producer.coordinator.locate()):
        assert delayed.end_txn(commit) == Code.PRODUCER_FENCED
        producer.succeed(producer.end_txn(not commit))
    assert committed_values(server, topic) == [b"first" if commit else b"second"]


@pytest.mark.full
@both_versions
def test_markers_of_a_deposed_coordinator_do_not_end_the_next_transaction(faulty, version):
    with decided_without_markers(faulty, version, False, faulty.suspended) as (producer, topic):
        producer.routes.clear()
        assert producer.settled_state() == "CompleteAbort"
        first_offset = producer.write(topic, [b"next"])
        producer.write_offsets(topic, {(topic, 0): 2})
    faulty.wait_until_healthy()
    assert PartitionReader(faulty, topic).list_offset() == first_offset
    producer.commit()
    assert (committed_values(faulty, topic), stable_offset(faulty, topic, topic)) == ([b"next"], 2)


# ---------------------------------------------------------------- 5


@both_versions
def test_sequence_number_that_is_reused_after_an_abort_is_not_a_duplicate(server, fault, version):
    topic, producer = server.create_topic(), TransactionClient(server, version).start()
    aborted_offset = producer.write(topic, [b"aborted"])
    producer.abort()
    if version == 1:
        # A client of this version restarts its sequence numbers with a new epoch.
        producer.start()
    with fault(server.leader_address(topic)):
        assert not producer.sequences
        retry = producer.copy()
        offset = producer.write(topic, [b"committed"])
        assert offset > aborted_offset
        assert retry.write(topic, [b"committed"]) == offset
        producer.commit()
    assert committed_values(server, topic) == [b"committed"]


# ---------------------------------------------------------------- 6


def offsets_at(server, addresses, group, topic):
    """Requests the stable offset from each running node, and returns the offsets that they report."""
    offsets, groups = set(), [{"group_id": group, "topics": [{"name": topic, "partition_indexes": [0]}]}]
    for address in addresses:
        with contextlib.suppress(OSError, EOFError), server.connect(address) as connection:
            response = connection.call("OffsetFetch", 9, groups=groups, require_stable=True)
            if code := code_of(response):
                assert code in TRANSIENT | {Code.UNSTABLE_OFFSET_COMMIT}
            else:
                offsets.add(response.groups[0].topics[0].partitions[0].committed_offset)
    return offsets


@both_versions
def test_offset_fetch_is_not_stale_after_a_commit_with_an_unknown_outcome(server, fault, version):
    topic, group, addresses = server.create_topic(), unique("group"), server.bootstrap.split(",")
    producer = TransactionClient(server, version).start()
    producer.write_offsets(group, {(topic, 0): 1}).commit()
    # The former coordinator of the group knows only the first offset.
    with fault(server.coordinator_address(group)):
        producer.write_offsets(group, {(topic, 0): 2})
        assert offsets_at(server, addresses, group, topic) == set()
        end_without_waiting(producer, True)
        assert offsets_at(server, addresses, group, topic) <= {2}
        producer.succeed(producer.end_txn(True))
        assert wait_until(lambda: offsets_at(server, addresses, group, topic), "a stable offset", 60, 0.01) == {2}
    assert server.committed_offset(group, topic) == 2


# ---------------------------------------------------------------- 7


@pytest.mark.parametrize("end", ["commit", "abort"])
def test_last_stable_offset_advances_without_further_writes(server, fault, end):
    topic, producer = server.create_topic(), TransactionClient(server).start()
    producer.write(topic, [b"transactional"])
    server.produce_batch(topic, record_batch([b"held back"]))
    reader = PartitionReader(server, topic)
    with fault(server.leader_address(topic)), concurrent.futures.ThreadPoolExecutor() as pool:
        assert reader.list_offset() == 0
        long_poll = pool.submit(reader.fetch, max_wait_ms=25_000)
        producer.succeed(producer.end_txn(end == "commit"))
        assert long_poll.result(20).last_stable_offset == 3


def test_last_stable_offset_advances_when_a_producer_disappears(server, fault, fault_name):
    topic, producer = (
        server.create_topic(),
        TransactionClient(server, timeout_ms=250 if fault_name == "steady" else 3000),
    )
    # On a busy machine, the transaction can time out before its record is written.
    wait_until(lambda: producer.start().produce(topic, [b"abandoned"]) == Code.NONE, "an open transaction", 60)
    server.produce_batch(topic, record_batch([b"held back"]))
    with fault(producer.coordinator.locate()):
        assert committed_values(server, topic) == [b"held back"]


# ---------------------------------------------------------------- 8


def test_compaction_keeps_the_committed_value_and_removes_markers(server, fault):
    config = {"cleanup.policy": "compact", "segment.ms": 100, "min.cleanable.dirty.ratio": 0.001}
    topic = server.create_topic(1, config | {"delete.retention.ms": 0})
    reader, producer = PartitionReader(server, topic), TransactionClient(server).start()

    def write(key, value):
        producer.write(topic, [{"key": key, "value": value}])
        return producer

    def wait_for_log(expected):
        def is_compacted():
            entries = [entry for _, entry in reader.log()]
            assert b"committed" in entries
            return entries == expected

        wait_until(is_compacted, f"the log has only {expected}", 90, 0.1)

    write(b"key", b"replaced").commit()
    write(b"key", b"committed").commit()
    write(b"key", b"open")
    wait_for_log([b"committed", b"open"])
    with fault(server.leader_address(topic)):
        producer.abort()
        write(b"key", None).abort()
        write(b"other", b"last").commit()
        wait_for_log([b"committed", b"last"])
    assert committed_values(server, topic) == [b"committed", b"last"]


# ---------------------------------------------------------------- 9


def test_no_partition_belongs_to_two_members(server, fault):
    """Members join, leave, lose responses and delay revocations in a random order."""
    topic, group, generator = server.create_topic(7), unique("group"), random.Random(9)
    members, owners, holdings = [], {}, {}

    def step():
        choice, member = generator.random(), generator.choice(members) if members else None
        if not member or (choice < 0.15 and len(members) < 5):
            members.append(member := ConsumerMember(server, [topic], group).start())
        elif choice < 0.25:
            members.remove(member)
            assert member.leave() in (Code.NONE, Code.UNKNOWN_MEMBER_ID)
            return
        else:
            # A member works on a revoked partition until it reports that it has released it.
            holdings[member] = member.assigned
            if choice < 0.4:
                assert member.copy().acknowledge() == Code.NONE
            full = {"rebalance_timeout_ms": 120_000, "subscribed_topic_names": member.topics}
            assert member.heartbeat(owned=member.assigned, **full) == Code.NONE
        holdings[member] = holdings.get(member, frozenset()) | member.assigned
        held = [partition for each in members for partition in holdings[each]]
        assert len(held) == len(set(held))
        for partition in member.assigned:
            assert owners.setdefault((member.epoch, partition), member.member_id) == member.member_id

    for _ in range(2):
        with fault(server.coordinator_address(group)):
            for _ in range(50):
                step()
    assert len(owners) > 20
    reconcile(members, 7)


@pytest.mark.full
@pytest.mark.parametrize("fault_name", ["killed", "cut_off"])
def test_librdkafka_members_never_own_a_partition_together(server, fault):
    topic, group, consumers, owners, conflicts = server.create_topic(6), unique("group"), [], {}, []

    def on_assign(consumer, partitions):
        conflicts.extend(each for each in partitions if owners.setdefault(each.partition, consumer) is not consumer)

    def on_revoke(_, partitions):
        for each in partitions:
            owners.pop(each.partition, None)

    def join():
        consumer = confluent_kafka.Consumer(server.settings({"group.id": group, "group.protocol": "consumer"}))
        consumers.append(tracked(consumer))
        consumer.subscribe([topic], on_assign=on_assign, on_revoke=on_revoke)

    def is_balanced():
        assert not any(consumer.poll(0.01) for consumer in consumers) and not conflicts
        return all(list(owners.values()).count(each) == 6 // len(consumers) for each in consumers)

    for _ in range(3):
        failure = fault(server.coordinator_address(group))
        join()
        is_balanced()
        with failure:
            wait_until(is_balanced, "a balanced assignment", 120)
    consumers.pop(0).close()
    # A failover can lose the request to leave. The member then stays until its session expires, and each further
    # failover restarts that timer.
    wait_until(is_balanced, "a balanced assignment", 400)
