"""A node repairs a corrupt log from the other replicas."""

import concurrent.futures
import json
import os
import random
import subprocess

import pytest

from harness.checks.alert_rules import Prometheus
from harness.commands import backups, guides
from harness.protocols import raw_http
from harness.protocols.raw_subscription import Subscription, create_consumer, lag
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_process import Millrace, binary, wait_until
from test_cluster import Writer, wait_until_healthy

# A small cache, so that old records are read from disk.
ARGUMENTS = [
    "--shards",
    "1",
    "--workers",
    "1",
    "--segment-bytes",
    "16MiB",
    "--log-bytes-max",
    "1GiB",
    "--cache-bytes-max",
    "16MiB",
]
MIB = 1 << 20


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS) as cluster:
        yield cluster


def segments(node):
    return sorted(node.data.glob("**/*.seg"))


def flip_bits(path, offsets):
    """Flips one bit at each offset of a file, which a running server may have open."""
    with open(path, "r+b") as file:
        for offset in offsets:
            file.seek(offset)
            byte = file.read(1)[0]
            file.seek(offset)
            file.write(bytes([byte ^ 1]))
        os.fsync(file.fileno())


def corrupt(node, *texts):
    """Flips a bit in the first copy of each text in the node's log."""
    contents = {path: path.read_bytes() for path in segments(node)}
    for text in texts:
        found = ((path, content.find(text.encode())) for path, content in contents.items())
        path, offset = next((path, offset) for path, offset in found if offset >= 0)
        flip_bits(path, [offset])


def wait_for_replicas(cluster):
    wait_until(lambda: all(cluster.passes(node, "/caughtupz") for node in cluster.nodes), "the nodes catch up", 120)


def corruption_conditions(cluster):
    return [each["message"] for each in cluster.status()["conditions"] if "corrupt" in each["message"]]


def test_node_with_a_corrupt_log_starts_and_recovers_from_its_peers(cluster):
    basin = raw_http.Basin(cluster.nodes[0].target, "some-basin")
    basin.create_basin(name=basin.name)
    corrupted = cluster.nodes[2]
    with Writer(basin) as writer:
        for attempt in range(3):
            marker = f"to be corrupted {attempt}".encode()
            assert basin.stream("s0").append(marker.decode()).status == 200
            count = writer.count
            wait_until(lambda count=count: writer.count > count + 50, seconds=60)
            corrupted.kill()
            corrupt(corrupted, marker.decode())
            corrupted.spawn()
            wait_until_healthy(cluster)
            assert corrupted.log().count("log is partly corrupt") == attempt + 1
            assert "--accept-data-loss" not in corrupted.log()
    # Stop each intact node in turn. The repaired node must hold every acknowledged record.
    for node in cluster.nodes[:2]:
        node.kill()
        cluster.wait([other for other in cluster.nodes if other is not node])
        writer.verify(corrupted)
        node.spawn()
        wait_until_healthy(cluster)


@pytest.mark.full
def test_corrupt_old_records_are_read_from_another_replica(cluster):
    basin = raw_http.Basin(cluster.nodes[0].target, "some-basin")
    basin.create_basin(name=basin.name)
    stream = basin.create_stream(name="s")
    bodies = [f"{number:06}" * 150_000 for number in range(64)]
    for body in bodies:
        assert stream.append(body).status == 200
    node = cluster.nodes[0]
    cluster.move_all_leaders_to(node)
    for path in segments(node)[:3]:
        flip_bits(path, range(5000, 15 * MIB, 400_000))

    def read(at):
        response = basin.stream("s").read(seq_num=at, count=1)
        assert response.status == 200, response
        return response.json()["records"][0]["body"]

    def read_all(_=None):
        assert [at for at, body in enumerate(bodies) if read(at) != body] == []

    with concurrent.futures.ThreadPoolExecutor(4) as readers:
        list(readers.map(read_all, range(4)))
    peer_served = sum(each.metric("millrace_shard_peer_served_reads_total") for each in cluster.nodes)
    print("reads served by another replica:", peer_served)
    assert peer_served > 0
    # Read repair rewrites the corrupt records.
    wait_until(
        lambda: sum(each.metric("millrace_shard_repaired_rows_total") for each in cluster.nodes) > 30, seconds=60
    )
    read_all()


