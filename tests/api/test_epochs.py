"""Tests the epochs of streams, and the request that clears one (docs/guides/leases.md)."""

import grpc
import pytest

from harness.protocols import append_many, raw_http
from harness.protocols.grpc_client import ReflectionClient, detail, plain
from harness.protocols.raw_http import Session, append_input, number
from harness.servers.millrace_process import Millrace, wait_until
from test_access_tokens import EVERYTHING, ROOT, TokenClient

pytestmark = [pytest.mark.millrace_only, pytest.mark.ci]

EPOCH_MAX = 2**53 - 1


@pytest.fixture(scope="module")
def api(target):
    with plain(target) as channel:
        yield ReflectionClient(channel)


def mismatch(response):
    """Returns the stream's epoch from an error."""
    assert (response.status, response.code) == (409, "epoch_mismatch"), response
    return response.json()["epoch"]


def clear(stream, epoch):
    return stream.send("POST", "/epoch/clear", {"epoch": epoch})


def grpc_request(stream, epoch):
    return {"basin": stream.basin.name, "stream": stream.name, "records": [{"body": b"a"}], "epoch": epoch}


def test_a_stream_rejects_a_lower_epoch_and_none(stream):
    assert [stream.append("a", epoch=epoch).status for epoch in (None, 0, 5, 5, EPOCH_MAX)] == [200] * 5
    assert [mismatch(stream.append("b", epoch=epoch)) for epoch in (None, 0, 5)] == [EPOCH_MAX] * 3
    assert stream.tail()["seq_num"] == 5


def test_every_path_raises_and_checks_the_epoch(api, stream):
    stream_id = api.Locate(basin=stream.basin.name, stream=stream.name).stream_id

    def with_protobuf(epoch):
        body = append_input([b"a"]) + number(21, epoch)
        return stream.send("POST", "/records", None, {"content-type": "application/protobuf"}, body).json().get("epoch")

    def in_s2_session(epoch):
        with Session.append(stream) as session:
            session.send_frame(append_input([b"a"]) + number(21, epoch))
            assert session.read_head() == 200
            flag, payload = session.read_frame()
            return raw_http.terminal(payload)[1]["epoch"] if flag & raw_http.TERMINAL else None

    def in_http_entry(epoch):
        entry = {"basin": stream.basin.name, "stream": stream.name, "append": {"records": [{}], "epoch": epoch}}
        with append_many.Post(stream.target, [entry]) as post:
            return next(post.results).get("error", {}).get("epoch")

    def in_grpc_entry(epoch):
        with append_many.Call(stream.target) as call:
            call.send({"id": 1, "append": grpc_request(stream, epoch)})
            return next(call.results).error.detail.epoch or None

    def in_call(call):
        try:
            call()
        except grpc.RpcError as error:
            found = detail(error, api)
            assert error.code() == grpc.StatusCode.FAILED_PRECONDITION
            assert (found.code, found.no_effect, found.retryable) == ("epoch_mismatch", True, False)
            return found.epoch
        return None

    def by_name(epoch):
        return in_call(lambda: api.AppendOnce(**grpc_request(stream, epoch), idempotency_key=raw_http.unique("key")))

    def with_writer(epoch):
        writer = {"id": epoch, "known_tail": stream.tail()["seq_num"]}
        return in_call(lambda: api.Append(**grpc_request(stream, epoch), stream_id=stream_id, writer=writer))

    def in_grpc_session(epoch):
        return in_call(lambda: list(api.AppendSession(iter([api.types.AppendRequest(**grpc_request(stream, epoch))]))))

    paths = [with_protobuf, in_s2_session, in_http_entry, in_grpc_entry, by_name, with_writer, in_grpc_session]
    for epoch, append in enumerate(paths, 2):
        assert [append(epoch), append(epoch - 1)] == [None, epoch], append.__name__
    assert stream.tail()["seq_num"] == len(paths)


def test_a_rejected_append_does_not_raise_the_epoch(stream):
    assert stream.append("a", epoch=9, match_seq_num=7).status == 412
    assert stream.append("b").status == 200


def test_a_stored_batch_is_recognized_before_its_epoch_is_checked(stream):
    writer = {"id": "7", "batch_num": 0, "known_tail": 0}
    identities = [{"idempotency_key": "k"}, {"stream_id": stream.send("POST", "/locate").json()["stream_id"]}]
    identities[1]["writer"] = writer
    starts = [stream.append("a", epoch=1, **identity).json()["start"] for identity in identities]
    assert stream.append("b", epoch=2).status == 200
    assert [stream.append("a", epoch=1, **identity).json()["start"] for identity in identities] == starts


