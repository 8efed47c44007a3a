"""Authorization is checked when an operation executes, so a request fails if its token expires or is revoked first.

Also checks that a server always keeps an administrator, and never keeps a root token that should be revoked.
"""

import datetime
import json
import socket
import subprocess
import time

import grpc
import h2.config
import h2.connection
import h2.events
import pytest

from harness.protocols import raw_grpc, raw_http
from harness.protocols.append_many import Call
from harness.servers import millrace_process

ROOT = "the-root-token-of-these-attacks"
EVERYTHING = {"basins": {"prefix": ""}, "streams": {"prefix": ""}, "access_tokens": {"prefix": ""}}
ALL_GROUPS = {group: {"read": True, "write": True} for group in ("account", "basin", "stream")}


def send(server, token, method, path, value=None, basin=None):
    headers = {"authorization": f"Bearer {token}", **({"s2-basin": basin} if basin else {})}
    body = None
    if value is not None:
        headers["content-type"], body = "application/json", json.dumps(value)
    return raw_http.request(server.target, method, "/v1" + path, headers, body)


def issue(server, token, name, **fields):
    scope = {**EVERYTHING, "op_groups": ALL_GROUPS, **fields.pop("scope", {})}
    response = send(server, token, "POST", "/access-tokens", {"id": name, "scope": scope, **fields})
    assert response.status == 201, response
    return response.json()["access_token"]


def time_in(seconds):
    return (datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(seconds=seconds)).isoformat()


class PartialRequest:
    """An HTTP/1.1 request whose last two body bytes are withheld until `finish`."""

    def __init__(self, server, token, method, path, value, basin):
        body = json.dumps(value).encode()
        self.conversation = raw_http.Conversation(server.target)
        headers = {
            "authorization": f"Bearer {token}",
            "s2-basin": basin,
            "content-length": len(body),
            "content-type": "application/json",
        }
        self.conversation.send_head(method, "/v1" + path, headers)
        self.conversation.socket.sendall(body[:-2])
        self.rest = body[-2:]

    def finish(self):
        with self.conversation as conversation:
            conversation.socket.sendall(self.rest)
            return conversation.read_head(), conversation.received_body()


class PartialCall:
    """A gRPC call that withholds the end of its message, or the first message of a session, until `finish`."""

    def __init__(self, server, token, path, message, keep=2):
        self.connection = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="utf-8"))
        self.socket = socket.create_connection(raw_http.host_and_port(server.target), timeout=10)
        self.connection.initiate_connection()
        head = {
            ":method": "POST",
            ":scheme": "http",
            ":path": "/millrace.v1." + path,
            ":authority": "localhost",
            "te": "trailers",
            "content-type": "application/grpc",
            "authorization": f"Bearer {token}",
        }
        self.connection.send_headers(1, list(head.items()))
        message = raw_grpc.framed(message)
        keep = min(keep, len(message))
        if len(message) > keep:
            self.connection.send_data(1, message[:-keep])
        self.rest = message[-keep:]
        self.socket.sendall(self.connection.data_to_send())

    def finish(self):
        """Sends the withheld bytes and returns the gRPC status."""
        self.connection.send_data(1, self.rest, end_stream=True)
        self.socket.sendall(self.connection.data_to_send())
        response = raw_grpc.Response()
        with self.socket:
            while True:
                for event in self.connection.receive_data(self.socket.recv(65536)):
                    if isinstance(event, h2.events.ResponseReceived):
                        response.head = dict(event.headers)
                    elif isinstance(event, h2.events.TrailersReceived):
                        response.trailers = dict(event.headers)
                    elif isinstance(event, h2.events.StreamEnded):
                        return response.status


@pytest.fixture
def server(serve):
    server = serve(environment={"MILLRACE_ROOT_TOKEN": ROOT})
    assert send(server, ROOT, "POST", "/basins", {"basin": "the-basin"}).status == 201
    for stream in ("rest", "first", "call", "session", "changed", "leased"):
        assert send(server, ROOT, "POST", "/streams", {"stream": stream}, "the-basin").status == 201
    return server


