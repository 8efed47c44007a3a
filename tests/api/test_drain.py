"""Tests graceful shutdown and restart under load, with clients that never retry.

Each request must have exactly one outcome that the client can identify: success, `server_draining`, or a refused
connection. Every acknowledged record is in the stream exactly once and in order, and no other record is. A reset, a
truncated response, or a session that ends without a reason is a violation.
"""

import json
import os
import signal
import socket
import subprocess
import threading
import time

import hpack
import pytest

from harness.protocols import raw_h2, raw_http
from harness.protocols.raw_http import Session, append_input
from harness.servers import millrace_process
from harness.servers.millrace_process import wait_until

pytestmark = pytest.mark.millrace_only

RECONNECT = 0x10
WINDOW_MAX = 8


class Rejected(Exception):
    """The request had no effect: the server returned `server_draining` or refused the connection."""


def raise_rejection(status, body):
    if status == 503 and json.loads(body)["code"] == "server_draining":
        raise Rejected
    raise AssertionError(f"expected success or server_draining, got: {status} {body!r}")


def try_connect(connect):
    """Returns the connection that `connect` opens. Raises `Rejected` if the connection is refused."""
    try:
        return connect()
    except ConnectionRefusedError:
        raise Rejected from None


# ---------------------------------------------------------------- appenders


class Appender(threading.Thread):
    """Appends to its own stream until it is stopped, and records the acknowledged bodies."""

    def __init__(self, stream):
        super().__init__(name=f"{type(self).__name__}-{stream.name}", daemon=True)
        self.stream, self.acked, self.rejections, self.attempts = stream, [], 0, 0
        self.stopped, self.violation = threading.Event(), None

    def run(self):
        try:
            while not self.stopped.is_set():
                try:
                    self.step()
                except Rejected:
                    self.rejections += 1
                    self.disconnect()
                    # Back off, so that a rejected client does not spin.
                    time.sleep(0.005)
            self.disconnect()
        except BaseException as error:  # Any exception is a violation.
            self.violation = f"{self.name} after {len(self.acked)} acks: {error!r}"

    def body(self):
        self.attempts += 1
        return f"{self.name}/{self.attempts}"

    def disconnect(self):
        """Closes the connection."""


class UnaryAppender(Appender):
    """Appends over HTTP/1.1, reusing one connection for as long as the server keeps it open."""

    connection = None

    def step(self):
        if self.connection is None:
            host, port = raw_http.host_and_port(self.stream.target)
            self.connection = raw_http.http.client.HTTPConnection(host, port, timeout=30)
            try_connect(self.connection.connect)
        body = self.body()
        path = "/v1" + self.stream.path + "/records"
        headers = {"s2-basin": self.stream.basin.name, "content-type": "application/json"}
        self.connection.auto_open = False
        self.connection.request("POST", path, json.dumps({"records": [{"body": body}]}), headers)
        response = self.connection.getresponse()
        text, closes = response.read(), response.will_close
        if response.status != 200:
            raise_rejection(response.status, text)
        self.acked.append(body)
        if closes:
            self.disconnect()

    def disconnect(self):
        if self.connection is not None:
            self.connection.close()
        self.connection = None


class H2Appender(Appender):
    """Appends with raw HTTP/2 frames. Disconnects after a GOAWAY, once it has received the outstanding response."""

    connection = None

    def step(self):
        if self.connection is None:
            self.connection = try_connect(lambda: raw_h2.Connection(self.stream.target, timeout=30))
            self.stream_id, self.received_goaway = 1, False
            self.encoder, self.decoder = hpack.Encoder(), hpack.Decoder()
        body = self.body()
        head = [
            (":method", "POST"),
            (":scheme", "http"),
            (":authority", "localhost"),
            (":path", "/v1" + self.stream.path + "/records"),
            ("s2-basin", self.stream.basin.name),
            ("content-type", "application/json"),
        ]
        frame = raw_h2.frame
        data = json.dumps({"records": [{"body": body}]}).encode()
        self.connection.send(
            frame(raw_h2.HEADERS, 0x4, self.stream_id, self.encoder.encode(head))
            + frame(raw_h2.DATA, 0x1, self.stream_id, data)
        )
        status, text = self.read_response()
        self.stream_id += 2
        if self.received_goaway:
            self.disconnect()
        if status != 200:
            raise_rejection(status, text)
        self.acked.append(body)

    def read_response(self):
        status, text = None, b""
        while True:
            kind, flags, for_stream, payload = self.connection.read_frame()
            if kind == raw_h2.SETTINGS and not flags & 1:
                self.connection.send(raw_h2.frame(raw_h2.SETTINGS, 1, 0))
            elif kind == raw_h2.PING and not flags & 1:
                self.connection.send(raw_h2.frame(raw_h2.PING, 1, 0, payload))
            elif kind == raw_h2.GOAWAY:
                self.received_goaway = True
                last, code = int.from_bytes(payload[:4], "big"), int.from_bytes(payload[4:8], "big")
                assert code == 0 and last >= self.stream_id, (
                    f"GOAWAY {code} at {last} before the response on {self.stream_id}"
                )
            elif kind == raw_h2.HEADERS:
                status = int(dict(self.decoder.decode(payload))[":status"])
            elif kind == raw_h2.DATA:
                text += payload
                update = len(payload).to_bytes(4, "big")
                if payload:
                    self.connection.send(raw_h2.frame(raw_h2.WINDOW_UPDATE, 0, 0, update))
            else:
                assert kind != raw_h2.RST_STREAM, "the request was reset"
            if for_stream == self.stream_id and kind in (raw_h2.HEADERS, raw_h2.DATA) and flags & 1:
                return status, text

    def disconnect(self):
        if self.connection is not None:
            self.connection.socket.close()
        self.connection = None


