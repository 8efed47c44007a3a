"""The handshake of the peer port, without a Millrace process on the caller's side."""

import json
import socket
import ssl
import struct


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def request(kind):
    """Returns a request without fields, from a caller that supports every protocol version."""
    return {"hello": "millrace", "protocol": {"min": 0, "max": 65535}, "version": "test", "request": {"type": kind}}


def frame(message):
    payload = json.dumps(message).encode()
    return struct.pack("<II", len(payload), crc32c(payload)) + payload


def exchange(address, message):
    """Sends a message as an anonymous caller, and returns the response."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    host, port = address.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=10) as plain, context.wrap_socket(plain) as connection:
        connection.sendall(frame(message))
        received = connection.makefile("rb")
        length, _ = struct.unpack("<II", received.read(8))
        return json.loads(received.read(length))
