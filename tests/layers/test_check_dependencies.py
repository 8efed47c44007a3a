"""Checks what `scripts/check-dependencies` runs and skips, with stand-ins for cargo-deny, cargo and git."""

import os
import pathlib
import re
import shutil
import subprocess

import pytest

SCRIPT = pathlib.Path(__file__).parents[2] / "scripts" / "check-dependencies"
VERSION = re.search(r"^version=(\S+)", SCRIPT.read_text(), re.MULTILINE)[1]
STAND_INS = {
    "git": '[ "$DATABASE" = reachable ]',
    "cargo": "echo build >>steps && mkdir -p target/tools/bin && cp bin/deny target/tools/bin/cargo-deny",
    "deny": f"""case "$*" in
        --version) echo "cargo-deny {VERSION}" ;;
        "fetch db") [ "$DATABASE" = reachable ] ;;
        "--locked check licenses bans sources") echo policy >>steps && [ "$FAILING" != policy ] ;;
        "--locked check advisories") echo advisories >>steps && [ "$FAILING" != advisories ] ;;
        *) exit 2 ;;
    esac""",
}


def check(root, *arguments, database="unreachable", failing=""):
    """Returns whether the script passed, and the steps that it ran."""
    (root / "steps").write_text("")
    environment = os.environ | {"PATH": f"{root}/bin:{os.environ['PATH']}", "DATABASE": database, "FAILING": failing}
    result = subprocess.run([root / "scripts" / SCRIPT.name, *arguments], env=environment, check=False)
    return result.returncode == 0, (root / "steps").read_text().split()


@pytest.fixture
def root(tmp_path):
    """A repository whose dependencies have passed on a machine without access to the advisories."""
    for name in ("bin", "scripts", "tests"):
        (tmp_path / name).mkdir()
    for name in ("Cargo.lock", "deny.toml", "tests/deny-passed"):
        (tmp_path / name).write_text("")
    for name, text in STAND_INS.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    shutil.copy(SCRIPT, tmp_path / "scripts")
    assert check(tmp_path) == (True, ["build", "policy"])
    return tmp_path


def test_advisories_are_checked_whenever_they_are_reachable(root):
    assert check(root, database="reachable") == (True, ["advisories"])
    assert check(root, database="reachable", failing="advisories") == (False, ["advisories"])


def test_a_new_clone_builds_cargo_deny_only_if_the_advisories_are_reachable(root):
    shutil.rmtree(root / "target")
    assert check(root) == (True, [])
    assert check(root, database="reachable", failing="advisories") == (False, ["build", "advisories"])


@pytest.mark.parametrize("name", ["Cargo.lock", "deny.toml"])
def test_a_changed_file_is_checked_until_it_passes(root, name):
    (root / name).write_text("changed")
    assert check(root, failing="policy") == (False, ["policy"])
    assert check(root) == (True, ["policy"])
    assert check(root) == (True, [])
    assert check(root, "--always") == (True, ["policy"])