class SessionAppender(Appender):
    """Appends in a pipelined s2s session. Follows the advice to reconnect if `follows_advice` is set."""

    def __init__(self, stream, follows_advice):
        super().__init__(stream)
        self.follows_advice = follows_advice

    def step(self):
        with try_connect(lambda: Session.append(self.stream)) as session:
            if session.read_head() != 200:
                raise_rejection(session.status, session.received_body())
            waiting, advised, finished = [], False, False
            while True:
                while not finished and not advised and len(waiting) < WINDOW_MAX:
                    if self.stopped.is_set():
                        finished = True
                        break
                    body = self.body()
                    session.send_frame(append_input([body.encode()]))
                    waiting.append(body)
                if (finished or advised) and not waiting:
                    session.finish_body()
                    assert session.read_frame() is None, "a frame after the last ack"
                    return
                got = session.read_frame()
                assert got is not None, (
                    f"the session ended without a terminal frame, with {len(waiting)} inputs in flight"
                )
                flag, payload = got
                if flag & raw_http.TERMINAL:
                    status, response = raw_http.terminal(payload)
                    raise_rejection(status, json.dumps(response))
                self.acked.append(waiting.pop(0))
                advised = advised or (self.follows_advice and bool(flag & RECONNECT))


# ---------------------------------------------------------------- readers


class Reader(Appender):
    """Tails a stream, resuming after the last received record. `acked` holds the received bodies."""

    def check_records(self, records):
        for record in records:
            assert record["seq_num"] == len(self.acked), f"record {record['seq_num']} after {len(self.acked)} others"
            body = record.get("body", "")
            self.acked.append(body if isinstance(body, str) else body.decode())


class SessionReader(Reader):
    """Reads in an s2s session. Follows the advice to reconnect if `follows_advice` is set."""

    def __init__(self, stream, follows_advice):
        super().__init__(stream)
        self.follows_advice = follows_advice

    def step(self):
        with try_connect(lambda: Session.read(self.stream, seq_num=len(self.acked), clamp="true")) as session:
            if session.read_head() != 200:
                raise_rejection(session.status, session.received_body())
            while not self.stopped.is_set():
                got = session.read_frame()
                assert got is not None, "the session ended without a terminal frame"
                flag, payload = got
                if flag & raw_http.TERMINAL:
                    status, response = raw_http.terminal(payload)
                    raise_rejection(status, json.dumps(response))
                self.check_records(raw_http.read_batch(payload)["records"])
                if self.follows_advice and flag & RECONNECT:
                    return


class EventReader(Reader):
    def step(self):
        path = f"/v1{self.stream.path}/records?seq_num={len(self.acked)}&clamp=true"
        with try_connect(lambda: raw_http.Conversation(self.stream.target)) as events:
            events.send_head("GET", path, {"s2-basin": self.stream.basin.name, "accept": "text/event-stream"})
            if events.read_head() != 200:
                raise_rejection(events.status, events.received_body())
            text = b""
            while not self.stopped.is_set():
                chunk = events.read_chunk()
                assert chunk is not None, "the event stream ended without an error event"
                text += chunk
                while b"\n\n" in text:
                    event, text = text.split(b"\n\n", 1)
                    fields = dict(line.split(": ", 1) for line in event.decode().splitlines() if ": " in line)
                    kind, data = fields.get("event"), fields.get("data", "")
                    if kind == "error":
                        raise_rejection(503, data)
                    if kind == "batch":
                        self.check_records(json.loads(data)["records"])


