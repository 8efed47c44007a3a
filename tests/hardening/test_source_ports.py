"""A client that chooses its source ports can neither fill a worker nor exceed the connection limit."""

import contextlib
import socket

import pytest

WORKERS = 4


def connect_to_first_worker(server):
    while True:
        connection = socket.socket()
        connection.bind(("127.0.0.1", 0))
        if connection.getsockname()[1] % (2 * WORKERS) == 1:
            connection.settimeout(30)
            connection.connect(("127.0.0.1", server.port))
            return connection
        connection.close()


def is_served(connection):
    with contextlib.suppress(ConnectionError):
        connection.sendall(b"GET /health HTTP/1.1\r\nhost: localhost\r\n\r\n")
        return connection.recv(4096).startswith(b"HTTP/1.1 200")
    return False


@pytest.fixture
def keep():
    """A function that keeps a connection open until the test ends."""
    with contextlib.ExitStack() as stack:
        yield stack.enter_context


def test_connections_for_one_worker_do_not_fill_it(serve, keep):
    server = serve("--workers", str(WORKERS), "--connections-max", "100")
    assert all(is_served(keep(connect_to_first_worker(server))) for _ in range(120))
    assert all(is_served(keep(socket.create_connection(("127.0.0.1", server.port), 30))) for _ in range(20))


def test_chosen_ports_do_not_raise_the_limit(serve, keep):
    server = serve("--workers", str(WORKERS), "--connections-max", "10")
    assert sum(is_served(keep(connect_to_first_worker(server))) for _ in range(100)) <= WORKERS * 10
