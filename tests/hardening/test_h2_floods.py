"""HTTP/2 frame floods close the offending connection and do not stop others. Normal traffic is not a flood."""

import threading
import time

import pytest

from harness.protocols import raw_h2, raw_http
from harness.protocols.raw_h2 import (
    CONTINUATION,
    DATA,
    END_STREAM,
    GOAWAY,
    HEADERS,
    INITIAL_WINDOW_SIZE,
    PING,
    PRIORITY,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    frame,
    request_head,
    setting,
)
from harness.servers.millrace_process import wait_until
from harness.suite.markers import full_except_first
from probe import Probe

MIB = 1 << 20
FOLLOW = "/v1/streams/{}/records?tail_offset=0&wait=60"


def alternating_window_sizes():
    return b"".join(frame(SETTINGS, 0, 0, setting(INITIAL_WINDOW_SIZE, 65535 + turn % 2)) for turn in range(1000))


FLOODS = {
    "pings": frame(PING, 0, 0, b"flooding") * 1000,
    "ping acks": frame(PING, 1, 0, b"flooding") * 1000,
    "settings": alternating_window_sizes(),
    "priorities": frame(PRIORITY, 0, 1, bytes([0, 0, 0, 0, 16])) * 1000,
    "window updates": frame(WINDOW_UPDATE, 0, 0, (1).to_bytes(4, "big")) * 1000,
    "unknown kinds": frame(99, 0, 0, b"") * 1000,
}


def follow(connection, stream, count):
    """Opens requests that wait at the tail."""
    path = FOLLOW.format(raw_http.segment(stream.name))
    return [connection.open("GET", path, {"s2-basin": stream.basin.name}) for _ in range(count)]


class Flood(threading.Thread):
    """Sends the same bytes until the server closes the connection, then reconnects."""

    def __init__(self, stream, flood, streams_count, stop):
        super().__init__(daemon=True)
        self.stream, self.flood, self.streams_count, self.stop = stream, flood, streams_count, stop
        self.disconnects_count = 0
        self.sent_bytes = 0

    def run(self):
        while not self.stop.is_set():
            with raw_h2.Connection(self.stream.target, timeout=60) as connection:
                try:
                    follow(connection, self.stream, self.streams_count)
                    threading.Thread(target=connection.frames_until_end, args=(60,), daemon=True).start()
                    while not self.stop.is_set():
                        connection.send(self.flood)
                        self.sent_bytes += len(self.flood)
                except OSError:
                    self.disconnects_count += 1
                connection.socket.close()


@pytest.mark.parametrize("kind", full_except_first(FLOODS))
def test_control_frame_flood_closes_only_its_own_connection(serve, kind):
    server = serve("--workers=1")
    stream = raw_http.Account(server.target).create_basin().create_stream()
    stop = threading.Event()
    floods = [Flood(stream, FLOODS[kind], 250, stop) for _ in range(4)]
    # The floods' reads use up their basin's share of memory, even after their connections have been closed.
    with Probe(raw_http.Account(server.target).create_basin().create_stream()) as probe:
        for flood in floods:
            flood.start()
        try:
            wait_until(lambda: all(flood.disconnects_count for flood in floods), "every flood is disconnected", 120)
            probe.wait_for_service()
        finally:
            stop.set()
    for flood in floods:
        flood.join(20)
    probe.check()
    wait_until(lambda: server.metric("millrace_connections_flooding_total") >= 4, "the floods are counted")
    lines = server.log_path.read_bytes().count(b"floods")
    assert 1 <= lines < sum(flood.disconnects_count for flood in floods), "floods should share a log line"


def test_a_client_cannot_flood_the_log(serve):
    """The HTTP/2 library logs a warning for each acknowledgement of a PING that the server did not send."""
    server = serve()
    with raw_h2.Connection(server.target) as connection:
        connection.send(FLOODS["ping acks"])
        wait_until(lambda: server.metric("millrace_log_lines_dropped_total") == 900, "the excess lines are dropped")
    wait_until(lambda: "a message repeats too often" in server.log_end(), "the server logs the limit")
    assert server.log_path.read_text().count("PING ack") == 100


