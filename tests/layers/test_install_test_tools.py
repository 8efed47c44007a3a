"""Checks that `scripts/install-test-tools` rejects a missing or old language before it installs anything."""

import shutil
import subprocess

import pytest

from harness.servers.millrace_process import ROOT

pytestmark = pytest.mark.ci

CURRENT = {
    "cargo": "cargo 1.100.0 (0123abc 2026-11-01)",
    "python3": "Python 3.15.0",
    "go": "go version go1.27.0 linux/amd64",
    "node": "v26.0.0",
    "javac": "javac 25",
    "mvn": "Apache Maven 3.10.0 (0123abc)",
}


@pytest.mark.parametrize(
    ("tier", "program", "output", "message"),
    [
        ("lint", "cargo", "cargo 1.99.0", "Rust 1.100 or newer, but `cargo --version` found 1.99.0"),
        ("quick", "python3", "Python 3.9.18", "Python 3.15 or newer"),
        ("ci", "go", "go version go1.19.8 linux/amd64", "Go 1.27 or newer"),
        ("ci", "go", None, "Go 1.27 or newer, but `go version` found none"),
        ("ci", "node", "v18.20.4", "Node.js 26 or newer"),
        ("ci", "javac", "javac 17.0.15", "Java 25 or newer"),
        ("deep", "mvn", "Apache Maven 3.8.7", "Maven 3.10 or newer"),
    ],
)
def test_an_old_or_missing_language_is_named(tmp_path, tier, program, output, message):
    for name in ("bash", "dirname", "id", "sort"):
        (tmp_path / name).symlink_to(shutil.which(name))
    for name, version in (CURRENT | {program: output}).items():
        if version:
            (tmp_path / name).write_text(f"#!/bin/sh\necho '{version}'\n")
            (tmp_path / name).chmod(0o755)
    script = shutil.copy(ROOT / "scripts/install-test-tools", tmp_path)
    result = subprocess.run([script, tier], env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False)
    assert result.returncode == 1 and message in result.stderr, result
