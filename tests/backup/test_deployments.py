"""A location of backups belongs to one deployment, and to those that were restored from it."""

import json
import shutil

import pytest

from harness.commands.backups import (
    back_up,
    delete_backups,
    finish,
    list_backups,
    restore,
    spawn,
    spawn_backup,
    succeeded,
)
from harness.protocols import raw_http
from harness.servers.millrace_drives import fingerprint
from harness.servers.millrace_process import Millrace, free_port

SMALL = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--raft-groups", "1"]
BASIN = "shop-basin"
with_old_backups = pytest.mark.parametrize("is_old", [False, True], ids=["with-id", "before-0.9"])


def orders(server, name="orders"):
    return raw_http.Basin(server.target, BASIN).stream(name)


def create_orders(server, body):
    basin = raw_http.Account(server.target).create_basin(name=BASIN)
    assert basin.create_stream(name="orders").append(body).status == 200


def take(server, location, is_old=False):
    """Takes a backup, and returns its name. An old one has the manifest of versions 0.5.0 to 0.8.0."""
    name = back_up(server, location)["name"]
    if is_old:
        path = location / name / "manifest.json"
        manifest = json.loads(path.read_text())
        del manifest["deployment"]
        path.write_text(json.dumps(manifest))
    return name


def restore_orders(server, location, *more):
    words = ["restore-stream", f"{BASIN}/orders", "--to", f"{BASIN}/copy", "--from", location]
    return finish(spawn(*words, "--json", "--endpoint", server.target, *more))


def delete(location, *words):
    return finish(spawn("backup", "delete", "--json", "--yes", "--from", location, *words))


def assert_refused(result, *texts):
    assert result.returncode == 2 and all(text in result.stderr for text in texts), result


@with_old_backups
def test_no_command_chooses_among_unrelated_deployments(tmp_path, driver, is_old):
    backups, other = tmp_path / "backups", tmp_path / "other"
    with Millrace(tmp_path / "a", driver, SMALL) as production, Millrace(tmp_path / "b", driver, SMALL) as staging:
        create_orders(production, "production")
        create_orders(staging, "staging")
        own = take(production, backups, is_old)
        before = fingerprint(backups)
        for flags in [[], ["--full"]]:
            assert_refused(finish(spawn_backup(staging, backups, *flags)), "another deployment", "of its own")
        assert fingerprint(backups) == before

        foreign = take(staging, other, is_old)
        shutil.move(other / foreign, backups)
        before = fingerprint(backups)
        topic = ["restore-topic", "t", "--to", "u", "--basin", BASIN, "--from", backups]
        for result in [
            restore(backups, tmp_path / "restored"),
            restore_orders(production, backups),
            finish(spawn(*topic, "--endpoint", production.target)),
        ]:
            assert_refused(result, "several deployments", own, foreign, "--backup")
        assert not (tmp_path / "restored").exists()
        assert_refused(finish(spawn_backup(production, backups)), "another deployment")
        succeeded(restore_orders(production, backups, "--backup", own))
        assert orders(production, "copy").read(seq_num=0).json()["records"][0]["body"] == "production"

        labels = {backup["name"]: backup["deployment"] for backup in list_backups(backups)}
        assert_refused(delete(backups, foreign), "several deployments", "--deployment")
        assert_refused(delete(backups, own, foreign, "--deployment", labels[own]), f"{foreign} is of deployment")
        assert fingerprint(backups) == before
        succeeded(delete(backups, foreign, "--deployment", labels[foreign]))
        latest = back_up(production, backups)
        assert latest["copied_bytes"] < latest["bytes"]
        assert {backup["deployment"] for backup in list_backups(backups)} == {latest["deployment"]}


@with_old_backups
def test_a_restored_deployment_continues_until_the_original_returns(tmp_path, driver, is_old):
    backups, own = tmp_path / "backups", tmp_path / "own"
    with Millrace(tmp_path / "original", driver, SMALL) as original:
        create_orders(original, "first")
        take(original, backups, is_old)
        succeeded(restore(backups, tmp_path / "copy", shards=1))
        with Millrace(tmp_path / "copy", driver, SMALL) as copy:
            take(copy, own, is_old)
            assert_refused(finish(spawn_backup(original, own)), "another deployment")
            continued = take(copy, backups, is_old)
            assert succeeded(restore_orders(copy, backups))["backup"] == continued
        assert succeeded(restore(backups, tmp_path / "again", shards=1))["backup"]["name"] == continued
        if not is_old:
            assert_refused(restore_orders(original, backups), "several deployments")

        returned = finish(spawn_backup(original, backups))
        assert returned.returncode == 0 and "a restore needs --backup" in returned.stderr, returned
        assert_refused(restore(backups, tmp_path / "third"), "several deployments")
        assert_refused(delete(backups, continued), "--deployment")


def test_a_second_restore_continues_and_prunes_the_backups_of_the_first(tmp_path, driver):
    backups = tmp_path / "backups"
    with Millrace(tmp_path / "original", driver, SMALL) as original:
        create_orders(original, "first")
        first = back_up(original, backups)
    for name in ["failed", "final"]:
        succeeded(restore(backups, tmp_path / name, "--backup", first["name"], shards=1))
        with Millrace(tmp_path / name, driver, SMALL) as restored:
            latest = back_up(restored, backups)
    delete_backups(backups, first)
    assert succeeded(restore(backups, tmp_path / "again", shards=1))["backup"] == latest


def test_a_server_that_has_become_a_cluster_is_the_same_deployment(tmp_path, driver):
    backups = tmp_path / "backups"
    with Millrace(tmp_path / "data", driver, SMALL) as server:
        create_orders(server, "first")
        alone = back_up(server, backups)
    with Millrace(tmp_path / "data", driver, [*SMALL, "--peer-listen", f"127.0.0.1:{free_port()}"]) as member:
        latest = back_up(member, backups)
        assert latest["deployment"] == alone["deployment"]
        assert succeeded(restore_orders(member, backups))["backup"] == latest["name"]
