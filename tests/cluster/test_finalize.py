"""`millrace cluster finalize`, the refusal of data of a later feature level, and the comparison of settings.

Fault injection makes a node pretend to support another level. tests/upgrade runs two real versions together.
"""

import json
import shutil
import subprocess

import pytest
from harness.checks.acknowledged_records import Acknowledged
from harness.commands.backups import back_up, finish, restore, spawn, spawn_backup, succeeded
from harness.commands.client_command import Cli
from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_drives import DriveServer, fingerprint
from harness.servers.millrace_process import Millrace, faults_binary, wait_until

ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "256MiB"]
STREAMS = {"a": {}, "b": {}}
EARLIER, THIS, LATER = "level:is=4,", "", "level:is=6,"
TOO_NEW = "it has feature level 6, but this version of Millrace supports only levels up to 5"
EXIT_CORRUPT = 65


def install(node, version):
    """Makes the node run `version` from its next start on."""
    node.binary = faults_binary()
    node.environment["MILLRACE_FAULTS"] = version
    return node


def restart(cluster, node, version):
    assert node.terminate() == 0
    install(node, version).spawn()
    cluster.wait()


def new_cluster(folder, driver, *versions):
    cluster = Cluster(folder, driver, ARGUMENTS)
    cluster.groups_count = 2
    for node, version in zip(cluster.nodes, versions, strict=True):
        install(node, version)
    return cluster


def run(*arguments):
    return finish(spawn(*arguments, stdin=subprocess.DEVNULL))


def finalize(node, *flags):
    return run("cluster", "finalize", "--json", "--endpoint", node.target, *flags)


def level_of(node):
    return node.metric("millrace_feature_level ")


def is_marked(data):
    return "required_feature_level = 5" in (data / "millrace.toml").read_text()


def use_feature(node):
    request = {"basin": "next-feature-level", "config": {"allow_multiple_keys": True}}
    return RetryingBasin(node.target, "unused").send("POST", "/basins", request)


def finalize_with_tier(server):
    wait_until(lambda: not succeeded(finalize(server, "--yes"))["warnings"], "the tier has the level", 120)


def test_a_token_from_before_the_finalization_has_no_known_issuer(tmp_path, driver):
    def issue(name, *flags):
        return Cli(server.target).text("token", "issue", name, "--allow=all", "--basins=*", *flags).strip()

    with install(Millrace(tmp_path / "data", driver, ARGUMENTS), EARLIER) as server:
        assert server.terminate() == 0
        install(server, THIS).start()
        as_lead = f"--token={issue('lead')}"
        issue("early", as_lead)
        issue("rotated")
        Cli(server.target).run("token", "revoke", "rotated", "--keep-issued", "--yes")
        succeeded(finalize(server, "--yes"))
        issue("late", as_lead)
        cli = Cli(server.target)
        notes = cli.run("token", "revoke", "lead", "--yes").stderr.decode()
        assert "by its tokens: late\n" in notes and "with no known issuer, which may be lead: early\n" in notes
        server.kill()
        assert [token["id"] for token in Cli(server.start().target).json("token", "list")] == ["early"]


@pytest.mark.smoke
def test_a_basin_that_has_the_name_of_the_lost_and_found_basin_stays_usable(tmp_path, driver):
    name = "millrace-lost-found"
    with install(Millrace(tmp_path / "data", driver, ARGUMENTS), EARLIER) as server:
        raw_http.Account(server.target).create_basin({"create_stream_on_append": True}, name).stream("s").append("own")
        assert server.terminate() == 0
        succeeded(finalize(install(server, THIS).start(), "--yes"))
        account = raw_http.Account(server.target)
        scope = {"basins": {"prefix": name}, "streams": {"prefix": ""}, "ops": ["read", "list-streams"]}
        issued = account.send("POST", "/access-tokens", {"id": "scoped", "scope": scope})
        scoped = {"authorization": "Bearer " + issued.json()["access_token"]}
        read = raw_http.Basin(server.target, name).stream("s").read(scoped, seq_num=0)
        assert [record["body"] for record in read.json()["records"]] == ["own"]
        assert account.send("PUT", f"/basins/{name}", {}).status == 200
        lost_found = raw_http.Basin(server.target, f"{name}-2")
        assert lost_found.send("GET", "/streams").json()["streams"] == []
        assert lost_found.send("GET", "/streams", headers=scoped).status == 403


