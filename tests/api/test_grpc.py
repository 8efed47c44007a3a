"""Tests records and leases over gRPC, with a client built only from server reflection (docs/reference/grpc-api.md)."""

import base64
import gzip
import itertools
import os
import queue
import threading

import grpc
import pytest
import zstandard

from harness.protocols import raw_grpc, raw_http
from harness.protocols.grpc_client import ReflectionClient, detail, plain
from harness.servers import millrace_process
from test_access_tokens import TokenClient

pytestmark = pytest.mark.millrace_only

Code = grpc.StatusCode
KEY = base64.b64encode(bytes(range(32))).decode()
ROOT = "the-root-token-of-these-grpc-tests"
RECORDS = "/millrace.v1.RecordService"


@pytest.fixture(scope="module")
def api(target):
    with plain(target) as channel:
        yield ReflectionClient(channel)


@pytest.fixture
def client(api, basin):
    """Returns a client for the streams of the test basin."""
    return api.in_basin(basin.name)


@pytest.fixture
def stream(basin):
    return basin.create_stream({"timestamping": {"uncapped": True}}).name


def records(*bodies, **fields):
    return [{"body": body.encode(), **fields} for body in bodies]


def append(caller, stream, *bodies, **conditions):
    return caller.Append(stream=stream, records=records(*bodies), **conditions)


def bodies(batch):
    return [record.body.decode() for record in batch.records]


def next_bodies(session):
    """Returns the bodies of the next response that is not a heartbeat."""
    return next(bodies(response) for response in session if response.records)


def one_request(api, stream, *bodies, **fields):
    return iter([api.types.AppendRequest(stream=stream, records=records(*bodies), **fields)])


def expect_error(code, call, **fields):
    with pytest.raises(grpc.RpcError) as caught:
        call(**fields)
    assert caught.value.code() == code, caught.value
    return caught.value


def expect_session_error(code, responses):
    """Consumes the remaining messages of a session and checks that it ends with status `code`."""
    with pytest.raises(grpc.RpcError) as caught:
        for _ in responses:
            pass
    assert caught.value.code() == code, caught.value
    return caught.value


class InputQueue:
    """The request iterator of an append session. A test queues the inputs one at a time."""

    def __init__(self, api):
        self.api, self.queue = api, queue.Queue()

    def send(self, *bodies, **fields):
        self.queue.put(self.api.types.AppendRequest(records=records(*bodies), **fields))

    def close(self):
        self.queue.put(None)

    def __iter__(self):
        return self

    def __next__(self):
        sent = self.queue.get()
        if sent is None:
            raise StopIteration
        return sent


# Records.


def test_appended_records_are_read_back(client, stream):
    sent = [
        {"body": b"first", "timestamp": 100},
        {"body": b"", "headers": [{"name": b"n", "value": b"\xff\x00"}, {"name": b"m"}], "timestamp": 200},
        {"body": bytes(range(256)) * 40, "timestamp": 300},
    ]
    ack = client.Append(stream=stream, records=sent)
    assert [(each.seq_num, each.timestamp) for each in (ack.start, ack.end, ack.tail)] == [(0, 100), (3, 300), (3, 300)]
    assert client.CheckTail(stream=stream).tail == ack.tail
    batch = client.Read(stream=stream, seq_num=0)
    assert [(r.seq_num, r.timestamp, r.body) for r in batch.records] == [
        (i, r["timestamp"], r["body"]) for i, r in enumerate(sent)
    ]
    assert [(h.name, h.value) for h in batch.records[1].headers] == [(b"n", b"\xff\x00"), (b"m", b"")]
    assert batch.tail == ack.tail
    responses = list(client.ReadSession(stream=stream, seq_num=1, count=10))
    assert [r.seq_num for a in responses for r in a.records] == [1, 2]


def test_starts_and_limits(client, stream):
    for i in range(5):
        client.Append(stream=stream, records=records(str(i), timestamp=10 * (i + 1)))
    for fields, expected in [
        ({"seq_num": 0}, "01234"),
        ({"timestamp": 25}, "234"),
        ({"tail_offset": 2}, "34"),
        ({"seq_num": 1, "count": 2}, "12"),
        ({"seq_num": 1, "until": 40}, "12"),
        ({"seq_num": 0, "bytes": 9}, "0"),
        ({"seq_num": 0, "bytes": 1}, ""),
        ({"seq_num": 9, "count": 0}, ""),
        ({"wait_secs": 1}, ""),
    ]:
        response = client.Read(stream=stream, **fields)
        assert ("".join(bodies(response)), response.tail.seq_num) == (expected, 5), fields
    error = expect_error(Code.INVALID_ARGUMENT, client.Read, stream=stream, timestamp=5, until=5)
    assert "until" in error.details()


