"""Nodes with different peer protocols: the refusal in the handshake, and the upgrade from an older release.

Fault injection makes a node pretend to have an earlier protocol. tests/upgrade runs two real versions together.
"""

import re
import shlex

import pytest

from harness.checks.acknowledged_records import Acknowledged
from harness.commands.backups import finish, spawn
from harness.protocols import raw_peer
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_drives import fingerprint
from harness.servers.millrace_process import ROOT, faults_binary, wait_until

ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "256MiB"]
STREAMS = {f"stream-{number}": {} for number in range(4)}
OLD_PROTOCOL, THIS_VERSION = "protocol:is=12", ""
REFUSAL = "incompatible versions: the caller runs Millrace"


def install(node, version):
    """Makes the node run `version` from its next start on."""
    node.binary = faults_binary()
    node.environment["MILLRACE_FAULTS"] = version


def restart(node, version):
    assert node.terminate() == 0
    install(node, version)
    node.spawn()


def new_cluster(folder, driver):
    cluster = Cluster(folder, driver, ARGUMENTS)
    cluster.groups_count = 4
    return cluster


def guide_commands(heading):
    """Returns the commands in a section of the upgrade guide, without the name of the program."""
    section = (ROOT / "docs/guides/upgrade.md").read_text().split(f"\n## {heading}\n")[1].split("\n#")[0]
    return re.findall(r"^ *\$ millrace (.*)$", section, re.M)


def run_on(node, command):
    """Runs a command of the guide, with the paths and addresses of `node`."""
    config = node.data.with_suffix(".toml")
    config.write_text(f'data = "{node.data}"\npeer-listen = "{node.peer}"\n')
    for example, actual in {
        "/etc/millrace/millrace.toml": config,
        "/var/lib/millrace": node.data,
        "node-a.example.org:8080": f"{node.host}:{node.port}",
        "10.0.1.5:7070": node.peer,
    }.items():
        command = command.replace(example, str(actual))
    result = finish(spawn(*shlex.split(command)))
    assert result.returncode == 0, result
    return result.stdout


@pytest.mark.guide("guides/upgrade.md", "Upgrade from an older release")
def test_a_full_stop_upgrades_a_cluster_and_a_node_that_was_forgotten_is_refused(tmp_path, driver):
    check_config, stop, caught_up, status = guide_commands("Upgrade from an older release")
    with new_cluster(tmp_path, driver) as cluster:
        *upgraded, forgotten = cluster.nodes
        for node in cluster.nodes:
            restart(node, OLD_PROTOCOL)
        cluster.wait()
        acknowledged = Acknowledged(forgotten, STREAMS)
        acknowledged.append_to_all(forgotten)

        for node in cluster.nodes:
            run_on(node, check_config)
        for node in cluster.nodes:
            run_on(node, stop)
            assert node.process.wait(30) == 0
        for node in upgraded:
            install(node, THIS_VERSION)
        for node in cluster.nodes:
            node.log_path.unlink()
            node.spawn()
        wait_until(lambda: all(REFUSAL in node.log() for node in cluster.nodes), "each node logs the refusal")
        assert "with peer protocol 12" in forgotten.log() and "Stop all nodes" in forgotten.log()
        wait_until(lambda: cluster.ready(upgraded[0]), "the upgraded nodes serve")
        acknowledged.append_to_all(upgraded[0])
        assert not cluster.ready(forgotten)

        restart(forgotten, THIS_VERSION)
        cluster.wait()
        for node in cluster.nodes:
            run_on(node, caught_up)
        cluster.wait_until_healthy()
        assert "HEALTHY" in run_on(forgotten, status)
        acknowledged.check(forgotten)


def test_a_node_of_another_version_cannot_join_and_its_directory_does_not_change(tmp_path, driver):
    with new_cluster(tmp_path, driver) as cluster:
        member, other = cluster.nodes[0], cluster.node(4)
        install(other, OLD_PROTOCOL)
        other.arguments += ["--join", member.peer]
        cluster.spawn_new(other)
        before = fingerprint(other.data)
        wait_until(lambda: REFUSAL in other.log() and REFUSAL in member.log(), "both sides log the refusal")

        # This is the first message of version 0.7.0, and the form of a refusal that it can read.
        hello = {"hello": "millrace", "protocol": {"min": 12, "max": 12}, "version": "0.7.0"}
        response = raw_peer.exchange(member.peer, hello)
        assert response["welcome"] == "refused" and f"{REFUSAL} 0.7.0" in response["why"], response
        assert fingerprint(other.data) == before
        assert len(cluster.status()["nodes"]) == 3
