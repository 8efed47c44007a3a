"""The systems of the comparison, each configured to sync a record to disk before it acknowledges the record.

A system is a context manager that runs one node or three, which reach each other through a `Network`. It has:

  clients                 the name of each result column, and its client in load/
  nodes                   processes with `pid`, `spawn()` and `kill()`
  address(node, client)   where that client connects to that node
  leader(client, stream)  the node that leads the stream
  evict_caches()          makes the next read go to the disk, if the system reads from it at all
  is_ready()              whether all nodes serve clients and are in sync
"""

import contextlib
import itertools
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import sys

from harness.clients.official_clients import adopt_go_client, go_module
from harness.kafka.apache_kafka import PRODUCTION, VERSION, ApacheKafka
from harness.kafka.kafka_clients import Clients
from harness.kafka.kafka_servers import SERVER_DEFAULTS, KafkaCluster, KafkaNode, with_defaults
from harness.protocols import raw_http
from harness.servers.millrace_process import ROOT, binary, evict_from_page_cache, free_port, wait_until
from measurements.common import output, prepare_server

TOOLS = ROOT / "target/competitors-tools"
NATS_MODULE = "github.com/nats-io/nats-server/v2"
ETCD_MODULE = "go.etcd.io/etcd/server/v3"
LOAD = TOOLS / "load"
LOAD_SOURCE = pathlib.Path(__file__).with_name("load")
READY_SECONDS_MAX = 180


class Network:
    """The links between the nodes of one system. With a round trip time, they pass through the proxy of load/."""

    def __init__(self, round_trip_ms=0):
        self.round_trip_ms = round_trip_ms
        self.routes = {}
        self.proxy = None

    def advertise(self, address):
        """Returns the address at which the other nodes reach a listener. All calls must precede the start."""
        if not self.round_trip_ms:
            return address
        if address not in self.routes:
            self.routes[address] = free_address()
        return self.routes[address]

    def __enter__(self):
        if self.routes:
            routes = [f"{listen}={target}" for target, listen in self.routes.items()]
            self.proxy = subprocess.Popen([LOAD, "proxy", f"{self.round_trip_ms / 2:f}ms", *routes])
        return self

    def __exit__(self, *_):
        if self.proxy:
            self.proxy.kill()
            self.proxy.wait()


def free_address():
    return f"127.0.0.1:{free_port()}"


class System:
    has_quorum = True
    # The seconds for which each workload of the warm-up runs longer, so that a JVM can compile the server.
    compilation_seconds = 0

    def __enter__(self):
        try:
            self.start()
            return self.wait()
        except BaseException:
            self.__exit__()
            raise

    def __exit__(self, *_):
        for node in self.nodes:
            if node.process:
                node.kill()

    def start(self):
        for node in self.nodes:
            node.spawn()

    def wait(self):
        def is_ready():
            for node in self.nodes:
                assert node.process.poll() is None, f"a node exited:\n{node.log_path.read_text()[-2000:]}"
            with contextlib.suppress(OSError, EOFError):
                return self.is_ready()

        wait_until(is_ready, f"{type(self).__name__} is ready", READY_SECONDS_MAX, 0.3)
        return self

    def address(self, node, client):
        return node.address

    def evict_caches(self):
        for node in self.nodes:
            evict_from_page_cache(node.data)


class Node:
    """A server process that takes the path of its configuration file as its last argument."""

    def __init__(self, folder, name, command):
        self.name, self.command, self.process = name, command, None
        self.data, self.config_path, self.log_path = (folder / f"{name}{suffix}" for suffix in ("", ".conf", ".log"))
        self.address, self.peer, self.monitor = (free_address() for _ in range(3))
        self.data.mkdir(mode=0o700)

    @property
    def pid(self):
        return self.process.pid

    def spawn(self):
        with open(self.log_path, "ab") as log:
            command = [*self.command, self.config_path]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self):
        self.process.kill()
        self.process.wait()


def get(address, path):
    return raw_http.request(f"http://{address}", "GET", path, timeout=5)


