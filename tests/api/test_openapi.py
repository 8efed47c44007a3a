"""Checks that `/openapi.json` matches the server.

The tests call every operation and validate its responses, and check that the server accepts exactly the request bodies
that the document permits.
"""

import json
import time
import urllib.parse

import openapi_spec_validator
import pytest

import openapi
import raw_http
from raw_http import append_input, frame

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
    stream.send("GET", "/description")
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


def call_network_policies(account):
    slug = raw_http.unique("policy")
    account.send("POST", "/network-policies", {"slug": slug, "policy": {"public_net": {"cidrs": ["10.0.0.0/8"]}}})
    account.send("GET", "/network-policies")
    account.send("GET", "/network-policies/" + slug)
    account.send("POST", "/access-tokens", {"id": slug, "scope": {"ops": ["read"]}, "network_policy": slug})
    assert account.send("GET", f"/access-tokens?prefix={slug}").json()["access_tokens"]
    account.send("DELETE", "/access-tokens/" + slug)
    account.send("DELETE", "/network-policies/" + slug)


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


def call_backup(account):
    first_page_of_group_1 = b"\x01\0\0\0\x02\0\0\0\x10\x01"
    account.send("POST", "/backup", headers={"content-type": "application/octet-stream"}, body=first_page_of_group_1)


def call_locations(account):
    account.send("GET", "/locations")
    name = account.send("GET", "/locations/default").json()["name"]
    account.send("PUT", "/locations/default", name)


def call_admin(account):
    basin = account.create_basin()
    for path in ("identity", "cluster", "history", "settings", "kafka/topics", "kafka/groups", "kafka/transactions"):
        basin.send("GET", "/admin/" + path)
    basin.send("GET", "/admin/kafka/aborted/" + raw_http.segment(basin.create_stream().name))
    for path in ("topics", "groups", "aborted"):
        assert basin.send("GET", f"/admin/kafka/{path}/none").status == 404


# This server has no Kafka listener. tests/kafka/test_admin_kafka.py validates these responses.
NEED_KAFKA = {
    ("GET", "/v1/admin/kafka/topics/{topic}", 200, "application/json"),
    ("GET", "/v1/admin/kafka/groups/{group}", 200, "application/json"),
}

CALLS = [
    call_admin,
    call_server_endpoints,
    call_backup,
    call_basins,
    call_streams,
    call_records,
    call_leases,
    call_access_tokens,
    call_network_policies,
    call_metrics,
    call_locations,
]

# Error statuses that are specific to an operation.
OPERATION_ERROR_STATUSES = (409, 412, 416)


def test_every_operation_responds_as_documented(account, document, witness):
    for calls in CALLS:
        calls(account)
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
    missing = expected - witness.seen - NEED_KAFKA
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


CONFIGS = [
    None,
    {},
    {"storage_class": "native"},
    {"storage_class": None},
    {"storage_class": "x" * 65},
    {"storage_class": 5},
    {"retention_policy": {"age": 1}},
    {"retention_policy": {"age": 0}},
    {"retention_policy": {"age": -1}},
    {"retention_policy": {"infinite": {}}},
    {"retention_policy": {"infinite": []}},
    {"retention_policy": {}},
    {"retention_policy": {"age": 1, "infinite": {}}},
    {"retention_policy": "for-ever"},
    {"timestamping": {"mode": "arrival", "uncapped": True}},
    {"timestamping": {"mode": "sundial"}},
    {"timestamping": {"mode": None}},
    {"timestamping": {"uncapped": 1}},
    {"timestamping": []},
    {"delete_on_empty": [60]},
    {"delete_on_empty": {"min_age_secs": 60}},
    {"delete_on_empty": {"min_age_secs": "60"}},
    {"delete_on_empty": {}},
    {"delete_on_empty": None},
    {"unknown": 1},
    [],
    "text",
    7,
]
BASIN_CONFIGS = [{"default_stream_config": config} for config in CONFIGS] + [
    None,
    {"create_stream_on_append": True},
    {"create_stream_on_append": 1},
    {"create_stream_on_read": "yes"},
    {"stream_cipher": "aegis-256"},
    {"stream_cipher": "aes-256-gcm"},
    {"stream_cipher": "rot13"},
    {"stream_cipher": None},
    [],
]
SCOPES = [
    {"ops": ["read"]},
    {"ops": ["fly"]},
    {"ops": "read"},
    {"ops": ["read"], "basins": {"exact": "my-basin"}},
    {"ops": ["read"], "basins": {}},
    {"ops": ["read"], "streams": {"prefix": ""}},
    {"ops": ["read"], "streams": {"prefix": "a", "exact": "a"}},
    {"op_groups": {"account": {"read": True}}},
    {"op_groups": {"stream": None, "basin": {"read": True, "write": None}}},
    {"op_groups": {"account": {"read": "yes"}}},
    {"op_groups": [], "ops": ["read"]},
    None,
    [],
] + [
    {"ops": ["read"], kind: {match_kind: name}}
    for kind in ("basins", "streams", "access_tokens")
    for match_kind in ("exact", "prefix")
    for name in (
        "",
        "a",
        "a-",
        "-a",
        "A",
        "a b",
        "my-basin",
        "a" * 48,
        "a" * 49,
        "a" * 96,
        "a" * 97,
        "a" * 512,
        "a" * 513,
        ".",
        "..",
        "a\0",
        "ä",
        5,
    )
]
RECORDS = [
    {},
    {"body": "x"},
    {"body": None},
    {"body": 5},
    {"timestamp": 0},
    {"timestamp": None},
    {"timestamp": -1},
    {"timestamp": 1.5},
    {"timestamp": 2**64 - 1},
    {"timestamp": 2**64},
    {"headers": []},
    {"headers": [["a", "b"]]},
    {"headers": [["a"]]},
    {"headers": [["a", "b", "c"]]},
    {"headers": [["a", 1]]},
    {"headers": {}},
    {"unknown": 1},
    [],
    7,
]


