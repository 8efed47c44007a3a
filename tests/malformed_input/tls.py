"""Attacks on a TLS port before, during and after the handshake. The server must keep serving other clients."""

import contextlib
import http.client
import socket
import ssl

import attacks
from harness.servers.millrace_process import Millrace

ALL = []


def attack(function):
    ALL.append(function)
    return function


class TlsServer(Millrace):
    """A server with a self-signed certificate."""

    def __init__(self, data, driver, arguments):
        super().__init__(data, driver, [*arguments, "--tls-self-signed"])

    def context(self):
        return ssl.create_default_context(cafile=self.data / "tls-self.crt")

    def connect(self):
        raw = socket.create_connection(("127.0.0.1", self.port), timeout=10)
        return self.context().wrap_socket(raw, server_hostname="127.0.0.1")

    def request(self, method, path, body=None, headers=None):
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=10, context=self.context())
        with contextlib.closing(connection):
            connection.request(method, path, body, headers or {})
            response = connection.getresponse()
            return response.status, response.read()

    def healthy(self):
        try:
            return self.request("GET", "/health")[0] == 200
        except OSError, http.client.HTTPException:
            return False


def client_hello(server):
    """Returns the ClientHello of a real client."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    stream = server.context().wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
    with contextlib.suppress(ssl.SSLWantReadError):
        stream.do_handshake()
    return outgoing.read()


def send_raw(server, data, timeout=0.2):
    return attacks.send_raw(f"http://127.0.0.1:{server.port}", data, timeout=timeout)


@attack
def random_bytes(rng, server):
    """Sends random bytes instead of a handshake."""
    for size in [1, 2, 5, 16, 100, 1000, 100_000] * 4:
        send_raw(server, rng.randbytes(size))
    for _ in range(50):
        # The prefix looks like a TLS handshake record.
        send_raw(server, b"\x16\x03" + rng.randbytes(1) + rng.randbytes(2) + rng.randbytes(rng.randint(0, 20_000)))


@attack
def mutated_hellos(rng, server):
    """Sends mutated and truncated ClientHello messages."""
    hello = client_hello(server)
    for _ in range(150):
        send_raw(server, attacks.mutate(rng, hello))
    for length in range(0, len(hello), 37):
        send_raw(server, hello[:length], timeout=0.05)


@attack
def plaintext(rng, server):
    """Sends plaintext HTTP and mutations of it."""
    preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
    valid_request = b"GET /v1/basins HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer secret\r\n\r\n"
    assert send_raw(server, valid_request, timeout=5).startswith(b"HTTP/1.1 400"), (
        "a plaintext request must get a 400 response"
    )
    for data in [preface, valid_request, b"GET /" + b"a" * 1_000_000]:
        for _ in range(30):
            attacks.expect_no_500(send_raw(server, attacks.mutate(rng, data)))


@attack
def malformed_input_after_the_handshake(rng, server):
    """Sends malformed TLS records and malformed HTTP after a valid handshake."""
    for i in range(60):
        stream = server.connect()
        with contextlib.suppress(OSError):
            if i % 2:
                stream.sendall(rng.randbytes(rng.randint(1, 50_000)))
                stream.settimeout(0.2)
                stream.recv(100)
            else:
                # Bypass TLS to send a record that cannot be decrypted.
                socket.socket.sendall(stream, b"\x17\x03\x03\x01\x00" + rng.randbytes(256))
        stream.close()


@attack
def abandoned_handshakes(rng, server):
    """Starts hundreds of handshakes and abandons them."""
    hello = client_hello(server)
    sockets = []
    for _ in range(400):
        raw = socket.create_connection(("127.0.0.1", server.port), timeout=10)
        raw.sendall(hello[: rng.randint(1, len(hello))])
        sockets.append(raw)
    assert server.healthy(), "abandoned handshakes block other clients"
    for raw in sockets:
        raw.close()
