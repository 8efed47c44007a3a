"""Follows the guide on slow and failing records. test_examples.py checks that its code is in the example program."""

import re
import shlex
import sys

import pytest

from harness.clients.official_clients import GO_ENVIRONMENT
from harness.commands import guides
from harness.commands.external import run
from harness.protocols import raw_http
from harness.protocols.raw_subscription import lag
from harness.servers.millrace_process import ROOT, Millrace


@pytest.mark.xdist_group("client_faults")
@pytest.mark.guide("guides/failing-records.md")
@pytest.mark.parametrize("language", ["python", "go"])
def test_every_job_is_done_except_the_dead_letter_and_the_skipped_one(guide, tmp_path, driver, language):
    if language == "go":
        run("go", "build", "-o", tmp_path, "./examples/worker", cwd=ROOT / "clients/go", environment=GO_ENVIRONMENT)
    worker = "./worker" if language == "go" else f"{sys.executable} jobs.py"
    replacements = {"$(mktemp -d)": tmp_path, "python jobs.py": worker}
    script = f"timeout --foreground 150 bash -euo pipefail -c {shlex.quote(guide.script())}"
    with Millrace(tmp_path / "data", driver) as server:
        output = guides.shell(script, ROOT, replacements, {"S2_ACCOUNT_ENDPOINT": server.target})
        basin = raw_http.Basin(server.target, "jobs-basin")
        assert [record["body"] for record in basin.stream("dead-letters").read(seq_num=0).json()["records"]] == ["soon"]
        assert lag(basin, "worker")["records_behind"] == 0
    assert "jobs/erin\tbusy\n" in output
    done = re.findall(r"^done jobs/(.*)$", (tmp_path / "worker.log").read_text(), re.M)
    assert sorted(done) == ["alice #1", "bob #0", "carol #0", "dave #0", "erin #1"]
