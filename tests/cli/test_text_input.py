"""Files as editors and shells save them give the same result as clean ones."""

import base64
import os
import subprocess

import pytest

from harness.commands.client_command import SECONDS_MAX, Cli, address
from harness.commands.saved_text import SAVED_FORMS, complete_bundles, corrupt_bundles
from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace, wait_until
from harness.services.certificate_authority import Authority

each_form = pytest.mark.parametrize("save", SAVED_FORMS.values(), ids=SAVED_FORMS)


@pytest.fixture
def cli(target):
    return Cli(target)


def write(path, data):
    path.write_bytes(data)
    path.chmod(0o600)
    return path


@each_form
def test_lines_and_json_lines_give_the_same_records(cli, stream, save):
    cli.run("append", address(stream), data=save("é\n\n😀\n"))
    cli.run("append", address(stream), "--format", "json", data=save('{"body":"ü"}\n\n'))
    assert cli.text("read", address(stream)) == "é\n\n😀\nü\n"


def test_other_bytes_of_a_line_are_unchanged(cli, stream):
    cli.run("append", address(stream), data=b"\xef\xbb\xbf\xe9\x00\ra\r\r\n\xef\xbb\xbfb")
    cli.run("append", address(stream), data=b"\xe9")
    assert cli.run("read", address(stream)).stdout == b"\xe9\x00\ra\r\n\xef\xbb\xbfb\n\xe9\n"


def test_raw_format_keeps_every_byte(cli, stream):
    inputs = [b"\xef\xbb\xbfa\r\n", b"\xff\xfea\x00\r\n", b"a\rb\r"]
    for data in inputs:
        cli.run("append", address(stream), "--format", "raw", data=data)
    assert cli.run("read", address(stream)).stdout == b"".join(inputs) + b"\n"


def test_lines_that_end_with_cr_do_not_become_one_record(cli, stream):
    assert "--format raw" in cli.error("append", address(stream), data=b"a\rb\r")
    assert stream.tail()["seq_num"] == 0


@pytest.mark.ci
def test_malformed_utf16_ends_the_input_at_its_line(cli, stream):
    error = cli.error("append", address(stream), data="a\nb\ud83d\nc\n".encode("utf-16", "surrogatepass"))
    assert "line 2" in error and "UTF-16" in error
    assert cli.text("read", address(stream)) == "a\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_file_that_takes_many_reads_keeps_its_lines(cli, stream, tmp_path, encoding):
    lines = [f"{number}😀" + "é" * (number % 300) for number in range(2000)]
    path = write(tmp_path / "lines", "\r\n".join(lines).encode(encoding))
    cli.run("append", address(stream), "--input", path)
    assert cli.text("read", address(stream)).split("\n") == [*lines, ""]


def test_short_first_line_leaves_at_once_and_crlf_may_arrive_in_parts(cli, stream):
    with cli.spawn("append", address(stream)) as process:
        for count, data in enumerate([b"a\n", b"b\nc\r", b"\n"], 1):
            process.stdin.write(data)
            wait_until(lambda count=count: stream.tail()["seq_num"] == count, "the next record")
        process.stdin.close()
        assert process.wait(SECONDS_MAX) == 0
    assert cli.text("read", address(stream)) == "a\nb\nc\n"


@each_form
def test_encryption_key_is_the_same_key(cli, tmp_path, save):
    key, basin = base64.b64encode(os.urandom(32)).decode(), raw_http.unique("secret")
    cli.run("basin", "create", basin, "--cipher", "aegis-256")
    cli.run("append", f"{basin}/s", "--encryption-key-file", write(tmp_path / "saved", save(key + "\n")), data=b"a\n")
    assert cli.text("read", f"{basin}/s", "--encryption-key-file", write(tmp_path / "clean", key.encode())) == "a\n"


@pytest.mark.ci
@each_form
def test_server_reads_its_settings_token_and_init_file(tmp_path, driver, save):
    token = "the-root-token-of-this-test"
    token_file = write(tmp_path / "token", save(token + "\n"))
    init_file = write(tmp_path / "init.json", save('{"basins": [\n{"name": "saved-basin"}]}\n'))
    settings = f'segment-bytes = "16MiB"\nroot-token-file = "{token_file}"\ninit-file = "{init_file}"\n'
    with Millrace(tmp_path / "data", driver, ["--config", write(tmp_path / "settings", save(settings))]) as server:
        assert "saved-basin" in Cli(server.target, S2_ACCESS_TOKEN=token).text("basin", "list")


def test_other_encoding_is_refused_with_its_line(cli, tmp_path):
    settings = write(tmp_path / "settings", "workers = 1\n# Zürich\n".encode("latin-1"))
    assert "line 2 is not valid UTF-8" in cli.error("serve", "--check-config", "--config", settings, status=2)


@pytest.mark.ci
def test_every_certificate_of_a_bundle_is_trusted_or_the_file_is_refused(cli, tmp_path):
    own, other = Authority(tmp_path, "own"), Authority(tmp_path, "other")
    cert, key = (write(path, SAVED_FORMS["utf-16le"](path.read_text())) for path in own.issue("server"))
    tls = ["--tls-cert", cert, "--tls-key", key]
    server, bundle = Millrace(tmp_path / "data", arguments=tls), tmp_path / "bundle.pem"
    server.spawn()
    try:
        wait_until(server.banners_count, "the server has started")
        connect = ["basin", "list", "--endpoint", f"https://127.0.0.1:{server.port}", "--ca", bundle]
        texts = [own.cert.read_text(), other.cert.read_text()]
        for data in complete_bundles(*texts) + complete_bundles(*reversed(texts)):
            write(bundle, data)
            cli.run(*connect)
        for data in corrupt_bundles(*texts):
            write(bundle, data)
            assert "bundle.pem" in cli.error(*connect, status=2)
            assert "bundle.pem" in cli.error("serve", "--check-config", *tls, "--tls-client-ca", bundle, status=2)
    finally:
        server.kill()


@pytest.mark.parametrize("options", [[], ["-traditional"]], ids=["pkcs8", "traditional"])
def test_key_with_a_password_is_named_as_such(cli, tmp_path, options):
    authority, locked = Authority(tmp_path), tmp_path / "locked.key"
    lock = ["openssl", "pkey", "-in", authority.key, "-out", locked, "-aes256", "-passout", "pass:secret", *options]
    subprocess.run(lock, check=True)
    serve = ["serve", "--check-config", "--tls-cert", authority.cert, "--tls-key", locked]
    connect = ["basin", "list", "--endpoint", cli.environment["S2_ACCOUNT_ENDPOINT"].replace("http:", "https:")]
    connect += ["--ca", authority.cert, "--client-cert", authority.cert, "--client-key", locked]
    for command in (serve, connect):
        assert "protected by a password" in cli.error(*command, status=2)
