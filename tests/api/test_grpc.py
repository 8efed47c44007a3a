"""Tests the gRPC package `s2.v1alpha` with a client built only from server reflection (docs/reference/grpc-api.md)."""

import base64
import itertools
import os
import queue
import threading
import time

import grpc
import pytest
import zstandard

import millrace_process
import raw_grpc
import raw_http
from grpc_client import ReflectionClient, detail, plain

pytestmark = pytest.mark.millrace_only

Code = grpc.StatusCode
KEY = base64.b64encode(bytes(range(32))).decode()
ROOT = "the-root-token-of-these-grpc-tests"
INFINITE = {"infinite": {}}


@pytest.fixture(scope="module")
def api(target):
    with plain(target) as channel:
        yield ReflectionClient(channel)


@pytest.fixture(scope="module")
def basin_name(api):
    name = raw_http.unique("grpc-basin-")
    api.CreateBasin(basin=name)
    return name


@pytest.fixture
def client(api, basin_name):
    """Returns a client for the streams of the test basin."""
    return api.with_metadata(("s2-basin", basin_name))


@pytest.fixture
def stream(client):
    name = raw_http.unique("stream/")
    client.CreateStream(stream=name, config={"timestamping": {"uncapped": True}})
    return name


def records(*bodies, **fields):
    return [{"body": body.encode(), **fields} for body in bodies]


def append(caller, stream, *bodies, **conditions):
    return caller.Append(input={"stream": stream, "records": records(*bodies), **conditions}).output


def bodies(batch):
    return [record.body.decode() for record in batch.records]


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
        records_ = records(*bodies)
        self.queue.put(self.api.types.AppendSessionRequest(input={"records": records_, **fields}))

    def close(self):
        self.queue.put(None)

    def __iter__(self):
        return self

    def __next__(self):
        sent = self.queue.get()
        if sent is None:
            raise StopIteration
        return sent


# The account.


def test_basins_are_created_listed_configured_and_deleted(api):
    name = raw_http.unique("grpc-life-")
    config = {"default_stream_config": {"storage_class": 2, "age": 60}, "create_stream_on_append": True}
    info = api.CreateBasin(basin=name, config=config, scope=1).info
    assert (info.name, info.state) == (name, 1)
    listed = api.ListBasins(prefix=name, limit=1)
    assert [b.name for b in listed.basins] == [name] and not listed.has_more
    actual = api.GetBasinConfig(basin=name).config
    assert actual.default_stream_config.age == 60 and actual.default_stream_config.storage_class == 2
    assert actual.create_stream_on_append and not actual.create_stream_on_read
    changed = api.ReconfigureBasin(
        basin=name,
        config={"default_stream_config": INFINITE, "create_stream_on_read": True},
        mask={
            "paths": [
                "default_stream_config.retention_policy",
                "default_stream_config.storage_class",
                "create_stream_on_append",
                "create_stream_on_read",
            ]
        },
    ).config
    assert changed.default_stream_config.HasField("infinite") and changed.default_stream_config.storage_class == 2
    assert (changed.create_stream_on_append, changed.create_stream_on_read) == (False, True)
    error = expect_error(Code.ALREADY_EXISTS, api.CreateBasin, basin=name)
    assert detail(error, api).code == "resource_already_exists"
    api.DeleteBasin(basin=name)
    error = expect_error(Code.FAILED_PRECONDITION, api.CreateBasin, basin=name)
    assert detail(error, api).code == "basin_deletion_pending"
    assert (
        detail(expect_error(Code.NOT_FOUND, api.GetBasinConfig, basin="no-such-basin"), api).code == "basin_not_found"
    )
    for bad in [{"basin": "Short"}, {"basin": name, "config": {"default_stream_config": {"age": 0}}}]:
        expect_error(Code.INVALID_ARGUMENT, api.CreateBasin, **bad)
    error = expect_error(Code.INVALID_ARGUMENT, api.ReconfigureBasin, basin=name, mask={"paths": ["colour"]})
    assert "colour" in error.details()


def test_unset_config_fields_show_their_effective_values(api):
    name = raw_http.unique("grpc-unset-")
    api.CreateBasin(basin=name)
    in_basin = api.with_metadata(("s2-basin", name))
    in_basin.CreateStream(stream="s")
    actual = [api.GetBasinConfig(basin=name).config.default_stream_config, in_basin.GetStreamConfig(stream="s").config]
    actual.append(api.ReconfigureBasin(basin=name, config={"create_stream_on_read": True}).config.default_stream_config)
    actual.append(in_basin.ReconfigureStream(stream="s", config={"delete_on_empty": {"min_age_secs": 0}}).config)
    for config in actual:
        assert (config.storage_class, config.WhichOneof("retention_policy"), config.age) == (2, "age", 604_800)
        assert config.HasField("timestamping")


