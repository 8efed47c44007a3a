"""Upgrades, rolls back and finalizes under load: old, mixed, new, mixed, old, new, finalized."""

import pytest

import procedure
import refusals
import restores
import situations
from deployment import eventually
from versions import NEW, OLD, TOO_NEW

pytestmark = [pytest.mark.full, pytest.mark.exclusive, pytest.mark.timeout(2400)]


@pytest.mark.guide("guides/upgrade.md", "Prepare an upgrade", "Upgrade with systemd", "Check the versions")
@pytest.mark.guide("guides/upgrade.md", "Roll back with systemd", "Finalize the upgrade")
def test_a_cluster_is_upgraded_rolled_back_and_finalized(deployment):
    procedure.deploy(deployment, OLD, OLD, OLD)
    upgrade_cluster(deployment)
    restore_with_both_versions(deployment)
    roll_back_cluster(deployment)
    for node in deployment.nodes:
        procedure.upgrade(deployment, node)
    refusals.finalization_fails_without(deployment, deployment.nodes[2])
    finalize(deployment)
    use_finalized_cluster(deployment)
    procedure.check_clients(deployment)


def test_a_single_server_is_upgraded_rolled_back_and_finalized(deployment):
    procedure.deploy(deployment, OLD)
    (server,) = deployment.nodes
    procedure.prepare(deployment)
    procedure.append_with_new_commands(deployment, server)
    refusals.finalization_fails(deployment, server)
    procedure.upgrade(deployment, server)
    write_every_format(deployment, server)
    restore_with_both_versions(deployment)
    procedure.roll_back(deployment, server, kill=True)
    write_every_format(deployment, server)
    procedure.upgrade(deployment, server, kill=True)
    finalize(deployment)
    write_every_format(deployment, server)
    procedure.check_clients(deployment)


def test_old_nodes_join_a_node_that_the_new_version_has_restored(deployment):
    """Here the new version has recorded the skips, and the old version receives them in snapshots."""
    procedure.deploy(deployment, NEW, OLD, OLD)
    restored, *joined = deployment.nodes
    procedure.check_rollback_is_possible(deployment)
    for node in joined:
        assert node.metric(situations.SNAPSHOTS) > 0
        situations.lead(deployment, node)
    write_every_format(deployment, restored)
    situations.lead(deployment, restored)
    restores.restore(deployment, restores.back_up(deployment, NEW), OLD)
    restores.restore(deployment, restores.copy_tier(deployment), OLD)
    procedure.roll_back(deployment, restored)
    situations.lead(deployment, restored)
    procedure.check_clients(deployment)


def test_a_planted_bug_that_writes_new_formats_too_early_is_detected(deployment, monkeypatch):
    """The control of the other tests: each of their checks of the way back must fail by itself."""
    monkeypatch.setitem(NEW.environment, "MILLRACE_FAULTS", f"formats:is={NEW.feature_level}")
    procedure.deploy(deployment, NEW)
    (server,) = deployment.nodes
    write_every_format(deployment, server)
    # The server does not know of its bug.
    procedure.check_rollback_is_possible(deployment)
    for source in (restores.copy_tier(deployment), restores.back_up(deployment, NEW)):
        with pytest.raises(AssertionError, match=f"the old version failed.*{TOO_NEW}"):
            restores.restore(deployment, source, OLD)
    with pytest.raises(AssertionError, match=rf"(?s)\(old\) exited with status.*{TOO_NEW}"):
        procedure.roll_back(deployment, server)
    # Without the tier, the old version gets as far as the checkpoints.
    del server.settings["tier"]
    server.configure({})
    with pytest.raises(AssertionError, match=r"(?s)\(old\) exited with status.*checkpoint is corrupt"):
        server.start()


def write_every_format(deployment, node):
    """Lets one node write everything that other nodes, a restore or its own next start read. Add new formats here."""
    if deployment.is_cluster:
        situations.lead(deployment, node)
    situations.compact_keys(deployment, node)
    situations.upload(deployment, node)
    situations.checkpoint(deployment, node)
    deployment.settle()


def upgrade_cluster(deployment):
    first, second, third = deployment.nodes
    procedure.prepare(deployment)
    procedure.upgrade(deployment, first)
    situations.lead(deployment, second)
    refusals.finalization_fails(deployment, second, third)
    # An old controller admits a new node, which installs snapshots of the old version.
    situations.replace_all_disks(deployment, first)
    write_every_format(deployment, first)
    write_every_format(deployment, second)
    restores.restore(deployment, restores.back_up(deployment, NEW), OLD)

    procedure.upgrade(deployment, second, kill=True)
    situations.lead(deployment, second)
    refusals.finalization_fails(deployment, third)
    # A new controller admits an old node, which installs snapshots of the new version.
    situations.replace_all_disks(deployment, third)
    write_every_format(deployment, third)

    procedure.upgrade(deployment, third)
    write_every_format(deployment, third)


def restore_with_both_versions(deployment):
    """Only new nodes run, and the upgrade is not finalized."""
    situations.write_small_streams(deployment)
    eventually(lambda: situations.has_catalog_deltas(deployment), "a group uploads a delta")
    restores.restore(deployment, restores.back_up(deployment, NEW), OLD)
    restores.restore(deployment, restores.back_up(deployment, OLD), NEW)
    for version in (OLD, NEW):
        restores.restore(deployment, restores.copy_tier(deployment), version)


def roll_back_cluster(deployment):
    """The new version has created all disks of the first node and of the joined node, and one drive of the second."""
    first, second, third = deployment.nodes
    situations.replace_drive(deployment, second)
    situations.lead(deployment, first)
    procedure.roll_back(deployment, first, kill=True)
    write_every_format(deployment, first)

    situations.lead(deployment, second)
    joined = situations.join(deployment, NEW)
    procedure.roll_back(deployment, joined)
    situations.remove(deployment, joined)

    for node in (second, third):
        situations.lead(deployment, node)
        procedure.roll_back(deployment, node)
        situations.lead(deployment, node)


def finalize(deployment):
    earlier_backup = restores.back_up(deployment, NEW)
    procedure.finalize(deployment)
    restores.old_version_refuses_tier(deployment)
    refusals.old_version_refuses_disks(deployment, deployment.nodes[-1])
    # The command is idempotent.
    procedure.finalize(deployment)

    later_backup = restores.back_up(deployment, NEW)
    restores.old_version_refuses_backup(deployment, later_backup)
    for version in (OLD, NEW):
        restores.restore(deployment, earlier_backup, version)
    for source in (later_backup, restores.copy_tier(deployment)):
        restores.restore(deployment, source, NEW, level=NEW.feature_level)


def use_finalized_cluster(deployment):
    write_every_format(deployment, deployment.nodes[0])
    for node in deployment.nodes:
        situations.lead(deployment, node)
        procedure.restart(deployment, node)
    refusals.old_node_cannot_join(deployment)
    refusals.old_version_refuses_disks(deployment, situations.join(deployment, NEW))
    procedure.check_level(deployment, NEW.feature_level)
    # By now, the first catalogs of the new level have been replaced.
    restores.old_version_refuses_tier(deployment)
