"""Groups without a quorum: the other groups keep serving, and `cluster recover` resumes the affected ones."""

import concurrent.futures
import itertools
import shutil
import signal

import pytest

from harness.checks.acknowledged_records import Acknowledged
from harness.commands.backups import DENSE, SKIPPED
from harness.protocols.raw_subscription import Subscription, commit, create_consumer
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_drives import DriveCluster
from harness.servers.millrace_process import wait_until

LOG_MIB = 128
ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", f"{LOG_MIB}MiB"]
STREAMS = {f"s{number}": {} for number in range(12)}
WRITTEN = "millrace_shard_extent_bytes_total"


def one_stream_per_group(cluster):
    """Returns an `Acknowledged` with a record in each data group, and the name of each group's stream."""
    first, names = cluster.nodes[0], {}
    acknowledged = Acknowledged(first, {})
    for name in (f"s{number}" for number in itertools.count()):
        names.setdefault(cluster.group_of(f"{acknowledged.basin}/{name}"), name)
        if len(names) == cluster.groups_count:
            break
    for name in names.values():
        acknowledged.create(first, name)
    acknowledged.append_to_all(first)
    return acknowledged, names


@pytest.mark.smoke
def test_one_survivor_of_three_serves_again_and_the_lost_nodes_cannot_return(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, ARGUMENTS)
    cluster.groups_count = 4
    with cluster:
        survivor, *lost = cluster.nodes
        lost_ids, lost_peers = sorted(cluster.member(node)["id"] for node in lost), [node.peer for node in lost]
        acknowledged = Acknowledged(survivor, STREAMS)
        acknowledged.append_to_all(survivor)
        wait_until(lambda: "map = " in (survivor.data / "cluster.toml").read_text(), "the node has stored the map")
        # The survivor catches up, so that the recovery loses nothing.
        cluster.wait([survivor])
        for node in lost:
            node.kill()

        recover_metadata = ("recover", "--metadata", "--yes", "--data", survivor.data)
        assert "Stop the node first" in cluster.command(*recover_metadata).stderr
        survivor.kill()
        assert "revoked tokens" in cluster.command(*recover_metadata).stdout
        survivor.spawn()
        plan = cluster.manage("recover", "--dry-run", *lost_peers)
        assert not plan["is_executed"] and [group["group"] for group in plan["groups"]] == [1, 2, 3, 4]
        unconfirmed = cluster.try_manage("recover", *lost_peers)
        assert "may lose" in unconfirmed.stdout and "--yes" in unconfirmed.stderr, unconfirmed
        # The survivor cannot know what the others have done without it.
        assert "the last writes before the failure" not in unconfirmed.stdout
        assert cluster.placement()["without_quorum"] == [1, 2, 3, 4]

        assert sorted(cluster.manage("recover", "--yes", *lost_peers)["lost"]) == lost_ids
        acknowledged.append_to_all(survivor)
        assert all(sorted(records) == [0, SKIPPED + 1] for records in acknowledged.records.values())
        wait_until(lambda: "only one replica" in " ".join(cluster.status()["warnings"]), "the status warns")
        # Together, these two would be a quorum of the old configuration.
        for node in lost:
            node.spawn()
        for node in lost:
            node.process.wait(60)
            assert "It was declared lost" in node.log() and list(node.data.glob("log/*/*.seg"))
        acknowledged.check_exactly(survivor)


@pytest.mark.full
@pytest.mark.timeout(600)
def test_a_survivor_that_fell_behind_keeps_the_records_whose_chunks_were_merged(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, [*ARGUMENTS, "--tier", f"file:{tmp_path / 'tier'}", "--tier-flush", "1s"])
    cluster.groups_count = 1
    with cluster:
        survivor, *lost = cluster.nodes
        chunks = lambda: set((tmp_path / "tier").rglob("*.chunk"))
        acknowledged = Acknowledged(survivor, {"s": {}})
        wait_until(lambda: acknowledged.append(lost[0], "s") or len(chunks()) >= 5, "five chunks", 60, 0.5)
        cluster.wait([survivor])
        survivor.kill()
        known_chunks, known_records = chunks(), dict(acknowledged.records["s"])
        wait_until(lambda: acknowledged.append(lost[0], "s") or not known_chunks & chunks(), "a merge", 300, 0.1)
        for node in lost:
            node.kill()

        assert cluster.command("recover", "--metadata", "--yes", "--data", survivor.data).returncode == 0
        survivor.spawn()
        cluster.manage("recover", "--yes", *(node.peer for node in lost))
        cluster.forget(*lost)
        acknowledged.records["s"] = known_records
        acknowledged.append(survivor, "s")
        # A new replica has the old records only in the tier.
        successor, _ = cluster.grow(2)
        cluster.wait_until_healthy()
        cluster.move_leader(f"{acknowledged.basin}/s", successor)
        acknowledged.check_exactly(successor)


