"""A single server, and a bucket that delays and records its requests."""

import collections
import contextlib
import itertools
import random
import time

from harness.protocols import raw_http
from harness.servers.millrace_process import wait_until
from harness.services.fake_s3 import Bucket
from measurements.common import MIB, cores, new_server

BASIN = "tier-costs"
LATENCY_SECONDS = 0.03
WAIT_SECONDS_MAX = 1800
IN_FLIGHT = 64

# `bytes` is the size of the bodies of the request and its response.
Transfer = collections.namedtuple("Transfer", "operation is_chunk bytes")


def text(size):
    """Returns a body that compresses to about half of its size."""
    return random.randbytes(size // 2).hex().encode()


def encode_append(name, bodies):
    body = raw_http.append_input(bodies)
    head = f"POST /v1/streams/{raw_http.segment(name)}/records HTTP/1.1\r\nhost: localhost\r\ns2-basin: {BASIN}\r\n"
    return f"{head}content-type: application/protobuf\r\ncontent-length: {len(body)}\r\n\r\n".encode() + body


def send_burst(pending):
    """Sends each request on its connection, and removes the acknowledged ones. Returns True if none is left."""
    for connection, request in pending:
        connection.socket.sendall(request)
    for connection, request in list(pending):
        status, body = connection.read_head(), connection.received_body()
        # The server rejects appends without effect while its uploads are behind.
        assert status in (200, 429, 502), body
        if status == 200:
            pending.remove((connection, request))
    return not pending


@contextlib.contextmanager
def new_deployment(settings, *flags, flush_seconds, log_mib=128, groups_count=None, environment=None):
    flags = [*cores(1), "--busy-poll", "off", "--log-bytes-max", f"{log_mib}MiB", *flags]
    flags += ["--tier", Bucket.URL, "--tier-flush", f"{flush_seconds}s"]
    flags += ["--raft-groups", groups_count or settings.groups]
    with Bucket().endpoint() as endpoint:
        endpoint.intercept = lambda _: time.sleep(LATENCY_SECONDS)
        environment = endpoint.environment | (environment or {})
        with new_server(settings.dir, *map(str, flags), environment=environment) as server:
            yield Deployment(server, endpoint)


class Deployment:
    """Has one basin, whose records never expire."""

    def __init__(self, server, endpoint):
        self.server, self.bucket = server, endpoint.bucket
        # The requests that the bucket has served. Clear the list to start a measurement.
        self.transfers = []
        endpoint.on_response = self._record
        config = {"create_stream_on_append": True, "default_stream_config": {"retention_policy": {"infinite": {}}}}
        raw_http.Account(server.target).create_basin(config, BASIN)

    @property
    def basin(self):
        """The port changes with each restart."""
        return raw_http.Basin(self.server.target, BASIN)

    def append(self, batches, in_flight=1):
        """Sends each pair of a stream's name and a list of bodies as one append, in bursts of `in_flight`."""
        requests = itertools.starmap(encode_append, batches)
        with contextlib.ExitStack() as stack:
            connections = [stack.enter_context(raw_http.Conversation(self.server.target)) for _ in range(in_flight)]
            while burst := list(itertools.islice(requests, in_flight)):
                pending = list(zip(connections, burst))
                wait_until(lambda: send_burst(pending), "the appends are acknowledged", WAIT_SECONDS_MAX)

    def append_concurrently(self, names, body_of):
        """Appends one record for each name. `body_of` returns its body."""
        self.append(((name, [body_of(name)]) for name in names), IN_FLIGHT)

    def is_on_disk(self, name):
        response = self.basin.stream(name).send("GET", "/description")
        assert response.status == 200, response
        return bool(response.json()["on_disk"])

    def evict(self):
        """Fills the log until all earlier records are only in the tier. The filler takes almost no space there."""
        self.append([("marker", [b"x"])])
        while self.is_on_disk("marker"):
            self.append(itertools.repeat(("filler", [bytes(MIB // 2)]), 8))
        self.wait_until_uploaded()

    def restart(self):
        """Empties the caches, and starts a measurement."""
        self.server.terminate()
        self.server.start()
        self.transfers.clear()

    def wait_until_uploaded(self):
        """Waits until the closed segments are in the tier."""
        self.wait_until_quiet()
        is_uploaded = lambda: self.server.metric("millrace_shard_tier_pending_upload_bytes") == 0
        wait_until(is_uploaded, "the segments are uploaded", WAIT_SECONDS_MAX, 0.5)

    def wait_until_quiet(self, seconds=2):
        """Waits until the bucket has served no request for some seconds."""

        def is_quiet():
            before = len(self.transfers)
            time.sleep(seconds)
            return len(self.transfers) == before

        wait_until(is_quiet, "the bucket is idle", WAIT_SECONDS_MAX)

    def sizes(self, operation, is_chunk=True):
        """Returns the bytes of each recorded request of one kind."""
        return [each.bytes for each in list(self.transfers) if (each.operation, each.is_chunk) == (operation, is_chunk)]

    def chunks(self):
        """Returns the content of each stored chunk by its key."""
        with self.bucket.lock:
            return {key: data for key, (data, _) in self.bucket.objects.items() if key.endswith(".chunk")}

    def stored_bytes(self):
        return sum(map(len, self.chunks().values()))

    def _record(self, request, body):
        sent_bytes = 0 if request.operation == "HEAD" else len(body)
        self.transfers.append(
            Transfer(request.operation, request.key.endswith(".chunk"), len(request.body) + sent_bytes)
        )
