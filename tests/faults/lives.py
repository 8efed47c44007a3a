"""Shared helpers of the fault tests: a server with fault injection, exit statuses and polling."""

import os
import time

from millrace_process import Millrace, binary

BINARY = os.environ.get("MILLRACE_FAULTS_BIN") or binary()
# One shard and small segments, so that the log spans several files within a second.
ARGUMENTS = ["--shards", "1", "--segment-bytes", "16MiB"]
# The exit statuses are documented in docs/reference/errors.md.
EXIT_SETTINGS, EXIT_DAMAGED, EXIT_DEVICE, EXIT_SYSTEM = 2, 65, 70, 73


class Failure(Exception):
    """The server violated a guarantee."""


def expect(holds, otherwise):
    if not holds:
        raise Failure(otherwise)


def server(place, driver, plan, arguments=()):
    one = Millrace(place / "data", driver, [*ARGUMENTS, *arguments])
    one.binary = BINARY
    one.environment["MILLRACE_FAULTS"] = plan
    return one


def until(seconds_max, is_so, otherwise):
    deadline = time.monotonic() + seconds_max
    while not is_so():
        expect(time.monotonic() < deadline, otherwise)
        time.sleep(0.02)
