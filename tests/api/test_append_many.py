"""The multiplexed append, over HTTP and gRPC: each entry behaves like a single request, and affects no other."""

import base64
import contextlib
import json
import threading

import grpc
import pytest

from harness.protocols import raw_grpc, raw_http
from harness.protocols.append_many import Call, Post
from harness.protocols.raw_grpc import field, framed
from harness.servers.millrace_process import Millrace
from harness.services.fake_s3 import Bucket

pytestmark = pytest.mark.millrace_only

PATH = "/millrace.v1.RecordService/AppendMany"
KEY = base64.b64encode(bytes(32)).decode()
ROOT = "the-root-token-of-many-streams"


def entry(stream, *bodies, **fields):
    """Returns an entry of the HTTP API, without its ID. It appends `bodies`, unless `fields` has the operation."""
    append = {"append": {"records": [{"body": body} for body in bodies]}} if bodies else {}
    return {"basin": stream.basin.name, "stream": stream.name, **append, **fields}


def numbered(entries):
    return {"entries": [{"id": number, **each} for number, each in enumerate(entries)]}


def post(account, *entries):
    """Returns the results in the order of the entries."""
    response = account.send("POST", "/appends", numbered(entries))
    assert response.status == 200, response
    results = sorted(map(json.loads, response.body.splitlines()), key=lambda result: result["id"])
    assert [result.pop("id") for result in results] == list(range(len(entries)))
    return results


def bodies(stream, headers=None):
    return [record["body"] for record in stream.read(headers, seq_num=0).json().get("records", [])]


def test_one_request_creates_and_appends_to_streams_of_several_basins(account):
    basins = [account.create_basin({"create_stream_on_append": True}) for _ in range(2)]
    streams = [basin.stream(f"user/{number}") for basin in basins for number in range(10)]
    config = {"retention_policy": {"age": 1234}}
    results = post(account, *(entry(stream, stream.name, "second", stream_config=config) for stream in streams))
    assert {result["ack"]["end"]["seq_num"] for result in results} == {2}
    assert all(bodies(stream) == [stream.name, "second"] for stream in streams)
    assert streams[0].send("GET").json()["retention_policy"] == {"age": 1234}


def test_the_stream_config_of_an_entry_can_have_any_text(account):
    stream = account.create_basin({"create_stream_on_append": True}).stream("keyed")
    (result,) = post(account, entry(stream, "first", stream_config={"compaction": {"key_header": "clé"}}))
    assert "ack" in result, result
    assert stream.send("GET").json()["compaction"]["key_header"] == "clé"


def test_an_entry_fails_alone_with_the_error_of_a_single_append(account, basin, stream):
    records = {"records": [{"body": "refused"}]}
    cases = [
        (basin.stream("missing"), records),
        (raw_http.Basin(account.target, "no-such-basin").stream("any"), records),
        (stream, records | {"match_seq_num": 7}),
        (stream, records | {"fencing_token": "other"}),
        (stream, records | {"stream_id": str(2**64 - 1)}),
        (stream, {"records": []}),
        (stream, {"records": [{}] * 1001}),
        (stream, {"records": 5}),
    ]
    *failed, stored = post(account, *(entry(to, append=body) for to, body in cases), entry(basin.create_stream(), "a"))
    singles = [to.send("POST", "/records", body) for to, body in cases]
    assert failed == [{"status": single.status, "error": single.json()} for single in singles]
    assert "ack" in stored and bodies(stream) == []


def test_a_malformed_entry_fails_alone(account, stream):
    changes = [{"match_seq_num": 3}, {"stream": 5}, {"stream": ""}, {"locate": {}}, {"stream_config": {"colour": 1}}]
    *failed, _ = post(account, *(entry(stream, "refused") | each for each in changes), entry(stream, "stored"))
    assert [result["status"] for result in failed] == [400, 400, 422, 422, 400]
    assert bodies(stream) == ["stored"]


def test_an_error_does_not_repeat_a_long_input(account, stream):
    (result,) = post(account, entry(stream, "refused") | {"x" * 100_000: 0})
    assert len(result["error"]["message"]) <= 2048


