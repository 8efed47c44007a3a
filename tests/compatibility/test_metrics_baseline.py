"""Checks that the stable metrics keep their names, types and labels.

A unit test generates the metrics reference from the code, and its list of stable metrics from deploy/.
"""

import re

import pytest

import baseline
from harness.servers.millrace_process import ROOT

PAGE = (ROOT / "docs/reference/metrics.md").read_text()


def record(page):
    section = page.split("## Stable metrics\n")[1].split("\n## ")[0]
    stable = re.findall(r"`(\w+)`", section)
    lines = []
    for name, kind, labels in re.findall(r"^\| `(\w+)` \| (counter|gauge|histogram) \|([^|]*)\|", page, re.M):
        if name in stable:
            lines.append(" ".join([name, kind, *sorted(re.findall(r"\w+", labels))]))
    assert len(lines) == len(stable) > 0
    return baseline.from_lines(lines)


def test_stable_metrics_have_no_breaking_change():
    baseline.check("metrics.txt", record(PAGE), baseline.missing_lines)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("`millrace_request_seconds`", "`millrace_latency_seconds`"),
        ("`millrace_request_seconds` | histogram", "`millrace_request_seconds` | gauge"),
        ("`millrace_request_seconds` | histogram | `route`", "`millrace_request_seconds` | histogram | `path`"),
    ],
    ids=["name", "type", "label"],
)
def test_breaking_change_of_a_metric_is_found(old, new):
    changes = baseline.missing_lines(record(PAGE), record(PAGE.replace(old, new)))
    assert changes == "missing: millrace_request_seconds histogram route"
