"""Checks that a cluster's use of memory, files and objects levels off while streams come and go.

Three nodes with a tier serve the Python client, which multiplexes its appends. It starts 20 streams each second. Each
stream gets five records of 4 KiB, which are read back and compared. Half of the streams are then deleted. The others
expire after two minutes, and are deleted once they are empty. A consumer follows all of them, and a pass of the
scrubber starts every five minutes. The small log and cache fill within the first quarter of the run.

The table has the peak of each quarter. A resource has levelled off if the last peak exceeds the second by at most 15 %.
At full scale, the exit status is 1 otherwise. `--out` receives the samples.

The sockets of a node exclude the connections that the client keeps open. Its pool grows to the number of concurrent
requests, so each stall of the machine adds some.
"""

import asyncio
import contextlib
import itertools
import json
import os
import random
import socket
import time

import millrace

from harness.servers.millrace_cluster import Cluster
from measurements.common import MIB, Parser, cores, new_folder, prepare_server, print_table, quantity

SECONDS = 2 * 3600
SAMPLES_COUNT = 120
SAMPLES_PER_SCRUB = 5
STREAMS_PER_SECOND = 20
RECORDS_PER_STREAM = 5
RECORD_BYTES = 4096
GROWTH_MAX = 1.15
# The state of an open connection in /proc/net/tcp.
TCP_ESTABLISHED = "01"
FLAGS = [*cores(1), "--log-bytes-max", "512MiB", "--cache-bytes-max", "16MiB", "--tier-cache-bytes-max", "16MiB"]
EXPIRING = millrace.StreamConfig(retention=120, delete_on_empty=120)


def main(arguments):
    settings = Parser("soak", __doc__, repeat=None, writes_files=True).parse(arguments)
    prepare_server()
    settings.out.mkdir(parents=True, exist_ok=True)
    with new_folder(settings.dir) as folder, open(settings.out / "samples.jsonl", "w", buffering=1) as output:
        cluster = Cluster(folder, "auto", [*FLAGS, "--tier", f"file:{folder}/tier"])
        cluster.groups_count = settings.groups_count
        with cluster:
            soak = Soak(cluster, folder / "tier", output)
            asyncio.run(soak.run(SECONDS * settings.scale))
            passes_count = sum(node.log().count("the scrubber has completed a pass") for node in cluster.nodes)
    growing = report(soak.samples)
    print(f"{soak.finished_count:,} streams, {soak.consumed_count:,} consumed records, {passes_count} scrubber passes")
    return f"error: still growing: {', '.join(growing)}" if growing and settings.scale >= 1 else None


def report(samples):
    """Prints the table, and returns the resources that have not levelled off."""
    quarters = [samples[len(samples) * number // 4 : len(samples) * (number + 1) // 4] for number in range(4)]
    peaks = {name: [max(sample[name] for sample in quarter) for quarter in quarters] for name in samples[0]}
    rows = ([name, *map(quantity, values)] for name, values in peaks.items())
    print_table(["Peak", "First quarter", "Second", "Third", "Fourth"], rows)
    return [name for name, values in peaks.items() if values[3] > GROWTH_MAX * values[1]]


def file_sizes(folder):
    sizes = []
    for parent, _, names in os.walk(folder):
        for name in names:
            # The server may delete the file meanwhile.
            with contextlib.suppress(FileNotFoundError):
                sizes.append(os.stat(os.path.join(parent, name)).st_size)
    return sizes


def descriptors_count(node):
    """Returns the number of files and sockets of a node, without the connections that are open at their client."""
    address = f"{socket.inet_aton(node.host)[::-1].hex()}:{node.port:04x}".upper()
    with open("/proc/net/tcp") as table:
        connections_count = sum(line.split()[2:4] == [address, TCP_ESTABLISHED] for line in table)
    return len(os.listdir(f"/proc/{node.pid}/fd")) - connections_count


class Soak:
    def __init__(self, cluster, tier, output):
        self.cluster = cluster
        self.tier = tier
        self.output = output
        self.samples = []
        self.finished_count = 0
        self.consumed_count = 0

    async def run(self, seconds):
        """Any failed request ends the run."""
        async with millrace.Client([node.target for node in self.cluster.nodes]) as client:
            basin = client.basin("short-lived")
            await basin.ensure(millrace.BasinConfig(create_stream_on_append=True, default_stream_config=EXPIRING))
            consumer = basin.consumer("follower")
            await consumer.ensure(start="earliest")
            async with asyncio.TaskGroup() as tasks:
                member = tasks.create_task(consumer.run(self.consume, concurrency=8))
                load = tasks.create_task(self.start_streams(basin, tasks))
                await self.observe(seconds)
                load.cancel()
                member.cancel()

    async def consume(self, batch):
        self.consumed_count += len(batch.records)

    async def start_streams(self, basin, tasks):
        for second in itertools.count():
            for number in range(STREAMS_PER_SECOND):
                tasks.create_task(self.use(basin.stream(f"jobs/{second}/{number}"), is_deleted=number % 2 == 0))
            await asyncio.sleep(1)

    async def use(self, stream, is_deleted):
        bodies = [random.randbytes(RECORD_BYTES // 2).hex() for _ in range(RECORDS_PER_STREAM)]
        for body in bodies:
            await stream.append(body)
            await asyncio.sleep(2)
        assert [record.text async for record in stream.read()] == bodies, stream.name
        if is_deleted:
            await stream.delete()
        self.finished_count += 1

    async def observe(self, seconds):
        start = time.monotonic()
        for number in range(1, SAMPLES_COUNT + 1):
            await asyncio.sleep(start + seconds * number / SAMPLES_COUNT - time.monotonic())
            self.samples.append(await asyncio.to_thread(self.sample))
            print(json.dumps(self.samples[-1]), file=self.output)
            if number % SAMPLES_PER_SCRUB == 0:
                await asyncio.to_thread(self.cluster.manage, "scrub")

    def sample(self):
        """Returns the use of the tier, and that of the node which uses most."""
        nodes = self.cluster.nodes
        assert all(node.alive() for node in nodes), [node.log_end() for node in nodes]
        files = [file_sizes(node.data) for node in nodes]
        objects = file_sizes(self.tier)
        return {
            "Resident memory of a node, MiB": max(node.resident_bytes() for node in nodes) / MIB,
            "Open files and sockets of a node": max(map(descriptors_count, nodes)),
            "Streams of a node": max(node.metric("millrace_shard_streams{") for node in nodes),
            "Files of a node": max(map(len, files)),
            "Their size, MiB": max(map(sum, files)) / MIB,
            "Objects in the tier": len(objects),
            "Size of the tier, MiB": sum(objects) / MIB,
        }