def test_a_single_server_keeps_its_level_until_it_is_finalized(tmp_path, driver):
    tier = f"file:{tmp_path}/tier"
    with install(Millrace(tmp_path / "data", driver, [*ARGUMENTS, "--tier", tier]), EARLIER) as server:
        acknowledged = Acknowledged(server, STREAMS)
        acknowledged.append_to_all(server)
        assert server.terminate() == 0
        install(server, THIS).start()
        status = run("cluster", "status", "--endpoint", server.target).stdout
        assert "feature level 4; a rollback is possible\nwaiting for `millrace cluster finalize`" in status
        assert "run `millrace cluster finalize`" in use_feature(server).json()["message"]
        earlier = back_up(server, tmp_path / "backups")
        unconfirmed = finalize(server)
        assert unconfirmed.returncode == 2 and "It cannot be undone" in unconfirmed.stderr, unconfirmed
        assert not is_marked(server.data) and server.metric("millrace_rollback_possible") == 1

        finalize_with_tier(server)
        assert is_marked(server.data) and server.metric("millrace_rollback_possible") == 0
        assert "a rollback is not possible" in run("cluster", "status", "--endpoint", server.target).stdout
        assert use_feature(server).status == 201
        assert succeeded(finalize(server))["previous_feature_level"] == 5
        later = back_up(server, tmp_path / "backups")
        server.kill()
        assert level_of(server.start()) == 5
        acknowledged.check(server)

    for backup, expects_mark in [(earlier, False), (later, True)]:
        for kind, flags in {"local": [], "tiered": ["--tier", f"{tier}-{expects_mark}"]}.items():
            data = tmp_path / f"{kind}-{expects_mark}"
            succeeded(restore(tmp_path / "backups", data, "--backup", backup["name"], *flags, shards=1))
            assert is_marked(data) == expects_mark


def test_leases_and_keys_keep_other_writers_out_only_after_finalization(tmp_path, driver):
    def accepts_two_keys(stream):
        statuses = [stream.append("x", headers={"s2-encryption-key": letter * 42 + "A="}).status for letter in "AB"]
        return statuses == [200, 200]

    with install(Millrace(tmp_path / "data", driver, ARGUMENTS), EARLIER) as server:
        account = raw_http.Account(server.target)
        basin = account.create_basin({"stream_cipher": "aegis-256", "allow_multiple_keys": False})
        refused = account.send("PATCH", f"/basins/{basin.name}", {"allow_multiple_keys": True})
        assert "run `millrace cluster finalize`" in refused.json()["message"]
        old, leased = basin.create_stream(), account.create_basin().create_stream()
        request = {"holder": "writer", "duration_ms": 600_000}
        refused = leased.send("POST", "/lease", request | {"attempt_id": "first"})
        assert "run `millrace cluster finalize`" in refused.json()["message"]
        assert leased.send("POST", "/lease", request).json()["generation"] == 1, "the way back needs the old numbers"
        assert leased.append("x").status == 200
        assert server.terminate() == 0
        install(server, THIS).start()

        succeeded(finalize(server, "--yes"))
        leased = raw_http.Basin(server.target, leased.basin.name).stream(leased.name)
        wait_until(lambda: leased.append("x").status == 409, "the shard has the level")
        assert leased.fence("").status == 200
        assert leased.send("POST", "/lease", request | {"attempt_id": "first"}).json()["generation"] > 10**15
        basin = raw_http.Basin(server.target, basin.name)
        assert accepts_two_keys(basin.stream(old.name)) and not accepts_two_keys(basin.create_stream())


def test_a_cluster_is_finalized_only_once_every_node_supports_the_level(tmp_path, driver):
    with new_cluster(tmp_path, driver, THIS, THIS, EARLIER) as cluster:
        first, _, last = cluster.nodes
        acknowledged = Acknowledged(first, STREAMS)
        acknowledged.append_to_all(last)
        cluster.wait_until_healthy()
        assert [node["feature_level_max"] for node in cluster.status()["nodes"]] == [5, 5, 4]
        assert f"node {last.peer} runs a version of Millrace without feature level 5" in finalize(first, "-y").stderr
        assert "which lacks feature level 5" in finalize(last, "--yes").stderr
        assert last.terminate() == 0
        assert f"node {last.peer} is unreachable" in finalize(first, "--yes").stderr
        assert cluster.status()["upgrade"]["can_roll_back"]
        assert not any(is_marked(node.data) for node in cluster.nodes)

        is_full = cluster.fault(install(last, THIS), "mark:enospc")
        is_full.touch()
        last.spawn()
        cluster.wait()
        assert f"node {last.peer} has not stored feature level 5" in finalize(first, "--yes").stderr
        upgrade = cluster.status()["upgrade"]
        assert upgrade["feature_level"] == 4 and upgrade["is_finalizing"] and not upgrade["can_roll_back"]
        first.kill()
        first.spawn()
        cluster.wait()
        acknowledged.append_to_all(last)

        is_full.unlink()
        succeeded(finalize(last, "--yes"))
        wait_until(lambda: all(level_of(node) == 5 for node in cluster.nodes), "every node has the level")
        assert last.terminate() == 0
        before = fingerprint(last.data)
        install(last, EARLIER).spawn()
        assert last.process.wait(60) == EXIT_CORRUPT and "it has feature level 5" in last.log()
        assert fingerprint(last.data) == before
        install(last, THIS).spawn()
        cluster.wait()
        acknowledged.check(last)