def basin_bodies():
    for name in (None, 5, "Short", "a" * 7, "a" * 49, "-not-a-name", "not-a-name-"):
        yield {"basin": name}
    yield from ({}, [], None, "text")
    for config in BASIN_CONFIGS:
        yield {"basin": raw_http.unique("basin"), "config": config}
    for location in (None, "", "a b", 5):
        yield {"basin": raw_http.unique("basin"), "location": location}


def stream_bodies():
    for name in (None, 5, "", ".", "..", "a\0b", "x" * 513):
        yield {"stream": name}
    yield from ({}, [], None)
    for config in CONFIGS:
        yield {"stream": raw_http.unique("stream"), "config": config}


def token_bodies():
    for token_id in (None, 5, "", ".", "a\0b", "x" * 97):
        yield {"id": token_id, "scope": {"ops": ["read"]}}
    for scope in SCOPES:
        yield {"id": raw_http.unique("token"), "scope": scope}
    for fields in (
        {"expires_at": None},
        {"expires_at": "2126-01-31T12:00:00Z"},
        {"expires_at": "tomorrow"},
        {"expires_at": 5},
        {"expires_at": ""},
        {"expires_at": "1969-12-31T23:59:59Z"},
        {"expires_at": "2126-02-30T00:00:00Z"},
        {"expires_at": "2126-01-31T12:00:00"},
        {"expires_at": "2126-01-31T12:00:00.25+01:30"},
        {"expires_at": "2126-01-31"},
        {"expires_at": "2126-13-01T00:00:00Z"},
        {"auto_prefix_streams": False},
        {"auto_prefix_streams": None},
        {"auto_prefix_streams": "no"},
        {"network_policy": None},
        {"network_policy": "Office"},
        {"unknown": 1},
    ):
        yield {"id": raw_http.unique("token"), "scope": {"ops": ["read"]}, **fields}
    yield from ({"id": raw_http.unique("token")}, {}, [])


def policy_bodies():
    public = {"public_net": {"cidrs": ["10.0.0.0/8"]}}
    for slug in (None, "", "Office", "-a", "a-", "a.b", "a" * 49):
        yield {"slug": slug, "policy": public}
    for rules in (
        public,
        public | {"private_net": {"aws": None}},
        public | {"private_net": {"aws": {"vpce_ids": ["vpce-1"]}}},
        public | {"unknown": 1},
        *({"public_net": {"cidrs": ["::1"] * count}} for count in (0, 64, 65)),
        {"public_net": None},
        {},
    ):
        yield {"slug": raw_http.unique("policy"), "policy": rules}


def append_bodies():
    for record in RECORDS:
        yield {"records": [record]}
    yield from (
        {"records": []},
        {"records": [{}] * 1000},
        {"records": [{}] * 1001},
        {"records": {}},
        {},
        [],
        {"records": [{}], "x": 1},
    )
    for fields in (
        {"match_seq_num": None},
        {"match_seq_num": "0"},
        {"match_seq_num": -1},
        {"fencing_token": None},
        {"fencing_token": ""},
        {"fencing_token": "x" * 37},
        {"fencing_token": 5},
    ):
        yield {"records": [{}], **fields}


def legacy_append_bodies():
    """Yields legacy append bodies, whose strings are base64."""
    for record in RECORDS:
        yield {"records": [record]}
    yield {"records": [{"headers": [["YQ==", "Yg=="], {"name": "YQ==", "value": "Yg=="}, {"name": "YQ=="}]}]}
    for text in ("eA==", "eA", "eA=", "eB==", "eHg=", "eHl=", "eHh4", "eHh4 ", "e-A=", "=", "\u00e4"):
        yield from (
            {"records": [{"body": text}]},
            {"records": [{"headers": [["YQ==", text]]}]},
            {"records": [{"headers": [{"name": "YQ==", "value": text}]}]},
        )
    yield from ({"records": []}, {"records": [{"headers": [{"name": 7}]}]}, {"records": [{}], "latest_seq_num": None})
    yield from ({"records": [{}], "latest_seq_num": -1}, {"records": [{}], "latest_seq_num": "1"})


