"""Received data that no handler has consumed counts against the worker's memory budget and stays within it."""

import contextlib
import threading
import time

import pytest

from harness.protocols import raw_h2, raw_http
from harness.protocols.raw_h2 import DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, WINDOW_UPDATE, frame
from harness.servers.millrace_process import wait_until
from probe import Probe

MIB = 1 << 20
WORKER_BYTES = 64 * MIB
WITH_TOKENS = ["--root-token", "mr_" + "a" * 40]
WHOLE_REQUEST = END_HEADERS | END_STREAM


def headers_without_bodies(stream, connections):
    """Sends 56 KB of headers without a token or a body.

    The server stops reading a connection that exceeds its share.
    """
    headers = {
        "s2-basin": stream.basin.name,
        "content-type": "application/json",
        **{f"x-{n}": "y" * 7000 for n in range(8)},
    }
    for _ in range(8):
        connection = raw_h2.Connection(stream.target, timeout=0.5)
        connections.append(connection.socket)
        with contextlib.suppress(OSError):
            for _ in range(400):
                connection.open("POST", f"/v1{stream.path}/records", headers, ends=False)


def incomplete_http1_headers(stream, connections):
    for _ in range(600):
        conversation = raw_http.Conversation(stream.target)
        connections.append(conversation.socket)
        conversation.socket.sendall(b"GET /health HTTP/1.1\r\nx: " + b"y" * 60_000)


def unread_windows(stream, connections):
    """Opens rate-limited sessions. The second batch waits, and later ones stay in the flow-control window."""
    batch = raw_http.frame(raw_http.append_input([b"k" * 15_000]))
    for _ in range(6):
        connection = raw_h2.Connection(stream.target)
        connections.append(connection.socket)
        while connection.read_frame()[0] != WINDOW_UPDATE:
            pass  # Wait until the server has announced its window.
        for _ in range(40):
            session = connection.open(
                "POST",
                f"/v1{stream.path}/records",
                {"s2-basin": stream.basin.name, "content-type": "s2s/proto"},
                ends=False,
            )
            connection.send(frame(DATA, 0, session, batch) * 4)


def one_byte_frames(stream, connections):
    """Sends one-byte DATA frames, whose overhead exceeds their payload."""
    for _ in range(8):
        connection = raw_h2.Connection(stream.target)
        connections.append(connection.socket)
        for _ in range(20):
            session = connection.open(
                "POST",
                f"/v1{stream.path}/records",
                {"s2-basin": stream.basin.name, "content-type": "s2s/proto"},
                ends=False,
            )
            whole = raw_http.frame(raw_http.append_input([b"k" * 100]))
            connection.send(frame(DATA, 0, session, whole) * 3)
            connection.send(frame(DATA, 0, session, b"\0") * 15_000)


def incomplete_frames(stream, connections):
    """Withholds the last byte of large frames: of an unknown type, of headers, and of data for a closed stream."""
    for kind, flags, stream_id in [(0x77, 0, 0), (HEADERS, END_HEADERS, 3), (DATA, 0, 1)] * 200:
        connection = raw_h2.Connection(stream.target)
        connections.append(connection.socket)
        with contextlib.suppress(OSError, EOFError):
            connection.get("/health")
            connection.send(frame(kind, flags, stream_id, bytes(MIB))[:-1])


def indexed_headers(stream, connections):
    """Adds entries to the HPACK table, each of which keeps the buffer of its whole frame."""
    indexed_authority = b"\x41\x09localhost"
    head = b"\x82\x86" + raw_h2.literal(b":path", b"/health") + indexed_authority
    head += raw_h2.literal(b"filler", b"y" * 500_000)
    for _ in range(10):
        connection = raw_h2.Connection(stream.target, timeout=0.5)
        connections.append(connection.socket)
        with contextlib.suppress(OSError):
            for stream_id in range(1, 160, 2):
                connection.send(frame(HEADERS, WHOLE_REQUEST, stream_id, head))


class MemorySampler(threading.Thread):
    """Samples the server's peak resident memory and peak memory budget usage."""

    def __init__(self, server):
        super().__init__(daemon=True)
        self.server, self.peak, self.held, self.stopped = server, 0, 0, threading.Event()

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stopped.set()
        self.join()

    def run(self):
        while not self.stopped.wait(0.05):
            self.peak = max(self.peak, self.server.resident_bytes())
            with contextlib.suppress(OSError, AssertionError):
                self.held = max(self.held, held_bytes(self.server))


