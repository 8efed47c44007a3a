"""Client-visible guarantees of a cluster, through any node and under node failures and membership changes.

Peer connections are encrypted here. The chaos test covers plaintext connections.
"""

import collections
import json
import os
import shutil
import signal
import socket
import ssl
import struct
import subprocess
import threading
import time

import pytest

import millrace_process
import raw_http
from millrace_cluster import Cluster

ARGUMENTS = ["--shards", "1", "--fronts", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "512MiB"]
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


def wait_until(is_so, seconds=20):
    deadline = time.monotonic() + seconds
    while not is_so():
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        time.sleep(0.05)


def leads(cluster):
    return [len(node["leads"]) for node in cluster.status()["nodes"]]


def all_is_well(cluster):
    wait_until(lambda: cluster.status()["verdict"] == "all is well", 60)


class Pipeline(threading.Thread):
    """An append session that runs until it is stopped. Its load is moderate, so other clients can outweigh it."""

    def __init__(self, stream):
        super().__init__(daemon=True)
        self.stream, self.over = stream, threading.Event()
        self.acks, self.end, self.longest = [], None, 0.0

    def run(self):
        try:
            self.go_on()
        except Exception as problem:  # The test checks `end`.
            self.end = repr(problem)

    def go_on(self):
        with raw_http.Session.append(self.stream, timeout=30) as session:
            session.read_head()
            last, open_acks = time.monotonic(), collections.deque()
            while open_acks or not self.over.is_set():
                while len(open_acks) < 4 and not self.over.is_set():
                    session.send_frame(raw_http.append_input([raw_http.Encoded(raw_http.append_record(b"x" * 100))]))
                    open_acks.append(None)
                got = session.read_frame()
                if got is None or got[0] & raw_http.TERMINAL:
                    self.end = raw_http.terminal(got[1]) if got else "the session ended without a terminal frame"
                    return
                open_acks.popleft()
                self.acks.append(raw_http.append_ack(got[1])["start"]["seq_num"])
                self.longest, last = max(self.longest, time.monotonic() - last), time.monotonic()
                time.sleep(0.04)
            session.finish_body()

    def stop(self):
        self.over.set()
        self.join(30)
        assert not self.is_alive(), "the session hangs"


class Crowd:
    """Sends enough requests for one stream through a node that leadership moves to that node."""

    def __init__(self, stream):
        self.stream, self.over = stream, threading.Event()

    def __enter__(self):
        self.thread = threading.Thread(target=self.ask, daemon=True)
        self.thread.start()

    def ask(self):
        while not self.over.is_set():
            try:
                self.stream.send("GET", "/records/tail")
            except OSError:
                time.sleep(0.05)  # The node is down.

    def __exit__(self, *_):
        self.over.set()
        self.thread.join(30)


def test_what_is_made_through_one_node_is_there_through_all(cluster):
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
            answer = basin.stream(name).append("body", match_seq_num=at)
            assert answer.status == 200, answer
            assert [other.stream(name).tail()["seq_num"] for other in nodes] == [at + 1] * 3
    assert nodes[1].stream(STREAMS[0]).send("DELETE").status == 202
    assert {basin.stream(STREAMS[0]).send("GET", "/records/tail").status for basin in nodes} <= {404, 409}


def test_an_append_of_the_first_form_makes_its_basin_through_any_node(cluster):
    for number in range(30):
        answer = raw_http.request(cluster.nodes[number % 3].target, "POST", f"/v1/first-basin-{number}/s", {}, b'{"records":[{"body":"eA=="}]}')
        assert answer.status == 200, answer


def test_an_init_file_waits_for_a_majority(cluster, tmp_path):
    first, second, _ = cluster.nodes
    (tmp_path / "init.json").write_text(json.dumps({"basins": [{"name": "some-basin", "streams": [{"name": "s"}]}]}))
    first.arguments += ["--init-file", tmp_path / "init.json"]
    for node in cluster.nodes:
        node.kill()
    for is_stopped in (True, False):
        first.log_path.unlink()
        first.spawn()
        wait_until(lambda: "waits for a majority" in first.log_end())
        assert not is_stopped or first.terminate() == 0
    second.spawn()
    cluster.wait([first, second])
    assert basins(cluster)[0].stream("s").append("x").status == 200


