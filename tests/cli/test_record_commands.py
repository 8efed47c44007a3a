"""`millrace append`, `read`, `tail`, `trim` and `fence` against a healthy server."""

import base64
import json
import os

import pytest

from harness.commands.client_command import SECONDS_MAX, Cli, address, read_line
from harness.protocols import raw_http
from harness.servers.millrace_process import wait_until


@pytest.fixture
def cli(target):
    return Cli(target)


def numbered(count):
    return b"".join(b"%d\n" % number for number in range(count))


def test_new_basin_takes_a_record_without_further_setup(cli):
    basin = raw_http.unique("logs")
    retention = "retention of new streams: infinite"
    assert cli.text("basin", "create", basin) == f"created basin {basin}\n{retention}\n"
    done = cli.run("append", f"{basin}/app", data=b"hi\n")
    assert (done.stdout.decode(), done.stderr) == (f"appended 1 record to {basin}/app (sequence number 0)\n", b"")
    assert cli.text("read", f"s2://{basin}/app") == "hi\n"


def test_lines_survive_byte_for_byte_across_batches(cli, basin):
    name = address(basin.create_stream(name="dir/a b%2F?é"))
    data = numbered(2500) + b"\n\r\n\xff\x00\n" + b"x" * ((1 << 20) - 8) + b"\nno newline"
    tally = cli.json("append", name, "--format", "raw", "--match-seq-num", 0, data=data)
    assert tally == {"acknowledged": 2505, "unknown": 0, "first_seq_num": 0, "last_seq_num": 2504}
    assert cli.run("read", name).stdout == data + b"\n"


def test_json_lines_copy_headers_timestamps_and_binary_bodies(cli, basin, stream):
    binary = {"headers": [["aw==", "/w=="]], "body": base64.b64encode(bytes(range(256))).decode(), "timestamp": 5}
    stream.append_records([binary], {"s2-format": "base64"})
    stream.append_records([{"headers": [["k", "v"], ["k", ""]], "body": 'é\n"'}, {}])
    printed, copy = cli.run("read", address(stream), "--json").stdout, basin.create_stream()
    assert "--format json" in cli.error("append", address(copy), data=printed, status=2)
    cli.run("append", address(copy), "--format", "json", data=printed)
    original, copied = (each.read({"s2-format": "base64"}, seq_num=0).json()["records"] for each in (stream, copy))
    assert len(copied) == 3 and copied == original


def test_commands_are_neither_printed_nor_applied_by_default(cli, basin, stream):
    stream.append("a")
    stream.fence("owner")
    assert cli.text("read", address(stream)) == "a\n"
    printed, copy = cli.run("read", address(stream), "--json", "--commands").stdout, basin.create_stream()
    assert "--commands" in cli.error("append", address(copy), "--format", "json", data=printed)
    assert copy.append("b", fencing_token="").status == 200
    cli.run("append", address(copy), "--format", "json", "--commands", data=printed)
    assert copy.append("b", fencing_token="").status == 412


@pytest.mark.parametrize("line", [b"x" * (1 << 20), b'{"level":"info"}'], ids=["too-long", "not-a-record"])
def test_invalid_line_ends_the_append_after_the_lines_before_it(cli, stream, line):
    data = b'{"body":"a"}\n' * 1500 + line + b'\n{"body":"b"}\n'
    form = "json" if line.startswith(b"{") else "lines"
    error = cli.error("append", address(stream), "--format", form, data=data)
    assert "line 1501" in error and "records acknowledged: 1500 " in error and "unknown outcome: 0" in error
    assert stream.tail()["seq_num"] == 1500


def test_endless_line_is_rejected(cli, stream):
    assert "exceeds the size limit" in cli.error("append", address(stream), "--input", "/dev/zero")


def test_line_is_sent_before_more_input_arrives_and_a_new_fence_stops_the_writer(cli, stream):
    cli.run("fence", address(stream), "first")
    with cli.spawn("append", address(stream), "--fencing-token", "first", "--json") as writer:
        writer.stdin.write(b"a\nincomplete")
        wait_until(lambda: stream.tail()["seq_num"] == 2, "the first line is appended")
        cli.run("fence", address(stream), "second", "--fencing-token", "first")
        writer.stdin.write(b"\n")
        assert writer.wait(SECONDS_MAX) == 1
        assert json.load(writer.stdout) == {"acknowledged": 1, "unknown": 0, "first_seq_num": 1, "last_seq_num": 1}
        assert b"`second`" in writer.stderr.read()


