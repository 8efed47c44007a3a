"""A node repairs a corrupt log from the other replicas."""

import concurrent.futures
import os
import subprocess

import pytest

from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_process import binary, wait_until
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
            found = [(path, path.read_bytes().find(marker)) for path in segments(corrupted)]
            path, offset = next((path, offset) for path, offset in found if offset >= 0)
            flip_bits(path, [offset])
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
            found = [(path, path.read_bytes().find(body.encode())) for path in segments(node)]
            path, offset = next((path, offset) for path, offset in found if offset >= 0)
            flip_bits(path, [offset])

    append_and_corrupt(repaired, "one copy is corrupt", [leader])
    backup = [binary(), "backup", "--endpoint", leader.target, "--to", tmp_path / "backups"]
    assert (result := subprocess.run(backup, capture_output=True, text=True, check=False)).returncode == 0, result
    wait_until(lambda: "replaced corrupt records" in leader.log(), "the repair", 120)

    append_and_corrupt(lost, "all copies are corrupt", cluster.nodes)
    assert raw_http.Basin(leader.target, basin.name).stream("lost").read(seq_num=0).code == "storage"
    conditions = lambda: [each["message"] for each in cluster.status()["conditions"] if "corrupt" in each["message"]]
    wait_until(lambda: len(conditions()) == 3, "every node names the records", 120)
    assert all(f"stream `lost` in basin `{basin.name}`" in each for each in conditions())
    assert b"lost" not in raw_http.request(leader.target, "GET", "/readyz").body
    assert lost.trim(1).status == 200
    wait_until(lambda: not conditions(), "the conditions end", 60)
