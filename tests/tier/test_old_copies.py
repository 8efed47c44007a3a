"""A deployment returns on old copies of its directories, and its tier has the later history."""

import copy
import shutil
import time

import pytest

from harness.checks.acknowledged_records import Acknowledged
from harness.commands import backups, guides
from harness.commands.backups import SKIPPED
from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_process import Millrace, faults_binary, wait_until

SMALL = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "256MiB"]


def tier_arguments(folder):
    return [*SMALL, "--tier", f"file:{folder}/tier", "--tier-flush", "1s"]


def run(*arguments):
    return backups.succeeded(backups.finish(backups.spawn(*arguments, "--json")))


def wait_for_upload(folder):
    """Waits until the recovery point shows that the tier has the records that were just appended."""
    appended_ms, path = time.time() * 1000, folder / "tier/recovery-point"
    wait_until(lambda: path.exists() and int(path.read_text().split()[1]) > appended_ms, "the tier has all records", 60)


def objects(folder):
    return {path for path in (folder / "tier").rglob("*") if path.suffix == ".chunk" or "catalog" in path.parts}


def copy_directories(nodes):
    for node in nodes:
        node.kill_running()
    for node in nodes:
        shutil.copytree(node.data, f"{node.data}.copy")


def put_copies_back(nodes):
    for node in nodes:
        node.kill_running()
    for node in nodes:
        shutil.rmtree(node.data)
        shutil.move(f"{node.data}.copy", node.data)


def restored_from_tier(folder, driver):
    result = run("restore", "--force", "--from", f"file:{folder}/tier", "--data", folder / "restored", "--shards", 1)
    assert result["complete_before"], result
    return Millrace(folder / "restored", driver, tier_arguments(folder))


class OldCopy:
    """A stopped server on an old copy, and the records of both histories."""

    def __init__(self, folder, driver):
        self.server = Millrace(folder / "data", driver, [*tier_arguments(folder), "--raft-groups", "2"]).start()
        self.local = Acknowledged(self.server, {"orders": {}, "invoices": {}})
        self.local.append_to_all(self.server)
        copy_directories([self.server])
        self.later = copy.copy(self.local)
        self.later.records = copy.deepcopy(self.local.records)
        self.server.start()
        for _ in range(3):
            self.later.append_to_all(self.server)
        wait_for_upload(folder)
        put_copies_back([self.server])


@pytest.fixture
def old(tmp_path, driver):
    old = OldCopy(tmp_path, driver)
    yield old
    old.server.kill_running()


def check_new_history_is_restorable(old, tmp_path, driver):
    old.local.append_to_all(old.server)
    assert sorted(old.local.records["orders"]) == [0, SKIPPED + 1]
    wait_for_upload(tmp_path)
    old.server.kill_running()
    with restored_from_tier(tmp_path, driver) as restored:
        old.local.append_to_all(restored)
        old.local.check_exactly(restored)


@pytest.mark.smoke
@pytest.mark.guide("guides/restore.md", "Choose a history")
def test_a_server_halts_until_the_operator_abandons_the_later_history(guide, old, tmp_path, driver):
    before = objects(tmp_path)
    old.server.start_halted()
    rejected = old.local.stream(old.server, "orders").append("rejected")
    assert rejected.status == 502 and "millrace tier abandon" in rejected.json()["message"], rejected
    assert raw_http.Account(old.server.target).send("POST", "/basins", {"basin": "another-basin"}).status == 502
    old.local.check(old.server)
    assert objects(tmp_path) == before

    guides.shell(guide.script(), tmp_path, {"s3://my-bucket/millrace": f"file:{tmp_path}/tier"})
    check_new_history_is_restorable(old, tmp_path, driver)


def test_a_server_that_accepts_the_loss_at_its_start_does_not_halt(old, tmp_path, driver):
    old.server.arguments = [*old.server.arguments, "--accept-data-loss"]
    old.server.start()
    check_new_history_is_restorable(old, tmp_path, driver)


