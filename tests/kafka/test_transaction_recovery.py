"""Transactions across a restore, a recovery, the rebuild of a storage class, a node's replacement, and a full log."""

import contextlib
import itertools
import shutil

import pytest

from harness.checks.alert_rules import Prometheus
from harness.commands import backups
from harness.kafka.kafka_servers import KafkaCluster
from harness.kafka.raw_routing import Code
from harness.kafka.raw_transactions import READ_UNCOMMITTED, PartitionReader, TransactionClient, stable_offset
from harness.servers.millrace_process import faults_binary, wait_until
from harness.suite.markers import full_except_first
from test_kafka_durability import CLASSES, STORAGE_CLASS, RestoreTrials, express_buckets, restore

GROUP = "processors"


def write_history(server, topic, version=2):
    """Commits, aborts and opens a transaction, each with a record and an offset. Returns the producer."""
    producer = TransactionClient(server, version, timeout_ms=900_000).start()
    for offset, value, end in [(1, b"committed", producer.commit), (2, b"aborted", producer.abort), (3, b"open", None)]:
        producer.write(topic, [value])
        producer.write_offsets(GROUP, {(topic, 0): offset})
        if end:
            end()
    return producer


def has_topic(server, topic):
    return bool(server.metadata(topic).topics[0].partitions) and server.stream(topic).send("GET").status == 200


def has_history(server, topic):
    if not has_topic(server, topic) or stable_offset(server, GROUP, topic, require_stable=False) != 1:
        return False
    # A catalog can have the tail before the records are uploaded.
    return b"open" in [entry for _, entry in PartitionReader(server, topic).log()]


def moved(producer, server):
    """Returns a producer with the same identity that talks to another server."""
    identity = {"producer_id": producer.producer_id, "epoch": producer.epoch, "sequences": producer.sequences}
    return TransactionClient(server, producer.version, producer.transactional_id).copy(**identity)


def check_open_transaction_is_aborted(server, topic, producer, committed_offset=1):
    reader = PartitionReader(server, topic)
    wait_until(lambda: reader.list_offset() == reader.list_offset(isolation=READ_UNCOMMITTED), "no open transaction")
    wait_until(lambda: stable_offset(server, GROUP, topic) == committed_offset, "no pending offset")
    zombie = moved(producer, server)
    assert zombie.produce(topic, [b"zombie"]) != Code.NONE
    assert zombie.txn_offset_commit(GROUP, {(topic, 0): 9}) != Code.NONE
    assert zombie.end_txn(commit=True) != Code.NONE

    successor = TransactionClient(server, producer.version, producer.transactional_id).start()
    assert successor.producer_id > producer.producer_id
    successor.write(topic, [b"later"])
    successor.write_offsets(GROUP, {(topic, 0): 4}).commit()
    assert server.values(topic) == [b"committed", b"later"]
    assert stable_offset(server, GROUP, topic) == 4


@pytest.mark.parametrize(("servers", "version"), full_except_first([("start_node", 2), ("start_cluster", 1)]))
def test_a_restore_from_a_backup_aborts_open_transactions(request, start_node, tmp_path, servers, version):
    original = request.getfixturevalue(servers)()
    topic = original.create_topic()
    producer = write_history(original, topic, version)
    backups.back_up(original, tmp_path / "backups")

    backups.succeeded(backups.restore(tmp_path / "backups", tmp_path / "restored", dense=False))
    check_open_transaction_is_aborted(start_node(name="restored"), topic, producer)


@pytest.mark.full
@pytest.mark.parametrize(("version", "skipped"), [(2, "0"), (1, "1000")])
def test_a_restore_from_the_tier_aborts_open_transactions(start_node, tmp_path, version, skipped):
    original = start_node(tier=True)
    topic = original.create_topic()
    producer = write_history(original, topic, version)
    RestoreTrials(tmp_path).wait_for(lambda restored: has_history(restored, topic))
    original.kill_running()

    assert (result := restore(tmp_path, "restored", "--skip-seq-nums", skipped)).returncode == 0, result
    check_open_transaction_is_aborted(start_node(tier=True, name="restored"), topic, producer)


