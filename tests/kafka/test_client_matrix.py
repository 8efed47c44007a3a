"""Every supported client produces, and consumes in a group, with its default settings.

Records are lines of the form `KEY<tab>VALUE`. The programs in `go/` and `node/` take the arguments
`produce BOOTSTRAP TOPIC CODEC` and `consume BOOTSTRAP TOPIC GROUP COUNT`, and commit what they have consumed.
"""

import asyncio
import functools
import itertools
import pathlib
import subprocess

import pytest

from harness.kafka.apache_kafka import run_tool
from harness.kafka.kafka_clients import poll
from harness.kafka.raw_kafka import CODECS, batches
from harness.protocols.raw_http import unique
from harness.servers.millrace_process import ROOT, wait_until
from suite_builds import build_go

HERE = pathlib.Path(__file__).resolve().parent
PARTITIONS = 3


def text(records):
    return b"".join(key + b"\t" + value + b"\n" for key, value in records)


def parse(output):
    return [tuple(line.split(b"\t")) for line in output.splitlines()]


def pairs(messages):
    return [(message.key(), message.value()) for message in messages]


class Kcat:
    codecs = CODECS

    def produce(self, broker, topic, records, codec):
        broker.kcat("-P", "-t", topic, "-K", "\t", "-z", codec, stdin=text(records))

    def consume(self, broker, topic, group, count):
        settings = ["-X", "auto.offset.reset=earliest", "-X", "fetch.wait.max.ms=100"]
        return parse(broker.kcat("-G", group, *settings, "-c", count, "-f", r"%k\t%s\n", topic).stdout)


class ConfluentKafka:
    codecs = CODECS

    def produce(self, broker, topic, records, codec):
        records = [{"key": key, "value": value} for key, value in records]
        broker.produce(topic, records, partition=-1, settings={"compression.type": codec})

    def consume(self, broker, topic, group, count):
        consumer = broker.consumer(group)
        consumer.subscribe([topic])
        messages = poll(consumer, count)
        consumer.commit(asynchronous=False)
        consumer.close()
        return pairs(messages)


class KafkaPython:
    codecs = CODECS

    def produce(self, broker, topic, records, codec):
        producer = broker.python_producer(compression_type=None if codec == "none" else codec, linger_ms=20)
        for sent in [producer.send(topic, value, key) for key, value in records]:
            sent.get(30)

    def consume(self, broker, topic, group, count):
        consumer = broker.python_consumer(topic, group_id=group)
        records = [(record.key, record.value) for record in itertools.islice(consumer, count)]
        consumer.close()
        return records


class Aiokafka:
    codecs = CODECS

    def produce(self, broker, topic, records, codec):
        async def run():
            options = {"compression_type": None if codec == "none" else codec, "enable_idempotence": True}
            async with broker.aio_producer(**options) as producer:
                await asyncio.gather(*[await producer.send(topic, value, key) for key, value in records])

        asyncio.run(asyncio.wait_for(run(), 60))

    def consume(self, broker, topic, group, count):
        async def run():
            async with broker.aio_consumer(topic, group_id=group, fetch_max_wait_ms=100) as consumer:
                return [await consumer.getone() for _ in range(count)]

        return [(record.key, record.value) for record in asyncio.run(asyncio.wait_for(run(), 60))]


class Program:
    def __init__(self, command, codecs):
        self.command, self.codecs = command, codecs

    def run(self, *arguments, stdin=b""):
        command = [*self.command(), *map(str, arguments)]
        return subprocess.run(command, input=stdin, stdout=subprocess.PIPE, timeout=90, check=True).stdout

    def produce(self, broker, topic, records, codec):
        self.run("produce", broker.bootstrap, topic, codec, stdin=text(records))

    def consume(self, broker, topic, group, count):
        return parse(self.run("consume", broker.bootstrap, topic, group, count))


class Java:
    # Each run starts a JVM. The Java client frames snappy and lz4 data differently from other clients.
    codecs = ["snappy", "lz4", "zstd"]

    def produce(self, broker, topic, records, codec):
        options = ["--topic", topic, "--compression-codec", codec, "--reader-property", "parse.key=true"]
        run_tool("ConsoleProducer", "--bootstrap-server", broker.bootstrap, *options, stdin=text(records).decode())

    def consume(self, broker, topic, group, count):
        options = ["--topic", topic, "--group", group, "--from-beginning", "--max-messages", count]
        options += ["--formatter-property", "print.key=true", "--timeout-ms", 120_000]
        return parse(run_tool("consumer.ConsoleConsumer", "--bootstrap-server", broker.bootstrap, *options).encode())