def test_a_changed_basin_is_so_at_every_node_once_the_change_is_answered(cluster):
    nodes = basins(cluster)
    nodes[0].create_basin(name=nodes[0].name)
    for number in range(12):
        changed, used = nodes[number % 3], nodes[(number + 1) % 3]
        creates = number % 2 == 0
        assert changed.send("PATCH", f"/basins/{changed.name}", {"create_stream_on_append": creates}).status == 200
        assert used.stream(f"s{number}").append("body").status == (200 if creates else 404)


def test_sessions_and_readers_go_on_when_a_node_is_asked_to_stop(cluster):
    """Sessions also survive leadership moving to the clients' node.

    On a busy machine, a third of a second without heartbeats causes an election that may end sessions. The test then
    retries.
    """
    through = basins(cluster)[0]
    through.create_basin(name=through.name)
    for attempt in range(4):
        ends = stop_each_under_load(cluster, through, [f"{name}-{attempt}" for name in STREAMS])
        if not ends:
            return
        assert {end and end[0] for end in ends} == {503}, ends
    raise AssertionError(f"sessions ended in every attempt: {ends}")


def stop_each_under_load(cluster, through, names):
    """Restarts the other nodes under load, and returns the errors of sessions that ended unexpectedly."""
    for name in names:
        through.create_stream(name=name)
    pipelines = [Pipeline(through.stream(name)) for name in names]
    for pipeline in pipelines:
        pipeline.start()
    reader = raw_http.Session.read(through.stream(names[5]), timeout=30, seq_num=0)
    assert reader.read_head() == 200
    wait_until(lambda: leads(cluster)[0] > 15, LEAD_SECONDS)
    for at, node in enumerate(cluster.nodes[1:], 1):
        with Crowd(raw_http.Basin(node.target, through.name).stream(names[at])):
            wait_until(lambda: cluster.leads(node, f"{through.name}/{names[at]}"), LEAD_SECONDS)
            assert node.terminate() == 0
            time.sleep(0.3)
            node.spawn()
            all_is_well(cluster)
            wait_until(lambda: leads(cluster)[at] > 0, LEAD_SECONDS)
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


def test_who_talks_to_another_node_does_not_notice_that_a_leader_is_killed(cluster):
    """The forwarding node resolves in-flight appends from its own log, or resends them to the next leader."""
    first, *others = cluster.nodes
    through = basins(cluster)[0]
    through.create_basin(name=through.name)
    ids = [node["id"] for node in cluster.status()["nodes"]]
    assert "leads nothing" in cluster.command("drain", "--data", str(first.data), ids[0]).stdout
    pipelines = [Pipeline(through.create_stream(name=name)) for name in STREAMS]
    for pipeline in pipelines:
        pipeline.start()
    with Writer(through, "w") as writer:
        for node in others:
            wait_until(lambda: leads(cluster)[0] == 0)
            acked = [len(pipeline.acks) for pipeline in pipelines]
            node.kill()
            wait_until(lambda: all(len(pipeline.acks) > had + 10 for pipeline, had in zip(pipelines, acked)))
            node.spawn()
            all_is_well(cluster)
    for pipeline in pipelines:
        pipeline.stop()
        assert pipeline.end is None, pipeline.end
        assert pipeline.acks == list(range(len(pipeline.acks)))
    assert writer.refused == []
    writer.prove(others[0])