def test_corrupt_records_are_named_until_they_are_repaired_or_trimmed(cluster, tmp_path):
    leader = cluster.nodes[0]
    basin = RetryingBasin.create(leader.target)
    repaired, lost, filler = (basin.create_stream(name=name) for name in ("repaired", "lost", "filler"))
    cluster.move_all_leaders_to(leader)

    def append_and_corrupt(stream, body, nodes):
        assert stream.append(body).status == 200
        # These records displace it from the cache.
        assert all(filler.append("x" * 900_000).status == 200 for _ in range(24))
        wait_until(lambda: cluster.passes(leader, "/caughtupz"), "all nodes have the records", 120)
        for node in nodes:
            corrupt(node, body)

    append_and_corrupt(repaired, "one copy is corrupt", [leader])
    backup = [binary(), "backup", "--endpoint", leader.target, "--to", tmp_path / "backups"]
    assert (result := subprocess.run(backup, capture_output=True, text=True, check=False)).returncode == 0, result
    wait_until(lambda: "repaired corrupt records" in leader.log(), "the repair", 120)

    append_and_corrupt(lost, "all copies are corrupt", cluster.nodes)
    assert raw_http.Basin(leader.target, basin.name).stream("lost").read(seq_num=0).code == "storage"
    conditions = lambda: corruption_conditions(cluster)
    wait_until(lambda: len(conditions()) == 3, "every node names the records", 120)
    assert all(f"stream `lost` in basin `{basin.name}`" in each for each in conditions())
    assert b"lost" not in raw_http.request(leader.target, "GET", "/readyz").body
    assert lost.trim(1).status == 200
    wait_until(lambda: not conditions(), "the conditions end", 60)


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize("has_tier", [False, True])
def test_one_pass_repairs_a_hundred_records_that_no_client_reads(tmp_path, driver, has_tier):
    # The newest records are repaired only after their upload, and `scrub --wait` ends after 45 s without a repair.
    tier = ["--tier", f"file:{tmp_path / 'tier'}", "--tier-flush", "20s"] if has_tier else []
    with Cluster(tmp_path, driver, [*ARGUMENTS, *tier]) as cluster:
        basin = RetryingBasin.create(cluster.nodes[0].target)
        streams = [basin.create_stream(name=f"s{number}") for number in range(10)]
        labels = [f"record {number:04} " for number in range(400)]
        for number, label in enumerate(labels):
            assert streams[number % 10].append(label + "x" * 150_000).status == 200
        wait_for_replicas(cluster)
        chosen = random.Random(1).sample(labels, 100)
        for number, node in enumerate(cluster.nodes):
            corrupt(node, *chosen[number::3])

        assert [node["unrepaired_count"] for node in cluster.manage("scrub", "--wait")] == [0, 0, 0]
        found = [node.log().count("found corrupt records") for node in cluster.nodes]
        print("ranges found:", found, "repaired:", [node.log().count("repaired corrupt") for node in cluster.nodes])
        corrupt_reads = lambda: [node.metric("millrace_shard_corrupt_reads_total") for node in cluster.nodes]
        before = corrupt_reads()
        # With a tier, one eviction repairs all records of its segment.
        assert min(before) >= (1 if has_tier else 33), before
        cluster.manage("scrub", "--wait")
        # Each node serves all records without another replica.
        for node in cluster.nodes:
            for number, stream in enumerate(streams):
                cluster.move_leader(f"{basin.name}/{stream.name}", node)
                for seq_num, label in enumerate(labels[number::10]):
                    assert stream.read(seq_num=seq_num, count=1).json()["records"][0]["body"].startswith(label)
        assert corrupt_reads() == before


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.guide("guides/restore.md", "Repair corrupt records", "Give up records without an intact copy")
def test_records_without_a_copy_are_given_up_as_the_guide_describes(cluster, tmp_path, driver, guide):
    first, second, third = cluster.nodes
    environment = {"S2_ACCOUNT_ENDPOINT": first.target}
    basin = RetryingBasin.create(first.target)
    orders, filler = basin.create_stream(name='or"ders'), basin.create_stream(name="filler")
    name, location = f"{basin.name}/{orders.name}", tmp_path / "backups"
    create_consumer(basin, prefix="or", start="earliest")
    assert orders.append("the first order").status == 200
    complete = backups.back_up(first, location)
    for body in ("the second order", "the third order"):
        assert orders.append(body).status == 200
    assert all(filler.append("x" * 900_000).status == 200 for _ in range(24))
    wait_for_replicas(cluster)
    prometheus = Prometheus(*cluster.nodes)
    for node in cluster.nodes:
        corrupt(node, "the second order")
    scrub = guide.script("Repair corrupt records")
    guides.shell(f"{scrub.strip()} || status=$?; test $status = 1", tmp_path, environment=environment)
    is_named = lambda each: f"no intact copy exists of corrupt record 1 of stream `{orders.name}`" in each
    wait_until(lambda: sum(map(is_named, corruption_conditions(cluster))) == 3, "every node names the record", 120)
    assert b'stream="or\\"ders",records="1-1"} 1' in raw_http.request(first.target, "GET", "/metrics").body
    prometheus.expect("MillraceRecordsWithoutCopy")

    failed = backups.finish(backups.spawn_backup(first, location))
    assert failed.returncode != 0 and "record 1 " in failed.stderr, failed
    assert complete["name"] in [backup["name"] for backup in backups.list_backups(location)]

    assert "has an intact copy" in cluster.refusal("mark-lost", "--yes", name, "0-1")
    third.kill()
    cluster.wait([first, second])
    partial = cluster.try_manage("scrub", "--status")
    assert f"cannot scrub node {third.peer}" in partial.stderr and second.peer in partial.stdout, partial
    assert "--gone" in cluster.refusal("mark-lost", "--yes", name, "1")
    arguments = {"my-basin/orders 120-129": f"'{name}' 1 --yes --gone {third.peer}"}
    guides.shell(guide.script("Give up records without an intact copy"), tmp_path, arguments, environment)
    successor = cluster.replace(third, 4)
    cluster.move_leader(name, successor)
    survivors = {0: "the first order", 2: "the third order"}

    def read_all(stream):
        responses = (stream.read(seq_num=seq_num).json() for seq_num in (0, 1))
        return {record["seq_num"]: record["body"] for response in responses for record in response["records"]}

    assert read_all(orders) == survivors
    assert orders.read(seq_num=1, fail_on_gap="true").code == "records_removed"
    assert [record["seq_num"] for record in orders.read(seq_num=0, fail_on_gap="true").json()["records"]] == [0]
    with Subscription(basin, consumer="c") as session:
        events = [session.next() for _ in range(3)]
        assert [event["event"] for event in events] == ["batch", "trimmed", "batch"], json.dumps(events)
        assert (events[1]["start_seq_num"], events[1]["end_seq_num"]) == (1, 2)
        session.commit(*events)
    wait_until(lambda: lag(basin)["trimmed_records"] == 1, "the consumer counts the loss", 60)
    backups.back_up(first, location)
    backups.succeeded(backups.restore(location, tmp_path / "restored"))
    with Millrace(tmp_path / "restored", driver) as restored:
        assert read_all(raw_http.Basin(restored.target, basin.name).stream(orders.name)) == survivors


