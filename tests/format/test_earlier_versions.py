"""Data directories, clusters, backups and tiers that earlier versions created keep working. See `make_fixtures.py`."""

import json
import pathlib
import subprocess
import tarfile

import pytest

import fixture_many_streams as many_streams
from fixture_content import append_and_read, continue_era, create_basin, renew_catalogs, wait_for_compaction, write_bulk
from fixture_rewind import continue_after_rewind
from fixture_servers import (
    ROOT_TOKEN,
    Client,
    FixtureCluster,
    FixtureNode,
    drives_arguments,
    express_urls,
    tier_arguments,
)
from fixture_state import ENCRYPTION_KEY, KEY_HEADER, VARYING, assert_state, read_partition, read_state, read_stream
from harness.commands import backups
from harness.servers.millrace_process import wait_until

HERE = pathlib.Path(__file__).parent
VERSIONS = ["0.5.0", *(pytest.param(version, marks=pytest.mark.full) for version in ("0.6.0", "0.7.0", "0.8.0"))]
CLUSTERS = [
    *(pytest.param("0.5.0", f"cluster-{origin}", marks=pytest.mark.full) for origin in ("init", "join", "grown")),
    pytest.param("0.6.0", "cluster", marks=pytest.mark.full),
    ("0.7.0", "cluster"),
    pytest.param("0.8.0", "cluster", marks=pytest.mark.full),
]
REWOUND_SERVERS = [
    ("0.6.0", "restored"),
    *((version, name) for version in ("0.7.0", "0.8.0") for name in ("restored", "abandoned")),
]
RECOVERED_CLUSTERS = [(version, "recovered") for version in ("0.6.0", "0.7.0", "0.8.0")]


