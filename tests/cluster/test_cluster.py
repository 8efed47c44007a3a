"""Client-visible guarantees of a cluster, through any node and under node failures.

Peer connections are encrypted here. The chaos test covers plaintext connections.
"""

import collections
import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import threading
import time

import pytest

from harness.protocols import raw_http, raw_peer
from harness.servers import millrace_process
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import wait_until

ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "512MiB"]
# Enough streams that each node leads some.
STREAMS = [f"s{number}" for number in range(24)]
# A node whose disk stalls twice, as on a busy machine, receives no groups for a minute.
LEAD_SECONDS = 90


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS, encrypt=True) as cluster:
        yield cluster


def basins(cluster, name="some-basin"):
    """Returns a client of the same basin for each node."""
    return [raw_http.Basin(node.target, name) for node in cluster.nodes]


def leads(cluster):
    return [len(node["leads"]) for node in cluster.status()["nodes"]]


def wait_until_healthy(cluster):
    wait_until(cluster.is_healthy, seconds=60)


class AppendPipeline(threading.Thread):
    """An append session that runs until it is stopped."""

    def __init__(self, stream):
        super().__init__(daemon=True)
        self.stream, self.stopped = stream, threading.Event()
        self.acks, self.end, self.longest = [], None, 0.0

    def run(self):
        try:
            self.append_until_stopped()
        except Exception as problem:  # The test checks `end`.
            self.end = repr(problem)

    def append_until_stopped(self):
        with raw_http.Session.append(self.stream, timeout=30) as session:
            session.read_head()
            last, unacked = time.monotonic(), collections.deque()
            while unacked or not self.stopped.is_set():
                while len(unacked) < 4 and not self.stopped.is_set():
                    session.send_frame(raw_http.append_input([raw_http.Encoded(raw_http.append_record(b"x" * 100))]))
                    unacked.append(None)
                frame = session.read_frame()
                if frame is None or frame[0] & raw_http.TERMINAL:
                    self.end = raw_http.terminal(frame[1]) if frame else "the session ended without a terminal frame"
                    return
                unacked.popleft()
                self.acks.append(raw_http.append_ack(frame[1])["start"]["seq_num"])
                self.longest, last = max(self.longest, time.monotonic() - last), time.monotonic()
                time.sleep(0.04)
            session.finish_body()

    def stop(self):
        self.stopped.set()
        self.join(30)
        assert not self.is_alive(), "the session hangs"


def test_resources_created_on_one_node_are_visible_on_all(cluster):
    nodes = basins(cluster)
    nodes[0].create_basin(name=nodes[0].name)
    for basin in nodes:
        assert [found["name"] for found in basin.send("GET", "/basins").json()["basins"]] == [basin.name]
    for number, name in enumerate(STREAMS):
        nodes[number % 3].create_stream(name=name)
        assert [basin.stream(name).send("GET").status for basin in nodes] == [200] * 3
    for basin in nodes:
        assert [found["name"] for found in basin.send("GET", "/streams").json()["streams"]] == sorted(STREAMS)
    for name in STREAMS:
        for at, basin in enumerate(nodes):
            response = basin.stream(name).append("body", match_seq_num=at)
            assert response.status == 200, response
            assert [other.stream(name).tail()["seq_num"] for other in nodes] == [at + 1] * 3
    assert nodes[1].stream(STREAMS[0]).send("DELETE").status == 202
    assert {basin.stream(STREAMS[0]).send("GET", "/records/tail").status for basin in nodes} <= {404, 409}


def test_legacy_append_creates_its_basin_through_any_node(cluster):
    for number in range(30):
        response = raw_http.request(
            cluster.nodes[number % 3].target,
            "POST",
            f"/v1/first-basin-{number}/s",
            {},
            b'{"records":[{"body":"eA=="}]}',
        )
        assert response.status == 200, response


def test_an_init_file_waits_for_a_majority(cluster, tmp_path):
    first, second, _ = cluster.nodes
    (tmp_path / "init.json").write_text(json.dumps({"basins": [{"name": "some-basin", "streams": [{"name": "s"}]}]}))
    first.arguments += ["--init-file", tmp_path / "init.json"]
    for node in cluster.nodes:
        node.kill()
    for is_stopped in (True, False):
        first.log_path.unlink()
        first.spawn()
        wait_until(lambda: "waiting for a quorum" in first.log_end(), seconds=60)
        assert not is_stopped or first.terminate() == 0
    second.spawn()
    cluster.wait([first, second])
    assert basins(cluster)[0].stream("s").append("x").status == 200