def revoked(server):
    """Returns a token and a function that revokes it."""

    def end():
        assert send(server, ROOT, "DELETE", "/access-tokens/victim").status == 204

    return issue(server, ROOT, "victim"), end


def expired(server):
    token = issue(server, ROOT, "victim", expires_at=time_in(2.5))
    return token, lambda: time.sleep(2.6)


@pytest.mark.parametrize("ending", [revoked, expired])
def test_request_fails_if_its_token_ends_before_it_completes(server, ending):
    token, end = ending(server)
    record = {"records": [{"body": "too late"}]}
    scope = {**EVERYTHING, "op_groups": ALL_GROUPS}
    config = {"default_stream_config": {"retention_policy": {"age": 77}}}
    entry = {"id": 1, "basin": "the-basin", "stream": "rest", "append": record}
    multiplexed = PartialRequest(server, token, "POST", "/appends", {"entries": [entry]}, "the-basin")
    requests = {
        name: PartialRequest(server, token, method, path, value, "the-basin")
        for name, method, path, value in [
            ("append", "POST", "/streams/rest/records", record),
            ("legacy append", "POST", "/the-basin/first", {"records": [{"body": "bGF0ZQ=="}]}),
            ("issue", "POST", "/access-tokens", {"id": "child", "scope": scope}),
            ("create basin", "POST", "/basins", {"basin": "made-too-late"}),
            ("ensure basin", "PUT", "/basins/ensured-too-late", {"config": {}}),
            ("reconfigure basin", "PATCH", "/basins/the-basin", config),
            ("create stream", "POST", "/streams", {"stream": "made"}),
            ("ensure stream", "PUT", "/streams/ensured", {}),
            ("reconfigure stream", "PATCH", "/streams/changed", {"retention_policy": {"age": 77}}),
            ("lease", "POST", "/streams/leased/lease", {"holder": "victim", "duration_ms": 60000}),
        ]
    }
    field = raw_grpc.field
    entries = field(1, field(1, 1) + field(2, raw_grpc.append_request("the-basin", "call", b"late")))
    calls = {
        name: PartialCall(server, token, path, message, keep)
        for name, path, message, keep in [
            ("append", "RecordService/Append", raw_grpc.append_request("the-basin", "call", b"late"), 2),
            ("multiplexed append", "RecordService/AppendMany", entries, 2),
            ("session", "RecordService/AppendSession", raw_grpc.append_request("the-basin", "session", b"late"), 1000),
            ("create basin", "BasinService/CreateBasin", field(1, "called-too-late"), 2),
            ("delete basin", "BasinService/DeleteBasin", field(1, "the-basin"), 2),
            ("delete stream", "StreamService/DeleteStream", field(1, "the-basin") + field(2, "rest"), 2),
            ("list basins", "BasinService/ListBasins", field(1, "the"), 2),
        ]
    }
    time.sleep(0.2)
    end()
    responses = {name: partial.finish() for name, partial in requests.items()}
    assert {name: status for name, (status, _) in responses.items()} == dict.fromkeys(requests, 401)
    assert all(json.loads(body)["code"] == "authn" for _, body in responses.values()), responses
    # The status is 200, unless a slow machine has let the token end before the headers.
    assert b'"code":"authn"' in multiplexed.finish()[1]
    assert {name: call.finish() for name, call in calls.items()} == dict.fromkeys(calls, 16)
    for stream in ("rest", "first", "call", "session"):
        tail = send(server, ROOT, "GET", f"/streams/{stream}/records/tail", basin="the-basin").json()["tail"]
        assert tail["seq_num"] == 0, stream
    names = [basin["name"] for basin in send(server, ROOT, "GET", "/basins").json()["basins"]]
    assert names == ["the-basin"]
    streams = [stream["name"] for stream in send(server, ROOT, "GET", "/streams", basin="the-basin").json()["streams"]]
    assert streams == sorted(["rest", "first", "call", "session", "changed", "leased"])
    assert "77" not in str(send(server, ROOT, "GET", "/basins/the-basin").json())
    assert send(server, ROOT, "GET", "/streams/changed", basin="the-basin").json()["retention_policy"].get("age") != 77
    tokens = [token["id"] for token in send(server, ROOT, "GET", "/access-tokens").json()["access_tokens"]]
    assert "child" not in tokens
    assert send(server, ROOT, "GET", "/streams/leased/lease", basin="the-basin").json()["lease"] is None


