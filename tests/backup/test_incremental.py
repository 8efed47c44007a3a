"""Incremental backups, their deletion, and backups of servers with a tier."""

import base64
import concurrent.futures
import os
import shutil
import subprocess

import pytest

from harness.checks.acknowledged_records import Acknowledged
from harness.commands.backups import back_up, delete_backups, list_backups, restore, succeeded
from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace, wait_until
from harness.suite.markers import full_except_first

SMALL = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB"]
STREAMS = {f"stream-{number}": {} for number in range(12)}


@pytest.fixture
def server(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, SMALL) as server:
        yield server


def size_of(folder):
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def check_restore(backups, data, driver, acknowledged, *tier):
    succeeded(restore(backups, data, *tier, shards=1))
    with Millrace(data, driver, tier) as restored:
        acknowledged.check(restored)
        acknowledged.append_to_all(restored)


@pytest.mark.parametrize(
    ("streams_count", "ratio_max"), full_except_first([(100, 0.05), (2000, 0.02)]), ids=["few", "thousands"]
)
def test_one_percent_more_data_in_every_stream_is_copied_alone(server, tmp_path, streams_count, ratio_max):
    basin = raw_http.Account(server.target).create_basin({"create_stream_on_append": True})
    streams, backups = [basin.stream(f"s{number}") for number in range(streams_count)], tmp_path / "backups"

    def append_to_all(records_count):
        append = lambda stream: stream.append(*(os.urandom(500).hex() for _ in range(records_count))).status
        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            assert set(pool.map(append, streams)) == {200}

    append_to_all(100)
    first = back_up(server, backups)
    append_to_all(1)
    second = back_up(server, backups)
    assert first["copied_bytes"] == first["bytes"] < second["bytes"]
    assert second["copied_bytes"] <= size_of(backups / second["name"]) <= ratio_max * first["copied_bytes"]


@pytest.mark.smoke
def test_backups_can_be_deleted_in_any_order(server, tmp_path, driver):
    acknowledged, backups, taken = Acknowledged(server, STREAMS), tmp_path / "backups", []
    for _ in range(3):
        acknowledged.append_to_all(server)
        taken.append(back_up(server, backups))
    assert delete_backups(backups, taken[1])["kept_bytes"] > 0
    assert delete_backups(backups, taken[0])["kept_bytes"] > 0
    assert list_backups(backups) == taken[2:]
    check_restore(backups / taken[2]["name"], tmp_path / "restored", driver, acknowledged)
    full = back_up(server, backups, "--full")
    assert delete_backups(backups, taken[2])["kept_bytes"] == 0
    assert [path.name for path in backups.iterdir()] == [full["name"]]


def test_a_deletion_keeps_the_chunks_of_a_renamed_backup(server, tmp_path, driver):
    acknowledged, backups = Acknowledged(server, STREAMS), tmp_path / "backups"
    acknowledged.append_to_all(server)
    first, second = back_up(server, backups), back_up(server, backups)
    renamed = (backups / second["name"]).rename(backups / "before-upgrade")
    assert delete_backups(backups, first)["kept_bytes"] > 0
    check_restore(renamed, tmp_path / "restored", driver, acknowledged)


def test_a_folder_that_was_removed_by_hand_breaks_no_later_backup(server, tmp_path, driver):
    acknowledged, backups = Acknowledged(server, STREAMS), tmp_path / "backups"
    acknowledged.append_to_all(server)
    first, _ = back_up(server, backups), back_up(server, backups)
    shutil.rmtree(backups / first["name"])
    back_up(server, backups)
    assert [backup["is_complete"] for backup in list_backups(backups)] == [False, True]
    check_restore(backups, tmp_path / "restored", driver, acknowledged)


@pytest.mark.parametrize("is_larger_than_the_log", full_except_first([False, True]))
def test_a_backup_of_all_storage_classes_needs_none_of_their_buckets(tmp_path, driver, is_larger_than_the_log):
    buckets, backups, log = tmp_path / "buckets", tmp_path / "backups", ["--log-bytes-max", "160MiB"]
    buckets.mkdir()
    zones = ",".join(f"file:{buckets}/zone-{number}" for number in range(3))
    arguments = [*SMALL, *log, "--tier", f"file:{buckets}/tier", "--tier-express", zones]
    with Millrace(tmp_path / "data", driver, arguments) as server:
        acknowledged = Acknowledged(server, {it: {"storage_class": it} for it in ["native", "standard", "express"]})
        acknowledged.append_to_all(server)
        if is_larger_than_the_log:
            for _ in range(250):
                acknowledged.append(server, "native", "x" * 900_000)
            wait_until(lambda: server.metric("millrace_shard_tier_only_bytes") > 0, "some records are only in the tier")
        back_up(server, backups)
        acknowledged.append_to_all(server)
        taken = back_up(server, backups)
        assert taken["streams_count"] == 3 and taken["copied_bytes"] < taken["bytes"]
    shutil.rmtree(buckets)
    tier = ["--tier", f"file:{tmp_path / 'new-tier'}"]
    for data, options in [("plain", []), ("tiered", tier)]:
        refused = restore(backups, tmp_path / data, *options, stdin=subprocess.DEVNULL)
        assert refused.returncode == 2 and "2 Standard or Express streams" in refused.stderr, refused
        assert not (tmp_path / data).exists() and not (tmp_path / "new-tier").exists()
        report = succeeded(restore(backups, tmp_path / data, *options, "--yes", shards=1))
        assert report["restored_as_native_count"] == 2
    shutil.rmtree(backups)
    with Millrace(tmp_path / "plain", driver) as restored:
        acknowledged.check(restored)
    with Millrace(tmp_path / "tiered", driver, [*tier, *log]) as restored:
        acknowledged.append_to_all(restored)
        acknowledged.check(restored)
        assert acknowledged.stream(restored, "standard").send("GET").json()["storage_class"] == "standard"


def test_an_encrypted_standard_stream_keeps_its_key(tmp_path, driver):
    key, backups = {"s2-encryption-key": base64.b64encode(bytes(32)).decode()}, tmp_path / "backups"
    other_key = {"s2-encryption-key": base64.b64encode(b"o" * 32).decode()}
    with Millrace(tmp_path / "data", driver, [*SMALL, "--tier", f"file:{tmp_path / 'tier'}"]) as server:
        basin = raw_http.Account(server.target).create_basin({"stream_cipher": "aegis-256"})
        # The claims are spread over the groups, so their IDs differ from those in the class shard.
        names = [basin.create_stream({"storage_class": "standard"}, f"s{number}").name for number in range(3)]
        for name in names:
            assert basin.stream(name).append("before", headers=key).status == 200
        leased = basin.create_stream({"storage_class": "standard"})
        assert leased.send("POST", "/lease", {"holder": "writer", "duration_ms": 600_000}).status == 200
        assert leased.append("no token", headers=key).code == "lease_held"
        back_up(server, backups)
    for data, expected in [("restored", ["before", "after"]), ("restored-again", ["before", "after", "after"])]:
        succeeded(restore(backups, tmp_path / data, "--yes", shards=1))
        with Millrace(tmp_path / data, driver) as restored:
            for stream in map(raw_http.Basin(restored.target, basin.name).stream, names):
                assert stream.append("wrong", headers=other_key).code == "decryption_failed"
                assert stream.append("after", headers=key).status == 200
                assert [it["body"] for it in stream.read(headers=key, seq_num=0).json()["records"]] == expected
            back_up(restored, backups)