def test_without_a_quorum_nothing_is_promised_and_nothing_is_lost(cluster):
    ours = basins(cluster)[0]
    ours.create_basin(name=ours.name)
    stream = ours.create_stream(name="s")
    assert stream.append("kept").status == 200
    for node in cluster.nodes[1:]:
        node.kill()
    wait_until(lambda: not cluster.ready(cluster.nodes[0]))
    begun = time.monotonic()
    answer = stream.append("maybe")
    assert answer.status in (502, 503) and time.monotonic() - begun < 10, answer
    assert stream.send("GET", "/records/tail").status in (502, 503)
    assert [raw_http.request(cluster.nodes[0].target, "GET", path).status for path in ("/livez", "/health")] == [200, 503]
    drained = cluster.command("drain", "--data", cluster.nodes[0].data, cluster.nodes[0].peer)
    assert drained.returncode == 2 and "nobody is served now" in drained.stderr, drained
    drained = cluster.command("drain", "--data", cluster.nodes[0].data, cluster.nodes[1].peer)
    assert drained.returncode == 2 and "leads nothing now" in drained.stderr, drained
    assert "it takes more than half" in cluster.command("status", cluster.nodes[0].peer).stdout
    cluster.nodes[1].spawn()
    cluster.wait(cluster.nodes[:2])
    assert stream.read(seq_num=0).json()["records"][0]["body"] == "kept"


def test_a_revoked_token_is_refused_by_every_node_at_once(tmp_path):
    root = ["--auth", "required", "--root-token", "a-root-token-for-tests"]
    with Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS + root) as cluster:
        def send(node, token, method, path, body=None):
            return raw_http.request(
                node.target, method, f"/v1{path}", {"authorization": f"Bearer {token}", "content-type": "application/json"},
                json.dumps(body).encode() if body else b"",
            )

        for number in range(6):
            issuer, revoker = cluster.nodes[number % 3], cluster.nodes[(number + 1) % 3]
            scope = {"basins": {"prefix": ""}, "op_groups": {"account": {"read": True}}}
            issued = send(issuer, "a-root-token-for-tests", "POST", "/access-tokens", {"id": f"t{number}", "scope": scope})
            assert issued.status == 201, issued
            token = json.loads(issued.body)["access_token"]
            assert [send(node, token, "GET", "/basins").status for node in cluster.nodes] == [200] * 3
            assert send(revoker, "a-root-token-for-tests", "DELETE", f"/access-tokens/t{number}").status == 204
            assert [send(node, token, "GET", "/basins").status for node in cluster.nodes] == [401] * 3
        # A node that cannot learn of revocations stops accepting tokens.
        scope = {"basins": {"prefix": ""}, "streams": {"prefix": ""}, "op_groups": {"stream": {"write": True}}}
        issued = send(cluster.nodes[0], "a-root-token-for-tests", "POST", "/access-tokens", {"id": "last", "scope": scope})
        basin = {"basin": "some-basin", "config": {"create_stream_on_append": True}}
        assert send(cluster.nodes[0], "a-root-token-for-tests", "POST", "/basins", basin).status == 201
        stream, asleep = basins(cluster)[2].stream("s"), cluster.nodes[2]
        append = lambda: stream.append("x", headers={"authorization": f"Bearer {json.loads(issued.body)['access_token']}"})
        assert append().status == 200
        cluster.lead_by(cluster.nodes[0])
        asleep.process.send_signal(signal.SIGSTOP)
        begun = time.monotonic()
        assert send(cluster.nodes[0], "a-root-token-for-tests", "DELETE", "/access-tokens/last").status == 204
        assert time.monotonic() - begun < 8, "revocation should wait only three seconds for the paused node"
        asleep.process.send_signal(signal.SIGCONT)
        assert {append().status for _ in range(20)} <= {401, 502}
        wait_until(lambda: append().status == 401)


def metric_sets(basin):
    """Returns one node's metric sets for the last hour, excluding the metrics queries themselves."""
    end = int(time.time()) + 30
    sets = [("/" + basin.name, name) for name in ("append-throughput", "append-ops", "basin-ops", "storage")]
    said = {}
    for path, name in [("", "active-basins"), ("", "account-ops"), *sets]:
        answer = basin.send("GET", f"/metrics{path}?set={name}&start={end - 3600}&end={end}")
        assert answer.status == 200, answer
        for kind, metric in (item for value in answer.json()["values"] for item in value.items()):
            if kind == "label":
                said[name] = metric["values"]
            elif kind == "gauge":
                said[name] = max((n for _, n in metric["values"]), default=0)
            elif not metric["name"].endswith("-metrics"):
                said[name, metric["name"]] = sum(n for _, n in metric["values"])
    return {name: value for name, value in said.items() if value}