class Millrace(System):
    """The default settings. Millrace has no mode without syncs."""

    clients = {"Millrace, gRPC": "grpc", "Millrace, S2 API": "s2", "Millrace, Kafka API": "kafka"}

    def __init__(self, folder, count, network, serve_options=()):
        defaults = dict(itertools.batched(SERVER_DEFAULTS, 2, strict=True))
        arguments = with_defaults(serve_options, defaults, folder, tier=False)
        self.server = (KafkaNode if count == 1 else KafkaCluster)(folder, arguments=arguments)
        self.nodes = [self.server] if count == 1 else self.server.nodes
        if count > 1:
            for node in self.nodes:
                node.peer = network.advertise(node.peer)
                node.arguments += ["--peer-advertise", node.peer]

    def start(self):
        self.server.start()

    def is_ready(self):
        return len(self.nodes) == 1 or self.server.is_healthy()

    def address(self, node, client):
        return node.bootstrap if client == "kafka" else f"{node.host}:{node.port}"

    def evict_caches(self):
        # The cache is in the process.
        for node in self.nodes:
            node.restart()

    def leader(self, client, stream):
        if client == "kafka":
            return self.server.leader(stream)
        return next((node for node in self.nodes if self.server.leads(node, f"competitors/{stream}")), None)


class Kafka(System, Clients):
    """Kafka does not sync by default. `log.flush.interval.messages=1` makes each replica sync each batch."""

    clients = {"Apache Kafka": "kafka"}

    def __init__(self, folder, count, network):
        self.compilation_seconds = 8 * count
        voters = [free_port() for _ in range(count)]
        properties = {
            "log.flush.interval.messages": 1,
            "default.replication.factor": count,
            "min.insync.replicas": count // 2 + 1,
            "inter.broker.listener.name": "PEERS",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,PEERS:PLAINTEXT,CONTROLLER:PLAINTEXT",
        }
        self.nodes = [ApacheKafka(folder, properties, PRODUCTION, number + 1, voters) for number in range(count)]
        for node in self.nodes:
            node.cluster_id = self.nodes[0].cluster_id
            peer = free_address()
            node.properties["listeners"] += f",PEERS://{peer}"
            node.properties["advertised.listeners"] += f",PEERS://{network.advertise(peer)}"
        self.bootstrap = ",".join(node.bootstrap for node in self.nodes)

    def is_ready(self):
        if not all(node.is_serving() for node in self.nodes):
            return False
        metadata = self.call("Metadata", 9, topics=None)
        in_sync = [partition.isr_nodes for topic in metadata.topics for partition in topic.partitions]
        return all(len(each) == len(self.nodes) for each in [metadata.brokers, *in_sync])

    def address(self, node, client):
        return node.bootstrap

    def evict_caches(self):
        for node in self.nodes:
            evict_from_page_cache(node.folder)

    def leader(self, client, stream):
        address = self.leader_address(stream)
        return next((node for node in self.nodes if node.bootstrap == address), None)


class Nats(System):
    """JetStream syncs every two minutes by default, and after every write with `sync_interval: always`."""

    clients = {"NATS JetStream": "nats"}

    def __init__(self, folder, count, network):
        self.nodes = [Node(folder, f"nats-{number}", [TOOLS / "nats-server", "--config"]) for number in range(count)]
        for node in self.nodes:
            config = {"server_name": node.name, "listen": node.address, "http": node.monitor}
            config["jetstream"] = {"store_dir": str(node.data), "sync_interval": "always"}
            if count > 1:
                routes = [f"nats://{network.advertise(other.peer)}" for other in self.nodes if other is not node]
                config["cluster"] = {"name": "competitors", "listen": node.peer, "routes": routes}
                config["cluster"]["advertise"] = network.advertise(node.peer)
            node.config_path.write_text(json.dumps(config, indent=2))

    def is_ready(self):
        return all(get(node.monitor, "/healthz").status == 200 for node in self.nodes)

    def leader(self, client, stream):
        accounts = get(self.nodes[0].monitor, "/jsz?streams=true").json()["account_details"]
        details = [each for account in accounts for each in account.get("stream_detail", []) if each["name"] == stream]
        return next(
            (node for node in self.nodes for each in details if each["cluster"].get("leader") == node.name), None
        )


class Redis(System):
    """Redis with `appendfsync always`. It runs only as one node, because its replication is not based on a quorum."""

    clients = {"Redis Streams": "redis"}
    has_quorum = False

    def __init__(self, folder, count, network):
        node = Node(folder, "redis", [find_redis()])
        host, port = node.address.split(":")
        config = {"bind": host, "port": port, "dir": json.dumps(str(node.data)), "appendonly": "yes"}
        # Snapshots and rewrites of the log would slow Redis down, and add nothing to its durability.
        config |= {"appendfsync": "always", "save": '""', "auto-aof-rewrite-percentage": 0}
        node.config_path.write_text("".join(f"{name} {value}\n" for name, value in config.items()))
        self.nodes, self.endpoint = [node], (host, int(port))

    def is_ready(self):
        with socket.create_connection(self.endpoint, timeout=5) as connection:
            connection.sendall(b"PING\r\n")
            return connection.recv(16).startswith(b"+PONG")


