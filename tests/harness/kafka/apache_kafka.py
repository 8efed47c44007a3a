"""Apache Kafka's broker and Java programs, from the JARs that scripts/install-test-tools downloads."""

import contextlib
import os
import pathlib
import shlex
import subprocess
import uuid

from harness.kafka.kafka_clients import Clients
from harness.kafka.raw_kafka import Connection
from harness.servers.millrace_process import ROOT, free_port, wait_until

VERSION = "4.4.0"
# Downloads and builds of other projects.
TOOLS = pathlib.Path(os.environ.get("KAFKA_TOOLS") or ROOT / "target" / "kafka")
# These options halve the CPU time of a short run. Benchmarks do not use them.
QUICK_START = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx768m"]
# The heap and the collector of Kafka's own start script.
PRODUCTION = ["-Xms1G", "-Xmx1G", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-XX:InitiatingHeapOccupancyPercent=35"]


def java(main_class, *arguments, options=QUICK_START, log_level="warn", class_path=f"{TOOLS}/libs/*"):
    """Returns the command that runs a class, by default with Kafka's JARs. The log goes to standard error."""
    assert (TOOLS / "libs").is_dir(), "Kafka's JARs are missing: run `scripts/install-test-tools deep`"
    logging = [f"-Dorg.slf4j.simpleLogger.{each}" for each in (f"defaultLogLevel={log_level}", "showDateTime=true")]
    return ["java", *options, *logging, "-cp", class_path, main_class, *map(str, arguments)]


def compile_java(name, folder):
    """Compiles the program in `java/NAME` into `folder`, and returns its class path."""
    sources, jars = (ROOT / "tests/kafka/java" / name).glob("*.java"), f"{TOOLS}/{name}/*"
    options = [f"-J{each}" for each in QUICK_START]
    subprocess.run(["javac", *options, "-proc:none", "-cp", jars, "-d", folder / "classes", *sources], check=True)
    return f"{folder}/classes:{jars}"


def run_tool(name, *arguments, stdin="", check=True):
    """Runs a command line tool, and returns its standard output."""
    command = java(f"org.apache.kafka.tools.{name}", *arguments)
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=300, check=False)
    assert not check or result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def shell_functions():
    """Returns bash functions that replace the scripts of Kafka's download, which the JARs do not include.

    Each replaces the shell, so that killing the shell stops the program. It must therefore be the last command.
    """
    classes = {
        "connect-mirror-maker.sh": "org.apache.kafka.connect.mirror.MirrorMaker",
        "kafka-acls.sh": "org.apache.kafka.tools.AclCommand",
        "kafka-consumer-groups.sh": "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand",
        "kafka-get-offsets.sh": "org.apache.kafka.tools.GetOffsetShell",
    }
    return "".join(f'{name}() {{ exec {shlex.join(java(main))} "$@"; }}\n' for name, main in classes.items())


def write_properties(path, properties):
    path.write_text("".join(f"{name}={value}\n" for name, value in properties.items()))
    return path