def held_bytes(server):
    """Sums all categories, because headers that were read immediately are accounted to their request."""
    return server.metric("millrace_worker_buffered_bytes")


@pytest.mark.parametrize(
    "attack",
    [
        headers_without_bodies,
        incomplete_http1_headers,
        unread_windows,
        one_byte_frames,
        incomplete_frames,
        indexed_headers,
    ],
)
def test_memory_stays_within_the_bound_and_others_are_served(serve, attack):
    server = serve("--workers=1", f"--worker-bytes-max={WORKER_BYTES}", "--stream-limits=appends-per-second=100")
    account = raw_http.Account(server.target)
    stream, probed = account.create_basin().create_stream(), account.create_basin().create_stream()
    before = server.resident_bytes()
    connections = []
    try:
        with Probe(probed) as probe, MemorySampler(server) as sampler:
            with contextlib.suppress(OSError):  # A disconnect also bounds the memory.
                attack(stream, connections)
            probe.wait_for_service()
    finally:
        for connection in connections:
            connection.close()
    grown = sampler.peak - before
    assert grown < 2 * WORKER_BYTES, f"{grown // MIB} MiB"
    floods = server.metric("millrace_connections_flooding_total")
    assert sampler.held > MIB or floods > 0, "the data must be accounted for, unless its sender was disconnected first"
    probe.check()
    # The server notices that a paused connection has closed only when the one-second pause ends.
    until = time.monotonic() + 5
    while (left := held_bytes(server)) >= 64 << 10 and time.monotonic() < until:
        time.sleep(0.1)
    assert left < 64 << 10, f"{left} bytes are still held after all clients disconnected"


def test_idle_http1_connections_do_not_keep_the_buffers_of_large_requests(serve):
    server = serve("--workers=1")
    stream = raw_http.Account(server.target).create_basin().create_stream()
    # The condition fails, so the server stores and caches nothing.
    body = raw_http.append_input([bytes(900_000)], match_seq_num=1)
    headers = {"s2-basin": stream.basin.name, "content-type": "application/protobuf", "content-length": len(body)}
    with contextlib.ExitStack() as connections:

        def append_on_new_connections(count):
            for _ in range(count):
                conversation = connections.enter_context(raw_http.Conversation(server.target))
                conversation.send_head("POST", f"/v1{stream.path}/records", headers)
                conversation.socket.sendall(body)
                assert conversation.read_head() == 412

        append_on_new_connections(50)
        before = server.resident_bytes()
        append_on_new_connections(400)
        kept_kib = (server.resident_bytes() - before) // 400 // 1024
    assert kept_kib < 96, "twice the estimate of the banner"


@pytest.mark.full
def test_a_health_checker_gets_a_goaway_but_an_authenticated_client_does_not(serve):
    server = serve("--workers=1")

    def receives_goaway(connection, path):
        stream_id = connection.open("GET", path)
        while (received := connection.read_frame())[0] != GOAWAY:
            if received[2] == stream_id:
                return False
        return True

    def poll():
        assert not receives_goaway(client, "/v1/basins")
        return receives_goaway(checker, "/health")

    with raw_h2.Connection(server.target) as client, raw_h2.Connection(server.target) as checker:
        wait_until(poll, "the checker gets a GOAWAY", 180, 0.2)
        assert not receives_goaway(client, "/v1/basins")


def test_a_large_append_with_a_wrong_token_gets_no_goaway(serve):
    """S2's Python SDK would drop the 401, or the response to its retry with a new token."""
    server = serve("--workers=1", *WITH_TOKENS)
    with raw_h2.Connection(server.target) as connection:
        stream_id = connection.open("POST", "/v1/streams/any/records", {"authorization": "Bearer wrong"}, ends=False)
        connection.send(frame(DATA, END_STREAM, stream_id, bytes(60_000)))
        kinds, is_closed = connection.frames_until_end(2)
    assert GOAWAY not in kinds and not is_closed


def test_a_body_that_follows_its_rejection_leaves_no_charge(serve):
    server = serve("--workers=1", *WITH_TOKENS)
    with raw_http.Conversation(server.target) as conversation:
        conversation.send_head("POST", "/v1/streams/any/records", {"content-length": 900_000})
        assert conversation.read_head() == 401
        conversation.socket.sendall(bytes(900_000))
        # A body that counted as a request head would stay charged until the timeout for heads closed the connection.
        time.sleep(1)
        wait_until(lambda: held_bytes(server) < 64 << 10, "the charge is released")
        assert server.metric("millrace_connections ") >= 2, "the client's connection, and that of this query"
