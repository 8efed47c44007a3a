"""Streams and topics across three restores, each of which skips sequence numbers."""

import base64

import pytest

from harness.commands.backups import SKIPPED, back_up, restore, succeeded
from harness.kafka.kafka_clients import close_clients, poll
from harness.kafka.raw_routing import Code
from harness.kafka.raw_transactions import PartitionReader, TransactionClient
from harness.protocols import raw_http
from harness.protocols.raw_subscription import Subscription, commit, create_consumer, lag
from harness.servers.millrace_process import wait_until
from test_compaction import EAGER, configure, keyed, new_stream, read_all, wait_for_records
from test_kafka_durability import RestoreTrials
from test_kafka_durability import restore as restore_tier

KEY = {"s2-encryption-key": base64.b64encode(bytes(range(32))).decode()}


class Site:
    """One server at a time. Each is restored from a backup of the previous one."""

    def __init__(self, start_node, folder):
        self.start_node, self.folder = start_node, folder
        self.node, self.restores_count = start_node(), 0

    def restore(self, lose=lambda: None):
        """Replaces the server. The writes of `lose` are not in the backup."""
        self.restores_count += 1
        name = f"restored-{self.restores_count}"
        back_up(self.node, self.folder / f"{name}-backups")
        lose()
        close_clients()
        self.node.kill_running()
        succeeded(restore(self.folder / f"{name}-backups", self.folder / name, dense=False))
        self.node = self.start_node(name=name)

    def reopen(self, stream):
        return raw_http.Basin(self.node.target, stream.basin.name).stream(stream.name)


@pytest.fixture
def site(start_node, tmp_path):
    return Site(start_node, tmp_path)


def bodies(response):
    assert response.status == 200, response
    return [record["body"] for record in response.json()["records"]]


def test_an_encrypted_stream_takes_appends_and_shows_its_last_records(site):
    stream = raw_http.Account(site.node.target).create_basin({"stream_cipher": "aes-256-gcm"}).create_stream()
    for number in range(3):
        assert stream.append(str(number), headers=KEY).json()["start"]["seq_num"] == number * (SKIPPED + 1)
        site.restore()
        stream = site.reopen(stream)
        assert bodies(stream.read(KEY, tail_offset=1)) == [str(number)]
    assert stream.append("3", headers=KEY).json()["start"]["seq_num"] > 2**32
    assert bodies(stream.read(KEY, tail_offset=3, count=1)) == ["1"]


def test_a_consumer_counts_only_records_as_lag_and_as_trimmed(site):
    basin = raw_http.Account(site.node.target).create_basin()
    create_consumer(basin)
    stream, idle = basin.create_stream(), basin.create_stream()
    for number in range(3):
        stream.append(str(number))
        site.restore()
        stream = site.reopen(stream)
    basin = stream.basin
    assert site.reopen(idle).tail()["seq_num"] == 3 * SKIPPED
    wait_until(lambda: lag(basin)["records_behind"] == 3, "the lag has the three records")
    assert lag(basin)["streams_behind"] == 1

    assert stream.trim(SKIPPED + 100).status == 200
    with Subscription(basin, consumer="c") as session:
        trimmed = [session.next() for _ in range(2)]
        ranges = [(event["start_seq_num"], event["end_seq_num"]) for event in trimmed]
        assert ranges == [(0, 1), (SKIPPED + 1, SKIPPED + 2)]
        assert session.take(1) == {stream.name: ["2"]}
        assert commit(basin, session.cursors()).status == 200
    assert lag(basin)["records_behind"] <= 1, "at most the trim command remains"
    # Only skipped numbers lie between this start and the trim point.
    assert bodies(stream.read(seq_num=SKIPPED + 2, count=1, fail_on_gap="true")) == ["2"]
    assert stream.read(seq_num=SKIPPED + 1, fail_on_gap="true").code == "records_removed"