def test_deleted_basin_has_no_config(api):
    name = raw_http.unique("grpc-gone-")
    api.CreateBasin(basin=name)
    api.DeleteBasin(basin=name)
    with pytest.raises(grpc.RpcError) as caught:
        api.GetBasinConfig(basin=name)
    assert caught.value.code() in (Code.FAILED_PRECONDITION, Code.NOT_FOUND)


def test_request_token_makes_creation_idempotent(api):
    name = raw_http.unique("grpc-once-")
    with_token = api.with_metadata(("s2-request-token", "0" * 32))
    assert with_token.CreateBasin(basin=name).info == with_token.CreateBasin(basin=name).info
    expect_error(Code.ALREADY_EXISTS, with_token.CreateBasin, basin=name, config={"create_stream_on_read": True})
    streams = api.with_metadata(("s2-request-token", "1" * 32), ("s2-basin", name))
    assert streams.CreateStream(stream="s").info == streams.CreateStream(stream="s").info
    long = api.with_metadata(("s2-request-token", "x" * 37))
    expect_error(Code.INVALID_ARGUMENT, long.CreateBasin, basin=name)


# Streams of a basin.


def test_streams_are_created_listed_configured_and_deleted(api, client, basin_name):
    name = raw_http.unique("life/")
    info = client.CreateStream(stream=name, config={"storage_class": 1, "age": 60}).info
    assert info.name == name and abs(info.created_at - time.time()) < 60 and not info.HasField("deleted_at")
    assert [s.name for s in client.ListStreams(prefix=name).streams] == [name]
    config = client.GetStreamConfig(stream=name).config
    assert config.age == 60 and config.storage_class == 1 and config.timestamping.mode == 1
    changed = client.ReconfigureStream(
        stream=name,
        config={"timestamping": {"mode": 3, "uncapped": True}, "delete_on_empty": {"min_age_secs": 7}, "age": 5},
        mask={"paths": ["timestamping.mode", "delete_on_empty.min_age_secs", "storage_class"]},
    ).config
    assert changed.timestamping.mode == 3 and not changed.timestamping.uncapped
    assert (changed.delete_on_empty.min_age_secs, changed.age, changed.storage_class) == (7, 60, 2)
    unmasked = client.ReconfigureStream(stream=name, config=INFINITE).config
    assert unmasked.HasField("infinite") and unmasked.timestamping.mode == 3
    error = expect_error(Code.ALREADY_EXISTS, client.CreateStream, stream=name)
    assert error.details() == f"stream `{name}` in basin `{basin_name}` already exists"
    client.DeleteStream(stream=name)
    error = expect_error(Code.FAILED_PRECONDITION, client.GetStreamConfig, stream=name)
    assert detail(error, api).code == "stream_deletion_pending"
    error = expect_error(Code.NOT_FOUND, client.CheckTail, stream="no/such")
    assert detail(error, api).code == "stream_not_found"


def test_basin_is_selected_by_metadata_or_host(api, target, basin_name, stream):
    error = expect_error(Code.INVALID_ARGUMENT, api.ListStreams)
    assert "s2-basin" in error.details() and detail(error, api).code == "bad_header"
    port = target.rsplit(":", 1)[1]
    options = [("grpc.default_authority", f"{basin_name}.localhost:{port}")]
    with grpc.insecure_channel(f"127.0.0.1:{port}", options=options) as channel:
        assert ReflectionClient(channel).CheckTail(stream=stream).next_seq_num == 0


# Records.


def test_appended_records_are_read_back(client, stream):
    sent = [
        {"body": b"first", "timestamp": 100},
        {"body": b"", "headers": [{"name": b"n", "value": b"\xff\x00"}, {"name": b"m"}], "timestamp": 200},
        {"body": bytes(range(256)) * 40, "timestamp": 300},
    ]
    output = client.Append(input={"stream": stream, "records": sent}).output
    assert (output.start_seq_num, output.end_seq_num, output.next_seq_num) == (0, 3, 3)
    assert (output.start_timestamp, output.end_timestamp, output.last_timestamp) == (100, 300, 300)
    tail = client.CheckTail(stream=stream)
    assert (tail.next_seq_num, tail.last_timestamp) == (3, 300)
    batch = client.Read(stream=stream, seq_num=0).output.batch
    assert [(r.seq_num, r.timestamp, r.body) for r in batch.records] == [
        (i, r["timestamp"], r["body"]) for i, r in enumerate(sent)
    ]
    assert [(h.name, h.value) for h in batch.records[1].headers] == [(b"n", b"\xff\x00"), (b"m", b"")]
    responses = list(client.ReadSession(stream=stream, seq_num=1, limit={"count": 10}))
    assert [r.seq_num for a in responses for r in a.output.batch.records] == [1, 2]


