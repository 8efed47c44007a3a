"""The description of a stream: its replicas, and the ranges that are on disk and in the tier."""

import shutil

import pytest

from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import Millrace, wait_until

pytestmark = pytest.mark.millrace_only

SMALL_LOG = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "128MiB"]


def tier_flags(folder, flush_seconds=1):
    zones = ",".join(f"file:{folder}/zone-{n}" for n in range(3))
    return ["--tier", f"file:{folder}/bucket", "--tier-express", zones, "--tier-flush", f"{flush_seconds}s"]


def describe(stream):
    response = stream.send("GET", "/description")
    assert response.status == 200, response
    return response.json()


def ranges(start, end):
    return [{"start": start, "end": end}]


@pytest.mark.standalone
def test_without_a_tier_all_untrimmed_records_are_on_disk(basin):
    stream = basin.create_stream({"retention_policy": {"age": 3600}}, name="a/b")
    assert (describe(stream)["on_disk"], describe(stream)["stored_bytes"]) == ([], 0)
    assert stream.append("a", "b", "c").status == stream.trim(2).status == 200
    described = describe(stream)
    assert described["stored_bytes"] > 0
    assert described | {"created_at": None, "stored_bytes": None, "group": None} == {
        "basin": basin.name,
        "stream": "a/b",
        "created_at": None,
        "storage_class": "native",
        "encrypted": False,
        "retention": {"age_secs": 3600, "bytes": None, "compacted": False},
        "first_seq_num": 2,
        "tail": stream.tail(),
        "stored_bytes": None,
        "group": None,
        "leader": "local",
        "replicas": [{"node": "local", "role": "leader", "reachable": True, "lag_entries": 0}],
        "on_disk": ranges(2, 4),
        "in_tier": [],
        "compacted": None,
    }
    assert basin.stream("none").send("GET", "/description").code == "stream_not_found"


def test_records_of_every_class_reach_the_tier(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, [*SMALL_LOG, *tier_flags(tmp_path)]) as server:
        basin = raw_http.Account(server.target).create_basin()
        for name in ("standard", "express", "native"):
            stream = basin.create_stream({"storage_class": name})
            wait_until(lambda: stream.append("a", "b", match_seq_num=0).status in (200, 412), "the append succeeds")
            wait_until(lambda: describe(stream)["in_tier"] == ranges(0, 2), "the records are in the tier", 60)
            described = describe(stream)
            assert (described["storage_class"], described["on_disk"]) == (
                name,
                ranges(0, 2) if name == "native" else [],
            )


@pytest.mark.full
def test_the_boundary_of_the_disk_is_exact(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, [*SMALL_LOG, *tier_flags(tmp_path, 3600)]) as server:
        stream, count = raw_http.Account(server.target).create_basin().create_stream(), 200
        record = raw_http.append_input([bytes(1_000_000)])
        for _ in range(count):
            send = lambda: stream.send("POST", "/records", None, {"content-type": "application/protobuf"}, record)
            wait_until(lambda: send().status == 200, "the log has space", 60)
        wait_until(lambda: server.metric("millrace_shard_tier_pending_upload_bytes") == 0, "the uploads end", 60)
        server.terminate()
        # After a restart, no cache has a table block or a record.
        server.start()
        stream = raw_http.Basin(server.target, stream.basin.name).stream(stream.name)
        shutil.rmtree(tmp_path / "bucket")
        described = describe(stream)
        [on_disk], [in_tier] = described["on_disk"], described["in_tier"]
        assert 0 == in_tier["start"] < on_disk["start"] <= in_tier["end"] < on_disk["end"] == count
        assert stream.read(seq_num=on_disk["start"], count=1).status == 200
        assert stream.read(seq_num=on_disk["start"] - 1, count=1).status >= 500


@pytest.mark.full
def test_a_compacted_stream_includes_its_rewritten_records(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, [*SMALL_LOG, *tier_flags(tmp_path)]) as server:
        stream = raw_http.Account(server.target).create_basin().create_stream({"retention_policy": {"infinite": {}}})
        assert (
            stream.append_records([{"headers": [["key", str(n % 3)]], "body": "x"} for n in range(100)]).status == 200
        )
        assert stream.send("PATCH", value={"compaction": {"max_lag_ms": 1000}}).status == 200
        wait_until(lambda: describe(stream)["compacted"], "a pass has finished", 90)
        assert stream.append("new").status == 200
        wait_until(lambda: describe(stream)["in_tier"] == ranges(0, 101), "both parts are in the tier", 60)
        described = describe(stream)
        assert (
            described["retention"]["compacted"] and described["compacted"]["start"] == described["first_seq_num"] == 0
        )


@pytest.mark.full
def test_every_node_of_a_cluster_gives_the_leaders_description(tmp_path, driver):
    with Cluster(tmp_path, driver, [*SMALL_LOG, *tier_flags(tmp_path)]) as cluster:
        leader, follower, stopped = cluster.nodes
        basin = raw_http.Account(leader.target).create_basin()
        for name in ("native", "standard"):
            assert basin.create_stream({"storage_class": name}, name).append("a").status == 200
        cluster.move_all_leaders_to(leader)
        stopped.kill()

        def replicas(node, name):
            described = raw_http.Basin(node.target, basin.name).stream(name).send("GET", "/description").json()
            states = {
                replica["node"]: (replica["role"], replica["reachable"]) for replica in described.get("replicas", [])
            }
            return described.get("leader"), states

        alone = {leader.peer: ("leader", True)}
        everyone = alone | {follower.peer: ("follower", True), stopped.peer: ("follower", False)}
        for node in (leader, follower):
            wait_until(lambda: replicas(node, "native") == (leader.peer, everyone), "the replicas are described")
            wait_until(lambda: replicas(node, "standard") == (leader.peer, alone), "the owner is described")
