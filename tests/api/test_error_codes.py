"""Triggers every API error code on a real server and checks its status, code and body.

Codes that no request can trigger are listed with the reason. Together, the two sets must equal the codes in the OpenAPI
document, so a new code fails this suite until it is added here.
"""

import base64
import concurrent.futures
import http.client
import json
import os
import pathlib
import select
import socket

import pytest

from harness.protocols import raw_http
from harness.protocols.raw_http import Session
from harness.protocols.raw_subscription import Subscription, create_consumer
from harness.servers import millrace_process
from harness.services.fake_s3 import Bucket

pytestmark = pytest.mark.millrace_only

# These pairs are fixed, because clients trust a code only when it comes with its own status.
STATUSES = {
    "access_token_not_found": 404,
    "authn": 401,
    "bad_frame": 400,
    "bad_header": 400,
    "bad_json": 400,
    "bad_path": 400,
    "bad_proto": 400,
    "bad_query": 400,
    "basin_deletion_pending": 409,
    "basin_not_found": 404,
    "client_hangup": 499,
    "consumer_group_not_found": 404,
    "consumer_not_found": 404,
    "decryption_failed": 400,
    "epoch_mismatch": 409,
    "grant_not_found": 404,
    "hot_server": 502,
    "idempotency_key_conflict": 422,
    "invalid": 422,
    "lease_held": 409,
    "member_not_found": 404,
    "network_policy_denied": 403,
    "network_policy_in_use": 409,
    "network_policy_not_found": 404,
    "not_implemented": 501,
    "other": 500,
    "outcome_unknown": 409,
    "permission_denied": 403,
    "quota_exhausted": 403,
    "rate_limited": 429,
    "records_removed": 410,
    "request_timeout": 408,
    "resource_already_exists": 409,
    "schema_not_found": 404,
    "seek_conflict": 412,
    "server_draining": 503,
    "session_expired": 409,
    "storage": 500,
    "stream_deletion_pending": 409,
    "stream_not_found": 404,
    "subscription_lost": 410,
    "topic_not_found": 404,
    "transaction_conflict": 409,
    "unavailable": 503,
    "upstream_timeout": 504,
    "writer_conflict": 409,
}

UNTRIGGERABLE = {
    "other": "sent when the OS provides no random bytes or the usage thread has exited; a client cannot cause either",
    "not_implemented": "never sent: the whole API is implemented",
    "transaction_conflict": "sent when a stream was deleted and recreated with another cipher before every retry of an "
    "append: a test cannot reproduce this race reliably",
    "unavailable": "never sent: a single node has no remote dependencies",
    "upstream_timeout": "never sent: this server has no upstream service",
}

ROOT = "the-root-token-of-these-tests"
KEY = base64.b64encode(b"k" * 32).decode()
OTHER_KEY = base64.b64encode(b"o" * 32).decode()
JSON = {"content-type": "application/json"}


def access_token_not_found(account):
    return account.send("DELETE", "/access-tokens/" + raw_http.unique("missing"))


def bad_header(account):
    return account.send("GET", "/streams")


def bad_json(account):
    return account.send("POST", "/basins", None, JSON, b"{")


def bad_path(account):
    return account.send("GET", "/basins/Not-A-Name")


def bad_proto(account):
    stream = account.create_basin().create_stream()
    return stream.send("POST", "/records", None, {"content-type": "application/protobuf"}, b"\xff")


def bad_query(account):
    return account.send("GET", "/basins?limit=-1")


def bad_frame(account):
    """Converts the status and body of a session's terminal frame into a response."""
    stream = account.create_basin().create_stream()
    response = stream.send("POST", "/records", None, {"content-type": "s2s/proto"}, b"\x00\x00\x00")
    if response.status == 200:
        [(flag, payload)] = raw_http.frames(response.body)
        assert flag & raw_http.TERMINAL, response
        status, body = raw_http.terminal(payload)
        return raw_http.Response(status, {"content-type": "application/json"}, json.dumps(body).encode())
    return response


def basin_not_found(account):
    return account.send("GET", "/basins/" + raw_http.unique("basin"))


