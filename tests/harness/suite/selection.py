"""Assigns each system test to a test tier (docs/contributors/testing.md): `quick`, `ci`, or one of the deep slices.

`scripts/test` selects a tier with pytest's option `--select`. Collection fails if a test belongs to none.
"""

import fnmatch
import pathlib

import pytest

TESTS = pathlib.Path(__file__).resolve().parents[2]

# The tests marked `full` go to the first slice with a pattern that matches their ID.
SLICES = {
    "simulation": ["sim/*"],
    "containers": ["deploy/test_kubernetes.py*", "deploy/test_docker_guide.py*"],
    "storage": [
        *(f"{name}/*" for name in ("backup", "crash", "drives", "faults", "format", "power_loss", "tier")),
        "deploy/test_operator_guides.py*",
    ],
    "release": ["deploy/*"],
    "applications": [f"kafka/test_{name}.py*" for name in ("applications", "connect", "verifiable_clients")],
    "foreign": ["kafka/test_foreign_suites.py*"],
    "clients": ["clients/*", "console/*", "python/*"],
    "cluster": ["alerts/*", "cluster/*", "kafka/test_resize_under_load.py*"],
    "kafka": ["kafka/*"],
    "upgrade": ["upgrade/*"],
    "api": [f"{name}/*" for name in ("api", "bench", "cli", "hardening", "malformed_input", "tools", "verify")],
}
TIERS = ["quick", "ci", *SLICES]

# A test in these directories is quick unless it starts a server of its own.
QUICK_DIRECTORIES = {"api", "cli", "docs", "kafka", "python"}
# The fixtures that start the two single servers which all tests share.
SHARED_SERVERS = {"target", "node"}


def tiers(item):
    """Returns the tiers of a test. A randomised test has two, because its slice repeats it with more rounds."""
    if item.get_closest_marker("full"):
        return {deep_slice(item)}
    tier = "quick" if is_quick(item) else "ci"
    return {tier, deep_slice(item)} if "rounds" in item.fixturenames else {tier}


def is_quick(item):
    if item.get_closest_marker("ci"):
        return False
    if item.get_closest_marker("smoke"):
        return True
    return item.path.relative_to(TESTS).parts[0] in QUICK_DIRECTORIES and not has_own_directory(item)


def has_own_directory(item):
    """Returns whether a test or one of its fixtures creates a temporary directory, which every server needs."""
    definitions = item._fixtureinfo.name2fixturedefs
    fixtures = [each[-1] for name, each in definitions.items() if name not in SHARED_SERVERS]
    return any("tmp_path_factory" in user.argnames for user in [item._fixtureinfo, *fixtures])


def deep_slice(item):
    test_id = f"{item.path.relative_to(TESTS)}::{item.originalname}"
    for name, patterns in SLICES.items():
        if any(fnmatch.fnmatchcase(test_id, pattern) for pattern in patterns):
            return name
    raise pytest.UsageError(f"{test_id} belongs to no deep slice: add its directory to SLICES in {__file__}")