@pytest.mark.parametrize("fields", [{"seq_num": 9}, {"seq_num": 1}, {"seq_num": 9, "clamp": True}, {}])
def test_read_at_or_beyond_the_tail_reports_the_tail(api, client, stream, fields):
    append(client, stream, "x")
    for error in (
        expect_error(Code.OUT_OF_RANGE, client.Read, stream=stream, **fields),
        expect_session_error(Code.OUT_OF_RANGE, client.ReadSession(stream=stream, count=5, **fields)),
    ):
        assert (detail(error, api).code, detail(error, api).tail.seq_num) == ("unwritten", 1)


def test_a_session_at_the_tail_sends_a_heartbeat_and_follows(client, stream):
    append(client, stream, "x")
    sessions = [client.ReadSession(stream=stream, **start) for start in ({}, {"seq_num": 7, "clamp": True})]
    for session in sessions:
        heartbeat = next(session)
        assert (len(heartbeat.records), heartbeat.tail.seq_num) == (0, 1)
    append(client, stream, "y")
    for session in sessions:
        assert next_bodies(session) == ["y"]
        session.cancel()


def test_conditions_and_their_details(api, client, stream):
    def refusal(**conditions):
        error = expect_error(Code.FAILED_PRECONDITION, client.Append, stream=stream, records=records("b"), **conditions)
        return detail(error, api)

    append(client, stream, "a", match_seq_num=0)
    assert refusal(match_seq_num=0) == api.types.ErrorDetail(code="seq_num_mismatch", no_effect=True, next_seq_num=1)
    client.Append(stream=stream, records=[{"headers": [{"value": b"fence"}], "body": b"mine"}])
    assert refusal(fencing_token="").fencing_token == "mine"
    assert append(client, stream, "b", fencing_token="mine").start.seq_num == 2
    for bad in [
        {"stream": stream},
        {"records": records("x")},
        {"stream": stream, "records": records("x"), "fencing_token": "x" * 37},
        {"stream": stream, "records": records("x"), "writer": {"id": 1}},
    ]:
        expect_error(Code.INVALID_ARGUMENT, client.Append, **bad)
    assert "basin" in expect_error(Code.INVALID_ARGUMENT, api.CheckTail, stream=stream).details()


def test_unknown_fields_are_rejected_and_change_nothing(target, client, basin, stream):
    field, names = raw_grpc.field, raw_grpc.field(1, basin.name) + raw_grpc.field(2, stream)
    valid = raw_grpc.append_request(basin.name, stream, b"x")
    for method, message in [
        ("Append", valid + field(99, 1)),
        ("Append", valid + field(1, field(99, 1))),
        ("AppendSession", valid + field(19, field(99, 1))),
        ("Read", names + field(99, 1)),
        ("Locate", names + field(99, 1)),
    ]:
        response = raw_grpc.call(target, f"{RECORDS}/{method}", raw_grpc.framed(message))
        assert response.status == 3 and "unknown field 99" in response.message, method
    assert client.CheckTail(stream=stream).tail.seq_num == 0


def test_locate_creates_a_stream_only_as_its_intent_and_the_basin_allow(api, account):
    client = api.in_basin(account.create_basin({"create_stream_on_append": True}).name)
    for intent in ("INTENT_UNSPECIFIED", "INTENT_READ"):
        expect_error(Code.NOT_FOUND, client.Locate, stream="s", intent=intent)
    expect_error(Code.INVALID_ARGUMENT, client.Locate, stream="s", intent=7)
    created = client.Locate(stream="s", intent="INTENT_APPEND")
    ack = append(client, "s", "x", stream_id=created.stream_id)
    located = client.Locate(stream="s")
    assert (located.stream_id, located.tail, located.cluster_id) == (created.stream_id, ack.tail, api.Ping().cluster_id)
    assert client.Locate(stream="t", intent="INTENT_APPEND").stream_id not in (0, created.stream_id)


