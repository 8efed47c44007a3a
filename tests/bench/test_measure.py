"""Each measurement of benches/scripts/measure completes at a small scale, and prints its table. No time is checked."""

import re
import runpy
import sys

import pytest

from harness.clients.official_clients import LANGUAGES, rust_example
from harness.commands.external import run
from harness.servers.millrace_process import ROOT, binary

SCRIPT = ROOT / "benches/scripts/measure"
NAMES = list(runpy.run_path(str(SCRIPT))["MEASUREMENTS"])
SMALL = ["--repeat", "1", "--scale", "0.01"]
SHORT = ["--repeat", "1", "--seconds", "0.5", "--streams", "100"]
SHORT_FAULTS = ["--seconds", "2", "--shared-seconds", "2", "--calm-seconds", "2", "--streams", "100"]
SMALL_SERVERS = ["--", "--segment-bytes", "16MiB", "--raft-groups", "12"]
COMPARE = ["compare", binary(), binary()]
COUNTS = [*COMPARE, "--counts", "--old-source", ROOT, "--only"]
# The arguments, and the number of rows. Instructions and system calls are left out: they need valgrind and perf.
RUNS = {
    "compare": ([*COMPARE, "--repeat", "2", "--scale", "0.1"], 6),
    "count-catch-up": ([*COUNTS, "catch-up"], 6),
    "count-copies": ([*COUNTS, "copies"], 4),
    "count-allocations": ([*COUNTS, "allocations"], 1),
    "count-switches": ([*COUNTS, "switches"], 2),
    "count-idle-messages": ([*COUNTS, "idle-messages"], 1),
    "latency-floor": (["latency-floor", "--rates", "200", "--mature-seconds", "6", *SHORT, *SMALL_SERVERS], 12),
    "overload": (["overload", *SHORT, *SMALL_SERVERS], 24),
    "append-path": (["append-path", *SHORT, *SMALL_SERVERS], 54),
    "slow-nodes": (["slow-nodes", *SHORT_FAULTS, *SMALL_SERVERS], 8),
    "many-streams": (["many-streams", *SMALL, "--only", "single"], 4),
    "keys": (["many-streams", "--keys", *SMALL, "--only", "single"], 1),
    "million-streams": (["million-streams", *SMALL], 7),
    "consumers": (["consumers", *SMALL], 9),
    "client-pauses": (["client-pauses", "--repeat", "1"], 2 * (len(LANGUAGES) + 1)),
    "takeover": (["client-pauses", "--takeover", "--repeat", "1", "--only", "frozen"], len(LANGUAGES)),
    "python-client": (["python-client", *SMALL], 6),
    "typescript-client": (["typescript-client", *SMALL], 2),
    "encryption": (["encryption", *SMALL], 6),
    "tier": (["tier", *SMALL], 2),
    "tier-costs": (["tier-costs", *SMALL], 19),
    "storage-classes": (["storage-classes", "--scale", "0.1"], 8),
    "soak": (["soak", "--scale", "0.004", "--out", "."], 7),
    "scale-out": (["scale-out", "--scale", "0.01", "--out", "."], 5),
    "site-loss": (["site-loss", "--scale", "0.002"], 7),
    "kafka": (["kafka", *SMALL], 5),
}


def measure(folder, name, *arguments):
    """Returns the output of a measurement, which must remove its data."""
    data = folder / "data"
    data.mkdir()
    environment = {"MILLRACE_BIN": binary(), "CLIENT_EXAMPLES_DIR": rust_example(""), "MILLRACE_SEGMENT_BYTES": "16MiB"}
    output = run(sys.executable, SCRIPT, name, "--dir", data, *arguments, cwd=folder, environment=environment)
    assert list(data.iterdir()) == []
    return output


def test_the_list_has_every_measurement_that_the_performance_page_names():
    listed = re.findall(r"^  ([a-z-]+) ", run(sys.executable, SCRIPT), re.M)
    page = (ROOT / "docs/performance.md").read_text()
    assert set(listed) == set(re.findall(r"benches/scripts/measure ([a-z-]+)", page))


@pytest.mark.full
@pytest.mark.parametrize("name", NAMES)
def test_help_needs_no_server(name):
    assert "--dir" in run(SCRIPT, name, "--help", environment={"MILLRACE_BIN": "/missing"})


@pytest.mark.full
@pytest.mark.exclusive
@pytest.mark.parametrize(("arguments", "rows_count"), RUNS.values(), ids=RUNS)
def test_every_row_has_a_result(tmp_path, arguments, rows_count):
    results = re.findall(r"^\| [^|]+\|[| ]+(-?\d[\d,.]*) ", measure(tmp_path, *arguments), re.M)
    assert len(results) == rows_count
    assert float(results[0].replace(",", "")) > 0


@pytest.mark.full
def test_stalls_names_the_test_of_a_poll(tmp_path, monkeypatch):
    monkeypatch.setenv("MILLRACE_LOG_FILTER", "info,stalls=trace")
    tests = "tests/api/test_unknown_fields.py"
    assert f" ms | {tests}::" in measure(tmp_path, "stalls", tests, "--limit-ms", "1000000")
