"""Runs the linters for Go, TypeScript and JavaScript on the whole repository, including uncommitted files."""

import os

from harness.clients.official_clients import GO_ENVIRONMENT
from harness.commands.external import run
from harness.servers.millrace_process import ROOT

NODE_TOOLS = ROOT / "tests/node/node_modules/.bin"


def find_files(*patterns):
    names = run("git", "ls-files", "--cached", "--others", "--exclude-standard", "--", *patterns).splitlines()
    assert names, f"no file matches {patterns}"
    return [name for name in names if (ROOT / name).exists()]


def test_gofmt():
    assert run("gofmt", "-l", *find_files("*.go")) == ""


def test_go_vet():
    """The modules take turns, so that the packages which they share are compiled only once."""
    for manifest in find_files(":(glob)**/go.mod"):
        run("go", "vet", "./...", cwd=(ROOT / manifest).parent, environment=GO_ENVIRONMENT)
    # These programs have no module. They are built inside the Go client.
    for program in ("benches/scripts/measurements/compare/load.go", "tests/clients/stubs/safe_append.go"):
        run("go", "vet", ROOT / program, cwd=ROOT / "clients/go", environment=GO_ENVIRONMENT)


def test_oxlint():
    """The rules are in .oxlintrc.json. Oxlint looks for its type checker, tsgolint, in PATH."""
    environment = {"PATH": f"{NODE_TOOLS}:{os.environ['PATH']}"}
    run(NODE_TOOLS / "oxlint", "--deny-warnings", environment=environment)
