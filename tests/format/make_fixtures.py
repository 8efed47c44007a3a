"""Creates the archives in `0.5.0/`: `make_fixtures.py BINARY [NAME...]`, with the Python of `target/venv`.

BINARY must be version 0.5.0 (commit 475e487f). The script also uses that commit's commands and APIs, so run it from the
commit that added an archive. Never replace an archive to make a test pass.

Each archive has the files of its servers, and `expected.json` with the state that 0.5.0 reported. Its tokens and keys
protect nothing else.
"""

import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import time

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

import backups  # noqa: E402
from fixture_servers import (  # noqa: E402
    ROOT_TOKEN,
    Client,
    FixtureCluster,
    FixtureNode,
    drives_arguments,
    succeed,
    tier_arguments,
)

import fixture_content as content  # noqa: E402
from fixture_state import VARYING, read_state  # noqa: E402

VERSION = "0.5.0"
# A data directory records the paths of its drives, so the path must not reveal anything about this machine.
WORK_FOLDER = pathlib.Path("/tmp/millrace-fixtures")
SMALL = ["--groups", "4", "--log-bytes-max", "256MiB"]
# More than a segment of 16 MiB, so that the log has an index table.
BULK_COUNT = 17
# The records that remain are in both segments.
BULK_TRIMMED_COUNT = 14
CLASSES = ["standard", "express"]


def main(binary, *names):
    os.environ["MILLRACE_BIN"] = binary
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


def assert_checkpoint_and_table(folder):
    assert list(folder.rglob("checkpoint")) and list(folder.rglob("*.tbl")), list(folder.rglob("*"))


def make_single(folder, arguments=()):
    with FixtureNode(folder, arguments=[*SMALL, *arguments]) as server:
        memory = write_early_era(server)
        stop(server)
        memory |= write_late_era(server.start())
        state = read_state(server)
    assert_checkpoint_and_table(folder)
    return {"memory": memory, "state": state}


def make_drives(folder):
    for number in range(2):
        (folder / f"drive-{number}").mkdir()
    result = backups.finish(backups.spawn("drive", "add", "--data", folder / "data", *drives_arguments(folder)))
    assert result.returncode == 0, result
    return make_single(folder, drives_arguments(folder))


def finish_cluster(cluster, memory):
    """Restarts all nodes, writes the late era, and returns the expectations. The caller then kills the nodes."""
    stop(*cluster.nodes)
    memory |= write_late_era(cluster.start_nodes())
    cluster.wait_until_healthy()
    for node in cluster.nodes:
        assert list(node.data.rglob("checkpoint"))
    return {"memory": memory, "state": read_state(cluster)}


def make_cluster_init(folder):
    """Uses `cluster init` with join codes, which later versions do not have."""
    with FixtureCluster(folder, "cluster-init", arguments=SMALL, has_join_secret=False) as cluster:
        for node in cluster.nodes:
            node.environment["MILLRACE_GROUPS"] = str(cluster.groups_count)
            cluster.spawn_new(node)
        arguments = [re.findall(r"cluster init (\S+) ", node.log())[-1] for node in cluster.nodes]
        cluster.command("init", *arguments).check_returncode()
        return finish_cluster(cluster, write_early_era(cluster.wait()))


def make_cluster_join(folder):
    """Uses the same `--join` on all nodes."""
    with FixtureCluster(folder, "cluster-join", arguments=SMALL) as cluster:
        for node in cluster.nodes:
            node.arguments += ["--join", ",".join(each.peer for each in cluster.nodes)]
        return finish_cluster(cluster, write_early_era(cluster.start_nodes()))


def make_cluster_grown(folder):
    """Turns a single server into a cluster, so that two nodes have received the early era from the first."""
    with FixtureCluster(folder, "cluster-grown", arguments=SMALL) as cluster:
        first, *others = cluster.nodes
        cluster.nodes = [first]
        with FixtureNode(folder, arguments=[*SMALL, "--shards", "1"], name=first.data.name) as server:
            memory = write_early_era(server)
            stop(server)
        cluster.start_nodes().join(*others)
        cluster.wait_until_settled()
        return finish_cluster(cluster, memory)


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
    """Leaves the early era only in the tier, and the last records of each class only in its own kind of object."""
    arguments = ["--groups", "4", "--shards", "1", "--log-bytes-max", "128MiB"]
    with FixtureNode(folder, arguments=arguments) as server:
        memory = {"early": content.write_era(server, "early")}
        # These streams are older than their buckets, so they stay in the local log and are written through.
        write_classes(server, "early")
        stop(server)
    with FixtureNode(folder, arguments=[*arguments, *tier_arguments(folder)]) as server:
        evict_early_era(server)
        memory |= write_late_era(server)
        write_classes(server, "late")
        # Class shards upload their records within 10 s.
        time.sleep(15)
        stop(server)
    with FixtureNode(folder, arguments=[*arguments, *tier_arguments(folder, flush_secs=3600)]) as server:
        append_to_classes(server, ["early-classes", "late-classes"], "before the last")
        time.sleep(2)
        for name in CLASSES:
            stream = Client(server, "late-classes").create_stream({"storage_class": name}, f"{name}-in-no-catalog")
            succeed(stream.append("first"))
        append_to_classes(server, ["early-classes", "late-classes"], "last")
        assert server.metric("millrace_shard_tier_write_through_total") > 0
        succeed(Client(server, f"tier{VARYING}").create_stream(name="not-uploaded").append("only on disk"))
        return {"memory": memory, "state": read_state(server)}


def evict_early_era(server):
    basin = content.create_basin(server, f"tier{VARYING}")
    content.write_bulk(basin, "filler", 160)
    for name in ("plain", "rooms%2Fa"):
        description = Client(server, "early-basin").call("GET", f"/streams/{name}/description")
        assert description["in_tier"] and not description["on_disk"], description
    basin.call("DELETE", "/streams/filler")


MAKERS = {
    "single": make_single,
    "drives": make_drives,
    "cluster-init": make_cluster_init,
    "cluster-join": make_cluster_join,
    "cluster-grown": make_cluster_grown,
    "backups": make_backups,
    "tier": make_tier,
}

if __name__ == "__main__":
    main(*sys.argv[1:])