def test_retention_removes_the_records_on_both_sides_of_skips(site):
    stream = new_stream(site.node)
    for number in range(3):
        stream.append(str(number))
        site.restore()
        stream = site.reopen(stream)
    stream.append("3")
    assert list(read_all(stream).values()) == ["0", "1", "2", "3"]
    assert stream.send("PATCH", value={"retention_policy": {"age": 1}}).status == 200
    description = lambda: stream.send("GET", "/description").json()
    wait_until(lambda: description()["first_seq_num"] == 3 * SKIPPED + 4, "all records expire", 60)


def test_compaction_keeps_the_last_record_of_each_key(site):
    stream, expected = new_stream(site.node), {}
    for number in range(3):
        first = stream.append_records([keyed("shared", "old"), keyed(str(number), "kept")]).json()["start"]["seq_num"]
        expected[first + 1] = "kept"
        site.restore()
        stream = site.reopen(stream)
        configure(stream, EAGER)
        wait_for_records(stream, expected | {first: "old"})
    expected[stream.append_records([keyed("shared", "new")]).json()["start"]["seq_num"]] = "new"
    wait_for_records(stream, expected)
    for seq_num in (0, 2, SKIPPED + 2):
        assert bodies(stream.read(seq_num=seq_num, count=1, fail_on_gap="true")) == ["kept"]
    assert stream.trim(2).status == 200
    assert stream.read(seq_num=1, fail_on_gap="true").code == "records_removed"


def test_a_kafka_consumer_that_has_read_lost_records_gets_the_new_ones(site):
    topic, values = site.node.create_topic(), []
    wait_until(lambda: site.node.stream(topic).send("GET").status == 200, "the partition has its stream")
    for number in range(3):
        # The first restore finds the partition empty.
        lost_offsets = []
        site.restore(lambda offsets=lost_offsets: offsets.extend(site.node.produce(topic, [b"lost"])))
        reader, position = PartitionReader(site.node, topic), lost_offsets[0] + 1
        end = number + (number + 1) * SKIPPED
        assert (reader.list_offset(-2), reader.list_offset()) == (0, end)
        assert reader.fetch(position).error_code == Code.NONE
        assert site.node.consume(topic, offset=position) == []

        site.node.commit_offset("readers", topic, position)
        values.append(b"%d" % number)
        timestamp = 1_000 * (number + 1)
        assert site.node.produce(topic, [{"value": values[-1], "timestamp": timestamp}]) == [end]
        assert reader.list_offset(timestamp) == end
        consumer = site.node.consumer("readers", {"auto.offset.reset": "error"})
        consumer.subscribe([topic])
        assert poll(consumer, 1)[0].offset() == end
        close_clients()
    assert site.node.values(topic) == values


def test_transactions_that_are_open_at_a_skip_are_aborted(site):
    topic = site.node.create_topic()
    for number in range(3):
        producer = TransactionClient(site.node, timeout_ms=900_000).start()
        producer.write(topic, [b"%d" % number])
        producer.commit()
        producer.write(topic, [b"open"])
        site.restore()
    assert site.node.values(topic) == [b"0", b"1", b"2"]
    log = [entry for _, entry in PartitionReader(site.node, topic).log()]
    assert [following for entry, following in zip(log, log[1:]) if entry == b"open"] == ["abort"] * 3


@pytest.mark.full
def test_restores_from_the_tier_do_not_report_earlier_skips_as_records(start_node, tmp_path):
    node = start_node(tier=True)
    topic, values = node.create_topic(), []
    for number in range(3):
        values.append(b"%d" % number)
        assert node.produce(topic, values[-1:]) == [number * (SKIPPED + 1)]
        RestoreTrials(tmp_path).wait_for(lambda trial: has_values(trial, topic, values))
        close_clients()
        node.kill_running()
        result = restore_tier(tmp_path, f"restored-{number}")
        assert result.returncode == 0 and "every stream reaches at least the tail" in result.stdout, result
        node = start_node(tier=True, name=f"restored-{number}")
        assert bodies(node.stream(topic).read(tail_offset=1)) == [str(number)]


def has_values(server, topic, values):
    has_topic = server.metadata(topic).topics[0].partitions and server.stream(topic).send("GET").status == 200
    return has_topic and server.values(topic) == values
