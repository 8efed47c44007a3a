"""Tests idempotency keys in every append path (docs/concepts/idempotent-appends.md)."""

import base64
import concurrent.futures
import json

import grpc
import pytest

from harness.commands import guides
from harness.protocols import append_many, raw_http
from harness.protocols.grpc_client import ReflectionClient, detail, plain
from harness.protocols.raw_http import Session, append_input, message, proto_bytes_field
from harness.servers.millrace_process import wait_until
from test_usage_metrics import eventually, metric_set, totals

pytestmark = [pytest.mark.millrace_only, pytest.mark.ci]

PROTOBUF = {"content-type": "application/protobuf", "accept": "application/protobuf"}
ENCRYPTION_KEY = {"s2-encryption-key": base64.b64encode(bytes(range(32))).decode()}


@pytest.fixture(scope="module")
def api(target):
    with plain(target) as channel:
        yield ReflectionClient(channel)


def outcome(response):
    """Returns the first sequence number of an acknowledgement, and whether it is that of a repeat."""
    assert response.status == 200, response
    return response.json()["start"]["seq_num"], response.json().get("is_repeat", False)


def bodies(stream, headers=None):
    return [record["body"] for record in stream.read(headers, seq_num=0).json()["records"]]


def keyed_input(body, key):
    return append_input([body]) + proto_bytes_field(20, key)


def grpc_request(stream, body, key):
    return {"basin": stream.basin.name, "stream": stream.name, "records": [{"body": body}], "idempotency_key": key}


def grpc_failure(api, method, request, *metadata):
    with pytest.raises(grpc.RpcError) as caught:
        getattr(api.with_metadata(*metadata), method)(**request)
    return caught.value


def test_a_repeat_returns_the_original_positions_before_conditions_are_checked(stream):
    first = stream.append("a", "b", idempotency_key="k", match_seq_num=0, fencing_token="").json()
    assert "is_repeat" not in first
    assert stream.fence("another writer").status == 200
    repeat = stream.append("a", "b", idempotency_key="k", match_seq_num=0, fencing_token="").json()
    assert repeat == first | {"is_repeat": True}
    assert stream.tail()["seq_num"] == 3


def test_every_path_recognizes_a_key_that_another_has_stored(api, stream):
    first = stream.append("a", headers={"idempotency-key": "order 1"}).json()
    assert outcome(stream.append("a", headers={"idempotency-key": '"order 1"'})) == (0, True)
    assert outcome(stream.append("a", headers={"idempotency-key": "order 1"}, idempotency_key="order 1")) == (0, True)
    for headers, body in [({}, keyed_input(b"a", b"order 1")), ({"idempotency-key": "order 1"}, append_input([b"a"]))]:
        assert message(stream.send("POST", "/records", None, PROTOBUF | headers, body).body)[19] == [1]
    with Session.append(stream) as session:
        session.send_frame(keyed_input(b"a", b"order 1"))
        assert session.read_head() == 200 and message(session.read_frame()[1])[19] == [1]
    append = {"records": [{"body": "a"}], "idempotency_key": "order 1"}
    with append_many.Post(
        stream.target, [{"basin": stream.basin.name, "stream": stream.name, "append": append}]
    ) as post:
        assert next(post.results)["ack"] == first | {"is_repeat": True}

    request = grpc_request(stream, b"a", "order 1")
    acks = [api.Append(**request), api.AppendOnce(**request)]
    acks += [api.AppendOnce(**request, stream_id=api.Locate(basin=stream.basin.name, stream=stream.name).stream_id)]
    acks += api.AppendSession(iter([api.types.AppendRequest(**request)]))
    with append_many.Call(stream.target) as call:
        call.send({"id": 1, "append": request})
        acks.append(next(call.results).ack)
    assert [(ack.is_repeat, ack.start.timestamp) for ack in acks] == [(True, first["start"]["timestamp"])] * 5
    assert bodies(stream) == ["a"]


