"""`millrace restore-stream`: one stream from a backup into a running server. tests/kafka has the tests of topics."""

import base64
import subprocess

import pytest

from harness.commands.backups import back_up, finish, spawn, stalled_restore, succeeded
from harness.protocols import raw_http
from harness.protocols.raw_subscription import create_consumer, lag
from harness.servers.millrace_process import Millrace, wait_until

SMALL = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB"]
KEYS = [base64.b64encode(bytes([number]) * 32).decode() for number in range(3)]


@pytest.fixture
def server(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, SMALL) as server:
        yield server


def address(stream):
    return f"{stream.basin.name}/{stream.name}"


def arguments(source, copy, location):
    return ["restore-stream", address(source), "--to", address(copy), "--from", location]


def restore_stream(source, copy, location, *more, **options):
    return finish(spawn(*arguments(source, copy, location), "--json", "--endpoint", copy.target, *more, **options))


def records_of(stream):
    """Returns all records. The last sequence number of the stream must have a record."""
    records, seq_num, end = [], 0, stream.tail()["seq_num"]
    while seq_num < end:
        response = stream.read(seq_num=seq_num)
        assert response.status == 200, response
        records += response.json()["records"]
        seq_num = records[-1]["seq_num"] + 1
    return records


def test_a_restore_under_the_prefix_of_a_consumer_needs_confirmation(server, tmp_path):
    basin = raw_http.Account(server.target).create_basin()
    source, copy = basin.create_stream(name="rooms/a"), basin.stream("rooms/copy")
    assert source.append("old").status == 200
    create_consumer(basin, "indexer", prefix="rooms/")
    back_up(server, tmp_path / "backups")
    refused = restore_stream(source, copy, tmp_path / "backups")
    assert refused.returncode == 2 and "indexer" in refused.stderr and "--yes" in refused.stderr
    succeeded(restore_stream(source, basin.stream("archive/a"), tmp_path / "backups"))
    assert lag(basin, "indexer")["records_behind"] == 0
    succeeded(restore_stream(source, copy, tmp_path / "backups", "--yes"))
    assert lag(basin, "indexer")["records_behind"] == 1


@pytest.mark.smoke
def test_a_deleted_stream_returns_in_another_basin_with_its_numbers_timestamps_and_settings(server, tmp_path):
    account = raw_http.Account(server.target)
    source = account.create_basin().create_stream({"retention_policy": {"age": 3600}})
    for number in range(10):
        assert source.append_records([{"body": str(number), "timestamp": 1000 + number}]).status == 200
    assert source.fence("owner").status == source.trim(4).status == 200
    expected, config = records_of(source), source.send("GET").json()
    back_up(server, tmp_path / "backups")
    assert source.send("DELETE").status == 202

    defaults = {"default_stream_config": {"timestamping": {"mode": "arrival"}, "retention_bytes": 1}}
    copy = account.create_basin(defaults).stream("copy")
    result = succeeded(restore_stream(source, copy, tmp_path / "backups"))
    assert (result["first_seq_num"], result["next_seq_num"], result["was_already_restored"]) == (4, 12, False)
    assert (expected[0]["seq_num"], expected[0]["timestamp"]) == (4, 1004)
    assert (records_of(copy), copy.send("GET").json()) == (expected, config)
    assert copy.read(timestamp=1007).json()["records"][0]["seq_num"] == 7

    assert copy.append("new", match_seq_num=12, fencing_token="").status == 200
    assert succeeded(restore_stream(source, copy, tmp_path / "backups"))["was_already_restored"]
    assert copy.tail()["seq_num"] == 13


def test_a_restore_refuses_an_existing_stream_and_names_what_the_backup_lacks(server, tmp_path):
    basin = raw_http.Account(server.target).create_basin()
    source, existing = basin.create_stream(), basin.create_stream()
    source.append("old")
    back_up(server, tmp_path / "backups")
    for original, copy, message in [
        (source, existing, "already exists"),
        (source, source, "already exists"),
        (basin.stream("absent"), basin.stream("copy"), "has no stream `absent`"),
    ]:
        result = restore_stream(original, copy, tmp_path / "backups")
        assert result.returncode == 1 and message in result.stderr, result
    assert (existing.tail()["seq_num"], source.tail()["seq_num"]) == (0, 1)


