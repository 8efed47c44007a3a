"""A minimal raw HTTP/2 client (prior knowledge), for small requests and deliberate protocol violations."""

import socket
import time

from harness.protocols import raw_http

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = 0, 1, 2, 3, 4, 6, 7, 8, 9
END_STREAM, END_HEADERS = 1, 4
INITIAL_WINDOW_SIZE = 4


def frame(kind, flags, stream_id, payload=b""):
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream_id.to_bytes(4, "big") + payload


def literal(name, value):
    """Encodes a header as an HPACK literal without indexing or Huffman coding."""
    return b"\x00" + encode_length(name) + name + encode_length(value) + value


def encode_length(text):
    """Encodes the length of a literal as an HPACK integer with a 7-bit prefix (RFC 7541, section 5.1)."""
    length = len(text)
    if length < 127:
        return bytes([length])
    encoded, length = b"\x7f", length - 127
    while length > 127:
        encoded, length = encoded + bytes([length & 127 | 128]), length >> 7
    return encoded + bytes([length])


def setting(key, value):
    return key.to_bytes(2, "big") + value.to_bytes(4, "big")


def request_head(method, path, headers=()):
    """Returns the header block of a request."""
    block = literal(b":method", method.encode()) + b"\x86" + literal(b":path", path.encode())
    block += literal(b":authority", b"localhost")
    return block + b"".join(literal(name.encode(), value.encode()) for name, value in dict(headers).items())


class Connection:
    def __init__(self, target, timeout=10, settings=b""):
        self.socket = socket.create_connection(raw_http.host_and_port(target), timeout=timeout)
        self.received = b""
        self.next_id = 1
        self.socket.sendall(PREFACE + frame(SETTINGS, 0, 0, settings))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.socket.close()

    def send(self, data):
        self.socket.sendall(data)

    def open(self, method, path, headers=(), ends=True):
        """Sends the headers of a request and returns its stream ID."""
        stream_id, self.next_id = self.next_id, self.next_id + 2
        block = request_head(method, path, headers)
        parts = [block[at : at + 16384] for at in range(0, len(block), 16384)]
        frames = []
        for index, part in enumerate(parts):
            flags = (END_HEADERS if index == len(parts) - 1 else 0) | (END_STREAM if ends and index == 0 else 0)
            frames.append(frame(CONTINUATION if index else HEADERS, flags, stream_id, part))
        self.send(b"".join(frames))
        return stream_id

    def frames_until_end(self, seconds=10):
        """Reads frames for `seconds`. Returns their types, and whether the server closed the connection."""
        kinds, deadline = [], time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            try:
                self.socket.settimeout(left)
                kinds.append(self.read_frame()[0])
            except TimeoutError:
                break
            except EOFError, OSError:
                return kinds, True
        return kinds, False

    def read_frame(self):
        while len(self.received) < 9 or len(self.received) < 9 + int.from_bytes(self.received[:3], "big"):
            data = self.socket.recv(65536)
            if not data:
                raise EOFError
            self.received += data
        length = int.from_bytes(self.received[:3], "big")
        kind, flags = self.received[3], self.received[4]
        stream_id = int.from_bytes(self.received[5:9], "big")
        payload, self.received = self.received[9 : 9 + length], self.received[9 + length :]
        return kind, flags, stream_id, payload

    def get(self, path, stream_id=1):
        """Returns the status of a GET, or 0 if the response does not start with an indexed `:status`."""
        block = b"\x82\x86" + literal(b":path", path.encode()) + literal(b":authority", b"localhost")
        self.send(frame(HEADERS, 0x5, stream_id, block))
        while True:
            kind, flags, for_stream, payload = self.read_frame()
            if kind == SETTINGS and not flags & 1:
                self.send(frame(SETTINGS, 1, 0))
            if kind == HEADERS and for_stream == stream_id:
                indexed = {0x88: 200, 0x89: 204, 0x8B: 304, 0x8C: 400, 0x8D: 404, 0x8E: 500}
                # A dynamic table size update (001xxxxx) may come first.
                while payload and payload[0] >> 5 == 1:
                    payload = payload[1:]
                return indexed.get(payload[0], 0)

    def ping(self):
        """Sends a PING and returns True once the server acknowledges it."""
        self.send(frame(PING, 0, 0, b"millrace"))
        while True:
            kind, flags, _, payload = self.read_frame()
            if kind == PING and flags & 1:
                return payload == b"millrace"
