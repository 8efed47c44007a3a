"""Shared code of the benchmark scripts. Importing it adds tests/ to the module path and selects the release build."""

import json
import os
import pathlib
import statistics
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tests"))
os.environ.setdefault("MILLRACE_BIN", str(ROOT / "target" / "release" / "millrace"))

TURNS = int(os.environ.get("MILLRACE_TURNS", "5"))


def bench(node, scenario, *arguments, repeat=1, seconds=2):
    """Runs `millrace bench` and returns its result rows."""
    out = node.data.with_name(f"{scenario}.json")
    command = [os.environ["MILLRACE_BIN"], "bench", "--endpoint", node.target, "--scenario", scenario, "--json", out, "--floor-dir", out.parent]
    subprocess.run([*command, "--duration", str(seconds), "--repeat", str(repeat), *arguments], check=True, capture_output=True)
    return json.loads(out.read_text())["rows"]


def median(rows, figure):
    return statistics.median(row[figure]["median"] for row in rows)


def compare(rows):
    """Prints p50 and p99 for each named list of rows, and their ratios to the first list."""
    first = next(iter(rows.values()))
    for name, of in rows.items():
        figures = (f"{f[:3]} {median(of, f):6.0f} us, x {median(of, f) / median(first, f):.2f}" for f in ("p50_us", "p99_us"))
        print(f"{name:40}", *figures, sep="   ", flush=True)


def in_turns(ways):
    turns = [[way() for way in ways.values()] for _ in range(TURNS)]
    return dict(zip(ways, zip(*turns)))
