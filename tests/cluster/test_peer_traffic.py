"""Traffic between nodes: compression and per-record overhead."""

import json
import os

import pytest

from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster

ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "512MiB"]
# Enough streams that each node leads some.
STREAMS = [f"s{number}" for number in range(12)]


def test_records_are_compressed_between_nodes_and_arrive_unchanged(tmp_path):
    arguments = [*ARGUMENTS, "--peer-compression", "always"]
    with Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), arguments, encrypt=True) as cluster:
        first, second, third = (raw_http.Basin(node.target, "some-basin") for node in cluster.nodes)
        first.create_basin(name="some-basin")
        written = {}
        for name in STREAMS:
            first.create_stream(name=name)
            written[name] = [
                json.dumps({"stream": name, "event": "clicked", "number": number}) for number in range(5000)
            ]
            for at in range(0, 5000, 1000):
                assert first.stream(name).append(*written[name][at : at + 1000]).status == 200
        for client in (second, third):
            for name in STREAMS:
                found = []
                while len(found) < 5000:
                    found += [
                        record["body"] for record in client.stream(name).read(seq_num=len(found)).json()["records"]
                    ]
                assert found == written[name]
        sent_bytes, plain_bytes = (
            sum(node.metric(f"millrace_peer_{which}_bytes_total") for node in cluster.nodes)
            for which in ("sent", "uncompressed")
        )
        print("bytes sent", sent_bytes, "of", plain_bytes)
        assert plain_bytes > 2 * sum(len(body) for bodies in written.values() for body in bodies)
        assert sent_bytes < plain_bytes / 3


@pytest.mark.full
def test_replicating_a_single_record_has_little_overhead(tmp_path):
    with Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS) as cluster:
        leader = cluster.nodes[0]
        cluster.move_all_leaders_to(leader)
        basin = raw_http.Basin(leader.target, "some-basin")
        basin.create_basin(name="some-basin")
        basin.create_stream(name="s")
        before = leader.metric("millrace_peer_sent_bytes_total")
        for _ in range(500):
            assert basin.stream("s").append("x" * 100).status == 200
        bytes_per_follower = (leader.metric("millrace_peer_sent_bytes_total") - before) / 2
        assert 100 < bytes_per_follower / 500 < 200, (
            "headers should be delta-encoded; in memory they alone take 158 bytes"
        )
