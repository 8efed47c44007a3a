"""Tests that large requests and responses do not block the other streams of their HTTP/2 connection."""

import socket
from collections.abc import Callable

from harness.protocols import raw_h2, raw_http
from harness.protocols.raw_h2 import DATA, END_STREAM, HEADERS, WINDOW_UPDATE, frame, setting
from harness.servers.millrace_process import Millrace, wait_until

MIB = 1 << 20
WINDOW_BYTES = 1 << 30


def test_an_acknowledgement_overtakes_a_backlog(serve: Callable[..., Millrace]) -> None:
    server = serve("--workers", "1")
    basin = raw_http.Account(server.target).create_basin()
    backlog, written = basin.create_stream(), basin.create_stream()
    for _ in range(12):
        assert backlog.append("x" * 1_000_000).status == 200
    with raw_h2.Connection(server.target, settings=setting(raw_h2.INITIAL_WINDOW_SIZE, WINDOW_BYTES)) as connection:
        connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.send(frame(WINDOW_UPDATE, 0, 0, WINDOW_BYTES.to_bytes(4, "big")))
        headers = {"s2-basin": basin.name, "content-type": "s2s/proto"}
        connection.open("GET", f"/v1{backlog.path}/records?seq_num=0", headers)
        received_bytes = 0
        while received_bytes < 2 * MIB:
            received_bytes += len(connection.read_frame()[3])
        wait_until(lambda: server.metric("millrace_shard_read_metered_bytes_total") > 6 * MIB, "the server reads ahead")

        headers["content-type"] = "application/json"
        append_id = connection.open("POST", f"/v1{written.path}/records", headers, ends=False)
        connection.send(frame(DATA, END_STREAM, append_id, b'{"records": [{"body": "x"}]}'))
        wait_until(lambda: written.tail()["seq_num"] == 1, "the append is durable")
        ahead_bytes = 0
        while (received := connection.read_frame())[0] != HEADERS:
            ahead_bytes += len(received[3])
        assert received[2] == append_id
        assert ahead_bytes < MIB
