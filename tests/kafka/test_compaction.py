"""Key compaction of S2 streams and topics, seen through both protocols."""

import asyncio
import os
import random
import re
import subprocess
import time

import pytest
from s2_sdk import S2, Endpoints, SeqNum

from harness.kafka.kafka_clients import poll
from harness.protocols import raw_http
from harness.protocols.raw_subscription import Subscription, create_consumer, lag
from harness.servers.millrace_process import binary, wait_until

EAGER = {"min_dirty_ratio": 0, "min_dirty_bytes": 0}
INFINITE = {"retention_policy": {"infinite": {}}}
EAGER_TOPIC = {"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0.001"}
WRITTEN = "millrace_shard_compaction_written_bytes_total"
PASSES = "millrace_shard_compaction_passes_total"


def keyed(key, body="", header="key"):
    return {"headers": [[header, key]], "body": body}


def tombstone(key, header="key"):
    return {"headers": [[header, key], ["millrace.tombstone", ""]]}


def append(stream, records):
    response = stream.append_records(records)
    assert response.status == 200, response
    return response.json()["start"]["seq_num"]


def configure(stream, compaction):
    response = stream.send("PATCH", value={"compaction": compaction})
    assert response.status == 200, response
    return response.json()


def read_all(stream):
    """Returns the body of each record, by sequence number."""
    bodies, next_seq_num, tail = {}, 0, stream.tail()["seq_num"]
    while next_seq_num < tail and (records := stream.read(seq_num=next_seq_num).json()["records"]):
        bodies |= {record["seq_num"]: record.get("body", "") for record in records}
        next_seq_num = records[-1]["seq_num"] + 1
    return bodies


def wait_for_records(stream, expected, seconds=30):
    wait_until(lambda: read_all(stream) == expected, f"only {len(expected)} records remain", seconds, 0.2)


