"""Runs `millrace backup` and `millrace restore`."""

import contextlib
import json
import os
import subprocess

from harness.protocols import raw_http
from harness.servers.millrace_process import binary, wait_until

# The default of `--skip-seq-nums`.
SKIPPED = 2_000_000_000
# For tests that expect each stream to continue at its tail.
DENSE = ["--skip-seq-nums", "0"]


def spawn(*arguments, environment=None, **options):
    return subprocess.Popen(
        [binary(), *map(str, arguments)],
        env={**os.environ, **(environment or {})},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        **options,
    )


def finish(process):
    """Waits for a command, and returns its result."""
    try:
        stdout, stderr = process.communicate(timeout=180)
    finally:
        process.kill()
    assert "panicked" not in stderr, stderr
    return subprocess.CompletedProcess(process.args, process.returncode, stdout, stderr)


def succeeded(result):
    """Returns the JSON output of a command that must have succeeded."""
    assert result.returncode == 0, result
    return json.loads(result.stdout)


def spawn_backup(server, location, *arguments, **options):
    return spawn("backup", "--json", "--endpoint", server.target, "--to", location, *arguments, **options)


def back_up(server, location, *arguments, **options):
    """Takes a backup, and returns its description."""
    return succeeded(finish(spawn_backup(server, location, *arguments, **options)))


def list_backups(location, **options):
    return succeeded(finish(spawn("backup", "list", "--json", "--from", location, **options)))


def delete_backups(location, *backups, **options):
    names = [backup["name"] for backup in backups]
    return succeeded(finish(spawn("backup", "delete", "--json", "--yes", "--from", location, *names, **options)))


def restore(location, data, *arguments, shards=2, dense=True, **options):
    """Runs `millrace restore`. With `dense`, it skips no sequence numbers, which most checks of the records expect."""
    arguments = [*arguments, *(DENSE if dense else [])]
    return finish(
        spawn("restore", "--json", "--from", location, "--data", data, "--shards", shards, *arguments, **options)
    )


@contextlib.contextmanager
def stalled_restore(server, basin, *arguments):
    """Runs `restore-stream` or `restore-topic` until it has sent some records, and kills it at the end of the block.

    The command stalls on a rate limit for `basin`, which the caller must remove.
    """
    limited = raw_http.Account(server.target).send("PUT", f"/rate-limits?basin={basin}", {"bytes_per_second": 1000})
    assert limited.status == 200, limited
    process = spawn(*arguments, "--endpoint", server.target)

    def is_limited():
        return b"\nmillrace_rate_limited_total{" in raw_http.request(server.target, "GET", "/metrics").body

    try:
        wait_until(lambda: process.poll() is not None or is_limited(), "the command reaches the limit")
        assert process.poll() is None, process.communicate()
        yield
    finally:
        process.kill()
        process.communicate()
