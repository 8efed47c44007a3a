"""Measures what the loss of all nodes costs: the changes that are lost, and the time until a new cluster serves.

Three nodes with 120 Raft groups and tier-flush = "5s" store 100,000 streams and 512 MiB of records. Clients then
append, create streams, issue access tokens and commit Kafka offsets for a minute, until all nodes are killed. Three new
nodes start after one `millrace restore --take-over`. A second run has ten times the records.

The run fails if a lost change is older than the metric or the restore has reported. The bucket is a directory, so the
times include no latency of an object store. With --bucket-latency-ms, it is an S3 server that keeps the tier in memory.
"""

import contextlib
import datetime
import http.client
import json
import multiprocessing
import os
import re
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from harness.kafka.kafka_servers import KafkaCluster
from harness.kafka.raw_routing import Code, code_of, to_group_coordinator
from harness.kafka.raw_transactions import stable_offset
from harness.protocols import raw_http
from harness.servers.millrace_cluster import RetryingBasin
from harness.servers.millrace_process import binary, wait_until
from harness.services.fake_s3 import Bucket
from measurements.common import MIB, Parser, directory, prepare_server, print_table
from measurements.under_load.deployment import REJECTED, ROOT_TOKEN, Deployment, authorization

FLUSH_SECONDS = 5
BASIN = "site-loss"
TOPIC = "committed"
CONSUMER_GROUPS_COUNT = 20
# For each kind of change.
CHANGES_PER_SECOND = 10
WRITERS_COUNT = 12
# So many streams fall into almost every Raft group.
STREAMS_PER_GROUP = 5
RECOVERY_SECONDS_MAX = 1800


def basin_of(cluster):
    basin = RetryingBasin(cluster.target, BASIN)
    basin.token = ROOT_TOKEN
    return basin


def append_to_streams(nodes, count):
    """Appends a record to each of the first `count` streams, which creates those that are missing."""
    headers = {"s2-basin": BASIN, "content-type": "application/protobuf", **authorization()}
    body = raw_http.append_input([b"record"])

    def write(index):
        node = nodes[index % len(nodes)]
        with contextlib.closing(http.client.HTTPConnection(node.host, node.port, timeout=60)) as connection:

            def is_acknowledged(number):
                response = raw_http.request_on(connection, "POST", f"/v1/streams/s{number}/records", headers, body)
                assert response.status in (200, 504, *REJECTED), response
                return response.status == 200

            for number in range(index, count, WRITERS_COUNT):
                wait_until(lambda: is_acknowledged(number), "an append", RECOVERY_SECONDS_MAX)

    with ThreadPoolExecutor(WRITERS_COUNT) as pool:
        list(pool.map(write, range(WRITERS_COUNT)))


class Changes:
    """One kind of change. `make` sends a change to the old cluster, and `exists` looks for it in the new one."""

    def __init__(self, cluster, settings):
        self.cluster, self.settings, self.basin = cluster, settings, basin_of(cluster)
        # The time of each acknowledgement, by the number of the change.
        self.acknowledged_at = []

    def run(self, stopped):
        while not stopped.wait(1 / CHANGES_PER_SECOND):
            self.make(len(self.acknowledged_at))
            self.acknowledged_at.append(time.time())

    def oldest_lost_at(self, cluster):
        """Returns the time at which the first change that `cluster` lacks was acknowledged, or None."""
        return next((at for number, at in enumerate(self.acknowledged_at) if not self.exists(cluster, number)), None)


class Appends(Changes):
    name = "append"

    def __init__(self, cluster, settings):
        super().__init__(cluster, settings)
        self.seq_nums = []

    def stream(self, basin, number):
        return basin.stream(f"s{number % self.settings.streams}")

    def make(self, number):
        response = self.stream(self.basin, number).append(f"change {number}")
        assert response.status == 200, response
        self.seq_nums.append(response.json()["start"]["seq_num"])

    def exists(self, cluster, number):
        response = self.stream(basin_of(cluster), number).read(seq_num=self.seq_nums[number], count=1)
        assert response.status in (200, 404, 416), response
        return any(record["body"] == f"change {number}" for record in response.json().get("records", []))


class Creations(Changes):
    name = "stream creation"

    def make(self, number):
        self.basin.create_stream(name=f"created-{number}")

    def exists(self, cluster, number):
        response = basin_of(cluster).send("GET", f"/streams/created-{number}")
        assert response.status in (200, 404), response
        return response.status == 200


