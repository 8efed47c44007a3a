"""Features that span groups, in a cluster in which no node has all of them."""

import os
import shutil
import subprocess

import pytest

from harness.checks.acknowledged_records import Acknowledged
from harness.commands.backups import back_up, restore, succeeded
from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import Millrace, binary, wait_until

pytestmark = pytest.mark.full

ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "256MiB"]
STREAMS = {f"s{number:02}": {} for number in range(24)}
WRITTEN = "millrace_shard_extent_bytes_total"
PENDING = "millrace_shard_tier_pending_upload_bytes"


@pytest.fixture
def cluster(request, tmp_path, driver):
    """Three nodes with a tier. With the parameter `express`, they also have the buckets of that class."""
    buckets = ["--tier", f"file:{tmp_path / 'tier'}", "--tier-flush", "1s"]
    if getattr(request, "param", None) == "express":
        buckets += ["--tier-express", ",".join(f"file:{tmp_path}/zone-{number}" for number in range(3))]
    cluster = Cluster(tmp_path, driver, [*ARGUMENTS, *buckets], zones=3)
    cluster.groups_count = 12
    with cluster:
        yield cluster


def test_moves_copy_no_tiered_records_and_removals_delete_none(cluster, tmp_path, mib=320):
    initial_members = list(cluster.nodes)
    acknowledged = Acknowledged(initial_members[0], STREAMS)
    # More than a log, so that many records are only in the tier.
    for number in range(2 * mib):
        acknowledged.append(initial_members[0], f"s{number % len(STREAMS):02}", os.urandom(1 << 18).hex())
    wait_until(lambda: not any(node.metric(PENDING) for node in initial_members), "all records are uploaded", 120)
    new = initial_members
    # In the second round, the sources have only placeholders, in a segment that is still open.
    for _ in range(2):
        old, new = new, cluster.grow(3)
        cluster.remove(*old)
        assert max(node.metric(WRITTEN) for node in new) < (mib << 20) / 4
    acknowledged.append_to_all(new[0])
    acknowledged.check(new[1])
    subprocess.run([binary(), "tier", "verify", f"file:{tmp_path / 'tier'}"], check=True, timeout=300)


@pytest.mark.parametrize(("cluster", "storage_class"), [("standard",) * 2, ("express",) * 2], indirect=["cluster"])
def test_a_storage_class_follows_its_group_to_new_nodes(cluster, storage_class):
    initial_members = list(cluster.nodes)
    acknowledged = Acknowledged(
        initial_members[0], {f"s{number}": {"storage_class": storage_class} for number in range(6)}
    )
    acknowledged.append_to_all(initial_members[0])
    new = cluster.grow(6)
    with acknowledged.appending(new):
        cluster.remove(*initial_members)
    acknowledged.create(new[0], "later", {"storage_class": storage_class})
    for node in new:
        acknowledged.append_to_all(node)
        acknowledged.check(node)


def test_every_node_lists_all_streams_and_a_basin_is_deleted_from_all_groups(cluster):
    cluster.grow(3)
    cluster.wait_until_settled()
    acknowledged = Acknowledged(cluster.nodes[0], STREAMS)
    acknowledged.append_to_all(cluster.nodes[0])
    for node in cluster.nodes:
        listing = raw_http.Basin(node.target, acknowledged.basin).send("GET", "/streams").json()
        assert [stream["name"] for stream in listing["streams"]] == list(STREAMS)
    account = raw_http.Account(cluster.nodes[-1].target)
    assert account.send("DELETE", f"/basins/{acknowledged.basin}").status == 202
    wait_until(lambda: account.send("GET", f"/basins/{acknowledged.basin}").status == 404, "the basin is deleted", 60)
    wait_until(
        lambda: not any(node.metric("millrace_shard_streams{") for node in cluster.nodes), "no stream remains", 60
    )


def spread_streams(cluster):
    """Writes to streams while the cluster grows, until no node has every group."""
    acknowledged = Acknowledged(cluster.nodes[0], STREAMS)
    with acknowledged.appending(cluster.nodes[:1]):
        cluster.grow(3)
        cluster.wait_until_settled()
    acknowledged.append_to_all(cluster.nodes[-1])
    assert all(len(groups) < cluster.groups_count for groups in cluster.data_groups().values())
    return acknowledged


def is_restorable(folder, driver, acknowledged):
    """Returns whether every acknowledged record can be restored from a copy of the tier."""
    trial = folder / "trial"
    shutil.rmtree(trial, ignore_errors=True)
    server = Millrace(trial / "data", driver, [*ARGUMENTS, "--tier", f"file:{trial / 'tier'}"])
    try:
        shutil.copytree(folder / "tier", trial / "tier")
        succeeded(restore(f"file:{trial / 'tier'}", server.data, "--force", "--segment-bytes", "16MiB", shards=1))
        with server:
            acknowledged.check(server)
    except AssertionError, shutil.Error:
        return False
    return True


def test_the_tier_restores_the_groups_of_all_nodes(cluster, tmp_path, driver):
    acknowledged = spread_streams(cluster)
    wait_until(lambda: is_restorable(tmp_path, driver, acknowledged), "the tier has all records", 120, 2)


def test_a_backup_restores_the_groups_of_all_nodes(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, ARGUMENTS, zones=3)
    cluster.groups_count = 12
    with cluster:
        acknowledged = spread_streams(cluster)
        back_up(cluster.nodes[-1], tmp_path / "backups")

    # The new cluster must not inherit the nodes of the old one.
    (tmp_path / "new").mkdir()
    restored = Cluster(tmp_path / "new", driver, ARGUMENTS)
    succeeded(restore(tmp_path / "backups", restored.nodes[0].data, "--segment-bytes", "16MiB", shards=1))
    with restored:
        restored.wait_until_healthy()
        assert len(restored.status()["nodes"]) == 3
        restored.nodes[0].kill()
        acknowledged.check(restored.nodes[1])