@pytest.mark.full
def test_a_recovery_keeps_a_standard_stream_that_was_created_while_the_survivor_was_down(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, [*ARGUMENTS, "--tier", f"file:{tmp_path / 'tier'}", "--tier-flush", "1s"])
    cluster.groups_count = 1
    with cluster:
        survivor, *lost = cluster.nodes
        standard = {"storage_class": "standard"}
        in_old_basin = Acknowledged(survivor, {"older": standard})
        cluster.wait([survivor])
        survivor.kill()
        in_old_basin.create(lost[0], "newer", standard)
        in_new_basin = Acknowledged(lost[0], {"newest": standard})
        for acknowledged in (in_old_basin, in_new_basin):
            acknowledged.append_to_all(lost[0])
        for node in lost:
            node.kill()

        assert cluster.command("recover", "--metadata", "--yes", "--data", survivor.data).returncode == 0
        survivor.spawn()
        assert cluster.manage("recover", "--yes", *(node.peer for node in lost))["trimmed_streams"] == []
        for acknowledged in (in_old_basin, in_new_basin):
            acknowledged.append_to_all(survivor)
            acknowledged.check(survivor)
        taken = RetryingBasin(survivor.target, in_old_basin.basin).send("POST", "/streams", {"stream": "newer"})
        assert taken.status == 409, taken


@pytest.mark.full
def test_a_recovery_without_the_metadata_group_rejects_the_cursors_of_lost_records(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, ARGUMENTS, nodes=5, zones=5)
    cluster.groups_count = 4
    try:
        groups = cluster.start_with_fixed_placement().data_groups()
        acknowledged, names = one_stream_per_group(cluster)
        survivor, *lost = (node for node in cluster.nodes if 1 in groups[node])
        client = next(node for node in cluster.nodes if 1 not in groups[node])
        basin = RetryingBasin(client.target, acknowledged.basin)
        create_consumer(basin, prefix=names[1], start="earliest")
        cluster.wait()
        survivor.kill()
        acknowledged.append(client, names[1], " is lost")
        with Subscription(basin, consumer="c") as session:
            while not any("is lost" in body for body in session.take(1)[names[1]]):
                pass
        for node in lost:
            node.kill()
        survivor.spawn()
        cluster.manage("recover", "--yes", *DENSE, *(node.peer for node in lost))

        # This record has the sequence number of the lost one.
        del acknowledged.records[names[1]][1]
        acknowledged.append(client, names[1], " is new")
        assert "before a restore or a recovery" in commit(basin, session.cursors()).json()["message"]
        with Subscription(basin, consumer="c") as session:
            while not any("is new" in body for body in session.take(1)[names[1]]):
                pass
        assert commit(basin, session.cursors()).status == 200
    finally:
        cluster.__exit__()


@pytest.mark.full
def test_only_the_groups_of_two_lost_nodes_are_recovered_and_rebuilt(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, ARGUMENTS, nodes=6, zones=3)
    cluster.groups_count = 12
    try:
        groups = cluster.start_with_fixed_placement().data_groups()
        first, (acknowledged, _) = cluster.nodes[0], one_stream_per_group(cluster)
        lost = max(
            itertools.combinations(cluster.nodes[1:], 2), key=lambda pair: len(groups[pair[0]] & groups[pair[1]])
        )
        assert "is running, so it is not lost" in cluster.refusal("recover", "--yes", *(node.peer for node in lost))
        # Every survivor has all records, so that the recovery loses none.
        wait_until(lambda: cluster.passes(first, "/caughtupz"), "all replicas are caught up")
        for node in lost:
            node.kill()
        recovered = cluster.manage("recover", "--yes", *DENSE, *(node.peer for node in lost))
        assert {group["group"] for group in recovered["groups"]} == groups[lost[0]] & groups[lost[1]]
        cluster.forget(*lost)
        acknowledged.append_to_all(first)
        cluster.wait_until_healthy()
        first.kill()
        acknowledged.check(cluster.nodes[1])

        returning = lost[0]
        returning.arguments += ["--join", cluster.nodes[1].peer]
        returning.spawn()
        assert returning.process.wait(60) != 0 and "It was declared lost" in returning.log_end()
        shutil.rmtree(returning.data)
        returning.spawn()
        cluster.wait([returning])
    finally:
        cluster.__exit__()


@pytest.mark.full
def test_a_group_without_a_survivor_restarts_empty_only_on_request(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, ARGUMENTS, nodes=9, zones=3)
    cluster.groups_count = 12
    try:
        groups = cluster.start_with_fixed_placement().data_groups()
        acknowledged, names = one_stream_per_group(cluster)
        metadata_voters = {node for node in cluster.nodes if 0 in cluster.member(node)["replicas"]}
        holders = [[node for node in cluster.nodes if group in groups[node]] for group in names]
        # Group 0 must keep three of its five voters.
        lost = min(holders, key=lambda nodes: len(metadata_voters.intersection(nodes)))
        survivor = next(node for node in cluster.nodes if node not in lost)
        wait_until(lambda: cluster.passes(survivor, "/caughtupz"), "all replicas are caught up")
        for node in lost:
            node.kill()
        peers = [node.peer for node in lost]
        assert "no surviving replica; nothing was changed" in cluster.refusal("recover", "--yes", *peers)
        cluster.manage("recover", "--yes", *DENSE, "--allow-empty-raft-groups", *peers)
        cluster.forget(*lost)
        cluster.wait_until_healthy()
        for group in set.intersection(*(groups[node] for node in lost)):
            assert acknowledged.stream(survivor, names[group]).send("GET", "/records/tail").status == 404
            acknowledged.create(survivor, names[group])
        acknowledged.append_to_all(survivor)
        acknowledged.check(survivor)
    finally:
        cluster.__exit__()


