"""The path of the Go module: a new module imports it as the manual describes, and maintainers can change it."""

import shutil
import subprocess

import pytest

from harness.clients.official_clients import GO_ENVIRONMENT, adopt_go_client, go_module
from harness.commands import guides
from harness.commands.external import run
from harness.servers.millrace_process import ROOT

pytestmark = pytest.mark.full


def build_new_module(script, folder, checkout, module):
    folder.mkdir()
    (folder / "main.go").write_text(f'package main\nimport _ "{module}"\nfunc main() {{}}\n')
    guides.shell(f"go mod init example\n{script}go run .", folder, {"PATH/TO/millrace": checkout}, GO_ENVIRONMENT)


@pytest.mark.guide("getting-started/clients.md", "Rust and Go")
def test_a_new_go_module_finds_the_client(guide, tmp_path):
    build_new_module(guide.script(), tmp_path / "program", ROOT, go_module())


@pytest.fixture
def checkout(tmp_path):
    """A copy of the repository's files, which shares the tools in `target`."""
    folder = tmp_path / "checkout"
    run("git", "init", "--quiet", folder)
    run("bash", "-c", 'git ls-files -z | xargs -0 cp --parents --target-directory "$0"', folder)
    run("git", "add", ".", cwd=folder)
    (folder / "target").symlink_to(ROOT / "target")
    return folder


def test_set_repository_leaves_no_trace_of_the_previous_address(checkout, tmp_path):
    previous = go_module().removesuffix("clients/go")
    run("scripts/set-repository", "code.example.org/some-team/streams", cwd=checkout, environment=GO_ENVIRONMENT)
    remaining = subprocess.run(["git", "grep", "-lF", previous], cwd=checkout, capture_output=True, text=True)
    assert (remaining.returncode, remaining.stdout) == (1, "")

    blocks = guides.code_blocks(checkout / "docs/getting-started/clients.md")
    [script] = [block.script for block in blocks if block.heading == "Rust and Go"]
    build_new_module(script, tmp_path / "program", checkout, "code.example.org/some-team/streams/clients/go")

    # The benchmarks build their programs with clients that have another path.
    adopt_go_client(checkout / "clients/go")
    shutil.copytree(ROOT / "clients/go/examples/chat", checkout / "clients/go/program")
    run("go", "build", "-o", tmp_path / "chat", "./program", cwd=checkout / "clients/go", environment=GO_ENVIRONMENT)


@pytest.mark.parametrize("address", ["https://example.org/a/b", "example.org/a/b.git", "example.org/a/", "a/b"])
def test_set_repository_rejects_what_cannot_start_a_module_path(address, tmp_path):
    (tmp_path / "scripts").mkdir()
    script = shutil.copy(ROOT / "scripts/set-repository", tmp_path / "scripts")
    result = subprocess.run([script, address], capture_output=True, text=True)
    assert result.returncode == 2 and "HOST/OWNER/NAME" in result.stderr
