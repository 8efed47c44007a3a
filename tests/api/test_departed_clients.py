"""Tests that a waiting request ends when its client closes the connection, and that no other request does."""

import contextlib
import json
import pathlib
import socket
import ssl
from collections.abc import Iterator

import pytest

from harness.protocols import raw_h2, raw_http
from harness.protocols.raw_subscription import Subscription, create_consumer
from harness.servers.millrace_drives import DriveServer
from harness.servers.millrace_process import Millrace, faults_binary, wait_until

pytestmark = pytest.mark.millrace_only

LEASE = json.dumps({"holder": "departed", "duration_ms": 600_000, "wait_ms": 60_000}).encode()
LONG_POLL = "/records?seq_num=0&wait=60"
CANCEL = (8).to_bytes(4, "big")


@pytest.fixture
def server(tmp_path: pathlib.Path, driver: str) -> Iterator[Millrace]:
    # With two drives, a stalled write does not block the worker.
    server = DriveServer(tmp_path / "data", driver)
    server.drive("add")
    server.binary = faults_binary()
    server.environment["MILLRACE_FAULTS"] = f"write:stall:while={tmp_path / 'stall'},watchdog:limit=600000"
    with server:
        yield server


@pytest.fixture
def stream(server: Millrace) -> raw_http.Stream:
    return raw_http.Account(server.target).create_basin().create_stream()


def encode(stream: raw_http.Stream, method: str, subpath: str, body: bytes = b"") -> bytes:
    head = f"{method} /v1{stream.path}{subpath} HTTP/1.1\r\nhost: localhost\r\ns2-basin: {stream.basin.name}\r\n"
    return f"{head}content-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n".encode() + body


def send(stream: raw_http.Stream, method: str, subpath: str, body: bytes = b"") -> raw_http.Conversation:
    conversation = raw_http.Conversation(stream.target)
    conversation.socket.sendall(encode(stream, method, subpath, body))
    return conversation


def wait_for_open_requests(server: Millrace, count: int) -> None:
    """The request for the metrics counts too."""
    wait_until(lambda: server.metric("millrace_requests_open") == count + 1, f"{count} requests are open")


def wait_for_readers(server: Millrace, count: int) -> None:
    wait_until(lambda: server.metric("millrace_shard_readers") == count, f"{count} readers wait")


def test_a_long_poll_ends_and_frees_its_reader(server: Millrace, stream: raw_http.Stream) -> None:
    with send(stream, "GET", LONG_POLL) as poll:
        wait_for_readers(server, 1)
        poll.socket.shutdown(socket.SHUT_WR)
        assert poll.read_head() == 499
    wait_for_readers(server, 0)


def test_an_append_behind_a_long_poll_hides_no_close_and_is_stored(server: Millrace, stream: raw_http.Stream) -> None:
    with send(stream, "GET", LONG_POLL) as poll:
        wait_for_readers(server, 1)
        poll.socket.sendall(encode(stream, "POST", "/records", b'{"records": [{"body": "x"}]}'))
        wait_for_open_requests(server, 1)
        poll.socket.shutdown(socket.SHUT_WR)
        assert poll.read_head() == 499
        poll.received_body()
        assert poll.read_head() == 200
    assert stream.tail()["seq_num"] == 1


def test_a_half_closed_client_gets_the_records_that_exist(server: Millrace, stream: raw_http.Stream) -> None:
    assert stream.append("x").status == 200
    with server.frozen():
        poll, events = send(stream, "GET", LONG_POLL), raw_http.Events.open(stream, seq_num=0)
        for conversation in (poll, events):
            conversation.socket.shutdown(socket.SHUT_WR)
    with poll, events:
        assert poll.read_head() == 200
        assert len(json.loads(poll.received_body())["records"]) == 1
        assert events.read_head() == 200
        first, *_, last = map(dict, events.read_all())
        assert (first["event"], last["event"]) == ("batch", "error")


def test_sessions_that_wait_end(server: Millrace, stream: raw_http.Stream) -> None:
    create_consumer(stream.basin)
    with raw_http.Events.at_tail(stream, seq_num=0) as events, Subscription(stream.basin, consumer="c") as subscription:
        for conversation in (events, subscription):
            conversation.socket.shutdown(socket.SHUT_WR)
        assert dict(events.read_all()[-1])["event"] == "error"
        assert subscription.end() == "client_hangup"
    wait_until(lambda: server.metric("millrace_sessions") == 0, "no session is open")