def test_the_id_of_another_stream_is_not_found(api, account):
    client = api.in_basin(account.create_basin({"create_stream_on_append": True, "create_stream_on_read": True}).name)
    own, other = (client.Locate(stream=name, intent="INTENT_APPEND").stream_id for name in ("s", "other"))
    append(client, "other", "x", stream_id=other)
    for name in ("s", "absent"):
        expect_error(Code.NOT_FOUND, client.Append, stream=name, records=records("x"), stream_id=other)
        expect_error(Code.NOT_FOUND, client.Read, stream=name, seq_num=0, stream_id=other)
        expect_session_error(Code.NOT_FOUND, client.AppendSession(one_request(api, name, "x", stream_id=other)))
    expect_error(Code.NOT_FOUND, client.Locate, stream="absent")
    assert append(client, "s", "x", stream_id=own).start.seq_num == 0
    assert bodies(client.Read(stream="s", seq_num=0, stream_id=own)) == ["x"]


def test_an_append_session_acknowledges_in_order(api, client, stream):
    inputs = InputQueue(api)
    acks = client.AppendSession(inputs)
    # The response headers arrive before any input is sent.
    assert acks.initial_metadata() is not None
    for i in range(20):
        inputs.send(f"a{i}", f"b{i}", **({"stream": stream} if i % 7 == 0 else {}))
    for i in range(20):
        assert next(acks).start.seq_num == 2 * i
    inputs.send("late")
    assert next(acks).end.seq_num == 41
    inputs.close()
    assert list(acks) == [] and acks.code() == Code.OK


def test_failure_ends_an_append_session_after_earlier_acks(api, client, stream):
    inputs = InputQueue(api)
    acks = client.AppendSession(inputs)
    inputs.send("a", stream=stream)
    inputs.send("b", match_seq_num=7)
    inputs.send("c")
    assert next(acks).end.seq_num == 1
    error = expect_session_error(Code.FAILED_PRECONDITION, acks)
    inputs.close()
    assert detail(error, api).next_seq_num == 1 and detail(error, api).no_effect
    assert client.CheckTail(stream=stream).tail.seq_num == 1


@pytest.mark.parametrize(
    "code, inputs",
    [
        (Code.NOT_FOUND, [{"stream": "no/such", "records": records("x")}]),
        (Code.INVALID_ARGUMENT, [{"records": records("x")}]),
        (Code.INVALID_ARGUMENT, [{"stream": "STREAM", "records": []}]),
        *(
            (Code.INVALID_ARGUMENT, [{"stream": "STREAM", "records": records("x")}, {"records": records("x"), **later}])
            for later in [{"stream": "other"}, {"basin": "other-basin"}, {"stream_id": 1}, {"writer": {"id": 1}}]
        ),
    ],
)
def test_bad_inputs_end_an_append_session(api, client, stream, code, inputs):
    inputs = [{**i, "stream": stream} if i.get("stream") == "STREAM" else i for i in inputs]
    expect_session_error(code, client.AppendSession(iter([api.types.AppendRequest(**i) for i in inputs])))


def test_an_append_session_without_any_input_is_fine(client):
    assert list(client.AppendSession(iter([]))) == []


def test_read_session_keeps_up_with_concurrent_appends(api, client, stream):
    count = 200
    inputs = InputQueue(api)
    acks = client.AppendSession(inputs)
    session = client.ReadSession(stream=stream, seq_num=0)
    for i in range(count):
        inputs.send(f"{i:08}" * 500, stream=stream)
    inputs.close()
    read = itertools.islice((r for a in session for r in a.records), count)
    assert [r.body[:8].decode() for r in read] == [f"{i:08}" for i in range(count)]
    assert len(list(acks)) == count
    session.cancel()


# Metadata and leases.