def test_a_restore_continues_after_kill_9_and_nobody_can_use_the_stream_meanwhile(server, tmp_path):
    basin = raw_http.Account(server.target).create_basin({"create_stream_on_append": True})
    source, copy = basin.create_stream(), basin.stream("copy")
    for number in range(8):
        assert source.append(str(number) * 400_000).status == 200
    first = back_up(server, tmp_path / "backups")
    expected = records_of(source)
    with stalled_restore(server, basin.name, *arguments(source, copy, tmp_path / "backups")):
        server.kill_running()
    server.start()
    basin = raw_http.Basin(server.target, basin.name)
    source, copy = basin.stream(source.name), basin.stream("copy")
    for response in [
        copy.append("x"),
        copy.trim(1),
        copy.read(seq_num=0),
        copy.send("GET", "/records/tail"),
        copy.send("PATCH", value={"retention_policy": {"age": 1}}),
        copy.send("POST", "/lease", {"holder": "me", "duration_ms": 1000}),
    ]:
        assert response.status == 422 and "is being restored" in response.json()["message"], response

    assert basin.send("DELETE", f"/rate-limits?basin={basin.name}").status == 204
    source.append("later")
    back_up(server, tmp_path / "backups")
    assert "already exists" in restore_stream(source, copy, tmp_path / "backups").stderr, "backups are never mixed"
    succeeded(restore_stream(source, copy, tmp_path / "backups", "--backup", first["name"]))
    assert records_of(copy) == expected


@pytest.mark.parametrize("cipher", ["aegis-256", "aes-256-gcm"])
def test_encrypted_records_are_restored_with_their_keys(server, tmp_path, cipher):
    account = raw_http.Account(server.target)
    basin = account.create_basin({"stream_cipher": cipher, "allow_multiple_keys": True})
    source, copy, plain = basin.create_stream(), basin.stream("copy"), account.create_basin().create_stream()
    for number, key in enumerate(KEYS):
        (tmp_path / f"key-{number}").write_text(key + "\n")
    for key in KEYS[:2]:
        assert source.append("secret", headers={"s2-encryption-key": key}).status == 200
    back_up(server, tmp_path / "backups")

    def attempt(*numbers):
        files = [word for number in numbers for word in ("--encryption-key-file", tmp_path / f"key-{number}")]
        return restore_stream(source, copy, tmp_path / "backups", *files, environment={"S2_ENCRYPTION_KEY": ""})

    assert "only with their key" in attempt().stderr
    assert "no key decrypts" in attempt(0, 2).stderr
    succeeded(attempt(0, 1))
    for seq_num, key in enumerate(KEYS[:2]):
        original, restored = (it.read({"s2-encryption-key": key}, seq_num=seq_num, count=1) for it in (source, copy))
        assert restored.status == 200 and restored.json()["records"] == original.json()["records"]
    assert "encrypts its streams" in restore_stream(plain, basin.stream("plain"), tmp_path / "backups").stderr


def test_a_copy_accepts_only_the_key_of_its_source(server, tmp_path):
    account = raw_http.Account(server.target)
    source = account.create_basin({"stream_cipher": "aegis-256"}).create_stream()
    copy = account.create_basin({"stream_cipher": "aegis-256", "allow_multiple_keys": True}).stream("copy")
    assert source.append("secret", headers={"s2-encryption-key": KEYS[0]}).status == 200
    back_up(server, tmp_path / "backups")
    wrong, right = (
        restore_stream(source, copy, tmp_path / "backups", environment={"S2_ENCRYPTION_KEY": key})
        for key in KEYS[1::-1]
    )
    assert "no key decrypts" in wrong.stderr
    succeeded(right)
    assert [copy.append("x", headers={"s2-encryption-key": key}).status for key in KEYS[1::-1]] == [400, 200]