def decryption_failed(account):
    stream = account.create_basin({"stream_cipher": "aegis-256"}).create_stream()
    assert stream.append("x", headers={"s2-encryption-key": KEY}).status == 200
    return stream.read({"s2-encryption-key": OTHER_KEY}, seq_num=0)


def lease_held(account):
    stream = account.create_basin().create_stream()
    assert stream.send("POST", "/lease", {"holder": "another", "duration_ms": 60_000}).status == 200
    return stream.append("x")


def invalid(account):
    return account.create_basin().create_stream().append()


def records_removed(account):
    stream = account.create_basin().create_stream()
    stream.append("trimmed")
    stream.trim(1)
    return stream.read(seq_num=0, fail_on_gap="true")


def resource_already_exists(account):
    return account.send("POST", "/basins", {"basin": account.create_basin().name})


def stream_deletion_pending(account):
    def append_after_deletion():
        stream = account.create_basin().create_stream()
        assert stream.send("DELETE").status == 202
        response = stream.append("late")
        # The stream is purged within a second, which can be before the append arrives.
        return response.code != "stream_not_found" and response

    return millrace_process.wait_until(append_after_deletion, "an append arrives before the purge")


def stream_not_found(account):
    return account.create_basin().stream("none").read(seq_num=0)


def topic_not_found(account):
    return account.create_basin().send("GET", "/admin/kafka/topics/none")


def schema_not_found(account):
    return account.send("GET", "/admin/schemas/1")


def consumer_group_not_found(account):
    return account.create_basin().send("GET", "/admin/kafka/groups/none")


def client_hangup(account):
    """A client that half-closes its connection in the middle of a body still receives the error."""
    host, port = raw_http.host_and_port(account.target)
    with socket.create_connection((host, port), timeout=20) as connection:
        connection.sendall(
            b"POST /v1/basins HTTP/1.1\r\nhost: localhost\r\ncontent-type: "
            b"application/json\r\ncontent-length: 100\r\n\r\n{"
        )
        connection.shutdown(socket.SHUT_WR)
        return read_response(connection)


def bind_token(account):
    """Returns a new policy that excludes this machine, and the secret of a token that is bound to it."""
    name = raw_http.unique("bound")
    account.send("POST", "/network-policies", {"slug": name, "policy": {"public_net": {"cidrs": ["192.0.2.1"]}}})
    token = {"id": name, "scope": {"ops": ["list-basins"]}, "network_policy": name}
    return name, account.send("POST", "/access-tokens", token).json()["access_token"]


def network_policy_denied(account):
    return account.send("GET", "/basins", None, {"authorization": f"Bearer {bind_token(account)[1]}"})


def network_policy_in_use(account):
    return account.send("DELETE", f"/network-policies/{bind_token(account)[0]}")


def consumer_not_found(account):
    return account.create_basin().send("GET", "/consumers/none")


def grant_not_found(account):
    return account.send("DELETE", "/grants/0123456789abcdef")


def network_policy_not_found(account):
    return account.send("GET", "/network-policies/none")


def open_subscription(basin, query):
    session = Session(basin.target)
    session.send_head("GET", "/v1/subscription?" + query, {"s2-basin": basin.name, "content-type": "s2s/proto"})
    assert session.read_head() == 200
    return session


def terminal_response(session):
    payload = next(payload for flag, payload in iter(session.read_frame, None) if flag & raw_http.TERMINAL)
    status, body = raw_http.terminal(payload)
    return raw_http.Response(status, JSON, json.dumps(body).encode())


def session_expired(account):
    basin = account.create_basin()
    create_consumer(basin)
    with Subscription(basin, consumer="c") as first:
        query = f"consumer=c&member_id={first.member_id}"
        first.disconnect()
    with open_subscription(basin, query) as older, open_subscription(basin, query):
        return terminal_response(older)


def member_not_found(account):
    basin = account.create_basin()
    create_consumer(basin)
    return basin.send("POST", "/consumers/c/commit", {"cursors": [], "member_id": "0" * 32})


def seek_conflict(account):
    basin = account.create_basin()
    create_consumer(basin)
    return basin.send("POST", "/consumers/c/seek", {"to": "now", "revision": 0})


