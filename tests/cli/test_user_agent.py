"""The commands send their version to the server."""

import pytest
from hpack.huffman import HuffmanEncoder
from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH

from harness.clients.official_clients import package_version
from harness.commands.client_command import Cli
from harness.faults.client_proxies import RecordingRelay

pytestmark = [pytest.mark.millrace_only, pytest.mark.standalone]

VERSION = package_version("rust")


def sent_by(target, *arguments):
    with RecordingRelay(target) as relay:
        Cli(relay.target).run(*arguments)
    return relay.uploaded


def test_client_command_sends_its_version(target):
    # HTTP/2 compresses the values of headers.
    agent = HuffmanEncoder(REQUEST_CODES, REQUEST_CODES_LENGTH).encode(f"millrace-rust/{VERSION}".encode())
    assert agent in sent_by(target, "whoami")


def test_health_sends_its_version(target):
    assert f"user-agent: millrace-health/{VERSION}\r\n".encode() in sent_by(target, "health")