@pytest.mark.full
def test_flood_of_cancelled_requests_closes_its_connection(serve):
    server = serve()
    stream = raw_http.Account(server.target).create_basin().create_stream()
    path = FOLLOW.format(raw_http.segment(stream.name))
    block = request_head("GET", path, {"s2-basin": stream.basin.name})
    with Probe(stream) as probe, raw_h2.Connection(server.target) as connection:
        stream_id, deadline = 1, time.monotonic() + 120
        with pytest.raises(OSError):
            while time.monotonic() < deadline:
                pairs = []
                for _ in range(200):
                    pairs.append(
                        frame(HEADERS, 5, stream_id, block) + frame(RST_STREAM, 0, stream_id, (8).to_bytes(4, "big"))
                    )
                    stream_id += 2
                connection.send(b"".join(pairs))
    assert stream_id < 2 * 60_000, "the connection was closed too late"
    probe.check()


@pytest.mark.parametrize("count", [20, 21, 120, 500])
def test_burst_of_cancelled_requests_does_not_affect_other_streams(serve, count):
    """Browsers do this when the user leaves a page. The append session on the same connection must continue."""
    server = serve()
    stream = raw_http.Account(server.target).create_basin().create_stream()
    headers = {"s2-basin": stream.basin.name}
    with raw_h2.Connection(server.target) as connection:
        session = connection.open(
            "POST", f"/v1{stream.path}/records", {**headers, "content-type": "s2s/proto"}, ends=False
        )
        block = request_head("GET", f"/v1{stream.path}/records?seq_num=0", {**headers, "accept": "text/event-stream"})
        ids = range(connection.next_id, connection.next_id + 2 * count, 2)
        opened = b"".join(frame(HEADERS, 5, stream_id, block) for stream_id in ids)
        cancelled = b"".join(frame(RST_STREAM, 0, stream_id, (8).to_bytes(4, "big")) for stream_id in ids)
        connection.send(opened + cancelled)
        connection.send(frame(DATA, 0, session, raw_http.frame(raw_http.append_input([b"still here"]))))
        deadline = time.monotonic() + 10
        while time.monotonic() < deadline:
            kind, flags, stream_id, payload = connection.read_frame()
            assert kind != GOAWAY, payload
            if kind == SETTINGS and not flags & 1:
                connection.send(frame(SETTINGS, 1, 0))
            if kind == DATA and stream_id == session:
                break
    assert stream.tail()["seq_num"] == 1


def test_legitimate_traffic_is_not_treated_as_a_flood(serve):
    """Simulates an eager keepalive, repeated page navigation, and a reader that sends many window updates."""
    server = serve()
    stream = raw_http.Account(server.target).create_basin().create_stream()
    for _ in range(4):
        assert stream.append("z" * 900_000).status == 200
    headers = {"s2-basin": stream.basin.name}
    with raw_h2.Connection(server.target, timeout=20) as connection:
        connection.send(frame(PING, 0, 0, b"at once!") * 2000)
        for turn in range(300):
            connection.send(frame(SETTINGS, 0, 0, setting(INITIAL_WINDOW_SIZE, 65535 + turn)))
        for _ in range(10):
            for stream_id in [connection.open("GET", f"/v1{stream.path}/records/tail", headers) for _ in range(100)]:
                connection.send(frame(RST_STREAM, 0, stream_id, (8).to_bytes(4, "big")))
            time.sleep(0.02)
        reader = connection.open("GET", f"/v1{stream.path}/records?seq_num=0", {**headers, "content-type": "s2s/proto"})
        received_bytes = 0
        while received_bytes < 3_600_000:
            kind, flags, stream_id, payload = connection.read_frame()
            assert kind != GOAWAY, payload
            if kind == SETTINGS and not flags & 1:
                connection.send(frame(SETTINGS, 1, 0))
            if kind == DATA and payload:
                received_bytes += len(payload) if stream_id == reader else 0
                for at in range(0, len(payload), 4096):
                    part = min(4096, len(payload) - at).to_bytes(4, "big")
                    connection.send(frame(WINDOW_UPDATE, 0, 0, part) + frame(WINDOW_UPDATE, 0, reader, part))
    assert server.metric("millrace_connections_flooding_total") == 0


def test_endless_continuation_frames_are_bounded(serve):
    """Endless small CONTINUATION frames close the connection, and its memory is released."""
    server = serve()
    stream = raw_http.Account(server.target).create_basin().create_stream()
    before = server.resident_bytes()
    with raw_h2.Connection(server.target) as connection:
        connection.send(frame(HEADERS, END_STREAM, 1, request_head("GET", "/health")))
        with pytest.raises(OSError):
            for _ in range(2000):
                connection.send(frame(CONTINUATION, 0, 1, raw_h2.literal(b"x", b"y" * 100)) * 10)
                time.sleep(0.001)
    assert server.resident_bytes() - before < 16 * MIB
    assert stream.append("after it").status == 200