def test_starts_and_limits(client, stream):
    for i in range(5):
        client.Append(input={"stream": stream, "records": records(str(i), timestamp=10 * (i + 1))})
    for fields, expected in [
        ({}, "01234"),
        ({"timestamp": 25}, "234"),
        ({"tail_offset": 2}, "34"),
        ({"seq_num": 1, "limit": {"count": 2}}, "12"),
        ({"seq_num": 1, "until": 40}, "12"),
        ({"seq_num": 0, "limit": {"bytes": 9}}, "0"),
        ({"seq_num": 0, "limit": {"bytes": 1}}, ""),
        ({"seq_num": 9, "limit": {"count": 0}}, ""),
    ]:
        output = client.Read(stream=stream, **fields).output
        assert output.WhichOneof("output") == "batch" and "".join(bodies(output.batch)) == expected, fields
    error = expect_error(Code.INVALID_ARGUMENT, client.Read, stream=stream, timestamp=5, until=5)
    assert "until" in error.details()


@pytest.mark.parametrize("fields", [{"seq_num": 9}, {"seq_num": 1}, {"seq_num": 9, "clamp": True}, {"tail_offset": 0}])
def test_read_at_or_beyond_the_tail_returns_the_tail(client, stream, fields):
    append(client, stream, "x")
    output = client.Read(stream=stream, **fields).output
    assert output.WhichOneof("output") == "next_seq_num" and output.next_seq_num == 1
    (response,) = client.ReadSession(stream=stream, limit={"count": 5}, **fields)
    assert response.output.next_seq_num == 1


def test_a_session_beyond_the_tail_ends_and_one_at_the_tail_follows(client, stream):
    append(client, stream, "x")
    (response,) = client.ReadSession(stream=stream, seq_num=7)
    assert response.output.next_seq_num == 1
    clamped = client.ReadSession(stream=stream, seq_num=7, clamp=True)
    following = client.ReadSession(stream=stream, seq_num=1)
    append(client, stream, "y")
    for session in (clamped, following):
        assert bodies(next(session).output.batch) == ["y"]
        session.cancel()


@pytest.mark.full
def test_first_heartbeat_is_immediate_when_requested(client, stream):
    append(client, stream, "x")
    session = client.ReadSession(stream=stream, heartbeats=True)
    assert bodies(next(session).output.batch) == ["x"]
    started_at = time.monotonic()
    assert not next(session).HasField("output") and time.monotonic() - started_at < 12, "a periodic heartbeat"
    assert not next(session).HasField("output")
    session.cancel()
    expect_session_error(
        Code.DEADLINE_EXCEEDED, expect_no_messages(client.within(1).ReadSession(stream=stream, seq_num=1))
    )


def expect_no_messages(session):
    for response in session:
        raise AssertionError(f"unexpected message: {response}")
    yield


def test_conditions_and_their_details(api, client, stream):
    append(client, stream, "a", match_seq_num=0)
    error = expect_error(
        Code.FAILED_PRECONDITION, client.Append, input={"stream": stream, "records": records("b"), "match_seq_num": 0}
    )
    assert detail(error, api).seq_num_mismatch == 1 and detail(error, api).code == "seq_num_mismatch"
    fence = {"headers": [{"value": b"fence"}], "body": b"mine"}
    client.Append(input={"stream": stream, "records": [fence]})
    error = expect_error(
        Code.FAILED_PRECONDITION, client.Append, input={"stream": stream, "records": records("b"), "fencing_token": ""}
    )
    assert detail(error, api).fencing_token_mismatch == "mine"
    assert append(client, stream, "b", fencing_token="mine").start_seq_num == 2
    for bad in [
        {"stream": stream},
        {"records": records("x")},
        {"stream": stream, "records": records("x"), "fencing_token": "x" * 37},
    ]:
        expect_error(Code.INVALID_ARGUMENT, client.Append, input=bad)
    expect_error(Code.INVALID_ARGUMENT, client.Append)