def test_a_malformed_request_stores_nothing(account, stream):
    valid = {"id": 1, **entry(stream, "refused")}
    for body, headers, advice in [
        ([[valid]], {}, "send an object"),
        ({"entries": [valid, [2, stream.basin.name, stream.name]]}, {}, "must be an object"),
        ({"entries": [valid, valid]}, {}, "its own ID"),
        ({"entries": [valid, entry(stream, "refused")]}, {}, "needs an `id`"),
        (numbered([entry(stream, "refused")] * 1001), {}, "at most 1000 entries"),
        ({"entries": [valid]}, {"s2-encryption-key": KEY}, "set `encryption_key`"),
    ]:
        assert advice in account.send("POST", "/appends", body, headers).json()["message"]
    assert post(account) == [] and bodies(stream) == []


def test_a_retry_with_a_located_id_is_stored_once(account, stream):
    stream.append("first")
    (located,) = post(account, entry(stream, locate={}))
    assert located["location"] == stream.send("POST", "/locate").json()
    assert located["location"]["tail"] == stream.tail()
    writer = {"id": "7", "batch_num": 0, "known_tail": 1}
    append = {"records": [{"body": "once"}], "stream_id": located["location"]["stream_id"], "writer": writer}
    first, second = post(account, *[entry(stream, append=append)] * 2)
    assert first == second and bodies(stream) == ["first", "once"]


def test_an_encryption_key_applies_only_to_its_entry(account, stream):
    secret = account.create_basin({"stream_cipher": "aegis-256"}).create_stream()
    results = post(
        account, *(entry(to, "a", **key) for to in (secret, stream) for key in ({"encryption_key": KEY}, {}))
    )
    assert [result.get("status") for result in results] == [None, 400, 400, None]
    assert bodies(secret, {"s2-encryption-key": KEY}) == bodies(stream) == ["a"]


def test_a_grpc_call_announces_timeouts_before_its_first_request(target, basin, stream):
    with Call(target) as call:
        assert ("millrace-entry-timeouts", "1") in call.response_headers()
        append = {"basin": basin.name, "stream": stream.name, "records": [{"body": b"record"}]}
        call.send({"id": 1, "append": append, "timeout_ms": 60_000})
        assert next(call.results).ack.end.seq_num == 1


def test_a_grpc_call_continues_after_a_failed_entry_and_ends_with_its_requests(target, basin, stream):
    with Call(target) as call:
        call.append(basin.stream("missing"), 1)
        error = next(call.results).error
        assert (error.status, error.detail.code, error.detail.no_effect) == (5, "stream_not_found", True)
        call.send({"id": 1, "locate": {"basin": basin.name, "stream": stream.name}})
        assert next(call.results).location == call.api.Locate(basin=basin.name, stream=stream.name)
        call.append(stream, 1, 2, 3)
        call.requests.put(None)
        assert sorted(result.ack.end.seq_num for result in call.results) == [1, 2, 3]


@pytest.mark.parametrize("rest", [b"\0\0", b"\0\x7f\xff\xff\xff", framed(b"\x0a\x05x"), framed(field(1, b"") * 2)])
def test_a_broken_message_ends_the_call_after_the_earlier_results(target, stream, rest):
    valid = field(1, field(1, 7) + field(2, raw_grpc.append_request(stream.basin.name, stream.name, "stored")))
    response = raw_grpc.call(target, PATH, framed(valid) + rest)
    assert response.status == grpc.StatusCode.INVALID_ARGUMENT.value[0], response.message
    assert len(list(raw_grpc.messages(response.body))) == 1 and bodies(stream) == ["stored"]


def test_each_entry_has_its_own_permission_and_rate_limit_and_a_call_ends_with_its_token(tmp_path, driver):
    arguments = ["--root-token", ROOT, "--stream-limits", "bytes-per-second=1"]
    with Millrace(tmp_path / "data", driver, arguments) as server:
        root, tenant = raw_http.Account(server.target), raw_http.Account(server.target)
        root.token = ROOT
        own, other = (root.create_basin({"create_stream_on_append": True}) for _ in range(2))
        own.token = ROOT
        scope = {"basins": {"exact": own.name}, "streams": {"prefix": "tenant/"}, "ops": ["append"]}
        issued = root.send("POST", "/access-tokens", {"id": "tenant", "scope": scope, "auto_prefix_streams": True})
        tenant.token = issued.json()["access_token"]
        fence = entry(own.stream("c"), append={"records": [raw_http.command("fence", "me")]})
        streams = [own.stream("a"), own.stream("a"), own.stream("b"), other.stream("a")]
        results = post(tenant, *(entry(stream, "x" * 1000) for stream in streams), fence)
        assert [result.get("status") for result in results] == [None, 429, None, 403, 403]
        assert results[1]["retry_after_ms"] > 0 and len(bodies(own.stream("tenant/a"))) == 1
        assert server.metric('millrace_requests_total{route="append",status="403"') == 2
        with Call(server.target, tenant.token) as call:
            call.append(own.stream("d"), 1)
            assert next(call.results).HasField("ack")
            assert root.send("DELETE", "/access-tokens/tenant").status == 204
            assert call.final_error().code == "authn"


