"""Steps in which finalization or a node of the old version must be refused."""

import tomllib

import procedure
from deployment import WAIT_SECONDS_MAX, eventually
from harness.servers.millrace_drives import fingerprint
from timeline import step
from versions import NEW, OLD, TOO_NEW

PEER_REFUSAL = f"supports only feature level {OLD.feature_level}"


def is_marked(node):
    """Returns whether the data directory has the mark that the old version refuses."""
    return tomllib.loads((node.data / "millrace.toml").read_text())["required_feature_level"] == NEW.feature_level


@step
def finalization_fails(deployment, *obstacles):
    """The command must fail through every node and mark none. Through a new node, it must name each obstacle."""
    for node in deployment.running:
        result = NEW.attempt("cluster", "finalize", "--yes", "--endpoint", node.target)
        assert result.returncode == 2, result
        named = [each.peer for each in obstacles] if node.version is NEW else [OLD.number]
        assert all(text in result.stderr for text in named), result
    assert not any(map(is_marked, deployment.nodes))


@step
def finalization_fails_without(deployment, node):
    node.kill_running()
    deployment.load.wait_for_progress()
    finalization_fails(deployment, node)
    node.start()
    procedure.check_rollback_is_possible(deployment)


@step
def old_version_refuses_disks(deployment, node):
    """A late rollback fails and changes no file. The node then returns with the new version."""
    node.stop()
    before, earlier_log = fingerprint(node.disks), node.log()
    node.install(OLD)
    node.spawn()
    assert node.process.wait(WAIT_SECONDS_MAX) > 0
    message = node.log().removeprefix(earlier_log)
    assert TOO_NEW in message, message
    OLD.refusal("drive", "rebalance", "--config", node.config)
    other = deployment.machine(OLD, "refused")
    message = OLD.refusal("drive", "add", "--config", other.config, "--drives", node.drives_flag())
    assert TOO_NEW in message, message
    assert fingerprint(node.disks) == before, "the old version changed a file"
    node.install(NEW)
    node.start()
    deployment.settle()


@step
def old_node_is_refused(deployment, node, reason):
    """Starts the old version on disks without a mark, waits until it logs the reason, and kills it."""
    earlier_log = node.log()
    node.install(OLD)
    node.spawn()
    eventually(lambda: reason in node.log().removeprefix(earlier_log), f"{node} logs the refusal")
    deployment.load.wait_for_progress()
    assert not deployment.ready(node)
    node.kill()


@step
def old_node_cannot_join(deployment):
    (node,) = deployment.add_machines(OLD)
    deployment.nodes.remove(node)
    node.label_drives()
    old_node_is_refused(deployment, node, TOO_NEW)
    # Without the tier, the node gets as far as its peers.
    del node.settings["tier"]
    node.configure({})
    old_node_is_refused(deployment, node, PEER_REFUSAL)
    deployment.settle()