def test_an_append_session_acknowledges_in_order(api, client, stream):
    inputs = InputQueue(api)
    acks = client.AppendSession(inputs)
    # The response headers arrive before any input is sent.
    assert acks.initial_metadata() is not None
    for i in range(20):
        inputs.send(f"a{i}", f"b{i}", **({"stream": stream} if i % 7 == 0 else {}))
    for i in range(20):
        assert next(acks).output.start_seq_num == 2 * i
    inputs.send("late")
    assert next(acks).output.end_seq_num == 41
    inputs.close()
    assert list(acks) == [] and acks.code() == Code.OK


def test_failure_ends_an_append_session_after_earlier_acks(api, client, stream):
    inputs = InputQueue(api)
    acks = client.AppendSession(inputs)
    inputs.send("a", stream=stream)
    inputs.send("b", match_seq_num=7)
    inputs.send("c")
    assert next(acks).output.end_seq_num == 1
    error = expect_session_error(Code.FAILED_PRECONDITION, acks)
    inputs.close()
    assert detail(error, api).seq_num_mismatch == 1
    assert client.CheckTail(stream=stream).next_seq_num == 1


@pytest.mark.parametrize(
    "code, inputs",
    [
        (Code.NOT_FOUND, [{"stream": "no/such", "records": records("x")}]),
        (Code.INVALID_ARGUMENT, [{"records": records("x")}]),
        (Code.INVALID_ARGUMENT, [{"stream": "STREAM", "records": []}]),
        (
            Code.INVALID_ARGUMENT,
            [{"stream": "STREAM", "records": records("x")}, {"stream": "other", "records": records("x")}],
        ),
    ],
)
def test_bad_inputs_end_an_append_session(api, client, stream, code, inputs):
    inputs = [{**i, "stream": stream} if i.get("stream") == "STREAM" else i for i in inputs]
    expect_session_error(code, client.AppendSession(iter([api.types.AppendSessionRequest(input=i) for i in inputs])))


def test_an_append_session_without_any_input_is_fine(client):
    assert list(client.AppendSession(iter([]))) == []


def test_read_session_keeps_up_with_concurrent_appends(api, client, stream):
    count = 200
    inputs = InputQueue(api)
    acks = client.AppendSession(inputs)
    session = client.ReadSession(stream=stream)
    for i in range(count):
        inputs.send(f"{i:08}" * 500, stream=stream)
    inputs.close()
    read = itertools.islice((r for a in session for r in a.output.batch.records), count)
    assert [r.body[:8].decode() for r in read] == [f"{i:08}" for i in range(count)]
    assert len(list(acks)) == count
    session.cancel()


# Features that v1alpha messages cannot express.


@pytest.mark.parametrize("cipher", ["aegis-256", "aes-256-gcm"])
def test_records_are_encrypted_with_the_key_in_the_metadata(api, account, cipher):
    basin = account.create_basin({"stream_cipher": cipher})
    stream = basin.create_stream().name
    with_key = api.with_metadata(("s2-basin", basin.name), ("s2-encryption-key", KEY))
    without_key = api.with_metadata(("s2-basin", basin.name))
    append(with_key, stream, "sealed")
    ack = next(
        with_key.AppendSession(
            iter([api.types.AppendSessionRequest(input={"stream": stream, "records": records("too")})])
        )
    )
    assert ack.output.end_seq_num == 2
    assert bodies(with_key.Read(stream=stream).output.batch) == ["sealed", "too"]
    responses = list(with_key.ReadSession(stream=stream, limit={"count": 2}))
    assert [b for a in responses for b in bodies(a.output.batch)] == ["sealed", "too"]
    for call, fields in [
        (without_key.Append, {"input": {"stream": stream, "records": records("x")}}),
        (without_key.Read, {"stream": stream}),
    ]:
        error = expect_error(Code.INVALID_ARGUMENT, call, **fields)
        assert "missing encryption key" in error.details()
    other = base64.b64encode(b"\xff" * 32).decode()
    wrong = api.with_metadata(("s2-basin", basin.name), ("s2-encryption-key", other))
    assert detail(expect_error(Code.INVALID_ARGUMENT, wrong.Read, stream=stream), api).code == "decryption_failed"
    assert (
        detail(expect_session_error(Code.INVALID_ARGUMENT, wrong.ReadSession(stream=stream)), api).code
        == "decryption_failed"
    )


