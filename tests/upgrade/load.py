"""The clients that run throughout an upgrade: the old release's Python and Go clients, and Kafka transactions."""

import contextlib
import subprocess
import threading
import time

from testing import old_release

import records
from deployment import WAIT_SECONDS_MAX, eventually
from harness.clients.official_clients import Scenario, deliveries
from harness.protocols.raw_subscription import create_consumer
from versions import OLD_PYTHON, OLD_PYTHON_CLIENT, old_go_client

TOPIC = "transactions"
PARTITIONS = range(2)
CONSUMER = "all"
GO_CONSUMER = "all-in-go"
# To save CPU time, the clients use the short interval only while a step waits for them or measures their pauses.
SHORT_INTERVAL_SECONDS = 0.02
LONG_INTERVAL_SECONDS = 1


class Loop(threading.Thread):
    """Calls `send` with ascending numbers. `count` is the number of calls that have succeeded."""

    def __init__(self, name, hurry):
        super().__init__(name=name, daemon=True)
        self.hurry = hurry
        self.count = 0
        self.failure = None
        self.stopping = threading.Event()

    def run(self):
        try:
            while not self.stopping.wait(SHORT_INTERVAL_SECONDS):
                self.hurry.wait(LONG_INTERVAL_SECONDS)
                self.send(self.count)
                self.count += 1
        except Exception as failure:
            self.failure = failure

    def wait_for_count(self, count):
        eventually(lambda: self.failure or self.count >= count, f"the {self.name} client makes progress")
        assert not self.failure, f"the {self.name} client failed: {self.failure!r}"

    def finish(self):
        self.stopping.set()
        self.join()
        assert not self.failure, f"the {self.name} client failed: {self.failure!r}"


class Writer(Loop):
    """Appends each number to all of its streams. Only the client library retries."""

    def __init__(self, name, client, streams, hurry):
        super().__init__(name, hurry)
        self.client, self.streams = client, streams
        # The times at which each number was sent and acknowledged.
        self.waits = []

    def send(self, number):
        sent = time.monotonic()
        self.client.send(number)
        while len(self.client.lines) <= number:
            assert self.client.process.poll() is None, (self.client.lines[-1:], self.client.log[-5:])
            time.sleep(0.003)
        assert self.client.lines[number][0] == "ack", self.client.lines[number]
        self.waits.append((sent, time.monotonic()))

    def longest_wait(self, start, end):
        return max((done - sent for sent, done in self.waits if sent <= end and done >= start), default=0)

    def acknowledged(self):
        """Returns the sequence number and the body of each acknowledged record, by stream."""
        lines = self.client.lines[: self.count]
        return {name: [(int(line[at]), line[-1]) for line in lines] for at, name in enumerate(self.streams, 1)}


class Transactions(Loop):
    """Writes each number to all partitions in one transaction, and aborts every fourth."""

    def __init__(self, kafka, hurry):
        super().__init__("Kafka", hurry)
        timeouts = dict.fromkeys(("transaction.timeout.ms", "message.timeout.ms"), WAIT_SECONDS_MAX * 1000)
        self.producer = kafka.producer({"transactional.id": "upgrade", **timeouts})
        self.producer.init_transactions(WAIT_SECONDS_MAX)
        self.committed = []

    def send(self, number):
        value = str(number).encode()
        self.producer.begin_transaction()
        for partition in PARTITIONS:
            self.producer.produce(TOPIC, value, partition=partition)
        if number % 4 == 3:
            self.producer.flush(WAIT_SECONDS_MAX)
            self.producer.abort_transaction(WAIT_SECONDS_MAX)
        else:
            self.producer.commit_transaction(WAIT_SECONDS_MAX)
            self.committed.append(value)


