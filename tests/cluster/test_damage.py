"""A node repairs a corrupt log from the other replicas."""

import concurrent.futures
import os

import pytest

import raw_http
from millrace_cluster import Cluster
from test_cluster import Writer, all_is_well, wait_until

# A small cache, so that old records are read from disk.
ARGUMENTS = ["--shards", "1", "--fronts", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "1GiB", "--cache-bytes-max", "16MiB"]
MIB = 1 << 20


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS) as cluster:
        yield cluster


def segments(node):
    return sorted(node.data.glob("**/*.seg"))


def flip(path, places):
    """Flips one bit at each offset of a file, which a running server may have open."""
    with open(path, "r+b") as file:
        for place in places:
            file.seek(place)
            byte = file.read(1)[0]
            file.seek(place)
            file.write(bytes([byte ^ 1]))
        os.fsync(file.fileno())


def test_a_node_whose_log_is_damaged_starts_and_gets_what_it_has_lost(cluster):
    basin = raw_http.Basin(cluster.nodes[0].target, "some-basin")
    basin.create_basin(name=basin.name)
    damaged = cluster.nodes[2]
    with Writer(basin) as writer:
        for attempt in range(3):
            marker = f"to be corrupted {attempt}".encode()
            assert basin.stream("s0").append(marker.decode()).status == 200
            count = writer.count
            wait_until(lambda count=count: writer.count > count + 50)
            damaged.kill()
            found = [(path, path.read_bytes().find(marker)) for path in segments(damaged)]
            path, place = next((path, place) for path, place in found if place >= 0)
            flip(path, [place])
            damaged.spawn()
            all_is_well(cluster)
            assert "a part of the log is damaged" in damaged.log_end()
            assert not (damaged.data / "damaged").exists()
    # Stop each intact node in turn. The repaired node must hold every acknowledged record.
    for node in cluster.nodes[:2]:
        node.kill()
        cluster.wait([other for other in cluster.nodes if other is not node])
        writer.prove(damaged)
        node.spawn()
        all_is_well(cluster)


@pytest.mark.full
def test_old_records_that_are_damaged_come_from_another_node(cluster):
    basin = raw_http.Basin(cluster.nodes[0].target, "some-basin")
    basin.create_basin(name=basin.name)
    stream = basin.create_stream(name="s")
    bodies = [f"{number:06}" * 150_000 for number in range(64)]
    for body in bodies:
        assert stream.append(body).status == 200
    node = cluster.nodes[0]
    cluster.lead_by(node)
    for path in segments(node)[:3]:
        flip(path, range(5000, 15 * MIB, 400_000))

    def read(at):
        answer = basin.stream("s").read(seq_num=at, count=1)
        assert answer.status == 200, answer
        return answer.json()["records"][0]["body"]

    def read_all(_=None):
        assert [at for at, body in enumerate(bodies) if read(at) != body] == []

    with concurrent.futures.ThreadPoolExecutor(4) as readers:
        list(readers.map(read_all, range(4)))
    borrowed = sum(each.metric("millrace_shard_borrowed_reads_total") for each in cluster.nodes)
    print("reads served by another replica:", borrowed)
    assert borrowed > 0
    # Read repair rewrites the corrupt records.
    wait_until(lambda: sum(each.metric("millrace_shard_mended_rows_total") for each in cluster.nodes) > 30, 60)
    read_all()