def test_a_joining_node_and_an_old_copy_take_the_level_of_their_cluster(tmp_path, driver):
    with new_cluster(tmp_path, driver, THIS, THIS, EARLIER) as cluster:
        first, _, third = cluster.nodes
        restart(cluster, third, THIS)
        joined = cluster.add_node_without_replicas()
        assert joined.terminate() == 0 and not is_marked(joined.data)
        shutil.copytree(joined.data, tmp_path / "copy")
        joined.spawn()
        cluster.wait()
        succeeded(finalize(joined, "--yes"))

        joined.kill()
        shutil.rmtree(joined.data)
        (tmp_path / "copy").rename(joined.data)
        install(joined, EARLIER).spawn()
        refusal = f"node {joined.peer} supports only feature level 4"
        wait_until(lambda: refusal in first.log() and refusal in joined.log(), "both sides log the refusal", 60)
        joined.kill()
        install(joined, THIS).spawn()
        wait_until(lambda: is_marked(joined.data), "the copy has the level", 60)


def test_a_new_cluster_starts_at_the_highest_level_and_names_settings_that_differ(tmp_path, driver):
    cluster = new_cluster(tmp_path, driver, THIS, THIS, THIS)
    odd = cluster.nodes[2]
    odd.arguments += ["--kafka-basin", "other-topics"]
    with cluster:
        cluster.wait_until_healthy()
        (warning,) = wait_until(lambda: cluster.status()["warnings"], "the status has a warning")
        assert "`kafka-basin`" in warning and f"other-topics on node {odd.peer}" in warning
        cluster.add_node_without_replicas()
        assert [level_of(node) for node in cluster.nodes] == [5] * 4


def test_a_directory_a_drive_and_a_tier_of_a_later_level_are_refused_and_not_changed(tmp_path, driver):
    tier = f"file:{tmp_path}/tier"
    server = DriveServer(tmp_path / "data", driver, [*ARGUMENTS, "--tier", tier], drives_count=1)
    server.drive("add")
    with server:
        assert server.terminate() == 0
        shutil.copytree(server.data, tmp_path / "copy")
        finalize_with_tier(install(server, LATER).start())
        assert TOO_NEW in finish(spawn_backup(server, tmp_path / "backups")).stderr
        assert server.terminate() == 0
    places = [server.data, server.drives[0], *(each for each in (tmp_path / "tier").iterdir() if each.name != "probe")]
    before = list(map(fingerprint, places))

    assert TOO_NEW in install(server, THIS).failed_start(EXIT_CORRUPT)
    for command in [
        ["inspect", server.data],
        ["drive", "rebalance", "--data", server.data, *server.drives_flag()],
        ["restore", "--from", tier, "--take-over", "--data", tmp_path / "restored"],
        ["tier", "abandon", tier, "--accept-data-loss"],
    ]:
        result = run(*command)
        assert result.returncode != 0 and TOO_NEW in result.stderr, result
    server.data = tmp_path / "copy"
    assert f"tier is `{tier}`: {TOO_NEW}" in server.failed_start(status=2)
    server.arguments = ARGUMENTS
    assert f"drive {server.drives[0]}: {TOO_NEW}" in server.failed_start()
    assert list(map(fingerprint, places)) == before and not (tmp_path / "restored").exists()


def test_a_backup_of_a_later_level_is_neither_restored_nor_deleted(tmp_path, driver):
    backups = tmp_path / "backups"
    with Millrace(tmp_path / "data", driver, ARGUMENTS) as server:
        back_up(server, backups)
        name = back_up(server, backups)["name"]
    manifest = backups / name / "manifest.json"
    manifest.write_text(json.dumps({**json.loads(manifest.read_text()), "feature_level": 6}))
    before = fingerprint(backups)
    for result in [restore(backups, tmp_path / "restored"), run("backup", "delete", "--from", backups, name, "--yes")]:
        assert result.returncode != 0 and TOO_NEW in result.stderr, result
    assert fingerprint(backups) == before and not (tmp_path / "restored").exists()