def test_lease_is_not_granted_to_a_waiter_whose_token_was_revoked(server):
    token = issue(server, ROOT, "victim")
    held = send(server, ROOT, "POST", "/streams/leased/lease", {"holder": "first", "duration_ms": 60000}, "the-basin")
    assert held.status == 200, held
    body = json.dumps({"holder": "second", "duration_ms": 60000, "wait_ms": 20000})
    with raw_http.Conversation(server.target) as waiting:
        waiting.send_head(
            "POST",
            "/v1/streams/leased/lease",
            {
                "authorization": f"Bearer {token}",
                "s2-basin": "the-basin",
                "content-type": "application/json",
                "content-length": len(body),
            },
        )
        waiting.socket.sendall(body.encode())
        time.sleep(0.2)
        assert send(server, ROOT, "DELETE", "/access-tokens/victim").status == 204
        assert (waiting.read_head(), json.loads(waiting.received_body())["code"]) == (401, "authn")
    released = send(server, ROOT, "DELETE", f"/streams/leased/lease?token={held.json()['token']}", basin="the-basin")
    assert released.status == 204, released
    # A request that was still waiting would get the lease now.
    time.sleep(0.5)
    assert send(server, ROOT, "GET", "/streams/leased/lease", basin="the-basin").json()["lease"] is None


def test_inputs_of_a_session_that_come_after_the_revocation_are_not_appended(server):
    token = issue(server, ROOT, "victim")
    basin = raw_http.Basin(server.target, "the-basin")
    with raw_http.Session.append(basin.stream("session"), {"authorization": f"Bearer {token}"}) as session:
        session.send_frame(raw_http.append_input([b"in time"]))
        assert session.read_head() == 200 and session.read_ack()["end"]["seq_num"] == 1
        # Send the next input except for its last byte.
        frame = raw_http.frame(raw_http.append_input([b"too late"]))
        session.send_chunk(frame[:-1])
        assert send(server, ROOT, "DELETE", "/access-tokens/victim").status == 204
        session.send_chunk(frame[-1:])
        status, body = session.read_terminal()
        assert (status, body["code"]) == (401, "authn")
    tail = send(server, ROOT, "GET", "/streams/session/records/tail", basin="the-basin").json()["tail"]
    assert tail["seq_num"] == 1


def test_open_multiplexed_append_ends_when_its_token_expires(server):
    token, end = expired(server)
    basin = raw_http.Basin(server.target, "the-basin")
    basin.token = ROOT
    # On a slow machine, the token expires before the first entry. The test then checks less, but passes.
    with Call(server.target, token) as call, pytest.raises(grpc.RpcError) as ended:
        call.append(basin.stream("first"), 1)
        next(call.results)
        end()
        call.append(basin.stream("call"), 2)
        # Until the server has ended the call, it rejects each entry.
        assert all(result.error.detail.code == "authn" for result in call.results)
    assert ended.value.code() == grpc.StatusCode.UNAUTHENTICATED
    assert basin.stream("call").tail()["seq_num"] == 0


# ---------------------------------------------------------------- lockout protection


def printed_after(server, prefix):
    """Returns the rest of the last output line with this prefix. Waits, because serving may start before printing."""
    until = time.monotonic() + 10
    while time.monotonic() < until:
        lines = [line for line in server.log_path.read_text().splitlines() if line.startswith(prefix)]
        if lines:
            return lines[-1].removeprefix(prefix)
        time.sleep(0.05)
    raise AssertionError(server.log_end())


def generated_token(server):
    return printed_after(server, "export S2_ACCESS_TOKEN=")


