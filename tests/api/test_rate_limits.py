"""Tests rate limits per token, basin and stream.

Unary appends over a limit are rejected, sessions are throttled, and each limit applies to the whole server. Most tests
compare elapsed times only with the minimum that a limit allows, so that a slow machine does not fail them.
"""

import base64
import concurrent.futures
import contextlib
import http.client
import json
import socket
import subprocess
import time

import pytest

from harness.protocols import raw_http
from harness.servers import millrace_process

pytestmark = pytest.mark.millrace_only

ROOT = "the-root-token-of-the-limits"
SCOPES = ("token", "basin", "stream")
RETRY_SECONDS_MAX = 60


class Server(millrace_process.Millrace):
    """A server with rate limits, and helpers to access it with the root token or another token."""

    def account(self, secret=ROOT):
        return raw_http.Account(self.target), {"authorization": f"Bearer {secret}"}

    def stream(self, basin=None):
        """Creates a stream, in a new basin unless one is given."""
        account, headers = self.account()
        if basin is None:
            basin = TokenClient(self.target, raw_http.unique("basin"), ROOT)
            assert account.send("POST", "/basins", {"basin": basin.name}, headers).status == 201
        return basin.create_stream()

    def with_new_token(self, stream):
        """Issues a token. Returns a client for `stream` that uses the token, and the token's ID."""
        account, headers = self.account()
        all_ops = {"stream": {"read": True, "write": True}}
        scope = {"basins": {"prefix": ""}, "streams": {"prefix": ""}, "op_groups": all_ops}
        token_id = raw_http.unique("token")
        issued = account.send("POST", "/access-tokens", {"id": token_id, "scope": scope}, headers)
        assert issued.status == 201, issued
        return TokenClient(self.target, stream.basin.name, issued.json()["access_token"]).stream(stream.name), token_id

    def counter_value(self, name, scope, kind):
        page = raw_http.request(self.target, "GET", "/metrics", {"authorization": f"Bearer {ROOT}"}).body.decode()
        start = f'millrace_{name}{{scope="{scope}",kind="{kind}"}} '
        return sum(int(line.removeprefix(start)) for line in page.splitlines() if line.startswith(start))


class TokenClient(raw_http.Basin):
    """A basin client that authenticates with one token."""

    def __init__(self, target, name, secret):
        super().__init__(target, name)
        self.secret = secret

    def send(self, method, path, value=None, headers=None, body=None, **options):
        headers = {"authorization": f"Bearer {self.secret}", **(headers or {})}
        return super().send(method, path, value, headers, body, **options)


@pytest.fixture
def start(tmp_path):
    """Yields a function that starts a server with the given flags. The servers are killed after the test."""
    servers = []

    def make(*arguments):
        server = Server(tmp_path / f"data-{len(servers)}", arguments=arguments)
        server.environment = {"MILLRACE_ROOT_TOKEN": ROOT}
        servers.append(server)
        return server.start()

    yield make
    for server in servers:
        server.kill()


def session(stream):
    headers = {"authorization": f"Bearer {stream.basin.secret}"}
    opened = raw_http.Session.append(stream, headers, timeout=RETRY_SECONDS_MAX)
    assert opened.read_head() == 200
    return opened


def assert_rate_limited(response, scope, text):
    """Checks that the response is a rate-limit error and returns its retry delay in seconds."""
    assert (response.status, response.code) == (429, "rate_limited"), response
    assert f"this {scope} " in response.json()["message"] and text in response.json()["message"], response
    return int(response.headers["retry-after-ms"]) / 1000


def append_with_retries(stream, body):
    """Retries an append after each delay that the server returns. Returns the number of rejections."""
    deadline = time.monotonic() + RETRY_SECONDS_MAX
    for rejections in range(1000):
        response = stream.append(body)
        if response.status == 200:
            return rejections
        assert response.code == "rate_limited" and time.monotonic() < deadline, response
        time.sleep(int(response.headers["retry-after-ms"]) / 1000)
    raise AssertionError("rejected 1,000 times")