class Etcd(System):
    """etcd syncs by default. Only its storage quota is raised."""

    clients = {"etcd": "etcd"}

    def __init__(self, folder, count, network):
        self.nodes = [Node(folder, f"etcd-{number}", [TOOLS / "etcd", "--config-file"]) for number in range(count)]
        members = ",".join(f"{node.name}=http://{network.advertise(node.peer)}" for node in self.nodes)
        for node in self.nodes:
            config = {"name": node.name, "data-dir": str(node.data), "initial-cluster": members, "log-level": "error"}
            config |= dict.fromkeys(["listen-client-urls", "advertise-client-urls"], f"http://{node.address}")
            config["listen-peer-urls"] = f"http://{node.peer}"
            config["initial-advertise-peer-urls"] = f"http://{network.advertise(node.peer)}"
            # With a separate HTTP port, gRPC does not pass through a connection multiplexer.
            config |= {"listen-client-http-urls": f"http://{node.monitor}", "quota-backend-bytes": 8 << 30}
            node.config_path.write_text(json.dumps(config))

    def is_ready(self):
        return all(get(node.monitor, "/health").status == 200 for node in self.nodes)

    def leader(self, client, stream):
        is_leader = lambda node: b"\netcd_server_is_leader 1" in get(node.monitor, "/metrics").body
        return next(filter(is_leader, self.nodes), None)


SYSTEMS = {"millrace": Millrace, "kafka": Kafka, "nats": Nats, "redis": Redis, "etcd": Etcd}


def prepare():
    """Installs or builds the servers and the load generator."""
    if not find_redis():
        if not shutil.which("micromamba"):
            sys.exit("error: Redis is missing\nhint: install redis-server or micromamba, or set REDIS_SERVER")
        output("micromamba", "create", "-q", "-y", "-p", TOOLS / "redis", "-c", "conda-forge", "redis-server")
    build_load(LOAD)
    build_go(TOOLS / "nats-server", NATS_MODULE)
    build_go(TOOLS / "etcd", ETCD_MODULE)
    prepare_server()


def build_load(path, *flags):
    build_go(path, *flags, ".")


def build_old_load(source):
    """Builds the load generator with the Go client of another source tree, and returns its path."""
    for suffix in ("mod", "sum"):
        shutil.copy(LOAD_SOURCE / f"go.{suffix}", TOOLS / f"old.{suffix}")
    module = TOOLS / "old.mod"
    client = TOOLS / "old-client"
    shutil.rmtree(client, ignore_errors=True)
    shutil.copytree(f"{source}/clients/go", client)
    adopt_go_client(client)
    output("go", "mod", "edit", f"-replace={go_module()}={client}", module)
    build_load(TOOLS / "old-load", f"-modfile={module}")
    return TOOLS / "old-load"


def build_go(path, *arguments):
    output("go", "build", "-o", path, *arguments, cwd=LOAD_SOURCE, env=os.environ | {"CGO_ENABLED": "0"}, stderr=None)


def find_redis():
    path = f"{TOOLS}/redis/bin:{os.environ['PATH']}"
    return os.environ.get("REDIS_SERVER") or shutil.which("redis-server", path=path)


def versions():
    """Returns the versions of the servers, and of the client libraries."""
    required = json.loads(output("go", "mod", "edit", "-json", cwd=LOAD_SOURCE))["Require"]
    modules = {module["Path"]: module["Version"] for module in required}
    servers = {
        "Millrace": output(binary(), "--version").split(maxsplit=1)[1].strip(),
        "Apache Kafka": VERSION,
        "NATS": modules[NATS_MODULE].removeprefix("v"),
        "Redis": re.search(r" v=(\S+)", output(find_redis(), "--version"))[1],
        "etcd": modules[ETCD_MODULE].removeprefix("v"),
    }
    is_client = re.compile(r"/(s2-sdk-go|franz-go|nats\.go|go-redis/v9|etcd/client/v3)$").search
    return servers, {path: version for path, version in modules.items() if is_client(path)}
