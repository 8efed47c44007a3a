"""The recorded results of the foreign test suites, the reasons for differences, and the page that summarises them."""

import collections
import fnmatch
import json
import pathlib
import textwrap
import tomllib

from foreign_suites import PASS, SUITES
from harness.kafka import apache_kafka
from harness.servers.millrace_process import ROOT

RESULTS = pathlib.Path(__file__).resolve().parent / "suite_results"
PAGE = ROOT / "docs/contributors/kafka-test-suites.md"

INTRODUCTION = """\
<!-- Generated. To update it, run: target/venv/bin/python tests/kafka/run_suites.py --page -->

# Kafka test suites

Kafka clients have their own tests, which run against a broker. This page compares their results on Millrace and on
Apache Kafka. The table names the versions with which the results were recorded.

`tests/kafka/suite_results` has the result of each test. Its `differences.toml` lists the tests to which each reason
below applies.

The tests are unmodified. Each broker is a single node, or three nodes for the tests that need three replicas. It
creates topics with four partitions, and a single node of Apache Kafka has its ACL authorizer enabled.

Some tests depend on timing, so a failed test is repeated once and passes if either run passes. A test can also skip
itself, for example if the broker does not advertise a feature. [Testing](testing.md#kafka-tests) has the commands.
"""


def load(broker):
    """Returns the recorded results of `apache-kafka` or `millrace`, by suite and test."""
    path = RESULTS / f"{broker}.json"
    return collections.defaultdict(dict, json.loads(path.read_text()) if path.exists() else {})


def save(broker, results):
    (RESULTS / f"{broker}.json").write_text(json.dumps(results, indent=1, sort_keys=True) + "\n")


def save_versions(suite):
    """Notes the versions with which the results of a suite on Apache Kafka were recorded."""
    versions = {"apache-kafka": apache_kafka.VERSION, "suite": SUITES[suite].version()}
    save("versions", load("versions") | {suite: versions})


def differences():
    return tomllib.loads((RESULTS / "differences.toml").read_text())["difference"]


def matches(patterns, test):
    return any(test == pattern or fnmatch.fnmatchcase(test, pattern) for pattern in patterns)


def difference(suite, test):
    """Returns the known difference that keeps a test from passing on Millrace, or None."""
    return next((each for each in differences() if matches(each.get(suite, []), test)), None)


def unexplained(suite, results):
    """Returns the tests that pass on Apache Kafka, do not pass in `results`, and have no listed reason."""
    passing = [test for test, result in load("apache-kafka")[suite].items() if result == PASS]
    return [test for test in passing if results.get(test) != PASS and not difference(suite, test)]


def page():
    kafka, millrace = load("apache-kafka"), load("millrace")
    lines = [INTRODUCTION, "| Suite | Apache Kafka | Tests | Pass on Apache Kafka | Of these, pass on Millrace |"]
    lines.append("|---|---|---|---|---|")
    for name in SUITES:
        versions = load("versions")[name]
        passing = [test for test, result in kafka[name].items() if result == PASS]
        both = [test for test in passing if millrace[name].get(test) == PASS]
        counts = f"{len(kafka[name])} | {len(passing)} | {len(both)}"
        lines.append(f"| [{name}](#{name}) {versions['suite']} | {versions['apache-kafka']} | {counts} |")
    lines += ["", "## Reasons for differences", "", "| Reason | Explanation |", "|---|---|"]
    lines += [f"| {each['name']} | {' '.join(each['explanation'].split())} |" for each in differences()]
    for name, suite in SUITES.items():
        lines += ["", f"## {name}", "", textwrap.fill(" ".join(suite.__doc__.split()), 120)]
    return "\n".join(lines) + "\n"
