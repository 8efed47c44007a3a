"""Every test has a command that runs it, and the documentation lists that command.

tests/harness/suite/selection.py assigns the collected tests to tiers. These tests check everything around it.
"""

import re
import runpy

import pytest
import yaml

from harness.servers.millrace_process import ROOT
from harness.suite import selection

TESTS = ROOT / "tests"


@pytest.fixture
def slices():
    """The slices that `scripts/test deep` accepts."""
    return set(runpy.run_path(str(ROOT / "scripts/test"))["SLICES"])


def first_column(page, heading):
    section = (ROOT / page).read_text().split(f"## {heading}\n")[1].split("\n## ")[0]
    return set(re.findall(r"^\| `([a-z-]+)` \|", section, re.M))


def test_every_slice_of_system_tests_has_a_command(slices):
    assert set(selection.SLICES) <= slices


def test_every_slice_is_documented(slices):
    assert first_column("docs/contributors/testing.md", "Deep slices") == slices


def test_the_weekly_workflow_runs_every_slice_that_needs_no_arguments(slices):
    workflow = yaml.safe_load((ROOT / ".github/workflows/deep.yml").read_text())
    assert set(workflow["jobs"]["slice"]["strategy"]["matrix"]["slice"]) == slices - {"containers"}


def test_no_test_is_in_a_file_that_pytest_does_not_collect():
    paths = [*TESTS.glob("*/*.py"), *TESTS.glob("harness/*/*.py")]
    modules = [path for path in paths if not path.name.startswith("test_")]
    assert [path for path in modules if re.search(r"^(async )?def test_\w+", path.read_text(), re.M)] == []


def test_every_browser_suite_is_run():
    suites = {path.stem for path in TESTS.glob("node/console/*.mjs")} - {"harness"}
    runner = (TESTS / "console/test_console.py").read_text()
    assert suites and [name for name in suites if f'"{name}"' not in runner] == []
