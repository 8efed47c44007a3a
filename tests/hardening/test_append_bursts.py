"""Tests that HTTP appends whose bodies together exceed a worker's memory take turns, and do not wait for each other."""

import contextlib
from collections.abc import Callable

from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace

CLIENTS_COUNT = 32
PART_BYTES = 50_000


def test_interleaved_bodies_that_exceed_the_memory_are_all_stored(serve: Callable[..., Millrace]) -> None:
    server = serve("--workers", "1", "--worker-bytes-max", "32MiB")
    stream = raw_http.Account(server.target).create_basin().create_stream()
    body = raw_http.append_input([b"x" * 1_000_000])
    headers = {"s2-basin": stream.basin.name, "content-type": "application/protobuf", "content-length": len(body)}
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(raw_http.Conversation(server.target)) for _ in range(CLIENTS_COUNT)]
        for client in clients:
            client.send_head("POST", f"/v1{stream.path}/records", headers)
        for at in range(0, len(body), PART_BYTES):
            for client in clients:
                client.socket.sendall(body[at : at + PART_BYTES])
        assert [client.read_head() for client in clients] == [200] * CLIENTS_COUNT