def test_an_idle_call_ends_when_the_server_drains(tmp_path, driver):
    with Millrace(tmp_path / "data", driver) as server, Call(server.target) as call:
        call.append(raw_http.Account(server.target).create_basin().create_stream(), 1)
        assert next(call.results).HasField("ack")
        server.process.terminate()
        error = call.final_error()
        assert (error.code, error.no_effect) == ("server_draining", True)


def test_a_stalled_group_delays_and_limits_only_its_own_entries(tmp_path, driver):
    uploads_allowed = threading.Event()
    uploads_allowed.set()
    with Bucket().endpoint() as endpoint:
        endpoint.intercept = lambda request: request.operation == "PUT" and not uploads_allowed.wait(120)
        server = Millrace(tmp_path / "data", driver, ["--tier", Bucket.URL, "--worker-bytes-max", "64MiB"])
        server.environment = endpoint.environment
        with server, Call(server.target) as call, raw_http.Conversation(server.target) as http:
            basin = raw_http.Account(server.target).create_basin()
            slow, fast = basin.create_stream({"storage_class": "standard"}), basin.create_stream()
            stream_id = int(slow.send("POST", "/locate").json()["stream_id"])
            append = {"basin": basin.name, "stream": slow.name, "stream_id": stream_id, "records": [{}]}
            uploads_allowed.clear()

            body = json.dumps(numbered([entry(slow, "slow"), entry(fast, "fast")])).encode()
            http.send_head("POST", "/v1/appends", {"content-type": "application/json", "content-length": len(body)})
            http.socket.sendall(body)
            assert http.read_head() == 200 and json.loads(http.read_chunk())["id"] == 1

            for ids in (range(1000), range(1000, 1025)):
                call.send(*({"id": id, "append": append} for id in ids))
            call.append(fast, 2000)
            excess = next(call.results)
            assert (excess.id, excess.error.detail.code, excess.error.detail.no_effect) == (1024, "rate_limited", True)
            assert next(call.results).id == 2000

            # The memory budget also covers the first entry of a call. The second shows that the first has started.
            large = append | {"records": [{"body": bytes(1_000_000)}]}
            probe = append | {"records": []}
            request = call.api.types.AppendManyRequest(entries=[{"id": 1, "append": large}, {"id": 2, "append": probe}])
            calls = []
            while not calls or next(calls[-1]).results[0].id == 2:
                assert len(calls) < 20, "one connection holds more than its share"
                calls.append(call.api.AppendMany(iter([request])))

            uploads_allowed.set()
            assert all(next(call.results).HasField("ack") for _ in range(1024))
            assert "ack" in json.loads(http.read_rest())


def test_anonymous_http_entries_use_up_only_the_memory_share_of_their_basin(tmp_path, driver):
    uploads_allowed = threading.Event()
    uploads_allowed.set()
    with Bucket().endpoint() as endpoint, contextlib.ExitStack() as stack:
        endpoint.intercept = lambda request: request.operation == "PUT" and not uploads_allowed.wait(120)
        arguments = ["--tier", Bucket.URL, "--workers", "1", "--worker-bytes-max", "32MiB"]
        server = Millrace(tmp_path / "data", driver, arguments)
        server.environment = endpoint.environment
        account = raw_http.Account(stack.enter_context(server).target)
        stack.callback(uploads_allowed.set)
        greedy, other = account.create_basin(), account.create_basin()
        slow = greedy.create_stream({"storage_class": "standard"})
        body = "x" * 500_000
        # The server admits the entries of a request in one step, so no timeout can release memory between them.
        entries = [entry(slow, body), entry(greedy.create_stream(), "x"), entry(other.create_stream(), body)]
        uploads_allowed.clear()

        def statuses():
            """Returns the statuses by ID. If the slow entry is rejected, its result precedes the other two."""
            results, found = stack.enter_context(Post(server.target, entries)).results, {}
            while not found.keys() >= {1, 2}:
                result = next(results)
                found[result["id"]] = result.get("status", 200)
            return found

        attempts = (statuses() for _ in range(200))
        assert next((each for each in attempts if 0 in each), "no limit") == {0: 429, 1: 429, 2: 200}
