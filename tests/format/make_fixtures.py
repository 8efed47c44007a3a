"""Creates the archives of a release: `make_fixtures.py BINARY [NAME...]`, with the Python of `target/venv`.

The archives go into the folder that is named after the version of BINARY. The script uses the commands and APIs of the
latest such version, so run it from the commit that added an archive. Never replace an archive to make a test pass.

Each archive has the files of its servers, and `expected.json` with the state that they reported. Its tokens and keys
protect nothing else.
"""

import json
import os
import pathlib
import shutil
import subprocess
import sys
import tarfile
import time

import fixture_content as content
import fixture_many_streams as many_streams
from fixture_rewind import BASIN, write_after_rewind, write_before_rewind
from fixture_servers import (
    GROUPS_COUNT,
    ROOT_TOKEN,
    Client,
    FixtureCluster,
    FixtureNode,
    drives_arguments,
    express_urls,
    succeed,
    tier_arguments,
)
from fixture_state import VARYING, read_state, read_stream
from harness.commands import backups
from harness.servers.millrace_process import wait_until

HERE = pathlib.Path(__file__).resolve().parent

VERSION = "0.8.0"
PREVIOUS_VERSION = "0.7.0"
# The archives can contain this path, so it must not reveal anything about this machine.
WORK_FOLDER = pathlib.Path("/tmp/millrace-fixtures")
SMALL = ["--raft-groups", GROUPS_COUNT, "--log-bytes-max", "256MiB"]
# More than a segment of 16 MiB, so that the log has an index table.
BULK_COUNT = 17
# The records that remain are in both segments.
BULK_TRIMMED_COUNT = 14
CLASSES = ["standard", "express"]
SKIPPED_COUNT = 1_000_000
LAST_BACKUP = "millrace_last_backup_timestamp_seconds"


def main(binary, *names):
    os.environ["MILLRACE_BIN"] = os.path.abspath(binary)
    version = subprocess.run([binary, "--version"], capture_output=True, text=True, check=True).stdout
    assert version.split()[1] == VERSION, version
    for name in names or MAKERS:
        folder = WORK_FOLDER / name
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        expected = MAKERS[name](folder)
        (folder / "expected.json").write_text(json.dumps({"version": version.strip(), **expected}, indent=1))
        pack(folder, HERE / VERSION / f"{name}.tar.xz")
        shutil.rmtree(folder)