@pytest.mark.full
@pytest.mark.parametrize("storage_class", CLASSES)
def test_a_storage_class_aborts_transactions_that_the_restored_coordinators_do_not_know(
    start_node, tmp_path, storage_class
):
    buckets = ["--tier-express", express_buckets(tmp_path)]
    original = start_node(*buckets, tier=True)
    topic = original.create_topic(1, {STORAGE_CLASS: storage_class})
    TransactionClient(original).start()
    # The catalogs are kept as they are before the transactions. Those reach only the journal of the class.
    trials = RestoreTrials(tmp_path, "--from-express", buckets[1])
    later_topic = original.create_topic()
    trials.wait_for(lambda restored: has_topic(restored, later_topic))
    original.kill_running()
    shutil.copytree(tmp_path / "tier/catalog", tmp_path / "old-catalogs")
    producer = write_history(original.start(), topic)
    original.kill_running()
    shutil.rmtree(tmp_path / "tier/catalog")
    shutil.copytree(tmp_path / "old-catalogs", tmp_path / "tier/catalog")

    assert (result := restore(tmp_path, "restored", "--from-express", buckets[1])).returncode == 0, result
    restored = start_node(*buckets, tier=True, name="restored")
    check_open_transaction_is_aborted(restored, topic, producer, committed_offset=-1)
    wait_until(lambda: "aborted a transaction in one partition" in restored.log_end(100_000), "the abort is logged")


@pytest.mark.full
def test_a_producer_continues_after_the_rebuild_of_a_storage_class_has_aborted_its_transaction(start_node, tmp_path):
    node = start_node(tier=True)
    topic = node.create_topic(1, {STORAGE_CLASS: "standard"})
    producer = write_history(node, topic)

    def rebuilds_all_records(tier):
        command = backups.spawn("tier", "rebuild", f"file:{tier}", "--class", "standard", "--accept-data-loss")
        # A catalog can have the tail before the records are uploaded. The line then reports the stream as empty.
        return f"{topic}/0 has next sequence number 5\n" in backups.finish(command).stdout

    def is_uploaded():
        shutil.rmtree(tmp_path / "trial", ignore_errors=True)
        with contextlib.suppress(shutil.Error):
            return rebuilds_all_records(shutil.copytree(tmp_path / "tier", tmp_path / "trial"))

    wait_until(is_uploaded, "the tier has the records", 90, 0.5)
    assert node.terminate() == 0
    assert rebuilds_all_records(tmp_path / "tier")

    node.start()
    assert producer.produce(topic, [b"rest"]) == Code.INVALID_PRODUCER_EPOCH
    producer.abort().write(topic, [b"later"])
    producer.commit()
    assert node.values(topic) == [b"committed", b"later"]


@pytest.fixture
def five_nodes(tmp_path, driver):
    """A cluster whose groups do not move. Group 0 survives the loss of any two nodes."""
    cluster = KafkaCluster(tmp_path, driver, nodes=5, zones=5)
    cluster.groups_count = 6
    try:
        yield cluster.start_with_fixed_placement()
    finally:
        cluster.__exit__()


def choose_loss(cluster):
    """Returns a survivor, two nodes to lose, and the groups that these three share. Other groups keep a quorum."""
    groups = cluster.data_groups()
    shared = lambda *nodes: set.intersection(*(groups[node] for node in nodes))
    trios = (trio for trio in itertools.permutations(cluster.nodes, 3) if shared(*trio))
    survivor, *lost = min(trios, key=lambda trio: len(shared(*trio[1:])))
    return survivor, lost, shared(survivor, *lost), set.union(*groups.values()) - shared(*lost)


def producer_in(cluster, groups, version):
    """Returns a producer whose coordinator is in one of `groups`."""
    while True:
        producer = TransactionClient(cluster, version, timeout_ms=900_000)
        if cluster.group_of(f"kafka-topics/{producer.transactional_id}") in groups:
            return producer.start()


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize("version", [1, 2])
def test_a_recovery_ends_transactions_as_they_were_decided_or_else_aborts_and_lists_them(five_nodes, version):
    cluster = five_nodes
    survivor, lost, rewound, intact = choose_loss(cluster)
    topic = cluster.create_topic(48)
    partition_in = lambda groups: next(n for n in range(48) if cluster.group_of(f"kafka-topics/{topic}/{n}") in groups)
    partitions = [partition_in(rewound), partition_in(intact)]
    committed, aborted, undecided, late = (producer_in(cluster, intact, version) for _ in range(4))
    forgotten = producer_in(cluster, rewound, version)

    def write(producer, value):
        for partition in partitions:
            producer.write(topic, [value], partition)
        return producer

    for producer, value in [(committed, b"committed"), (aborted, b"aborted"), (undecided, b"undecided")]:
        write(producer, value)
    cluster.wait()
    survivor.kill()
    committed.commit()
    aborted.abort()
    write(late, b"late")
    write(forgotten, b"forgotten")
    for node in lost:
        node.kill()
    survivor.spawn()
    report = cluster.manage("recover", "--yes", *(node.peer for node in lost))["aborted_transactions"]
    cluster.forget(*lost)

    fenced = (undecided, late, forgotten)
    assert {part["transactional_id"] for part in report} == {producer.transactional_id for producer in fenced}
    for producer in fenced:
        assert producer.end_txn(commit=True) != Code.NONE
    # The survivor has not seen the end of their previous transactions.
    write(aborted, b"later").commit()
    write(TransactionClient(cluster, version, undecided.transactional_id).start(), b"successor").commit()
    for partition in partitions:
        reader = PartitionReader(cluster, topic, partition)
        wait_until(lambda: reader.list_offset() == reader.list_offset(isolation=READ_UNCOMMITTED), "no transaction")
        assert cluster.values(topic, partition) == [b"committed", b"later", b"successor"]