@pytest.mark.parametrize("cipher", ["aegis-256", "aes-256-gcm"])
def test_records_are_encrypted_with_the_key_in_the_metadata(api, account, cipher):
    basin = account.create_basin({"stream_cipher": cipher})
    stream = basin.create_stream().name
    with_key, without_key = api.in_basin(basin.name, ("s2-encryption-key", KEY)), api.in_basin(basin.name)
    identity = {"stream_id": with_key.Locate(stream=stream).stream_id, "writer": {"id": 7}}
    first = append(with_key, stream, "sealed", **identity)
    assert next(with_key.AppendSession(one_request(api, stream, "sealed", **identity))).end == first.end
    assert next(with_key.AppendSession(one_request(api, stream, "too"))).end.seq_num == 2
    assert bodies(with_key.Read(stream=stream, seq_num=0)) == ["sealed", "too"]
    responses = list(with_key.ReadSession(stream=stream, seq_num=0, count=2))
    assert [b for a in responses for b in bodies(a)] == ["sealed", "too"]
    for call, fields in [
        (without_key.Append, {"records": records("x")}),
        (without_key.Append, {"records": records("x"), **identity}),
        (without_key.Read, {"seq_num": 0}),
    ]:
        error = expect_error(Code.INVALID_ARGUMENT, call, stream=stream, **fields)
        assert "missing encryption key" in error.details()
    wrong = api.in_basin(basin.name, ("s2-encryption-key", base64.b64encode(b"\xff" * 32).decode()))
    for error in (
        expect_error(Code.INVALID_ARGUMENT, wrong.Append, stream=stream, records=records("x")),
        expect_session_error(Code.INVALID_ARGUMENT, wrong.AppendSession(one_request(api, stream, "x"))),
        expect_error(Code.INVALID_ARGUMENT, wrong.Read, stream=stream, seq_num=0),
        expect_session_error(Code.INVALID_ARGUMENT, wrong.ReadSession(stream=stream, seq_num=0)),
    ):
        assert detail(error, api).code == "decryption_failed"


def test_an_append_with_a_key_is_refused_if_the_stream_has_no_cipher(api, basin, stream):
    with_key = api.in_basin(basin.name, ("s2-encryption-key", KEY))
    by_id = {"stream_id": with_key.Locate(stream=stream).stream_id}
    for identity in [{}, by_id, {**by_id, "writer": {"id": 7}}]:
        session = with_key.AppendSession(one_request(api, stream, "secret", **identity))
        for error in (
            expect_session_error(Code.INVALID_ARGUMENT, session),
            expect_error(Code.INVALID_ARGUMENT, with_key.Append, stream=stream, records=records("secret"), **identity),
        ):
            assert detail(error, api).code == "bad_header" and "no cipher" in error.details()
    assert with_key.CheckTail(stream=stream).tail.seq_num == 0
    append(api.in_basin(basin.name), stream, "open")
    assert bodies(with_key.Read(stream=stream, seq_num=0)) == ["open"]


def test_auto_created_stream_uses_the_config_in_the_metadata(api, account):
    basin = account.create_basin({"create_stream_on_append": True, "create_stream_on_read": True})
    with_config = api.in_basin(basin.name, ("s2-stream-config", '{"retention_policy":{"age":77}}'))
    append(with_config, "by-append", "x")
    assert list(with_config.AppendSession(one_request(api, "by-session", "x")))
    with_config.Read(stream="by-read", count=0)
    with_config.Locate(stream="by-locate", intent="INTENT_READ")
    for name in ("by-append", "by-session", "by-read", "by-locate"):
        assert basin.stream(name).send("GET").json()["retention_policy"] == {"age": 77}, name
    bad = api.in_basin(basin.name, ("s2-stream-config", "{"))
    expect_error(Code.INVALID_ARGUMENT, bad.Append, stream="x", records=records("x"))


def test_leases(api, client, stream):
    assert not client.GetLease(stream=stream).HasField("lease")
    response = client.AcquireLease(stream=stream, holder="one", duration_ms=60_000)
    assert response.lease.holder == "one" and 0 < response.lease.expires_in_ms <= 60_000
    append(client, stream, "x", fencing_token=response.token)
    for error in (
        expect_error(Code.FAILED_PRECONDITION, client.Append, stream=stream, records=records("x")),
        expect_session_error(Code.FAILED_PRECONDITION, client.AppendSession(one_request(api, stream, "x"))),
    ):
        refusal = detail(error, api)
        assert (refusal.code, refusal.no_effect, refusal.retryable) == ("lease_held", True, False)
    error = expect_error(Code.FAILED_PRECONDITION, client.AcquireLease, stream=stream, holder="two", duration_ms=5000)
    assert detail(error, api).code == "lease_held" and detail(error, api).lease.holder == "one"
    assert client.RenewLease(stream=stream, token=response.token, duration_ms=600_000).lease.expires_in_ms > 60_000
    assert client.GetLease(stream=stream).lease.generation == response.lease.generation
    error = expect_error(Code.FAILED_PRECONDITION, client.RenewLease, stream=stream, token="other")
    assert detail(error, api).code == "lease_lost"
    client.ReleaseLease(stream=stream, token=response.token)
    stale = {"stream": stream, "records": records("x"), "fencing_token": response.token}
    expect_error(Code.FAILED_PRECONDITION, client.Append, **stale)
    for bad in [
        {"holder": "", "duration_ms": 5000},
        {"holder": "x", "duration_ms": 1},
        {"holder": "x", "duration_ms": 5000, "wait_ms": 60_001},
    ]:
        expect_error(Code.INVALID_ARGUMENT, client.AcquireLease, stream=stream, **bad)