def test_metric_sets_are_those_of_all_nodes(cluster):
    """Every node returns the same totals. An unreachable node is omitted and delays the response only briefly."""
    nodes = basins(cluster)
    nodes[0].create_basin(name="some-basin")
    nodes[0].create_stream(name="s")
    nodes[1].create_basin(name="other-basin")
    basins(cluster, "other-basin")[1].create_stream()
    for through, appends in zip(nodes, (3, 5, 0), strict=True):
        for _ in range(appends):
            assert through.stream("s").append("twelve bytes").status == 200

    def counted(first, second):
        """Returns the expected metrics for these append counts on the first two nodes, and a basin created on each."""
        appends = first + second
        return {
            "active-basins": ["other-basin"] * (second > 0) + ["some-basin"],
            ("account-ops", "create-basin"): (first > 0) + (second > 0),
            ("append-throughput", "native"): 20 * appends, ("append-ops", "native"): appends,
            ("basin-ops", "create-stream"): 1, ("basin-ops", "append"): appends,
            # Every node stores all records, but they count once.
            "storage": 20 * 8,
        }

    def all_say(expected, of):
        said = []
        try:
            wait_until(lambda: said.append([metric_sets(basin) for basin in of]) or said[-1] == [expected] * len(of))
        except AssertionError:
            assert said[-1] == [expected] * len(of)

    all_say(counted(3, 5), nodes)
    first, second, third = cluster.nodes
    assert second.terminate() == 0
    all_say(counted(3, 0), [nodes[0], nodes[2]])
    second.spawn()
    cluster.wait()
    all_say(counted(3, 5), nodes)
    third.process.send_signal(signal.SIGSTOP)
    begun = time.monotonic()
    assert metric_sets(nodes[0]) == counted(3, 5)
    print("seconds with a paused node", time.monotonic() - begun)
    assert time.monotonic() - begun < 5, "the paused node should delay only one query"
    third.kill()
    all_say(counted(3, 5), nodes[:2])
    assert first.log_end().count("metric sets are without") <= 2


class Writer:
    """Appends to many streams with retries, and records every acknowledgement."""

    def __init__(self, basin, prefix=""):
        self.name, self.streams = basin.name, [basin.create_stream(name=prefix + name) for name in STREAMS]
        self.refused = []
        self.acked = {stream.name: [] for stream in self.streams}
        self.longest, self.count, self.over = 0.0, 0, threading.Event()

    def append(self):
        stream, body = self.streams[self.count % len(self.streams)], f"number {self.count}"
        begun, self.count = time.monotonic(), self.count + 1
        for _ in range(2000):
            try:
                answer = stream.append(body)
            except OSError:
                time.sleep(0.02)
                continue
            if answer.status == 200:
                self.longest = max(self.longest, time.monotonic() - begun)
                return self.acked[stream.name].append((answer.json()["start"]["seq_num"], body))
            assert answer.status in (500, 502, 503), answer
            self.refused.append(answer)
            time.sleep(0.02)
        raise AssertionError("no node accepted the append")

    def __enter__(self):
        """Appends in the background until the block exits."""
        self.thread = threading.Thread(target=self.go_on, daemon=True)
        self.thread.start()
        return self

    def go_on(self):
        while not self.over.is_set():
            self.append()

    def __exit__(self, *_):
        self.over.set()
        self.thread.join(60)
        assert not self.thread.is_alive()
        print("longest wait", self.longest)

    def prove(self, node):
        """Checks through `node` that every record acknowledged so far is at its acknowledged position."""
        through = raw_http.Basin(node.target, self.name)
        for name, written in [(name, list(written)) for name, written in self.acked.items()]:
            found, at = {}, 0
            while at < through.stream(name).tail()["seq_num"]:
                for record in through.stream(name).read(seq_num=at).json()["records"]:
                    found[record["seq_num"]] = record["body"]
                at = max(found) + 1
            assert all(found[seq_num] == body for seq_num, body in written), name