def test_read_selects_a_range(cli, stream):
    name = address(stream)
    for options in (["read"], ["read", "-n", 1], ["read", "--since", "1h"], ["tail"]):
        assert cli.text(*options, name) == ""
    stream.append_records([{"body": str(number), "timestamp": 1000 * (number + 1)} for number in range(12)])
    for options, expected in [
        (["read", "--seq-num", 3, "--count", 2], [3, 4]),
        (["read", "--since", "1970-01-01T00:00:02Z", "--until", 4000], [1, 2]),
        (["read", "--since", "1h"], []),
        (["read", "--last", 1], [11]),
        (["read", "--seq-num", 12], []),
        (["read", "--follow", "--count", 2], [0, 1]),
        (["read", "--follow", "--until", "@2"], [0]),
        (["tail"], range(2, 12)),
        (["tail", "--position"], [12]),
    ]:
        assert cli.text(*options, name).split() == list(map(str, expected)), options
    assert "beyond the tail" in cli.error("read", name, "--seq-num", 13)


def test_terminal_receives_no_control_characters_from_a_record(cli, stream):
    stream.append_records([{"body": "\x1b]0;title\x07\x9b2J\r\u202e", "headers": [["\x1b[1m", "\x9b"]]}])
    assert cli.on_terminal("read", address(stream)) == (0, rb"\u{1b}]0;title\u{7}\u{9b}2J\r\u{202e}" + b"\r\n")
    status, shown = cli.on_terminal("read", address(stream), "--json")
    assert status == 0 and shown.isascii() and shown.decode().rstrip().isprintable()
    assert json.loads(shown) == cli.json("read", address(stream))


@pytest.mark.parametrize(("options", "count"), [([], 50_000), (["--follow"], 1)], ids=["busy", "idle"])
def test_closed_pipe_ends_a_read_quietly(cli, stream, options, count):
    cli.run("append", address(stream), data=numbered(count))
    with cli.spawn("read", address(stream), *options) as reader:
        assert read_line(reader.stdout) == b"0\n"
        reader.stdout.close()
        assert (reader.wait(SECONDS_MAX), reader.stderr.read()) == (141, b"")


def test_trim_asks_on_a_terminal_and_rejects_a_point_beyond_the_tail(cli, stream):
    name = address(stream)
    stream.append("a", "b", "c")
    assert "beyond the tail" in cli.error("trim", name, "--before", 30)
    assert "--yes" in cli.error("trim", name, "--before", 2, status=2)
    assert cli.on_terminal("trim", name, "--before", 2, typed=b"\n")[0] == 1
    assert stream.tail()["seq_num"] == 3
    assert cli.on_terminal("trim", name, "--before", 2, typed=b"y\n")[0] == 0
    wait_until(lambda: cli.text("read", name) == "c\n", "the trim takes effect")


def test_read_fails_at_a_trimmed_start_and_names_the_option(cli, stream):
    name = address(stream)
    stream.append(*"abcde")
    stream.trim(3)
    error = cli.error("read", name, "--seq-num", 1)
    assert "records 1 to 2 " in error and "--accept-gaps" in error and "accept_gaps" not in error
    for arguments in (["read", "--seq-num", 1, "--accept-gaps"], ["read"], ["read", "--since", "1h"], ["tail"]):
        assert cli.text(*arguments, name) == "d\ne\n"


def test_key_is_required_exactly_for_encrypted_streams(cli, target, stream, tmp_path):
    basin, key = raw_http.unique("private"), base64.b64encode(os.urandom(32)).decode()
    (tmp_path / "key").write_text(key + "\n")
    cli.run("basin", "create", basin, "--cipher", "aes-256-gcm")
    cli.run("append", f"{basin}/notes", "--encryption-key-file", tmp_path / "key", data=b"secret\n")
    with_key = Cli(target, S2_ENCRYPTION_KEY=key)
    assert with_key.text("read", f"{basin}/notes") == "secret\n"
    assert "S2_ENCRYPTION_KEY" in cli.error("read", f"{basin}/notes")
    assert "plaintext" in with_key.error("append", address(stream), data=b"secret\n", status=2)
    assert stream.tail()["seq_num"] == 0
