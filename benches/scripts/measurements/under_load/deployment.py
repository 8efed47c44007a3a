"""A new server or cluster for one measurement, and the records that an activity stores in it."""

import contextlib
import functools
import itertools
import os

from harness.kafka.kafka_servers import KafkaCluster, KafkaNode
from harness.protocols import raw_grpc, raw_http
from harness.servers.millrace_cluster import RetryingBasin
from harness.servers.millrace_process import wait_until
from measurements.common import MIB, new_folder, wait_until_leaders_are_spread

ROOT_TOKEN = "the-root-token-of-this-benchmark"
BASIN = "interference"
RECORD_BYTES = 1024
# `auto` selects the server's own default. The small cache makes reads go to the disk. The small segments let a short
# measurement include the work that a log does for each segment.
FLAGS = {
    "--workers": "auto",
    "--shards": "auto",
    "--raft-groups": "auto",
    "--segment-bytes": "32MiB",
    "--cache-bytes-max": "16MiB",
}
BATCHES_IN_FLIGHT = 4
# The statuses of an overloaded server, after which a client tries again.
REJECTED = (429, 502, 503)


def authorization(token=ROOT_TOKEN):
    """Returns the header for a token. A server that requires none ignores it."""
    return {"authorization": f"Bearer {token}"}


def text(size_bytes):
    """Returns random text, which compresses to about half of its size."""
    return os.urandom(size_bytes // 2).hex().encode()


@functools.cache
def batches(records_count):
    """Returns some encoded appends of that many records."""
    return [raw_http.append_input([text(RECORD_BYTES) for _ in range(records_count)]) for _ in range(8)]


class Deployment:
    """One node or a cluster. `bucket` is a directory that stands in for object storage."""

    def __init__(self, nodes_count, settings):
        self.nodes_count = nodes_count
        self.settings = settings
        self.cleanup = contextlib.ExitStack()
        self.folder = self.new_folder(settings.dir)
        self.bucket = self.new_folder(settings.bucket_dir) / "bucket"

    def new_folder(self, parent):
        return self.cleanup.enter_context(new_folder(parent))

    def start(self, flags, requires_tokens):
        """Starts the nodes. `flags` replace those of `FLAGS`, and the user's flags replace both."""
        kept = {flag: value for flag, value in (FLAGS | flags).items() if flag not in self.settings.serve_options}
        arguments = [*itertools.chain(*kept.items()), *self.settings.serve_options]
        root_token = ROOT_TOKEN if requires_tokens else None
        if self.nodes_count == 1:
            self.servers = KafkaNode(self.folder, arguments=arguments, root_token=root_token)
        else:
            self.servers = KafkaCluster(self.folder, arguments=arguments, root_token=root_token, zones=0)
        if requires_tokens:
            self.servers.client_settings = {"sasl.username": "root", "sasl.password": ROOT_TOKEN}
        self.cleanup.enter_context(self.servers)
        self.basin(self.nodes[0]).create_basin(name=BASIN)
        if self.nodes_count > 1:
            wait_until_leaders_are_spread(*self.nodes)

    @property
    def nodes(self):
        return [self.servers] if self.nodes_count == 1 else self.servers.nodes

    def metric(self, name):
        """Returns the sum over all nodes."""
        return sum(node.metric(name) for node in self.nodes)

    def basin(self, node):
        basin = RetryingBasin(node.target, BASIN)
        basin.token = ROOT_TOKEN
        return basin

    def create_streams(self, prefix, count):
        """Returns new streams. Requests go to their leaders, as those of the official clients do."""
        names = [self.basin(self.nodes[0]).create_stream(name=f"{prefix}-{number}").name for number in range(count)]
        return [self.basin(self.leader(name)).stream(name) for name in names]

    def leader(self, stream_name):
        request = raw_grpc.framed(raw_grpc.field(1, BASIN) + raw_grpc.field(2, stream_name) + raw_grpc.field(3, 1))

        def locate():
            first = self.nodes[0]
            response = raw_grpc.call(first.target, "/millrace.v1.RecordService/Locate", request, authorization())
            if response.status != 0:
                return None
            (address,) = raw_http.message(response.body[5:]).get(3, [b""])
            return next((node for node in self.nodes if f"{node.host}:{node.port}" in address.decode()), first)

        return wait_until(locate, f"{stream_name} has a leader")

    def store(self, streams, size_bytes, appends=None):
        """Appends about that many bytes to the streams in turn. `appends` yields the encoded appends."""
        appends = appends or itertools.cycle(batches(MIB // 2 // RECORD_BYTES))
        with contextlib.ExitStack() as stack:
            sessions = [stack.enter_context(raw_http.Session.append(stream, authorization())) for stream in streams]
            for session in sessions:
                assert session.read_head() == 200, session.received_body()
            waiting = []
            while size_bytes > 0:
                for session, append in zip(sessions, appends):
                    session.send_frame(append)
                    size_bytes -= len(append)
                    waiting.append(session)
                    if len(waiting) > BATCHES_IN_FLIGHT:
                        waiting.pop(0).read_ack()
            for session in waiting:
                session.read_ack()

    def bucket_bytes(self):
        total = 0
        for path in self.bucket.rglob("*"):
            # Files are renamed when they are complete.
            with contextlib.suppress(FileNotFoundError):
                total += path.stat().st_size
        return total

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.cleanup.close()
