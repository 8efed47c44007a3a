"""Runs the `sh` blocks of the README, the tutorials and the command line guides against a new server.

`console` blocks are only illustrations.
"""

import os
import re

import pytest

from command import run
from millrace_process import ROOT, Millrace, binary, free_port

DOCUMENTED_ADDRESS = "127.0.0.1:8080"
DOCUMENTED_KAFKA_ADDRESS = "127.0.0.1:9092"


def shell_blocks(page):
    return re.findall(r"^ *```sh\n(.*?)^ *```$", page.read_text(), re.M | re.S)


GUIDES = [ROOT / "docs/guides/command-line.md", ROOT / "docs/guides/topics.md"]
TUTORIALS = [*sorted(ROOT.glob("docs/getting-started/*.md")), *GUIDES]
PAGES = [page for page in [ROOT / "README.md", *TUTORIALS] if shell_blocks(page)]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_shell_examples_succeed(page, tmp_path, driver):
    """All blocks of a page run in one shell, because later blocks use the variables of earlier ones."""
    script, kafka_address = "\n".join(shell_blocks(page)), f"127.0.0.1:{free_port()}"
    arguments = ["--kafka-listen", kafka_address] if DOCUMENTED_KAFKA_ADDRESS in page.read_text() else []
    with Millrace(tmp_path / "data", driver, arguments) as server:
        script = script.replace(DOCUMENTED_ADDRESS, f"{server.host}:{server.port}")
        script = script.replace(DOCUMENTED_KAFKA_ADDRESS, kafka_address)
        (tmp_path / "millrace").symlink_to(os.path.abspath(binary()))
        path = f"{tmp_path}:{os.environ['PATH']}"
        environment = {"no_proxy": server.host, "PATH": path, "S2_ACCOUNT_ENDPOINT": server.target}
        run("bash", "-euxo", "pipefail", "-c", script, cwd=tmp_path, environment=environment)


def test_the_main_pages_have_examples():
    assert {"README.md", "quick-start.md", "clients.md", "kafka.md"} <= {page.name for page in PAGES}
