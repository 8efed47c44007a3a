"""Starts a cluster of real `millrace` processes on free loopback ports, and does to its nodes what a bad day does."""

import contextlib
import json
import os
import pathlib
import signal
import subprocess
import time

import millrace_process
from millrace_process import Millrace

READY_SECONDS_MAX = 30


class Cluster:
    """Nodes with a directory each below `folder`. Links are in clear text, as they are on one machine, unless `encrypt` is given."""

    def __init__(self, folder, driver="auto", arguments=(), nodes=3, encrypt=False):
        self.founding = ["--encrypt"] if encrypt else []
        # The flags by which commands show a certificate.
        self.shown = []
        self.folder = pathlib.Path(folder)
        self.driver, self.arguments = driver, arguments
        self.nodes = [self.node(number) for number in range(1, nodes + 1)]

    def node(self, number):
        """One with a directory of its own, which is not started yet."""
        # An address that no connection goes out from: it could take the port.
        host = f"127.0.0.{10 + number}"
        peer = f"{host}:{millrace_process.free_port()}"
        node = Millrace(self.folder / f"node-{number}", self.driver, ["--peer-listen", peer, *self.arguments])
        node.host, node.peer = host, peer
        # Clients know it by this address, whatever becomes of it.
        node.port = millrace_process.free_port()
        return node

    def start(self):
        """Starts all nodes, founds the cluster, and returns when each knows a leader of every group."""
        for node in self.nodes:
            self.spawn_new(node)
        founded = self.command("init", *self.founding, *(node.peer for node in self.nodes))
        if founded.returncode != 0:
            raise RuntimeError(f"no cluster: {founded.stderr}")
        return self.wait()

    def spawn_new(self, node):
        """Returns when it waits for a cluster."""
        node.spawn()
        deadline = time.monotonic() + READY_SECONDS_MAX
        while "waits on" not in node.log_end():
            self.look_alive(deadline)

    def command(self, *arguments):
        return subprocess.run(
            [millrace_process.binary(), "cluster", *arguments, *self.shown], capture_output=True, text=True, timeout=120, check=False
        )

    def lead_by(self, node):
        """Returns when this node leads all there is. The others lead nothing before their next start."""
        for other in self.nodes:
            if other is not node:
                drained = self.command("drain", "--data", node.data, other.peer)
                assert drained.returncode == 0, drained

    def status(self, *arguments):
        """What `cluster status --json` says, asked of a node that answers."""
        for node in filter(Millrace.alive, self.nodes):
            asked = self.command("status", "--json", *arguments, node.peer)
            if asked.stdout:
                return json.loads(asked.stdout)
        return {"verdict": "nobody answers", "nodes": []}

    def leads(self, node, stream):
        """Whether a node leads the group of a stream, given as BASIN/STREAM."""
        status = self.status("--stream", stream)
        return any(each["address"] == node.peer and each["id"] == status["groups"][0]["leader"] for each in status["nodes"])

    def wait(self, nodes=None):
        """Returns when these nodes are ready."""
        deadline = time.monotonic() + READY_SECONDS_MAX
        for node in nodes or self.nodes:
            while not self.ready(node):
                self.look_alive(deadline)
        return self

    def ready(self, node):
        try:
            return millrace_process.raw_http.request(node.target, "GET", "/readyz", timeout=5).status == 200
        except (OSError, millrace_process.raw_http.http.client.HTTPException):
            return False

    def look_alive(self, deadline):
        time.sleep(0.02)
        for node in self.nodes:
            if node.process is not None and node.process.poll() not in (None, -signal.SIGKILL, 0):
                raise RuntimeError(f"a node has ended with {node.process.returncode}:\n{node.log_end()}")
        if time.monotonic() > deadline:
            logs = "\n".join(node.log_end(1500) for node in self.nodes)
            said = "\n".join(self.command("status", node.peer).stdout for node in self.nodes)
            raise RuntimeError(f"not ready after {READY_SECONDS_MAX} s:\n{said}\n{logs}")

    def fault(self, node, fault):
        """From its next start on a node has a fault (engine/src/driver/faults.rs) while there is the file that this returns."""
        switch = pathlib.Path(f"{node.data}.{fault.replace(':', '-').replace('=', '-')}")
        node.binary = os.environ.get("MILLRACE_FAULTS_BIN")
        node.environment["MILLRACE_FAULTS"] = node.environment.get("MILLRACE_FAULTS", "") + f"{fault}:while={switch},"
        return switch

    @contextlib.contextmanager
    def balancer(self):
        """One endpoint for all nodes. It prefers them in their order."""
        listen = f"127.0.0.10:{millrace_process.free_port()}"
        command = [millrace_process.ROOT / "scripts" / "balancer", listen, *(f"{node.host}:{node.port}" for node in self.nodes)]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as balancer:
            try:
                assert balancer.stdout.readline().startswith(b"listening")
                yield f"http://{listen}"
            finally:
                balancer.kill()

    def pause(self, node, seconds):
        """The whole process stops, and goes on as if nothing had been."""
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