def test_auto_created_stream_uses_the_config_in_the_metadata(api, account):
    basin = account.create_basin({"create_stream_on_append": True, "create_stream_on_read": True})
    with_config = api.with_metadata(("s2-basin", basin.name), ("s2-stream-config", '{"retention_policy":{"age":77}}'))
    append(with_config, "by-append", "x")
    sent = api.types.AppendSessionRequest(input={"stream": "by-session", "records": records("x")})
    assert list(with_config.AppendSession(iter([sent])))
    assert with_config.Read(stream="by-read").output.WhichOneof("output") == "next_seq_num"
    for name in ("by-append", "by-session", "by-read"):
        assert with_config.GetStreamConfig(stream=name).config.age == 77, name
    bad = api.with_metadata(("s2-basin", basin.name), ("s2-stream-config", "{"))
    expect_error(Code.INVALID_ARGUMENT, bad.Append, input={"stream": "x", "records": records("x")})


def test_leases(api, client, stream):
    assert not client.Inspect(stream=stream).HasField("lease")
    response = client.Acquire(stream=stream, holder="one", duration_ms=5000)
    assert response.lease.holder == "one" and 0 < response.lease.expires_in_ms <= 5000
    append(client, stream, "x", fencing_token=response.token)
    error = expect_error(Code.FAILED_PRECONDITION, client.Acquire, stream=stream, holder="two", duration_ms=5000)
    assert detail(error, api).code == "lease_held" and detail(error, api).lease_held.holder == "one"
    assert client.Renew(stream=stream, token=response.token, duration_ms=60_000).lease.expires_in_ms > 5000
    assert client.Inspect(stream=stream).lease.generation == 1
    error = expect_error(Code.FAILED_PRECONDITION, client.Renew, stream=stream, token="other")
    assert detail(error, api).code == "lease_lost"
    client.Release(stream=stream, token=response.token)
    expect_error(
        Code.FAILED_PRECONDITION,
        client.Append,
        input={"stream": stream, "records": records("x"), "fencing_token": response.token},
    )
    for bad in [
        {"holder": "", "duration_ms": 5000},
        {"holder": "x", "duration_ms": 1},
        {"holder": "x", "duration_ms": 5000, "wait_ms": 60_001},
    ]:
        expect_error(Code.INVALID_ARGUMENT, client.Acquire, stream=stream, **bad)


# The transport.


@pytest.mark.parametrize("compression", [grpc.Compression.NoCompression, grpc.Compression.Gzip])
def test_messages_may_be_compressed(target, basin_name, compression):
    with plain(target, compression=compression) as channel:
        client = ReflectionClient(channel).with_metadata(("s2-basin", basin_name))
        name = raw_http.unique("compressed/")
        client.CreateStream(stream=name)
        append(client, name, "x" * 100_000)
        sent = client.types.AppendSessionRequest(input={"stream": name, "records": records("y" * 100_000)})
        assert next(client.AppendSession(iter([sent]))).output.end_seq_num == 2
        assert bodies(client.Read(stream=name).output.batch) == ["x" * 100_000, "y" * 100_000]
        session = client.ReadSession(stream=name, limit={"count": 2})
        assert "".join(b for a in session for b in bodies(a.output.batch)) == "x" * 100_000 + "y" * 100_000
        assert dict(session.initial_metadata()).get("grpc-encoding", "gzip") == "gzip"


def test_messages_may_be_compressed_with_zstd(target, api, client, stream):
    metadata = [*client.metadata, ("grpc-encoding", "zstd"), ("grpc-accept-encoding", "identity,zstd")]
    body = b"z" * 50_000
    sent = api.types.AppendRequest(input={"stream": stream, "records": [{"body": body}]}).SerializeToString()
    small = zstandard.compress(sent)
    response = raw_grpc.call(
        target, "/s2.v1alpha.StreamService/Append", raw_grpc.framed(small, raw_grpc.COMPRESSED), metadata
    )
    assert response.status == 0 and response.head["grpc-encoding"] == "zstd"
    ((flag, ack),) = raw_grpc.messages(response.body)
    assert flag == raw_grpc.PLAIN and api.types.AppendResponse.FromString(ack).output.end_seq_num == 1
    sessions = raw_grpc.framed(small, raw_grpc.COMPRESSED) + raw_grpc.framed(sent)
    response = raw_grpc.call(target, "/s2.v1alpha.StreamService/AppendSession", sessions, metadata)
    acks = [api.types.AppendSessionResponse.FromString(ack) for _, ack in raw_grpc.messages(response.body)]
    assert response.status == 0 and [ack.output.end_seq_num for ack in acks] == [2, 3]
    for method, limit in [("Read", {}), ("ReadSession", {"count": 3})]:
        request = api.types.ReadSessionRequest(stream=stream, seq_num=0, limit=limit).SerializeToString()
        response = raw_grpc.call(target, f"/s2.v1alpha.StreamService/{method}", raw_grpc.framed(request), metadata)
        assert response.status == 0 and len(response.body) < 5000, method
        read = []
        for flag, message in raw_grpc.messages(response.body):
            assert flag == raw_grpc.COMPRESSED
            message = zstandard.ZstdDecompressor().decompressobj().decompress(message)
            read += [r.body for r in api.types.ReadSessionResponse.FromString(message).output.batch.records]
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
    response = raw_grpc.call(target, "/s2.v1alpha.AccountService/ListBasins", body, headers)
    assert (response.head[":status"], response.head["content-type"]) == ("200", "application/grpc")
    assert response.status == status and (status == 0) == (response.message == "")
    assert status == 0 or response.body == b""


