"""Tests idempotency keys and epochs in a cluster: through other nodes, failovers and moves, and before finalization."""

import concurrent.futures
import contextlib
import itertools
import json
import threading

import grpc
import pytest

from harness.protocols import raw_http
from harness.protocols.grpc_client import ReflectionClient, detail, plain
from harness.protocols.raw_http import Session, append_input, number, proto_bytes_field
from harness.servers.millrace_cluster import Cluster, RetryingBasin, append_when_accepted
from harness.servers.millrace_process import wait_until
from test_finalize import ARGUMENTS, EARLIER, THIS, finalize, new_cluster, restart

BASIN = "keyed-basin"
# The client's own backoff is too short to matter, so only the server's pushback and waits outlast a failover.
RETRY_POLICY = {
    "maxAttempts": 5,
    "initialBackoff": "0.001s",
    "maxBackoff": "0.001s",
    "backoffMultiplier": 1,
    "retryableStatusCodes": ["UNAVAILABLE", "RESOURCE_EXHAUSTED"],
}


@contextlib.contextmanager
def small_cluster(folder, driver, *arguments):
    cluster = Cluster(folder, driver, [*ARGUMENTS, *arguments])
    cluster.groups_count = 2
    with cluster:
        yield cluster, RetryingBasin.create(cluster.nodes[0].target, BASIN)


@contextlib.contextmanager
def retrying_stub(node):
    """Yields a client that has only gRPC's retry policy."""
    names = [{"service": "millrace.v1.RecordService", "method": "AppendOnce"}]
    config = json.dumps({"methodConfig": [{"name": names, "retryPolicy": RETRY_POLICY}]})
    with grpc.insecure_channel(f"{node.host}:{node.port}", [("grpc.service_config", config)]) as channel:
        yield ReflectionClient(channel).in_basin(BASIN).within(60)


def through(node, name):
    return RetryingBasin(node.target, BASIN).stream(name)


def check_memory(node, name, start):
    """Checks that the stream has the key `first` at the position `start`, and the epoch 5."""
    repeat = append_when_accepted(through(node, name), "first", idempotency_key="first", epoch=4)
    assert (repeat["start"], repeat["is_repeat"]) == (start, True)
    assert through(node, name).append("late", epoch=4).json()["epoch"] == 5


def append_first(stream):
    return append_when_accepted(stream, "first", idempotency_key="first", epoch=5)["start"]


def all_bodies(stream):
    found = []
    while (response := stream.read(seq_num=len(found))).status != 416:
        found += [record["body"] for record in response.json()["records"]]
    return found


@pytest.mark.ci
def test_a_stub_with_a_retry_policy_stores_each_batch_once_while_its_leader_freezes_and_dies(tmp_path, driver):
    with small_cluster(tmp_path, driver) as (cluster, basin), retrying_stub(cluster.nodes[0]) as stub:
        gateway, frozen, killed = cluster.nodes
        start = append_first(basin.create_stream(name="orders"))
        cluster.move_leader(f"{BASIN}/orders", frozen)
        for node in cluster.nodes:
            check_memory(node, "orders", start)
        stopped, positions = threading.Event(), {}

        def write(writer):
            for count in itertools.takewhile(lambda _: not stopped.is_set(), itertools.count()):
                key = f"{writer}-{count}"
                ack = stub.AppendOnce(stream="orders", records=[{"body": key.encode()}], idempotency_key=key, epoch=5)
                positions[key] = ack.start.seq_num

        def await_progress():
            goal = len(positions) + 30
            wait_until(lambda: len(positions) > goal or any(each.done() for each in writers), "appends succeed", 90)

        with concurrent.futures.ThreadPoolExecutor(3) as pool:
            writers = [pool.submit(write, writer) for writer in range(3)]
            try:
                await_progress()
                with frozen.frozen():
                    await_progress()
                cluster.wait()
                cluster.move_leader(f"{BASIN}/orders", killed)
                killed.kill_running()
                await_progress()
            finally:
                stopped.set()
        assert [writer.result() for writer in writers] == [None] * 3
        assert all_bodies(through(gateway, "orders")) == ["first", *sorted(positions, key=positions.get)]
        check_memory(frozen, "orders", start)