# ---------------------------------------------------------------- the server


@pytest.fixture
def server(tmp_path):
    with millrace_process.Millrace(
        tmp_path / "data", os.environ.get("MILLRACE_DRIVER", "auto"), ["--workers", "2"]
    ) as server:
        yield server


def restart(server):
    server.spawn()
    deadline = time.monotonic() + millrace_process.START_SECONDS_MAX
    while not server.healthy():
        assert server.alive() and time.monotonic() < deadline, server.log_end()
        time.sleep(0.02)


def all_bodies(stream):
    bodies = []
    while (response := stream.read(seq_num=len(bodies), count=1000)).status == 200:
        bodies += [record.get("body", "") for record in response.json()["records"]]
    assert response.status == 416, response
    return bodies


def wait_for_progress(appenders):
    """Waits until every appender has received several more acks."""
    acked = {worker: len(worker.acked) for worker in appenders}
    wait_until(
        lambda: all(len(worker.acked) > acked[worker] + 5 or worker.violation for worker in appenders), interval=0.01
    )


def test_restart_under_load_loses_nothing_and_rejects_explicitly(server):
    basin = raw_http.Account(server.target).create_basin()
    appenders = [
        *(UnaryAppender(basin.create_stream()) for _ in range(3)),
        *(H2Appender(basin.create_stream()) for _ in range(3)),
        *(SessionAppender(basin.create_stream(), follows_advice) for follows_advice in (True, True, False)),
    ]
    read = appenders[6].stream
    readers = [
        SessionReader(read, True),
        SessionReader(read, False),
        EventReader(read),
        EventReader(appenders[0].stream),
    ]
    workers = appenders + readers
    for worker in workers:
        worker.start()
    try:
        for _ in range(2):
            wait_for_progress(appenders)
            assert server.terminate() == 0, server.log_end()
            restart(server)
        wait_for_progress(appenders)
        for worker in appenders:
            worker.stopped.set()
        for worker in appenders:
            worker.join(30)
        wait_until(
            lambda: all(len(r.acked) == r.stream.tail()["seq_num"] or r.violation for r in readers), interval=0.01
        )
    finally:
        for worker in workers:
            worker.stopped.set()
    assert [worker.violation for worker in workers if worker.violation] == [], server.log_end()
    for worker in workers:
        assert all_bodies(worker.stream) == worker.acked, worker.name
        assert worker.rejections > 0 or getattr(worker, "follows_advice", False), f"{worker.name} was never rejected"


# ---------------------------------------------------------------- individual guarantees


def hold_drain_open(server):
    """Starts a drain that an open append session keeps from finishing. Returns the stream and the session."""
    stream = raw_http.Account(server.target).create_basin().create_stream()
    session = Session.append(stream)
    assert session.read_head() == 200
    server.process.send_signal(signal.SIGTERM)
    # Each worker notices the drain independently, and a connection may reach any worker.
    wait_until(
        lambda: all(raw_http.request(server.target, "GET", "/health").status == 503 for _ in range(10)), interval=0.01
    )
    return stream, session


@pytest.mark.smoke
def test_a_drain_lets_an_append_session_finish_and_advises_it_to_reconnect(server):
    stream, session = hold_drain_open(server)
    with session:
        session.send_frame(append_input([b"late"]))
        flag, payload = session.read_frame()
        assert flag == RECONNECT and raw_http.append_ack(payload)["end"]["seq_num"] == 1
        response = stream.append("refused")
        assert (response.status, response.code, response.headers["connection"]) == (503, "server_draining", "close")
        session.finish_body()
        assert session.read_frame() is None
    assert server.process.wait(10) == 0


def test_incomplete_upload_and_waiting_read_get_server_draining(server):
    basin = raw_http.Account(server.target).create_basin()
    stream = basin.create_stream()
    with raw_http.Conversation(server.target) as upload, raw_http.Conversation(server.target) as waiting:
        head = {"s2-basin": basin.name, "content-type": "application/json", "content-length": "100"}
        upload.send_head("POST", "/v1" + stream.path + "/records", head)
        waiting.send_head("GET", "/v1" + stream.path + "/records?seq_num=0&wait=60", {"s2-basin": basin.name})
        wait_until(
            lambda: b"millrace_requests_open 3" in raw_http.request(server.target, "GET", "/metrics").body,
            interval=0.01,
        )
        server.process.send_signal(signal.SIGTERM)
        for pending in (waiting, upload):
            assert pending.read_head() == 503 and b"server_draining" in pending.received_body()
    assert server.process.wait(10) == 0