# The transport.


@pytest.mark.parametrize("compression", [grpc.Compression.NoCompression, grpc.Compression.Gzip])
def test_messages_may_be_compressed(target, basin, stream, compression):
    with plain(target, compression=compression) as channel:
        client = ReflectionClient(channel).in_basin(basin.name)
        append(client, stream, "x" * 100_000)
        assert next(client.AppendSession(one_request(client, stream, "y" * 100_000))).end.seq_num == 2
        assert bodies(client.Read(stream=stream, seq_num=0)) == ["x" * 100_000, "y" * 100_000]
        session = client.ReadSession(stream=stream, seq_num=0, count=2)
        assert "".join(b for a in session for b in bodies(a)) == "x" * 100_000 + "y" * 100_000
        assert dict(session.initial_metadata()).get("grpc-encoding", "gzip") == "gzip"


def test_an_uncompressed_session_sends_large_and_small_records(target, api, client, basin, stream):
    sent = ["x" * 300_000, "y", "z" * 5000]
    for body in sent:
        append(client, stream, body)
    request = api.types.ReadRequest(basin=basin.name, stream=stream, seq_num=0, count=3).SerializeToString()
    # Most libraries send this header by default, so it does not request compression.
    accepts = [("grpc-accept-encoding", "identity,gzip")]
    response = raw_grpc.call(target, f"{RECORDS}/ReadSession", raw_grpc.framed(request), accepts)
    assert "grpc-encoding" not in response.head
    read = [api.types.ReadResponse.FromString(message) for _, message in raw_grpc.messages(response.body)]
    assert response.status == 0 and [body for each in read for body in bodies(each)] == sent


def test_messages_may_be_compressed_with_zstd(target, api, basin, stream):
    metadata = [("grpc-encoding", "zstd"), ("grpc-accept-encoding", "identity,zstd")]
    body = b"z" * 50_000
    sent = raw_grpc.append_request(basin.name, stream, body)
    small = zstandard.compress(sent)
    response = raw_grpc.call(target, f"{RECORDS}/Append", raw_grpc.framed(small, raw_grpc.COMPRESSED), metadata)
    assert response.status == 0 and response.head["grpc-encoding"] == "zstd"
    ((flag, ack),) = raw_grpc.messages(response.body)
    assert flag == raw_grpc.PLAIN and api.types.AppendResponse.FromString(ack).end.seq_num == 1
    sessions = raw_grpc.framed(small, raw_grpc.COMPRESSED) + raw_grpc.framed(sent)
    response = raw_grpc.call(target, f"{RECORDS}/AppendSession", sessions, metadata)
    acks = [api.types.AppendResponse.FromString(ack) for _, ack in raw_grpc.messages(response.body)]
    assert response.status == 0 and [ack.end.seq_num for ack in acks] == [2, 3]
    for method in ("Read", "ReadSession"):
        request = api.types.ReadRequest(basin=basin.name, stream=stream, seq_num=0, count=3).SerializeToString()
        response = raw_grpc.call(target, f"{RECORDS}/{method}", raw_grpc.framed(request), metadata)
        assert response.status == 0 and len(response.body) < 5000, method
        read = []
        for flag, message in raw_grpc.messages(response.body):
            assert flag == raw_grpc.COMPRESSED
            message = zstandard.ZstdDecompressor().decompressobj().decompress(message)
            read += [r.body for r in api.types.ReadResponse.FromString(message).records]
        assert read == [body] * 3


@pytest.mark.parametrize(
    "status, body, headers",
    [
        (3, b"", {}),
        (3, b"\0\0\0\0", {}),
        (3, raw_grpc.framed(b"") * 2, {}),
        (3, raw_grpc.framed(b"", 7), {}),
        (3, raw_grpc.framed(b"x", raw_grpc.COMPRESSED), {}),
        (3, raw_grpc.framed(b"x", raw_grpc.COMPRESSED), {"grpc-encoding": "gzip"}),
        (3, b"\0\xff\xff\xff\xff", {}),
        (12, raw_grpc.framed(b""), {"grpc-encoding": "br"}),
        (3, raw_grpc.framed(b""), {"grpc-timeout": "soon"}),
        (0, raw_grpc.framed(b""), {"grpc-timeout": "99999999H", "content-type": "application/grpc+proto"}),
    ],
)
def test_bad_framing_is_rejected_with_a_status(target, status, body, headers):
    response = raw_grpc.call(target, f"{RECORDS}/Ping", body, headers)
    assert (response.head[":status"], response.head["content-type"]) == ("200", "application/grpc")
    assert response.status == status and (status == 0) == (response.message == "")
    assert status == 0 or response.body == b""