# ---------------------------------------------------------------- unary appends


def test_without_limits_nothing_is_rejected_or_counted(start):
    server = start()
    stream = server.stream()
    for _ in range(100):
        assert stream.append("x" * 1000).status == 200
    for scope in SCOPES:
        for kind in ("appends", "bytes", "sessions"):
            assert (
                server.counter_value("rate_limited_total", scope, kind)
                == server.counter_value("rate_limit_waits_total", scope, kind)
                == 0
            )


@pytest.mark.parametrize("scope", SCOPES)
@pytest.mark.smoke
def test_limit_rejects_every_append_format_within_its_scope_only(start, scope):
    server = start(f"--{scope}-limits", "bytes-per-second=10")
    limited, _ = server.with_new_token(server.stream())
    # The first append finds a full token bucket and leaves a deficit of 100 seconds.
    assert limited.append("x" * 1000).status == 200
    body = base64.b64encode(b"y").decode()
    legacy_path = f"/{limited.basin.name}/{limited.name}"
    protobuf = {"content-type": "application/protobuf"}
    for response in (
        limited.append("y"),
        limited.send("POST", "/records", body=raw_http.append_input([b"y"]), headers=protobuf),
        limited.basin.send("POST", legacy_path, {"records": [{"body": body}]}),
    ):
        assert 0 < assert_rate_limited(response, scope, "10 metered bytes") <= 110
    assert limited.tail()["seq_num"] == 1, "a rejected append must have no effect"
    assert server.counter_value("rate_limited_total", scope, "bytes") == 3
    others = {
        "token": server.with_new_token(limited)[0],
        "basin": server.stream(),
        "stream": limited.basin.stream(server.stream(TokenClient(server.target, limited.basin.name, ROOT)).name),
    }
    for name, other in others.items():
        # The "token" and "stream" cases differ from the limited client in that scope only. The "basin" case differs in
        # all scopes.
        expected = 200 if name in (scope, "basin") else 429
        assert other.append("z").status == expected, (scope, name)


def test_invalid_append_consumes_no_quota(start):
    stream = start("--stream-limits", "bytes-per-second=10").stream()
    assert stream.append_records([]).status == 422
    assert stream.append("x" * 1000).status == 200
    # An append whose condition fails still counts toward the limit.
    other = stream.basin.create_stream()
    assert other.append("x" * 1000, match_seq_num=7).status == 412
    assert_rate_limited(other.append("y"), "stream", "metered bytes")


def test_retry_after_the_delay_is_admitted_at_the_configured_rate(start):
    server = start("--stream-limits", "appends-per-second=20, burst=1ms")
    stream = server.stream()
    started_at = time.monotonic()
    for number in range(10):
        assert append_with_retries(stream, str(number)) <= 1, "one retry must suffice without competing clients"
    assert time.monotonic() - started_at >= 9 / 20
    assert stream.tail()["seq_num"] == 10


def test_batch_larger_than_the_burst_is_admitted_and_delays_the_next(start):
    stream = start("--basin-limits", "bytes-per-second=1000, burst=100ms").stream()
    started_at = time.monotonic()
    for _ in range(2):
        append_with_retries(stream, "x" * 1000)
    # 1008 metered bytes each, and a burst of 100.
    assert time.monotonic() - started_at >= 0.9


def test_all_workers_share_one_limit(start):
    server = start("--workers", "2", "--stream-limits", "appends-per-second=50, burst=20ms")
    stream = server.stream()
    started_at = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        # Each attempt uses a new connection, and the kernel spreads the connections over both workers.
        list(pool.map(lambda number: append_with_retries(stream, str(number)), range(60)))
    # With a separate limit per worker, this would take half as long.
    assert time.monotonic() - started_at >= 59 / 50
    assert stream.tail()["seq_num"] == 60


# ---------------------------------------------------------------- append sessions