class Tokens(Changes):
    name = "access token"

    def make(self, number):
        token = {"id": f"token-{number:06}", "scope": {"ops": ["list-basins"]}}
        response = self.basin.send("POST", "/access-tokens", token)
        # A retry finds the token of its first attempt.
        assert response.status in (201, 409), response

    def exists(self, cluster, number):
        return bool(basin_of(cluster).send("GET", f"/access-tokens?prefix=token-{number:06}").json()["access_tokens"])


class Commits(Changes):
    """Change N commits offset N, for the consumer groups in turn."""

    name = "Kafka offset commit"

    def __init__(self, cluster, settings):
        super().__init__(cluster, settings)
        self.groups = [f"group-{number}" for number in range(CONSUMER_GROUPS_COUNT)]
        self.routes = {group: to_group_coordinator(cluster, group) for group in self.groups}
        cluster.create_topic(name=TOPIC)
        # No offset lies beyond the end of the partition.
        for _ in range(1 + settings.seconds * CHANGES_PER_SECOND // 500):
            response = cluster.stream(TOPIC).append(*"x" * 1000)
            assert response.status == 200, response

    def group(self, number):
        return self.groups[number % len(self.groups)]

    def make(self, number):
        group = self.group(number)
        topics = [{"name": TOPIC, "partitions": [{"partition_index": 0, "committed_offset": number}]}]
        response = self.routes[group].call("OffsetCommit", 8, group_id=group, topics=topics)
        assert code_of(response) == Code.NONE, response

    def exists(self, cluster, number):
        offset_or_error = stable_offset(cluster, self.group(number), TOPIC)
        return isinstance(offset_or_error, int) and offset_or_error >= number


@contextlib.contextmanager
def open_tier(deployment, latency_ms):
    """Yields the URL of a new tier, and a function that returns its size in bytes."""
    if latency_ms is None:
        yield f"file:{deployment.bucket}", deployment.bucket_bytes
        return
    pipe, child_pipe = multiprocessing.Pipe()
    # In this process, the server would compete with the clients for the interpreter.
    server = multiprocessing.Process(target=serve_bucket, args=(child_pipe, latency_ms))
    server.start()

    def size_bytes():
        pipe.send(None)
        return pipe.recv()

    try:
        # The nodes and the restore inherit these variables.
        os.environ.update(pipe.recv())
        yield Bucket.URL, size_bytes
    finally:
        server.kill()
        server.join()


def serve_bucket(pipe, latency_ms):
    """Sends the environment variables of a new S3 server, and then the size of its bucket on each request."""
    with Bucket().endpoint() as s3:
        s3.intercept = lambda _: time.sleep(latency_ms / 1000)
        pipe.send(s3.environment)
        while pipe.recv() is None:
            pipe.send(sum(len(data) for data, _ in list(s3.bucket.objects.values())))


def fill(deployment, settings, url, stored_mib):
    """Starts the old cluster, and waits until its streams and records are in the tier."""
    tier = {"--tier": url, "--tier-flush": f"{FLUSH_SECONDS}s"}
    deployment.start({"--raft-groups": str(settings.groups_count), **tier}, requires_tokens=True)
    basin_of(deployment.servers).create_basin({"create_stream_on_append": True}, BASIN)
    append_to_streams(deployment.nodes, settings.streams)
    deployment.store(deployment.create_streams("stored", settings.groups_count), stored_mib * MIB)
    stored_at = time.monotonic()
    # The lag is in whole seconds.
    is_uploaded = lambda: time.monotonic() - stored_at > reported_lag_seconds(deployment.nodes) + 1
    wait_until(is_uploaded, "the records are in the tier", RECOVERY_SECONDS_MAX, 1)


def reported_lag_seconds(nodes):
    pages = "".join(raw_http.request(node.target, "GET", "/metrics", authorization()).body.decode() for node in nodes)
    return max(map(float, re.findall(r"^millrace_shard_tier_lag_seconds\S* (\S+)$", pages, re.M)))


def kill_under_load(nodes, kinds, seconds):
    """Returns the time of the last scrape, the lag that it has shown, and the time of the kill."""
    stopped = threading.Event()
    with ThreadPoolExecutor(len(kinds)) as pool:
        clients = [pool.submit(kind.run, stopped) for kind in kinds]
        try:
            time.sleep(seconds)
            scraped_at = time.time()
            lag_seconds = reported_lag_seconds(nodes)
        finally:
            # The clients finish their requests first, so that each change has a known outcome.
            stopped.set()
        for client in clients:
            client.result()
    killed_at = time.time()
    for node in nodes:
        node.process.kill()
    for node in nodes:
        node.kill_running()
    return scraped_at, lag_seconds, killed_at


def recover(deployment, settings, url):
    """Returns the new cluster, the output of the restore, and the seconds until the end of each step."""
    old = deployment.servers
    folder = deployment.new_folder(settings.dir)
    cluster = KafkaCluster(folder, arguments=old.arguments, root_token=ROOT_TOKEN, zones=0)
    cluster.client_settings, cluster.has_secret = old.client_settings, True
    deployment.cleanup.push(cluster)
    first, steps, started_at = cluster.nodes[0], {}, time.monotonic()

    def finish(step):
        steps[step] = time.monotonic() - started_at

    def has_three_replicas():
        return cluster.is_healthy() and set(map(len, cluster.data_groups().values())) == {settings.groups_count}

    command = [binary(), "restore", "--take-over", "--json", "--from", url]
    restored = json.loads(subprocess.run([*command, "--data", first.data], check=True, stdout=subprocess.PIPE).stdout)
    finish("the end of the restore")
    cluster.spawn_seeds(*cluster.nodes)
    wait_until(lambda: cluster.ready(first), "the restored node is ready", RECOVERY_SECONDS_MAX, 0.1)
    append_to_streams([first], 1)
    finish("the first acknowledged append")
    wait_until(has_three_replicas, "every Raft group has three replicas", RECOVERY_SECONDS_MAX, 0.5)
    append_to_streams(cluster.nodes, min(STREAMS_PER_GROUP * settings.groups_count, settings.streams))
    finish("acknowledged appends on three replicas")
    return cluster, restored, steps


def measure(settings, stored_mib):
    """Returns the results by their labels. Exits unless the metric and the restore have covered every lost change."""
    with Deployment(3, settings) as deployment:
        url, tier_bytes = deployment.cleanup.enter_context(open_tier(deployment, settings.bucket_latency_ms))
        fill(deployment, settings, url, stored_mib)
        tier_mib = tier_bytes() // MIB
        kinds = [kind(deployment.servers, settings) for kind in (Appends, Creations, Tokens, Commits)]
        scraped_at, lag_seconds, killed_at = kill_under_load(deployment.nodes, kinds, settings.seconds)
        cluster, restored, steps = recover(deployment, settings, url)
        lost_at = {kind.name: kind.oldest_lost_at(cluster) for kind in kinds}
    complete_before = datetime.datetime.fromisoformat(restored["complete_before"]).timestamp()
    oldest_at = min(filter(None, lost_at.values()), default=killed_at)
    reported_at = max(complete_before, scraped_at - lag_seconds)
    if oldest_at < reported_at:
        sys.exit(f"error: all changes before {reported_at} were reported as safe, but the first lost are {lost_at}")
    seconds = {
        "Age of the oldest lost change, among appends, streams, tokens and Kafka offsets": killed_at - oldest_at,
        "Loss that `millrace_shard_tier_lag_seconds` had reported": lag_seconds,
        "Loss that `restore` reported": killed_at - complete_before,
        **{f"From the first command to {step}": elapsed for step, elapsed in steps.items()},
    }
    return {"Size of the tier": f"{tier_mib:,} MiB"} | {label: f"{value:.1f} s" for label, value in seconds.items()}


def main(arguments):
    parser = Parser("site-loss", __doc__, repeat=None)
    parser.add_argument("--bucket-dir", type=directory, help="parent of the tier (default: --dir)")
    parser.add_argument("--bucket-latency-ms", type=float, help="use an S3 server that delays each request by this")
    parser.add_argument("serve_options", nargs="*", help="flags for every node, after --")
    settings = parser.parse(arguments)
    settings.bucket_dir = settings.bucket_dir or settings.dir
    settings.streams = settings.scaled(100_000)
    # Some changes must reach the tier.
    settings.seconds = max(2 * FLUSH_SECONDS, settings.scaled(60))
    prepare_server()
    small = measure(settings, settings.scaled(512))
    large = measure(settings, settings.scaled(5120))
    rows = ([label, small[label], large[label]] for label in small)
    print_table(["Measurement", "First run", "Ten times the records"], rows)