TRIGGERS = [
    seek_conflict,
    session_expired,
    member_not_found,
    access_token_not_found,
    bad_header,
    bad_json,
    bad_path,
    bad_proto,
    bad_query,
    bad_frame,
    basin_not_found,
    client_hangup,
    decryption_failed,
    consumer_not_found,
    grant_not_found,
    invalid,
    lease_held,
    network_policy_denied,
    network_policy_in_use,
    network_policy_not_found,
    records_removed,
    resource_already_exists,
    stream_deletion_pending,
    stream_not_found,
    topic_not_found,
    consumer_group_not_found,
    schema_not_found,
]


def check(code, response):
    assert (response.status, response.code) == (STATUSES[code], code), response
    assert response.headers["content-type"] == "application/json"
    assert set(response.json()) == {"code", "message"} and len(response.json()["message"]) > 5, response


def read_response(connection):
    response = http.client.HTTPResponse(connection)
    response.begin()
    return raw_http.Response(response.status, {k.lower(): v for k, v in response.getheaders()}, response.read())


@pytest.mark.parametrize("trigger", TRIGGERS, ids=lambda trigger: trigger.__name__)
def test_request_triggers_its_error_code(account, trigger):
    check(trigger.__name__, trigger(account))


# ---------------------------------------------------------------- codes that need a dedicated server


@pytest.fixture
def start(tmp_path):
    """Yields a function that starts a server with the given settings. The servers are killed after the test."""
    started = []

    def start(*arguments, **environment):
        server = millrace_process.Millrace(
            tmp_path / f"data{len(started)}", os.environ.get("MILLRACE_DRIVER", "auto"), arguments
        )
        server.environment = environment
        started.append(server)
        return server.start()

    yield start
    for server in started:
        server.kill()


def test_tokens_trigger_authn_and_permission_denied(start):
    account = raw_http.Account(start(MILLRACE_ROOT_TOKEN=ROOT).target)
    check("authn", account.send("GET", "/basins"))
    scope = {"basins": {"prefix": ""}, "ops": ["list-basins"]}
    root = {"authorization": f"Bearer {ROOT}"}
    issued = account.send("POST", "/access-tokens", {"id": "reader", "scope": scope}, root)
    reader = {"authorization": f"Bearer {issued.json()['access_token']}"}
    assert account.send("GET", "/basins", None, reader).status == 200
    check("permission_denied", account.send("POST", "/basins", {"basin": "some-basin"}, reader))
    assert raw_http.request(account.target, "GET", "/openapi.json").status == 200, "the document needs no token"


TOKENS_MAX = 10_000


@pytest.mark.full
def test_too_many_tokens_trigger_quota_exhausted(start):
    server = start()
    scope = {"ops": ["list-basins"]}

    def issue(numbers):
        host, port = raw_http.host_and_port(server.target)
        connection = http.client.HTTPConnection(host, port, timeout=30)
        for number in numbers:
            body = json.dumps({"id": f"token-{number}", "scope": scope})
            response = raw_http.request_on(connection, "POST", "/v1/access-tokens", JSON, body)
            assert response.status == 201, response
        connection.close()

    with concurrent.futures.ThreadPoolExecutor(16) as pool:
        list(pool.map(issue, (range(part, TOKENS_MAX, 16) for part in range(16))))
    response = raw_http.Account(server.target).send("POST", "/access-tokens", {"id": "one-more", "scope": scope})
    check("quota_exhausted", response)


def test_unfinished_deletion_triggers_basin_deletion_pending(start):
    with Bucket().endpoint() as endpoint:
        account = raw_http.Account(start("--tier", Bucket.URL, **endpoint.environment).target)
        basin = account.create_basin()
        assert basin.create_stream({"storage_class": "standard"}).append("x").status == 200
        # The removal of a Standard stream needs an upload, so the deletion cannot finish.
        endpoint.intercept = lambda request: request.operation == "PUT" and request.fail(503, "SlowDown")
        assert account.send("DELETE", "/basins/" + basin.name).status == 202
        check("basin_deletion_pending", account.send("POST", "/basins", {"basin": basin.name}))