def test_grpc_is_not_served_over_http_1(target):
    headers = {"content-type": "application/grpc"}
    assert raw_http.request(target, "POST", f"{RECORDS}/Ping", headers, raw_grpc.framed(b"")).status == 404


def test_a_method_of_an_unknown_package_is_unimplemented(target):
    response = raw_grpc.call(target, "/s2.v1alpha.StreamService/Append", raw_grpc.framed(b""))
    assert response.status == 12 and "no such method" in response.message


def test_deadline_ends_sessions_and_waiting_calls(api, client, stream):
    held = client.AcquireLease(stream=stream, holder="one", duration_ms=60_000)
    inputs = InputQueue(api)
    for session in [client.within(0.5).ReadSession(stream=stream), client.within(0.5).AppendSession(inputs)]:
        expect_session_error(Code.DEADLINE_EXCEEDED, session)
    inputs.close()
    waiting = {"stream": stream, "holder": "two", "duration_ms": 5000, "wait_ms": 30_000}
    expect_error(Code.DEADLINE_EXCEEDED, client.within(0.5).AcquireLease, **waiting)
    client.ReleaseLease(stream=stream, token=held.token)


def test_unknown_methods_and_invalid_messages_are_rejected(api):
    raw = {"request_serializer": bytes, "response_deserializer": bytes}
    for path in [f"{RECORDS}/Fly", "/other.Service/Append"]:
        expect_error(Code.UNIMPLEMENTED, api.channel.unary_unary(path, **raw), request=b"", timeout=20)
    call = api.channel.unary_unary(f"{RECORDS}/Append", **raw)
    with pytest.raises(grpc.RpcError) as caught:
        call(b"\xff\xff")
    assert caught.value.code() == Code.INVALID_ARGUMENT
    with pytest.raises(grpc.RpcError) as caught:
        call(bytes(3 << 20))
    assert caught.value.code() == Code.INVALID_ARGUMENT


def test_reflection_lists_the_services(api):
    assert {"millrace.v1.RecordService", "millrace.v1.LeaseService"} <= set(api.services)
    from grpc_reflection.v1alpha import reflection_pb2

    reflection_v1 = api.channel.stream_stream(
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        request_serializer=lambda m: m.SerializeToString(),
        response_deserializer=reflection_pb2.ServerReflectionResponse.FromString,
    )
    (response,) = reflection_v1(iter([reflection_pb2.ServerReflectionRequest(list_services="")]))
    assert "millrace.v1.RecordService" in [s.name for s in response.list_services_response.service]


def health(channel):
    return ReflectionClient(channel, "grpc.health.v1", ["grpc.health.v1.Health"])


def test_health(api):
    health_client = health(api.channel)
    for service in ["", "millrace.v1.RecordService", "millrace.v1.LeaseService"]:
        assert health_client.Check(service=service).status == 1
    expect_error(Code.NOT_FOUND, health_client.Check, service="other")


@pytest.mark.parametrize("encoding, compress", [("gzip", gzip.compress), ("zstd", zstandard.compress)])
def test_a_health_check_may_be_compressed(target, encoding, compress):
    def status(message, flag=raw_grpc.COMPRESSED):
        body = raw_grpc.framed(message, flag)
        return raw_grpc.call(target, "/grpc.health.v1.Health/Check", body, {"grpc-encoding": encoding}).status

    assert status(compress(raw_grpc.field(1, "millrace.v1.RecordService"))) == Code.OK.value[0]
    assert status(compress(raw_grpc.field(1, "other"))) == Code.NOT_FOUND.value[0]
    assert status(b"not compressed") == Code.INVALID_ARGUMENT.value[0]
    assert status(compress(raw_grpc.field(1, "x" * 5000))) == Code.INVALID_ARGUMENT.value[0]
    assert status(raw_grpc.field(1, "x" * 5000), raw_grpc.PLAIN) == Code.OUT_OF_RANGE.value[0]


