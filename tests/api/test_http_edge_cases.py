"""Tests HTTP edge cases: HEAD, server identity, invalid headers, unexpected bodies, `Expect` and deadlines."""

import json
import socket
import time

import h2.config
import h2.connection
import h2.events
import pytest

from harness.protocols import h2_client, raw_grpc, raw_http
from harness.servers.millrace_process import wait_until

pytestmark = pytest.mark.millrace_only


def send_raw(target, data, timeout=10):
    """Sends `data` and returns all bytes received until the server closes, or is idle for 1 s after it starts to
    respond.
    """
    with socket.create_connection(raw_http.host_and_port(target), timeout=timeout) as client:
        client.sendall(data)
        received = b""
        while True:
            client.settimeout(1 if received else timeout)
            try:
                chunk = client.recv(65536)
            except TimeoutError, ConnectionError:
                return received
            if not chunk:
                return received
            received += chunk


def statuses(received):
    return [int(line.split()[1]) for line in received.split(b"\r\n") if line.startswith(b"HTTP/1.1 ")]


# ---------------------------------------------------------------- HEAD


def test_head_is_a_get_without_its_body(target, basin, stream):
    stream.append("a", "b")
    records = f"/v1{stream.path}/records"
    paths = [
        "/",
        "/health",
        "/ping",
        "/livez",
        "/readyz",
        "/openapi.json",
        "/v1/basins?limit=1",
        "/v1/basins/" + basin.name,
        "/v1/streams?limit=1",
        "/v1" + stream.path,
        records + "?seq_num=0",
        records + "?seq_num=9",
        records + "/tail",
        f"/v1{stream.path}/lease",
        "/v1/locations",
        "/v1/nothing",
        "/v1/basins/there-is-no-such-basin",
    ]
    for path in paths:
        for accept_headers in ({}, {"accept-encoding": "gzip"}, {"accept": "application/json"}):
            headers = {"s2-basin": basin.name, **accept_headers}
            get, head = (raw_http.request(target, method, path, headers) for method in ("GET", "HEAD"))
            for response in (get, head):
                response.headers.pop("date")
            assert (head.status, head.headers, head.body) == (get.status, get.headers, b""), path


def test_head_over_http2_has_the_length_and_no_body(target):
    response = request_h2(target, [(":method", "HEAD"), (":path", "/health")])
    assert (response.status, response.headers["content-length"], response.body) == (200, "2", b"")


def test_head_of_an_event_stream_ends_at_once(target, stream):
    headers = {"s2-basin": stream.basin.name, "accept": "text/event-stream"}
    response = raw_http.request(target, "HEAD", f"/v1{stream.path}/records?seq_num=0", headers)
    assert response.status == 200 and response.headers["content-type"] == "text/event-stream" and response.body == b""


def test_allow_header_lists_head_where_it_is_supported(account):
    assert account.send("DELETE", "/basins").headers["allow"] == "GET, HEAD, POST"
    assert account.send("GET", "/access-tokens/some-token").headers["allow"] == "DELETE"
    assert account.send("HEAD", "/access-tokens/some-token").status == 405


# ---------------------------------------------------------------- identity and health


def test_root_path_identifies_the_server(target):
    text = raw_http.request(target, "GET", "/")
    assert (
        text.headers["content-type"] == "text/plain"
        and text.body.startswith(b"millrace 0.")
        and b"/openapi.json" in text.body
    )
    identity = raw_http.request(target, "GET", "/", {"accept": "application/json"}).json()
    assert (
        identity["name"] == "millrace"
        and raw_http.request(target, "GET", identity["openapi"]).json()["info"]["version"] == identity["version"]
    )


def test_health_liveness_and_readiness_endpoints_return_ok(target):
    for path in ("/health", "/livez", "/readyz", "/caughtupz"):
        assert raw_http.request(target, "GET", path).status == 200, path
        # A slow machine reports a stalled disk while a new log fills its first segment.
        wait_until(lambda path=path: raw_http.request(target, "GET", path).body == b"OK", f"{path} is OK", 60)


# ---------------------------------------------------------------- request headers