def moves(cluster, data, node):
    """Moves group 3 to the third node, with ID `node`. Returns whether it stays despite client locality."""
    assert cluster.command("move-leader", *data, "3", node).returncode == 0
    time.sleep(3)
    return 3 in cluster.status()["nodes"][2]["leads"]


def test_the_operator_says_who_leads(cluster):
    """A drained node leads nothing and can be stopped without affecting clients.

    On a busy machine, a third of a second without heartbeats causes an election, so the test waits and retries.
    """
    first, second, third = cluster.nodes
    through = raw_http.Basin(first.target, "some-basin")
    through.create_basin(name=through.name)
    data, ids = ["--data", str(second.data)], [node["id"] for node in cluster.status()["nodes"]]
    with Writer(through) as writer:
        wait_until(lambda: leads(cluster)[0] > 15, LEAD_SECONDS)
        assert "leads nothing" in cluster.command("drain", *data, ids[0]).stdout
        taken = writer.count
        wait_until(lambda: writer.count > taken + 200)
        time.sleep(1)
        wait_until(lambda: leads(cluster)[0] == 0)
        assert cluster.status()["nodes"][0]["is_drained"]
        assert first.terminate() == 0
        needed = cluster.command("drain", *data, ids[2])
        assert needed.returncode != 0 and "only 1 of 3 nodes are there" in needed.stderr
        time.sleep(1)
        first.spawn()
        all_is_well(cluster)
        wait_until(lambda: leads(cluster)[0] > 0, LEAD_SECONDS)
        assert not cluster.status()["nodes"][0]["is_drained"]
        # Move a single group away from its clients.
        wait_until(lambda: moves(cluster, data, ids[2]), 40)
        assert "there is no group" in cluster.command("move-leader", *data, "3000", ids[2]).stderr
    writer.prove(third)


def test_status_and_metrics_say_how_each_group_is(cluster):
    first, _, third = cluster.nodes
    stream = raw_http.Account(first.target).create_basin().create_stream()
    assert stream.append("x").status == 200 and stream.tail()["seq_num"] == 1
    figures = lambda: [(group["disks"], group["lag_entries"], group["lag_ms"]) for group in cluster.status()["groups"]]
    of_all = lambda name: sum(node.metric(name) for node in cluster.nodes)
    wait_until(lambda: figures() == [(3, 0, 0)] * 31)
    for stage in ("own_disk", "quorum", "barrier"):
        wait_until(lambda: of_all(f'millrace_replication_seconds_count{{stage="{stage}"') > 0)
    assert 0 < of_all("millrace_peer_round_trip_seconds") < 30
    third.kill()
    wait_until(lambda: figures() == [(2, 0, 0)] * 31)
    assert cluster.command("status", "--groups", first.peer).stdout.split("disks\n")[1].split("\n\n")[0].count("\n") == 30


def test_nodes_with_the_same_secret_find_together_by_themselves(tmp_path):
    cluster = Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS)
    first, _, third = cluster.nodes
    try:
        for node, secret in zip(cluster.nodes, "aab"):
            node.data.with_suffix(".secret").write_text(secret * 32)
            node.arguments += ["--join", ",".join(each.peer for each in cluster.nodes), "--join-secret-file", node.data.with_suffix(".secret")]
            node.spawn()
        wait_until(lambda: f"{third.peer} has another secret" in first.log_end())
        third.kill()
        third.data.with_suffix(".secret").write_text("a" * 32)
        third.spawn()
        all_is_well(cluster)
        # With the same settings and an empty disk, the node must not bootstrap. Only the operator can admit it.
        first.kill()
        shutil.rmtree(first.data)
        first.spawn()
        wait_until(lambda: "some of them belong to cluster" in first.log_end())
        seat = first.log_end().rsplit("`replace` it is ", 1)[1].split()[0]
        replaced = cluster.command("replace", "--data", third.data, first.peer, seat)
        assert replaced.returncode == 0, replaced
        all_is_well(cluster)
    finally:
        cluster.__exit__()


