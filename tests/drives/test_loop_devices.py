"""Drives that are real file systems fill up, freeze, fail, disappear and return blank, under `millrace verify`.

These tests need root and loop devices, and are skipped without them. They inject no faults into the server.
"""

import contextlib
import json

import pytest

from harness.checks.acknowledged_records import RETRYABLE
from harness.checks.verify_command import verifying
from harness.faults.loop_device import LoopDevice, unsupported_reason
from harness.servers.millrace_drives import (
    EXIT_DEVICE,
    EXIT_SYSTEM,
    DriveCluster,
    DriveServer,
    fill_streams,
    fingerprint,
)
from harness.servers.millrace_process import wait_until

pytestmark = [pytest.mark.full, pytest.mark.exclusive]

FILE_SYSTEMS = [pytest.param("ext4", marks=pytest.mark.every_driver), "xfs"]
# Enough that each drive has some.
VERIFIED_STREAMS = 24
LARGE = "x" * 500_000
# The watchdog fails a drive after 30 s.
STALL_SECONDS_MAX = 120


@pytest.fixture
def file_system():
    return "ext4"


@pytest.fixture
def mount(file_system):
    """A function that mounts a file system at each drive of a server, and sets its `devices`."""
    if reason := unsupported_reason(file_system):
        pytest.skip(f"cannot use {file_system} on a loop device: {reason}")
    with contextlib.ExitStack() as mounted:

        def mount(server):
            server.devices = [mounted.enter_context(LoopDevice(drive, file_system)) for drive in server.drives]

        yield mount


@pytest.fixture
def server(tmp_path, driver, mount):
    server = DriveServer(tmp_path / "data", driver)
    # The default, which follows the size of each drive.
    server.set_flag("--log-bytes-max", "auto")
    mount(server)
    server.drive("add")
    with server:
        yield server


@pytest.fixture
def cluster(tmp_path, driver, mount):
    """A cluster whose first node has loop devices."""
    cluster = DriveCluster(tmp_path, driver)
    mount(cluster.nodes[0])
    with cluster:
        # This is also how long a group must be in sync before it moves within a node.
        cluster.manage("set", "repair-delay", "1s")
        yield cluster


@contextlib.contextmanager
def under_load(cluster, seed):
    """Yields the first node and its acknowledged records. Afterwards, checks that its replicas have them all."""
    node = cluster.nodes[0]
    acknowledged = fill_streams(node)
    with verifying(node.target, seed, VERIFIED_STREAMS), acknowledged.appending(cluster.nodes):
        yield node, acknowledged
    cluster.wait_until_rebuilt(node)
    cluster.check_without_a_peer(node, acknowledged)


def doctor(server):
    """Returns the rows by name, and those of the drives by path."""
    result = server.tool("doctor", "--json", "--listen", "0")
    return {row.get("drive", row["check"]): row for row in json.loads(result.stdout)["checks"]}


def test_doctor_accepts_separate_devices_and_finds_an_unmounted_one(server):
    rows = doctor(server)
    assert rows["separate devices"]["status"] == "pass", rows
    for row in (rows[str(drive)] for drive in server.drives):
        assert row["status"] != "fail" and "1 shard" in row["found"] and "ext4" in row["found"], row
    assert server.terminate() == 0
    server.devices[1].unmount()
    row = doctor(server)[str(server.drives[1])]
    assert row["status"] == "fail" and "not mounted" in row["found"], row
    assert not any(server.drives[1].iterdir())


@pytest.mark.parametrize("filler", ["records", "another file"])
def test_a_full_drive_does_not_stop_the_other(server, seed, filler):
    acknowledged = fill_streams(server)
    (filling, *on_full), on_other = server.locate(acknowledged)
    stream = acknowledged.stream(server, filling)
    del acknowledged.records[filling]

    def is_rejected():
        response = stream.append(LARGE)
        assert response.status in (200, *RETRYABLE), response
        return b"the log is full" in response.body

    with verifying(server.target, seed, VERIFIED_STREAMS):
        with server.devices[0].filled() if filler == "another file" else contextlib.nullcontext():
            wait_until(is_rejected, "the drive is full", 300, 0)
            # These need several new segments.
            for number in range(100):
                acknowledged.append(server, on_other[number % len(on_other)], LARGE)
            assert server.states() == ["online", "online"]
            acknowledged.check(server)
        if filler == "records":
            wait_until(lambda: stream.trim(stream.tail()["seq_num"]).status == 200, "the trim is accepted")
        wait_until(lambda: acknowledged.try_append(server, on_full[0], LARGE), "the drive has space", 180, 0.5)
    server.kill_running()
    acknowledged.check(server.start())


def test_a_cluster_accepts_the_appends_of_a_full_drive(cluster, seed):
    # Otherwise the replicas could leave the drive before it is full.
    cluster.manage("balance", "pause")
    with under_load(cluster, seed) as (node, acknowledged):
        name, full = node.locate(acknowledged)[0][0], node.drives[0]
        with node.devices[0].filled():
            # More than the segments that the drive already has.
            for _ in range(160):
                acknowledged.append(node, name, LARGE)
            wait_until(lambda: node.by_drive("millrace_shard_log_full")[full], "the drive is reported as full")
            acknowledged.append_to_all(node)
            assert node.states() == ["online", "online"]
            assert not node.by_drive("millrace_shard_log_full")[node.drives[1]]