def unpack(version, name, folder):
    """Extracts an archive, and returns its expectations."""
    with tarfile.open(HERE / version / f"{name}.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return json.loads((folder / "expected.json").read_text())


def run(*arguments):
    environment = {"S2_ACCESS_TOKEN": ROOT_TOKEN, "S2_ENCRYPTION_KEY": ENCRYPTION_KEY}
    result = backups.finish(backups.spawn(*arguments, environment=environment))
    assert result.returncode == 0, result


def restore_after_confirmation(location, data, *options):
    refused = backups.restore(location, data, *options, stdin=subprocess.DEVNULL)
    assert refused.returncode == 2 and "will be restored as Native" in refused.stderr and not data.exists(), refused
    return backups.succeeded(backups.restore(location, data, *options, "--yes"))


def check_write_through_streams(server):
    """These streams are now Native. In the buckets, only write-through objects have their last records."""
    assert "are stored as Native" in server.log_path.read_text()
    early, late = Client(server, "early-classes"), Client(server, "late-classes")
    for name in ("standard", "express"):
        assert read_stream(early.stream(name))["records"][-1]["body"] == "last"
        assert early.call("GET", f"/streams/{name}")["storage_class"] == name
        described = [basin.call("GET", f"/streams/{name}/description")["storage_class"] for basin in (early, late)]
        assert described == ["native", name]


def check_and_continue(server, expected):
    """Checks that the server has everything, and uses it. Returns the new state."""
    assert_state(read_state(server), expected["state"])
    for name, value in expected.get("metrics", {}).items():
        assert server.metric(name) == value, name
    for era, memory in expected["memory"].items():
        continue_era(server, era, memory)
    for name, basin in expected["state"]["basins"].items():
        if name.endswith("-classes"):
            for stream in basin["streams"]:
                append_and_read(Client(server, name).stream(stream), "upgraded")
    for era in expected["memory"]:
        wait_for_compaction(server, era)
    return read_state(server)


def check_single_server(server, expected):
    """Also recovers from a log of both versions, and then from a checkpoint of this version."""
    state = check_and_continue(server, expected)
    assert_state(read_state(server.restart()), state)
    assert server.terminate() == 0
    assert_state(read_state(server.start()), state)


def check_finalization(server):
    """Raises the feature level, and recovers from a checkpoint of the latest level."""

    def checkpoints():
        return {path.read_bytes() for path in server.data.parent.rglob("checkpoint")}

    state = read_state(server)
    run("cluster", "finalize", "--yes", "--endpoint", server.target)
    before = checkpoints()
    # A server writes a checkpoint when it stops only after enough appends.
    write_bulk(create_basin(server, f"finalized{VARYING}"), "bulk", 17)
    assert server.terminate() == 0 and checkpoints() - before
    assert_state(read_state(server.start()), state)
    assert server.metric("millrace_feature_level ") == server.metric("millrace_feature_level_max")


def check_tier_continues(server, folder):
    """An upgrade must never halt a deployment, so appends still succeed after each leader has written to the bucket."""
    for stream in renew_catalogs(server, folder, "upgraded"):
        append_and_read(stream, "after the catalog")


def restore_tier(folder, needs_confirmation=False):
    # `--force` makes the test independent of the age of the objects.
    options = ["--force", "--from-express", express_urls(folder)]
    arguments = [f"file:{folder}/bucket", folder / "restored", *options]
    if needs_confirmation:
        return restore_after_confirmation(*arguments)
    return backups.succeeded(backups.restore(*arguments, stdin=subprocess.DEVNULL))


@pytest.mark.parametrize("version", [pytest.param("0.5.0", marks=pytest.mark.smoke), "0.6.0", "0.7.0", "0.8.0"])
def test_a_killed_server_keeps_everything(tmp_path, driver, version):
    expected = unpack(version, "single", tmp_path)
    run("inspect", tmp_path / "data")
    with FixtureNode(tmp_path, driver) as server:
        check_single_server(server, expected)


@pytest.mark.parametrize("version", ["0.5.0", "0.8.0"])
def test_a_server_with_drives_keeps_everything(tmp_path, driver, version):
    expected = unpack(version, "drives", tmp_path)
    with FixtureNode(tmp_path, driver, ["--shards", "auto", *drives_arguments(tmp_path)]) as server:
        check_single_server(server, expected)
        check_finalization(server)


@pytest.mark.parametrize("name", ["data", *(pytest.param(each, marks=pytest.mark.full) for each in ("tier", "backup"))])
def test_what_version_0_8_wrote_before_its_finalization_is_kept_at_level_3(tmp_path, driver, name):
    expected = unpack("0.8.0", "unfinalized", tmp_path)
    arguments = ["--shards", "auto", *tier_arguments(tmp_path)]
    if name == "tier":
        restore_tier(tmp_path)
    elif name == "backup":
        restore_after_confirmation(tmp_path / "backups", tmp_path / "restored")
        arguments = ["--shards", "auto"]
    with FixtureNode(tmp_path, driver, arguments, "data" if name == "data" else "restored") as server:
        check_single_server(server, expected)
        assert server.metric("millrace_feature_level ") == 3
        check_finalization(server)


@pytest.mark.parametrize(("version", "name"), CLUSTERS)
def test_a_cluster_keeps_everything_survives_a_failover_and_grows(tmp_path, driver, version, name):
    expected = unpack(version, name, tmp_path)
    has_tier = (tmp_path / "bucket").exists()
    with FixtureCluster(tmp_path, name, driver, tier_arguments(tmp_path) if has_tier else []) as cluster:
        state = check_and_continue(cluster.start_nodes(), expected)

        leader = cluster.leader("early-orders")
        leader.kill_running()
        cluster.wait([node for node in cluster.nodes if node is not leader])
        assert_state(read_state(cluster), state)
        append_and_read(create_basin(cluster, f"failover{VARYING}").create_stream(name="new"), "without a node")

        (added,) = cluster.start_nodes().grow(1)
        assert_state(read_state(added), state)
        append_and_read(Client(added, f"failover{VARYING}").stream("new"), "through the new node")
        if has_tier:
            check_tier_continues(cluster, tmp_path)


@pytest.mark.ci
def test_a_cluster_from_cluster_init_adds_a_node_once_one_member_has_a_join_secret(tmp_path, driver):
    state = unpack("0.5.0", "cluster-init", tmp_path)["state"]
    with FixtureCluster(tmp_path, "cluster-init", driver, has_join_secret=False) as cluster:
        member = cluster.start_nodes().nodes[1]
        added = cluster.node(4)
        cluster.has_secret = True
        cluster.spawn_seeds(added)
        wait_until(lambda: "has no join secret. Restart it with" in added.log(), "the new node names the remedy")

        assert member.terminate() == 0
        cluster.share_secret(member)
        cluster.nodes.append(added)
        cluster.start_nodes()
        wait_until(lambda: cluster.data_groups()[added], "the new node gets replicas", 120, 0.3)
        cluster.manage("balance", "pause")
        cluster.wait_until_healthy()
        assert_state(read_state(added), state)


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("kind", ["full", "incremental"])
def test_a_backup_is_restored(tmp_path, driver, version, kind):
    expected = unpack(version, "backups", tmp_path)[kind]
    restore_after_confirmation(tmp_path / "backups", tmp_path / "data", "--backup", expected["name"])
    with FixtureNode(tmp_path, driver) as server:
        check_single_server(server, expected)


def test_the_backups_of_earlier_versions_are_told_apart_by_deployment(tmp_path):
    fixtures = [unpack(version, "backups", tmp_path) for version in ("0.5.0", "0.6.0", "0.7.0", "0.8.0")]
    labels = {backup["name"]: backup["deployment"] for backup in backups.list_backups(tmp_path / "backups")}
    assert all(labels[each["full"]["name"]] == labels[each["incremental"]["name"]] for each in fixtures)
    assert len(set(labels.values())) == len(fixtures)
    refused = backups.restore(tmp_path / "backups", tmp_path / "data", "--yes")
    assert refused.returncode == 2 and "several deployments" in refused.stderr, refused


@pytest.mark.parametrize("version", VERSIONS)
def test_streams_and_topics_of_a_backup_are_restored_into_a_new_server(tmp_path, driver, version):
    state = unpack(version, "backups", tmp_path)["incremental"]["state"]
    with FixtureNode(tmp_path, driver) as server:
        source = ["--from", tmp_path / "backups", "--endpoint", server.target]
        for name, stream, headers in [("early-basin", "trimmed", None), ("early-aegis-256", "secret", KEY_HEADER)]:
            basin, expected = Client(server, name), state["basins"][name]
            basin.create_basin(expected["config"], name)
            run("restore-stream", f"{name}/{stream}", "--to", f"{name}/copy", *source)
            assert_state(read_stream(basin.stream("copy"), headers), expected["streams"][stream])
            append_and_read(basin.stream("copy"), "upgraded", headers)

        server.create_topic()
        run("restore-topic", "early-compacted", "--to", "copy", *source)
        assert_state(read_partition(server, "copy", 0), state["topics"]["early-compacted"]["partitions"][0])


@pytest.mark.parametrize("version", VERSIONS)
def test_a_server_with_a_tier_keeps_everything(tmp_path, driver, version):
    expected = unpack(version, "tier", tmp_path)
    with FixtureNode(tmp_path, driver, ["--shards", "1", *tier_arguments(tmp_path)]) as server:
        if version == "0.5.0":
            check_write_through_streams(server)
        check_single_server(server, expected)
        records = read_stream(Client(server, f"tier{VARYING}").stream("not-uploaded"))["records"]
        assert [record["body"] for record in records] == ["only on disk"]
        check_tier_continues(server, tmp_path)


@pytest.mark.parametrize("version", VERSIONS)
def test_a_tier_is_restored_from_its_buckets_alone(tmp_path, driver, version):
    expected = unpack(version, "tier", tmp_path)
    has_write_through = version == "0.5.0"
    report = restore_tier(tmp_path, needs_confirmation=has_write_through)
    assert report["restored_as_native_count"] == (2 if has_write_through else 0)
    with FixtureNode(tmp_path, driver, tier_arguments(tmp_path), "restored") as server:
        if has_write_through:
            check_write_through_streams(server)
        check_single_server(server, expected)
        check_tier_continues(server, tmp_path)


def check_rewound(server, expected, folder):
    """The bucket still has the objects from before the rewind, which are no reason to halt."""
    check_and_continue(server, expected)
    check_tier_continues(server, folder)
    continue_after_rewind(server)


@pytest.mark.parametrize(("version", "name"), REWOUND_SERVERS)
def test_a_server_that_has_skipped_numbers_keeps_everything(tmp_path, driver, version, name):
    expected = unpack(version, name, tmp_path)
    with FixtureNode(tmp_path, driver, tier_arguments(tmp_path)) as server:
        check_rewound(server, expected, tmp_path)


@pytest.mark.full
@pytest.mark.parametrize(("version", "name"), RECOVERED_CLUSTERS)
def test_a_recovered_cluster_keeps_everything(tmp_path, driver, version, name):
    expected = unpack(version, name, tmp_path)
    with FixtureCluster(tmp_path, name, driver, tier_arguments(tmp_path)) as cluster:
        cluster.nodes = [cluster.node(number) for number in expected["nodes"]]
        check_rewound(cluster.start_nodes(), expected, tmp_path)
        cluster.wait_until_healthy()


@pytest.mark.full
@pytest.mark.parametrize(("version", "name"), [*REWOUND_SERVERS, *RECOVERED_CLUSTERS])
def test_the_tier_of_a_rewound_deployment_is_restored_with_its_latest_history(tmp_path, driver, version, name):
    expected = unpack(version, name, tmp_path)
    restore_tier(tmp_path)
    with FixtureNode(tmp_path, driver, tier_arguments(tmp_path), "restored") as server:
        check_rewound(server, expected, tmp_path)


@pytest.mark.parametrize("version", ["0.7.0", "0.8.0"])
def test_a_superseded_server_stays_halted(tmp_path, driver, version):
    unpack(version, "restored", tmp_path)
    with FixtureNode(tmp_path, driver, tier_arguments(tmp_path), "superseded").halted() as server:
        stream = Client(server, "rewound-basin").stream("plain")
        assert [record["body"] for record in read_stream(stream)["records"]] == ["before"]


@pytest.mark.parametrize("version", ["0.7.0", "0.8.0"])
def test_a_diverged_server_stays_halted_until_it_abandons_the_later_history(tmp_path, driver, version):
    unpack(version, "diverged", tmp_path)
    with FixtureNode(tmp_path, driver, tier_arguments(tmp_path)).halted() as server:
        run("tier", "abandon", f"file:{tmp_path}/bucket", "--accept-data-loss")
        server.wait_until_resumed()
        stream = Client(server, "rewound-basin").stream("plain")
        append_and_read(stream, "upgraded")
        assert [record["body"] for record in read_stream(stream)["records"]] == ["before", "upgraded"]
        check_tier_continues(server, tmp_path)


@pytest.mark.full
@pytest.mark.parametrize("name", ["data", "restored"])
def test_the_changes_in_catalog_deltas_are_kept(tmp_path, driver, name):
    unpack("0.8.0", "deltas", tmp_path)
    if name == "restored":
        restore_tier(tmp_path)
    with FixtureNode(tmp_path, driver, tier_arguments(tmp_path), name) as server:
        many_streams.check(server)


@pytest.mark.parametrize("name", ["data", "restored"])
def test_records_that_were_marked_as_lost_are_still_passed(tmp_path, driver, name):
    expected = unpack("0.8.0", "lost", tmp_path)
    if name == "restored":
        backups.succeeded(backups.restore(tmp_path / "backups", tmp_path / name))
    with FixtureNode(tmp_path, driver, ["--shards", "auto"], name) as server:
        check_single_server(server, expected)