class Load(contextlib.ExitStack):
    def __init__(self, deployment):
        super().__init__()
        self.deployment = deployment
        self.hurry = threading.Event()

    def start(self):
        imported = subprocess.check_output([*OLD_PYTHON, "-c", "import millrace; print(millrace.__file__)"], text=True)
        assert imported.startswith(str(old_release.PYTHON_CLIENT)), imported
        node = self.deployment.nodes[0]
        self.token = node.run("token", "issue", "clients", "--allow", "all", "--basins", "*").strip()
        node.run("topic", "create", TOPIC, "--partitions", len(PARTITIONS))
        records.basin(node).create_stream({"storage_class": "standard"}, records.STANDARD)
        create_consumer(records.basin(node), CONSUMER)
        create_consumer(records.basin(node), GO_CONSUMER)

        self.consumers = [
            self.old_client(OLD_PYTHON_CLIENT, "subscribe", "--consumer", CONSUMER),
            self.old_client(old_go_client(), "subscribe", "--consumer", GO_CONSUMER),
        ]
        producer = self.old_client(OLD_PYTHON_CLIENT, "produce", "--stream", "native", "--streams", len(records.NATIVE))
        in_go = self.old_client(old_go_client(), "produce", "--stream", records.NATIVE_OF_GO)
        appender = self.old_client(OLD_PYTHON_CLIENT, "append", "--stream", records.STANDARD)
        self.writers = [
            Writer("Native", producer, records.NATIVE, self.hurry),
            Writer("Go client", in_go, [records.NATIVE_OF_GO], self.hurry),
            Writer("Standard", appender, [records.STANDARD], self.hurry),
        ]
        self.transactions = Transactions(self.deployment.kafka(self.deployment.nodes), self.hurry)
        self.loops = [*self.writers, self.transactions]
        for loop in self.loops:
            loop.start()
            self.callback(loop.stopping.set)

    def old_client(self, program, mode, *arguments):
        endpoints = ",".join(node.target for node in self.deployment.nodes)
        access = [f"--token={self.token}", "--ca", self.deployment.authority.cert, "--basin", records.BASIN]
        flags = map(str, [*access, "--retry-secs", WAIT_SECONDS_MAX, *arguments])
        return self.enter_context(Scenario(program, mode, endpoints, *flags))

    def acknowledged(self):
        return {name: pairs for writer in self.writers for name, pairs in writer.acknowledged().items()}

    @contextlib.contextmanager
    def measuring(self, event):
        """Records the pauses of appends from the start of the block until all clients have made progress after it."""
        self.hurry.set()
        with self.deployment.timeline.during(event):
            yield
            self.wait_for_progress()

    def wait_for_progress(self):
        """Waits until records that are sent from now on are acknowledged, and have reached the consumers."""
        self.hurry.set()
        for loop, count in [(loop, loop.count + 2) for loop in self.loops]:
            loop.wait_for_count(count)
        self.hurry.clear()
        self.wait_for_consumers()

    def wait_for_consumers(self):
        for name, pairs in self.acknowledged().items():
            last = ["record", name, *map(str, pairs[-1])]
            for consumer in self.consumers:
                consumer.wait_for(lambda lines: last in reversed(lines), f"each consumer receives {last}")

    def finish(self):
        """Stops the clients. Checks that no append has failed, and that each is stored once and was consumed."""
        for loop in self.loops:
            loop.finish()
        self.wait_for_consumers()
        for consumer in self.consumers:
            assert consumer.finish() == 0, consumer.lines[-1]
            # A consumer may repeat records, but first receives each in order.
            delivered = dict.fromkeys(deliveries([consumer]))
            for name, pairs in self.acknowledged().items():
                consumed = [seq_num for stream, seq_num in delivered if stream == name]
                assert consumed == [seq_num for seq_num, _ in pairs], f"a consumer missed records of {name}"
        for name, pairs in self.acknowledged().items():
            assert records.read(self.deployment.nodes[0], name) == pairs, f"{name} lost or duplicated records"
        kafka = self.deployment.kafka(self.deployment.nodes)
        for partition in PARTITIONS:
            # The markers of the last transaction may be written after its commit has returned.
            eventually(lambda: kafka.values(TOPIC, partition) == self.transactions.committed, "only committed records")