@pytest.mark.full
@pytest.mark.parametrize("pattern", ["checkpoint*", "tables"])
def test_a_node_with_an_unusable_log_keeps_it_until_it_has_caught_up(cluster, pattern):
    first, second, corrupted = cluster.nodes
    basin = RetryingBasin.create(first.target)
    stream = basin.create_stream(name="s")
    bodies = [f"{number:06}" * 150_000 for number in range(24)]
    assert all(stream.append(body).status == 200 for body in bodies)
    log = corrupted.data / "log" / "00"
    wait_until((log / "tables").exists, "the index has a table", 60)
    # An orderly stop writes a checkpoint.
    assert corrupted.terminate() == 0 and (log / "checkpoint").exists()
    first.kill()
    second.kill()
    for path in log.glob(pattern):
        flip_bits(path, [path.stat().st_size - 20])
    before = {path.name: path.read_bytes() for path in segments(corrupted)}

    corrupted.spawn()
    wait_until(lambda: "quarantined a corrupt log" in corrupted.log(), "the node starts", 60)
    first.spawn()
    wait_until(lambda: cluster.status().get("placement", {}).get("without_quorum"), "the node does not vote", 60)
    quarantined = corrupted.data / "log" / "00.corrupt"
    assert {path.name: path.read_bytes() for path in quarantined.glob("*.seg")} == before
    second.spawn()
    cluster.wait_until_healthy()
    wait_until(lambda: not quarantined.exists(), "the corrupt log is deleted", 60)
    cluster.move_leader(f"{basin.name}/s", corrupted)
    assert [stream.read(seq_num=at, count=1).json()["records"][0]["body"] for at in range(24)] == bodies


