"""Tests encryption with client-supplied keys: which data is encrypted, and the errors for missing or wrong keys."""

import base64
import os
import pathlib
import threading

import pytest
from s2_sdk import S2, AppendInput, Endpoints, ReadLimit, Record, S2Error, SeqNum

from harness.protocols import raw_http
from harness.protocols.raw_http import Encoded, Session, append_input, append_record
from harness.servers import millrace_process

CIPHERS = ["aegis-256", "aes-256-gcm"]
KEY = base64.b64encode(bytes(range(32))).decode()
OTHER_KEY = base64.b64encode(b"\xff" * 32).decode()
SECRET = "the-secret-of-this-test"


def with_key(key=KEY, **headers):
    return {"s2-encryption-key": key, **headers}


@pytest.fixture(params=CIPHERS)
def cipher(request):
    return request.param


@pytest.fixture
def encrypted_stream(account, cipher):
    """Returns a stream in a basin that has a cipher and auto-creates streams."""
    basin = account.create_basin(
        {"stream_cipher": cipher, "create_stream_on_append": True, "create_stream_on_read": True}
    )
    return basin.create_stream({"timestamping": {"uncapped": True}})


def bodies(response):
    assert response.status == 200, response
    return [record.get("body", "") for record in response.json()["records"]]


def missing_key_error(cipher):
    return {"code": "bad_header", "message": f"missing encryption key for stream cipher '{cipher}'"}


def is_decryption_failure(response):
    return response.status == 400 and response.json() == {
        "code": "decryption_failed",
        "message": "record decryption failed",
    }


def read_proto(stream, key=KEY, **query):
    response = stream.read(with_key(key, accept="application/protobuf"), **query)
    assert response.status == 200, response
    return raw_http.read_batch(response.body)["records"]


# ---------------------------------------------------------------- unary


@pytest.mark.millrace_only
def test_stream_keeps_its_cipher_when_the_basin_changes(encrypted_stream, cipher):
    basin = encrypted_stream.basin
    listed = basin.send("GET", "/streams").json()["streams"]
    assert [s["cipher"] for s in listed] == [cipher]
    encrypted_stream.append(SECRET, headers=with_key())
    account = raw_http.Account(basin.target)
    assert account.send("PATCH", f"/basins/{basin.name}", {"stream_cipher": None}).status == 200
    plaintext_stream = basin.create_stream()
    assert plaintext_stream.append("open").status == 200 and bodies(plaintext_stream.read(seq_num=0)) == ["open"]
    assert encrypted_stream.append("no key").json() == missing_key_error(cipher)
    assert encrypted_stream.append("more", headers=with_key()).status == 200
    assert bodies(encrypted_stream.read(with_key(), seq_num=0)) == [SECRET, "more"]
    assert account.send("PATCH", f"/basins/{basin.name}", {"stream_cipher": cipher}).status == 200
    assert plaintext_stream.append(SECRET, headers=with_key()).code == "bad_header"
    assert plaintext_stream.append("still open").status == 200
    assert bodies(plaintext_stream.read(seq_num=0)) == ["open", "still open"]


@pytest.mark.millrace_only
def test_key_of_a_writer_is_refused_if_the_stream_has_no_cipher(stream):
    stream_id = stream.send("POST", "/locate").json()["stream_id"]
    writer = {"id": "1", "batch_num": 0, "known_tail": 0}
    body = {"records": [{"body": SECRET}], "stream_id": stream_id, "writer": writer}
    error = stream.send("POST", "/records", body, headers=with_key()).json()
    assert error["code"] == "bad_header" and "no cipher" in error["message"]
    assert stream.tail()["seq_num"] == 0


@pytest.mark.parametrize("wire", ["application/json", "application/protobuf"])
def test_encrypted_records_round_trip(encrypted_stream, wire):
    records = [
        Encoded(append_record(b"\x00\xff", [(b"k", b"\xfe"), (b"k", b"")], timestamp=12345)),
        Encoded(append_record(b"", [], timestamp=12345)),
    ]
    response = encrypted_stream.send(
        "POST", "/records", None, with_key(**{"content-type": "application/protobuf"}), append_input(records)
    )
    assert response.status == 200, response
    response = encrypted_stream.append_records(
        [{"body": "json", "headers": [["a", "b"]], "timestamp": 12346}], with_key()
    )
    assert response.status == 200, response
    if wire == "application/protobuf":
        assert read_proto(encrypted_stream, seq_num=0) == [
            {"seq_num": 0, "timestamp": 12345, "headers": [(b"k", b"\xfe"), (b"k", b"")], "body": b"\x00\xff"},
            {"seq_num": 1, "timestamp": 12345, "headers": [], "body": b""},
            {"seq_num": 2, "timestamp": 12346, "headers": [(b"a", b"b")], "body": b"json"},
        ]
    else:
        read = encrypted_stream.read(with_key(), seq_num=2).json()["records"]
        assert read == [{"seq_num": 2, "timestamp": 12346, "headers": [["a", "b"]], "body": "json"}]