def test_basin_change_is_visible_on_every_node_once_acknowledged(cluster):
    nodes = basins(cluster)
    nodes[0].create_basin(name=nodes[0].name)
    for number in range(12):
        changed, used = nodes[number % 3], nodes[(number + 1) % 3]
        creates = number % 2 == 0
        assert changed.send("PATCH", f"/basins/{changed.name}", {"create_stream_on_append": creates}).status == 200
        assert used.stream(f"s{number}").append("body").status == (200 if creates else 404)


@pytest.mark.full
def test_leadership_follows_a_steady_client(cluster):
    """A group moves after two minutes with 10 requests per second. One session achieves that even on a busy machine."""
    client, first = basins(cluster)[0], cluster.nodes[0]
    client.create_basin(name=client.name)
    wait_until(lambda: all(count >= 10 for count in leads(cluster)), seconds=LEAD_SECONDS)
    name = next(name for name in STREAMS if not cluster.leads(first, f"{client.name}/{name}"))
    pipeline = AppendPipeline(client.create_stream(name=name))
    pipeline.start()

    def keeps_leading():
        """A new leader that did not prefer itself would return the group after 2 s."""
        for _ in range(6):
            if not cluster.leads(first, f"{client.name}/{name}"):
                return False
            time.sleep(1)
        return True

    wait_until(keeps_leading, "the leader moves to its client, and stays", 400, 1)
    pipeline.stop()


@pytest.mark.full
def test_sessions_and_readers_survive_a_graceful_node_shutdown(cluster):
    """Sessions also survive leadership moving to the clients' node.

    On a busy machine, a third of a second without heartbeats causes an election that may end sessions. The test then
    retries.
    """
    client = basins(cluster)[0]
    client.create_basin(name=client.name)
    for attempt in range(4):
        ends = stop_each_under_load(cluster, client, [f"{name}-{attempt}" for name in STREAMS])
        if not ends:
            return
        assert {end and end[0] for end in ends} == {503}, ends
    raise AssertionError(f"sessions ended in every attempt: {ends}")


def stop_each_under_load(cluster, client, names):
    """Restarts the other nodes under load, and returns the errors of sessions that ended unexpectedly."""
    for name in names:
        client.create_stream(name=name)
    pipelines = [AppendPipeline(client.stream(name)) for name in names]
    for pipeline in pipelines:
        pipeline.start()
    reader = raw_http.Session.read(client.stream(names[5]), timeout=30, seq_num=0)
    assert reader.read_head() == 200
    # The first move ensures that the second one is a transfer to the clients' node.
    for node in (cluster.nodes[1], cluster.nodes[0]):
        cluster.move_leader(f"{client.name}/{names[5]}", node)
    for at, node in enumerate(cluster.nodes[1:], 1):
        cluster.move_leader(f"{client.name}/{names[at]}", node)
        assert node.terminate() == 0
        time.sleep(0.3)
        node.spawn()
        wait_until_healthy(cluster)
        wait_until(lambda: leads(cluster)[at] > 0, seconds=LEAD_SECONDS)
    for pipeline in pipelines:
        pipeline.stop()
    for pipeline in pipelines:
        assert pipeline.acks == list(range(len(pipeline.acks)))
    print("longest pause", max(pipeline.longest for pipeline in pipelines))
    seen = 0
    with reader:
        while seen < len(pipelines[5].acks):
            flag, payload = reader.read_frame()
            assert not flag & raw_http.TERMINAL, raw_http.terminal(payload)
            for record in raw_http.read_batch(payload)["records"]:
                assert record["seq_num"] == seen
                seen += 1
    return [pipeline.end for pipeline in pipelines if pipeline.end]