def test_the_operator_can_keep_the_history_in_the_tier(old, tmp_path, driver):
    old.server.start_halted()
    old.server.kill_running()
    with restored_from_tier(tmp_path, driver) as restored:
        old.later.append_to_all(restored)
        old.later.check_exactly(restored)


@pytest.mark.full
def test_a_whole_cluster_on_snapshots_halts_and_continues_its_own_history(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, tier_arguments(tmp_path))
    cluster.groups_count = 4
    with cluster:
        first = cluster.nodes[0]
        acknowledged = Acknowledged(first, {f"s{number}": {} for number in range(12)})
        acknowledged.append_to_all(first)
        copy_directories(cluster.nodes)
        kept = copy.deepcopy(acknowledged.records)
        for node in cluster.nodes:
            node.spawn()
        cluster.wait()
        acknowledged.append_to_all(first)
        wait_for_upload(tmp_path)
        put_copies_back(cluster.nodes)
        acknowledged.records = kept

        for node in cluster.nodes:
            node.spawn()
        wait_until(lambda: all(node.is_halted() for node in cluster.nodes), "all nodes halt", 60)
        result = run("tier", "abandon", f"file:{tmp_path}/tier", "--accept-data-loss")
        assert result == {"groups_count": 5, "skipped_seq_nums": SKIPPED}
        cluster.wait_until_healthy()
        acknowledged.append_to_all(first)
        assert all(sorted(records) == [0, SKIPPED + 1] for records in acknowledged.records.values())
        wait_for_upload(tmp_path)
    with restored_from_tier(tmp_path, driver) as restored:
        acknowledged.append_to_all(restored)
        acknowledged.check_exactly(restored)


def test_after_an_abandonment_a_node_receives_no_record_until_it_has_stored_the_level_of_the_tier(tmp_path, driver):
    def is_marked(node):
        return "required_feature_level = 5" in (node.data / "millrace.toml").read_text()

    def has_record(node):
        return any(b"after the abandonment" in segment.read_bytes() for segment in node.data.rglob("*.seg"))

    cluster = Cluster(tmp_path, driver, tier_arguments(tmp_path))
    cluster.groups_count = 2
    for node in cluster.nodes:
        node.binary = faults_binary()
        node.environment["MILLRACE_FAULTS"] = "level:is=4,"
    with cluster:
        *quorum, late = cluster.nodes
        acknowledged = Acknowledged(late, {f"s{number}": {} for number in range(4)})
        acknowledged.append_to_all(late)
        copy_directories(cluster.nodes)
        for node in cluster.nodes:
            node.environment["MILLRACE_FAULTS"] = ""
            node.spawn()
        cluster.wait_until_healthy()
        finalize = ["cluster", "finalize", "--yes", "--endpoint", late.target]
        wait_until(lambda: not run(*finalize)["warnings"], "the tier has the level", 120)
        put_copies_back(cluster.nodes)

        is_stalled = cluster.fault(late, "mark:stall")
        is_stalled.touch()
        # The late node starts last, so that the others lead. All handshakes still have the earlier level.
        for nodes in (quorum, [late]):
            for node in nodes:
                node.spawn()
            for node in nodes:
                wait_until(node.is_halted, "the node halts", 60)
        run("tier", "abandon", f"file:{tmp_path}/tier", "--accept-data-loss")
        cluster.wait(quorum)
        acknowledged.append_to_all(quorum[0])
        assert RetryingBasin.create(quorum[0].target).create_stream().append("after the abandonment").status == 200
        assert all(map(is_marked, quorum)) and all(map(has_record, quorum))
        time.sleep(1)
        assert not is_marked(late) and not has_record(late)
        wait_until(lambda: "until it has stored feature level 5" in str(cluster.status()), "the status names the cause")

        is_stalled.unlink()
        cluster.wait_until_healthy()
        assert is_marked(late)
        wait_until(lambda: has_record(late), "the late node catches up", 60)
        acknowledged.check_exactly(late)
