"""Runs a cluster of real `millrace` processes on free loopback ports, and injects faults into its nodes."""

import collections
import contextlib
import functools
import json
import os
import pathlib
import re
import signal
import subprocess
import time

from harness.protocols import raw_http
from harness.servers import millrace_process
from harness.servers.millrace_process import Millrace, faults_binary, wait_until

READY_SECONDS_MAX = 30
MOVE_SECONDS_MAX = 300
# Longer than the controller needs to plan the next move.
PLANNING_SECONDS = 2


class RetryingBasin(raw_http.Basin):
    """Retries while there is no leader, because a stall can cause an election at any time.

    Creations are idempotent. An append is not, unless it has `match_seq_num`.
    """

    @classmethod
    def create(cls, target, name=None, config=None):
        basin = cls(target, name or raw_http.unique("basin"))
        basin.create_basin(config, basin.name)
        return basin

    def send(self, method, path, value=None, headers=None, body=None, **options):
        headers = {"s2-request-token": raw_http.unique("request"), **(headers or {})}
        deadline = time.monotonic() + READY_SECONDS_MAX
        while (response := super().send(method, path, value, headers, body, **options)).status in (502, 503, 504):
            assert time.monotonic() < deadline, response
            time.sleep(0.05)
        return response


def append_when_accepted(stream: raw_http.Stream, body: str, **fields: object) -> dict:
    """Returns the acknowledgement. Standard and Express streams refuse keys and epochs until the tier has level 5."""

    def attempt() -> dict | None:
        response = stream.append(body, **fields)
        assert response.status in (200, 429), response
        return response.json() if response.status == 200 else None

    return wait_until(attempt, "the append is accepted")


@functools.cache
def takes_endpoint(binary):
    """Returns False for versions up to 0.5.0, with which the benchmarks compare. Their commands take `--data`."""
    return b"--endpoint" in subprocess.check_output([binary, "cluster", "drain", "--help"])


def authenticates_clients(node):
    settings = " ".join(map(str, [*node.arguments, *node.environment]))
    return re.search(r"--root-token|--auth|--oidc|tls-client-ca|MILLRACE_ROOT_TOKEN", settings) is not None