@pytest.mark.full
def test_leader_crash_is_invisible_to_clients_of_other_nodes(cluster):
    """The forwarding node resolves in-flight appends with the next leader, or resends them to it."""
    first, *others = cluster.nodes
    client = basins(cluster)[0]
    client.create_basin(name=client.name)
    ids = [node["id"] for node in cluster.status()["nodes"]]
    assert "is drained" in cluster.command("drain", *cluster.through(first), ids[0]).stdout
    pipelines = [AppendPipeline(client.create_stream(name=name)) for name in STREAMS]
    for pipeline in pipelines:
        pipeline.start()
    with Writer(client, "w") as writer:
        for node in others:
            wait_until(lambda: leads(cluster)[0] == 0, seconds=60)
            acked = [len(pipeline.acks) for pipeline in pipelines]
            node.kill()
            wait_until(
                lambda: all(len(pipeline.acks) > count_before + 10 for pipeline, count_before in zip(pipelines, acked)),
                seconds=60,
            )
            node.spawn()
            wait_until_healthy(cluster)
    for pipeline in pipelines:
        pipeline.stop()
        assert pipeline.end is None, pipeline.end
        assert pipeline.acks == list(range(len(pipeline.acks)))
    assert writer.rejected == []
    writer.verify(others[0])


def test_without_a_quorum_nothing_is_acknowledged_and_nothing_is_lost(cluster):
    basin_client = basins(cluster)[0]
    basin_client.create_basin(name=basin_client.name)
    stream = basin_client.create_stream(name="s")
    assert stream.append("kept").status == 200
    for node in cluster.nodes[1:]:
        node.kill()
    wait_until(lambda: not cluster.ready(cluster.nodes[0]), seconds=60)
    response = stream.append("maybe")
    assert response.status in (502, 503), response
    assert stream.send("GET", "/records/tail").status in (502, 503)
    assert [raw_http.request(cluster.nodes[0].target, "GET", path).status for path in ("/livez", "/health")] == [
        200,
        503,
    ]
    drained = cluster.command("drain", *cluster.through(cluster.nodes[0]), cluster.nodes[0].peer)
    assert drained.returncode == 2 and "already has no quorum" in drained.stderr, drained
    drained = cluster.command("drain", *cluster.through(cluster.nodes[0]), cluster.nodes[1].peer)
    assert drained.returncode == 2 and "is unreachable, so it cannot lead any Raft group" in drained.stderr, drained
    assert "an election needs most of" in cluster.command("status", cluster.nodes[0].peer).stdout
    cluster.nodes[1].spawn()
    cluster.wait(cluster.nodes[:2])
    assert stream.read(seq_num=0).json()["records"][0]["body"] == "kept"


def test_a_revoked_token_is_rejected_by_every_node_at_once(tmp_path):
    root = ["--auth", "required", "--root-token", "a-root-token-for-tests"]
    with Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS + root) as cluster:

        def send(node, token, method, path, body=None):
            return raw_http.request(
                node.target,
                method,
                f"/v1{path}",
                {"authorization": f"Bearer {token}", "content-type": "application/json"},
                json.dumps(body).encode() if body else b"",
            )

        for number in range(6):
            issuer, revoker = cluster.nodes[number % 3], cluster.nodes[(number + 1) % 3]
            scope = {"basins": {"prefix": ""}, "op_groups": {"account": {"read": True}}}
            issued = send(
                issuer, "a-root-token-for-tests", "POST", "/access-tokens", {"id": f"t{number}", "scope": scope}
            )
            assert issued.status == 201, issued
            token = json.loads(issued.body)["access_token"]
            assert [send(node, token, "GET", "/basins").status for node in cluster.nodes] == [200] * 3
            assert send(revoker, "a-root-token-for-tests", "DELETE", f"/access-tokens/t{number}").status == 204
            assert [send(node, token, "GET", "/basins").status for node in cluster.nodes] == [401] * 3
        # A node that cannot learn of revocations stops accepting tokens.
        scope = {"basins": {"prefix": ""}, "streams": {"prefix": ""}, "op_groups": {"stream": {"write": True}}}
        issued = send(
            cluster.nodes[0], "a-root-token-for-tests", "POST", "/access-tokens", {"id": "last", "scope": scope}
        )
        basin = {"basin": "some-basin", "config": {"create_stream_on_append": True}}
        assert send(cluster.nodes[0], "a-root-token-for-tests", "POST", "/basins", basin).status == 201
        stream, paused = basins(cluster)[2].stream("s"), cluster.nodes[2]
        append = lambda: stream.append(
            "x", headers={"authorization": f"Bearer {json.loads(issued.body)['access_token']}"}
        )
        assert append().status == 200
        cluster.move_all_leaders_to(cluster.nodes[0])
        paused.process.send_signal(signal.SIGSTOP)
        assert send(cluster.nodes[0], "a-root-token-for-tests", "DELETE", "/access-tokens/last").status == 204
        paused.process.send_signal(signal.SIGCONT)
        assert {append().status for _ in range(20)} <= {401, 502}
        wait_until(lambda: append().status == 401, seconds=60)


