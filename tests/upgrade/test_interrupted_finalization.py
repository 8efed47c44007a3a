"""Kills nodes at each step of finalization, and lets nodes of the old version return.

The steps are: each node writes a mark, group 0 commits the level, each node stores it, and the tier gets its mark.
"""

import contextlib
import subprocess
import sys
import unittest.mock

import pytest

import procedure
import refusals
import restores
import situations
from deployment import eventually
from harness.services.fake_s3 import Bucket
from versions import NEW, OLD, TOO_NEW

pytestmark = [pytest.mark.full, pytest.mark.exclusive, pytest.mark.timeout(1200)]


def upgrade_all_nodes(deployment):
    """Returns the nodes. The first leads. While the file `node.stall` exists, a node cannot store its mark or level."""
    procedure.deploy(deployment, OLD, OLD, OLD)
    for node in deployment.nodes:
        node.stall = node.config.with_suffix(".stall")
        with unittest.mock.patch.dict(NEW.environment, MILLRACE_FAULTS=f"mark:stall:while={node.stall}"):
            procedure.upgrade(deployment, node)
        # The next start has no fault.
        del node.environment["MILLRACE_FAULTS"]
    situations.lead(deployment, deployment.nodes[0])
    return deployment.nodes


@contextlib.contextmanager
def finalizing(node):
    """Runs the command through a node, and kills it at the end of the block, so that it cannot retry."""
    arguments = [NEW.binary, "cluster", "finalize", "--yes", "--endpoint", node.target]
    with subprocess.Popen(arguments, stderr=sys.stderr) as command:
        try:
            yield
        finally:
            command.kill()


def wait_for_marks(*nodes):
    eventually(lambda: all(map(refusals.is_marked, nodes)), f"{nodes} have the mark")


def level_of(node):
    return node.metric("millrace_feature_level ")


def start_all_nodes(deployment):
    for node in deployment.nodes:
        node.spawn()
    eventually(lambda: all(map(deployment.ready, deployment.nodes)), "all nodes are ready")


def repeat_the_command(deployment):
    deployment.settle()
    assert not deployment.status()["upgrade"]["can_roll_back"]
    procedure.finalize(deployment)
    assert all(map(refusals.is_marked, deployment.nodes))
    restores.old_version_refuses_tier(deployment)
    procedure.check_clients(deployment)


def test_a_node_is_killed_before_its_mark_and_returns_with_the_old_version(deployment):
    leader, follower, late = upgrade_all_nodes(deployment)
    late.stall.touch()
    with finalizing(leader):
        wait_for_marks(leader, follower)
        late.kill_running()
    assert not refusals.is_marked(late) and level_of(leader) == OLD.feature_level
    refusals.old_node_is_refused(deployment, late, refusals.PEER_REFUSAL)
    late.install(NEW)
    late.start()
    situations.lead(deployment, late)
    repeat_the_command(deployment)


def test_the_leader_is_killed_before_the_commit(deployment):
    leader, follower, late = upgrade_all_nodes(deployment)
    late.stall.touch()
    with finalizing(leader):
        wait_for_marks(leader, follower)
        leader.kill_running()
    late.stall.unlink()
    deployment.load.wait_for_progress()
    assert level_of(follower) == OLD.feature_level
    leader.start()
    deployment.settle()
    refusals.old_version_refuses_disks(deployment, leader)
    repeat_the_command(deployment)


def test_all_nodes_are_killed_after_the_commit_while_one_has_not_stored_the_level(deployment):
    leader, follower, late = upgrade_all_nodes(deployment)
    superblock = late.data / "millrace.toml"
    # The follower delays the commit until the late node has its mark, and can be stalled.
    follower.stall.touch()
    with finalizing(leader):
        wait_for_marks(leader, late)
        late.stall.touch()
        only_marked = superblock.read_text()
        follower.stall.unlink()
        eventually(lambda: level_of(leader) == NEW.feature_level, "the level is committed")
        deployment.load.wait_for_progress()
        for node in deployment.nodes:
            node.kill_running()
    assert superblock.read_text() == only_marked
    start_all_nodes(deployment)
    repeat_the_command(deployment)
    assert superblock.read_text() != only_marked


def test_all_nodes_are_killed_before_the_tier_has_its_mark(deployment, monkeypatch):
    with Bucket().endpoint() as endpoint:
        for name, value in endpoint.environment.items():
            monkeypatch.setenv(name, value)
        deployment.tier_url = Bucket.URL
        rehearsal = ["restore", "--dry-run", "--from", Bucket.URL]
        nodes = upgrade_all_nodes(deployment)
        endpoint.intercept = lambda request: request.operation == "PUT" and request.fail(503, "SlowDown")
        with finalizing(nodes[0]):
            eventually(lambda: {*map(level_of, nodes)} == {NEW.feature_level}, "all nodes have the level")
            for node in nodes:
                node.kill_running()
        OLD.run(*rehearsal)
        endpoint.intercept = lambda request: False
        start_all_nodes(deployment)
        deployment.settle()
        procedure.finalize(deployment)
        assert TOO_NEW in OLD.refusal(*rehearsal)
        procedure.check_clients(deployment)


def test_an_old_node_that_was_removed_can_return_after_finalization_only_with_the_new_version(deployment):
    """Like every removed node with `join`, it first clears its directory. The other nodes have all of its records."""
    procedure.deploy(deployment, OLD, OLD, OLD)
    *upgraded, absent = deployment.nodes
    for node in upgraded:
        procedure.upgrade(deployment, node)
    situations.join(deployment, NEW)
    absent.kill_running()
    refusals.finalization_fails(deployment, absent)
    situations.remove(deployment, absent)
    procedure.finalize(deployment)

    refusals.old_node_is_refused(deployment, absent, TOO_NEW)
    absent.install(NEW)
    deployment.nodes.append(absent.start())
    procedure.check_level(deployment, NEW.feature_level)
    procedure.check_clients(deployment)
