"""Tests how long one server remembers idempotency keys and epochs: after crashes and restores, and at its bounds."""

import itertools
import time

import pytest

from harness.commands.backups import back_up, restore, succeeded
from harness.protocols import raw_http
from harness.servers.millrace_cluster import RetryingBasin, append_when_accepted
from harness.servers.millrace_process import Millrace, wait_until

pytestmark = pytest.mark.ci

SMALL = ["--shards", "1", "--workers", "1"]
CLASSES = ["native", "standard", "express"]


def with_classes(folder):
    return [*SMALL, "--tier", f"file:{folder}/bucket", "--tier-express", f"file:{folder}/zone"]


def write(stream, epoch):
    """Appends a batch with a key and an epoch, and returns its acknowledgement."""
    return append_when_accepted(stream, "a", idempotency_key=f"key-{epoch}", epoch=epoch)


def test_keys_and_epochs_survive_a_crash_and_a_clean_stop_in_every_storage_class(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, with_classes(tmp_path)) as server:
        basin = RetryingBasin.create(server.target)
        for name in CLASSES:
            basin.create_stream({"storage_class": name}, name)
        acks = {name: [] for name in CLASSES}
        for epoch, stop in enumerate([server.kill_running, server.terminate, server.kill_running], 2):
            for name in CLASSES:
                acks[name].append(write(basin.stream(name), epoch))
            stop()
            basin = RetryingBasin(server.start().target, basin.name)
            for name in CLASSES:
                repeats = [write(basin.stream(name), earlier) for earlier in range(2, epoch + 1)]
                assert repeats == [ack | {"is_repeat": True} for ack in acks[name]], name
                assert basin.stream(name).append("b", epoch=epoch - 1).json()["epoch"] == epoch, name

        assert all(basin.stream(name).send("POST", "/epoch/clear", {"epoch": 4}).status == 204 for name in CLASSES)
        server.kill_running()
        basin = RetryingBasin(server.start().target, basin.name)
        assert [basin.stream(name).append("c").status for name in CLASSES] == [200] * 3


def test_a_restore_keeps_epochs_and_forgets_keys(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, SMALL) as server:
        stream = raw_http.Account(server.target).create_basin().create_stream()
        write(stream, 5)
        back_up(server, tmp_path / "backups")
    succeeded(restore(tmp_path / "backups", tmp_path / "restored", shards=1))
    with Millrace(tmp_path / "restored", driver, SMALL) as restored:
        stream = RetryingBasin(restored.target, stream.basin.name).stream(stream.name)
        assert stream.append("b", epoch=4).json()["epoch"] == 5
        assert "is_repeat" not in write(stream, 5)


def test_a_key_expires_after_the_window_in_every_storage_class(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, [*with_classes(tmp_path), "--idempotency-window", "2s"]) as server:
        basin = RetryingBasin.create(server.target)
        streams = [basin.create_stream({"storage_class": name}) for name in CLASSES]
        started = time.monotonic()
        for stream in streams:
            write(stream, 1)
        for stream in streams:
            wait_until(lambda stream=stream: "is_repeat" not in write(stream, 1), "the key has expired", 60, 0.1)
            assert time.monotonic() - started >= 2
        wait_until(lambda: server.metric("millrace_shard_idempotency_keys{") == 0, "idle streams forget too", 60)
        assert server.metric("millrace_shard_idempotency_key_bytes") == 0


def test_at_the_bound_only_new_keys_are_refused(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, [*SMALL, "--idempotency-bytes-max", "64KiB"]) as server:
        stream = raw_http.Account(server.target).create_basin().create_stream()
        responses = (stream.append("a", idempotency_key=str(number)) for number in range(3000))
        count = len(list(itertools.takewhile(lambda response: response.status == 200, responses)))
        assert 500 < count < 3000

        refused = stream.append("a", idempotency_key="new")
        assert refused.code == "rate_limited" and "idempotency-bytes-max" in refused.json()["message"]
        assert int(refused.headers["retry-after-ms"]) > 0
        for number in (0, count - 1):
            assert stream.append("a", idempotency_key=str(number)).json()["start"]["seq_num"] == number
        assert stream.append("without a key").json()["start"]["seq_num"] == count

        wait_until(lambda: server.metric("millrace_shard_repeated_appends_total") == 2, "the repeats are counted")
        assert server.metric("millrace_shard_idempotency_keys_refused_total") == 2
        assert server.metric("millrace_shard_idempotency_keys{") == count
        assert 0 < server.metric("millrace_shard_idempotency_key_bytes") <= 64 << 10
