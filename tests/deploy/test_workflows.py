"""Lints the GitHub workflows, and checks the rules that the release workflow must keep."""

import re
import shutil
import tomllib

import yaml

from harness.commands.external import run
from harness.servers.millrace_process import ROOT

WORKFLOWS = ROOT / ".github/workflows"
RELEASE = yaml.safe_load((WORKFLOWS / "release.yml").read_text())


def test_actionlint_accepts_all_workflows():
    assert shutil.which("shellcheck"), "without ShellCheck, actionlint does not check the commands"
    run("actionlint", *WORKFLOWS.glob("*.yml"))


def test_only_the_job_that_waits_for_approval_can_write():
    writers = {}
    for path in WORKFLOWS.glob("*.yml"):
        workflow = yaml.safe_load(path.read_text())
        assert workflow["permissions"] == {"contents": "read"} and "secrets" not in path.read_text(), path.name
        for name, job in workflow["jobs"].items():
            if "write" in str(job.get("permissions")):
                writers[path.name, name] = job.get("environment")
    assert writers == {("release.yml", "publish"): "release"}


def test_publishing_waits_for_every_other_job():
    def with_predecessors(name):
        needs = RELEASE["jobs"][name].get("needs", [])
        return {name}.union(*map(with_predecessors, [needs] if isinstance(needs, str) else needs))

    assert with_predecessors("publish") == set(RELEASE["jobs"])


def test_a_release_uses_an_exact_and_supported_version_of_rust():
    minimum = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["rust-version"]
    channel = tomllib.loads((ROOT / "rust-toolchain.toml").read_text())["toolchain"]["channel"]
    pinned = re.fullmatch(r"1\.(\d+)\.\d+", channel)
    assert int(pinned[1]) >= int(minimum.split(".")[1])
    assert not any("RUSTUP_TOOLCHAIN" in path.read_text() for path in WORKFLOWS.glob("*.yml")), "it overrides the file"


def test_images_have_the_required_versions_of_rust_and_python():
    rust = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["rust-version"]
    python = (ROOT / ".python-version").read_text().strip()
    text = (ROOT / "Dockerfile").read_text() + (WORKFLOWS / "release.yml").read_text()
    assert set(re.findall(r"\b(rust|python):([\d.]+)", text)) == {("rust", rust), ("python", python)}
