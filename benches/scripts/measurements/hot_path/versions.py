"""The options, the alternating runs and the table of a measurement that takes one binary, or an old and a new one."""

import dataclasses
import os
import pathlib
import statistics
from collections.abc import Callable

from measurements import common
from measurements.competitors import systems
from measurements.competitors.comparison import progress

# The values of one run, by the title of their row.
type Results = dict[str, float]


@dataclasses.dataclass(frozen=True)
class Version:
    """A server, and the load generator that measures it."""

    name: str
    server: pathlib.Path
    load: pathlib.Path


def parse_arguments(parser: common.Parser, arguments: list[str], seconds: float) -> common.Settings:
    """Adds the shared options to those of `parser`. `seconds` is the default of `--seconds`."""
    add = parser.add_argument
    add("--seconds", type=common.positive(float), default=seconds, help=f"time of each load (default: {seconds})")
    add("--streams", type=common.positive(int), default=10_000, help="number of streams (default: 10000)")
    add("--old-source", type=common.directory, help="source tree with the Go client for OLD (default: this one)")
    settings = parser.parse_with_binaries(arguments)
    if settings.old_source and len(settings.binaries) < 2:
        parser.error("--old-source needs an old and a new binary")
    return settings


def compare(settings: common.Settings, measure: Callable[[Version], Results]) -> None:
    """Runs `measure` for each version in turn, and prints the medians and their ratio."""

    def run(version: Version) -> Results:
        os.environ["MILLRACE_BIN"] = str(version.server)
        results = measure(version)
        for title, value in results.items():
            progress(f"{version.name}: {title}: {common.quantity(value)}")
        return results

    versions = prepare_versions(settings)
    runs = common.alternate(run, versions, settings.repeat)
    headings = ["Result", *(version.name for version in versions)]
    if len(versions) == 2:
        headings.append("New ÷ old")
    common.print_table(headings, (row(title, runs) for title in runs[0][0]))


def prepare_versions(settings: common.Settings) -> list[Version]:
    systems.build_load(systems.LOAD)
    *old_servers, server = settings.binaries or [common.prepare_server()]
    old_load = systems.build_old_load(settings.old_source) if settings.old_source else systems.LOAD
    return [*(Version("Old", old, old_load) for old in old_servers), Version("New", server, systems.LOAD)]


def row(title: str, runs_by_version: list[list[Results]]) -> list[str]:
    medians = [statistics.median(run[title] for run in runs) for runs in runs_by_version]
    cells = [title, *map(common.quantity, medians)]
    if len(medians) == 2:
        old, new = medians
        cells.append(common.quantity(new / old) if old else "")
    return cells
