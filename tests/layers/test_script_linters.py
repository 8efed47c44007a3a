"""Checks that Ruff, mypy, ShellCheck and rustdoc reject a defect in a new file, and accept it in an exempt one."""

import shutil
import subprocess
import sys

import pytest

from harness.servers.millrace_process import ROOT

pytestmark = pytest.mark.ci

PYTHON = "#!/usr/bin/env python3\n"
MUTABLE_DEFAULT = "def collect(items=[]):\n    return items\n"
BROKEN_LINK = "//! See [`Missing`].\n"
UNQUOTED = "rm -r $1\n"


@pytest.fixture
def root(tmp_path):
    """A source archive with the repository's rules, in which each check exempts one file that fails it."""
    (tmp_path / "scripts/testing").mkdir(parents=True)
    for name in ("scripts/mypy.ini", "scripts/testing/linters.py", "scripts/testing/runner.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    for name in ("src", "target"):
        (tmp_path / name).mkdir()
    for name in ("target/venv", "target/lint-venv"):
        (tmp_path / name).symlink_to(ROOT / name)
    rules, table, _ = (ROOT / "ruff.toml").read_text().partition("[lint.per-file-ignores]")
    files = {
        "ruff.toml": f'{rules}{table}\n"scripts/old.py" = ["B006"]\n',
        "scripts/lint-exemptions.toml": """
            mypy = ["scripts/old.py", "scripts/testing/runner.py"]
            shellcheck = ["scripts/old.sh"]
            rustdoc = ["src/old.rs"]
        """,
        "scripts/old.py": MUTABLE_DEFAULT,
        "scripts/old.sh": f"#!/bin/sh\n{UNQUOTED}",
        "scripts/good.sh": "#!/bin/sh\ntrue\n",
        "Cargo.toml": '[package]\nname = "sample"\nedition = "2024"\n\n[workspace]\n',
        "src/lib.rs": "pub mod new;\npub mod old;\n",
        "src/new.rs": "",
        "src/old.rs": BROKEN_LINK,
        "target/ignored.py": MUTABLE_DEFAULT,
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    return tmp_path


def lint(root, check):
    arguments = "'cargo', 'doc'" if check == "rustdoc" else ""
    command = [sys.executable, "-B", "-c", f"from scripts.testing import linters; linters.{check}({arguments})"]
    return subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("check", "name", "text", "finding"),
    [
        ("ruff", "scripts/new.py", MUTABLE_DEFAULT, "mutable"),
        ("ruff", "scripts/new", PYTHON + MUTABLE_DEFAULT, "mutable"),
        ("mypy", "scripts/new.py", MUTABLE_DEFAULT, "no-untyped-def"),
        ("mypy", "scripts/new", PYTHON + 'count: int = "one"\n', "assignment"),
        ("shellcheck", "scripts/new.sh", f"# shellcheck shell=sh\n{UNQUOTED}", "SC2086"),
        ("shellcheck", "scripts/new", f"#!/usr/bin/env bash\n{UNQUOTED}", "SC2086"),
        ("rustdoc", "src/new.rs", BROKEN_LINK, "unresolved link"),
    ],
    ids=[
        "ruff-module",
        "ruff-script",
        "mypy-module",
        "mypy-script",
        "shellcheck-module",
        "shellcheck-script",
        "rustdoc",
    ],
)
def test_only_a_new_file_fails(root, check, name, text, finding):
    before = lint(root, check)
    assert before.returncode == 0, before
    (root / name).write_text(text)
    after = lint(root, check)
    assert after.returncode != 0 and name in after.stdout and finding in after.stdout, after


@pytest.mark.parametrize(("check", "name"), [("ruff", "old.py"), ("mypy", "old.py"), ("shellcheck", "old.sh")])
def test_the_exemption_of_a_deleted_file_fails(root, check, name):
    (root / "scripts" / name).unlink()
    result = lint(root, check)
    assert result.returncode != 0 and f"remove them from it: scripts/{name}" in result.stderr, result
