"""A cancelled request counts towards its tenant's memory until the shard has finished it.
A congested shard refuses a cancelled append that still waits.

The disk stalls while a file exists, so no test depends on how long a request takes.
"""

import concurrent.futures
import time

import pytest

from harness.protocols import raw_grpc, raw_h2, raw_http
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_drives import SMALL, DriveServer
from harness.servers.millrace_process import faults_binary, wait_until

MIB = 1 << 20
GRPC = {"content-type": "application/grpc"}
CANCEL = (8).to_bytes(4, "big")
QUEUED = "millrace_shard_queued_appends_total"
WAITING = "millrace_shard_deferred_requests"
# More appends of a megabyte than the extents in flight can hold.
FLOOD_COUNT = 40


@pytest.fixture(scope="module")
def server(driver, tmp_path_factory):
    folder = tmp_path_factory.mktemp("cancellation")
    # With two drives, no write blocks the worker. Otherwise a small one could, such as the extent that follows a pause.
    server = DriveServer(folder / "data", driver, [*SMALL, "--worker-bytes-max", "128MiB"])
    server.drive("add")
    server.binary = faults_binary()
    rules = [f"{point}:stall:while={folder / point}" for point in ("read", "write")]
    server.environment["MILLRACE_FAULTS"] = ",".join([*rules, "watchdog:limit=600000"])
    with server:
        stream = raw_http.Account(server.target).create_basin(name="noisy-basin").create_stream(name="s")
        assert stream.append("x").status == 200
        # The record is no longer in the cache after a restart.
        server.terminate()
        yield server.start()


@pytest.fixture
def stall(server):
    """A function that stalls the reads or the writes until the end of the test. All memory must then be released."""
    yield lambda point: server.data.with_name(point).touch()
    for point in ("read", "write"):
        server.data.with_name(point).unlink(missing_ok=True)
    wait_until(lambda: not any(charged(server, it) for it in ("reads", "sessions", "appends")), "the work has ended")


def charged(server, category):
    return server.metric(f'millrace_worker_buffered_bytes{{category="{category}"')


def cancel(server, category, method, path, headers=(), body=None):
    """Sends a request, and cancels it once it holds memory of `category`."""
    before = charged(server, category)
    with raw_h2.Connection(server.target) as connection:
        stream_id = connection.open(method, path, {"s2-basin": "noisy-basin", **dict(headers)}, ends=body is None)
        if body is not None:
            connection.send(raw_h2.frame(raw_h2.DATA, raw_h2.END_STREAM, stream_id, body))
        wait_until(lambda: charged(server, category) > before, "the request has started")
        open_bytes = charged(server, "requests")
        connection.send(raw_h2.frame(raw_h2.RST_STREAM, 0, stream_id, CANCEL))
        wait_until(lambda: charged(server, "requests") < open_bytes, "the handler has ended")


def test_cancelled_reads_use_up_only_the_share_of_their_tenant(server, stall):
    quiet = raw_http.Account(server.target).create_basin().create_stream()
    assert quiet.append("recent").status == 200
    stall("read")
    # The share is 80 % of 16 MiB.
    for _ in range(13):
        cancel(server, "reads", "GET", "/v1/streams/s/records?seq_num=0")
    assert charged(server, "reads") == 13 * MIB
    assert raw_http.Basin(server.target, "noisy-basin").stream("s").read(seq_num=0).status == 429
    assert quiet.read(seq_num=0).status == 200


def test_a_cancelled_read_session_stays_charged(server, stall):
    stall("read")
    cancel(server, "sessions", "GET", "/v1/streams/s/records?seq_num=0", {"content-type": "s2s/proto"})
    assert charged(server, "sessions") == 4 * MIB


@pytest.mark.parametrize("method, category", [("Append", "bodies"), ("AppendSession", "appends")])
def test_a_cancelled_append_stays_charged(server, stall, method, category):
    stall("write")
    body = raw_grpc.framed(raw_grpc.append_request("noisy-basin", "s", b"x" * 10_000))
    cancel(server, category, "POST", f"/millrace.v1.RecordService/{method}", GRPC, body)
    assert charged(server, "appends") > 10_000


@pytest.mark.full
def test_a_forwarded_read_stays_charged_until_its_leader_is_gone(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, ["--shards", "1", "--segment-bytes", "16MiB", "--cache-bytes-max", "16MiB"])
    leader, entry, _ = cluster.nodes
    leader.binary = faults_binary()
    leader.environment["MILLRACE_FAULTS"] = f"read:stall:while={tmp_path / 'stall'}"
    with cluster:
        stream = RetryingBasin.create(entry.target, "noisy-basin").create_stream(name="s")
        # These records push the first one out of the cache.
        assert all(stream.append("x" * 1_000_000).status == 200 for _ in range(24))
        cluster.move_leader("noisy-basin/s", leader)
        (tmp_path / "stall").touch()
        cancel(entry, "reads", "GET", "/v1/streams/s/records?seq_num=0")
        assert charged(entry, "reads") == MIB
        leader.kill()
        wait_until(lambda: charged(entry, "reads") == 0, "the request has failed")


def test_a_congested_shard_drops_only_the_appends_that_nobody_waits_for(tmp_path, driver):
    server = DriveServer(tmp_path / "data", driver, SMALL)
    server.drive("add")
    server.binary = faults_binary()
    stall = tmp_path / "stall"
    server.environment["MILLRACE_FAULTS"] = f"write:stall:while={stall},watchdog:limit=600000"
    with server, concurrent.futures.ThreadPoolExecutor(FLOOD_COUNT) as pool:
        basin = raw_http.Account(server.target).create_basin(name="noisy-basin")
        stream = basin.create_stream(name="s")
        stall.touch()
        flood = [pool.submit(stream.append, "x" * 1_000_000) for _ in range(FLOOD_COUNT)]
        wait_until(lambda: charged(server, "bodies") > FLOOD_COUNT * 1_000_000, "the flood has arrived")

        def is_flood_queued():
            queued_before = server.metric(QUEUED)
            time.sleep(1)
            return server.metric(QUEUED) == queued_before > 0

        wait_until(is_flood_queued, "the flood waits for the window")

        def send(connection, text, headers=()):
            queued_before = server.metric(QUEUED)
            stream_id = connection.open("POST", "/millrace.v1.RecordService/Append", GRPC | dict(headers), ends=False)
            body = raw_grpc.framed(raw_grpc.append_request("noisy-basin", "s", text))
            connection.send(raw_h2.frame(raw_h2.DATA, raw_h2.END_STREAM, stream_id, body))
            wait_until(lambda: server.metric(QUEUED) > queued_before, "the append waits")
            return stream_id

        with raw_h2.Connection(server.target) as connection:
            send(connection, b"closed")
        with raw_h2.Connection(server.target) as connection:
            connection.send(raw_h2.frame(raw_h2.RST_STREAM, 0, send(connection, b"reset"), CANCEL))
            send(connection, b"expired", {"grpc-timeout": "1S"})
            time.sleep(1)
            stall.unlink()
            assert {response.result().status for response in flood} == {200}
            wait_until(lambda: server.metric("millrace_shard_shed_appends_total") == 2, "two appends are refused")
        wait_until(lambda: server.metric(WAITING) == 0, "nothing waits")
        assert stream.append("last").json()["start"]["seq_num"] == FLOOD_COUNT + 1
        bodies = [stream.read(seq_num=n, count=1).json()["records"][0]["body"] for n in range(FLOOD_COUNT + 1)]
        assert [body for body in bodies if len(body) < 100] == ["closed"]