@pytest.mark.full
def test_a_session_with_repeats_stores_no_batch_twice_while_its_leader_moves(tmp_path, driver):
    with small_cluster(tmp_path, driver) as (cluster, basin), plain(cluster.nodes[0].target) as channel:
        api, stream, stopped = ReflectionClient(channel), basin.create_stream(name="mixed"), threading.Event()
        append_first(stream)
        numbers = itertools.count()

        def requests():
            names = {"basin": BASIN, "stream": "mixed", "epoch": 5}
            for _ in range(50):
                yield api.types.AppendRequest(**names, records=[{"body": b"first"}], idempotency_key="first")
                yield api.types.AppendRequest(**names, records=[{"body": b"%d" % next(numbers)}])

        def write():
            while not stopped.is_set():
                try:
                    list(api.AppendSession(requests()))
                except grpc.RpcError as error:
                    assert detail(error, api).retryable, error

        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            try:
                for node in cluster.nodes * 4:
                    cluster.move_leader(f"{BASIN}/mixed", node)
            finally:
                stopped.set()
        writer.result()
        bodies = all_bodies(stream)
        assert len(bodies) == len(set(bodies)) > 50


@pytest.mark.full
def test_keys_and_epochs_move_with_a_replica(tmp_path, driver):
    with small_cluster(tmp_path, driver) as (cluster, basin):
        start = append_first(basin.create_stream(name="moved"))
        new = cluster.add_node_without_replicas()
        check_memory(new, "moved", start)
        group = cluster.group_of(f"{BASIN}/moved")
        cluster.manage("move-replica", group, cluster.nodes[1].peer, new.peer)
        wait_until(lambda: group not in cluster.data_groups()[cluster.nodes[1]], "the replica has moved", 120, 0.3)
        cluster.move_leader(f"{BASIN}/moved", new)
        check_memory(new, "moved", start)
        assert new.metric("millrace_shard_idempotency_keys{") == 1


@pytest.mark.full
def test_keys_and_epochs_of_the_storage_classes_survive_the_loss_of_any_node(tmp_path, driver):
    buckets = ["--tier", f"file:{tmp_path}/bucket", "--tier-express", f"file:{tmp_path}/zone"]
    with small_cluster(tmp_path, driver, *buckets) as (cluster, basin):
        classes = ("native", "standard", "express")
        starts = {name: append_first(basin.create_stream({"storage_class": name}, name)) for name in classes}
        for lost in cluster.nodes:
            lost.kill_running()
            for node, name in itertools.product(set(cluster.nodes) - {lost}, classes):
                check_memory(node, name, starts[name])
            lost.spawn()
            cluster.wait()


@pytest.mark.full
def test_keys_and_epochs_are_refused_until_the_upgrade_is_finalized(tmp_path, driver):
    with new_cluster(tmp_path, driver, EARLIER, EARLIER, EARLIER) as cluster:
        for node in cluster.nodes:
            restart(cluster, node, THIS)
        first, *_, last = cluster.nodes
        stream = RetryingBasin.create(first.target, BASIN).create_stream(name="early")
        with plain(first.target) as channel:
            api = ReflectionClient(channel)
            request = {"basin": BASIN, "stream": "early", "records": [{"body": b"a"}]}
            located = api.Locate(basin=BASIN, stream="early")
            with_writer = request | {"stream_id": located.stream_id, "writer": {"id": 1}}
            messages = [stream.send("POST", "/epoch/clear", {"epoch": 5}).json()["message"]]
            for fields in ({"idempotency_key": "k"}, {"epoch": 5}):
                messages.append(stream.append("a", **fields).json()["message"])
                with pytest.raises(grpc.RpcError) as caught:
                    api.Append(**with_writer, **fields)
                messages.append(caught.value.details())
            for field in (proto_bytes_field(20, b"k"), number(21, 5)):
                with Session.append(stream) as session:
                    session.send_frame(append_input([b"without the fields"]))
                    session.send_frame(append_input([b"a"]) + field)
                    assert session.read_head() == 200 and session.read_ack()
                    messages.append(session.read_terminal()[1]["message"])
            assert all("needs feature level 5" in text and "cluster finalize" in text for text in messages), messages
            assert (api.Ping().feature_level, reported_level(last), stream.tail()["seq_num"]) == (4, "4", 2)

            assert finalize(first, "--yes").returncode == 0
            assert (api.Ping().feature_level, reported_level(last)) == (5, "5")
        start = wait_until(lambda: stream.append("first", idempotency_key="first", epoch=5).json().get("start"))
        check_memory(last, "early", start)


def reported_level(node):
    return raw_http.request(node.target, "GET", "/health").headers["millrace-feature-level"]
