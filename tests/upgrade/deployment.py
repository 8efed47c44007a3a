"""A cluster or a single server whose nodes run either version, with a tier, two drives each, TLS and access tokens."""

import json
import shutil

from harness.kafka.kafka_clients import Clients
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import Millrace, free_port, wait_until
from harness.services.certificate_authority import Authority
from timeline import Timeline
from versions import NEW

ROOT_TOKEN = "the-root-token-of-the-upgrade-tests"
DATA_GROUPS_COUNT = 2
SHARDS_COUNT = 2
WAIT_SECONDS_MAX = 180
SETTINGS = {
    "shards": SHARDS_COUNT,
    "raft-groups": DATA_GROUPS_COUNT,
    "workers": 1,
    "segment-bytes": "16MiB",
    "log-bytes-max": "256MiB",
    "tier-flush": "5s",
}


def eventually(condition, what):
    return wait_until(condition, what, WAIT_SECONDS_MAX, 0.3)


class Node(Millrace):
    """A machine. `version` is the installed version, which the server runs from its next start on."""

    def __init__(self, folder, driver, host, version):
        self.config = folder.with_suffix(".toml")
        super().__init__(folder / "data", driver, ["--config", str(self.config)])
        self.disks = folder
        self.drives = [folder / "drive-0", folder / "drive-1"]
        self.log_path = folder.with_suffix(".log")
        self.host, self.port = host, free_port()
        self.bootstrap = f"{host}:{free_port()}"
        self.peer = None
        self.settings = {"data": self.data, "drives": self.drives, "kafka-listen": self.bootstrap}
        self.install(version)
        self.erase_disks()

    def __repr__(self):
        return f"{self.disks.name} ({self.version})"

    @property
    def target(self):
        return f"https://{self.host}:{self.port}"

    def install(self, version):
        self.version = version
        self.binary = version.binary
        self.environment = version.environment | {"MILLRACE_ROOT_TOKEN": ROOT_TOKEN}

    def configure(self, settings):
        self.settings |= settings
        lines = [f"{key} = {json.dumps(value, default=str)}\n" for key, value in self.settings.items()]
        self.config.write_text("".join(lines))

    def erase_disks(self):
        shutil.rmtree(self.disks, ignore_errors=True)
        for drive in self.drives:
            drive.mkdir(parents=True)

    def label_drives(self):
        self.run("drive", "add", "--config", self.config)

    def drives_flag(self):
        return ",".join(map(str, self.drives))

    def restore_flags(self):
        return ["--yes", "--data", self.data, "--drives", self.drives_flag(), "--shards", SHARDS_COUNT]

    def run(self, *arguments):
        """Runs a command of the installed version, with this node as its endpoint. Returns its output."""
        return self.version.run(*arguments, environment=self.environment | {"S2_ACCOUNT_ENDPOINT": self.target})

    def start(self):
        """Starts the server at its usual addresses, and waits until it serves."""

        def is_serving():
            assert self.alive(), f"{self} exited with status {self.process.returncode}:\n{self.log_end(1500)}"
            return self.banners_count() > banners_count and self.healthy()

        banners_count = self.banners_count()
        self.spawn()
        eventually(is_serving, f"{self} serves")
        assert self.metric(f'millrace_build_info{{version="{self.version.number}"') == 1
        return self

    def stop(self):
        assert self.terminate() == 0, self.log_end()


class Deployment(Cluster):
    """`nodes` has the members. `load` is the `Load` of the clients, once that has started."""

    def __init__(self, folder, driver):
        super().__init__(folder, driver, nodes=0)
        self.join_secret = folder / "join-secret"
        self.join_secret.write_text("the-join-secret-of-the-upgrade-tests")
        self.authority = Authority(folder)
        self.tier = folder / "tier"
        self.tier_url = f"file:{self.tier}"
        self.backups = folder / "backups"
        self.timeline = Timeline()
        self.load = None

    def machine(self, version, role):
        """Returns a machine with blank disks, and the settings of a single server without a tier."""
        number = len(self.created)
        node = Node(self.folder / f"{role}-{number}", self.driver, f"127.0.0.{10 + number}", version)
        cert, key = self.authority.issue(node.disks.name, [f"IP:{node.host}"])
        node.configure(SETTINGS | {"tls-cert": cert, "tls-key": key})
        self.created.append(node)
        return node

    def add_machines(self, *versions):
        """Adds a machine of each version to `nodes`, and returns them. They are not started."""
        added = [self.machine(version, "node") for version in versions]
        self.nodes += added
        for node in added:
            node.configure({"tier": self.tier_url})
            node.peer = f"{node.host}:{free_port()}" if self.is_cluster else None
        for node in added if self.is_cluster else []:
            node.configure({"peer-listen": node.peer, "join": [each.peer for each in self.nodes]})
            node.configure({"join-secret-file": self.join_secret})
        for node in added:
            # A rollback restores this copy, also on a node that has never run the old version.
            shutil.copy(node.config, f"{node.config}.old")
        return added

    @property
    def is_cluster(self):
        return len(self.nodes) > 1

    @property
    def running(self):
        return list(filter(Millrace.alive, self.nodes))

    def status(self, *arguments):
        """Returns the status as the new version's command reports it."""
        node = self.running[0]
        source = [node.peer, "--data", node.data] if self.is_cluster else ["--endpoint", node.target]
        request = ["cluster", "status", "--json", *arguments, *source]
        return json.loads(eventually(lambda: NEW.attempt(*request).stdout, f"{node} reports the status"))

    def is_healthy(self):
        for node in self.nodes:
            assert node.alive(), f"{node} exited with status {node.process.returncode}:\n{node.log_end(1500)}"
        if not self.is_cluster:
            return self.status()["summary"].startswith("HEALTHY")
        return self.status()["summary"] == f"HEALTHY: all {len(self.nodes)} nodes are up and in sync"

    def settle(self):
        """Waits until the deployment is healthy, and every client has made progress."""
        eventually(self.is_healthy, "the deployment is healthy")
        self.load.wait_for_progress()

    def kafka(self, nodes):
        """Returns the Kafka clients for these nodes."""
        clients = Clients()
        clients.bootstrap = ",".join(node.bootstrap for node in nodes)
        clients.client_settings = {
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(self.authority.cert),
            "sasl.mechanism": "PLAIN",
            "sasl.username": "root",
            "sasl.password": ROOT_TOKEN,
            # Every restart would log failed connections.
            "log_level": 0,
        }
        return clients

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.load:
            self.load.close()
        super().__exit__()