def metric_sets(basin):
    """Returns one node's metric sets for the last hour, excluding the metrics queries themselves."""
    end = int(time.time()) + 30
    sets = [("/" + basin.name, name) for name in ("append-throughput", "append-ops", "basin-ops", "storage")]
    reported = {}
    for path, name in [("", "active-basins"), ("", "account-ops"), *sets]:
        response = basin.send("GET", f"/metrics{path}?set={name}&start={end - 3600}&end={end}")
        assert response.status == 200, response
        for kind, metric in (item for value in response.json()["values"] for item in value.items()):
            if kind == "label":
                reported[name] = metric["values"]
            elif kind == "gauge":
                reported[name] = max((n for _, n in metric["values"]), default=0)
            elif not metric["name"].endswith("-metrics"):
                reported[name, metric["name"]] = sum(n for _, n in metric["values"])
    return {name: value for name, value in reported.items() if value}


def test_metric_sets_aggregate_all_nodes(cluster):
    """Every node returns the same totals. An unreachable node is omitted and delays the response only briefly."""
    nodes = basins(cluster)
    nodes[0].create_basin(name="some-basin")
    nodes[0].create_stream(name="s")
    nodes[1].create_basin(name="other-basin")
    basins(cluster, "other-basin")[1].create_stream()
    for client, appends in zip(nodes, (3, 5, 0), strict=True):
        for _ in range(appends):
            assert client.stream("s").append("twelve bytes").status == 200

    def expected_metrics(first, second):
        """Returns the expected metrics for these append counts on the first two nodes, and a basin created on each."""
        appends = first + second
        return {
            "active-basins": ["other-basin"] * (second > 0) + ["some-basin"],
            ("account-ops", "create-basin"): (first > 0) + (second > 0),
            ("append-throughput", "native"): 20 * appends,
            ("append-ops", "native"): appends,
            ("basin-ops", "create-stream"): 1,
            ("basin-ops", "append"): appends,
            # Every node stores all records, but they count once.
            "storage": 20 * 8,
        }

    def assert_all_report(expected, clients):
        reported = []
        try:
            wait_until(
                lambda: (
                    reported.append([metric_sets(basin) for basin in clients])
                    or reported[-1] == [expected] * len(clients)
                ),
                seconds=60,
            )
        except AssertionError:
            assert reported[-1] == [expected] * len(clients)

    assert_all_report(expected_metrics(3, 5), nodes)
    first, second, third = cluster.nodes
    assert second.terminate() == 0
    assert_all_report(expected_metrics(3, 0), [nodes[0], nodes[2]])
    second.spawn()
    cluster.wait()
    assert_all_report(expected_metrics(3, 5), nodes)
    third.process.send_signal(signal.SIGSTOP)
    assert metric_sets(nodes[0]) == expected_metrics(3, 5)
    third.kill()
    assert_all_report(expected_metrics(3, 5), nodes[:2])
    assert first.log_end().count("usage query to another node failed") <= 2


