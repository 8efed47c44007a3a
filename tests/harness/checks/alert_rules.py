"""Evaluates the critical rules of deploy/alerts.yml on the metrics of real servers.

The rules wait for up to half an hour, so time is compressed. For promtool, each scrape is one minute. After the last
one, the gauges keep their values and the counters their average rates.
"""

import http.client
import json
import re
import subprocess
import tempfile
import time

import yaml

from harness.protocols import raw_http
from harness.servers.millrace_process import ROOT, wait_until

RULES_FILE = ROOT / "deploy" / "alerts.yml"
RULES = [rule for group in yaml.safe_load(RULES_FILE.read_text())["groups"] for rule in group["rules"]]
CRITICAL = {rule["alert"] for rule in RULES if rule["labels"]["severity"] == "critical"}
METRICS = set(re.findall(r"(\w+){job", RULES_FILE.read_text()))
EXTRAPOLATED_MINUTES = 35


class Prometheus:
    """Scrapes `nodes`, which must start without a critical alert."""

    def __init__(self, *nodes, token=None):
        self.nodes, self.token, self.scrapes = nodes, token, []
        wait_until(lambda: not firing([self.samples()]) & CRITICAL, "no critical alert fires", 120, 1)
        self.scrape()

    def scrape(self):
        self.scrapes.append(self.samples())

    def expect(self, *names):
        """Waits until these alerts fire in two evaluations in a row. Returns all alerts of the second."""
        results = [set()]

        def has_fired_twice():
            results.append(firing([*self.scrapes, self.samples()]))
            return set(names) <= results[-2] & results[-1]

        wait_until(has_fired_twice, f"{', '.join(names)} fire", 120, 1)
        return results[-1]

    def samples(self):
        """Returns the current value of each series that a rule uses."""
        samples = {}
        for number, node in enumerate(self.nodes):
            for name, labels, value in re.findall(r"^(\w+)(?:{(.*)})? (\S+)$", self.page(node), re.MULTILINE):
                if name in METRICS:
                    # The time of promtool starts at 0.
                    origin = time.time() if name.endswith("_timestamp_seconds") else 0
                    samples[f'{name}{{job="millrace",instance="{number}",{labels}}}'] = float(value) - origin
        return samples

    def page(self, node):
        headers = {"authorization": f"Bearer {self.token}"} if self.token else {}
        try:
            response = raw_http.request(node.target, "GET", "/metrics", headers, timeout=10)
        except OSError, http.client.HTTPException:
            return "up 0"
        return f"up 1\n{response.body.decode()}" if response.status == 200 else "up 0"


def firing(scrapes):
    """Returns the names of the alerts that fire at some time."""
    series = [{"series": name, "values": values_of(name, scrapes)} for name in set().union(*scrapes)]
    minutes = len(scrapes) + EXTRAPOLATED_MINUTES - 1
    query = {"expr": f'max_over_time(ALERTS{{alertstate="firing"}}[{minutes}m])', "eval_time": f"{minutes}m"}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump({"rule_files": [str(RULES_FILE)], "evaluation_interval": "1m", "tests": [test]}, file)
        file.flush()
        result = subprocess.run(["promtool", "test", "rules", file.name], capture_output=True, text=True, check=False)
    # The query expects no samples, so promtool prints those that it finds.
    names = set(re.findall(r'alertname="(\w+)"', result.stdout + result.stderr))
    assert names or result.returncode == 0, result
    return names


def values_of(series, scrapes):
    """Returns the values of a series in promtool's notation."""
    text = " ".join(f"{scrape[series]:f}" if series in scrape else "stale" for scrape in scrapes)
    if series not in scrapes[-1]:
        return text
    growth = scrapes[-1][series] - scrapes[0].get(series, 0) if "_total{" in series else 0
    return f"{text}+{max(growth, 0) / len(scrapes):f}x{EXTRAPOLATED_MINUTES}"