def acquire_bodies():
    for body in (
        {},
        {"holder": ""},
        {"holder": "x" * 65},
        {"holder": 5},
        {"holder": "a\nb"},
        {"holder": "\u0085"},
        {"holder": "a b"},
        {"duration_ms": 999},
        {"duration_ms": 3_600_001},
        {"duration_ms": "1000"},
        {"duration_ms": 3_600_000},
        {"wait_ms": None},
        {"wait_ms": 60_001},
        {"wait_ms": -1},
        {"wait_ms": 0},
        {"unknown": 1},
    ):
        yield {"holder": "one", "duration_ms": 1000, **body}
    yield from ({"holder": "one"}, {"duration_ms": 1000}, [], None)


def renew_bodies(token):
    for body in (
        {},
        {"token": ""},
        {"token": "x" * 37},
        {"token": None},
        {"duration_ms": 1000},
        {"duration_ms": None},
        {"duration_ms": 1},
        {"unknown": 1},
    ):
        yield {"token": token, **body}
    yield from ({}, [], None)


def patches(configs):
    """Returns the PATCH bodies to try. Unlike PUT, PATCH does not treat null as the default configuration."""
    return [config for config in configs if config is not None] + [None]


def body_cases(account):
    """Yields `(method, path, bodies, headers)`. A callable path is called once for each body."""
    basin = account.create_basin()
    basin_header = {"s2-basin": basin.name}
    stream = basin.create_stream({"timestamping": {"uncapped": True}})
    fresh_stream = lambda: basin.create_stream().path
    yield "POST", "/basins", list(basin_bodies()), {}
    yield (
        "PUT",
        lambda: "/basins/" + raw_http.unique("basin"),
        [None, {}, [], 7] + [{"config": c} for c in BASIN_CONFIGS],
        {},
    )
    yield "PATCH", "/basins/" + basin.name, patches(BASIN_CONFIGS), {}
    yield "POST", "/streams", list(stream_bodies()), basin_header
    yield "PUT", lambda: "/streams/" + raw_http.unique("stream"), CONFIGS, basin_header
    yield "PATCH", stream.path, patches(CONFIGS), basin_header
    stream.send("PUT", "", {"timestamping": {"uncapped": True}})
    yield "POST", stream.path + "/records", list(append_bodies()), basin_header
    yield "POST", f"/{basin.name}/{stream.name}", list(legacy_append_bodies()), {}
    yield "POST", "/access-tokens", list(token_bodies()), {}
    yield "POST", "/network-policies", list(policy_bodies()), {}
    yield "POST", lambda: fresh_stream() + "/lease", list(acquire_bodies()), basin_header
    leased = basin.create_stream()
    token = leased.send("POST", "/lease", {"holder": "one", "duration_ms": 600_000}).json()["token"]
    yield "PUT", leased.path + "/lease", list(renew_bodies(token)), basin_header
    yield (
        "PUT",
        "/locations/default",
        ["", "a b", 5, None, {}, account.send("GET", "/locations/default").json()["name"]],
        {},
    )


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
            assert response.status in (200, 201, 400, 422), response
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
    "clamp": ["true", "false", "yes", "", "TRUE", "1"],
    "token": ["", "a", "x" * 36, "x" * 37],
    "s2-format": ["raw", "base64", "json", "json-binsafe", "text", ""],
    "s2-basin": ["Not-A-Name", "short", "a" * 49, "some-basin-"],
    "s2-request-token": ["", "a", "x" * 36, "x" * 37],
    "s2-encryption-key": KEYS,
    "last-event-id": ["1,2,3", "1,2", "a,b,c", "", "1,2,3,4", "-1,2,3"],
    "s2-stream-config": [
        "{}",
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
PARAMETER_ERROR_CODES = ("bad_query", "bad_header", "bad_path")


def parse_parameter(schema, text):
    """Converts the text of a parameter to the type in its schema."""
    if schema.get("type") == "integer":
        return int(text) if text.isascii() and text.isdigit() else text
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
                    .replace("{policy}", "none")
                    .replace("{topic}", "none")
                    .replace("{group}", "none")
                )
                headers = {"s2-basin": target_stream.basin.name, "content-type": "application/json"}
                query = (
                    "?seq_num=0"
                    if template.endswith("/records")
                    and method == "GET"
                    and name not in ("seq_num", "timestamp", "tail_offset")
                    else ""
                )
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