def test_a_session_mixes_repeats_with_new_batches(api, stream):
    batches = [(b"a", "1"), (b"a", "1"), (b"b", ""), (b"c", "2"), (b"a", "1"), (b"b", "")]
    requests = [api.types.AppendRequest(**grpc_request(stream, body, key)) for body, key in batches]
    acks = [(ack.start.seq_num, ack.is_repeat) for ack in api.AppendSession(iter(requests))]
    assert acks == [(0, False), (0, True), (1, False), (2, False), (0, True), (3, False)]


def test_concurrent_appends_with_one_key_store_one_batch(stream):
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        outcomes = pool.map(lambda _: outcome(stream.append("a", idempotency_key="k")), range(16))
    assert sorted(outcomes) == [(0, False)] + [(0, True)] * 15


def test_a_key_with_other_records_is_refused(api, stream):
    assert outcome(stream.append("a", idempotency_key="k")) == (0, False)
    record = {"body": "a"}
    for records in ([{"body": "b"}], [record] * 2, [record | {"timestamp": 5}], [record | {"headers": [["n", "v"]]}]):
        refused = stream.append_records(records, idempotency_key="k")
        assert (refused.status, refused.code) == (422, "idempotency_key_conflict"), records
    error = grpc_failure(api, "AppendOnce", grpc_request(stream, b"b", "k"))
    found = detail(error, api)
    assert error.code() == grpc.StatusCode.INVALID_ARGUMENT
    assert (found.code, found.no_effect, found.retryable) == ("idempotency_key_conflict", True, False)
    assert bodies(stream) == ["a"]


def test_a_rejected_append_does_not_use_up_its_key(stream):
    assert stream.append("a", idempotency_key="k", match_seq_num=7).status == 412
    assert stream.append("a", idempotency_key="k", fencing_token="unknown").status == 412
    assert outcome(stream.append("b", idempotency_key="k")) == (0, False)


def test_a_key_belongs_to_one_stream_and_ends_with_it(basin, stream):
    assert outcome(stream.append("a", idempotency_key="k")) == (0, False)
    assert outcome(basin.create_stream().append("b", idempotency_key="k")) == (0, False)
    old_id = stream.send("POST", "/locate").json()["stream_id"]
    assert stream.send("DELETE").status == 202
    wait_until(lambda: basin.send("POST", "/streams", {"stream": stream.name}).status == 201, "the name is free")
    assert stream.append("a", idempotency_key="k", stream_id=old_id).code == "stream_not_found"
    assert outcome(stream.append("a", idempotency_key="k")) == (0, False)


def test_a_key_outlives_its_trimmed_records(stream):
    assert outcome(stream.append("a", idempotency_key="k")) == (0, False)
    assert stream.trim(1).status == 200
    assert outcome(stream.append("a", idempotency_key="k")) == (0, True)


def test_a_repeat_uses_up_the_batch_number_of_its_writer(api, stream):
    stream_id = api.Locate(basin=stream.basin.name, stream=stream.name).stream_id

    def append(writer_id, batch_num, body, key):
        writer = {"id": writer_id, "batch_num": batch_num, "known_tail": 0}
        ack = api.Append(**grpc_request(stream, body, key), stream_id=stream_id, writer=writer)
        return ack.start.seq_num, ack.is_repeat

    assert append(1, 0, b"a", "k") == (0, False)
    assert append(2, 0, b"b", "") == (1, False)
    assert [append(2, 1, b"a", "k") for _ in range(2)] == [(0, True)] * 2
    assert append(2, 2, b"c", "") == (2, False)
    assert bodies(stream) == ["a", "b", "c"]


