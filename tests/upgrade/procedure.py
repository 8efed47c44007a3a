"""The steps of docs/guides/upgrade.md, with the guide's commands for systemd, and the start and the end of a test."""

import shlex
import shutil
import time

import records
from deployment import DATA_GROUPS_COUNT, eventually
from harness.commands import guides
from load import Load
from timeline import step
from versions import NEW, OLD

PACKAGES = {"OLD_PACKAGE.deb": OLD, "NEW_PACKAGE.deb": NEW}


@step
def deploy(deployment, *versions):
    """Starts a node of each version, and the clients. The first node restores an old backup, so the streams skip."""
    origin = deployment.machine(OLD, "origin")
    origin.label_drives()
    with origin:
        records.write_before_skip(origin)
        origin.run("backup", "--to", origin.disks / "backups")
    first, *others = deployment.add_machines(*versions)
    first.run("restore", "--from", origin.disks / "backups", *first.restore_flags())
    for node in others:
        node.label_drives()
        node.spawn()
    first.start()
    eventually(deployment.is_healthy, "the deployment is healthy")
    if deployment.is_cluster:
        groups = {deployment.group_of(f"{records.BASIN}/{name}") for name in records.NATIVE}
        assert len(groups) == DATA_GROUPS_COUNT, "the clients must write to every Raft group"
    records.write_after_skip(first)
    deployment.load = Load(deployment)
    deployment.load.start()
    deployment.settle()


@step
def prepare(deployment):
    assert follow(deployment, deployment.nodes[0], "Prepare an upgrade").startswith("HEALTHY")


@step
def upgrade(deployment, node, kill=False):
    follow(deployment, node, "Upgrade with systemd", kill)
    check_rollback_is_possible(deployment)


@step
def roll_back(deployment, node, kill=False):
    follow(deployment, node, "Roll back with systemd", kill)
    check_rollback_is_possible(deployment)


@step
def restart(deployment, node, kill=False):
    follow(deployment, node, "Restart a cluster", kill)
    deployment.settle()


@step
def finalize(deployment):
    with deployment.load.measuring("finalization"):
        output = follow(deployment, deployment.nodes[0], "Finalize the upgrade")
    assert f"feature level {NEW.feature_level}; a rollback is not possible" in output, output
    check_level(deployment, NEW.feature_level)


@step
def append_with_new_commands(deployment, node):
    """The new client libraries need new servers, but the commands must work before the upgrade."""
    address = f"{records.STEPS_BASIN}/commands"
    stream = records.basin(node, records.STEPS_BASIN).create_stream(name="commands")
    lines = node.disks / "lines"
    lines.write_text("first\nsecond\n")
    for command in (["append", "--input", lines], ["fence", "token"], ["trim", "--before", 1, "--yes"]):
        NEW.run(command[0], address, *command[1:], "--endpoint", node.target)
    assert stream.tail()["seq_num"] == 4


@step
def check_clients(deployment):
    """Ends the load, checks every record, and prints the pauses."""
    load = deployment.load
    with deployment.load.measuring("no event, for comparison"):
        time.sleep(3)
    load.finish()
    records.check_skips(deployment.nodes[0])
    appends_count = sum(map(len, load.acknowledged().values()))
    print(f"{appends_count} appends and {load.transactions.count} transactions: none lost, duplicated or failed")
    deployment.timeline.print_pauses(load.writers)


def check_rollback_is_possible(deployment):
    check_level(deployment, OLD.feature_level)
    for node in deployment.nodes:
        # Each version's command must understand each version's server.
        other = OLD if node.version is NEW else NEW
        status = ["cluster", "status", "--endpoint", node.target]
        eventually(lambda: other.attempt(*status).stdout.startswith("HEALTHY"), f"the {other} command works on {node}")
        if node.version is NEW:
            output = follow(deployment, node, "Check the versions")
            assert f"feature level {OLD.feature_level}; a rollback is possible" in output, output


def check_level(deployment, level):
    """Checks that the deployment is healthy, and that the status and the metrics have the versions and the level."""
    deployment.settle()
    can_roll_back = level == OLD.feature_level
    expected = sorted(node.version.number for node in deployment.nodes)

    def complete_status():
        status = deployment.status()
        return sorted(str(each.get("version")) for each in status["nodes"]) == expected and status

    state = eventually(complete_status, f"the status lists the versions {expected}").get("upgrade")
    for node in (each for each in deployment.nodes if each.version is NEW):
        assert (state["feature_level"], state["can_roll_back"]) == (level, can_roll_back), state
        assert bool(state["pending_features"]) == can_roll_back and not state["is_finalizing"], state
        eventually(lambda: node.metric("millrace_feature_level ") == level, f"{node} is at level {level}")
        assert node.metric("millrace_rollback_possible ") == can_roll_back


def follow(deployment, node, heading, kill=False):
    """Runs a section of the guide on a node, and returns the output. With `kill`, a restart uses SIGKILL."""
    (script,) = [block.script for block in guides.code_blocks("guides/upgrade.md") if block.heading == heading]
    for example, actual in {
        "sudo -u millrace ": "",
        "/etc/millrace/millrace.toml": node.config,
        "/mnt/backups": deployment.backups,
        " :8080": f" {node.host}:{node.port}",
        "cluster finalize": "cluster finalize --yes",
    }.items():
        script = script.replace(example, str(actual))
    output = ""
    for line in script.splitlines():
        match shlex.split(line):
            case ["sudo", "cp", "-p", source, destination]:
                shutil.copy(source, destination)
            case ["sudo", "dpkg", "--install", *_, package]:
                node.install(PACKAGES[package])
            case ["sudo", "systemctl", "restart", "millrace"]:
                restart_service(deployment, node, kill)
            case ["millrace", "cluster", "status"]:
                output += healthy_status(node, ["--endpoint", node.target])
            case ["millrace", *arguments]:
                output += node.run(*arguments)
            case _:
                raise NotImplementedError(line)
    return output


def healthy_status(node, source):
    """Repeats `cluster status`, because a stall of the machine can degrade a cluster for a moment."""

    def attempt():
        result = node.version.attempt("cluster", "status", *source)
        return result.returncode == 0 and result.stdout

    return eventually(attempt, f"{node} reports a healthy status")


def restart_service(deployment, node, kill):
    running = OLD if node.process.args[0] == OLD.binary else NEW
    with deployment.load.measuring(f"{running} version {'is killed' if kill else 'stops gracefully'}"):
        if kill:
            node.kill_running()
        else:
            node.stop()
        if not deployment.is_cluster:
            node.start()
    # A cluster has now served the clients without the node.
    if deployment.is_cluster:
        node.start()
