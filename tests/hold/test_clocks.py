"""Timeouts for stalled clients. Each kind of stall has its own timeout, which other traffic does not reset."""

import os
import socket
import threading
import time

import pytest

import h2_by_hand
import raw_http
from h2_by_hand import CONTINUATION, HEADERS, PING, SETTINGS, WINDOW_UPDATE
from h2_by_hand import INITIAL_WINDOW_SIZE, frame, request_head, setting
from probe import Probe

HEAD_SECONDS = 10
TAKE_SECONDS = 60
# One timer tick to detect the timeout, one to close the connection, and an allowance for a slow machine.
GRACE_SECONDS = 5
IS_LONG = float(os.environ.get("HOLD_SECONDS", "0")) >= 60


def silent(_):
    return b""


def a_settings_frame_without_end(_):
    return h2_by_hand.PREFACE + b"\x00\x40\x00\x04\x00\x00\x00\x00\x00"


def pings_for_ever(second):
    return frame(PING, 0, 0, b"a second") if second else h2_by_hand.PREFACE + frame(SETTINGS, 0, 0)


def settings_for_ever(second):
    return frame(SETTINGS, 0, 0) if second else h2_by_hand.PREFACE + frame(SETTINGS, 0, 0)


def a_head_in_drops(second):
    if second == 0:
        head = frame(HEADERS, 1, 1, request_head("GET", "/health"))
        return h2_by_hand.PREFACE + frame(SETTINGS, 0, 0) + head
    return frame(CONTINUATION, 0, 1, b"") if second < 4 else b""


def half_a_request_line(second):
    return b"GET /health HT" if second == 0 else b""


def a_request_line_in_drops(second):
    return b"GET /"[second : second + 1]


def a_preface_in_drops(second):
    return h2_by_hand.PREFACE[second : second + 1]


def a_head_that_does_not_end_beside_a_session(stream):
    """A session may stay idle forever, but incomplete headers on the same connection must time out."""
    session = frame(HEADERS, 5, 1, request_head("GET", f"/v1{stream.path}/records?seq_num=0", {"s2-basin": stream.basin.name, "content-type": "s2s/proto"}))
    head = frame(HEADERS, 0, 3, request_head("GET", "/health"))

    def says(second):
        return {0: h2_by_hand.PREFACE + frame(SETTINGS, 0, 0) + session, 1: head}.get(second, b"")

    return says


WITHOUT_A_REQUEST = [
    silent, a_settings_frame_without_end, pings_for_ever, settings_for_ever, a_head_in_drops, half_a_request_line,
    a_request_line_in_drops, a_preface_in_drops,
]


class Held(threading.Thread):
    """Sends `script(second)` every second, and measures how long the server keeps the connection open."""

    def __init__(self, target, says, seconds_max):
        super().__init__(daemon=True)
        self.target, self.says, self.seconds_max = target, says, seconds_max
        self.seconds = None

    def run(self):
        begun = time.monotonic()
        with socket.create_connection(raw_http.host_and_port(self.target)) as connection:
            connection.settimeout(0.05)
            second = -1
            while time.monotonic() - begun < self.seconds_max:
                try:
                    if int(time.monotonic() - begun) > second:
                        second += 1
                        connection.sendall(self.says(second))
                    if not connection.recv(65536):
                        break
                except TimeoutError:
                    continue
                except OSError:
                    break
        self.seconds = time.monotonic() - begun


def test_whoever_sends_no_whole_head_is_cut_after_ten_seconds(serve):
    server = serve()
    stream = raw_http.Account(server.target).create_basin().create_stream()
    stream.append("first")
    scripts = [*WITHOUT_A_REQUEST, a_head_that_does_not_end_beside_a_session(stream)]
    held = [Held(server.target, says, 2 * HEAD_SECONDS) for says in scripts]
    with Probe(stream) as probe, h2_by_hand.Connection(server.target) as between_requests:
        assert between_requests.get("/health") == 200
        for connection in held:
            connection.start()
        for connection in held:
            connection.join(3 * HEAD_SECONDS)
        seconds = {connection.says.__name__: connection.seconds for connection in held}
        assert all(HEAD_SECONDS - 1 < s < HEAD_SECONDS + GRACE_SECONDS for s in seconds.values()), seconds
        assert between_requests.ping(), "a connection that has completed a request may stay idle"
    probe.check(p99_ms_max=500)


@pytest.mark.skipif(not IS_LONG, reason="takes a minute: HOLD_SECONDS=60")
def test_answers_that_nobody_takes_are_cut_whatever_else_is_asked(serve):
    """Blocks 100 responses with a zero window, and requests `/health` on the same connection every two seconds."""
    server = serve()
    stream = raw_http.Account(server.target).create_basin().create_stream()
    assert stream.append("z" * 100_000).status == 200
    with Probe(stream) as probe:
        with h2_by_hand.Connection(server.target, settings=setting(INITIAL_WINDOW_SIZE, 0)) as connection:
            for _ in range(100):
                connection.open("GET", f"/v1{stream.path}/records?seq_num=0&count=1", {"s2-basin": stream.basin.name})
            begun, is_over = time.monotonic(), False
            while not is_over and time.monotonic() - begun < TAKE_SECONDS + 2 * GRACE_SECONDS:
                try:
                    asked = connection.open("GET", "/health")
                    connection.send(frame(WINDOW_UPDATE, 0, asked, (100).to_bytes(4, "big")))
                except OSError:
                    is_over = True
                is_over = connection.frames_until_end(2)[1] or is_over
            assert is_over and time.monotonic() - begun > TAKE_SECONDS - 1
    probe.check(p99_ms_max=500)
    assert server.metric("millrace_requests_open") <= 1
