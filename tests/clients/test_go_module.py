"""Adds the Go client to a new module, as the manual describes."""

import pytest

from harness.clients.official_clients import GO_ENVIRONMENT, go_module
from harness.commands import guides
from harness.servers.millrace_process import ROOT


@pytest.mark.full
@pytest.mark.guide("getting-started/clients.md", "Rust and Go")
def test_a_new_go_module_finds_the_client(guide, tmp_path):
    (tmp_path / "main.go").write_text(f'package main\nimport _ "{go_module()}"\nfunc main() {{}}\n')
    script = f"go mod init example\n{guide.script()}go build"
    guides.shell(script, tmp_path, {"PATH/TO/millrace": ROOT}, GO_ENVIRONMENT)