@pytest.mark.full
def test_a_recovery_whose_order_has_become_void_fails_and_can_be_repeated(tmp_path, driver):
    """A node with drives moves to a new epoch at each start, and then cannot execute an order for its old one."""
    cluster = DriveCluster(tmp_path, driver, groups_count=3, drives_count=1, nodes=9, zones=3)
    try:
        groups = cluster.start_with_fixed_placement().data_groups()
        members = {node: cluster.member(node) for node in cluster.nodes}
        holders = [[node for node in cluster.nodes if group in groups[node]] for group in (1, 2, 3)]
        # Group 0 must keep three of its five voters, also without the host.
        lost = min(holders, key=lambda nodes: sum(0 in members[node]["replicas"] for node in nodes))
        host, *others = sorted(set(cluster.nodes) - set(lost), key=lambda node: members[node]["id"])
        cluster.nodes = [*others, host, *lost]
        for node in lost:
            node.kill()
        recover = ("recover", "--yes", *DENSE, "--allow-empty-raft-groups", *(node.peer for node in lost))
        wait_until(lambda: cluster.try_manage(*recover, "--dry-run").returncode == 0, "a plan", 120)

        host.process.send_signal(signal.SIGSTOP)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            command = pool.submit(cluster.try_manage, *recover)
            wait_until(lambda: command.done() or len(cluster.status()["nodes"]) == 6, "the order", 120)
            host.kill()
            host.spawn()
            result = command.result()
        if host.peer in result.stderr and "incomplete" not in result.stderr:
            pytest.skip("the controller has marked the host as down before the command could send its order")
        assert result.returncode == 2 and "again, but without the lost nodes" in result.stderr, result
        repeated = cluster.manage("recover", "--yes", *DENSE, "--allow-empty-raft-groups")
        assert [group["survivor"] for group in repeated["groups"]] == [None]
        cluster.forget(*lost)
        cluster.wait_until_healthy()
    finally:
        cluster.__exit__()


@pytest.mark.full
@pytest.mark.exclusive
@pytest.mark.timeout(1200)
def test_groups_with_a_quorum_write_more_than_a_log_while_two_of_nine_nodes_are_dead(tmp_path, driver):
    tier = ["--tier", f"file:{tmp_path / 'tier'}", "--tier-flush", "2s"]
    cluster = Cluster(tmp_path, driver, [*ARGUMENTS, *tier], nodes=9, zones=3)
    try:
        groups = cluster.start_with_fixed_placement().data_groups()
        cluster.manage("set", "repair-delay", "1h")
        acknowledged, names = one_stream_per_group(cluster)
        dead = max(itertools.combinations(cluster.nodes, 2), key=lambda pair: len(groups[pair[0]] & groups[pair[1]]))
        stopped, survivors = groups[dead[0]] & groups[dead[1]], [node for node in cluster.nodes if node not in dead]

        # The leader of a stopped group is left with an entry that it can neither commit nor discard.
        name, leader = names[min(stopped)], next(node for node in survivors if min(stopped) in groups[node])
        cluster.move_leader(f"{acknowledged.basin}/{name}", leader)
        for node in dead:
            node.process.send_signal(signal.SIGSTOP)
        assert not acknowledged.try_append(leader, name, timeout=2)
        for node in dead:
            node.kill()
        wait_until(
            lambda: set(cluster.placement()["without_quorum"]) == stopped, "the status names the groups", 60, 0.5
        )

        serving = {group: name for group, name in names.items() if group not in stopped}
        fill_every_log(survivors, groups, acknowledged, serving)
        wait_until(lambda: all(map(cluster.ready, survivors)), "every survivor is ready")

        for node in dead:
            node.spawn()
        cluster.wait_until_healthy()
        acknowledged.append_to_all(dead[0])
        acknowledged.check(dead[1])
    finally:
        cluster.__exit__()


def fill_every_log(nodes, groups, acknowledged, names):
    """Appends to the groups in `names` until each node that has one of them has written more than its log holds."""
    hosts = [node for node in nodes if groups[node] & names.keys()]
    goals = {node: node.metric(WRITTEN) + ((LOG_MIB + 32) << 20) for node in hosts}
    while unfilled := [node for node in hosts if node.metric(WRITTEN) < goals[node]]:
        for (group, name), node in zip(names.items(), itertools.cycle(nodes)):
            is_needed = any(group in groups[each] for each in unfilled)
            acknowledged.append(node, name, "x" * 500_000 * is_needed)