def test_a_lost_node_is_replaced_while_the_others_serve(cluster):
    first, second, lost = cluster.nodes
    ours = basins(cluster)[0]
    ours.create_basin(name=ours.name)
    writer = Writer(ours)
    for _ in range(200):
        writer.append()
    refused = cluster.command("replace", "--data", first.data, lost.peer, lost.peer)
    assert refused.returncode == 2 and "part of a cluster already" in refused.stderr, refused
    lost.kill()
    successor = cluster.node(4)
    cluster.spawn_new(successor)
    with writer:
        replaced = cluster.command("replace", "--data", first.data, lost.peer, successor.peer)
        assert replaced.returncode == 0, replaced
        cluster.nodes = [first, second, successor]
        all_is_well(cluster)
    assert not (successor.data / "newcomer").exists()
    # The command is idempotent, and the replaced node is fenced.
    assert cluster.command("replace", "--data", first.data, lost.peer, successor.peer).returncode == 0
    lost.spawn()
    all_is_well(cluster)
    wait_until(lambda: "must not run any more" in lost.log_end())
    lost.kill()
    first.kill()
    cluster.wait([second, successor])
    writer.prove(successor)


def test_a_node_that_was_alone_gets_others_while_it_serves(tmp_path):
    cluster = Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS, encrypt=True)
    first, second, third = cluster.nodes
    # The node first runs standalone, without a peer address.
    alone, first.arguments = first.arguments, ARGUMENTS
    first.spawn()
    try:
        cluster.wait([first])
        ours = raw_http.Basin(first.target, "some-basin")
        ours.create_basin(name=ours.name)
        writer = Writer(ours)
        for _ in range(500):
            writer.append()
        assert first.terminate() == 0
        first.arguments = alone
        cluster.spawn_new(first)
        cluster.wait([first])
        for node in (second, third):
            cluster.spawn_new(node)
        with writer:
            founded = cluster.command("init", "--encrypt", *(node.peer for node in cluster.nodes))
            assert founded.returncode == 0 and "The others get what node" in founded.stdout, founded
            # One learner is lost before it has any data or a vote.
            third.kill()
            successor = cluster.node(4)
            cluster.spawn_new(successor)
            replace = ("replace", "--data", first.data, third.peer, successor.peer)
            wait_until(lambda: cluster.command(*replace).returncode == 0, 60)
            third, cluster.nodes[2] = successor, successor
            all_is_well(cluster)
        # The cluster now tolerates the loss of the original node.
        first.kill()
        cluster.wait([second, third])
        writer.prove(third)
        assert raw_http.Basin(third.target, ours.name).stream(STREAMS[0]).append("after it").status == 200
        first.spawn()
        wait_until(lambda: not (first.data / "first").exists() and cluster.status()["verdict"] == "all is well", 60)
    finally:
        cluster.__exit__()


def test_a_node_with_data_may_become_one_of_three_before_its_start_is_over(tmp_path):
    cluster = Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS)
    first = cluster.nodes[0]
    arguments, first.arguments = first.arguments, ARGUMENTS
    try:
        first.spawn()
        cluster.wait([first])
        stream = raw_http.Account(first.target).create_basin().create_stream()
        # Write enough data that recovery takes a while.
        for _ in range(200):
            assert stream.append("x" * 900_000).status == 200
        first.kill()
        first.arguments = arguments
        for node in cluster.nodes[1:]:
            cluster.spawn_new(node)
        first.spawn()
        wait_until(lambda: cluster.command("init", *(node.peer for node in cluster.nodes)).returncode == 0)
        cluster.wait()
        assert first.alive() and stream.tail()["seq_num"] == 200
    finally:
        cluster.__exit__()