@pytest.mark.full
@pytest.mark.timeout(600)
def test_a_recovery_repeats_the_changes_to_topics_that_the_survivor_has_missed(five_nodes):
    cluster = five_nodes
    survivor, lost, rewound, _ = choose_loss(cluster)
    altered = cluster.create_topic(48, config={"retention.ms": 3_600_000})
    cluster.wait()
    survivor.kill()
    edit = {"name": "retention.ms", "config_operation": 0, "value": "-1"}
    resource = {"resource_type": 2, "resource_name": altered, "configs": [edit]}
    assert cluster.call("IncrementalAlterConfigs", 1, resources=[resource]).responses[0].error_code == 0
    created = cluster.create_topic(48, config={"retention.ms": -1})
    for node in lost:
        node.kill()
    survivor.spawn()
    cluster.manage("recover", "--yes", *(node.peer for node in lost))
    cluster.forget(*lost)

    for topic in altered, created:
        partition = next(n for n in range(48) if cluster.group_of(f"kafka-topics/{topic}/{n}") in rewound)
        stream = cluster.stream(topic, partition)
        wait_until(lambda: b"infinite" in stream.send("GET").body, f"a partition of {topic} has the new retention")


@pytest.mark.full
def test_a_snapshot_carries_open_and_aborted_transactions(start_cluster):
    cluster = start_cluster()
    topic, other_topic = cluster.create_topic(), cluster.create_topic()
    producer = write_history(cluster, topic)
    other = TransactionClient(cluster, timeout_ms=900_000).start()
    for _ in range(1200):
        other.write(topic, [b"filler"])
        other.write_offsets(GROUP, {(other_topic, 0): 1})
    other.abort()
    cluster.nodes[2].kill()
    successor = cluster.replace(cluster.nodes[2], 6)
    wait_until(lambda: successor.metric("millrace_shard_snapshots_installed_total") > 0, "a snapshot is installed")
    cluster.move_all_leaders_to(successor)

    assert PartitionReader(cluster, topic).list_offset() == 4
    assert stable_offset(cluster, GROUP, topic) == "UNSTABLE_OFFSET_COMMIT"
    producer.commit()
    assert cluster.values(topic) == [b"committed", b"open"]
    assert stable_offset(cluster, GROUP, topic) == 3


@pytest.mark.full
def test_transactions_end_in_a_full_log(start_node):
    node = start_node("--shards", "1", "--log-bytes-max", "64MiB")
    topic = node.create_topic(3)
    committing, aborting, abandoned = [TransactionClient(node).start() for _ in range(3)]
    for partition, producer in enumerate([committing, aborting, abandoned]):
        producer.write(topic, [b"value"], partition)
        producer.write_offsets(GROUP, {(topic, partition): 7})
    node.fill_log()

    committing.commit()
    aborting.abort()
    TransactionClient(node, transactional_id=abandoned.transactional_id).start()
    assert [PartitionReader(node, topic, partition).list_offset() for partition in range(3)] == [2, 2, 2]
    assert [node.values(topic, partition) for partition in range(3)] == [[b"value"], [], []]
    assert [stable_offset(node, GROUP, topic, partition) for partition in range(3)] == [7, -1, -1]
    assert node.metric("millrace_shard_log_full") == 1


@pytest.mark.full
def test_a_transaction_that_is_open_for_half_an_hour_raises_an_alert(start_node):
    node = start_node("--kafka-transaction-timeout-max", "1h")
    TransactionClient(node, timeout_ms=3_600_000).start().write(node.create_topic(), [b"open"])
    prometheus = Prometheus(node)
    node.binary = faults_binary()
    node.environment["MILLRACE_FAULTS"] = "clock:ahead=1800"
    node.restart()
    prometheus.expect("MillraceLastStableOffsetStuck")