def test_request_that_races_with_connection_close_gets_a_response(server):
    """The connection is idle when the server stops, and the client sends without checking whether it was closed."""
    with raw_http.Conversation(server.target) as idle:
        idle.send_head("GET", "/v1/basins", {})
        assert idle.read_head() == 200
        idle.received_body()
        assert server.terminate() == 0
        try:
            idle.send_head("POST", "/v1/basins", {"content-type": "application/json", "content-length": "0"})
        except OSError:
            pass
        assert idle.read_head() == 503 and json.loads(idle.received_body())["code"] == "server_draining"


def test_connection_opened_before_the_port_closes_gets_a_response(server):
    stream, session = hold_drain_open(server)
    with session, socket.create_connection(raw_http.host_and_port(server.target), timeout=10) as early:
        session.finish_body()
        assert session.read_frame() is None
        early.sendall(b"GET /v1/basins HTTP/1.1\r\nhost: localhost\r\n\r\n")
        assert early.recv(4096).startswith(b"HTTP/1.1 503")
    assert server.process.wait(10) == 0
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(raw_http.host_and_port(server.target), timeout=10)


class ReconnectingClient(threading.Thread):
    """Opens a new connection for each request, as fast as possible, until the connection is refused."""

    def __init__(self, target):
        super().__init__(daemon=True)
        self.target, self.outcomes, self.violation = target, [], None

    def run(self):
        try:
            while not self.outcomes or self.outcomes[-1] != "refused":
                try:
                    status = raw_http.request(self.target, "GET", "/v1/basins").status
                    assert status in (200, 503), status
                    self.outcomes.append(status)
                except ConnectionRefusedError:
                    self.outcomes.append("refused")
        except BaseException as error:  # Any exception is a violation.
            self.violation = repr(error)


def test_new_connections_are_served_rejected_or_refused_but_never_reset(server):
    clients = [ReconnectingClient(server.target) for _ in range(8)]
    for client in clients:
        client.start()
    wait_until(lambda: all(client.outcomes for client in clients), interval=0.01)
    assert server.terminate() == 0
    for client in clients:
        client.join(10)
    assert [client.violation for client in clients if client.violation] == []
    for client in clients:
        order = [outcome for i, outcome in enumerate(client.outcomes) if i == 0 or outcome != client.outcomes[i - 1]]
        assert order == [200, 503, "refused"], order


# ---------------------------------------------------------------- commands


def run(*arguments, **options):
    return subprocess.run(
        [millrace_process.binary(), *map(str, arguments)], capture_output=True, text=True, timeout=60, **options
    )


def test_the_command_drains_and_waits(server):
    drained = run("stop", "--data", server.data)
    assert (drained.returncode, server.process.wait(60)) == (0, 0), drained
    assert f"draining process {server.pid}" in drained.stdout and "has exited cleanly" in drained.stdout
    repeated = run("stop", "--data", server.data)
    assert repeated.returncode == 3 and "no server is using" in repeated.stderr


def test_drain_command_refuses_an_endpoint_and_stops_nothing(server):
    refused = run("stop", "--data", server.data, "--endpoint", server.target)
    assert refused.returncode == 2 and "`millrace cluster drain`" in refused.stderr, refused
    assert server.healthy()


def test_drain_command_reports_a_stopped_server_and_a_wrong_directory(server, tmp_path):
    _, session = hold_drain_open(server)
    with session:
        # A second signal that arrives sooner counts as a duplicate. After this delay, it stops the server immediately.
        time.sleep(2.1)
        late = run("stop", "--data", server.data, "--wait", "0")
        assert server.process.wait(60) == 1, late
    assert run("stop", "--data", server.data).returncode == 3
    missing = run("stop", "--data", tmp_path / "nothing")
    assert missing.returncode == 2 and "is not a data directory" in missing.stderr


def test_locked_and_invalid_directories_have_distinct_exit_statuses(server, tmp_path):
    assert run("inspect", server.data).returncode == 75
    assert run("inspect", tmp_path / "nothing").returncode == 2


def test_closed_pipe_ends_a_command_silently(server):
    server.terminate()
    arguments = ["inspect", str(server.data), "--extents"]
    read_end, write_end = os.pipe()
    os.close(read_end)
    with os.fdopen(write_end, "wb") as closed:
        result = subprocess.run(
            [millrace_process.binary(), *arguments], stdout=closed, stderr=subprocess.PIPE, timeout=60
        )
    assert (result.returncode, result.stderr) == (141, b""), result