@pytest.mark.full
def test_three_nodes_become_five_and_four_while_they_serve(cluster):
    ours = basins(cluster)[0]
    ours.create_basin(name=ours.name)
    writer = Writer(ours)
    for _ in range(200):
        writer.append()
    data, new = cluster.nodes[0].data, [cluster.node(number) for number in (4, 5)]
    for node in new:
        cluster.spawn_new(node)
    with writer:
        added = cluster.command("add", "--data", data, *(node.peer for node in new))
        assert added.returncode == 0 and "with 5 it bears the loss of 2" in added.stdout, added
        cluster.nodes += new
        all_is_well(cluster)
        again = cluster.command("add", "--data", data, new[0].peer)
        assert again.returncode == 0, again
        # Kill two of the original three nodes, so that every quorum needs the new nodes.
        lost = cluster.nodes[1:3]
        for node in lost:
            node.kill()
        cluster.wait([cluster.nodes[0], *new])
        writer.prove(new[1])
        lost[1].spawn()
        removed = cluster.command("remove", "--data", data, lost[0].peer)
        assert removed.returncode == 0 and "with 4 it bears the loss of 1" in removed.stdout, removed
        unknown = cluster.command("remove", "--data", data, lost[0].peer)
        assert unknown.returncode == 2 and "the cluster has no node" in unknown.stderr, unknown
        cluster.nodes.remove(lost[0])
        all_is_well(cluster)
        # A running node transfers its leadership and exits.
        removed = cluster.command("remove", "--data", data, new[0].peer)
        assert removed.returncode == 0 and "with 3 it bears the loss of 1" in removed.stdout, removed
        cluster.nodes.remove(new[0])
        wait_until(lambda: new[0].process.poll() not in (None, 0))
        assert "can come back only with a new directory" in new[0].log_end()
    all_is_well(cluster)
    last = cluster.command("remove", "--data", data, new[1].peer)
    assert last.returncode == 2 and "bears the loss of none" in last.stderr, last
    # The quorum now needs the new node in place of the former leader.
    cluster.nodes[0].kill()
    cluster.wait(cluster.nodes[1:])
    writer.prove(new[1])


@pytest.mark.full
def test_two_of_five_that_are_lost_for_good_are_made_up_for(tmp_path):
    with Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS, nodes=5) as cluster:
        ours = basins(cluster)[0]
        ours.create_basin(name=ours.name)
        writer = Writer(ours)
        for _ in range(200):
            writer.append()
        data, lost = cluster.nodes[0].data, cluster.nodes[3:]
        refused = cluster.command("remove", "--data", data, lost[0].peer, "--also-lost", lost[1].peer)
        assert refused.returncode == 2 and "never start it again" in refused.stderr, refused
        for node in lost:
            node.kill()
        successor = cluster.node(6)
        cluster.spawn_new(successor)
        replaced = cluster.command("replace", "--data", data, "--also-lost", lost[1].peer, lost[0].peer, successor.peer)
        assert replaced.returncode == 0, replaced
        cluster.nodes = [*cluster.nodes[:3], successor]
        wait_until(lambda: cluster.status()["verdict"] == "serves, with 4 of 5 nodes: bring the others back", 60)
        removed = cluster.command("remove", "--data", data, lost[1].peer)
        assert removed.returncode == 0 and "with 4 it bears the loss of 1" in removed.stdout, removed
        all_is_well(cluster)
        cluster.nodes[0].kill()
        cluster.wait(cluster.nodes[1:])
        writer.prove(successor)


@pytest.mark.parametrize("command", ["remove", "replace"])
def test_a_new_node_that_is_lost_while_it_is_added_is_in_nobodys_way(cluster, command):
    data, lost = cluster.nodes[0].data, cluster.node(4)
    cluster.spawn_new(lost)
    with subprocess.Popen([millrace_process.binary(), "cluster", "add", "--data", data, lost.peer], stderr=subprocess.DEVNULL) as adding:
        # The change is recorded on every node, but not yet active on any.
        wait_until(lambda: all("changes = 1" in (node.data / "cluster.toml").read_text() for node in cluster.nodes))
        adding.kill()
    lost.kill()
    successor = cluster.node(5)
    if command == "replace":
        cluster.spawn_new(successor)
    done = cluster.command(command, "--data", data, lost.peer, *([successor.peer] if command == "replace" else []))
    assert done.returncode == 0, done
    if command == "replace":
        assert "`millrace cluster add` gives it one" in done.stdout, done
        cluster.nodes.append(successor)
        added = cluster.command("add", "--data", data, successor.peer)
        assert added.returncode == 0, added
    all_is_well(cluster)
    assert len(cluster.status()["nodes"]) == len(cluster.nodes)