def test_missing_key_is_rejected_on_every_append_and_read_path(encrypted_stream, cipher):
    encrypted_stream.append(SECRET, headers=with_key())
    assert encrypted_stream.append("x").json() == missing_key_error(cipher)
    for accept in ["application/json", "application/protobuf", "text/event-stream"]:
        response = encrypted_stream.read({"accept": accept}, seq_num=0)
        assert response.status == 400 and response.json() == missing_key_error(cipher), response
    for open_session in [Session.append, lambda s: Session.read(s, seq_num=0)]:
        with open_session(encrypted_stream) as session:
            assert session.read_head() == 400
    assert encrypted_stream.tail()["seq_num"] == 1


@pytest.mark.parametrize("records", [0, 1])
def test_missing_key_is_reported_for_every_read_position(encrypted_stream, cipher, records):
    if records:
        encrypted_stream.append(SECRET, headers=with_key())
    starts = [
        {"seq_num": 0},
        {"seq_num": 1},
        {"seq_num": 9},
        {"tail_offset": 0},
        {"timestamp": 1 << 50},
        {"seq_num": 0, "wait": 1},
    ]
    for query in starts:
        for accept in ["application/json", "application/protobuf", "text/event-stream"]:
            response = encrypted_stream.read({"accept": accept}, count=1, **query)
            assert response.status == 400 and response.json() == missing_key_error(cipher), (query, accept, response)
        with Session.read(encrypted_stream, count=1, **query) as session:
            assert session.read_head() == 400
    assert encrypted_stream.read(with_key("?"), seq_num=9).status == 400, (
        "a malformed key is also reported before the range error"
    )
    assert encrypted_stream.read(with_key(), seq_num=9).status == 416
    assert encrypted_stream.read(with_key(), tail_offset=0).status == 416


@pytest.mark.parametrize("key", ["?", "AAEC", KEY[:-1], KEY + "A", "", "A" * 45])
def test_malformed_key_is_a_bad_header(encrypted_stream, key):
    encrypted_stream.append(SECRET, headers=with_key())
    for response in [
        encrypted_stream.append("x", headers=with_key(key)),
        encrypted_stream.read(with_key(key), seq_num=0),
    ]:
        assert response.status == 400 and response.code == "bad_header", response
        assert len(key) < 4 or key not in response.body.decode()
    assert encrypted_stream.tail()["seq_num"] == 1


@pytest.mark.millrace_only
def test_every_append_path_refuses_another_key_than_that_of_the_first_record(account, encrypted_stream):
    stream, wrong = encrypted_stream, with_key(OTHER_KEY)
    assert stream.append_records([raw_http.command("fence", "")], wrong).status == 200, "a command sets no key"
    assert stream.append("first", headers=with_key()).status == 200
    error = stream.append("unary", headers=wrong)
    assert (error.status, error.code) == (400, "decryption_failed") and "allow_multiple_keys" in error.json()["message"]
    identity = {"stream_id": stream.send("POST", "/locate").json()["stream_id"]}
    identity["writer"] = {"id": "1", "batch_num": 0, "known_tail": 0}
    assert stream.send("POST", "/records", {"records": [{}], **identity}, wrong).code == "decryption_failed"
    entry = {"id": 0, "basin": stream.basin.name, "stream": stream.name, "append": {"records": [{}]}}
    many = account.send("POST", "/appends", {"entries": [entry | {"encryption_key": OTHER_KEY}]})
    assert b"decryption_failed" in many.body, many
    with Session.append(stream, wrong) as session:
        session.send_frame(append_input([b"session"]))
        assert session.read_head() == 200
        assert session.read_terminal()[1]["code"] == "decryption_failed"
    assert stream.append("second", headers=with_key()).status == 200
    assert bodies(stream.read(with_key(), seq_num=1)) == ["first", "second"]
    assert stream.basin.create_stream().append("own key", headers=wrong).status == 200