def test_too_many_sessions_trigger_rate_limited(start):
    server = start("--sessions-max", "1", "--workers", "1")
    stream = raw_http.Account(server.target).create_basin().create_stream()
    with Session.read(stream) as session:
        assert session.read_head() == 200
        response = stream.read({"content-type": "s2s/proto"}, seq_num=0)
    check("rate_limited", response)
    assert int(response.headers["retry-after-ms"]) > 0


SMALL = ["--shards", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "80MiB", "--cache-bytes-max", "16MiB"]


def test_full_log_triggers_hot_server_and_corrupt_log_triggers_storage(start):
    server = start(*SMALL)
    stream = raw_http.Account(server.target).create_basin().create_stream()
    response = stream.append("x" * 1_000_000)
    for _ in range(200):
        if response.status != 200:
            break
        response = stream.append("x" * 1_000_000)
    check("hot_server", response)
    assert stream.read(seq_num=0, count=1).status == 200, "reads must still succeed"
    first = sorted(pathlib.Path(server.data).rglob("*.seg"))[0]
    with open(first, "r+b") as segment:
        segment.seek(64 << 10)
        segment.write(os.urandom(8 << 20))
        os.fsync(segment.fileno())
    check("storage", stream.read(seq_num=2, count=1))


def test_draining_server_returns_server_draining(start):
    # Each worker starts draining independently. With one worker, every request after the first 503 also gets a 503.
    server = start("--workers", "1")
    account = raw_http.Account(server.target)
    stream = account.create_basin().create_stream()
    # An open session keeps the server from exiting immediately.
    with Session.append(stream) as session:
        assert session.read_head() == 200
        server.start_drain()
        check("server_draining", account.send("GET", "/basins"))
        assert raw_http.request(server.target, "GET", "/openapi.json").status == 200, (
            "the document must still be served"
        )
        session.finish_body()
        session.read_rest()
    assert server.process.wait(millrace_process.STOP_SECONDS_MAX) == 0


def test_stopping_server_triggers_subscription_lost(start):
    server = start()
    with open_subscription(raw_http.Account(server.target).create_basin(), "prefix=") as session:
        server.process.terminate()
        check("subscription_lost", terminal_response(session))


# ---------------------------------------------------------------- request timeout


@pytest.mark.full
def test_body_that_takes_two_minutes_triggers_request_timeout(target):
    """The server waits 120 s for a body. One byte every 5 s keeps the 30 s idle timeout from closing the connection."""
    with socket.create_connection(raw_http.host_and_port(target), timeout=30) as connection:
        head = ["POST /v1/basins HTTP/1.1", "host: localhost", "content-type: application/json", "content-length: 1000"]
        connection.sendall("\r\n".join([*head, "", "{"]).encode())
        for _ in range(30):
            if select.select([connection], [], [], 5)[0]:
                break
            connection.sendall(b" ")
        response = http.client.HTTPResponse(connection)
        response.begin()
        headers = {name.lower(): value for name, value in response.getheaders()}
        check("request_timeout", raw_http.Response(response.status, headers, response.read()))


# ---------------------------------------------------------------- completeness


TRIGGERED_SEPARATELY = {
    # Only gRPC has these two: see test_idempotent_appends.py.
    "outcome_unknown",
    "writer_conflict",
    # See test_epochs.py and test_idempotency_keys.py.
    "epoch_mismatch",
    "idempotency_key_conflict",
    "authn",
    "permission_denied",
    "basin_deletion_pending",
    "quota_exhausted",
    "rate_limited",
    "hot_server",
    "storage",
    "server_draining",
    "request_timeout",
    "subscription_lost",
}


def test_every_documented_code_is_triggered_or_listed_as_untriggerable(validate_responses):
    triggered = {trigger.__name__ for trigger in TRIGGERS} | TRIGGERED_SEPARATELY
    assert not triggered & set(UNTRIGGERABLE)
    assert triggered | set(UNTRIGGERABLE) == set(validate_responses.codes()) == set(STATUSES)
    description = validate_responses.value["components"]["schemas"]["Error"]["description"]
    for code, status in STATUSES.items():
        assert f"- `{code}` ({status}): " in description, code
