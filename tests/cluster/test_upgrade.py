"""Upgrades from the previous release, whose binary is named by `PREVIOUS_RELEASE_BIN`."""

import os
import re
import shutil
import subprocess

import pytest

import millrace_process
from acknowledged import Acknowledged
from millrace_cluster import Cluster
from millrace_process import Millrace, wait_until

pytestmark = pytest.mark.full

LOG = ["--shards", "1", "--segment-bytes", "16MiB"]
ARGUMENTS = [*LOG, "--workers", "1", "--log-bytes-max", "256MiB", "--tier-flush-secs", "1"]
STREAMS = {**{f"native-{number}": {} for number in range(12)}, "standard": {"storage_class": "standard"}}
LARGE = "x" * 500_000


@pytest.fixture
def previous():
    assert os.environ.get("PREVIOUS_RELEASE_BIN"), "set PREVIOUS_RELEASE_BIN to the binary of the previous release"
    return os.environ["PREVIOUS_RELEASE_BIN"]


def wait_until_healthy(cluster):
    wait_until(lambda: cluster.command("status", cluster.nodes[0].peer).returncode == 0, "a healthy cluster", 120, 0.3)


def restore(tier, data, binary=None):
    command = [binary or millrace_process.binary(), "restore", "--from", tier, "--data", data, "--force", *LOG]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result


def test_a_rolling_upgrade_under_load_keeps_every_acknowledged_record(tmp_path, driver, previous):
    cluster = Cluster(tmp_path, driver, [*ARGUMENTS, "--tier", f"file:{tmp_path / 'tier'}"], encrypt=True)
    for node in cluster.nodes:
        node.binary = previous
    with cluster:
        acknowledged = Acknowledged(cluster.nodes[0], STREAMS)
        with acknowledged.appending(cluster.nodes):
            for upgraded in cluster.nodes:
                wait_until_healthy(cluster)
                assert upgraded.terminate() == 0
                # The upgraded node has entries to catch up on.
                acknowledged.append_to_all(next(node for node in cluster.nodes if node is not upgraded))
                upgraded.binary = None
                upgraded.spawn()
                wait_until_healthy(cluster)
                # Each node leads some groups and forwards requests for the others, in both directions between versions.
                for node in cluster.nodes:
                    acknowledged.append_to_all(node)
                    acknowledged.check(node)
        for node in cluster.nodes:
            assert node.alive() and node.metric("millrace_shard_invalid_peer_messages_total") == 0, node.log_end()
            assert not re.search("stale copy|stale data directory", node.log_end(1 << 24))
        cluster.nodes[0].kill()
        acknowledged.check(cluster.nodes[1])


@pytest.mark.parametrize("origin_version", ["previous", "current"])
def test_a_single_node_grows_only_with_learners_that_can_read_its_data(tmp_path, driver, previous, origin_version):
    cluster = Cluster(tmp_path, driver, [*ARGUMENTS, "--tier", f"file:{tmp_path / 'tier'}"])
    origin, *learners = cluster.nodes
    for node in [origin] if origin_version == "previous" else learners:
        node.binary = previous
    try:
        arguments, origin.arguments = origin.arguments, origin.arguments[2:]
        acknowledged = Acknowledged(origin.start(), STREAMS)
        for _ in range(5):
            acknowledged.append_to_all(origin)
        assert origin.terminate() == 0
        origin.arguments = arguments
        for node in cluster.nodes:
            cluster.spawn_new(node)
        initialized = cluster.command("init", *(node.peer for node in cluster.nodes))
        if origin_version == "current":
            assert initialized.returncode == 2 and "supports only feature level 2" in initialized.stderr, initialized
            acknowledged.check(origin)
            return
        assert initialized.returncode == 0, initialized
        wait_until(lambda: not (origin.data / "first").exists(), "all learners are promoted", 120)
        wait_until_healthy(cluster)
        origin.kill()
        acknowledged.append_to_all(learners[0])
        acknowledged.check(learners[1])
    finally:
        cluster.__exit__()


def test_a_data_directory_and_a_bucket_of_the_previous_release_are_served_and_restored(tmp_path, driver, previous):
    server = Millrace(tmp_path / "data", driver, [*ARGUMENTS, "--tier", f"file:{tmp_path / 'tier'}"])
    server.binary = previous
    with server:
        acknowledged = Acknowledged(server, STREAMS)
        # More than two segments, so that the directory has index tables and the bucket has large chunks.
        for _ in range(80):
            acknowledged.append(server, "native-0", LARGE)
        acknowledged.append_to_all(server)
        wait_until(lambda: is_restorable(tmp_path, driver, previous, acknowledged), "the tier has all records", 120, 2)
        server.kill_running()
    shutil.copytree(tmp_path / "tier", tmp_path / "tier-copy")
    before_upgrade = {name: dict(records) for name, records in acknowledged.records.items()}

    server.binary = None
    with server:
        acknowledged.check(server)
        acknowledged.append_to_all(server)
        acknowledged.check(server)

    acknowledged.records = before_upgrade
    copy = f"file:{tmp_path / 'tier-copy'}"
    restore(copy, tmp_path / "restored")
    with Millrace(tmp_path / "restored", driver, [*ARGUMENTS, "--tier", copy]) as restored:
        acknowledged.check(restored)
        acknowledged.append_to_all(restored)
        acknowledged.check(restored)


def is_restorable(folder, driver, binary, acknowledged):
    """Returns whether `binary` can restore every acknowledged record from a copy of the tier."""
    trial = folder / "trial"
    shutil.rmtree(trial, ignore_errors=True)
    server = Millrace(trial / "data", driver, [*ARGUMENTS, "--tier", f"file:{trial / 'tier'}"])
    server.binary = binary
    try:
        shutil.copytree(folder / "tier", trial / "tier")
        restore(f"file:{trial / 'tier'}", server.data, binary)
        with server:
            acknowledged.check(server)
    except (AssertionError, shutil.Error):
        return False
    return True
