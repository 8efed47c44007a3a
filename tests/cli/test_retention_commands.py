"""Tests that the commands neither hide a stricter limit nor set one by surprise."""

import pytest

from harness.commands.client_command import Cli, address
from harness.protocols import raw_http

pytestmark = pytest.mark.millrace_only

LIMITED = {"retention_policy": {"age": 86400}, "retention_bytes": 1 << 20}


@pytest.fixture
def cli(target):
    return Cli(target)


@pytest.mark.parametrize("kind", ["basin", "stream"])
def test_an_existing_resource_must_give_what_the_options_name(cli, account, kind):
    basin = account.create_basin({"default_stream_config": LIMITED})
    create = [kind, "create", basin.name if kind == "basin" else address(basin.create_stream()), "--if-not-exists"]
    assert "a retention of 1d instead of infinite" in cli.error(*create, "--retention", "infinite")
    for size in ("2MiB", "unlimited"):
        assert "a smaller size limit of 1.0 MiB" in cli.error(*create, "--retention-bytes", size)
    for accepted in ([], ["--retention", "1d"], ["--retention", "1h", "--retention-bytes", "1KiB"]):
        assert "already exists" in cli.text(*create, *accepted, "--timestamping", "arrival")


def test_an_existing_basin_must_have_a_cipher_if_one_is_named(cli, account, basin):
    assert "no cipher" in cli.error("basin", "create", basin.name, "--if-not-exists", "--cipher", "aegis-256")
    encrypted = account.create_basin({"stream_cipher": "aes-256-gcm"})
    cli.run("basin", "create", encrypted.name, "--if-not-exists", "--cipher", "aegis-256")


def test_a_size_limit_is_positive_or_unlimited(cli, account):
    assert "write `unlimited`" in cli.error(
        "basin", "create", raw_http.unique("zero"), "--retention-bytes", 0, status=2
    )
    stream = account.create_basin({"default_stream_config": LIMITED}).create_stream()
    assert "retention_bytes" not in cli.json("stream", "configure", address(stream), "--retention-bytes", "unlimited")


@pytest.mark.parametrize(
    "change", [["--retention", "1h"], ["--retention-bytes", "1KiB"], ["--config", '{"compaction":{}}']]
)
def test_a_terminal_is_asked_before_a_stricter_limit(cli, basin, change):
    stream = basin.create_stream()
    stream.append("a", "b")
    before = stream.send("GET").json()
    status, shown = cli.on_terminal("stream", "configure", address(stream), *change, typed=b"n\n")
    assert status == 1 and b"2 records" in shown, shown
    assert stream.send("GET").json() == before
    assert cli.on_terminal("stream", "configure", address(stream), *change, typed=b"y\n")[0] == 0
    assert stream.send("GET").json() != before


def test_a_terminal_is_asked_before_another_compaction(cli, basin):
    stream = basin.create_stream({"compaction": {"key_header": "id"}})
    stream.append("a")
    change = ["--config", '{"compaction":{"key_header":"tenant"}}']
    status, shown = cli.on_terminal("stream", "configure", address(stream), *change, typed=b"n\n")
    assert status == 1 and b"Another key header" in shown, shown


def test_harmless_changes_and_scripts_are_not_asked(cli, basin):
    stream = basin.create_stream()
    configure = ["stream", "configure", address(stream), "--retention"]
    assert cli.on_terminal(*configure, "3d", typed=b"n\n")[0] == 0, "the stream is empty"
    stream.append("a")
    assert cli.on_terminal(*configure, "4d", typed=b"n\n")[0] == 0
    assert cli.on_terminal(*configure, "2d", "--yes", typed=b"n\n")[0] == 0
    assert cli.json(*configure, "1d")["retention_policy"] == {"age": 86400}