@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
def test_a_node_keeps_serving_while_a_drive_is_frozen(cluster, seed):
    with under_load(cluster, seed) as (node, acknowledged):
        syncs = lambda: node.by_drive("millrace_shard_extents_total")[node.drives[0]]
        with node.devices[1].frozen():
            wait_until(lambda: node.metric("millrace_drive_stalled"), "the stall is reported", STALL_SECONDS_MAX)
            before = syncs()
            acknowledged.append_to_all(node)
            wait_until(lambda: syncs() > before > 0, "the other drive is written")
            node.wait_for_states("online", "failed")
            cluster.wait_until_rebuilt(node)
            acknowledged.append_to_all(node)
        # The writes that were blocked complete now. The drive returns with replicas that have been replaced.
        assert node.terminate() == 0
        cluster.restart(node)
        assert node.states() == ["online", "online"]
        cluster.fill_drives(node)


def test_a_single_server_stops_when_a_drive_stays_frozen(server):
    acknowledged = fill_streams(server)
    with acknowledged.appending([server]), server.devices[1].frozen():
        message = f"drive {server.drives[1]}: a disk operation of shard 2 has not finished"
        wait_until(lambda: message in server.log(), message, STALL_SECONDS_MAX, 0.5)
    assert server.process.wait(60) == EXIT_DEVICE
    acknowledged.check(server.start())


@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
def test_a_device_that_fails_is_replaced(cluster, seed):
    with under_load(cluster, seed) as (node, acknowledged):
        device = node.devices[1]
        device.fail()
        node.wait_for_states("online", "failed")
        acknowledged.append_to_all(node)
        cluster.wait_until_rebuilt(node)

        node.kill_running()
        cluster.restart(node)
        assert node.states() == ["online", "missing"]
        node.wait_until_released(device.path)

        assert node.terminate() == 0
        node.drive("remove", device.path)
        device.replace()
        node.drive("add")
        cluster.restart(node)
        cluster.fill_drives(node)


@pytest.mark.parametrize("is_replaced", [False, True], ids=["returns in time", "returns late"])
def test_a_drive_is_unmounted_between_restarts(cluster, seed, is_replaced):
    cluster.manage("set", "repair-delay", "1s" if is_replaced else "1h")
    with under_load(cluster, seed) as (node, acknowledged):
        device = node.devices[1]
        node.kill_running()
        device.unmount()
        # Not even this setting may take the empty mount point for a blank drive.
        node.arguments.append("--replace-blank-drives")
        cluster.restart(node)
        acknowledged.append_to_all(node)
        if is_replaced:
            node.wait_until_released(device.path)
            assert node.terminate() == 0
            cluster.restart(node)
        else:
            wait_until(lambda: cluster.placement()["under_replicated"], "the replicas are reported as missing")
            assert not cluster.placement()["moves"]
        assert node.states() == ["online", "missing"] and not any(device.path.iterdir())

        assert node.terminate() == 0
        device.mount()
        cluster.restart(node)
        cluster.fill_drives(node)


def stop_instance(node):
    """Does what a cloud provider does to an instance with local NVMe."""
    node.kill_running()
    for device in node.devices:
        device.replace()


def test_blank_drives_are_labelled_and_filled_if_the_operator_has_opted_in(cluster, seed):
    # A blank drive does not wait for the delay.
    cluster.manage("set", "repair-delay", "1h")
    with under_load(cluster, seed) as (node, _):
        old_ids = node.listed("id")
        stop_instance(node)
        node.arguments.append("--replace-blank-drives")
        node.spawn()
        node.wait_for_states("online", "online")
        node.wait_until_filled()
        cluster.wait_until_healthy()
        assert not set(node.listed("id")) & set(old_ids)


def test_blank_drives_are_otherwise_left_to_the_operator(cluster, seed):
    with under_load(cluster, seed) as (node, acknowledged):
        stop_instance(node)
        before = [fingerprint(drive) for drive in node.drives]
        cluster.restart(node)
        wait_until(lambda: len(cluster.placement()["under_replicated"]) == cluster.groups_count, "the loss is known")
        acknowledged.append_to_all(node)
        acknowledged.check(node)
        assert node.states() == ["missing", "missing"]
        assert node.terminate() == 0
        assert "no drives to add" in node.drive("add", "--if-new")
        assert [fingerprint(drive) for drive in node.drives] == before

        for drive in node.drives:
            # No node has room for the lost replicas, so the cluster has kept them.
            assert "--force" in node.drive("remove", drive, status=EXIT_SYSTEM)
            node.drive("remove", "--force", drive)
        node.drive("add")
        cluster.restart(node)
        node.wait_until_filled()
        cluster.wait_until_healthy()


def test_a_removal_avoids_a_node_whose_file_system_is_full(tmp_path, driver, mount):
    with DriveCluster(tmp_path, driver, drives_count=0) as cluster:
        cluster.manage("balance", "pause")
        acknowledged = fill_streams(cluster.nodes[0])
        full, roomy = cluster.node(4), cluster.node(5)
        with LoopDevice(tmp_path / "volume") as device:
            full.data = device.path / "data"
            cluster.join(full, roomy)
            with device.filled():
                is_reported = lambda: "the file system is full" in json.dumps(cluster.status()["conditions"])
                wait_until(is_reported, "the status names the file system", 60, 0.5)
                assert cluster.status()["health"] == "degraded"
                cluster.remove(cluster.nodes[2])
                assert len(cluster.data_groups()[roomy]) == cluster.groups_count
            acknowledged.check(roomy)
            full.kill()
