"""Tests TLS on the API port: HTTP/1.1 and HTTP/2, certificate reload, client certificates, and plaintext requests."""

import http.client
import os
import pathlib
import signal
import socket
import ssl
import subprocess
import time

import pytest

from harness.servers import millrace_process

# TLS does not depend on the I/O driver, so these tests run with only one.
pytestmark = [pytest.mark.millrace_only, pytest.mark.one_driver]


def make_certificate(folder, name, signer=None):
    """Returns `(certificate, key)` for 127.0.0.1. The certificate is signed by `signer`, or else self-signed."""
    cert, key = folder / f"{name}.crt", folder / f"{name}.key"
    command = [
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-days",
        "2",
    ]
    command += ["-subj", f"/CN={name}", "-keyout", key, "-out", cert]
    if signer:
        command += ["-CA", signer[0], "-CAkey", signer[1], "-addext", "basicConstraints=critical,CA:FALSE"]
        command += ["-addext", "extendedKeyUsage=serverAuth,clientAuth"]
    else:
        # Python verifies strictly, and rejects an authority without this extension.
        command += ["-addext", "keyUsage=critical,keyCertSign,digitalSignature"]
    command += ["-addext", "subjectAltName=IP:127.0.0.1,DNS:localhost"]
    subprocess.run(command, check=True, capture_output=True)
    return cert, key


class TlsServer(millrace_process.Millrace):
    """A server that is accessed over TLS. `trust` is the client's CA file, and `client_cert` is its certificate and
    key.
    """

    def __init__(self, data, arguments, trust=None, client_cert=None):
        super().__init__(data, arguments=arguments)
        self.trust, self.client_cert = trust, client_cert

    def context(self, alpn=None):
        context = ssl.create_default_context(cafile=self.trust or self.data / "tls-self.crt")
        if self.client_cert:
            context.load_cert_chain(*self.client_cert)
        if alpn:
            context.set_alpn_protocols(alpn)
        return context

    def request(self, method, path, body=None, headers=None):
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=10, context=self.context())
        try:
            connection.request(method, path, body, headers or {})
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def healthy(self):
        try:
            return self.request("GET", "/health")[0] == 200
        except OSError, http.client.HTTPException:
            return False

    def certificate(self):
        """Returns the certificate that the server currently presents."""
        raw = socket.create_connection(("127.0.0.1", self.port), timeout=10)
        with self.context().wrap_socket(raw, server_hostname="127.0.0.1") as stream:
            return stream.getpeercert(binary_form=True)


@pytest.fixture
def tls_server(tmp_path):
    with TlsServer(tmp_path / "data", ["--tls-self-signed"]) as server:
        yield server


@pytest.mark.smoke
def test_self_signed_certificate_is_served_and_survives_a_restart(tls_server):
    headers = {"content-type": "application/json"}
    assert tls_server.request("POST", "/v1/basins", b'{"basin":"over-tls-1"}', headers)[0] == 201
    before = tls_server.certificate()
    assert f"https://127.0.0.1:{tls_server.port}" in tls_server.log_end() and "tls-self.crt" in tls_server.log_end()
    assert (tls_server.data / "tls-self.key").stat().st_mode & 0o077 == 0
    tls_server.terminate()
    tls_server.start()
    assert tls_server.certificate() == before


@pytest.mark.parametrize("offered,chosen", [(["h2", "http/1.1"], "h2"), (["http/1.1"], "http/1.1"), (None, None)])
def test_alpn_chooses_the_protocol(tls_server, offered, chosen):
    raw = socket.create_connection(("127.0.0.1", tls_server.port), timeout=10)
    with tls_server.context(offered).wrap_socket(raw, server_hostname="127.0.0.1") as stream:
        assert stream.selected_alpn_protocol() == chosen


def curl(server, *arguments):
    command = ["curl", "-sS", "--max-time", "20", "--cacert", str(server.data / "tls-self.crt"), *arguments]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def test_curl_speaks_both_protocols_and_sends_a_file(tls_server, tmp_path):
    base = f"https://127.0.0.1:{tls_server.port}/v1"
    json_type = ["-H", "content-type: application/json"]
    config = '{"basin":"over-tls-2","config":{"create_stream_on_append":true}}'
    curl(tls_server, *json_type, "-d", config, f"{base}/basins")
    body = tmp_path / "body.json"
    body.write_text('{"records":[{"body":"' + "x" * 700_000 + '"}]}')
    for protocol, version in [("--http1.1", "1.1"), ("--http2", "2")]:
        to_stream = [*json_type, "-H", "s2-basin: over-tls-2", f"{base}/streams/s/records"]
        out = curl(tls_server, protocol, "-w", " %{http_version} %{http_code}", "-d", f"@{body}", *to_stream)
        assert out.endswith(f" {version} 200"), out
    read = curl(tls_server, "-H", "s2-basin: over-tls-2", f"{base}/streams/s/records?seq_num=0&count=1")
    assert read.count("x") >= 700_000


