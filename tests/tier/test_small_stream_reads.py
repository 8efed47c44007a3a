"""Single reads of a stream that has one record in each of several chunks."""

import os
import threading
import time

import pytest

from harness.protocols import raw_grpc, raw_http
from harness.protocols.raw_grpc import field
from harness.servers.millrace_process import Millrace, wait_until
from harness.services.fake_s3 import Bucket
from test_bucket_faults import TIERED, fill, no_fault

pytestmark = pytest.mark.full

# Eight chunks would be merged.
BODIES = [f"message {number}" for number in range(6)]


class Scattered:
    """The stream, and its chunks in order. A restart has emptied the caches."""

    def __init__(self, server, endpoint):
        self.server, self.endpoint, self.chunks = server, endpoint, []
        basin = raw_http.Account(server.target).create_basin({"create_stream_on_append": True})
        for body in BODIES:
            self.add_chunk(basin, body)

        def is_evicted():
            fill(basin.stream("filler"), 16)
            return not basin.stream("room").send("GET", "/description").json()["on_disk"]

        wait_until(is_evicted, "the records have left the disk", 240)
        assert server.terminate() == 0
        self.stream = raw_http.Basin(server.start().target, basin.name).stream("room")

    def add_chunk(self, basin, body):
        assert basin.stream("room").append(body).status == 200
        # The neighbour keeps the record out of the end of the chunk, which garbage collection reads.
        assert basin.stream("neighbour").append(os.urandom(400_000).hex()).status == 200
        objects = self.endpoint.bucket.objects
        self.chunks.append(
            wait_until(lambda: next((key for key in self.all_chunks() if body.encode() in objects[key][0]), None), body)
        )

    def all_chunks(self):
        return self.endpoint.bucket.keys(".chunk")

    def on_get(self, chunks, action):
        self.endpoint.intercept = lambda request: (
            request.operation == "GET" and request.key in chunks and action(request)
        )

    def read(self):
        response = self.stream.read(tail_offset=len(BODIES), count=len(BODIES))
        assert response.status == 200, response
        content = response.json()
        bodies = [record["body"] for record in content["records"]]
        return bodies, content.get("tail", {}).get("seq_num"), response.headers.get("millrace-incomplete")


@pytest.fixture
def scattered(tmp_path, driver):
    server = Millrace(tmp_path / "data", driver, [*TIERED, "--raft-groups", "1", "--tier-compression", "none"])
    with Bucket().endpoint() as endpoint:
        server.environment = endpoint.environment
        with server:
            yield Scattered(server, endpoint)


def test_a_single_read_fetches_its_chunks_concurrently_and_outlasts_a_slow_bucket(scattered):
    requested, has_all = set(), threading.Event()

    def wait_for_the_others(request):
        requested.add(request.key)
        if len(requested) == len(BODIES):
            has_all.set()
        has_all.wait(8)
        time.sleep(0.4)

    scattered.on_get(scattered.chunks, wait_for_the_others)
    assert scattered.read() == (BODIES, None, None)


def test_a_read_that_a_failure_or_the_time_limit_shortens_is_marked(scattered):
    is_released = threading.Event()
    scattered.on_get(scattered.chunks[2:3], lambda request: request.fail(404, "NoSuchKey"))
    assert scattered.read() == (BODIES[:2], len(BODIES), "true")
    request = field(1, scattered.stream.basin.name) + field(2, "room") + field(4, 0)
    response = raw_grpc.call(scattered.server.target, "/millrace.v1.RecordService/Read", raw_grpc.framed(request))
    assert (response.status, response.head["millrace-incomplete"]) == (0, "true")
    assert scattered.stream.read(seq_num=2).status == 500
    assert os.path.basename(scattered.chunks[2]) in scattered.server.log_path.read_text()

    scattered.on_get(scattered.chunks[2:3], lambda _: is_released.wait() and False)
    try:
        assert scattered.read() == (BODIES[:2], len(BODIES), "true")
    finally:
        is_released.set()
    scattered.endpoint.intercept = no_fault
    assert scattered.read() == (BODIES, None, None)