@pytest.mark.millrace_only
def test_the_option_for_several_keys_changes_only_if_it_is_named_and_only_for_new_streams(account):
    def accepts_two_keys(stream):
        assert stream.append("first", headers=with_key()).status == 200
        return stream.append("second", headers=with_key(OTHER_KEY)).status == 200

    def change(method, value):
        assert account.send(method, f"/basins/{basin.name}", value).status == 200
        return account.send("GET", f"/basins/{basin.name}").json().get("allow_multiple_keys")

    basin = account.create_basin({"stream_cipher": "aegis-256"})
    before = basin.create_stream()
    assert change("PATCH", {"allow_multiple_keys": True}) is True
    assert change("PATCH", {"create_stream_on_read": True}) is change("PUT", {"config": {}}) is True
    during = basin.create_stream()
    assert change("PUT", {"config": {"allow_multiple_keys": False}}) is None
    assert [accepts_two_keys(it) for it in (before, during, basin.create_stream())] == [False, True, False]


@pytest.mark.millrace_only
def test_each_of_several_keys_reads_only_its_own_records(account, cipher):
    encrypted_stream = account.create_basin({"stream_cipher": cipher, "allow_multiple_keys": True}).create_stream()
    encrypted_stream.append("first", headers=with_key())
    assert encrypted_stream.append("second", headers=with_key(OTHER_KEY)).status == 200
    for accept in ["application/json", "application/protobuf"]:
        assert is_decryption_failure(encrypted_stream.read(with_key(OTHER_KEY, accept=accept), seq_num=0))
    assert bodies(encrypted_stream.read(with_key(OTHER_KEY), seq_num=1)) == ["second"]
    assert bodies(encrypted_stream.read(with_key(), seq_num=0, count=1)) == ["first"]
    assert is_decryption_failure(encrypted_stream.read(with_key(), seq_num=0))


def test_command_records_are_not_encrypted(encrypted_stream):
    fence = [raw_http.command("fence", "mine"), {"body": SECRET}]
    assert encrypted_stream.append_records(fence, with_key()).status == 200
    assert encrypted_stream.append("x", headers=with_key(), fencing_token="other").status == 412
    assert encrypted_stream.append("y", headers=with_key(), fencing_token="mine").status == 200
    read = encrypted_stream.read(with_key(OTHER_KEY), seq_num=0, count=1).json()["records"]
    assert read[0]["headers"] == [["", "fence"]] and read[0]["body"] == "mine"


def test_limits_count_plaintext_bytes(encrypted_stream):
    ack = encrypted_stream.append(*["x" * 92] * 10, headers=with_key())
    assert ack.status == 200, ack
    assert len(bodies(encrypted_stream.read(with_key(), seq_num=0, bytes=350))) == 3
    assert len(bodies(encrypted_stream.read(with_key(), seq_num=0, bytes=300))) == 3
    assert len(bodies(encrypted_stream.read(with_key(), seq_num=0, bytes=299))) == 2
    assert len(bodies(encrypted_stream.read(with_key(), seq_num=4, count=2))) == 2


def test_the_largest_record_and_batch_fit(encrypted_stream):
    largest = b"x" * ((1 << 20) - 8)
    proto = {"content-type": "application/protobuf"}
    for records in [[largest], [b"y" * 1040] * 1000]:
        assert encrypted_stream.send("POST", "/records", None, with_key(**proto), append_input(records)).status == 200
    assert (
        encrypted_stream.send("POST", "/records", None, with_key(**proto), append_input([largest + b"x"])).status == 422
    )
    with Session.append(encrypted_stream, with_key()) as session:
        session.send_frame(append_input([largest]))
        session.send_frame(append_input([b"y" * 1040] * 1000))
        session.finish_body()
        session.read_head()
        assert [session.read_ack()["end"]["seq_num"] for _ in range(2)] == [1002, 2002]
    assert read_proto(encrypted_stream, seq_num=0)[0]["body"] == largest
    assert len(read_proto(encrypted_stream, seq_num=1)) == 1000
    with Session.read(encrypted_stream, with_key(), seq_num=0, count=2002) as session:
        assert session.read_head() == 200
        count = 0
        while (got := session.read_frame()) is not None:
            count += len(raw_http.read_batch(got[1])["records"])
        assert count == 2002


# ---------------------------------------------------------------- sessions


