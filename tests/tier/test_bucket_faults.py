"""Buckets that come up late, respond slowly or not at all, or refuse some operations."""

import contextlib
import os
import re
import threading
import time

import pytest

from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import Millrace, wait_until
from harness.services.fake_s3 import Bucket

SMALL = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "160MiB"]
TIERED = [*SMALL, "--tier", Bucket.URL, "--tier-flush", "1s"]
MIB = 1 << 20


@pytest.fixture
def endpoint():
    with Bucket().endpoint() as endpoint:
        yield endpoint


@pytest.fixture
def server(tmp_path, driver, endpoint):
    """A server with a tier, not yet started."""
    server = Millrace(tmp_path / "data", driver, TIERED)
    server.environment = endpoint.environment
    yield server
    server.__exit__()


def no_such_bucket(request):
    return request.fail(404, "NoSuchBucket")


def no_fault(_):
    return False


def create_stream(server, storage_class="native"):
    return raw_http.Account(server.target).create_basin().create_stream({"storage_class": storage_class})


def reopen(stream, server):
    return raw_http.Basin(server.target, stream.basin.name).stream(stream.name)


def fill(stream, megabytes):
    headers = {"content-type": "application/protobuf"}
    body = raw_http.append_input([raw_http.Encoded(raw_http.append_record(os.urandom(1_000_000)))])
    for _ in range(megabytes):
        wait_until(lambda: stream.send("POST", "/records", headers=headers, body=body).status == 200, "an append")


def failures(server, operation):
    return server.metric(f'millrace_tier_failures_total{{operation="{operation}"}}')


def log_lines(server, pattern):
    return re.findall(f".*{pattern}.*", server.log_path.read_text())


def health(server):
    return raw_http.request(server.target, "GET", "/health").body.decode()


def test_late_bucket_without_conditional_writes_receives_no_data(server, endpoint):
    endpoint.intercept, endpoint.enforces_conditions = no_such_bucket, False
    stream = create_stream(server.start())
    endpoint.intercept = no_fault
    wait_until(lambda: "a bucket was rejected" in health(server), "the probe")
    assert log_lines(server, "bucket rejected.*ignores conditional PUT")
    before = failures(server, "put")
    assert stream.append("native streams keep working").status == 200
    wait_until(lambda: failures(server, "put") >= before + 3, "refused uploads")
    assert endpoint.bucket.keys() == []


def test_late_bucket_is_probed_and_its_recovery_is_logged(server, endpoint):
    endpoint.intercept = no_such_bucket
    assert create_stream(server.start()).append("x").status == 200
    wait_until(lambda: failures(server, "put") > 1, "failed uploads")
    endpoint.intercept = no_fault
    wait_until(lambda: endpoint.bucket.keys(".chunk"), "a chunk")
    first_get = next(key for operation, key in endpoint.requests if operation == "GET")
    assert "probe/" in first_get
    wait_until(lambda: log_lines(server, "bucket recovered.*s3://bucket/tier.*put.*failures"), "the log line")


def test_rejected_deletions_are_counted_and_logged_once(server, endpoint):
    endpoint.intercept = lambda request: request.operation == "DELETE" and request.fail(403, "AccessDenied")
    stream = create_stream(server.start())
    wait_until(lambda: stream.append("x").status == 200 and failures(server, "delete") > 2, "deletions", interval=0.3)
    assert 1 <= len(log_lines(server, "WARN.*bucket request failed.*delete.*")) < 3
    assert [failures(server, operation) for operation in ("put", "get", "list")] == [0, 0, 0]


def test_silent_bucket_does_not_keep_the_port_closed(server, endpoint):
    released = threading.Event()
    endpoint.intercept = lambda _: released.wait() and False
    # With this timeout, a start that waits for the request never completes.
    server.environment = {**endpoint.environment, "AWS_TIMEOUT": "1h"}
    try:
        assert create_stream(server.start()).append("x").status == 200
    finally:
        released.set()
    wait_until(lambda: endpoint.bucket.keys(".chunk"), "a chunk")


def test_express_bucket_of_another_tier_is_rejected(tmp_path, driver):
    def deployment(name):
        buckets = ["--tier", f"file:{tmp_path}/{name}-tier", "--tier-express", f"file:{tmp_path}/express"]
        return Millrace(tmp_path / name, driver, [*SMALL, *buckets])

    with deployment("first") as first:
        stream = create_stream(first, "express")
        assert stream.append("x").status == 200
        with deployment("second") as second:
            wait_until(lambda: log_lines(second, "belongs to another tier"), "the rejection")
        assert stream.append("y").status == 200


@pytest.mark.full
def test_late_express_bucket_without_conditional_writes_receives_no_data(tmp_path, driver, endpoint):
    endpoint.intercept, endpoint.enforces_conditions = no_such_bucket, False
    zones = f"file:{tmp_path}/a,file:{tmp_path}/b,{Bucket.URL}"
    server = Millrace(tmp_path / "data", driver, [*SMALL, "--tier", f"file:{tmp_path}/tier", "--tier-express", zones])
    server.environment = endpoint.environment
    with server:
        endpoint.intercept = no_fault
        wait_until(lambda: "a bucket was rejected" in health(server), "the probe")
        assert create_stream(server, "express").append("two zones suffice").status == 200
        assert endpoint.bucket.keys() == []