class Cluster:
    """A set of nodes with data directories in `folder`. With `zones`, they take turns in that many zones.

    The nodes have a join secret if `encrypt` is set or they authenticate clients. Otherwise peers use plaintext.
    """

    # The number of data groups with which `start` creates the cluster, or 0 for the server's default. Nodes that join
    # later adopt it.
    groups_count = 30

    def __init__(self, folder, driver="auto", arguments=(), nodes=3, encrypt=False, zones=0):
        self.has_secret = encrypt
        # Flags with which `millrace cluster` commands present a client certificate.
        self.certificate_flags = []
        self.folder = pathlib.Path(folder)
        self.driver, self.arguments, self.zones = driver, arguments, zones
        # Every node that was created, so that none outlives the test.
        self.created = []
        self.nodes = [self.node(number) for number in range(1, nodes + 1)]

    def node(self, number, zone=None):
        """Returns a new node with its own data directory. The node is not started."""
        # Use an address that is never the source of outgoing connections, which could otherwise take the port.
        host = f"127.0.0.{10 + number}"
        peer = f"{host}:{millrace_process.free_port()}"
        zone = zone or (f"zone-{(number - 1) % self.zones + 1}" if self.zones else None)
        arguments = ["--peer-listen", peer, *(["--zone", zone] if zone else []), *self.arguments]
        node = self.new_server(f"node-{number}", host, arguments)
        node.number, node.peer, node.zone = number, peer, zone
        self.created.append(node)
        return node

    def new_server(self, name, host, arguments):
        server = Millrace(self.folder / name, self.driver, arguments)
        # The client address stays the same across restarts.
        server.host, server.port = host, millrace_process.free_port()
        return server

    def start(self):
        """Starts all nodes, bootstraps the cluster and waits until every node knows a leader for every group."""
        if not any((node.data / "millrace.toml").exists() for node in self.nodes):
            for node in self.nodes:
                node.environment = {"MILLRACE_RAFT_GROUPS": str(self.groups_count or "auto"), **node.environment}
        self.has_secret = self.has_secret or any(map(authenticates_clients, self.nodes))
        self.spawn_seeds(*self.nodes)
        return self.wait()

    def spawn_seeds(self, *nodes):
        """Starts nodes with the addresses of all nodes in `--join`. Their later starts do not have that setting."""
        # The first node creates the cluster, and does so sooner if it finds the others at its first attempt.
        for node in reversed(nodes):
            self.share_secret(node)
            environment = node.environment
            node.environment = {**environment, "MILLRACE_JOIN": ",".join(each.peer for each in self.nodes)}
            self.spawn_new(node)
            node.environment = environment

    def share_secret(self, node):
        """Gives a node the cluster's join secret, if there is one."""
        if self.has_secret:
            path = self.folder / "shared-secret"
            if not path.exists():
                path.write_text("the-join-secret-of-the-test-clusters")
            node.environment = {**node.environment, "MILLRACE_JOIN_SECRET_FILE": str(path)}

    def spawn_new(self, node):
        """Starts a node. Returns once it waits to join a cluster, or serves because it has data."""
        count = lambda: node.log().count("waiting on") + node.banners_count()
        count_before, deadline = count(), time.monotonic() + READY_SECONDS_MAX
        node.spawn()
        while count() == count_before:
            self.sleep_and_check(deadline)

    def start_standalone(self, node):
        """Starts a node as a single server, without its peer address. Its next start has that address again."""
        arguments = node.arguments
        at = arguments.index("--peer-listen")
        node.arguments = arguments[:at] + arguments[at + 2 :]
        try:
            return node.start()
        finally:
            node.arguments = arguments

    def join(self, *nodes):
        """Starts new nodes with `--join`, and returns them once they serve clients. They may have no replicas yet."""
        seeds = ",".join(node.peer for node in self.nodes if node.alive())
        for node in nodes:
            node.arguments += ["--join", seeds, "--peer-advertise", node.peer]
            self.share_secret(node)
            node.spawn()
        self.nodes += nodes
        self.wait(nodes)
        return nodes

    def grow(self, count):
        """Like `join`, for that many nodes with the next numbers."""
        first = max(node.number for node in self.created) + 1
        return self.join(*(self.node(number) for number in range(first, first + count)))

    def add_node_without_replicas(self, host=None):
        """Pauses balancing, and returns a new node. With four nodes, it does not vote in group 0 either."""
        self.manage("balance", "pause")
        node = self.node(max(node.number for node in self.created) + 1)
        node.host = host or node.host
        return self.join(node)[0]

    def remove(self, *nodes):
        """Removes nodes, and waits until they are no longer members and have exited."""
        self.manage("remove", *(node.peer for node in nodes))
        self.forget(*nodes)

    def forget(self, *nodes):
        """Waits until the running ones of these removed nodes have exited cleanly."""
        self.nodes = [node for node in self.nodes if node not in nodes]
        for node in nodes:
            assert node.process.wait(MOVE_SECONDS_MAX) in (0, -signal.SIGKILL), node.log_end()

    def replace(self, lost, number):
        """Replaces the killed node `lost` with an empty node in its zone, and returns that node."""
        (successor,) = self.join(self.node(number, lost.zone))
        self.remove(lost)
        self.wait_until_healthy()
        return successor

    def command(self, *arguments):
        """Runs `millrace cluster` with the first node's binary. `status` gets the key of the node that it names."""
        named = [node for node in self.nodes + self.created if arguments[0] == "status" and node.peer in arguments]
        return subprocess.run(
            [self.nodes[0].binary or millrace_process.binary(), "cluster", *arguments, *self.certificate_flags],
            env=os.environ | {"MILLRACE_DATA": str(named[0].data)} if named else None,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=MOVE_SECONDS_MAX,
            check=False,
        )

    def through(self, node):
        """Returns the flags with which a command changes the cluster through `node`."""
        if not takes_endpoint(self.nodes[0].binary or millrace_process.binary()):
            return ["--data", node.data]
        token = node.configured_root_token()
        return ["--endpoint", node.target, *([f"--token={token}"] if token else [])]

    def try_manage(self, command, *arguments):
        """Runs a command that needs the controller, through a running node."""
        wait_until(lambda: self.placement()["has_controller"], "the cluster has a controller", 60, 0.2)
        running = list(filter(Millrace.alive, self.nodes))
        if command in ("recover", "leave"):
            flags = ["--data", running[0].data]
        else:
            flags = self.through(next(filter(self.ready, running), running[0]))
        return self.command(command, *flags, *map(str, arguments))

    def manage(self, *arguments):
        """Like `try_manage`, for a command that must succeed. Returns its JSON output."""
        result = self.try_manage(*arguments, "--json")
        assert result.returncode == 0, result
        return json.loads(result.stdout)

    def refusal(self, *arguments):
        """Like `try_manage`, for a command that must fail. Returns its error message."""
        result = self.try_manage(*arguments)
        assert result.returncode == 2, result
        return result.stderr

    def move_leader(self, stream, node, seconds=90):
        """Pins the group of `stream`, which is given as BASIN/STREAM, to `node`. Client locality does not move it."""
        move = ("move-leader", *self.through(node), str(self.group_of(stream)), node.peer)
        wait_until(lambda: self.command(*move).returncode == 0 and self.leads(node, stream), "a transfer", seconds, 0.3)

    def move_all_leaders_to(self, node):
        """Moves all leadership to `node` by draining the others, which stay drained until they restart."""
        for other in self.nodes:
            if other is not node:
                drained = self.command("drain", *self.through(node), other.peer)
                assert drained.returncode == 0, drained

    def status(self, *arguments):
        """Returns the output of `cluster status --json` from the first node that responds."""
        for node in filter(Millrace.alive, self.nodes):
            result = self.command("status", "--json", *arguments, node.peer)
            if result.stdout:
                return json.loads(result.stdout)
        return {"summary": "no node responded", "nodes": []}

    def placement(self):
        return wait_until(lambda: self.status().get("placement"), "a node reports the placement")

    def member(self, node):
        """Returns the entry of `node` in the status. It fails unless exactly one member has that address."""
        (member,) = [each for each in self.status()["nodes"] if each["address"] == node.peer]
        return member

    def group_of(self, stream):
        """Returns the group of `stream`, which is given as BASIN/STREAM."""
        return self.status("--stream", stream)["groups"][0]["group"]

    def data_groups(self):
        """Returns the data groups of which each node has a replica."""
        replicas = {each["address"]: set(each["replicas"]) - {0} for each in self.status()["nodes"]}
        return {node: replicas.get(node.peer, set()) for node in self.nodes}

    def is_healthy(self):
        """Returns whether `cluster status` reports a healthy cluster without any reservation, and without moves."""
        return re.fullmatch(r"HEALTHY: all \d+ nodes are up and in sync", self.status()["summary"]) is not None

    def wait_until_healthy(self):
        wait_until(self.is_healthy, "a healthy cluster", 120, 0.3)

    def start_with_fixed_placement(self):
        """Starts the cluster, and pauses the balancer once every node has its part of the replicas."""
        self.start()
        wait_until(lambda: all(self.data_groups().values()), "every node has replicas", 300, 0.3)
        self.wait_until_settled()
        self.manage("balance", "pause")
        return self.wait_until_settled()

    def wait_until_settled(self, interval=0.3):
        """Waits until the cluster is healthy, every node has a fair part of its zone's replicas, and none moves."""

        def is_settled():
            before, zones = self.data_groups(), collections.defaultdict(list)
            for node, groups in before.items():
                zones[node.zone].append(len(groups))
            if any(2 * min(counts) < max(counts) for counts in zones.values()) or not self.is_healthy():
                return False
            time.sleep(PLANNING_SECONDS)
            return self.is_healthy() and self.data_groups() == before

        wait_until(is_settled, "the replicas are balanced", MOVE_SECONDS_MAX, interval)
        return self

    def leads(self, node, stream):
        """Returns whether `node` leads the group of `stream`, which is given as BASIN/STREAM."""
        status = self.status("--stream", stream)
        return any(
            each["address"] == node.peer and each["id"] == status["groups"][0]["leader"] for each in status["nodes"]
        )

    def wait(self, nodes=None):
        """Waits until the given nodes, or all nodes, are ready, and have caught up with the leaders of their groups."""
        deadline = time.monotonic() + READY_SECONDS_MAX
        for node in nodes or self.nodes:
            while not (self.ready(node) and self.passes(node, "/caughtupz?scope=node")):
                self.sleep_and_check(deadline)
        return self

    def ready(self, node):
        return self.passes(node, "/readyz")

    def passes(self, node, check):
        try:
            return raw_http.request(node.target, "GET", check, timeout=5).status == 200
        except OSError, raw_http.http.client.HTTPException:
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
        node.binary = faults_binary()
        node.environment["MILLRACE_FAULTS"] = node.environment.get("MILLRACE_FAULTS", "") + f"{fault}:while={switch},"
        return switch

    @contextlib.contextmanager
    def balancer(self, nodes=None):
        """Runs a load balancer that prefers the given nodes, or all nodes, in order. Yields its URL."""
        listen = f"127.0.0.10:{millrace_process.free_port()}"
        backends = [f"{node.host}:{node.port}" for node in nodes or self.nodes]
        command = [millrace_process.binary(), "cluster", "dev", "balancer", listen, *backends]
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
        for node in self.created:
            if node.process is not None:
                node.kill()
