"""Builds the wheels of the server and the client, and follows the guides in a new virtual environment."""

import os
import re
import shutil
import sys
import zipfile

import pytest

from harness.clients.official_clients import OFFLINE
from harness.commands import guides
from harness.commands.external import run
from harness.servers.millrace_process import binary

pytestmark = [pytest.mark.full, pytest.mark.xdist_group("wheels")]


@pytest.fixture(scope="module")
def wheels(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wheels")
    run(
        sys.executable, "scripts/package", "--format", "server-wheel", "wheel", "--binary", binary(), "--output", folder
    )
    return folder


@pytest.fixture
def shell(wheels, tmp_path):
    """Runs a script beside the wheels, with only the programs of a new virtual environment."""
    shutil.copytree(wheels, tmp_path, dirs_exist_ok=True)
    run(sys.executable, "-m", "venv", tmp_path / ".venv")
    environment = OFFLINE | {"PATH": str(tmp_path / ".venv/bin")}
    return lambda script: run(shutil.which("bash"), "-ec", script, cwd=tmp_path, environment=environment)


@pytest.mark.guide("guides/test-an-application.md", "With pytest")
def test_two_commands_lead_from_the_wheels_to_a_passing_test(guide, shell, tmp_path):
    blocks = guides.code_blocks("guides/test-an-application.md")
    [example] = [block.text for block in blocks if block.language == "python"]
    (tmp_path / "test_chat.py").write_text(example)
    assert len(guide.script().splitlines()) == 2
    assert "1 passed" in shell(guide.script())
    # An IDE does not activate the environment.
    assert "1 passed" in shell("PATH=/absent .venv/bin/python -m pytest")


@pytest.mark.guide("guides/install.md", "Python environments")
def test_server_wheel_has_the_binary_and_its_licences_and_names_the_glibc_that_it_needs(guide, shell, tmp_path):
    assert shell(guide.script()).endswith(run(binary(), "--version"))
    [wheel] = tmp_path.glob("millrace_streams_server-*.whl")
    with zipfile.ZipFile(wheel) as archive:
        assert {"LICENSE-MIT", "THIRD-PARTY-LICENSES"} < set(map(os.path.basename, archive.namelist()))
    versions = run("readelf", "--version-info", tmp_path / ".venv/bin/millrace")
    needed = max(map(int, re.findall(r"GLIBC_2\.(\d+)", versions)))
    assert min(map(int, re.findall(r"manylinux_2_(\d+)_", wheel.name))) >= needed
