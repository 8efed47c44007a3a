"""Measures the latency of 1,000 appends per second while one other activity runs.

  benches/scripts/measure interference [[OLD] NEW] [OPTIONS] [-- SERVE_OPTIONS]

Activities:
  idle             nothing else
  catch-up, gzip   100 readers of records on disk; 12 readers that request gzip
  compaction       key compaction, which rewrites eight streams again and again
  cleaning         the log cleaner, in a log that is three quarters full
  scrub            a pass of the scrubber
  tier             uploads of the backlog after an outage of the bucket
  backup           one full backup after another
  s2-requests, grpc-requests, kafka-requests
                   five clients that send the most expensive requests of a protocol
  join, rebuild    a fourth node joins; a new node replaces a dead one. Only on three nodes

Each measurement has new servers, and fails unless its activity made progress throughout. A plain timer runs on the same
schedule as the appends, and shows the delays that the machine causes. Two binaries take turns in each activity.
"""

import datetime
import json
import os
import subprocess
import sys

from measurements.common import Parser, positive, prepare_server

from . import report
from .activity import Activity
from .maintenance import Backup, Cleaning, Compaction, Scrubbing, TierUploads
from .measurement import measure
from .membership import Join, Rebuild
from .readers import CatchUp, GzipReaders
from .requests import GrpcRequests, KafkaRequests, S2Requests

ACTIVITIES = [Activity, CatchUp, GzipReaders, Compaction, Cleaning, Scrubbing, TierUploads, Backup]
ACTIVITIES += [S2Requests, GrpcRequests, KafkaRequests, Join, Rebuild]


def main(arguments):
    settings = parse_arguments(arguments)
    settings.out.mkdir(parents=True, exist_ok=True)
    saved = settings.out / "results.json"
    results = json.loads(saved.read_text()) if settings.render else run(settings, saved)
    table = report.markdown(results)
    print(table)
    (settings.out / "table.md").write_text(table)
    if results["rows"]:
        (settings.out / "interference.svg").write_text(report.svg(results))
    print(f"the results are in {settings.out}", file=sys.stderr)
    return 1 if results["failures"] else 0


def parse_arguments(words):
    names = [activity.name for activity in ACTIVITIES]
    parser = Parser("interference", __doc__, repeat=1, parts=names, is_scalable=False, writes_files=True)
    add = parser.add_argument
    add("--nodes", type=int, choices=(1, 3), help="measure only this topology")
    add("--seconds", type=positive(float), default=5, help="time of a run; tier, join and rebuild run to their end")
    add("--stored-mib", type=positive(int), default=256, help="scales the data of the activities (default: 256)")
    add("--bucket-dir", default="/dev/shm", help="parent of the tier and the backups, on another device than --dir")
    add("--render", action="store_true", help="only make the table and the chart again from the JSON in --out")
    settings = parser.parse_with_binaries(words)
    if not selected(settings):
        parser.error("these activities need three nodes")
    return settings


def selected(settings):
    return [
        (nodes_count, activity)
        for nodes_count in ([settings.nodes] if settings.nodes else [1, 3])
        for activity in ACTIVITIES
        if activity.name in settings.only and nodes_count in activity.nodes_counts
    ]


def run(settings, saved):
    """Saves the results after each row, so that an interruption does not lose them."""
    paths = settings.binaries or [prepare_server()]
    binaries = dict(zip(["old", "new"][-len(paths) :], paths))
    version = lambda binary: subprocess.check_output([binary, "--version"], text=True).strip()
    results = {
        "date": str(datetime.date.today()),
        "cpus": len(os.sched_getaffinity(0)),
        "binaries": {name: version(binary) for name, binary in binaries.items()},
        **{name: getattr(settings, name) for name in ("repeat", "seconds", "stored_mib", "serve_options")},
        "rows": [],
        "failures": [],
    }
    for nodes_count, activity in selected(settings):
        runs = {name: [] for name in binaries}
        for repetition in range(settings.repeat):
            for name in reversed(binaries) if repetition % 2 else binaries:
                what = f"{report.TOPOLOGIES[nodes_count]}, {activity.name}, {name} binary, run {repetition + 1}"
                os.environ["MILLRACE_BIN"] = str(binaries[name])
                try:
                    runs[name].append(measure(activity, nodes_count, settings))
                    print(f"{what}: {summary(runs[name][-1])}", file=sys.stderr)
                except (AssertionError, RuntimeError, OSError, EOFError) as error:
                    results["failures"].append(f"{what}: {error or repr(error)}")
                    print(f"error: {results['failures'][-1]}", file=sys.stderr)
        if all(runs.values()):
            row = {"nodes": nodes_count, "activity": activity.name, "label": activity.label, "unit": activity.unit}
            results["rows"].append(row | {"runs": runs})
        saved.write_text(json.dumps(results, indent=1))
    return results


def summary(result):
    return ", ".join(f"{name} {report.number(value)}" for name, value in result.items() if value)
