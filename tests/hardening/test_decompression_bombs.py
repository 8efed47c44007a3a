"""Decompression bombs: small bodies that expand to millions of records, headers or members.

The parser must reject them as soon as a batch limit is exceeded, and other clients must be unaffected.
"""

import gzip
import threading
import time

import pytest
import zstandard

from harness.protocols import raw_grpc, raw_http
from harness.protocols.raw_http import proto_bytes_field
from probe import Probe

SECONDS = 2
CONNECTIONS = 8
APPEND = "/millrace.v1.RecordService/Append"

# These compress to a few kB, and expand to 8 MiB of JSON or 2 MiB of protobuf at most.
EMPTY_RECORDS = b'{"records":[' + b"{}," * 2_600_000 + b"{}]}"
EMPTY_HEADERS = b'{"records":[{"headers":[' + b'["",""],' * 1_000_000 + b'["",""]]}]}'
NAMED_HEADERS = b'{"records":[{"headers":[' + b'{"name":""},' * 650_000 + b"{}]}]}"
EMPTY_MESSAGES = bytes([0x0A, 0]) * 1_000_000
SCATTERED = bytes([0x0A, 8, 0x12, 2, 0x0A, 0, 0x1A, 0, 0x12, 0]) * 200_000
MANY_HEADERS = proto_bytes_field(1, bytes([0x12, 0, 0x1A, 0]) + bytes([0x12, 0]) * 1_000_000)

JSON = {"content-type": "application/json"}
PROTO = {"content-type": "application/protobuf"}


def rest(below, body, headers, coding, status):
    compressed = gzip.compress(body, 9) if coding == "gzip" else zstandard.compress(body)
    assert len(compressed) < 20_000

    def send_once(stream):
        path = f"/v1{stream.path}/records" if below is None else below.format(stream.basin.name)
        headers_sent = {"s2-basin": stream.basin.name, "content-encoding": coding, **headers}
        response = raw_http.request(stream.target, "POST", path, headers_sent, compressed)
        assert response.status == status, response

    return send_once


def session(body):
    compressed = gzip.compress(body, 9)

    def send_once(stream):
        with raw_http.Session.append(stream) as session:
            session.send_frame(compressed, raw_http.GZIP)
            assert session.read_head() == 200 and session.read_terminal()[0] == 422

    return send_once


def call(path, message, status):
    framed = raw_grpc.framed(gzip.compress(message, 9), raw_grpc.COMPRESSED)

    def send_once(stream):
        headers = {"grpc-encoding": "gzip"}
        assert raw_grpc.call(stream.target, path, framed, headers).status == status

    return send_once


def repeated(head, item, tail=b"", bytes_max=1 << 20):
    return head + item * ((bytes_max - len(head) - len(tail)) // len(item)) + tail


ATTACKS = {
    "JSON records": rest(None, EMPTY_RECORDS, JSON, "gzip", 422),
    "JSON records, zstd": rest(None, EMPTY_RECORDS, JSON, "zstd", 422),
    "JSON headers": rest(None, EMPTY_HEADERS, JSON, "gzip", 422),
    "legacy append": rest("/v1/{}/s", EMPTY_RECORDS, {}, "gzip", 422),
    "legacy append, headers": rest("/v1/{}/s", NAMED_HEADERS, {}, "gzip", 422),
    "protobuf records": rest(None, EMPTY_MESSAGES, PROTO, "gzip", 422),
    "protobuf, scattered": rest(None, SCATTERED, PROTO, "gzip", 422),
    "frame of a session": session(EMPTY_MESSAGES),
    "gRPC records": call(APPEND, EMPTY_MESSAGES, 3),
    "gRPC, scattered": call(APPEND, SCATTERED, 3),
    "gRPC headers": call(APPEND, MANY_HEADERS, 3),
    "gRPC operations": call(
        "/millrace.v1.AccessTokenService/IssueAccessToken",
        proto_bytes_field(1, b"t") + proto_bytes_field(2, repeated(b"", bytes([0x0A, 0]))),
        3,
    ),
    "operations of a scope": rest(
        "/v1/access-tokens", repeated(b'{"id":"t","scope":{"ops":["read"', b',"read"', b"]}}"), JSON, "gzip", 400
    ),
    "nested members": rest("/v1/basins", repeated(b'{"basin":"some-basin","x":', b"["), JSON, "gzip", 400),
}


@pytest.fixture
def stream(serve):
    server = serve("--workers", "1", "--shards", "1")
    stream = raw_http.Account(server.target).create_basin({"create_stream_on_append": True}).create_stream(name="s")
    stream.server = server
    return stream


def cpu_seconds(pid):
    fields = open(f"/proc/{pid}/stat").read().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / 100


def attack(stream, send_once, seconds, connections=CONNECTIONS):
    """Repeats the attack on parallel connections, and returns the number of repetitions.

    On a slow machine, it continues after `seconds` until there are more repetitions than connections.
    """
    counts, errors, until = [], [], time.monotonic() + seconds

    def run():
        try:
            while time.monotonic() < until or len(counts) <= connections:
                send_once(stream)
                counts.append(1)
        except Exception as error:  # noqa: BLE001 - asserted below
            errors.append(error)

    threads = [threading.Thread(target=run) for _ in range(connections)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not errors, errors[0]
    return len(counts)


@pytest.mark.parametrize("name", ATTACKS)
@pytest.mark.full
def test_decompression_bomb_is_rejected_cheaply(stream, name):
    send_once = ATTACKS[name]
    send_once(stream)
    peak = stream.server.resident_bytes()
    before, repetitions = cpu_seconds(stream.server.pid), 6
    for _ in range(repetitions):
        send_once(stream)
    # The kernel reports CPU time in hundredths of a second. A debug build on a slow machine takes 0.08 s.
    assert (cpu_seconds(stream.server.pid) - before) / repetitions <= 0.15
    assert stream.server.resident_bytes() - peak < 64 << 20


@pytest.mark.parametrize("name", ["JSON records", "legacy append", "protobuf records", "gRPC records"])
def test_client_is_served_during_eight_parallel_attacks(stream, name):
    probed = stream.basin.create_stream()
    with Probe(probed) as probe:
        assert attack(stream, ATTACKS[name], SECONDS) > CONNECTIONS
    probe.check()
    assert stream.tail()["seq_num"] == 0
