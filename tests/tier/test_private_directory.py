"""A tier in a directory is as private as the data directory, whatever the umask."""

import os

import pytest

from harness.commands import backups
from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace, wait_until


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def shared_paths(folder):
    return [path for path in folder.rglob("*") if path.stat().st_mode & 0o077]


def test_no_other_user_can_read_what_a_server_or_a_restore_writes_to_a_tier(tmp_path, driver):
    # The operator has created the first directory, and the server creates the others.
    tier, restored_tier = tmp_path / "tier", tmp_path / "restored-tier"
    tier.mkdir(mode=0o755)
    express = [tmp_path / f"express-{number}" for number in range(3)]
    urls = ",".join(f"file:{folder}" for folder in express)
    flags = ["--tier", f"file:{tier}", "--tier-flush", "1s", "--tier-express", urls]
    with Millrace(tmp_path / "data", driver, flags) as server:
        basin = raw_http.Account(server.target).create_basin()
        for storage_class in ("native", "standard", "express"):
            assert basin.create_stream({"storage_class": storage_class}).append("confidential").status == 200
        wait_until(lambda: list(tier.rglob("*.chunk")), "the tier has a chunk", 60)
        backups.back_up(server, tmp_path / "backups")
    restore = ["--yes", "--tier", f"file:{restored_tier}"]
    backups.succeeded(backups.restore(tmp_path / "backups", tmp_path / "restored", *restore))

    for folder in [tier, restored_tier, *express]:
        assert list(folder.iterdir()) and not shared_paths(folder), folder
    assert not any(folder.stat().st_mode & 0o077 for folder in [restored_tier, *express])