@pytest.mark.parametrize("scope", SCOPES)
def test_session_is_throttled_without_losing_records(start, scope):
    server = start(f"--{scope}-limits", "appends-per-second=20, burst=1ms")
    stream, _ = server.with_new_token(server.stream())
    started_at = time.monotonic()
    with session(stream) as writer:
        for number in range(12):
            writer.send_frame(raw_http.append_input([b"%d" % number]))
        writer.finish_body()
        starts = [writer.read_ack()["start"]["seq_num"] for _ in range(12)]
        assert writer.read_frame() is None
    assert starts == list(range(12))
    assert time.monotonic() - started_at >= 11 / 20
    assert server.counter_value("rate_limit_waits_total", scope, "appends") > 0
    assert server.counter_value("rate_limited_total", scope, "appends") == 0


def test_sessions_on_all_workers_share_one_limit_with_unary_appends(start):
    server = start("--workers", "2", "--basin-limits", "bytes-per-second=10KiB, burst=100ms")
    stream = server.stream()
    streams = [stream.basin.create_stream() for _ in range(6)]

    def write(stream):
        with session(stream) as writer:
            for _ in range(4):
                writer.send_frame(raw_http.append_input([b"x" * 1016]))
            writer.finish_body()
            return [writer.read_ack()["end"]["seq_num"] for _ in range(4)]

    started_at = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        written = [pool.submit(write, stream) for stream in streams]
        append_with_retries(stream, "x" * 1016)
        assert [done.result() for done in written] == [[1, 2, 3, 4]] * 6
    # 25 KiB at 10 KiB/s. The burst covers 1 KiB, and the last batch may be admitted with only one byte of budget.
    assert time.monotonic() - started_at >= 2.25


def test_revocation_ends_a_throttled_session_without_applying_its_batch(start):
    server = start("--stream-limits", "bytes-per-second=10")
    stream, token_id = server.with_new_token(server.stream())
    with session(stream) as writer:
        for _ in range(2):
            writer.send_frame(raw_http.append_input([b"x" * 1000]))
        assert writer.read_ack()["end"]["seq_num"] == 1
        account, headers = server.account()
        assert account.send("DELETE", f"/access-tokens/{token_id}", headers=headers).status == 204
        status, error = writer.read_terminal()
    assert (status, error["code"]) == (401, "authn")
    assert TokenClient(server.target, stream.basin.name, ROOT).stream(stream.name).tail()["seq_num"] == 1


def test_session_reports_a_failure_while_later_batches_are_throttled(start):
    stream = start("--stream-limits", "appends-per-second=1, burst=1ms").stream()
    with session(stream) as writer:
        writer.send_chunk(
            raw_http.frame(raw_http.append_input([b"x"], match_seq_num=7))
            + raw_http.frame(raw_http.append_input([b"y"]))
        )
        status, error = writer.read_terminal()
    assert (status, error) == (412, {"seq_num_mismatch": 0})
    assert stream.tail()["seq_num"] == 0


def test_throttled_session_does_not_block_shutdown(start):
    server = start("--stream-limits", "bytes-per-second=10")
    with session(server.stream()) as writer:
        for _ in range(2):
            writer.send_frame(raw_http.append_input([b"x" * 1000]))
        writer.read_ack()
        assert server.terminate() == 0
        status, error = writer.read_terminal()
    assert (status, error["code"]) == (503, "server_draining")


# ---------------------------------------------------------------- open sessions and connections