def test_a_session_appends_and_reads(encrypted_stream):
    with Session.append(encrypted_stream, with_key()) as session:
        for i in range(50):
            session.send_frame(append_input([b"%d" % i]))
        session.finish_body()
        assert session.read_head() == 200
        assert [session.read_ack()["end"]["seq_num"] for _ in range(50)] == list(range(1, 51))
    with Session.read(encrypted_stream, with_key(), seq_num=0) as session:
        assert session.read_head() == 200
        received = []
        while len(received) < 51:
            _, payload = session.read_frame()
            received += [r["body"] for r in raw_http.read_batch(payload)["records"]]
            if len(received) == 50:
                assert encrypted_stream.append("live", headers=with_key()).status == 200
        assert received == [b"%d" % i for i in range(50)] + [b"live"]


def test_a_wrong_key_ends_a_session_with_a_terminal_frame(encrypted_stream):
    encrypted_stream.append("x", headers=with_key())
    with Session.read(encrypted_stream, with_key(OTHER_KEY), seq_num=0) as session:
        assert session.read_head() == 200
        status, body = session.read_terminal()
        assert status == 400 and body["code"] == "decryption_failed"


def test_sse_reads_and_ends_with_an_error_event(encrypted_stream):
    encrypted_stream.append(SECRET, headers=with_key())
    response = encrypted_stream.read(with_key(accept="text/event-stream"), seq_num=0, count=1)
    assert response.status == 200 and SECRET in response.body.decode()
    response = encrypted_stream.read(with_key(OTHER_KEY, accept="text/event-stream"), seq_num=0, count=1)
    assert response.status == 200
    assert b"event: error" in response.body and b"decryption_failed" in response.body


# ---------------------------------------------------------------- creation


def test_auto_created_streams_are_encrypted(encrypted_stream, cipher):
    basin = encrypted_stream.basin
    appended = basin.stream(raw_http.unique("made-by-append"))
    assert appended.append(SECRET, headers=with_key()).status == 200
    assert appended.read(seq_num=0).json() == missing_key_error(cipher)
    assert bodies(appended.read(with_key(), seq_num=0)) == [SECRET]
    created_by_session = basin.stream(raw_http.unique("made-by-session"))
    with Session.append(created_by_session, with_key()) as session:
        session.send_frame(append_input([SECRET.encode()]))
        session.finish_body()
        assert session.read_head() == 200 and session.read_ack()["end"]["seq_num"] == 1
    assert bodies(created_by_session.read(with_key(), seq_num=0)) == [SECRET]
    created_by_read = basin.stream(raw_http.unique("made-by-read"))
    assert created_by_read.read(with_key(), seq_num=0, wait=0).status in (200, 416)
    assert created_by_read.append("x").json() == missing_key_error(cipher)


@pytest.mark.millrace_only
def test_deletion_creation_and_a_changing_basin_never_mix_records(encrypted_stream, cipher):
    """Recreates one stream repeatedly, with and without a cipher. A read must never return wrong records or a 400."""
    basin, account = encrypted_stream.basin, raw_http.Account(encrypted_stream.basin.target)
    stream = basin.stream(raw_http.unique("racing"))
    stop, wrong, acks = threading.Event(), [], [0]

    def append():
        while not stop.is_set():
            # The stream refuses one of the two, depending on whether it has a cipher now.
            for response in (stream.append(SECRET, headers=with_key()), stream.append("open")):
                acks[0] += response.status == 200
                if response.status not in (200, 404, 409) and response.code != "bad_header":
                    wrong.append(response)

    def read():
        while not stop.is_set():
            response = stream.read(with_key(), seq_num=0)
            if (
                response.status == 200
                and set(bodies(response)) not in (set(), {SECRET}, {"open"})
                or response.status == 400
            ):
                wrong.append(response)
            response = stream.read(seq_num=0)
            if response.status == 200 and SECRET in bodies(response):
                wrong.append(response)

    threads = [threading.Thread(target=target) for target in [append, append, read]]
    for thread in threads:
        thread.start()
    try:
        for round_index in range(4):
            value = None if round_index % 2 == 0 else cipher
            assert account.send("PATCH", f"/basins/{basin.name}", {"stream_cipher": value}).status == 200
            stream.send("DELETE")
            # Two acknowledgements may still be from the deleted stream.
            enough = acks[0] + 5
            millrace_process.wait_until(lambda enough=enough: wrong or acks[0] >= enough, "appends to the new stream")
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    assert not wrong, wrong[:3]