def test_request_that_races_with_shutdown_gets_a_response(tls_server):
    idle = http.client.HTTPSConnection("127.0.0.1", tls_server.port, timeout=10, context=tls_server.context())
    idle.request("GET", "/v1/basins")
    assert idle.getresponse().read().startswith(b'{"basins"')
    assert tls_server.terminate() == 0
    idle.auto_open = False
    idle.request("GET", "/v1/basins")
    response = idle.getresponse()
    assert response.status == 503 and b"server_draining" in response.read()


def test_plaintext_request_is_advised_to_use_https(tls_server):
    connection = http.client.HTTPConnection("127.0.0.1", tls_server.port, timeout=10)
    connection.request("GET", "/health")
    response = connection.getresponse()
    assert response.status == 400 and b"https" in response.read()


@pytest.mark.parametrize(
    "sent", [b"\x16\x03\x01\xff\xff" + b"\0" * 5000, b"\0" * 64, b"\x80\x2e\x01\x00\x02", os.urandom(3000)]
)
def test_malformed_handshake_closes_only_its_own_connection(tls_server, sent):
    with socket.create_connection(("127.0.0.1", tls_server.port), timeout=20) as stream:
        stream.sendall(sent)
        try:
            while stream.recv(4096):
                pass
        except ConnectionResetError:
            pass
    assert tls_server.healthy() and "panicked" not in tls_server.log_end(100_000)


@pytest.mark.full
def test_stalled_handshake_times_out(tls_server):
    with socket.create_connection(("127.0.0.1", tls_server.port), timeout=25) as stream:
        started_at = time.monotonic()
        stream.sendall(b"\x16\x03\x01")
        assert stream.recv(1) == b""
        assert time.monotonic() - started_at > 5
    assert tls_server.healthy()


def eventually(fetch, expected):
    deadline = time.monotonic() + 15
    while fetch() != expected and time.monotonic() < deadline:
        time.sleep(0.2)
    assert fetch() == expected


def test_valid_certificates_are_reloaded_and_invalid_ones_are_ignored(tmp_path):
    folder = tmp_path / "certificates"
    folder.mkdir()
    authority = make_certificate(folder, "authority")
    first, second = (make_certificate(folder, name, authority) for name in ["first", "second"])
    active_files = folder / "used.crt", folder / "used.key"

    def install(pair):
        for source, destination in zip(pair, active_files):
            destination.write_bytes(pathlib.Path(source).read_bytes())

    def der(pair):
        return ssl.PEM_cert_to_DER_cert(pathlib.Path(pair[0]).read_text())

    install(first)
    arguments = ["--tls-cert", str(active_files[0]), "--tls-key", str(active_files[1])]
    with TlsServer(tmp_path / "data", arguments, trust=authority[0]) as server:
        assert server.certificate() == der(first)
        install(second)
        eventually(server.certificate, der(second))
        active_files[0].write_text("no certificate")
        server.process.send_signal(signal.SIGHUP)
        deadline = time.monotonic() + 10
        while "keeping the previous certificates" not in server.log_end() and time.monotonic() < deadline:
            time.sleep(0.1)
        assert "keeping the previous certificates" in server.log_end() and str(active_files[0]) in server.log_end()
        assert server.certificate() == der(second)
        install(first)
        eventually(server.certificate, der(first))


def test_client_certificate_is_required_when_a_client_ca_is_set(tmp_path):
    folder = tmp_path / "certificates"
    folder.mkdir()
    authority, untrusted = make_certificate(folder, "authority"), make_certificate(folder, "stranger")
    server_cert, client = (make_certificate(folder, name, authority) for name in ["server", "client"])
    arguments = [
        "--tls-cert",
        str(server_cert[0]),
        "--tls-key",
        str(server_cert[1]),
        "--tls-client-ca",
        str(authority[0]),
    ]
    with TlsServer(tmp_path / "data", arguments, trust=authority[0], client_cert=client) as server:
        assert server.request("GET", "/health")[0] == 200
        for client_cert in [None, untrusted]:
            server.client_cert = client_cert
            with pytest.raises((ssl.SSLError, ConnectionError)):
                server.request("GET", "/health")
        server.client_cert = client
        assert server.healthy()


INVALID_SETTINGS = [
    (["--tls-cert", "a.crt"], "must be set together"),
    (["--tls-key", "a.key"], "must be set together"),
    (["--tls-cert", "none.crt", "--tls-key", "none.key"], "none.crt"),
    (["--tls-client-ca", "a.crt"], "requires TLS"),
    (["--tls-self-signed", "--tls-cert", "a", "--tls-key", "b"], "tls-self-signed cannot be combined"),
]


@pytest.mark.parametrize("arguments,text", INVALID_SETTINGS)
def test_invalid_tls_settings_are_rejected_with_a_message(tmp_path, arguments, text):
    server = millrace_process.Millrace(tmp_path / "data", arguments=arguments)
    server.spawn()
    assert server.process.wait(20) == 2
    assert text in server.log_end()