def test_commands_need_no_epoch_and_a_trim_keeps_it(stream):
    assert stream.append("a", epoch=5).status == 200
    assert stream.fence("").status == stream.trim(2).status == 200
    assert mismatch(stream.append_records([raw_http.command("fence", ""), {"body": "b"}])) == 5
    assert mismatch(stream.append("b", epoch=4)) == 5


def test_compaction_keeps_the_epoch_of_a_record_that_it_removes(basin):
    stream = basin.create_stream({"compaction": {"max_lag_ms": 1}})
    records = [{"headers": [["key", "k"]], "body": str(count)} for count in range(30)]
    assert stream.append_records(records, epoch=5).status == stream.append_records(records, epoch=5).status == 200
    wait_until(lambda: len(stream.read(seq_num=0).json()["records"]) == 1, "the stream is compacted", 90, 0.1)
    assert mismatch(stream.append_records(records, epoch=4)) == 5


def test_an_epoch_ends_with_its_stream(basin, stream):
    assert stream.append("a", epoch=5).status == 200
    assert stream.send("DELETE").status == 202
    wait_until(lambda: basin.send("POST", "/streams", {"stream": stream.name}).status == 201, "the name is free")
    assert stream.append("b").status == 200


def test_only_the_current_value_clears_an_epoch(api, stream):
    assert stream.append("a", epoch=EPOCH_MAX).status == 200
    assert mismatch(clear(stream, 5)) == EPOCH_MAX
    assert [clear(stream, EPOCH_MAX).status for _ in range(2)] == [204, 204]
    assert stream.append("b").status == stream.append("c", epoch=5).status == 200

    client = api.in_basin(stream.basin.name)
    with pytest.raises(grpc.RpcError) as caught:
        client.ClearEpoch(stream=stream.name, epoch=6)
    assert detail(caught.value, api).epoch == 5
    client.ClearEpoch(stream=stream.name, epoch=5)
    assert stream.append("d").status == 200


def test_an_invalid_epoch_is_refused(basin, stream):
    for epoch, code in [(2**53, "invalid"), (-1, "bad_json"), (1.5, "bad_json"), ("5", "bad_json")]:
        assert stream.append("a", epoch=epoch).code == clear(stream, epoch).code == code, epoch
    assert clear(stream, 0).code == "invalid"
    assert clear(basin.stream("absent"), 1).code == "stream_not_found"
    assert stream.tail()["seq_num"] == 0


def test_raising_and_clearing_need_fence_and_are_audited(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ["--root-token", ROOT, "--audit-log"]) as server:
        root = TokenClient(server.target, "epoch-basin", ROOT)
        assert root.send("POST", "/basins", {"basin": root.name}).status == 201
        fencer = root.create_stream(name="account")
        issued = root.send("POST", "/access-tokens", {"id": "appender", "scope": EVERYTHING | {"ops": ["append"]}})
        appender = TokenClient(server.target, root.name, issued.json()["access_token"]).stream("account")

        assert appender.append("a", epoch=5).code == "permission_denied"
        assert fencer.append("a", epoch=5).status == appender.append("b", epoch=5).status == 200
        stream_id = appender.send("POST", "/locate").json()["stream_id"]
        for fields in ({}, {"stream_id": stream_id}):
            denied = appender.append("c", epoch=6, **fields)
            assert denied.status == 403 and "`appender` lacks a grant of `fence`" in denied.json()["message"]
        with Session.append(appender, appender.basin.headers) as session:
            session.send_frame(append_input([b"c"]) + number(21, 6))
            assert session.read_head() == 200 and session.read_terminal()[1]["code"] == "permission_denied"
        assert mismatch(appender.append("c", epoch=4)) == 5
        assert server.metric("millrace_epoch_mismatches_total") == 1
        assert clear(appender, 5).code == "permission_denied"
        assert clear(fencer, 5).status == 204

        audit = TokenClient(server.target, "millrace-audit", ROOT)
        wait_until(lambda: b"clear-epoch" in audit.stream("changes").read(seq_num=0).body, "the change is recorded")
        wait_until(lambda: b"fence" in audit.stream("denials").read(seq_num=0).body, "the denial is recorded")
