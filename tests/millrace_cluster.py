"""Runs a cluster of real `millrace` processes on free loopback ports, and injects faults into its nodes."""

import contextlib
import json
import os
import pathlib
import re
import signal
import subprocess
import time

import millrace_process
from millrace_process import Millrace, wait_until

READY_SECONDS_MAX = 30


class Cluster:
    """A set of nodes with data directories in `folder`. Peer connections are plaintext unless `encrypt` is set."""

    # The number of data groups with which `start` creates the cluster, or 0 for the server's default. Nodes that join
    # later adopt it.
    groups_count = 30

    def __init__(self, folder, driver="auto", arguments=(), nodes=3, encrypt=False):
        self.init_flags = ["--encrypt"] if encrypt else []
        # Flags with which `millrace cluster` commands present a client certificate.
        self.certificate_flags = []
        self.folder = pathlib.Path(folder)
        self.driver, self.arguments = driver, arguments
        self.nodes = [self.node(number) for number in range(1, nodes + 1)]

    def node(self, number):
        """Returns a new node with its own data directory. The node is not started."""
        # Use an address that is never the source of outgoing connections, which could otherwise take the port.
        host = f"127.0.0.{10 + number}"
        peer = f"{host}:{millrace_process.free_port()}"
        node = Millrace(self.folder / f"node-{number}", self.driver, ["--peer-listen", peer, *self.arguments])
        node.host, node.peer = host, peer
        # The client address stays the same across restarts.
        node.port = millrace_process.free_port()
        return node

    def start(self):
        """Starts all nodes, bootstraps the cluster and waits until every node knows a leader for every group."""
        if not any((node.data / "millrace.toml").exists() for node in self.nodes):
            for node in self.nodes:
                # The previous release would reject the flag.
                node.environment = {"MILLRACE_GROUPS": str(self.groups_count), **node.environment}
        for node in self.nodes:
            self.spawn_new(node)
        result = self.command("init", *self.init_flags, *(node.peer for node in self.nodes))
        if result.returncode != 0:
            raise RuntimeError(f"cluster init failed: {result.stderr}")
        return self.wait()

    def spawn_new(self, node):
        """Starts a node and returns once it is waiting to join a cluster."""
        node.spawn()
        deadline = time.monotonic() + READY_SECONDS_MAX
        while "waiting on" not in node.log_end():
            self.sleep_and_check(deadline)

    def command(self, *arguments):
        return subprocess.run(
            [millrace_process.binary(), "cluster", *arguments, *self.certificate_flags],
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )

    def move_leader(self, stream, node, seconds=90):
        """Pins the group of `stream`, which is given as BASIN/STREAM, to `node`. Client locality does not move it."""
        group = self.status("--stream", stream)["groups"][0]["group"]
        move = ("move-leader", "--data", node.data, str(group), node.peer)
        wait_until(lambda: self.command(*move).returncode == 0 and self.leads(node, stream), "a transfer", seconds, 0.3)

    def move_all_leaders_to(self, node):
        """Moves all leadership to `node` by draining the others, which stay drained until they restart."""
        for other in self.nodes:
            if other is not node:
                drained = self.command("drain", "--data", node.data, other.peer)
                assert drained.returncode == 0, drained

    def status(self, *arguments):
        """Returns the output of `cluster status --json` from the first node that responds."""
        for node in filter(Millrace.alive, self.nodes):
            result = self.command("status", "--json", *arguments, node.peer)
            if result.stdout:
                return json.loads(result.stdout)
        return {"summary": "no node responded", "nodes": []}

    def is_healthy(self):
        """Returns whether `cluster status` reports a healthy cluster without any reservation."""
        return re.fullmatch(r"HEALTHY: all \d+ nodes are up and in sync", self.status()["summary"]) is not None

    def leads(self, node, stream):
        """Returns whether `node` leads the group of `stream`, which is given as BASIN/STREAM."""
        status = self.status("--stream", stream)
        return any(
            each["address"] == node.peer and each["id"] == status["groups"][0]["leader"] for each in status["nodes"]
        )

    def wait(self, nodes=None):
        """Waits until the given nodes, or all nodes, are ready."""
        deadline = time.monotonic() + READY_SECONDS_MAX
        for node in nodes or self.nodes:
            while not self.ready(node):
                self.sleep_and_check(deadline)
        return self

    def ready(self, node):
        try:
            return millrace_process.raw_http.request(node.target, "GET", "/readyz", timeout=5).status == 200
        except (OSError, millrace_process.raw_http.http.client.HTTPException):
            return False

    def sleep_and_check(self, deadline):
        time.sleep(0.02)
        for node in self.nodes:
            if node.process is not None and node.process.poll() not in (None, -signal.SIGKILL, 0):
                raise RuntimeError(f"a node exited with status {node.process.returncode}:\n{node.log_end()}")
        if time.monotonic() > deadline:
            logs = "\n".join(node.log_end(1500) for node in self.nodes)
            statuses = "\n".join(self.command("status", node.peer).stdout for node in self.nodes)
            raise RuntimeError(f"not ready after {READY_SECONDS_MAX} s:\n{statuses}\n{logs}")

    def fault(self, node, fault):
        """Configures a fault for the node's next start. Returns the file whose existence enables the fault."""
        switch = pathlib.Path(f"{node.data}.{fault.replace(':', '-').replace('=', '-')}")
        node.binary = os.environ.get("MILLRACE_FAULTS_BIN")
        node.environment["MILLRACE_FAULTS"] = node.environment.get("MILLRACE_FAULTS", "") + f"{fault}:while={switch},"
        return switch

    @contextlib.contextmanager
    def balancer(self):
        """Runs a load balancer that prefers the nodes in order, and yields its URL."""
        listen = f"127.0.0.10:{millrace_process.free_port()}"
        nodes = [f"{node.host}:{node.port}" for node in self.nodes]
        command = [millrace_process.binary(), "cluster", "dev", "balancer", listen, *nodes]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as balancer:
            try:
                assert balancer.stdout.readline().startswith(b"listening")
                yield f"http://{listen}"
            finally:
                balancer.kill()

    def pause(self, node, seconds):
        """Suspends the node's process for `seconds`."""
        node.process.send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        node.process.send_signal(signal.SIGCONT)

    def __enter__(self):
        try:
            return self.start()
        except BaseException:
            self.__exit__()
            raise

    def __exit__(self, *_):
        for node in self.nodes:
            if node.process is not None:
                node.kill()
