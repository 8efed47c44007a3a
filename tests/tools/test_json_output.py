"""With `--json`, the operator's tools print exactly one JSON value on stdout."""

import contextlib
import json
import os
import pty

import pytest

from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace, wait_until
from run_tool import SMALL, millrace


def output(*arguments, status=0, **options):
    result = millrace(*arguments, "--json", **options)
    assert result.returncode == status, result
    return json.loads(result.stdout)


def test_print_config():
    settings = output("serve", "--print-config", "--zone", "a", "--root-token", "x" * 16)["settings"]
    values = {setting["name"]: (setting["value"], setting["source"]) for setting in settings}
    assert (values["zone"], values["root-token"][0]) == (("a", "flag --zone"), "***")


@pytest.mark.full
def test_tier_stop_and_inspect(tmp_path, driver):
    tier = f"file:{tmp_path}/tier"
    with Millrace(tmp_path / "data", driver, [*SMALL, "--tier", tier, "--tier-flush", "1s"]) as server:
        stream = raw_http.Account(server.target).create_basin().create_stream()
        assert stream.append("a", "b").status == 200
        wait_until(lambda: any(tmp_path.glob("tier/0*/*")), "the records are uploaded")
        wait_until(lambda: millrace("tier", "verify", tier).returncode == 0, "every group has a catalog", 60, 0.3)
        metrics = raw_http.request(server.target, "GET", "/metrics").body.decode()
        assert output("stop", "--data", server.data) == {"pid": server.pid, "is_clean": True}

    inspected = output("inspect", server.data, "--streams")
    [shard] = inspected["shards"]
    assert inspected["is_recoverable"] and shard["segments"][0]["extents"] is None
    assert [(each["stream"], each["tail"]) for each in shard["streams"]] == [(stream.name, 2)]

    [chunk] = tmp_path.glob("tier/0*/*")
    listed = output("tier", "list", tier)
    assert (listed["objects_count"], listed["bytes"]) == (1, chunk.stat().st_size)
    assert output("tier", "orphans", tier) == {"orphaned": [], "not_adopted": []}
    assert output("tier", "cost", tier, stdin=None, input=metrics)["cost_per_day"]["writes"] > 0
    assert output("tier", "verify", tier) == {"verified_count": 1, "corrupt_or_missing_count": 0}
    assert b"verifying [" in on_terminal("tier", "verify", tier) and millrace("tier", "verify", tier).stderr == ""
    chunk.write_bytes(chunk.read_bytes()[::-1])
    assert output("tier", "verify", tier, status=65) == {"verified_count": 0, "corrupt_or_missing_count": 1}


def on_terminal(*arguments):
    """Returns what a command writes to stderr if that is a terminal."""
    reader, terminal = pty.openpty()
    millrace(*arguments, stderr=terminal, environment={"TERM": "xterm"})
    os.close(terminal)
    with open(reader, "rb", buffering=0) as screen, contextlib.suppress(OSError):
        return screen.read(1 << 16)
    return b""


@pytest.mark.full
@pytest.mark.millrace_only
def test_verify(target):
    report = output("verify", "--endpoint", target, "--duration", "60s", "--operations-max", "100", "--seed", "7")
    assert (report["is_consistent"], report["is_complete"], report["seed"]) == (True, True, "7")
    assert sum(row["ok"] for row in report["operations"]) > 0
