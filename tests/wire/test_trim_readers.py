"""Tests trims during reads. A reader that had reached a record before the trim still gets it; a later reader does not.
"""

import base64
import json
import threading

import pytest

import raw_http
from raw_http import Session
from test_sse import Events

ALL = (2**53 - 1).to_bytes(8, "big")
TEXTS_MAX = 6


def text(data):
    return base64.b64encode(data).decode()


def command(name, body):
    return {"headers": [[text(b""), text(name)]], "body": text(body)}


def append(stream, *records):
    records = [record if isinstance(record, dict) else {"body": text(record.encode())} for record in records]
    answer = stream.append_records(records, {"s2-format": "base64"})
    assert answer.status == 200, answer


class Follower(threading.Thread):
    """Reads from the start until it receives `ended`. Sets `ready` when it receives `zero`."""

    def __init__(self, stream, kind):
        super().__init__(daemon=True)
        self.there, self.seen = threading.Event(), []
        self.stream, self.bodies = stream, {"sse": self.of_events, "s2s": self.of_frames}[kind]
        self.start()
        assert self.there.wait(20)

    def run(self):
        for bodies in self.bodies():
            self.seen += bodies
            if "zero" in bodies:
                self.there.set()
            if "ended" in bodies:
                return

    def of_events(self):
        with Events.open(self.stream, seq_num=0, wait=20) as events:
            events.read_head()
            while event := events.read_event():
                if event[0] == ("event", "batch"):
                    yield [record.get("body", "") for record in json.loads(dict(event)["data"])["records"]]

    def of_frames(self):
        with Session.read(self.stream, seq_num=0, wait=20) as session:
            session.read_head()
            while frame := session.read_frame():
                yield [record["body"].decode("latin1") for record in raw_http.read_batch(frame[1])["records"]]

    def texts(self):
        """Waits for the reader to finish and returns the received bodies, without that of the trim command."""
        self.join(30)
        return [body for body in self.seen if len(body) <= TEXTS_MAX]


@pytest.mark.parametrize("kind", ["sse", "s2s"])
def test_a_follower_gets_all_of_a_batch_that_trims_itself(stream, kind):
    append(stream, "zero")
    followers = [Follower(stream, kind) for _ in range(3)]
    append(stream, "one", "two", command(b"trim", ALL), command(b"fence", b"ended"))
    seen = [record["seq_num"] for record in stream.read(seq_num=0).json()["records"]]
    assert seen == [4], "a new reader must observe the trim"
    for follower in followers:
        assert follower.texts() == ["zero", "one", "two", "ended"]


@pytest.mark.parametrize("kind", ["sse", "s2s"])
def test_a_chat_of_17_chunks_arrives_whole(stream, kind):
    append(stream, "zero")
    followers = [Follower(stream, kind) for _ in range(3)]
    chunks = [f"part{i}" for i in range(17)]
    for chunk in chunks[:10]:
        append(stream, chunk)
    append(stream, *chunks[10:], command(b"trim", ALL), command(b"fence", b"ended"))
    for follower in followers:
        assert follower.texts() == ["zero", *chunks, "ended"]


def test_a_read_that_waits_gets_what_a_batch_trims(stream):
    append(stream, "zero")
    answers = []
    reader = threading.Thread(target=lambda: answers.append(stream.read(seq_num=1, wait=20)))
    reader.start()
    threading.Event().wait(0.5)
    append(stream, "one", command(b"trim", ALL))
    reader.join(30)
    assert answers[0].json()["records"][0]["body"] == "one"
    assert stream.read(seq_num=1).json() == {"records": []}, "a read before the tail is empty if all records are trimmed"
    assert stream.read(seq_num=3).status == 416