class Writer:
    """Appends to many streams with retries, and records every acknowledgement."""

    def __init__(self, basin, prefix=""):
        self.name, self.streams = basin.name, [basin.create_stream(name=prefix + name) for name in STREAMS]
        self.rejected = []
        self.acked = {stream.name: [] for stream in self.streams}
        self.longest, self.count, self.stopped = 0.0, 0, threading.Event()

    def append(self):
        stream, body = self.streams[self.count % len(self.streams)], f"number {self.count}"
        started_at, self.count = time.monotonic(), self.count + 1
        for _ in range(2000):
            try:
                response = stream.append(body)
            except OSError:
                time.sleep(0.02)
                continue
            if response.status == 200:
                self.longest = max(self.longest, time.monotonic() - started_at)
                return self.acked[stream.name].append((response.json()["start"]["seq_num"], body))
            assert response.status in (500, 502, 503), response
            self.rejected.append(response)
            time.sleep(0.02)
        raise AssertionError("no node accepted the append")

    def __enter__(self):
        """Appends in the background until the block exits."""
        self.thread = threading.Thread(target=self.append_until_stopped, daemon=True)
        self.thread.start()
        return self

    def append_until_stopped(self):
        while not self.stopped.is_set():
            self.append()

    def __exit__(self, *_):
        self.stopped.set()
        self.thread.join(60)
        assert not self.thread.is_alive()
        print("longest wait", self.longest)

    def verify(self, node):
        """Checks through `node` that every record acknowledged so far is at its acknowledged position."""
        client = raw_http.Basin(node.target, self.name)
        for name, written in [(name, list(written)) for name, written in self.acked.items()]:
            found, at = {}, 0
            while at < client.stream(name).tail()["seq_num"]:
                for record in client.stream(name).read(seq_num=at).json()["records"]:
                    found[record["seq_num"]] = record["body"]
                at = max(found) + 1
            assert all(found[seq_num] == body for seq_num, body in written), name


def move_leader_and_check(cluster, flags, node):
    """Moves group 3 to the third node, with ID `node`. Returns whether it stays there."""
    assert cluster.command("move-leader", *flags, "3", node).returncode == 0
    time.sleep(3)
    return 3 in cluster.status()["nodes"][2]["leads"]


def test_operator_can_drain_a_node_and_move_a_leader(cluster):
    """A drained node leads nothing and can be stopped without affecting clients.

    On a busy machine, a third of a second without heartbeats causes an election, so the test waits and retries.
    """
    first, second, third = cluster.nodes
    client = raw_http.Basin(first.target, "some-basin")
    client.create_basin(name=client.name)
    flags, ids = cluster.through(second), [node["id"] for node in cluster.status()["nodes"]]
    with Writer(client) as writer:
        wait_until(lambda: leads(cluster)[0] > 0, seconds=LEAD_SECONDS)
        assert "is drained" in cluster.command("drain", *flags, ids[0]).stdout
        count_before = writer.count
        wait_until(lambda: writer.count > count_before + 200, seconds=60)
        time.sleep(1)
        wait_until(lambda: leads(cluster)[0] == 0, seconds=60)
        assert cluster.status()["nodes"][0]["is_drained"]
        assert first.terminate() == 0
        needed = cluster.command("drain", *flags, ids[2])
        assert needed.returncode != 0 and "only 1 of 3 voters are available" in needed.stderr
        time.sleep(1)
        first.spawn()
        wait_until_healthy(cluster)
        wait_until(lambda: leads(cluster)[0] > 0, seconds=LEAD_SECONDS)
        assert not cluster.status()["nodes"][0]["is_drained"]
        # Move a single group away from its clients.
        wait_until(lambda: move_leader_and_check(cluster, flags, ids[2]), seconds=40)
        assert "group 3000 does not exist" in cluster.command("move-leader", *flags, "3000", ids[2]).stderr
    writer.verify(third)


def test_status_and_metrics_report_the_replication_state_of_each_group(cluster):
    first, _, third = cluster.nodes
    stream = raw_http.Account(first.target).create_basin().create_stream()
    assert stream.append("x").status == 200 and stream.tail()["seq_num"] == 1
    replication_state = lambda: [
        (group["in_sync_replicas"], group["lag_entries"], group["lag_ms"]) for group in cluster.status()["groups"]
    ]
    metric_sum = lambda name: sum(node.metric(name) for node in cluster.nodes)
    wait_until(lambda: replication_state() == [(3, 0, 0)] * 31, seconds=60)
    for stage in ("local_sync", "quorum", "read_index"):
        wait_until(lambda: metric_sum(f'millrace_replication_seconds_count{{stage="{stage}"') > 0, seconds=60)
    assert 0 < metric_sum("millrace_peer_round_trip_seconds") < 30
    third.kill()
    wait_until(lambda: replication_state() == [(2, 0, 0)] * 31, seconds=60)
    group_table = (
        cluster.command("status", "--raft-groups", first.peer).stdout.split("in sync  replicas\n")[1].split("\n\n")[0]
    )
    assert len(group_table.splitlines()) == 31


