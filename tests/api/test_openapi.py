"""Checks that `/openapi.json` matches the server.

The tests call every operation and validate its responses, and check that the server accepts exactly the request bodies
that the document permits.
"""

import concurrent.futures
import http.server
import json
import threading
import time
import urllib.parse

import openapi_spec_validator
import pytest

from harness.checks import openapi
from harness.protocols import raw_http, raw_subscription
from harness.protocols.raw_http import append_input, frame
from harness.servers.millrace_process import Millrace, free_port
from openapi_bodies import body_cases

pytestmark = pytest.mark.millrace_only


@pytest.fixture(scope="module")
def document(target):
    return openapi.Document(target)


@pytest.fixture
def witness(document, monkeypatch):
    # The suite-wide validator may already be installed. This one separately records the responses that it sees.
    witness = openapi.Witness(document, raw_http.request)
    monkeypatch.setattr(raw_http, "request", witness)
    return witness


class SchemaRegistry(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = json.dumps({"schema": '"string"'}).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def account_with_schema_registry(tmp_path, driver):
    with http.server.ThreadingHTTPServer(("127.0.0.1", free_port()), SchemaRegistry) as registry:
        threading.Thread(target=registry.serve_forever, args=(0.02,), daemon=True).start()
        server = Millrace(
            tmp_path / "data", driver, ["--schema-registry-url", f"http://127.0.0.1:{registry.server_port}"]
        )
        server.environment["no_proxy"] = server.environment["NO_PROXY"] = "*"
        with server:
            yield raw_http.Account(server.target)
        registry.shutdown()


@pytest.mark.ci
def test_the_document_is_valid(document):
    openapi_spec_validator.validate(document.value)
    assert document.value["openapi"].startswith("3.1.")
    assert document.value["servers"][0]["url"] == "/"


def test_document_is_compressed_on_request(target, document):
    response = raw_http.request(target, "GET", "/openapi.json", {"accept-encoding": "gzip"})
    assert response.headers["content-encoding"] == "gzip" and json.loads(openapi.plain(response)) == document.value
    assert "etag" not in response.headers


# ---------------------------------------------------------------- calls of every operation


def call_server_endpoints(account):
    raw_http.request(account.target, "GET", "/", {"accept": "application/json"})
    for path in ("/", "/health", "/ping", "/livez", "/readyz", "/caughtupz", "/metrics", "/openapi.json"):
        assert raw_http.request(account.target, "GET", path).status == 200


def call_basins(account):
    name = raw_http.unique("basin")
    account.send("POST", "/basins", {"basin": name})
    account.send("GET", f"/basins?prefix={name}&limit=1")
    account.send("GET", "/basins/" + name)
    account.send("PUT", "/basins/" + name, {"config": {"create_stream_on_read": True}})
    account.send("PUT", "/basins/" + raw_http.unique("basin"))
    account.send(
        "PATCH",
        "/basins/" + name,
        {"default_stream_config": {"retention_policy": {"infinite": {}}}, "stream_cipher": "aegis-256"},
    )
    account.send("GET", "/basins/" + name)
    account.send("DELETE", "/basins/" + name)
    account.send("GET", f"/basins?prefix={name}")


def call_streams(account):
    basin = account.create_basin()
    stream = basin.create_stream()
    basin.send("GET", f"/streams?prefix={stream.name}")
    basin.send("PUT", "/streams/" + raw_http.unique("stream"))
    for config in (
        {"timestamping": {"mode": "arrival"}, "delete_on_empty": {"min_age_secs": 9}},
        {"storage_class": "native"},
    ):
        stream.send("PUT", "", config)
        stream.send("GET")
        stream.send("PATCH", "", {"timestamping": {"uncapped": True}})
    stream.send("DELETE")
    basin.send("GET", f"/streams?prefix={stream.name}")


def call_records(account):
    stream = account.create_basin().create_stream()
    stream.append("a", "b")
    stream.append_records([{"headers": [["name", "value"]]}])
    stream.append("x", match_seq_num=9)
    stream.append("x", fencing_token="unknown")
    stream.read(seq_num=9)
    stream.read(seq_num=0)
    stream.read(seq_num=3, wait=1)
    stream.read({"accept": "application/protobuf"}, seq_num=0)
    stream.read({"accept": "text/event-stream"}, seq_num=0, count=2)
    stream.read({"content-type": "s2s/proto"}, seq_num=0, count=2)
    proto = {"content-type": "application/protobuf", "accept": "application/protobuf"}
    stream.send("POST", "/records", None, proto, append_input([b"c"]))
    stream.send("POST", "/records", None, {"content-type": "s2s/proto"}, frame(append_input([b"d"])))
    stream.send("GET", "/records/tail")
    stream.send("POST", "/locate")
    entry = {"id": 1, "basin": stream.basin.name, "stream": stream.name, "locate": {}}
    account.send("POST", "/appends", {"entries": [entry]})
    stream.send("GET", "/description")
    doomed = stream.basin.create_stream()
    doomed.send("PATCH", doomed.incarnation(), {})
    doomed.send("DELETE", doomed.incarnation())
    path = f"/{stream.basin.name}/{raw_http.segment(stream.name)}"
    account.send("POST", path, {"records": [{"body": "aGk="}]})
    account.send("POST", path, {"records": [{"body": "aGk="}], "latest_seq_num": 99})


def call_leases(account):
    stream = account.create_basin().create_stream()
    stream.send("GET", "/lease")
    token = stream.send("POST", "/lease", {"holder": "one", "duration_ms": 60_000}).json()["token"]
    stream.send("GET", "/lease")
    assert stream.send("POST", "/lease", {"holder": "two", "duration_ms": 1000}).status == 409
    stream.send("PUT", "/lease", {"token": token})
    stream.send("DELETE", "/lease?token=" + token)
    assert stream.send("PUT", "/lease", {"token": token}).status == 409
    assert stream.send("DELETE", "/lease?token=" + token).status == 409
    stream.send("POST", "/epoch/clear", {"epoch": 1})


def call_access_tokens(account):
    token = raw_http.unique("token")
    scope = {
        "basins": {"exact": "some-basin"},
        "streams": {"prefix": "a"},
        "op_groups": {"stream": {"read": True}},
        "ops": ["trim"],
    }
    account.send("POST", "/access-tokens", {"id": token, "scope": scope, "expires_at": "2126-01-31T12:00:00.5Z"})
    assert account.send("GET", f"/access-tokens?prefix={token}").json()["access_tokens"]
    account.send("DELETE", "/access-tokens/" + token)


def call_consumers(account):
    basin = account.create_basin()
    basin.send("POST", "/consumers", {"consumer": "c", "prefix": "a/", "start": "earliest"})
    assert basin.send("GET", "/consumers").json()["consumers"]
    revision = basin.send("GET", "/consumers/c").json()["revision"]
    basin.create_stream(name="a/1").append("x")
    basin.send("GET", "/consumers/c/streams")
    for status in (200, 412):
        assert basin.send("POST", "/consumers/c/seek", {"to": "now", "revision": revision}).status == status
    basin.send("DELETE", "/consumers/c")


def call_subscriptions(account):
    basin = account.create_basin()
    for name, headers in (("events", {}), ("frames", {"content-type": "s2s/proto"})):
        raw_subscription.create_consumer(basin, name)
        raw_subscription.commit(basin, [], name)
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            response = pool.submit(basin.send, "GET", f"/subscription?consumer={name}", None, headers)
            raw_subscription.wait_for_members(basin, 1, name)
            # The response is complete once its consumer has been deleted.
            basin.send("DELETE", f"/consumers/{name}")
            assert response.result().status == 200


def call_grants(account):
    grant = {"ops": ["read"], "basins": {"exact": "some-basin"}, "streams": {"prefix": "a"}}
    added = account.send("POST", "/grants", {"principal": raw_http.unique("principal"), "grant": grant}).json()
    assert account.send("GET", "/grants").json()["grants"]
    account.send("DELETE", "/grants/" + added["id"])


def call_network_policies(account):
    slug = raw_http.unique("policy")
    account.send("POST", "/network-policies", {"slug": slug, "policy": {"public_net": {"cidrs": ["10.0.0.0/8"]}}})
    account.send("GET", "/network-policies")
    account.send("GET", "/network-policies/" + slug)
    account.send("POST", "/access-tokens", {"id": slug, "scope": {"ops": ["read"]}, "network_policy": slug})
    assert account.send("GET", f"/access-tokens?prefix={slug}").json()["access_tokens"]
    account.send("DELETE", "/access-tokens/" + slug)
    account.send("DELETE", "/network-policies/" + slug)


def call_rate_limits(account):
    path = "/rate-limits?principal=" + raw_http.unique("principal")
    account.send("PUT", path, {"sessions": 1})
    assert account.send("GET", "/rate-limits").json()["rate_limits"]
    account.send("DELETE", path)


def call_metrics(account):
    basin = account.create_basin()
    now = int(time.time())
    for path, sets in [
        ("", ["active-basins", "account-ops", "estimated-billable-usage"]),
        ("/" + basin.name, ["append-ops", "append-throughput", "read-ops", "read-throughput", "basin-ops", "storage"]),
        (f"/{basin.name}/stream", ["storage"]),
    ]:
        for name in sets:
            account.send("GET", f"/metrics{path}?set={name}&start={now - 7200}&end={now}")
    account.send("GET", "/metrics?set=token-activity&token_id=root")


def call_backup(account):
    first_page_of_group_1 = b"\xff\xff\xff\xff\x01\0\0\0\x02\0\0\0\x10\x01"
    account.send("POST", "/backup", headers={"content-type": "application/octet-stream"}, body=first_page_of_group_1)


def call_restore(account):
    basin, destination = account.create_basin(), {"destination": {"stream": "copy"}, "config": {}}

    def send(step):
        body = json.dumps({"source": "backup", "step": step}).encode()
        response = basin.send("POST", "/restore", headers={"content-type": "application/octet-stream"}, body=body)
        assert response.status == 200, response
        return response.json()

    stream_id = send({"begin": destination})["stream_id"]
    send({"finish": {**destination, "stream_id": stream_id, "first_seq_num": 0, "end_seq_num": 0}})
    assert basin.stream("copy").send("GET", "/records/tail").status == 200


def call_locations(account):
    account.send("GET", "/locations")
    name = account.send("GET", "/locations/default").json()["name"]
    account.send("PUT", "/locations/default", name)


def call_admin(account):
    basin = account.create_basin()
    for path in ("identity", "cluster", "history", "settings", "kafka/topics", "kafka/groups", "kafka/transactions"):
        basin.send("GET", "/admin/" + path)
    account.send("GET", "/admin/unhealthy-consumers")
    headers = {"content-type": "application/octet-stream"}
    account.send("POST", "/admin/cluster/commands", headers=headers, body=b'{"type": "get-map", "digest": 0}')
    basin.send("GET", "/admin/kafka/aborted/" + raw_http.segment(basin.create_stream().name))
    for path in ("topics", "groups", "aborted"):
        assert basin.send("GET", f"/admin/kafka/{path}/none").status == 404


def call_topics_and_groups(account):
    """These work although this server has no Kafka listener."""
    basin = account.create_basin()
    for method, path, body, status in [
        ("POST", "topics", {"name": "t"}, 201),
        ("POST", "topics", {"name": "t"}, 409),
        ("POST", "topics/t/partitions", {"partitions_count": 2}, 204),
        ("PATCH", "topics/t/config", {"set": {"retention.ms": "60000"}}, 204),
        ("GET", "topics/t/config", None, 200),
        ("GET", "topics/t", None, 200),
        ("POST", "groups/g/offsets", {"resets": [{"topic": "t", "to": {"timestamp_ms": 1}}]}, 200),
        ("GET", "groups/g", None, 200),
        ("DELETE", "groups/g/offsets?topic=t&partitions=0", None, 204),
        ("DELETE", "groups/g", None, 204),
        ("DELETE", "topics/t", None, 204),
    ]:
        response = basin.send(method, "/admin/kafka/" + path, body)
        assert response.status == status, (method, path, response)


CALLS = [
    call_admin,
    call_topics_and_groups,
    call_server_endpoints,
    call_backup,
    call_restore,
    call_basins,
    call_streams,
    call_records,
    call_leases,
    call_access_tokens,
    call_consumers,
    call_subscriptions,
    call_grants,
    call_network_policies,
    call_rate_limits,
    call_metrics,
    call_locations,
]

# Error statuses that are specific to an operation.
OPERATION_ERROR_STATUSES = (409, 412, 416)


@pytest.mark.smoke
def test_every_operation_responds_as_documented(account, account_with_schema_registry, document, witness):
    for calls in CALLS:
        calls(account)
    assert account_with_schema_registry.send("GET", "/admin/schemas/1").json()["schema"] == '"string"'
    expected = set()
    for (method, template), operation in document.operations().items():
        for status, response in operation["responses"].items():
            media_types = response.get("content", {None: None})
            if (
                status.startswith("2")
                or (template.endswith("/lease") and method != "GET" and status == "409")
                or status in ("412", "416")
            ):
                expected |= {(method, template, int(status), media_type) for media_type in media_types}
    missing = expected - witness.seen
    assert not missing
    assert {(method, template) for method, template, *_ in filter(None, witness.seen)} == set(document.operations())


def test_validator_detects_extra_and_missing_keys(document, stream):
    response = stream.send("GET", "/records/tail")
    path = f"/v1{stream.path}/records/tail"
    assert document.check("GET", path, response)
    for body in [
        {"tail": {"seq_num": 0}},
        {"tail": {"seq_num": 0, "timestamp": 0, "more": 1}},
        {},
        {"tail": {"seq_num": -1, "timestamp": 0}},
    ]:
        with pytest.raises(AssertionError):
            document.check("GET", path, raw_http.Response(200, response.headers, json.dumps(body).encode()))
    with pytest.raises(AssertionError, match="has no 201"):
        document.check("GET", path, raw_http.Response(201, response.headers, response.body))
    with pytest.raises(AssertionError, match="has no header x-new"):
        document.check("GET", path, raw_http.Response(200, {**response.headers, "x-new": "1"}, response.body))
    with pytest.raises(AssertionError):
        body = b'{"code":"bad_json","message":"a code that this operation never has"}'
        document.check("GET", path, raw_http.Response(400, {"content-type": "application/json"}, body))


# -------- bodies: accepted exactly when the document permits them


def test_server_accepts_exactly_the_bodies_that_the_document_permits(account, document):
    mismatches, tried = [], set()
    for method, path, bodies, headers in body_cases(account):
        verdicts = set()
        for body in bodies:
            actual_path = path() if callable(path) else path
            template = document.template("/v1" + actual_path)
            permitted = document.permits(method, template, body)
            sent = {"content-type": "application/json", **headers}
            response = account.send(method, actual_path, None, sent, json.dumps(body).encode())
            assert response.status in (200, 201, 204, 400, 422), response
            verdicts.add(permitted)
            if permitted != (response.status < 300):
                mismatches.append(
                    f"{method} {template} {json.dumps(body)[:200]}: permitted {permitted}, but {response}"
                )
        assert verdicts == {True, False}, f"{method} {template}: the cases must include valid and invalid bodies"
        tried.add((method, template))
    assert not mismatches, "\n".join(mismatches)
    with_json = {
        key
        for key, op in document.operations().items()
        if "application/json" in op.get("requestBody", {}).get("content", {})
    }
    assert tried == with_json


# ---------------------------------------------------------------- parameters


NUMBERS = ["0", "1", "-1", "1.5", "x", "", str(2**32 - 1), str(2**32), str(2**64 - 1), str(2**64)]
NAMES = [
    "",
    "a",
    "a-",
    "-a",
    "A",
    "my-basin",
    "a" * 48,
    "a" * 49,
    "a" * 96,
    "a" * 97,
    "a" * 512,
    "a" * 513,
    "a\0",
    ".",
    "..",
]
KEYS = ["", "x", "A" * 43 + "=", "A" * 44, "A" * 42 + "B=", "A" * 43, "_" * 43 + "="]
PARAMETERS = {
    "prefix": NAMES,
    "start_after": NAMES,
    "limit": NUMBERS,
    "seq_num": NUMBERS,
    "end_seq_num": NUMBERS,
    "timestamp": NUMBERS,
    "tail_offset": NUMBERS,
    "count": NUMBERS,
    "bytes": NUMBERS,
    "until": NUMBERS,
    "offset": NUMBERS,
    "since_ms": NUMBERS,
    "scope": ["node", "cluster", "x", ""],
    "wait": ["0", "1", "-1", "x", "1.5", str(2**32)],
    "keep_issued": ["true", "false", "1", ""],
    "fail_on_gap": ["true", "false", "1", ""],
    "clamp": ["true", "false", "yes", "", "TRUE", "1"],
    "sizes": ["true", "false", "yes", "", "1"],
    "basin": NAMES,
    "topic": NAMES,
    "consumer": NAMES,
    "member_id": ["", "x", "0" * 32],
    "member_name": ["", "a", "a" * 128, "a" * 129],
    "commit_timeout_secs": NUMBERS,
    "concurrency": NUMBERS,
    "batch_records_max": NUMBERS,
    "stream_id": NUMBERS,
    "keepalive_ms": [*NUMBERS, "99", "100", "60000", "60001"],
    "include_commands": ["true", "false", "yes", "", "1"],
    "token_id": NAMES,
    "principal": [*NAMES, "a" * 256, "a" * 257],
    "partitions": [*NUMBERS, "0,1", "0,", "0, 1"],
    "token": ["", "a", "x" * 36, "x" * 37],
    "s2-format": ["raw", "base64", "json", "json-binsafe", "text", ""],
    "s2-basin": ["Not-A-Name", "short", "a" * 49, "some-basin-"],
    "s2-request-token": ["", "a", "x" * 36, "x" * 37],
    "s2-encryption-key": KEYS,
    "millrace-no-create": ["1", "0", "x", ""],
    "millrace-timing": ["1", "0", "x", ""],
    "idempotency-key": ["order-1", '"order-2"', "k" * 128],
    "traceparent": [f"00-{'1' * 32}-{'2' * 16}-01", "00-1-2-01", "x", ""],
    "last-event-id": ["1,2,3", "1,2", "a,b,c", "", "1,2,3,4", "-1,2,3"],
    "s2-stream-config": [
        "{}",
        '{"storage_class":"native"}',
        '{"storage_class":"x"}',
        '{"retention_policy":{"age":0}}',
        '{"storage_class":5}',
        "[]",
        "text",
        "",
    ],
    "set": ["append-ops", "no-such-set", ""],
    "interval": ["minute", "hour", "second", ""],
    "start": NUMBERS,
    "end": NUMBERS,
}
# Parameters without which the server rejects another one, or does not read it.
COMPANIONS = {"partitions": "?topic=none", "token_id": "?set=token-activity"}
PARAMETER_ERROR_CODES = ("bad_query", "bad_header", "bad_path")


def parse_parameter(schema, text):
    """Converts the text of a parameter to the type in its schema."""
    if schema.get("type") == "integer":
        return int(text) if text.isascii() and text.isdigit() else text
    if schema.get("type") == "array":
        return [parse_parameter(schema["items"], text)]
    if schema.get("type") == "boolean":
        return {"true": True, "false": False}.get(text, text)
    return text


def permits_parameter(document, parameter, pointer, text):
    """Returns whether the document permits `text`, including any JSON content that its `contentSchema` describes."""
    if not document.requests([*pointer, "schema"]).is_valid(parse_parameter(parameter["schema"], text)):
        return False
    if "contentSchema" not in parameter["schema"]:
        return True
    try:
        return document.requests([*pointer, "schema", "contentSchema"]).is_valid(json.loads(text))
    except ValueError:
        return False


@pytest.mark.ci
def test_server_accepts_every_parameter_that_the_document_permits(account, document):
    """The converse is not checked: the server may ignore an irrelevant value, such as an unneeded encryption key."""
    basin = account.create_basin({"stream_cipher": "aegis-256"})
    stream = basin.create_stream()
    plain = account.create_basin().create_stream()
    mismatches, tried = [], set()
    for (method, template), operation in document.operations().items():
        for index, parameter in enumerate(operation.get("parameters", [])):
            name, location = parameter["name"], parameter["in"]
            if location == "path" or name not in PARAMETERS or name in ("set", "interval", "start", "end"):
                continue
            pointer = ["paths", template, method.lower(), "parameters", str(index)]
            for text in PARAMETERS[name]:
                target_stream = stream if name == "s2-encryption-key" else plain
                path = (
                    template.replace("/v1", "", 1)
                    .replace("{basin}", target_stream.basin.name)
                    .replace("{stream}", target_stream.name)
                    .replace("{id}", "none")
                    .replace("{created_at}", "1")
                    .replace("{policy}", "none")
                    .replace("{topic}", "none")
                    .replace("{group}", "none")
                    .replace("{consumer}", "none")
                )
                headers = {"s2-basin": target_stream.basin.name, "content-type": "application/json"}
                query = (
                    "?seq_num=0"
                    if template.endswith("/records")
                    and method == "GET"
                    and name not in ("seq_num", "timestamp", "tail_offset")
                    else COMPANIONS.get(name, "")
                )
                if template == "/v1/subscription" and name != "consumer":
                    # A session would not end, so the request must fail for another reason.
                    query = "?member_name=only-for-members" if name == "prefix" else "?consumer=none"
                if location == "header":
                    headers[name] = text
                else:
                    query += ("&" if query else "?") + f"{name}={urllib.parse.quote(text)}"
                if name == "last-event-id":
                    headers["accept"] = "text/event-stream"
                    query += "&count=0"
                body = (
                    b'{"records":[{"body":""}]}'
                    if template.endswith(("/records", "{stream}")) and method == "POST"
                    else b"{}"
                )
                response = account.send(
                    method, path + query, None, headers, None if method in ("GET", "DELETE") else body
                )
                was_rejected = response.status in (400, 422) and response.json().get(
                    "code"
                ) in PARAMETER_ERROR_CODES + ("invalid",)
                permitted = permits_parameter(document, parameter, pointer, text)
                if permitted and was_rejected and name not in response.json()["message"] and response.code == "invalid":
                    was_rejected = False  # The request was rejected for a reason other than this value.
                if permitted and was_rejected:
                    mismatches.append(f"{method} {template} {name}={text!r}: permitted, but {response}")
            tried.add(name)
    assert not mismatches, "\n".join(mismatches)
    documented = {
        p["name"] for op in document.operations().values() for p in op.get("parameters", []) if p["in"] != "path"
    }
    assert documented <= set(PARAMETERS), documented - set(PARAMETERS)
    assert tried == documented - {"set", "interval", "start", "end"}
