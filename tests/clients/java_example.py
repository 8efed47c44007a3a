"""Builds and runs the programs of examples/java-orders."""

import functools
import shutil

from harness.clients.official_clients import one_group_cluster
from harness.commands.external import run
from harness.servers.millrace_process import ROOT

# A short run needs half the CPU time without the optimising compiler.
SHORT_RUN = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
# scripts/install-test-tools has downloaded the plugins and the dependencies.
MAVEN_ENVIRONMENT = {
    "MAVEN_OPTS": " ".join(SHORT_RUN),
    "MAVEN_ARGS": f"--offline --batch-mode -Dmaven.repo.local={ROOT / 'target/java-orders/repository'}",
}


def copy_sources(folder):
    """Copies the example and what it needs to the same paths below `folder`, and returns the example's directory."""
    shutil.copytree(ROOT / "proto", folder / "proto", ignore=shutil.ignore_patterns("generator"))
    project = "examples/java-orders"
    return shutil.copytree(ROOT / project, folder / project, ignore=shutil.ignore_patterns("target"))


@functools.cache
def build(folder):
    """Returns the jar file. It is built once for each folder, so parallel tests share the group `java_example`."""
    project = copy_sources(folder / "java-example")
    run("mvn", "package", cwd=project, environment=MAVEN_ENVIRONMENT)
    return project / "target/orders.jar"


def cluster_on_one_port(folder, driver, *arguments):
    """Returns three nodes with one Raft group. Like the addresses of a DNS name, they differ only in their hosts."""
    cluster = one_group_cluster(folder, driver, *arguments)
    for node in cluster.nodes:
        node.port = cluster.nodes[0].port
    return cluster


def java(folder, nodes):
    """Returns the command of a virtual machine in which the name `millrace` has the addresses of these nodes."""
    hosts = folder / "hosts"
    hosts.write_text("".join(f"{node.host} millrace\n" for node in nodes))
    return ["java", *SHORT_RUN, f"-Djdk.net.hosts.file={hosts}"]