def test_grpc_appends_are_visible_over_rest(account, api, client, basin, stream):
    append(client, stream, "x")
    response = basin.stream(stream).read(seq_num=0)
    assert [r["body"] for r in response.json()["records"]] == ["x"]
    page = raw_http.request(account.target, "GET", "/metrics").body.decode()
    assert 'route="append",status="200"' in page and 'route="grpc_other",status="200"' in page


# Tests that need a dedicated server.


def make_server(tmp_path, *arguments):
    return millrace_process.Millrace(tmp_path / "data", os.environ.get("MILLRACE_DRIVER", "auto"), arguments)


def client_of_new_stream(api, server):
    """Creates a basin with the stream `s`, and returns a client for it."""
    basin = raw_http.Account(server.target).create_basin()
    basin.create_stream(name="s")
    return api.in_basin(basin.name)


def test_drain_is_reported_to_health_watchers_and_sessions(tmp_path):
    with make_server(tmp_path) as server, plain(server.target) as channel:
        api = ReflectionClient(channel)
        client = client_of_new_stream(api, server)
        health_watch = health(channel).Watch(service="")
        assert next(health_watch).status == 1
        inputs = InputQueue(api)
        acks = client.AppendSession(inputs)
        inputs.send("a", stream="s")
        assert next(acks).end.seq_num == 1
        idle, session = client.AppendSession(InputQueue(api)), client.ReadSession(stream="s", seq_num=0)
        assert next_bodies(session) == ["a"]
        idle.initial_metadata()
        # Reflection stops with the server.
        assert api.types.ErrorDetail
        stopping = threading.Thread(target=server.terminate)
        stopping.start()
        assert next(health_watch).status == 2
        # Open sessions keep working until the server ends them.
        inputs.send("b")
        assert next(acks).end.seq_num == 2 and next_bodies(session) == ["b"]
        for responses in (acks, session, idle, health_watch):
            ended = detail(expect_session_error(Code.UNAVAILABLE, responses), api)
            assert (ended.code, ended.no_effect, ended.retryable) == ("server_draining", True, True)
        inputs.close()
        stopping.join()


@pytest.mark.one_driver
def test_access_tokens(tmp_path):
    with make_server(tmp_path, "--auth", "required", "--root-token", ROOT) as server, plain(server.target) as channel:
        api = ReflectionClient(channel)
        assert health(channel).Check(service="").status == 1
        assert api.Ping().cluster_id == ""
        assert detail(expect_error(Code.UNAUTHENTICATED, api.Ping, list_nodes=True), api).code == "authn"
        assert not api.with_metadata(("authorization", f"Bearer {ROOT}")).Ping(list_nodes=True).nodes
        for caller in (api.in_basin("first-basin"), api.in_basin("first-basin", ("authorization", "Bearer wrong"))):
            assert detail(expect_error(Code.UNAUTHENTICATED, caller.Locate, stream="a"), api).code == "authn"
        root = TokenClient(server.target, "first-basin", ROOT)
        for name in ("first-basin", "second-basin"):
            root.create_basin(name=name)
        root.create_stream(name="app/a")
        scope = {"basins": {"exact": "first-basin"}, "streams": {"prefix": "app/"}, "ops": ["append", "read"]}
        issued = root.send("POST", "/access-tokens", {"id": "app", "auto_prefix_streams": True, "scope": scope})
        bearer = ("authorization", f"Bearer {issued.json()['access_token']}")
        app = api.in_basin("first-basin", bearer)
        append(app, "a", "x", stream_id=app.Locate(stream="a").stream_id)
        assert bodies(app.Read(stream="a", seq_num=0)) == ["x"]
        error = expect_error(Code.NOT_FOUND, app.Locate, stream="b")
        assert error.details() == "stream `b` in basin `first-basin` not found"
        trim = {"headers": [{"value": b"trim"}], "body": bytes(8)}
        fence = {"headers": [{"value": b"fence"}], "body": b"me"}
        for command in (trim, fence):
            expect_error(Code.PERMISSION_DENIED, app.Append, stream="a", records=[command])
            denied = api.types.AppendRequest(stream="a", records=[command])
            expect_session_error(Code.PERMISSION_DENIED, app.AppendSession(iter([denied])))
        for name in ("second-basin", "no-such-basin"):
            # A client without permission must not learn whether the basin exists.
            expect_error(Code.PERMISSION_DENIED, app.Locate, basin=name, stream="a")
            expect_session_error(Code.PERMISSION_DENIED, app.AppendSession(one_request(api, "a", "x", basin=name)))
        session = app.ReadSession(stream="a", seq_num=1)
        inputs = InputQueue(api)
        acks = app.AppendSession(inputs)
        inputs.send("y", stream="a")
        assert next(acks).end.seq_num == 2 and next_bodies(session) == ["y"]
        assert root.send("DELETE", "/access-tokens/app").status == 204
        for responses in (session, acks):
            assert detail(expect_session_error(Code.UNAUTHENTICATED, responses), api).code == "authn"
        inputs.close()


