"""Tests trims during reads.

A reader that had reached a record before the trim still gets it; a later reader does not.
"""

import base64
import json
import threading

import pytest

from harness.protocols import raw_http
from harness.protocols.raw_http import Events, Session
from harness.servers.millrace_process import wait_until

TRIM_ALL = (2**53 - 1).to_bytes(8, "big")
TEXT_LENGTH_MAX = 6


def b64(data):
    return base64.b64encode(data).decode()


def command(name, body):
    return {"headers": [[b64(b""), b64(name)]], "body": b64(body)}


def append(stream, *records):
    records = [record if isinstance(record, dict) else {"body": b64(record.encode())} for record in records]
    response = stream.append_records(records, {"s2-format": "base64"})
    assert response.status == 200, response


class TailingReader(threading.Thread):
    """Reads from the start until it receives `ended`. Sets `ready` when it receives `zero`."""

    def __init__(self, stream, kind):
        super().__init__(daemon=True)
        self.ready, self.received = threading.Event(), []
        self.stream, self.bodies = stream, {"sse": self.read_sse, "s2s": self.read_s2s}[kind]
        self.start()
        assert self.ready.wait(20)

    def run(self):
        for bodies in self.bodies():
            self.received += bodies
            if "zero" in bodies:
                self.ready.set()
            if "ended" in bodies:
                return

    def read_sse(self):
        with Events.open(self.stream, seq_num=0, wait=20) as events:
            events.read_head()
            while event := events.read_event():
                if event[0] == ("event", "batch"):
                    yield [record.get("body", "") for record in json.loads(dict(event)["data"])["records"]]

    def read_s2s(self):
        with Session.read(self.stream, seq_num=0, wait=20) as session:
            session.read_head()
            while frame := session.read_frame():
                yield [record["body"].decode("latin1") for record in raw_http.read_batch(frame[1])["records"]]

    def texts(self):
        """Waits for the reader to finish and returns the received bodies, without that of the trim command."""
        self.join(30)
        return [body for body in self.received if len(body) <= TEXT_LENGTH_MAX]


@pytest.mark.parametrize("kind", ["sse", "s2s"])
def test_tailing_reader_gets_all_of_a_batch_that_trims_itself(stream, kind):
    append(stream, "zero")
    readers = [TailingReader(stream, kind) for _ in range(3)]
    append(stream, "one", "two", command(b"trim", TRIM_ALL), command(b"fence", b"ended"))
    received = [record["seq_num"] for record in stream.read(seq_num=0).json()["records"]]
    assert received == [4], "a new reader must observe the trim"
    for reader in readers:
        assert reader.texts() == ["zero", "one", "two", "ended"]


@pytest.mark.parametrize("kind", ["sse", "s2s"])
def test_chat_of_17_chunks_arrives_in_full(stream, kind):
    append(stream, "zero")
    readers = [TailingReader(stream, kind) for _ in range(3)]
    chunks = [f"part{i}" for i in range(17)]
    for chunk in chunks[:10]:
        append(stream, chunk)
    append(stream, *chunks[10:], command(b"trim", TRIM_ALL), command(b"fence", b"ended"))
    for reader in readers:
        assert reader.texts() == ["zero", *chunks, "ended"]


def test_waiting_read_gets_records_that_their_own_batch_trims(stream):
    append(stream, "zero")
    responses = []
    reader = threading.Thread(target=lambda: responses.append(stream.read(seq_num=1, wait=20)))
    reader.start()
    threading.Event().wait(0.5)
    append(stream, "one", command(b"trim", TRIM_ALL))
    reader.join(30)
    assert responses[0].json()["records"][0]["body"] == "one"
    assert stream.read(seq_num=1).json() == {"records": []}, (
        "a read before the tail is empty if all records are trimmed"
    )
    assert stream.read(seq_num=3).status == 416


@pytest.mark.millrace_only
def test_read_fails_at_a_trimmed_start_only_on_request(stream):
    stream.append(*"abcde")
    stream.trim(3)
    failed = stream.read(seq_num=1, fail_on_gap="true")
    assert (failed.status, failed.code) == (410, "records_removed") and "records 1 to 2 " in failed.json()["message"]
    assert stream.read(seq_num=1).json()["records"][0]["seq_num"] == 3
    for start in ({"seq_num": 3}, {"timestamp": 0}, {"tail_offset": 100}):
        assert stream.read(**start, fail_on_gap="true").json()["records"][0]["seq_num"] == 3


@pytest.mark.ci
@pytest.mark.millrace_only
def test_session_that_the_retention_overtakes_fails_after_its_last_record(stream):
    # These records exceed what the server and the sockets buffer for a client that does not read.
    records_count = 40
    for _ in range(records_count):
        assert stream.append("x" * 1_000_000).status == 200
    with Session.read(stream, seq_num=0, wait=0, fail_on_gap="true") as session:
        assert session.read_head() == 200
        assert stream.send("PATCH", value={"retention_policy": {"age": 1}}).status == 200
        wait_until(lambda: stream.read(seq_num=0, count=1).json()["records"] == [], "the records have expired")
        seq_nums = []
        while not (frame := session.read_frame())[0] & raw_http.TERMINAL:
            seq_nums += [record["seq_num"] for record in raw_http.read_batch(frame[1])["records"]]
    status, error = raw_http.terminal(frame[1])
    assert (status, error["code"]) == (410, "records_removed") and seq_nums == list(range(len(seq_nums)))
    # The expiry proceeds in steps, so the gap may end before the tail.
    assert f"records {len(seq_nums)} to " in error["message"] or f"record {len(seq_nums)} was " in error["message"]
