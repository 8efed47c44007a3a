"""`measure interference` runs its activities, and reports them. No test looks at a latency."""

import json
import subprocess
import sys
import xml.etree.ElementTree

import pytest

from harness.servers.millrace_process import ROOT, binary

SCRIPT = ROOT / "benches/scripts/measure"
ON_ONE_NODE = "catch-up gzip compaction cleaning scrub tier backup s2-requests grpc-requests kafka-requests".split()


def interference(folder, *arguments):
    places = ["--out", folder, "--dir", folder, "--bucket-dir", folder]
    command = map(str, [sys.executable, SCRIPT, "interference", *places, *arguments])
    return subprocess.run(list(command), capture_output=True, text=True, check=False)


def rows(folder):
    return json.loads((folder / "results.json").read_text())["rows"]


def test_two_binaries_are_compared_in_a_table_and_a_chart(tmp_path):
    small = ["--", "--shards", "1", "--workers", "1", "--segment-bytes", "16MiB"]
    result = interference(tmp_path, binary(), binary(), "--only", "idle", "--nodes", 1, "--seconds", 0.3, *small)
    assert result.returncode == 0, result.stderr
    (line,) = [line for line in result.stdout.splitlines() if line.startswith("| 1 | Nothing else |")]
    assert line.count("→") == 6
    chart = xml.etree.ElementTree.parse(tmp_path / "interference.svg").getroot()
    assert {"before", "now", "timer", "promise"} <= {each.get("class") for each in chart}
    assert sorted(path.name for path in tmp_path.iterdir()) == ["interference.svg", "results.json", "table.md"]


def test_an_activity_that_does_not_work_as_intended_fails_the_run(tmp_path):
    cached = ["--stored-mib", 4, "--seconds", 2, "--", "--cache-bytes-max", "1GiB", "--segment-bytes", "16MiB"]
    result = interference(tmp_path, binary(), "--only", "catch-up", "--nodes", 1, *cached)
    assert result.returncode == 1 and rows(tmp_path) == []
    assert "Failed: One node, catch-up, new binary, run 1: " in result.stdout


@pytest.mark.full
@pytest.mark.exclusive
@pytest.mark.parametrize(("nodes", "activity"), [*((1, name) for name in ON_ONE_NODE), (3, "join"), (3, "rebuild")])
def test_each_activity_makes_progress(tmp_path, nodes, activity):
    result = interference(tmp_path, binary(), "--only", activity, "--nodes", nodes, "--seconds", 10)
    assert result.returncode == 0, result.stderr
    assert rows(tmp_path)[0]["runs"]["new"][0]["rate"] > 0