@pytest.mark.one_driver
def test_worker_at_its_session_limit_returns_retry_after(tmp_path):
    with make_server(tmp_path, "--workers", "1", "--sessions-max", "1") as server, plain(server.target) as channel:
        api = ReflectionClient(channel)
        client = client_of_new_stream(api, server)
        held = client.ReadSession(stream="s")
        next(held)
        error = expect_session_error(Code.RESOURCE_EXHAUSTED, client.ReadSession(stream="s"))
        assert detail(error, api).retryable and detail(error, api).retry_after_ms > 0
        held.cancel()


@pytest.mark.one_driver
def test_over_tls(tmp_path):
    from test_tls import TlsServer

    with TlsServer(tmp_path / "data", ["--tls-self-signed"]) as server:
        trust = grpc.ssl_channel_credentials((server.data / "tls-self.crt").read_bytes())
        with grpc.secure_channel(f"localhost:{server.port}", trust) as channel:
            api = ReflectionClient(channel)
            api.CreateBasin(basin="basin-over-tls")
            client = api.in_basin("basin-over-tls")
            client.CreateStream(stream="s")
            append(client, "s", "x")
            session = client.ReadSession(stream="s", seq_num=0)
            assert next_bodies(session) == ["x"]
            session.cancel()


@pytest.mark.one_driver
def test_limits_apply_to_calls_and_sessions(tmp_path):
    limits = "appends-per-second=1, burst=1000ms, sessions=1"
    with make_server(tmp_path, "--stream-limits", limits) as server, plain(server.target) as channel:
        api = ReflectionClient(channel)
        client = client_of_new_stream(api, server)
        append(client, "s", "first")
        with pytest.raises(grpc.RpcError) as caught:
            for _ in range(100):
                append(client, "s", "too many")
        assert caught.value.code() == Code.RESOURCE_EXHAUSTED and detail(caught.value, api).code == "rate_limited"
        assert int(dict(caught.value.trailing_metadata())["retry-after-ms"]) > 0
        inputs = InputQueue(api)
        acks = client.AppendSession(inputs)
        # A session is throttled instead of rejected, and counts toward the session limit while it is open.
        inputs.send("slowed down", stream="s")
        assert next(acks).end.seq_num >= 2
        for responses in (client.AppendSession(one_request(api, "s", "x")), client.ReadSession(stream="s", seq_num=0)):
            assert detail(expect_session_error(Code.RESOURCE_EXHAUSTED, responses), api).code == "rate_limited"
        inputs.close()
        assert list(acks) == []
        assert bodies(next(client.ReadSession(stream="s", seq_num=0)))[0] == "first"


@pytest.mark.one_driver
def test_session_without_input_counts_toward_the_limit_of_its_token(tmp_path):
    arguments = ["--auth", "required", "--root-token", ROOT, "--token-limits", "sessions=1"]
    with make_server(tmp_path, *arguments) as server, plain(server.target) as channel:
        api, root = ReflectionClient(channel), TokenClient(server.target, "limited-basin", ROOT)
        root.create_basin(name="limited-basin")
        root.create_stream(name="s")
        scope = {"basins": {"prefix": ""}, "streams": {"prefix": ""}, "ops": ["append"]}
        secret = root.send("POST", "/access-tokens", {"id": "app", "scope": scope}).json()["access_token"]
        client = api.in_basin("limited-basin", ("authorization", f"Bearer {secret}"))
        inputs = InputQueue(api)
        acks = client.AppendSession(inputs)
        acks.initial_metadata()
        expect_session_error(Code.RESOURCE_EXHAUSTED, client.AppendSession(one_request(api, "s", "x")))
        inputs.send("it has its place", stream="s")
        assert next(acks).end.seq_num == 1
        inputs.close()
        assert list(acks) == []
        assert next(client.AppendSession(one_request(api, "s", "x"))).end.seq_num == 2