def test_a_tls_close_notify_ends_a_long_poll(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class TlsServer(Millrace):
        @property
        def target(self) -> str:
            return f"https://127.0.0.1:{self.port}"

    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "data/tls-self.crt"))
    with TlsServer(tmp_path / "data", arguments=["--tls-self-signed"]) as server:
        stream = raw_http.Account(server.target).create_basin().create_stream()
        with send(stream, "GET", LONG_POLL) as poll:
            wait_for_readers(server, 1)
            poll.socket.setblocking(False)
            # The alert is sent, and the TCP connection stays open.
            with contextlib.suppress(ssl.SSLError):
                poll.socket.unwrap()
            wait_for_readers(server, 0)


def test_a_departed_waiter_does_not_get_the_lease(server: Millrace, stream: raw_http.Stream) -> None:
    token = stream.send("POST", "/lease", {"holder": "first", "duration_ms": 600_000}).json()["token"]
    with send(stream, "POST", "/lease", LEASE) as waiter:
        wait_for_open_requests(server, 1)
        waiter.socket.shutdown(socket.SHUT_WR)
        assert waiter.read_head() == 499
    assert stream.send("DELETE", f"/lease?token={token}").status == 204
    assert stream.send("GET", "/lease").json() == {"lease": None}


def test_a_frozen_server_grants_no_lease_to_a_client_that_has_left(server: Millrace, stream: raw_http.Stream) -> None:
    with server.frozen():
        departed = send(stream, "POST", "/lease", LEASE)
        departed.socket.shutdown(socket.SHUT_WR)
    with departed:
        assert departed.read_head() == 499
    assert stream.tail()["seq_num"] == 0


@pytest.mark.ci
@pytest.mark.parametrize("is_repeated", [False, True])
def test_an_abandoned_attempt_is_released_unless_a_repeat_has_returned_it(
    server: Millrace, stream: raw_http.Stream, tmp_path: pathlib.Path, is_repeated: bool
) -> None:
    def pending_bytes() -> float:
        return server.metric("millrace_shard_pending_bytes")

    attempt = json.dumps(json.loads(LEASE) | {"attempt_id": "first"}).encode()
    (tmp_path / "stall").touch()
    with contextlib.ExitStack() as stack:
        with send(stream, "POST", "/lease", attempt):
            granted_bytes = wait_until(pending_bytes, "the grant waits for the disk")
            if is_repeated:
                repeat = stack.enter_context(send(stream, "POST", "/lease", attempt))
                wait_until(lambda: pending_bytes() > granted_bytes, "the renewal waits for the disk")
        wait_for_open_requests(server, int(is_repeated))
        (tmp_path / "stall").unlink()
        if is_repeated:
            assert repeat.read_head() == 200
            assert stream.send("GET", "/lease").json()["lease"]["holder"] == "departed"
        else:
            wait_until(lambda: stream.tail()["seq_num"] == 2, "the grant and the release have their fence records")


@pytest.mark.parametrize("departure", ["HTTP/1.1 close", "HTTP/2 close", "HTTP/2 reset"])
def test_a_lease_is_released_if_its_client_leaves_during_the_grant(
    server: Millrace, stream: raw_http.Stream, tmp_path: pathlib.Path, departure: str
) -> None:
    (tmp_path / "stall").touch()
    if departure == "HTTP/1.1 close":
        client = send(stream, "POST", "/lease", LEASE)
    else:
        client = raw_h2.Connection(server.target)
        headers = {"s2-basin": stream.basin.name, "content-type": "application/json"}
        stream_id = client.open("POST", f"/v1{stream.path}/lease", headers, ends=False)
        client.send(raw_h2.frame(raw_h2.DATA, raw_h2.END_STREAM, stream_id, LEASE))
    with client:
        wait_until(lambda: server.metric("millrace_shard_pending_bytes") > 0, "the grant waits for the disk")
        if departure == "HTTP/2 reset":
            client.send(raw_h2.frame(raw_h2.RST_STREAM, 0, stream_id, CANCEL))
        else:
            client.socket.close()
        wait_for_open_requests(server, 0)
    (tmp_path / "stall").unlink()
    wait_until(lambda: stream.tail()["seq_num"] == 2, "the grant and the release have their fence records")
    assert stream.send("GET", "/lease").json() == {"lease": None}
