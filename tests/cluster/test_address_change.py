"""Nodes that start at other peer addresses, with the settings and commands of docs/guides/replace-a-node.md."""

import re
import shlex
import shutil
import tomllib

import pytest

from harness.checks.acknowledged_records import Acknowledged
from harness.commands.backups import finish, spawn
from harness.servers import millrace_process
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import ROOT, wait_until
from harness.suite.markers import full_except_first
from test_certificates import CertificateAuthority

pytestmark = pytest.mark.one_driver

ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "256MiB"]
STREAMS = {f"stream-{number}": {} for number in range(4)}
ONE_NODE, SEVERAL_NODES = "Move a node to another machine", "Change several addresses at once"


def guide_section(heading):
    return (ROOT / "docs/guides/replace-a-node.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]


def guide_settings(heading):
    return tomllib.loads(re.search(r"```toml\n(.*?)```", guide_section(heading), re.S)[1])


def unused_address(number):
    return f"127.0.0.{100 + number}:{millrace_process.free_port()}"


class Operator:
    """Follows the guide on a cluster whose peers use `security`: plain text, their keys, or an authority."""

    def __init__(self, folder, driver, security):
        self.folder, self.security = folder, security
        self.cluster = Cluster(folder, driver, ARGUMENTS, encrypt=security != "plaintext")
        self.cluster.groups_count = 4
        commands = re.findall(r"^ *\$ millrace (.*)$", guide_section(ONE_NODE), re.M)
        self.drain, self.caught_up, self.status = commands
        (folder / "secret").write_text("a" * 32)
        if security == "authority":
            self.authority = CertificateAuthority(folder, "ours")
            self.cluster.certificate_flags = self.authority.issue("127.0.0.1") + self.authority.trust()
            for node in self.cluster.nodes:
                node.arguments += self.authority.issue(node.host) + self.authority.trust()

    def run(self, node, command):
        """Runs a command of the guide with the paths and addresses of `node`, and returns the finished process."""
        for example, actual in {
            "/var/lib/millrace": node.data,
            "node-a.example.org:8080": f"{node.host}:{node.port}",
            "--wait 1h": "--wait 1m",
            "10.0.7.5:7070": node.peer,
        }.items():
            command = command.replace(example, str(actual))
        flags = self.cluster.certificate_flags if command.startswith("cluster") else []
        return finish(spawn(*shlex.split(command), *flags))

    def stop(self, node):
        assert self.run(node, self.drain).returncode == 0
        assert node.process.wait(30) == 0

    def set_address(self, node, address):
        node.peer = address
        for name, value in guide_settings(ONE_NODE).items():
            set_flag(node, name, value.replace("10.0.7.5:7070", address))
        if self.security == "authority":
            self.authority.issue(node.host, subject_address=address.split(":")[0])

    def list_all_nodes(self, node):
        values = {
            "join": ",".join(each.peer for each in self.cluster.nodes),
            "join-secret-file": self.folder / "secret",
        }
        for name in guide_settings(SEVERAL_NODES):
            # A secret would make the nodes use TLS, and they need none on loopback.
            if name == "join" or self.security != "plaintext":
                set_flag(node, name, values[name])

    def check(self):
        """Checks the result as the guide does, on every node."""
        self.cluster.wait()
        for node in self.cluster.nodes:
            assert self.run(node, self.caught_up).returncode == 0
            wait_until(lambda node=node: self.shows_all_addresses(node), "a healthy status", 120, 0.3)

    def shows_all_addresses(self, node):
        status = self.run(node, self.status).stdout
        return status.startswith("HEALTHY") and all(f"\n{each.peer} " in status for each in self.cluster.nodes)


def set_flag(node, name, value):
    """Sets a flag for the node's next start, or removes it if `value` is None."""
    if f"--{name}" in node.arguments:
        at = node.arguments.index(f"--{name}")
        del node.arguments[at : at + 2]
    if value is not None:
        node.arguments += [f"--{name}", value]


@pytest.fixture(params=full_except_first(["keys", "plaintext", "authority"]))
def operator(request, tmp_path, driver):
    operator = Operator(tmp_path, driver, request.param)
    with operator.cluster:
        yield operator


@pytest.mark.guide("guides/replace-a-node.md", "Move a node to another machine")
def test_a_node_moves_although_the_cluster_needs_its_vote(operator):
    cluster = operator.cluster
    staying, stopped, moved = cluster.nodes
    acknowledged = Acknowledged(staying, STREAMS)
    acknowledged.append_to_all(staying)
    operator.stop(stopped)
    operator.stop(moved)
    operator.set_address(moved, unused_address(1))
    moved.spawn()
    wait_until(lambda: cluster.ready(moved), "the two nodes are a quorum", 60)
    acknowledged.append_to_all(moved)

    stopped.spawn()
    operator.check()
    acknowledged.check(stopped)


def test_all_nodes_move_at_once_and_two_of_them_exchange_their_addresses(operator):
    cluster = operator.cluster
    first, second, _ = cluster.nodes
    acknowledged = Acknowledged(first, STREAMS)
    acknowledged.append_to_all(first)
    for node in cluster.nodes:
        operator.stop(node)
    for node, address in zip(cluster.nodes, [second.peer, first.peer, unused_address(1)]):
        operator.set_address(node, address)
    for node in cluster.nodes:
        operator.list_all_nodes(node)
        node.spawn()
    operator.check()
    acknowledged.append_to_all(second)

    # The cluster has stored the addresses, so that it needs no seeds at the next start.
    for node in cluster.nodes:
        node.kill()
        set_flag(node, "join", None)
    for node in cluster.nodes:
        node.spawn()
    operator.check()
    acknowledged.check(first)


@pytest.mark.parametrize("operator", ["keys"], indirect=True)
def test_a_node_without_a_vote_moves_and_the_directory_that_it_left_behind_is_refused(operator):
    cluster = operator.cluster
    moved = cluster.add_node_without_replicas()
    operator.stop(moved)
    left_behind = cluster.node(5)
    left_behind.arguments = list(moved.arguments)
    cluster.share_secret(left_behind)
    shutil.copytree(moved.data, left_behind.data, dirs_exist_ok=True)
    operator.set_address(moved, unused_address(1))
    set_flag(moved, "join", None)
    moved.spawn()
    operator.check()

    left_behind.spawn()
    assert left_behind.process.wait(30) != 0
    assert f"is already running at {moved.peer}" in left_behind.log()