def test_grpc_is_not_served_over_http_1(target):
    headers = {"content-type": "application/grpc"}
    assert (
        raw_http.request(target, "POST", "/s2.v1alpha.AccountService/ListBasins", headers, raw_grpc.framed(b"")).status
        == 404
    )


def test_deadline_ends_sessions_and_waiting_calls(api, client, stream):
    held = client.Acquire(stream=stream, holder="one", duration_ms=60_000)
    inputs = InputQueue(api)
    for session in [client.within(0.5).ReadSession(stream=stream), client.within(0.5).AppendSession(inputs)]:
        expect_session_error(Code.DEADLINE_EXCEEDED, session)
    inputs.close()
    waiting = {"stream": stream, "holder": "two", "duration_ms": 5000, "wait_ms": 30_000}
    expect_error(Code.DEADLINE_EXCEEDED, client.within(0.5).Acquire, **waiting)
    client.Release(stream=stream, token=held.token)


def test_unknown_methods_and_invalid_messages_are_rejected(api, client, stream):
    raw = {"request_serializer": bytes, "response_deserializer": bytes}
    for path in ["/s2.v1alpha.StreamService/Fly", "/other.Service/Append"]:
        expect_error(Code.UNIMPLEMENTED, api.channel.unary_unary(path, **raw), request=b"", timeout=20)
    call = api.channel.unary_unary("/s2.v1alpha.StreamService/Append", **raw)
    with pytest.raises(grpc.RpcError) as caught:
        call(b"\xff\xff", metadata=client.metadata)
    assert caught.value.code() == Code.INVALID_ARGUMENT
    with pytest.raises(grpc.RpcError) as caught:
        call(bytes(3 << 20), metadata=client.metadata)
    assert caught.value.code() == Code.INVALID_ARGUMENT


def test_reflection_lists_the_services(api):
    services = ["AccountService", "BasinService", "LeaseService", "StreamService"]
    assert sorted(s for s in api.services if s.startswith("s2.")) == [f"s2.v1alpha.{s}" for s in services]
    assert len(api.methods) == 22
    from grpc_reflection.v1alpha import reflection_pb2

    reflection_v1 = api.channel.stream_stream(
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        request_serializer=lambda m: m.SerializeToString(),
        response_deserializer=reflection_pb2.ServerReflectionResponse.FromString,
    )
    (response,) = reflection_v1(iter([reflection_pb2.ServerReflectionRequest(list_services="")]))
    assert "s2.v1alpha.StreamService" in [s.name for s in response.list_services_response.service]


def health(channel):
    return ReflectionClient(channel, "grpc.health.v1", ["grpc.health.v1.Health"])


def test_health(api):
    health_client = health(api.channel)
    for service in ["", "s2.v1alpha.StreamService", "s2.v1alpha.LeaseService"]:
        assert health_client.Check(service=service).status == 1
    expect_error(Code.NOT_FOUND, health_client.Check, service="other")


def test_grpc_appends_are_visible_over_rest(account, api, client, basin_name, stream):
    append(client, stream, "x")
    response = raw_http.Basin(account.target, basin_name).stream(stream).read(seq_num=0)
    assert [r["body"] for r in response.json()["records"]] == ["x"]
    page = raw_http.request(account.target, "GET", "/metrics").body.decode()
    assert 'route="append",status="200"' in page and 'route="grpc_other",status="200"' in page


# Tests that need a dedicated server.

skip_for_other_drivers = pytest.mark.skipif(
    os.environ.get("MILLRACE_DRIVER") == "glommio", reason="the same with every driver"
)


def make_server(tmp_path, *arguments):
    return millrace_process.Millrace(tmp_path / "data", os.environ.get("MILLRACE_DRIVER", "auto"), arguments)