def test_request_requires_exactly_one_host_header(target):
    head = b"GET /health HTTP/1.1\r\n"
    for hosts, status in [
        (b"host: localhost\r\n", 200),
        (b"", 400),
        (b"host: localhost\r\nhost: localhost\r\n", 400),
        (b"host: a\r\nHost: localhost\r\n", 400),
    ]:
        received = send_raw(target, head + hosts + b"connection: close\r\n\r\n")
        assert statuses(received) == [status], (hosts, received)
        assert status == 200 or json.loads(received.split(b"\r\n\r\n", 1)[1])["code"] == "bad_header"
    assert statuses(send_raw(target, b"GET /health HTTP/1.0\r\n\r\n")) != [400], (
        "HTTP/1.0 does not require a Host header"
    )


@pytest.mark.parametrize(
    "name, data, status",
    [
        ("too many headers", b"GET / HTTP/1.1\r\n" + b"".join(b"h%d: x\r\n" % i for i in range(200)) + b"\r\n", 431),
        (
            "a header that is too long",
            b"GET / HTTP/1.1\r\nhost: localhost\r\nx: " + b"x" * 2_000_000 + b"\r\n\r\n",
            431,
        ),
        ("a header without a colon", b"GET / HTTP/1.1\r\nhost localhost\r\n\r\n", 400),
        ("no HTTP at all", b"\x01\x02\x03 what is this\r\n\r\n", 400),
        ("a target that is too long", b"GET /" + b"a" * 70_000 + b" HTTP/1.1\r\nhost: localhost\r\n\r\n", 414),
    ],
)
def test_unparsable_request_head_gets_an_error_response(target, name, data, status):
    received = send_raw(target, data)
    assert statuses(received) == [status], (name, received[:200])
    head, body = received.split(b"\r\n\r\n", 1)
    assert b"connection: close" in head and int(head.split(b"content-length: ")[1].split(b"\r\n")[0]) == len(body)
    assert json.loads(body)["code"] in ("bad_header", "bad_path")


# ---------------------------------------------------------------- bodies


@pytest.mark.parametrize(
    "method, subpath",
    [("GET", "/records?seq_num=0"), ("GET", "/records/tail"), ("GET", ""), ("HEAD", ""), ("GET", "/lease")],
)
def test_unexpected_body_is_discarded_and_the_connection_is_reused(stream, method, subpath):
    stream.append("a")
    host, port = raw_http.host_and_port(stream.target)
    connection = raw_http.http.client.HTTPConnection(host, port, timeout=10)
    headers = {"s2-basin": stream.basin.name}
    for _ in range(3):
        response = raw_http.request_on(connection, method, "/v1" + stream.path + subpath, headers, b"x" * 100_000)
        assert response.status == 200 and "connection" not in response.headers
    connection.close()


def test_unread_body_closes_the_connection_with_a_connection_header(target):
    head = b"GET /health HTTP/1.1\r\nhost: localhost\r\ncontent-length: %d\r\n\r\n" % (1 << 40)
    received = send_raw(target, head)
    assert statuses(received) == [200] and b"connection: close" in received


# ---------------------------------------------------------------- HTTP/2


class H2Response:
    def __init__(self):
        self.status, self.headers, self.body, self.seconds = None, {}, b"", None


def request_h2(target, head, body=None, hold_seconds=0, timeout=15):
    """Sends one HTTP/2 request. The body, if any, is sent after `hold_seconds`, or never if that is `None`."""
    connection = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="utf-8"))
    response, started_at = H2Response(), time.monotonic()
    with socket.create_connection(raw_http.host_and_port(target), timeout=timeout) as sock:
        connection.initiate_connection()
        connection.send_headers(1, [(":scheme", "http"), (":authority", "localhost"), *head], end_stream=body is None)
        sock.sendall(connection.data_to_send())
        body_pending = body is not None and hold_seconds is not None
        while True:
            if body_pending and time.monotonic() - started_at >= hold_seconds:
                connection.send_data(1, body, end_stream=True)
                sock.sendall(connection.data_to_send())
                body_pending = False
            sock.settimeout(0.1 if body_pending else timeout)
            try:
                received = sock.recv(65536)
            except TimeoutError:
                if body_pending:
                    continue
                raise
            if not received:
                raise EOFError("the connection closed before the response was complete")
            for event in connection.receive_data(received):
                if isinstance(event, h2.events.ResponseReceived):
                    response.headers = dict(event.headers)
                    response.status = int(response.headers[":status"])
                elif isinstance(event, h2.events.DataReceived):
                    response.body += event.data
                elif isinstance(event, (h2.events.StreamEnded, h2.events.StreamReset)):
                    response.seconds = time.monotonic() - started_at
                    return response
            sock.sendall(connection.data_to_send())