@pytest.mark.full
def test_late_buckets_are_compared_before_a_cluster_uses_them(tmp_path, driver):
    shared, other = Bucket(), Bucket()
    cluster = Cluster(tmp_path, driver, TIERED)
    with contextlib.ExitStack() as stack:
        endpoints = [stack.enter_context(bucket.endpoint()) for bucket in (shared, shared, other)]
        for node, endpoint in zip(cluster.nodes, endpoints):
            node.environment = endpoint.environment
            # A new cluster needs to see that the bucket has no owner. The probes fail until later.
            endpoint.intercept = lambda request: "/owner" not in request.key and no_such_bucket(request)
        stack.enter_context(cluster)
        endpoints[0].intercept = endpoints[1].intercept = no_fault
        wait_until(lambda: shared.keys("catalog/"), "the majority to use its bucket")
        endpoints[2].intercept = no_fault
        wait_until(lambda: "use different tier buckets" in health(cluster.nodes[2]), "the comparison")
        time.sleep(3)
        assert {key.partition(".copy/")[0] for key in other.keys("tier/")} == {"tier/place"}


@pytest.mark.full
def test_upload_that_makes_progress_outlasts_the_timeout(server, endpoint):
    # The upload takes 48 s, which also exceeds the timeout plus the allowance for socket buffers.
    server.environment = {**endpoint.environment, "AWS_TIMEOUT": "5s"}
    server.arguments = [*SMALL, "--tier", Bucket.URL, "--tier-flush", "8s", "--tier-compression", "none"]
    stream = create_stream(server.start())
    endpoint.upload_bytes_per_second = 250_000
    fill(stream, 12)
    wait_until(lambda: server.metric("millrace_shard_tier_bytes_total") >= 12e6, "the upload", 150, interval=1)
    assert failures(server, "put") == 0


@pytest.mark.full
def test_download_that_makes_progress_outlasts_the_read_timeout(server, endpoint):
    def drip(request):
        if request.operation == "GET" and request.key.endswith(".chunk"):
            write = request.wfile.write

            def write_slowly(data):
                for offset in range(0, len(data), 1 << 14):
                    write(data[offset : offset + (1 << 14)])
                    time.sleep(0.25)

            request.wfile.write, request.close_connection = write_slowly, True

    stream = create_stream(server.start())
    fill(stream, 200)
    server.kill()
    endpoint.intercept = drip
    stream = reopen(stream, server.start())
    # One page of 1 MiB takes 16 s.
    response = stream.send("GET", "/records?seq_num=0&count=1", headers={"accept": "application/protobuf"}, timeout=120)
    assert response.status == 200
    assert wait_until(lambda: server.metric("millrace_shard_tier_reads_total"), "the read is counted") == 1


@pytest.mark.full
def test_trickle_of_appends_does_not_fill_a_cluster_during_an_outage(tmp_path, driver, endpoint):
    cluster = Cluster(tmp_path, driver, TIERED)
    for node in cluster.nodes:
        node.environment = endpoint.environment
    with cluster:
        stream = create_stream(cluster.nodes[0])
        wait_until(lambda: endpoint.bucket.keys("catalog/"), "the bucket to be in use")
        endpoint.intercept = no_such_bucket
        for _ in range(50):
            response = stream.append("hello")
            assert response.status == 200 or b"log is full" not in response.body
            time.sleep(0.5)
        for node in cluster.nodes:
            assert node.metric("millrace_shard_tier_pending_upload_bytes") <= 5 * 16 * MIB


@pytest.mark.full
@pytest.mark.exclusive
def test_small_read_fetches_few_chunks_of_another_stream(server, endpoint):
    server.arguments = [*TIERED, "--tier-chunk-bytes", "8MiB"]
    long = create_stream(server.start())
    # Enough streams that some share the long stream's group.
    short = [long.basin.create_stream() for _ in range(40)]
    for _ in range(3):
        assert all(stream.append("small").status == 200 for stream in short)
        fill(long, 20)
    # Lookups know the arrival time to a second, and a fast machine would fill most chunks within the same one.
    time.sleep(2)
    fill(long, 260)
    server.kill()
    server.start()
    # The reads must end before garbage collection, which opens every chunk 10 s after the start.
    endpoint.requests.clear()
    for stream in short:
        stream = reopen(stream, server)
        assert [stream.read(seq_num=seq_num, count=1).status for seq_num in range(3)] == [200] * 3
    fetched = {key for operation, key in endpoint.requests if operation == "GET"}
    large = {key for key in endpoint.bucket.keys(".chunk") if len(endpoint.bucket.objects[key][0]) > MIB}
    wait_until(lambda: server.metric("millrace_shard_tier_reads_total") >= len(short), "every read is counted")
    assert len(fetched & large) <= len(large) // 2