def test_drain_is_reported_to_health_watchers_and_sessions(tmp_path):
    with make_server(tmp_path) as server, plain(server.target) as channel:
        api = ReflectionClient(channel)
        api.CreateBasin(basin="drained-basin")
        client = api.with_metadata(("s2-basin", "drained-basin"))
        client.CreateStream(stream="s")
        health_watch = health(channel).Watch(service="")
        assert next(health_watch).status == 1
        inputs = InputQueue(api)
        acks = client.AppendSession(inputs)
        inputs.send("a", stream="s")
        assert next(acks).output.end_seq_num == 1
        idle, session = client.AppendSession(InputQueue(api)), client.ReadSession(stream="s", seq_num=0)
        assert bodies(next(session).output.batch) == ["a"]
        idle.initial_metadata()
        stopping = threading.Thread(target=server.terminate)
        stopping.start()
        assert next(health_watch).status == 2
        # Open sessions keep working until the server ends them.
        inputs.send("b")
        assert next(acks).output.end_seq_num == 2 and bodies(next(session).output.batch) == ["b"]
        for responses in (acks, session, idle, health_watch):
            assert detail(expect_session_error(Code.UNAVAILABLE, responses), api).code == "server_draining"
        inputs.close()
        stopping.join()


@skip_for_other_drivers
def test_access_tokens(tmp_path):
    with make_server(tmp_path, "--auth", "required", "--root-token", ROOT) as server, plain(server.target) as channel:
        api = ReflectionClient(channel)
        assert health(channel).Check(service="").status == 1
        root = api.with_metadata(("authorization", f"Bearer {ROOT}"))
        for caller in (api, api.with_metadata(("authorization", "Bearer wrong"))):
            assert detail(expect_error(Code.UNAUTHENTICATED, caller.ListBasins), api).code == "authn"
        for name in ("first-basin", "second-basin"):
            root.CreateBasin(basin=name)
        in_first = api.with_metadata(("authorization", f"Bearer {ROOT}"), ("s2-basin", "first-basin"))
        for name in ("app/a", "other"):
            in_first.CreateStream(stream=name)
        scope = {
            "basins": {"exact": "first-basin"},
            "streams": {"prefix": "app/"},
            "op_groups": {"stream": {"read": True}},
            "ops": [9, 15],
        }
        info = {"id": "app", "auto_prefix_streams": True, "scope": scope, "expires_at": int(time.time()) + 3600}
        secret = root.IssueAccessToken(info=info).access_token
        (listed,) = root.ListAccessTokens(prefix="app").access_tokens
        assert listed == api.types.AccessTokenInfo(
            **{**info, "scope": {**scope, "op_groups": {"account": {}, "basin": {}, "stream": {"read": True}}}}
        )
        app = api.with_metadata(("authorization", f"Bearer {secret}"), ("s2-basin", "first-basin"))
        append(app, "a", "x")
        assert bodies(app.Read(stream="a").output.batch) == ["x"]
        assert [s.name for s in app.ListStreams().streams] == ["a"]
        error = expect_error(Code.NOT_FOUND, app.CheckTail, stream="b")
        assert error.details() == "stream `b` in basin `first-basin` not found"
        trim = {"headers": [{"value": b"trim"}], "body": bytes(8)}
        fence = {"headers": [{"value": b"fence"}], "body": b"me"}
        out_of_scope = api.with_metadata(("authorization", f"Bearer {secret}"), ("s2-basin", "second-basin"))
        for call, fields in [
            (app.CreateStream, {"stream": "c"}),
            (app.DeleteStream, {"stream": "a"}),
            (app.Append, {"input": {"stream": "a", "records": [trim]}}),
            (app.Append, {"input": {"stream": "a", "records": [fence]}}),
            (app.Acquire, {"stream": "a", "holder": "me", "duration_ms": 5000}),
            (app.CreateBasin, {"basin": "third-basin"}),
            (app.GetBasinConfig, {"basin": "first-basin"}),
            (app.IssueAccessToken, {"info": {"id": "more"}}),
            (app.ListAccessTokens, {}),
            (out_of_scope.CheckTail, {"stream": "a"}),
        ]:
            assert detail(expect_error(Code.PERMISSION_DENIED, call, **fields), api).code == "permission_denied"
        denied = [api.types.AppendSessionRequest(input={"stream": "a", "records": [fence]})]
        expect_session_error(Code.PERMISSION_DENIED, app.AppendSession(iter(denied)))
        for name in ("second-basin", "no-such-basin"):
            # A client without permission must not learn whether the basin exists.
            other_basin = api.with_metadata(("authorization", f"Bearer {secret}"), ("s2-basin", name))
            expect_session_error(Code.PERMISSION_DENIED, other_basin.AppendSession(iter([])))
        session = app.ReadSession(stream="a", seq_num=1)
        inputs = InputQueue(api)
        acks = app.AppendSession(inputs)
        inputs.send("y", stream="a")
        assert next(acks).output.end_seq_num == 2 and bodies(next(session).output.batch) == ["y"]
        assert root.RevokeAccessToken(id="app").info.id == "app"
        for responses in (session, acks):
            assert detail(expect_session_error(Code.UNAUTHENTICATED, responses), api).code == "authn"
        inputs.close()
        assert detail(expect_error(Code.UNAUTHENTICATED, app.CheckTail, stream="a"), api).code == "authn"
        assert (
            detail(expect_error(Code.NOT_FOUND, root.RevokeAccessToken, id="app"), api).code == "access_token_not_found"
        )


