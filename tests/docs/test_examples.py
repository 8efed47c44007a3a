"""Runs the `sh` blocks of the README and the tutorials against a new server.

`console` blocks are only illustrations.
"""

import re

import pytest

from command import run
from millrace_process import ROOT, Millrace

DOCUMENTED_ADDRESS = "127.0.0.1:8080"


def shell_blocks(page):
    return re.findall(r"^ *```sh\n(.*?)^ *```$", page.read_text(), re.M | re.S)


PAGES = [page for page in [ROOT / "README.md", *sorted(ROOT.glob("docs/getting-started/*.md"))] if shell_blocks(page)]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_shell_examples_succeed(page, tmp_path, driver):
    """All blocks of a page run in one shell, because later blocks use the variables of earlier ones."""
    with Millrace(tmp_path / "data", driver) as server:
        script = "\n".join(shell_blocks(page)).replace(DOCUMENTED_ADDRESS, f"{server.host}:{server.port}")
        run("bash", "-euxo", "pipefail", "-c", script, cwd=tmp_path, environment={"no_proxy": server.host})


def test_the_main_pages_have_examples():
    assert {"README.md", "quick-start.md", "clients.md"} <= {page.name for page in PAGES}