def test_a_restore_fences_the_holder_of_the_lease_and_repeats_no_generation(server, tmp_path):
    def acquire(stream):
        return stream.send("POST", "/lease", {"holder": "writer", "duration_ms": 600_000})

    basin = raw_http.Account(server.target).create_basin()
    source, copy = basin.create_stream(), basin.stream("copy")
    saved = acquire(source).json()
    back_up(server, tmp_path / "backups")
    assert source.fence("").status == 200
    lost = acquire(source).json()
    assert source.send("DELETE").status == 202
    wait_until(lambda: source.send("GET").status == 404, "the name is free")

    for stream in (copy, source):
        succeeded(restore_stream(source, stream, tmp_path / "backups"))
        for lease in (saved, lost):
            assert stream.append("x", fencing_token=lease["token"]).status == 412
            assert stream.send("PUT", "/lease", {"token": lease["token"]}).code == "lease_lost"
    assert acquire(copy).json()["generation"] > lost["generation"]
    assert acquire(source).code == source.append("x").code == "lease_held", "the holder does not know of the restore"
    assert source.append("x", fencing_token="").code == "lease_held", "an empty token is no token"


def test_a_compacted_stream_keeps_its_gaps_and_is_compacted_further(server, tmp_path):
    def write_and_compact(stream):
        records = [{"headers": [["key", f"key-{number % 3}"]], "body": str(number)} for number in range(30)]
        assert stream.append_records(records).status == 200
        wait_until(lambda: len(records_of(stream)) == 3, "each key has one record", 60, 0.1)

    basin = raw_http.Account(server.target).create_basin()
    source, copy = basin.create_stream({"compaction": {"max_lag_ms": 1}}), basin.stream("copy")
    write_and_compact(source)
    back_up(server, tmp_path / "backups")
    assert succeeded(restore_stream(source, copy, tmp_path / "backups"))["first_seq_num"] == 0
    assert records_of(copy) == records_of(source)
    write_and_compact(copy)
    assert [record["seq_num"] for record in records_of(copy)] == [57, 58, 59]


@pytest.mark.parametrize("frames", [b"", b"\x01" * 64, bytes(3 << 20)], ids=["none", "corrupt", "too-large"])
def test_invalid_frames_are_rejected(server, frames):
    basin = raw_http.Account(server.target).create_basin()
    head = b'{"source":"","step":{"append":{"destination":{"stream":"s"},"stream_id":1,"is_encrypted":false}}}\n'
    assert basin.send("POST", "/restore", body=head + frames).code == "invalid"


@pytest.mark.full
def test_a_standard_stream_is_restored_into_its_class(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, [*SMALL, "--tier", f"file:{tmp_path / 'tier'}"]) as server:
        basin = raw_http.Account(server.target).create_basin()
        source = basin.create_stream({"storage_class": "standard"})
        assert source.append("a", "b", "c").status == source.trim(1).status == 200
        expected = records_of(source)
        back_up(server, tmp_path / "backups")
        succeeded(restore_stream(source, basin.stream("copy"), tmp_path / "backups"))
        server.kill_running()
        copy = raw_http.Basin(server.start().target, basin.name).stream("copy")
        assert (records_of(copy), copy.send("GET").json()["storage_class"]) == (expected, "standard")


@pytest.mark.ci
def test_a_standard_stream_becomes_native_only_after_confirmation(server, tmp_path, driver):
    default_class = ["--tier", f"file:{tmp_path / 'tier'}", "--storage-class", "standard"]
    with Millrace(tmp_path / "original", driver, [*SMALL, *default_class]) as original:
        source = raw_http.Account(original.target).create_basin().create_stream()
        assert source.append("a").status == 200
        expected = records_of(source)
        back_up(original, tmp_path / "backups")
    copy = raw_http.Account(server.target).create_basin().stream("copy")
    refused = restore_stream(source, copy, tmp_path / "backups", stdin=subprocess.DEVNULL)
    assert refused.returncode == 2 and "as Native" in refused.stderr and copy.send("GET").status == 404
    succeeded(restore_stream(source, copy, tmp_path / "backups", "--yes"))
    assert (records_of(copy), copy.send("GET", "/description").json()["storage_class"]) == (expected, "native")