@pytest.mark.full
@pytest.mark.guide("guides/restore.md", "Recover from a corrupt log")
def test_a_majority_puts_its_quarantined_logs_back_before_the_recovery(cluster, guide, tmp_path):
    *corrupted, intact = cluster.nodes
    basin = RetryingBasin.create(intact.target)
    stream = basin.create_stream(name="orders")
    # After this many bytes, an orderly stop writes a checkpoint.
    bodies = [f"{number:06}" * 150_000 for number in range(24)]
    assert all(stream.append(body).status == 200 for body in bodies)
    wait_for_replicas(cluster)
    assert all(node.terminate() == 0 for node in cluster.nodes)
    exchange = guide.script()
    for node in corrupted:
        checkpoints = {path.name: path.read_bytes() for path in node.data.glob("log/00/checkpoint*")}
        assert checkpoints
        for name, contents in checkpoints.items():
            flip_bits(node.data / "log/00" / name, [len(contents) - 20])
        node.spawn()
        wait_until(lambda node=node: "quarantined a corrupt log" in node.log(), "the node starts", 60)
        node.kill()
        for name, contents in checkpoints.items():
            (node.data / "log/00.corrupt" / name).write_bytes(contents)
        guides.shell(exchange, tmp_path, {"/01": "/00", "DIR": node.data})
    for node in cluster.nodes:
        node.spawn()
    advice = "The best copy of Raft group 0 is on node"
    wait_until(lambda: advice in cluster.status().get("summary", ""), "the status names the best node", 60, 0.3)
    (best,) = [node for node in cluster.nodes if f"{advice} {node.peer}" in cluster.status()["summary"]]

    best.kill()
    assert cluster.command("recover", "--metadata", "--yes", "--data", best.data).returncode == 0
    best.spawn()
    wait_until(lambda: cluster.try_manage("recover", "--yes", *backups.DENSE).returncode == 0, "the recovery", 120, 1)
    cluster.wait_until_healthy()
    assert [stream.read(seq_num=at, count=1).json()["records"][0]["body"] for at in range(24)] == bodies


@pytest.mark.full
def test_a_node_restores_its_identity_and_a_truncated_log_without_an_operator(cluster):
    first, _, damaged = cluster.nodes
    basin = RetryingBasin.create(first.target)
    stream = basin.create_stream(name="s")
    assert stream.append("acknowledged").status == 200
    wait_for_replicas(cluster)
    damaged.kill()
    key = (damaged.data / "node.pem").read_text()
    (damaged.data / "node.pem").unlink()
    (damaged.data / "cluster.toml").unlink()
    flip_bits(damaged.data / "millrace.toml", [100])
    os.truncate(segments(damaged)[0], 0)
    damaged.spawn()
    wait_until(lambda: "log is partly corrupt" in damaged.log() or "quarantine" in damaged.log(), "the node starts", 60)
    cluster.wait_until_healthy()
    cluster.move_leader(f"{basin.name}/s", damaged)
    assert [record["body"] for record in stream.read(seq_num=0).json()["records"]] == ["acknowledged"]
    assert (damaged.data / "node.pem").read_text() == key


@pytest.mark.full
def test_corruption_after_the_checkpoint_on_a_majority_is_recovered_from_the_node_that_the_status_names(cluster):
    *corrupted, intact = cluster.nodes
    basin = RetryingBasin.create(intact.target)
    stream = basin.create_stream(name="orders")
    bodies = [f"order-{number:04}" for number in range(200)]
    assert all(stream.append(body).status == 200 for body in bodies)
    wait_for_replicas(cluster)
    for node in cluster.nodes:
        node.kill()
    for node, body in zip(corrupted, ("order-0050", "order-0150")):
        corrupt(node, body)
    for node in cluster.nodes:
        node.spawn()
    advice = f"The best copy of Raft group 0 is on node {intact.peer}"
    wait_until(lambda: advice in cluster.status()["summary"], "the status names the best node", 60, 0.3)
    for node in corrupted:
        assert not list(node.data.glob("log/*/checkpoint*")), "a checkpoint would free the rest of the corrupt log"

    intact.kill()
    assert cluster.command("recover", "--metadata", "--yes", "--data", intact.data).returncode == 0
    intact.spawn()
    wait_until(lambda: cluster.try_manage("recover", "--yes", *backups.DENSE).returncode == 0, "the recovery", 120, 1)
    cluster.wait_until_healthy()
    assert [record["body"] for record in stream.read(seq_num=0).json()["records"]] == bodies