def write_keys(stream, last, batches_count, keys_count, records_count=100, body_bytes=100):
    """Appends records with random keys, and updates `last`, which maps a key to its last number and body."""
    for _ in range(batches_count):
        pairs = [(str(random.randrange(keys_count)), os.urandom(body_bytes // 2).hex()) for _ in range(records_count)]
        first = append(stream, [keyed(key, body) for key, body in pairs])
        last |= {key: (seq_num, body) for seq_num, (key, body) in enumerate(pairs, first)}
    return dict(last.values())


def new_stream(server, compaction=None):
    return raw_http.Account(server.target).create_basin().create_stream(INFINITE | {"compaction": compaction})


def folder_bytes(folder):
    total = 0
    for path in folder.rglob("*.chunk"):
        try:
            total += path.stat().st_size
        except FileNotFoundError:
            pass
    return total


def test_the_setting_is_invisible_until_set_and_is_refused_for_encrypted_streams(node):
    stream = new_stream(node)
    assert "compaction" not in stream.send("GET").json()
    assert configure(stream, {"key_header": "id"})["compaction"] == {
        "key_header": "id",
        "min_lag_ms": 0,
        "max_lag_ms": None,
        "tombstone_retention_ms": 86_400_000,
        "min_dirty_ratio": 0.5,
        "min_dirty_bytes": 16 << 20,
        "min_dirty_age_ms": 600_000,
    }
    assert stream.send("PATCH", value={"compaction": {"min_dirty_ratio": 2}}).status == 422
    assert "compaction" not in configure(stream, None)

    encrypted = raw_http.Account(node.target).create_basin({"stream_cipher": "aegis-256"}).create_stream()
    refused = encrypted.send("PATCH", value={"compaction": {}})
    assert refused.status == 422 and "encrypted" in refused.json()["message"]


def test_a_named_consumer_misses_no_compacted_record(broker):
    stream = new_stream(broker, EAGER)
    create_consumer(stream.basin)
    append(stream, [keyed("k", body) for body in ("first", "second", "last")])
    wait_for_records(stream, {2: "last"})
    with Subscription(stream.basin, consumer="c") as session:
        event = session.next()
    assert (event["event"], [record["seq_num"] for record in event["records"]]) == ("batch", [2])
    assert lag(stream.basin)["trimmed_records"] == 0


def test_s2_clients_read_across_gaps(broker):
    stream = new_stream(broker)
    append(stream, [keyed(str(n % 3), str(n), "id") for n in range(1000)])
    append(stream, [{"body": "no key"}, tombstone("0", "id"), keyed("3", "", "id"), tombstone("4", "id")])
    configure(stream, EAGER | {"key_header": "id", "tombstone_retention_ms": 0})
    expected = {997: "997", 998: "998", 1000: "no key", 1002: "", 1003: ""}
    wait_for_records(stream, expected)
    assert [listed["name"] for listed in stream.basin.send("GET", "/streams").json()["streams"]] == [stream.name]

    configure(stream, None)
    assert append(stream, [keyed("1", "own", "id")]) == 1004
    expected[1004] = "own"
    assert [record["seq_num"] for record in stream.read(seq_num=5, count=6).json()["records"]] == list(expected)

    async def read_session():
        async with S2("ignored", endpoints=Endpoints(account=broker.target, basin=broker.target)) as client:
            session = client.basin(stream.basin.name).stream(stream.name).read_session(start=SeqNum(0), wait=0)
            return {record.seq_num: record.body.decode() async for batch in session for record in batch.records}

    assert asyncio.run(read_session()) == expected


@pytest.mark.parametrize("codec", ["none", pytest.param("zstd", marks=pytest.mark.full)])
@pytest.mark.ci
def test_kafka_consumers_see_the_last_values_at_their_offsets(broker, codec):
    topic = broker.create_topic(config=EAGER_TOPIC)
    records = [{"key": b"%d" % (n % 10), "value": b"%d" % n, "headers": [("n", b"%d" % n)]} for n in range(1000)]
    broker.produce(topic, [*records, {"key": b"0", "value": None}], settings={"compression.type": codec})
    append(broker.stream(topic), [keyed("1", "from S2")])
    expected = [(n, b"%d" % (n % 10), b"%d" % n) for n in range(992, 1000)]
    expected += [(1000, b"0", None), (1001, b"1", b"from S2")]

    def consumed(**options):
        return [(message.offset(), message.key(), message.value()) for message in broker.consume(topic, **options)]

    wait_until(lambda: consumed() == expected, "the topic is compacted", 30, 0.3)
    assert consumed(offset=500) == expected
    assert broker.consume(topic)[0].headers() == [("n", b"992")]
    assert broker.connect_to_leader(topic).list_offset(topic, -2).offset == 0
    assert broker.kcat("-C", "-t", topic, "-e", "-q", "-f", "%o ").stdout.split() == [b"%d" % e[0] for e in expected]
    assert broker.stream(topic).read(seq_num=0).json()["records"][0]["headers"][0] == ["key", "2"]


def test_an_expired_tombstone_stays_until_a_later_record_exists(broker):
    topic = broker.create_topic(config=EAGER_TOPIC | {"delete.retention.ms": "0"})
    broker.produce(topic, [{"key": b"a", "value": b"1"}, {"key": b"b", "value": None}, {"key": b"c", "value": None}])
    wait_until(lambda: broker.values(topic) == [b"1", None], "only the first tombstone is removed", 30, 0.3)

    consumer = broker.consumer(raw_http.unique("group"))
    consumer.subscribe([topic])
    assert [message.offset() for message in poll(consumer, 2)] == [0, 2]
    broker.produce(topic, [{"key": b"d", "value": b"3"}])
    assert poll(consumer, 1)[0].offset() == 3
    wait_until(lambda: broker.values(topic) == [b"1", b"3"], "the last tombstone is removed", 30, 0.3)


def test_a_topic_has_the_active_segment_of_kafka_by_default(node):
    topic = node.create_topic(config={"cleanup.policy": "compact"})
    compaction = node.stream(topic).send("GET").json()["compaction"]
    assert (compaction["min_dirty_bytes"], compaction["min_dirty_age_ms"]) == (1 << 30, 604_800_000)


@pytest.mark.full
def test_a_small_log_takes_many_times_its_size(start_node):
    node = start_node("--shards", "1", "--log-bytes-max", "256MiB")
    stream, last = new_stream(node, {}), {}
    for _ in range(60):
        expected = write_keys(stream, last, 10, keys_count=20, records_count=10, body_bytes=100_000)
        time.sleep(0.3)
    configure(stream, EAGER)
    wait_for_records(stream, expected)


@pytest.mark.full
def test_more_keys_than_fit_in_memory_take_one_pass(start_node):
    node = start_node("--compaction-map-bytes-max", "24KiB")
    assert re.search(r"key compaction: up to 161 MiB", node.log_path.read_text())
    stream = new_stream(node)
    expected = write_keys(stream, {}, 5, keys_count=2000, records_count=1000)
    configure(stream, EAGER)
    wait_for_records(stream, expected)
    wait_until(lambda: node.metric(PASSES) == 1, "one pass is counted")


@pytest.mark.full
def test_a_kill_during_a_pass_loses_nothing(start_node):
    node = start_node()
    stream, last, interrupted_count = new_stream(node), {}, 0
    for _ in range(4):
        configure(stream, None)
        expected = write_keys(stream, last, 40, keys_count=4000, body_bytes=10_000)
        written, passes = node.metric(WRITTEN), node.metric(PASSES)
        configure(stream, EAGER)
        wait_until(lambda: node.metric(WRITTEN) > written, "a pass writes", 60, 0.002)
        interrupted_count += node.metric(PASSES) == passes
        node.restart()
        assert expected.items() <= read_all(stream).items()
    assert interrupted_count > 0
    wait_for_records(stream, expected, 60)
    # Each part of the 40 MB has at least 4 MiB, except the last.
    wait_until(lambda: node.metric("millrace_shard_streams") <= 1 + 10, "only the stream and its parts remain")


@pytest.mark.full
def test_the_tier_shrinks_and_a_restore_has_the_compacted_records(start_node, tmp_path):
    node = start_node(tier=True)
    stream, last = new_stream(node), {}
    expected = write_keys(stream, last, 30, keys_count=50, body_bytes=5_000)
    wait_until(lambda: folder_bytes(tmp_path / "tier") > 7 << 20, "the records are uploaded")
    configure(stream, EAGER)
    wait_for_records(stream, expected)
    wait_until(lambda: folder_bytes(tmp_path / "tier") < 1 << 20, "the replaced chunks are deleted", 100, 0.5)
    node.kill()

    command = [
        "restore",
        "--from",
        f"file:{tmp_path}/tier",
        "--data",
        tmp_path / "restored",
        "--force",
        "--shards",
        "2",
    ]
    subprocess.run([binary(), *command], check=True, timeout=60)
    restored = raw_http.Basin(start_node(tier=True, name="restored").target, stream.basin.name).stream(stream.name)
    assert read_all(restored) == expected
    wait_for_records(restored, write_keys(restored, last, 1, keys_count=50, records_count=20))


@pytest.mark.full
def test_a_class_shard_compacts_its_streams(start_node):
    node = start_node(tier=True)
    config = INFINITE | {"storage_class": "standard", "compaction": EAGER}
    stream = raw_http.Account(node.target).create_basin().create_stream(config)
    expected = write_keys(stream, {}, 5, keys_count=20)
    wait_for_records(stream, expected)
    node.restart()
    wait_until(lambda: stream.send("GET", "/records/tail").status == 200, "the class shard is open")
    assert read_all(stream) == expected


@pytest.mark.full
def test_a_new_node_gets_the_base_in_a_snapshot_and_continues_to_compact(start_cluster):
    cluster = start_cluster()
    stream, last = new_stream(cluster, EAGER), {}
    expected = write_keys(stream, last, 1500, keys_count=300, records_count=2)
    wait_for_records(stream, expected)

    lost = cluster.nodes[2]
    lost.kill()
    successor = cluster.replace(lost, 6)
    wait_until(lambda: successor.metric("millrace_shard_snapshots_installed_total") > 0, "a snapshot is installed")
    cluster.move_all_leaders_to(successor)
    stream = raw_http.Basin(successor.target, stream.basin.name).stream(stream.name)
    assert read_all(stream) == expected
    wait_for_records(stream, write_keys(stream, last, 1, keys_count=300))
    wait_until(lambda: successor.metric(PASSES) > 0, "a pass on the new node is counted")