@contextlib.contextmanager
def background(command, log_path, **options):
    """Runs a program until the block ends. Its output is appended to `log_path`."""
    with open(log_path, "ab") as log:
        process = subprocess.Popen(command, **{"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **options})
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def new_cluster_id():
    return uuid.uuid4().hex[:21] + "A"


class ApacheKafka:
    """One broker that is also a KRaft controller. `voters` has the controller ports of a cluster, in node order."""

    def __init__(self, folder, properties=None, options=QUICK_START, node_id=1, voters=None, cluster_id=None):
        self.folder = pathlib.Path(folder) / f"kafka-{node_id}"
        self.log_path = self.folder.with_suffix(".log")
        self.bootstrap = f"127.0.0.1:{free_port()}"
        self.options, self.cluster_id, self.process = options, cluster_id or new_cluster_id(), None
        voters = voters or [free_port()]
        self.properties = {
            "process.roles": "broker,controller",
            "node.id": node_id,
            "controller.quorum.voters": ",".join(f"{at}@127.0.0.1:{port}" for at, port in enumerate(voters, 1)),
            "controller.listener.names": "CONTROLLER",
            "listeners": f"PLAINTEXT://{self.bootstrap},CONTROLLER://127.0.0.1:{voters[node_id - 1]}",
            "advertised.listeners": f"PLAINTEXT://{self.bootstrap}",
            "log.dirs": self.folder / "data",
            "offsets.topic.replication.factor": len(voters),
            "transaction.state.log.replication.factor": len(voters),
            "transaction.state.log.min.isr": 1,
            "share.coordinator.state.topic.replication.factor": len(voters),
            "share.coordinator.state.topic.min.isr": 1,
            "group.initial.rebalance.delay.ms": 0,
            **(properties or {}),
        }

    @property
    def pid(self):
        return self.process.pid

    def spawn(self):
        self.folder.mkdir(parents=True, exist_ok=True)
        config = write_properties(self.folder / "server.properties", self.properties)
        with open(self.log_path, "ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            if not (self.folder / "data").exists():
                format_storage = java("kafka.tools.StorageTool", "format", "-t", self.cluster_id, "-c", config)
                subprocess.run(format_storage, check=True, **streams)
            self.process = subprocess.Popen(java("kafka.Kafka", config, options=self.options), **streams)

    def wait(self):
        wait_until(self.is_serving, "Apache Kafka serves clients", 600, 0.3)
        return self

    def is_serving(self):
        assert self.process.poll() is None, self.log_path.read_text()[-4000:]
        try:
            with Connection(self.bootstrap, timeout=5) as connection:
                return bool(connection.call("Metadata", 9, topics=[]).brokers)
        except OSError, EOFError:
            return False

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def kill_running(self):
        assert self.process.poll() is None, self.log_path.read_text()[-4000:]
        self.kill()

    def start(self):
        self.spawn()
        return self.wait()

    def __enter__(self):
        try:
            return self.start()
        except BaseException:
            self.kill()
            raise

    def __exit__(self, *_):
        self.kill()


class ApacheKafkaCluster(contextlib.ExitStack, Clients):
    """Three brokers that replicate every partition, for the tests that kill nodes of a `KafkaCluster`."""

    PROPERTIES = {
        "default.replication.factor": 3,
        "min.insync.replicas": 2,
        "transaction.state.log.min.isr": 2,
        # The other settings only save time.
        "offsets.topic.num.partitions": 3,
        "transaction.state.log.num.partitions": 3,
        "broker.heartbeat.interval.ms": 500,
        "broker.session.timeout.ms": 4000,
        "log.cleaner.backoff.ms": 1000,
        "log.cleaner.dedupe.buffer.size": 16 << 20,
    }

    def __init__(self, folder, properties=None):
        super().__init__()
        properties = self.PROPERTIES | (properties or {})
        shared = {"voters": [free_port() for _ in range(3)], "cluster_id": new_cluster_id()}
        self.nodes = [ApacheKafka(folder, properties, node_id=number, **shared) for number in (1, 2, 3)]
        self.bootstrap = ",".join(node.bootstrap for node in self.nodes)

    def node_at(self, address):
        return next(node for node in self.nodes if node.bootstrap == address)

    def wait_until_healthy(self):
        def is_healthy():
            response = self.call("Metadata", 9, topics=None)
            in_sync = [len(each.isr_nodes) for topic in response.topics for each in topic.partitions]
            return {len(response.brokers), *in_sync} == {len(self.nodes)}

        wait_until(is_healthy, "all replicas are in sync", 300, 0.5)

    def __enter__(self):
        try:
            for node in self.nodes:
                self.callback(node.kill)
                node.spawn()
            for node in self.nodes:
                node.wait()
            self.wait_until_healthy()
            return self
        except BaseException:
            self.close()
            raise