@pytest.mark.parametrize("scope", SCOPES)
def test_sessions_beyond_the_limit_are_rejected_until_one_ends(start, scope):
    server = start("--workers", "2", f"--{scope}-limits", "sessions=2")
    stream, _ = server.with_new_token(server.stream())
    headers = {"authorization": f"Bearer {stream.basin.secret}"}

    def opened(kind):
        attempt = getattr(raw_http.Session, kind)(stream, headers)
        if kind == "append":
            # A rejected session gets its response immediately, whether or not it sends a body.
            attempt.finish_body()
        return attempt

    first, second = session(stream), raw_http.Session.read(stream, headers, clamp="true")
    assert second.read_head() == 200
    for kind in ("append", "read"):
        with opened(kind) as third:
            assert third.read_head() == 429
            assert third.headers["retry-after-ms"] == "1000"
            error = json.loads(third.read_rest() if "content-length" not in third.headers else read_body(third))
        assert (
            error["code"] == "rate_limited" and f"this {scope} reached its limit of 2 open sessions" in error["message"]
        )
    assert server.counter_value("rate_limited_total", scope, "sessions") == 2
    # Unary requests do not count as sessions.
    assert stream.append("x").status == 200 and stream.read(seq_num=0).status == 200
    first.finish_body()
    assert first.read_frame() is None
    first.socket.close()
    deadline = time.monotonic() + RETRY_SECONDS_MAX
    while True:
        with raw_http.Session.read(stream, headers, clamp="true") as retry:
            if retry.read_head() == 200:
                break
        assert time.monotonic() < deadline, "the session slot was not released"
    second.socket.close()


def read_body(conversation):
    """Reads a response body that has a `content-length` header."""
    while len(conversation.received) < int(conversation.headers["content-length"]):
        conversation._receive()
    return conversation.received


def test_connection_beyond_the_limit_gets_a_429(start):
    server = start("--workers", "1", "--connections-max", "2")
    address = raw_http.host_and_port(server.target)
    with contextlib.ExitStack() as held:
        # A new connection would replace one that has not authenticated.
        for _ in range(2):
            connection = held.enter_context(contextlib.closing(http.client.HTTPConnection(*address)))
            assert raw_http.request_on(connection, "GET", "/v1/basins", server.account()[1]).status == 200
        rejected = held.enter_context(socket.create_connection(address, timeout=RETRY_SECONDS_MAX))
        response = b"".join(iter(lambda: rejected.recv(65536), b""))
    head, body = response.split(b"\r\n\r\n", 1)
    assert head.startswith(b"HTTP/1.1 429 ") and b"retry-after-ms: 1000" in head
    assert json.loads(body)["code"] == "rate_limited"


# ---------------------------------------------------------------- settings


@pytest.mark.parametrize(
    "text, message",
    [
        ("200", "appends-per-second=200"),
        ("appends=200", "the valid limits are appends-per-second, bytes-per-second, burst and sessions"),
        ("appends-per-second=lots", "must be a whole number"),
        ("burst=100ms", "set appends-per-second or bytes-per-second"),
    ],
)
def test_invalid_limits_are_rejected_with_a_hint(tmp_path, text, message):
    config = tmp_path / "millrace.toml"
    config.write_text(f'stream-limits = ["{text}"]\n')
    for arguments in (["--stream-limits", text], ["--config", str(config)]):
        result = subprocess.run(
            [millrace_process.binary(), "serve", "--print-config", *arguments],
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert result.returncode == 2 and message in result.stderr, result


def test_banner_lists_the_active_limits(start):
    server = start("--token-limits", "sessions=7", "--stream-limits", "burst=50ms,bytes-per-second=4MiB")
    deadline = time.monotonic() + RETRY_SECONDS_MAX
    # The server responds to its first requests while it is still printing the banner.
    while "access tokens:" not in (banner := server.log_path.read_text()):
        assert time.monotonic() < deadline, banner
        time.sleep(0.02)
    lines = [line for line in banner.splitlines() if line.startswith("limits per")]
    assert lines == ["limits per token: sessions=7", "limits per stream: bytes-per-second=4MiB, burst=50ms"]


def test_limits_round_trip_through_the_config_file(tmp_path):
    config = tmp_path / "millrace.toml"
    config.write_text('basin-limits = ["sessions=3", "bytes-per-second = 100 MiB"]\n')
    command = [millrace_process.binary(), "serve", "--print-config", "--config"]
    printed = subprocess.run([*command, str(config)], capture_output=True, text=True, timeout=60, check=True).stdout
    assert 'basin-limits = ["bytes-per-second=100MiB", "sessions=3"]' in printed
    assert "stream-limits = []" in printed
    config.write_text(printed)
    assert subprocess.run([*command, str(config)], capture_output=True, timeout=60).returncode == 0