def pack(folder, archive):
    """Stores runs of zeros as holes, so that a test need not write them."""
    for segment in folder.rglob("*.seg"):
        subprocess.run(["fallocate", "--dig-holes", segment], check=True)
    archive.parent.mkdir(exist_ok=True)
    omitted = [f"--exclude={pattern}" for pattern in ("*.log", "join-secret", "standard.tmp", "express.tmp")]
    options = ["--sparse", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", *omitted]
    subprocess.run(["tar", "-cJf", archive, *options, "-C", folder, *sorted(os.listdir(folder))], check=True)
    print(f"{archive.name}: {archive.stat().st_size} bytes")


def stop(*nodes):
    """Stops the nodes cleanly, which writes a checkpoint."""
    for node in nodes:
        assert node.terminate() == 0, node.log_end()


def write_early_era(server):
    memory = {"early": content.write_era(server, "early")}
    bulk = content.write_bulk(Client(server, "early-basin"), "bulk", BULK_COUNT)
    succeed(bulk.trim(BULK_TRIMMED_COUNT))
    return memory


def write_late_era(server):
    content.change_early_era(server)
    return {"late": content.write_era(server, "late")}


def make_single(folder, arguments=()):
    with FixtureNode(folder, arguments=[*SMALL, *arguments]) as server:
        memory = write_early_era(server)
        backups.back_up(server, folder / "backups", environment={"S2_ACCESS_TOKEN": ROOT_TOKEN})
        shutil.rmtree(folder / "backups")
        metrics = {LAST_BACKUP: wait_until(lambda: server.metric(LAST_BACKUP), "the server has the backup's time")}
        stop(server)
        memory |= write_late_era(server.start())
        state = read_state(server)
    assert list(folder.rglob("checkpoint")) and list(folder.rglob("*.tbl")), list(folder.rglob("*"))
    return {"memory": memory, "state": state, "metrics": metrics}


def make_drives(folder):
    for number in range(2):
        (folder / f"drive-{number}").mkdir()
    added = backups.finish(backups.spawn("drive", "add", "--data", folder / "data", *drives_arguments(folder)))
    assert added.returncode == 0, added
    return make_single(folder, drives_arguments(folder))


def make_unfinalized(folder):
    """Continues a server of the previous release at its feature level, with two further eras and a backup."""
    with tarfile.open(HERE / PREVIOUS_VERSION / "tier.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    memory = json.loads((folder / "expected.json").read_text())["memory"]
    checkpoints = {path.read_bytes() for path in folder.rglob("checkpoint")}
    with FixtureNode(folder, arguments=["--shards", "1", *tier_arguments(folder)]) as server:
        memory["third"] = content.write_era(server, "third")
        content.write_bulk(Client(server, "third-basin"), "bulk", BULK_COUNT)
        stop(server)
        assert checkpoints.isdisjoint(path.read_bytes() for path in folder.rglob("checkpoint"))
        memory["fourth"] = content.write_era(server.start(), "fourth")
        write_classes(server, "fourth")
        backups.back_up(server, folder / "backups", environment={"S2_ACCESS_TOKEN": ROOT_TOKEN})
        content.renew_catalogs(server, folder, "unfinalized")
        # A new catalog may have been started before the last change.
        time.sleep(5)
        assert server.metric("millrace_rollback_possible") == 1
        return {"memory": memory, "state": read_state(server)}


def new_cluster(folder, name):
    """Returns three nodes with a tier and the same `--join`, which are not started yet."""
    cluster = FixtureCluster(folder, name, arguments=[*SMALL, *tier_arguments(folder)])
    for node in cluster.nodes:
        node.arguments += ["--join", ",".join(each.peer for each in cluster.nodes)]
    return cluster


def make_cluster(folder):
    with new_cluster(folder, "cluster") as cluster:
        memory = write_early_era(cluster.start_nodes())
        write_classes(cluster, "early")
        stop(*cluster.nodes)
        memory |= write_late_era(cluster.start_nodes())
        content.renew_catalogs(cluster, folder, "uploaded")
        cluster.wait_until_healthy()
        for node in cluster.nodes:
            assert list(node.data.rglob("checkpoint"))
        return {"memory": memory, "state": read_state(cluster)}


def write_classes(server, era):
    basin = content.create_basin(server, f"{era}-classes")
    for name in CLASSES:
        succeed(basin.create_stream({"storage_class": name}, name).append("first", "second"))


def append_to_classes(server, basins, body):
    for basin in basins:
        for name in CLASSES:
            succeed(Client(server, basin).stream(name).append(body))


def make_backups(folder):
    """Backs up a server with a tier, so that the backups also have Standard and Express streams."""
    source, options = folder / "source", {"environment": {"S2_ACCESS_TOKEN": ROOT_TOKEN}}
    source.mkdir()
    with FixtureNode(source, arguments=[*SMALL, *tier_arguments(source)]) as server:
        memory = write_early_era(server)
        write_classes(server, "early")
        full = {"state": read_state(server), "memory": dict(memory)}
        full["name"] = backups.back_up(server, folder / "backups", **options)["name"]
        memory |= write_late_era(server)
        append_to_classes(server, ["early-classes"], "appended late")
        incremental = {"state": read_state(server), "memory": memory}
        incremental["name"] = backups.back_up(server, folder / "backups", **options)["name"]
    assert full["name"] in (folder / "backups" / incremental["name"] / "manifest.json").read_text()
    shutil.rmtree(source)
    return {"full": full, "incremental": incremental}


def make_tier(folder):
    """Leaves the early era only in the tier, the last class records only in journals, and two claims only in notes."""
    arguments = ["--raft-groups", GROUPS_COUNT, "--shards", "1", "--log-bytes-max", "128MiB"]
    with FixtureNode(folder, arguments=[*arguments, *tier_arguments(folder)]) as server:
        memory = {"early": content.write_era(server, "early")}
        evict_early_era(server)
        memory |= write_late_era(server)
        write_classes(server, "late")
        # Class shards upload their records within 10 s.
        time.sleep(15)
        stop(server)
    with FixtureNode(folder, arguments=[*arguments, *tier_arguments(folder, flush_secs=3600)]) as server:
        append_to_classes(server, ["late-classes"], "before the last")
        time.sleep(2)
        for name in CLASSES:
            stream = Client(server, "late-classes").create_stream({"storage_class": name}, f"{name}-in-no-catalog")
            succeed(stream.append("first"))
        append_to_classes(server, ["late-classes"], "last")
        assert server.metric("millrace_shard_tier_notes_total") > 0
        succeed(Client(server, f"tier{VARYING}").create_stream(name="not-uploaded").append("only on disk"))
        return {"memory": memory, "state": read_state(server)}


def evict_early_era(server):
    basin = content.create_basin(server, f"tier{VARYING}")
    content.write_bulk(basin, "filler", 160)

    def is_evicted(name):
        description = Client(server, "early-basin").call("GET", f"/streams/{name}/description")
        return description["in_tier"] and not description["on_disk"]

    wait_until(lambda: is_evicted("plain") and is_evicted("rooms%2Fa"), "the early era is only in the tier", 60, 0.5)
    basin.call("DELETE", "/streams/filler")


def upload_before_rewind(server, folder):
    write_before_rewind(server)
    write_classes(server, "rewound")
    content.renew_catalogs(server, folder, "before")
    # A new catalog may have been started before the last change.
    time.sleep(5)


def finish_rewind(server, folder):
    """Leaves the rewind unconfirmed, so that the bucket keeps the objects from before it."""
    append_to_classes(server, ["rewound-classes"], "after")
    state = write_after_rewind(server)
    content.renew_catalogs(server, folder, "after")
    time.sleep(5)
    return {"memory": {}, "state": state}


def make_restored(folder):
    """Restores a server from its tier with skipped sequence numbers. The previous owner of the tier halts."""
    arguments = [*SMALL, *tier_arguments(folder)]
    with FixtureNode(folder, arguments=arguments, name="superseded") as superseded:
        upload_before_rewind(superseded, folder)
    options = ["--take-over", "--yes", "--skip-seq-nums", SKIPPED_COUNT, "--from-express", express_urls(folder)]
    backups.succeeded(backups.restore(f"file:{folder}/bucket", folder / "data", *options, dense=False))
    stop(superseded.start_halted())
    assert (superseded.data / "tier-taken-by").exists()
    with FixtureNode(folder, arguments=arguments) as server:
        assert Client(server, BASIN).stream("idle").tail()["seq_num"] == 1 + SKIPPED_COUNT
        return finish_rewind(server, folder)


def make_recovered(folder):
    """Recovers all Raft groups from a node that was behind, so that the bucket has a history that the logs lack."""
    with new_cluster(folder, "recovered") as cluster:
        # The two new nodes then get the zones of the lost ones.
        *lost, survivor = cluster.start_nodes().nodes
        upload_before_rewind(cluster, folder)
        wait_until(lambda: "map = " in (survivor.data / "cluster.toml").read_text(), "the node has stored the map")
        cluster.wait([survivor])
        survivor.kill_running()
        succeed(Client(cluster, BASIN).stream("plain").append("lost"))
        content.renew_catalogs(cluster, folder, "abandoned")
        for node in lost:
            node.kill_running()

        recovered = cluster.command("recover", "--metadata", "--yes", "--data", survivor.data)
        assert recovered.returncode == 0, recovered
        survivor.spawn()
        assert len(cluster.manage("recover", "--yes", *(node.peer for node in lost))["groups"]) == GROUPS_COUNT
        cluster.forget(*lost)
        for node in lost:
            shutil.rmtree(node.data)
        cluster.grow(2)
        cluster.wait_until_healthy()
        return finish_rewind(cluster, folder) | {"nodes": [node.number for node in cluster.nodes]}


def make_diverged(folder):
    """Starts a server on an old copy of its directory. It halts, because its tier has a later history."""
    with FixtureNode(folder, arguments=[*SMALL, *tier_arguments(folder)]) as server:
        upload_before_rewind(server, folder)
        stop(server)
        shutil.copytree(server.data, folder / "copy")
        succeed(Client(server.start(), BASIN).stream("plain").append("lost"))
        content.renew_catalogs(server, folder, "abandoned")
        stop(server)
        shutil.rmtree(server.data)
        shutil.move(folder / "copy", server.data)
        stop(server.start_halted())
    return {}


def make_abandoned(folder):
    """Lets a diverged server continue its own history."""
    make_diverged(folder)
    with FixtureNode(folder, arguments=[*SMALL, *tier_arguments(folder)]).halted() as server:
        command = ["tier", "abandon", f"file:{folder}/bucket", "--accept-data-loss", "--json"]
        backups.succeeded(backups.finish(backups.spawn(*command)))
        server.wait_until_resumed()
        return finish_rewind(server, folder)


def make_deltas(folder):
    """Leaves the latest changes of each data group in a catalog delta."""
    deltas = lambda: {path.parent for path in folder.glob("bucket/catalog/*/*.delta-*")}
    with FixtureNode(folder, arguments=[*SMALL, *tier_arguments(folder)]) as server:
        many_streams.create(server)
        time.sleep(5)
        many_streams.change(server)
        wait_until(lambda: len(deltas()) == GROUPS_COUNT, "every data group has a delta", 60)
        time.sleep(5)
    return {}


def make_lost(folder):
    """Marks one corrupt record as lost before a checkpoint, and another after it. A backup has both marks."""
    options = {"environment": {"S2_ACCESS_TOKEN": ROOT_TOKEN}}
    with FixtureNode(folder, arguments=[*SMALL, "--shards", "1"]) as server:
        # `read_state` expects the basin of the topics.
        server.create_topic(1, content.TOPIC_FOREVER, "empty")
        basin = content.create_basin(server, "damaged-basin")
        for era in content.ERAS:
            stream = basin.create_stream(name=era)
            for body in ("kept", f"lost {era}", "also kept"):
                succeed(stream.append(body))
            # A server writes a checkpoint when it stops only after enough appends.
            content.write_bulk(basin, f"{era}-bulk", BULK_COUNT)
            stop(server)
            corrupt(server, f"lost {era}")
            endpoint = ["--endpoint", server.start().target]
            backups.finish(backups.spawn("cluster", "scrub", "--wait", *endpoint, **options))
            mark = ["cluster", "mark-lost", f"{basin.name}/{era}", 1, "--yes", "--json", *endpoint]
            backups.succeeded(backups.finish(backups.spawn(*mark, **options)))
            assert [record["seq_num"] for record in read_stream(stream)["records"]] == [0, 2]
        backups.back_up(server, folder / "backups", **options)
        return {"memory": {}, "state": read_state(server)}


def corrupt(server, text):
    """Changes every copy of a record in the log of a stopped server."""
    for segment in server.data.rglob("*.seg"):
        segment.write_bytes(segment.read_bytes().replace(text.encode(), text.upper().encode()))


MAKERS = {
    "single": make_single,
    "drives": make_drives,
    "unfinalized": make_unfinalized,
    "cluster": make_cluster,
    "backups": make_backups,
    "tier": make_tier,
    "restored": make_restored,
    "recovered": make_recovered,
    "diverged": make_diverged,
    "abandoned": make_abandoned,
    "deltas": make_deltas,
    "lost": make_lost,
}

if __name__ == "__main__":
    main(*sys.argv[1:])
