"""Steps that make one version write what the other must read. Each checks that its situation has really occurred."""

import contextlib
import os
import shutil

import records
from deployment import DATA_GROUPS_COUNT, SHARDS_COUNT, eventually
from harness.protocols import raw_http
from timeline import step

SNAPSHOTS = "millrace_shard_snapshots_installed_total"
EAGER_COMPACTION = {"compaction": {"min_dirty_ratio": 0, "min_dirty_bytes": 0}}
SURVIVORS = [(98, "98"), (99, "99")]


@step
def lead(deployment, node):
    """Makes a node lead group 0, the class shard and all data groups, and reads the clients' records from it."""
    wait_for_increase(deployment, node, 'millrace_shard_appends_total{shard="standard"}')
    deployment.load.wait_for_progress()
    records.check_skips(node)
    for name, pairs in deployment.load.acknowledged().items():
        assert records.read(node, name)[: len(pairs)] == pairs, f"{node} lost records of {name}"
        # Every other node forwards this.
        for other in deployment.nodes:
            assert not other.process or records.basin(other).stream(name).send("POST", "/locate").status == 200
    check_compacted_streams(node)


@step
def upload(deployment, leader):
    """Waits until the leader of all groups has uploaded chunks of Native and of Standard streams."""
    for shard in [*data_shards(leader), "standard"]:
        wait_for_increase(deployment, leader, f'millrace_shard_tier_chunks_total{{shard="{shard}"}}')


@step
def compact_keys(deployment, leader):
    """Overwrites the keys of a new stream, and waits until the leader of all groups has compacted it."""
    written = "millrace_shard_compaction_written_bytes_total"
    before = leader.metric(written)

    def compact():
        take_leadership(deployment, leader)
        stream = records.basin(leader, records.STEPS_BASIN).create_stream(EAGER_COMPACTION, raw_http.unique("keyed"))
        records.append(stream, *({"headers": [["key", str(at % 2)]], "body": str(at)} for at in range(100)))
        eventually(lambda: records.read_batch(stream, seq_num=0) == SURVIVORS, "the stream is compacted")
        return leader.metric(written) > before

    eventually(compact, f"{leader} compacts a stream")


def check_compacted_streams(node):
    """Checks the streams of all earlier calls of `compact_keys`."""
    listed = records.basin(node, records.STEPS_BASIN).send("GET", "/streams?prefix=keyed").json()["streams"]
    for stream in listed:
        assert records.read(node, stream["name"], records.STEPS_BASIN) == SURVIVORS


@step
def write_small_streams(deployment):
    basin = records.basin(deployment.nodes[0], records.STEPS_BASIN)
    for name in records.SMALL:
        records.append(basin.create_stream(name=name), {"body": 2 * name})


def check_small_streams(node, names):
    assert records.list_small_streams(node) == names
    for name in names[::20]:
        assert records.read(node, name, records.STEPS_BASIN) == [(0, 2 * name)]


def has_catalog_deltas(deployment):
    return any(".delta-" in name for _, _, names in os.walk(deployment.tier) for name in names)


@step
def checkpoint(deployment, node):
    """Restarts a node after so many appends that it writes a checkpoint on each drive when it stops."""
    before = {drive: checkpoints(drive) for drive in node.drives}
    for name in records.FILLERS:
        for _ in range(2):
            records.append(records.basin(node, records.STEPS_BASIN).stream(name), {"body": "x" * 700_000})
    node.run("health", "--check", "caught-up", "--wait", "3m")
    node.stop()
    assert all(checkpoints(drive) - before[drive] for drive in node.drives), f"{node} wrote no checkpoint"
    node.start()


@step
def replace_all_disks(deployment, node):
    """Starts a node with blank disks. It installs a snapshot of every data group from the other version."""
    # Any replica can be the source of a snapshot, so only this condition fixes the direction.
    assert all(other.version is not node.version for other in deployment.nodes if other is not node)
    node.kill_running()
    node.erase_disks()
    node.label_drives()
    node.start()
    eventually(lambda: node.metric(SNAPSHOTS) >= DATA_GROUPS_COUNT, f"{node} installs snapshots")
    deployment.settle()


@step
def replace_drive(deployment, node):
    """Replaces one drive with a blank one, which the installed version labels. The cluster rebuilds the lost replicas."""
    drive = node.drives[0]
    node.kill_running()
    shutil.rmtree(drive)
    drive.mkdir()
    node.start()
    deployment.manage("set", "repair-delay", "1s")
    superblock = node.data / "millrace.toml"
    eventually(lambda: "is_released = true" in superblock.read_text(), "the cluster no longer needs the drive")
    node.stop()
    node.run("drive", "remove", drive, "--config", node.config)
    node.label_drives()
    node.start()
    deployment.manage("set", "in-place-moves", "on")
    eventually(lambda: any(b"native-" in each for each in checkpoints(drive)), "the new drive has streams")
    deployment.manage("set", "in-place-moves", "off")
    deployment.manage("set", "repair-delay", "10m")
    deployment.settle()


@step
def join(deployment, version):
    """Adds a node, and returns it."""
    (node,) = deployment.add_machines(version)
    node.label_drives()
    node.start()
    deployment.settle()
    assert deployment.member(node)["version"] == version.number
    return node


@step
def remove(deployment, node):
    deployment.remove(node)
    deployment.settle()


def checkpoints(drive):
    """Returns the contents of the checkpoints on a drive. A running node may rename one meanwhile."""
    contents = set()
    for path in drive.glob("log/*/checkpoint*"):
        with contextlib.suppress(FileNotFoundError):
            contents.add(path.read_bytes())
    return contents


def data_shards(node):
    """Returns the shards of a node that acknowledge Native appends."""
    shards = range(1 + SHARDS_COUNT)
    found = [shard for shard in shards if counter(node, f'millrace_shard_appends_total{{shard="{shard}"}}')]
    assert found, f"{node} has acknowledged no append"
    return found


def take_leadership(deployment, node):
    """Moves all leadership to a node. Steps repeat this, because a stall of the machine can cause an election."""

    def leads_all_groups():
        status = deployment.status("--raft-groups")
        ids = [each["id"] for each in status["nodes"] if each["address"] == node.peer]
        led = {group["group"] for group in status["groups"] if group["leader"] in ids}
        missing = set(range(1 + DATA_GROUPS_COUNT)) - led
        for group in missing:
            node.version.attempt("cluster", "move-leader", "--endpoint", node.target, group, node.peer)
        return not missing and node.metric("millrace_controller_active") == 1

    if deployment.is_cluster:
        eventually(leads_all_groups, f"{node} leads all Raft groups")


def wait_for_increase(deployment, leader, series):
    # The counters of a class shard restart when its owner changes.
    samples = []

    def has_increased():
        take_leadership(deployment, leader)
        samples.append(counter(leader, series))
        return samples[-1] > min(samples)

    eventually(has_increased, f"{series} increases on {leader}")


def counter(node, series):
    """Returns 0 for an absent series. A node has those of a class shard only while it owns that shard."""
    headers = {"authorization": f"Bearer {node.configured_root_token()}"}
    lines = raw_http.request(node.target, "GET", "/metrics", headers).body.decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(series))