@skip_for_other_drivers
def test_worker_at_its_session_limit_returns_retry_after(tmp_path):
    with make_server(tmp_path, "--workers", "1", "--sessions-max", "1") as server, plain(server.target) as channel:
        api = ReflectionClient(channel)
        api.CreateBasin(basin="crowded-basin")
        client = api.with_metadata(("s2-basin", "crowded-basin"))
        client.CreateStream(stream="s")
        channel.close()
        with plain(server.target) as first, plain(server.target) as second:
            raw = {"request_serializer": lambda m: m.SerializeToString(), "response_deserializer": bytes}
            path, request = (
                "/s2.v1alpha.StreamService/ReadSession",
                client.types.ReadSessionRequest(stream="s", seq_num=0, heartbeats=True),
            )
            held = first.unary_stream(path, **raw)(request, metadata=client.metadata)
            assert next(held) == b""
            error = expect_session_error(
                Code.RESOURCE_EXHAUSTED, second.unary_stream(path, **raw)(request, metadata=client.metadata)
            )
            assert int(dict(error.trailing_metadata())["retry-after-ms"]) > 0
            held.cancel()


@skip_for_other_drivers
def test_over_tls(tmp_path):
    from test_tls import TlsServer

    with TlsServer(tmp_path / "data", ["--tls-self-signed"]) as server:
        trust = grpc.ssl_channel_credentials((server.data / "tls-self.crt").read_bytes())
        with grpc.secure_channel(f"localhost:{server.port}", trust) as channel:
            api = ReflectionClient(channel)
            api.CreateBasin(basin="basin-over-tls")
            client = api.with_metadata(("s2-basin", "basin-over-tls"))
            client.CreateStream(stream="s")
            append(client, "s", "x")
            session = client.ReadSession(stream="s")
            assert bodies(next(session).output.batch) == ["x"]
            session.cancel()


@skip_for_other_drivers
def test_limits_apply_to_calls_and_sessions(tmp_path):
    limits = "appends-per-second=1, burst-ms=1000, sessions=1"
    with make_server(tmp_path, "--stream-limits", limits) as server, plain(server.target) as channel:
        api = ReflectionClient(channel)
        api.CreateBasin(basin="limited-basin")
        client = api.with_metadata(("s2-basin", "limited-basin"))
        client.CreateStream(stream="s")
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
        assert next(acks).output.end_seq_num >= 2
        extra_request = api.types.AppendSessionRequest(input={"stream": "s", "records": records("x")})
        for responses in (client.AppendSession(iter([extra_request])), client.ReadSession(stream="s", seq_num=0)):
            assert detail(expect_session_error(Code.RESOURCE_EXHAUSTED, responses), api).code == "rate_limited"
        inputs.close()
        assert list(acks) == []
        assert bodies(next(client.ReadSession(stream="s", seq_num=0)).output.batch)[0] == "first"


@skip_for_other_drivers
def test_session_without_input_counts_toward_the_limit(tmp_path):
    with make_server(tmp_path, "--basin-limits", "sessions=1") as server, plain(server.target) as channel:
        api = ReflectionClient(channel)
        api.CreateBasin(basin="limited-basin")
        client = api.with_metadata(("s2-basin", "limited-basin"))
        client.CreateStream(stream="s")
        inputs = InputQueue(api)
        acks = client.AppendSession(inputs)
        acks.initial_metadata()
        extra_request = api.types.AppendSessionRequest(input={"stream": "s", "records": records("x")})
        assert (
            detail(expect_session_error(Code.RESOURCE_EXHAUSTED, client.AppendSession(iter([extra_request]))), api).code
            == "rate_limited"
        )
        inputs.send("it has its place", stream="s")
        assert next(acks).output.end_seq_num == 1
        inputs.close()
        assert list(acks) == []
        assert next(client.AppendSession(iter([extra_request]))).output.end_seq_num == 2