def test_nodes_with_different_tiers_are_rejected_or_reported(tmp_path):
    right, wrong = (["--tier", f"file:{tmp_path / name}"] for name in ("right", "wrong"))
    cluster = Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), [*ARGUMENTS, *right])
    third = cluster.nodes[2]
    arguments = third.arguments
    peers = [node.peer for node in cluster.nodes]
    try:
        cluster.spawn_seeds(*cluster.nodes[:2])
        for other, reported in (
            (arguments[: -len(right)], "has no tier"),
            (arguments[: -len(right)] + wrong, "use different tier buckets"),
        ):
            third.arguments = other
            cluster.spawn_seeds(third)
            wait_until(lambda: reported in cluster.nodes[0].log(), "the refusal")
            assert not (third.data / "cluster.toml").exists()
            third.kill()
        third.arguments = arguments
        cluster.spawn_seeds(third)
        cluster.wait()
        wait_until_healthy(cluster)
        third.kill()
        third.arguments = arguments[: -len(right)] + wrong
        third.spawn()
        wait_until(lambda: "use different tier buckets" in cluster.command("status", peers[0]).stdout, seconds=60)
        assert cluster.command("status", peers[0]).returncode == 1
        wait_until(lambda: "use different tier buckets" in third.log_end(), seconds=60)
    finally:
        cluster.__exit__()


def test_a_copy_of_a_directory_is_rejected_while_its_node_runs(cluster):
    original, copy = cluster.nodes[0], cluster.node(4)
    # The running node may rename its temporary files during the copy.
    shutil.copytree(original.data, copy.data, ignore=shutil.ignore_patterns("*.tmp"))
    with pytest.raises(RuntimeError, match="is already running"):
        copy.start()
    wait_until_healthy(cluster)
    assert original.terminate() == 0
    inspected = subprocess.run(
        [millrace_process.binary(), "inspect", original.data], capture_output=True, text=True, check=False
    )
    assert inspected.returncode == 0 and "recovery would replay" in inspected.stdout, inspected


def test_an_unknown_call_can_neither_forge_nor_flood_the_log(cluster):
    node = cluster.nodes[0]
    raw_peer.exchange(node.peer, raw_peer.request("x\nFORGED \x1b[31m" + "y" * 60_000))
    [line] = wait_until(lambda: [line for line in node.log().splitlines() if "FORGED" in line], "the call is logged")
    assert not line.startswith("FORGED") and "\x1b" not in line and len(line) < 1000


def test_peer_port_rejects_unauthenticated_clients(cluster):
    """Unauthenticated clients cannot make the requests of members, and do not delay other requests."""
    basin_client = basins(cluster)[0]
    basin_client.create_basin(name=basin_client.name)
    stream = basin_client.create_stream(name="s")
    host, port = cluster.nodes[1].peer.split(":")
    connections = []
    for reported in [
        b"",
        b"m",
        b"m" + b"\xff" * 64,
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x16\x03\x01\xff\xff" + b"\x00" * 100,
        os.urandom(5000),
    ] * 50:
        intruder = socket.create_connection((host, int(port)), timeout=10)
        connections.append(intruder)
        try:
            intruder.sendall(reported)
        except ConnectionError:
            pass  # The server closed the connection during the send.
    tls_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls_context.check_hostname, tls_context.verify_mode = False, ssl.CERT_NONE
    with socket.create_connection((host, int(port)), timeout=10) as plain, tls_context.wrap_socket(plain) as intruder:
        # An absurd length prefix without a body.
        intruder.sendall(b"\xff\xff\xff\x7f")
        assert intruder.recv(1) == b""
    with socket.create_connection((host, int(port)), timeout=10) as plain, tls_context.wrap_socket(plain) as intruder:
        # Only members may query usage counts.
        intruder.sendall(raw_peer.frame(raw_peer.request("query-usage")))
        assert b"only a cluster member" in intruder.makefile("rb").read()
    for _ in range(50):
        assert stream.append("x").status == 200
    wait_until_healthy(cluster)
    for intruder in connections:
        intruder.close()