def test_nodes_store_in_one_place_or_are_told_so(tmp_path):
    right, wrong = (["--tier", f"file:{tmp_path / name}"] for name in ("right", "wrong"))
    cluster = Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), [*ARGUMENTS, *right])
    third = cluster.nodes[2]
    arguments = third.arguments
    peers = [node.peer for node in cluster.nodes]
    try:
        for node in cluster.nodes[:2]:
            cluster.spawn_new(node)
        for other, said in ((arguments[: -len(right)], "has no tier"), (arguments[: -len(right)] + wrong, "are different places")):
            third.arguments = other
            cluster.spawn_new(third)
            refused = cluster.command("init", *peers)
            assert refused.returncode == 2 and said in refused.stderr, refused
            third.kill()
            third.log_path.unlink()
        third.arguments = arguments
        cluster.spawn_new(third)
        assert cluster.command("init", *peers).returncode == 0
        cluster.wait()
        all_is_well(cluster)
        third.kill()
        third.arguments = arguments[: -len(right)] + wrong
        third.spawn()
        wait_until(lambda: "are different places" in cluster.command("status", peers[0]).stdout, 60)
        assert cluster.command("status", peers[0]).returncode == 1
        wait_until(lambda: "are different places" in third.log_end())
    finally:
        cluster.__exit__()


def test_a_copy_of_a_directory_is_refused_while_its_node_runs(cluster):
    original, copy = cluster.nodes[0], cluster.node(4)
    shutil.copytree(original.data, copy.data)
    with pytest.raises(RuntimeError, match="runs already"):
        copy.start()
    all_is_well(cluster)
    assert original.terminate() == 0
    inspected = subprocess.run([millrace_process.binary(), "inspect", original.data], capture_output=True, text=True, check=False)
    assert inspected.returncode == 0 and "a start would replay" in inspected.stdout, inspected


def test_strangers_at_the_port_for_nodes_are_turned_away(cluster):
    """Unauthenticated clients learn no more than `cluster status` shows, and do not delay other requests."""
    ours = basins(cluster)[0]
    ours.create_basin(name=ours.name)
    stream = ours.create_stream(name="s")
    host, port = cluster.nodes[1].peer.split(":")
    open_ones = []
    for said in [b"", b"m", b"m" + b"\xff" * 64, b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\xff\xff" + b"\x00" * 100, os.urandom(5000)] * 50:
        stranger = socket.create_connection((host, int(port)), timeout=10)
        open_ones.append(stranger)
        try:
            stranger.sendall(said)
        except ConnectionError:
            pass  # The server closed the connection during the send.
    anyone = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anyone.check_hostname, anyone.verify_mode = False, ssl.CERT_NONE
    with socket.create_connection((host, int(port)), timeout=10) as plain, anyone.wrap_socket(plain) as stranger:
        # An absurd length prefix without a body.
        stranger.sendall(b"\xff\xff\xff\x7f")
        assert stranger.recv(1) == b""
    with socket.create_connection((host, int(port)), timeout=10) as plain, anyone.wrap_socket(plain) as stranger:
        # Only members may query usage counts. The payload is preceded by its length and CRC-32C.
        stranger.sendall(struct.pack("<II", 17, 0xF081F5FD) + b'{"hello":"count"}')
        assert b"only a node of the cluster" in stranger.makefile("rb").read()
    for number in range(50):
        begun = time.monotonic()
        assert stream.append("x").status == 200 and time.monotonic() - begun < 2
    assert cluster.status()["verdict"] == "all is well"
    for stranger in open_ones:
        stranger.close()