def test_an_encrypted_stream_recognizes_repeats_and_conflicts_on_every_path(account, api):
    stream = account.create_basin({"stream_cipher": "aegis-256", "create_stream_on_append": True}).stream("secret")
    assert outcome(stream.append("a", headers=ENCRYPTION_KEY, idempotency_key="k")) == (0, False)
    for fields in ({}, {"stream_id": stream.send("POST", "/locate").json()["stream_id"]}):
        assert outcome(stream.append("a", headers=ENCRYPTION_KEY, idempotency_key="k", **fields)) == (0, True)
        conflict = stream.append("b", headers=ENCRYPTION_KEY, idempotency_key="k", **fields)
        assert conflict.code == "idempotency_key_conflict"
    request = api.types.AppendRequest(**grpc_request(stream, b"a", "k"))
    (ack,) = api.with_metadata(*ENCRYPTION_KEY.items()).AppendSession(iter([request]))
    assert ack.is_repeat
    assert stream.append("a", idempotency_key="k").code == "bad_header"
    assert bodies(stream, ENCRYPTION_KEY) == ["a"]


def test_a_repeat_is_not_metered(account):
    stream = account.create_basin().create_stream()
    assert [outcome(stream.append("12", idempotency_key="k"))[1] for _ in range(3)] == [False, True, True]
    assert stream.append("1234").status == 200

    def total(name):
        return totals(metric_set(account, f"/metrics/{stream.basin.name}", name))

    eventually(lambda: total("basin-ops").get("append"), 4)
    eventually(lambda: total("append-throughput")["native"], (8 + 2) + (8 + 4))


def test_an_invalid_key_is_refused(api, stream):
    for key, code in [("", "invalid"), ("k" * 129, "invalid"), ("é" * 65, "invalid"), (7, "bad_json")]:
        assert stream.append("a", idempotency_key=key).code == code, key
    for value in ("", '""', '"open', "k" * 129):
        assert stream.append("a", headers={"idempotency-key": value}).code == "bad_header", value
    assert stream.append("a", headers={"idempotency-key": "one"}, idempotency_key="two").code == "invalid"
    for key in ("", "k" * 129):
        assert detail(grpc_failure(api, "AppendOnce", grpc_request(stream, b"a", key)), api).code == "invalid"
    assert outcome(stream.append("a", idempotency_key="k" * 128)) == (0, False)


def test_a_request_that_cannot_honour_a_key_refuses_it(account, stream):
    header, records = {"idempotency-key": "k"}, {"records": [{"body": "aGk="}]}
    legacy = f"/{stream.basin.name}/{stream.name}"
    assert account.send("POST", legacy, records, header).code == "bad_header"
    for fields in ({"idempotency_key": "k"}, {"epoch": 1}):
        assert account.send("POST", legacy, records | fields).code == "invalid"
    entry = {"id": 1, "basin": stream.basin.name, "stream": stream.name, "append": records}
    assert account.send("POST", "/appends", {"entries": [entry]}, header).code == "bad_header"
    with Session.append(stream, header) as session:
        assert session.read_head() == 400
    assert stream.tail()["seq_num"] == 0


def test_a_final_error_has_a_negative_pushback_and_no_response_headers(api, stream):
    error = grpc_failure(api, "AppendOnce", grpc_request(stream, b"a", "k") | {"match_seq_num": 7})
    assert dict(error.trailing_metadata())["grpc-retry-pushback-ms"] == "-1"
    assert not error.initial_metadata(), "gRPC never retries after response headers"


def test_ping_and_health_report_the_feature_level(api, target):
    assert api.Ping().feature_level == 5
    assert raw_http.request(target, "GET", "/health").headers["millrace-feature-level"] == "5"


@pytest.mark.guide("concepts/idempotent-appends.md")
def test_the_commands_of_the_manual_store_one_record(guide, target, tmp_path):
    replacements = {"127.0.0.1:8080": target.removeprefix("http://"), "my-orders": raw_http.unique("orders")}
    script = guide.script() + "\n"
    output = guides.shell(script.replace("curl ", "curl -w '\\n' "), tmp_path, replacements)
    _, first, repeat = map(json.loads, output.splitlines())
    assert repeat == first | {"is_repeat": True}
