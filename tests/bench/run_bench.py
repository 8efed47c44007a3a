"""Runs `millrace bench`, and finds what it has left behind."""

import contextlib
import json
import pathlib
import subprocess

from harness.servers.millrace_process import binary

LIGHT = ["--scenario", "open-loop", "--rate", "200", "--quick", "--no-baselines"]
SMALL_SERVER = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB"]
# A busy machine must not cause elections, which fail appends.
SMALL_CLUSTER = ["--raft-groups", "6", "--election-timeout", "2s"]


def bench(*arguments, **options):
    command = [binary(), "bench", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=300, check=False, **options)


def results_of(*arguments, **options):
    """Returns the JSON results of a run that must succeed."""
    result = bench("--json", *arguments, **options)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


@contextlib.contextmanager
def background(*arguments):
    command = [binary(), "bench", *map(str, arguments)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=0) as process:
        try:
            assert any(" measures " in line for line in process.stdout)
            yield process
        finally:
            process.kill()


def servers_in(directory):
    """Returns the IDs of the processes whose data directory is in `directory`, without the supervising shell."""
    found = []
    for path in pathlib.Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            words = path.read_bytes().split(b"\0")
            if words[1:2] == [b"serve"] and any(word.startswith(bytes(directory)) for word in words):
                found.append(int(path.parent.name))
    return found


def is_clean(directory):
    return not list(directory.iterdir()) and not servers_in(directory)