def go_program(name, package):
    return Program(functools.cache(lambda: [build_go(name, "build", package)]), CODECS)


CLIENTS = [
    pytest.param(Kcat(), id="kcat", marks=pytest.mark.ci),
    pytest.param(ConfluentKafka(), id="confluent-kafka"),
    pytest.param(KafkaPython(), id="kafka-python"),
    pytest.param(Aiokafka(), id="aiokafka"),
    pytest.param(
        Program(lambda: ["node", HERE / "node/client.mjs"], ["none", "gzip"]), id="kafkajs", marks=pytest.mark.ci
    ),
    pytest.param(go_program("client", "."), id="franz-go", marks=pytest.mark.ci),
    pytest.param(go_program("sarama", "./sarama"), id="sarama", marks=pytest.mark.full),
    pytest.param(go_program("kafka-go", "./kafka-go"), id="kafka-go", marks=pytest.mark.full),
    pytest.param(Java(), id="java", marks=pytest.mark.full),
]


def sample(label, count=60):
    return [(f"key-{number % 20}".encode(), f"{label} {number} {'é' * 50}".encode()) for number in range(count)]


def by_key(records):
    """Sorts records by key alone, which keeps the order that Kafka guarantees."""
    return sorted(records, key=lambda record: record[0])


@pytest.mark.parametrize("client", CLIENTS)
def test_a_client_produces_with_every_codec_and_resumes_in_a_group(broker, client):
    topic, group, produced = broker.create_topic(PARTITIONS), unique("group"), []
    for codec in client.codecs:
        client.produce(broker, topic, sample(codec), codec)
        produced += sample(codec)

    stored = [batch for at in range(PARTITIONS) for batch in all_batches(broker, topic, at)]
    assert {CODECS[batch.compression_type] for batch in stored} >= set(client.codecs)
    assert by_key((record.key, record.value) for batch in stored for record in batch) == by_key(produced)
    assert by_key(client.consume(broker, topic, group, len(produced))) == by_key(produced)

    later = sample("later", 5)
    broker.produce(topic, [{"key": key, "value": value} for key, value in later])
    assert client.consume(broker, topic, group, len(later)) == later


def all_batches(broker, topic, partition):
    connection, offset = broker.connect_to_leader(topic, partition), 0
    while found := batches(connection.fetch(topic, offset, partition).records):
        yield from found
        offset = found[-1].next_offset


@pytest.mark.parametrize("client", CLIENTS)
def test_a_client_reads_s2_appends_and_skips_command_records(broker, client):
    topic = broker.create_topic()
    stream, records = broker.stream(topic), sample("mixed", 4)

    def append(key, value):
        assert stream.append_records([{"headers": [["key", key.decode()]], "body": value.decode()}]).status == 200

    assert stream.fence("").status == 200
    append(*records[0])
    broker.produce(topic, [{"key": key, "value": value} for key, value in records[1:3]])
    assert stream.fence("").status == 200
    append(*records[3])
    assert client.consume(broker, topic, unique("group"), len(records)) == records


@pytest.mark.full
@pytest.mark.parametrize("client", CLIENTS)
def test_a_client_reads_a_compacted_topic(node, client):
    config = {"cleanup.policy": "compact", "segment.ms": 100, "min.cleanable.dirty.ratio": 0.001}
    topic, survivors = node.create_topic(config=config), [(b"first", b"value"), *sample("compacted")[-20:]]
    client.produce(node, topic, survivors[:1] + sample("compacted"), client.codecs[-1])

    def is_compacted():
        # Only a later record ends the active segment, which is never compacted.
        survivors.append((unique("key").encode(), b"value"))
        node.produce(topic, [{"key": survivors[-1][0], "value": b"value"}])
        return pairs(node.consume(topic)) == survivors

    wait_until(is_compacted, "only the last record of each key remains", 60, 0.3)
    assert client.consume(node, topic, unique("group"), len(survivors)) == survivors


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.ci
def test_kcat_copies_a_real_file(broker, codec):
    topic, path = broker.create_topic(), ROOT / "Cargo.lock"
    # kcat sends each line as a record, and skips empty lines.
    lines = [line for line in path.read_bytes().splitlines() if line]
    broker.kcat("-P", "-t", topic, "-z", codec, "-l", path)
    assert broker.kcat("-C", "-t", topic, "-e", "-X", "fetch.wait.max.ms=10").stdout.splitlines() == lines

    stream, bodies = broker.stream(topic), []
    while len(bodies) < len(lines):
        bodies += [record["body"].encode() for record in stream.read(seq_num=len(bodies)).json()["records"]]
    assert bodies == lines