# ---------------------------------------------------------------- streams without a cipher


def test_without_a_cipher_a_read_checks_only_the_length_of_the_key(stream):
    assert stream.append("x").status == 200
    for key in [KEY, "?", "not base64 at all"]:
        assert stream.read(with_key(key), seq_num=0).status == 200
    assert stream.read(with_key("A" * 45), seq_num=0).code == "bad_header"


@pytest.mark.millrace_only
def test_an_append_with_a_key_is_never_stored_in_plaintext(account):
    basin = account.create_basin({"create_stream_on_append": True})
    for stream in (basin.create_stream(), basin.stream("created-by-the-append")):
        for key in [KEY, "not base64 at all"]:
            response = stream.append(SECRET, headers=with_key(key))
            assert response.code == "bad_header" and "no cipher" in response.json()["message"], response
        with Session.append(stream, with_key()) as session:
            assert session.read_head() == 400
        assert stream.tail()["seq_num"] == 0


# ---------------------------------------------------------------- secrets on disk and in the log


@pytest.mark.millrace_only
@pytest.mark.smoke
def test_disk_and_log_contain_no_secret_and_records_survive_a_restart(tmp_path, cipher):
    server = millrace_process.Millrace(tmp_path / "data", os.environ.get("MILLRACE_DRIVER", "auto"))
    server.environment = {"RUST_LOG": "debug", "MILLRACE_LOG_FILTER": "debug"}
    with server:
        basin = raw_http.Account(server.target).create_basin({"stream_cipher": cipher})
        stream = basin.create_stream()
        record = {"headers": [["secret-name", "secret-value"]], "body": SECRET}
        assert stream.append_records([record, raw_http.command("fence", "clear-token")], with_key()).status == 200
        assert is_decryption_failure(stream.read(with_key(OTHER_KEY), seq_num=0))
        assert stream.append("x", headers=with_key("AAEC")).code == "bad_header"
        server.kill()
        files = [path for path in pathlib.Path(server.data).rglob("*") if path.is_file()]
        stored = b"".join(path.read_bytes() for path in files)
        assert b"clear-token" in stored
        raw_key = base64.b64decode(KEY)
        for secret in [SECRET.encode(), b"secret-name", b"secret-value", KEY.encode(), raw_key]:
            assert secret not in stored
        server.start()
        stream = raw_http.Basin(server.target, basin.name).stream(stream.name)
        assert stream.append("wrong", headers=with_key(OTHER_KEY)).code == "decryption_failed"
        assert stream.append("after", headers=with_key(), fencing_token="clear-token").status == 200
        read = stream.read(with_key(), seq_num=0).json()["records"]
        assert read[0]["headers"] == record["headers"] and read[0]["body"] == SECRET and read[2]["body"] == "after"
        assert is_decryption_failure(stream.read(with_key(OTHER_KEY), seq_num=0))
        log = server.log_path.read_bytes()
        for secret in [SECRET.encode(), KEY.encode(), OTHER_KEY.encode(), b"AAEC"]:
            assert secret not in log


# ---------------------------------------------------------------- the SDK


@pytest.fixture
def sdk_client(request, target):
    request.node.clients_open = []
    client = S2("ignored", endpoints=Endpoints(account=target, basin=target))
    request.node.clients_open.append(client)
    return client


async def test_the_python_sdk_with_a_key(sdk_client, encrypted_stream):
    basin = sdk_client.basin(encrypted_stream.basin.name)
    stream = basin.stream(encrypted_stream.name, encryption_key=bytes(range(32)))
    await stream.append(AppendInput(records=[Record(body=b"one", headers=[(b"a", b"b")])]))
    async with stream.append_session() as session:
        ticket = await session.submit(AppendInput(records=[Record(body=b"two")]))
        assert (await ticket).end.seq_num == 2
    batch = await stream.read(start=SeqNum(0))
    assert [(r.body, r.headers) for r in batch.records] == [(b"one", [(b"a", b"b")]), (b"two", [])]
    received = []
    async for batch in stream.read_session(start=SeqNum(0), limit=ReadLimit(count=2)):
        received += [r.body for r in batch.records]
    assert received == [b"one", b"two"]
    wrong = basin.stream(encrypted_stream.name, encryption_key=b"\xff" * 32)
    with pytest.raises(S2Error):
        await wrong.read(start=SeqNum(0))
    with pytest.raises(S2Error):
        await basin.stream(encrypted_stream.name).read(start=SeqNum(0))
