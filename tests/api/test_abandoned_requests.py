"""Tests that a server that was frozen neither creates nor deletes anything for a client that has left meanwhile."""

import socket

import pytest

from harness.protocols import raw_h2, raw_http
from harness.protocols.raw_subscription import create_consumer
from harness.servers.millrace_process import Millrace, wait_until

pytestmark = pytest.mark.millrace_only


@pytest.fixture
def server(tmp_path, driver):
    with Millrace(tmp_path / "data", driver) as server:
        yield server


@pytest.fixture
def basin(server):
    config = {"create_stream_on_append": True, "create_stream_on_read": True}
    basin = raw_http.Account(server.target).create_basin(config)
    basin.create_stream(name="old")
    create_consumer(basin, "old")
    return basin


def resources(basin):
    """Returns the listings of the basins, the streams and the consumers' names."""
    consumers = [consumer["name"] for consumer in basin.send("GET", "/consumers").json()["consumers"]]
    return [basin.send("GET", "/basins").json(), basin.send("GET", "/streams").json(), consumers]


def send_and_leave(basin, method, path, body=b""):
    """Closes only the sending side. For the server, that is the same as a close, but the test gets the response."""
    conversation = raw_http.Conversation(basin.target)
    headers = {"s2-basin": basin.name, "content-type": "application/json", "content-length": len(body)}
    conversation.send_head(method, f"/v1{path}", headers)
    conversation.socket.sendall(body)
    conversation.socket.shutdown(socket.SHUT_WR)
    return conversation


def test_a_closed_connection_prevents_creations_and_deletions_but_not_appends(server, basin):
    before = resources(basin)
    requests = [
        ("POST", "/basins", b'{"basin": "a-new-basin"}'),
        ("PUT", "/basins/a-new-basin", b"{}"),
        ("DELETE", f"/basins/{basin.name}"),
        ("POST", "/streams", b'{"stream": "new"}'),
        ("PUT", "/streams/new", b"{}"),
        ("POST", "/streams/new/locate"),
        ("GET", "/streams/new/records?seq_num=0"),
        ("GET", "/streams/new/records/tail"),
        ("DELETE", "/streams/old"),
        ("POST", "/consumers", b'{"consumer": "new"}'),
        ("DELETE", "/consumers/old"),
    ]
    with server.frozen():
        abandoned = [send_and_leave(basin, *request) for request in requests]
        append = send_and_leave(basin, "POST", "/streams/old/records", b'{"records": [{"body": "x"}]}')
    for request, conversation in zip(requests, abandoned, strict=True):
        with conversation:
            assert conversation.read_head() == 499, request
    with append:
        assert append.read_head() == 200
    assert resources(basin) == before


def test_a_reset_http2_stream_creates_nothing_and_its_neighbours_do(server, basin):
    headers = {"s2-basin": basin.name}
    with raw_h2.Connection(server.target) as connection:
        # Nagle's algorithm would hold the resets back until the server has continued.
        connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        assert connection.get("/ping") == 200
        connection.next_id = 3
        with server.frozen():
            abandoned = [connection.open("PUT", f"/v1/streams/abandoned-{number}", headers) for number in range(20)]
            for stream_id in abandoned:
                connection.send(raw_h2.frame(raw_h2.RST_STREAM, 0, stream_id, (8).to_bytes(4, "big")))
            for number in range(20):
                connection.open("PUT", f"/v1/streams/wanted-{number}", headers)

        def names():
            return [stream["name"] for stream in basin.send("GET", "/streams").json()["streams"]]

        wait_until(lambda: sum(name.startswith("wanted") for name in names()) == 20, "the other streams exist")
        assert not any(name.startswith("abandoned") for name in names())