def test_last_administrator_token_cannot_be_revoked(serve):
    server = serve("--auth", "required", "--root-token-out", "-")
    root = generated_token(server)
    manager_scope = {"op_groups": {}, "ops": ["issue-access-token", "revoke-access-token"]}
    manager = issue(server, root, "manager", scope=manager_scope)
    narrow = issue(server, root, "narrow", scope={"basins": {"prefix": "a"}})
    for caller in (manager, narrow, root):
        response = send(server, caller, "DELETE", "/access-tokens/root")
        assert (response.status, response.code) == (422, "invalid") and "last" in response.json()["message"], response
    assert send(server, root, "POST", "/basins", {"basin": "still-possible"}).status == 201
    issue(server, root, "short", expires_at=time_in(1))
    time.sleep(1.1)
    assert send(server, manager, "DELETE", "/access-tokens/root").status == 422, "an expired token must not count"
    second = issue(server, root, "second")
    assert send(server, manager, "DELETE", "/access-tokens/root").status == 204
    assert send(server, manager, "DELETE", "/access-tokens/second").status == 422
    assert send(server, root, "GET", "/basins").status == 401
    assert send(server, second, "POST", "/basins", {"basin": "possible-again"}).status == 201


def test_configured_root_token_revokes_the_generated_one(serve, tmp_path):
    server = serve("--auth", "required", "--root-token-out", "-")
    lost = generated_token(server)
    other = issue(server, lost, "other")
    assert server.terminate() == 0
    (tmp_path / "root").write_text(ROOT + "\n")
    server = serve("--root-token-file", str(tmp_path / "root"))
    assert "was revoked" in printed_after(server, "the previously generated root token")
    assert [send(server, token, "GET", "/basins").status for token in (lost, other, ROOT)] == [401, 200, 200]
    # A configured root token prevents lockout, so the last stored token can be revoked.
    assert send(server, ROOT, "DELETE", "/access-tokens/other").status == 204
    assert server.terminate() == 0
    server.log_path.unlink()
    server = serve("--auth", "required", "--root-token-out", "-")
    assert send(server, lost, "GET", "/basins").status == 401, "the token should stay revoked"
    assert send(server, generated_token(server), "POST", "/basins", {"basin": "created-again"}).status == 201


def test_root_token_file_is_removed_when_its_token_is_revoked(serve, tmp_path):
    server = serve("--auth", "required")
    printed_after(server, "export S2_ACCESS_TOKEN")
    file = server.data / "root-token"
    assert send(server, file.read_text().strip(), "GET", "/basins").status == 200
    assert server.terminate() == 0
    server.start()
    assert file.exists(), "the root token is still valid, so its file should remain"
    assert server.terminate() == 0
    (tmp_path / "root").write_text(ROOT + "\n")
    server = serve("--root-token-file", str(tmp_path / "root"))
    printed_after(server, "the previously generated root token")
    assert f"removed the file of a revoked root token path={file}" in server.log_end(1 << 20)
    assert not file.exists() and (tmp_path / "root").exists()


@pytest.mark.parametrize("given", ["variable", "flag", "file", "variable of a file", "settings"])
def test_empty_root_token_prevents_startup(tmp_path, given):
    (tmp_path / "empty").write_text("\n")
    (tmp_path / "millrace.toml").write_text('root-token = ""\n')
    arguments, environment = {
        "variable": ([], {"MILLRACE_ROOT_TOKEN": ""}),
        "flag": (["--root-token", ""], {}),
        "file": (["--root-token-file", str(tmp_path / "empty")], {}),
        "variable of a file": ([], {"MILLRACE_ROOT_TOKEN_FILE": ""}),
        "settings": (["--config", str(tmp_path / "millrace.toml")], {}),
    }[given]
    server = millrace_process.Millrace(tmp_path / "data", arguments=arguments)
    server.environment = environment
    server.spawn()
    try:
        assert server.process.wait(20) == 2, server.log_end()
    except subprocess.TimeoutExpired:
        pytest.fail("the server started without authentication")
    finally:
        server.kill()
    assert "is set but empty" in server.log_end()
    assert not (tmp_path / "data").exists()