def append_head(stream, *extra):
    return [
        (":method", "POST"),
        (":path", f"/v1{stream.path}/records"),
        ("s2-basin", stream.basin.name),
        ("content-type", "application/json"),
        *extra,
    ]


@pytest.mark.parametrize("hold_seconds", [0, 1])
def test_expect_header_over_http2_does_not_block_an_append(stream, hold_seconds):
    body = b'{"records":[{"body":"x"}]}'
    response = request_h2(stream.target, append_head(stream, ("expect", "100-continue")), body, hold_seconds)
    assert response.status == 200 and stream.tail()["seq_num"] == 1


def test_waiting_for_100_continue_over_http2_gets_417(stream):
    response = request_h2(stream.target, append_head(stream, ("expect", "100-continue")), b"", hold_seconds=None)
    assert response.status == 417 and "expect" in json.loads(response.body)["message"]
    assert stream.tail()["seq_num"] == 0


# ---------------------------------------------------------------- timestamps and deadlines


def test_largest_timestamp_is_a_valid_until_bound(stream):
    largest = 2**64 - 1
    assert stream.append_records([{"body": "a", "timestamp": 5}, {"body": "b", "timestamp": largest}]).status == 200
    bodies = lambda **query: [record["body"] for record in stream.read(seq_num=0, **query).json()["records"]]
    assert bodies() == ["a", "b"]
    assert bodies(until=largest) == ["a"]
    assert stream.read(timestamp=largest, until=largest).status == 422
    head = {"s2-basin": stream.basin.name, "accept": "text/event-stream"}
    session = raw_http.request(stream.target, "GET", f"/v1{stream.path}/records?seq_num=0&until={largest}", head)
    assert b'"a"' in session.body and b'"b"' not in session.body


def call(stream, method, message, timeout):
    return raw_grpc.call(stream.target, f"/millrace.v1.{method}", raw_grpc.framed(message), {"grpc-timeout": timeout})


@pytest.mark.parametrize("timeout", ["0n", "0H", "1n"])
def test_call_past_its_deadline_has_no_effect(stream, timeout):
    append = raw_grpc.append_request(stream.basin.name, stream.name, b"x")
    assert call(stream, "RecordService/Append", append, "30S").status == 0
    before = stream.tail()["seq_num"]
    for _ in range(5):
        response = call(stream, "RecordService/Append", append, timeout)
        assert response.status == 4 and "the operation was not applied" in response.message
    name = raw_http.unique("too-late")
    names = raw_grpc.field(1, stream.basin.name) + raw_grpc.field(2, name)
    assert call(stream, "StreamService/CreateStream", names, timeout).status == 4
    assert stream.tail()["seq_num"] == before == 1
    assert stream.basin.send("GET", "/streams/" + name).status == 404


@pytest.mark.full
@pytest.mark.millrace_only
def test_oversized_http2_headers_get_431_and_do_not_affect_other_streams(stream):
    with h2_client.Client(stream.target) as client:
        for header_bytes, expected_status in [(60_000, 404), (66_000, 431), (120_000, 431), (200_000, 431)]:
            path = "/nowhere"
            assert client.request("GET", path, {"x": "~" * header_bytes}) == expected_status, header_bytes
            body = client.bodies[max(client.bodies)]
            if header_bytes < 128 << 10:
                assert json.loads(body)["code"] == ("bad_header" if expected_status == 431 else "not_found")
        assert client.request("GET", "/health") == 200


@pytest.mark.millrace_only
def test_slow_response_is_not_cut_off_by_the_expect_timeout(stream):
    lease = {"holder": "first", "duration_ms": 60_000}
    assert stream.send("POST", "/lease", lease).status == 200
    head = [
        (name, value.replace("/records", "/lease")) for name, value in append_head(stream, ("expect", "100-continue"))
    ]
    response = request_h2(stream.target, head, json.dumps(lease | {"wait_ms": 3000}).encode(), 0)
    assert (response.status, json.loads(response.body)["code"]) == (409, "lease_held")
