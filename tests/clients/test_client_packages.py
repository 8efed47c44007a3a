"""Installs the wheel and the npm tarball of `scripts/package` into empty environments, and runs their READMEs."""

import os
import shutil
import subprocess
import sys
import tarfile
import tomllib

import pytest

from harness.clients.official_clients import OFFLINE, TYPESCRIPT
from harness.commands import guides
from harness.commands.external import run
from harness.servers.millrace_process import ROOT

pytestmark = pytest.mark.millrace_only

VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]


def examples(client, language):
    blocks = guides.code_blocks(ROOT / "clients" / client / "README.md")
    return [block.script or block.text for block in blocks if block.language == language]


def test_wheel_works_in_an_empty_environment(server, tmp_path):
    run(sys.executable, "scripts/package", "--format", "wheel", "--output", tmp_path, environment=OFFLINE)
    python = tmp_path / "venv/bin/python"
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv")
    wheel = tmp_path / f"millrace_streams-{VERSION}-py3-none-any.whl"
    run(sys.executable, "-m", "pip", "--python", python, "install", "--no-compile", wheel, environment=OFFLINE)
    assert list(tmp_path.glob("venv/lib/*/site-packages/millrace/py.typed"))
    program = examples("python", "python")[0]
    assert "1002 999" in run(python, "-I", "-c", program, environment={"S2_ACCOUNT_ENDPOINT": server.target})


def test_npm_pack_builds_the_code_or_fails(tmp_path):
    package = shutil.copytree(TYPESCRIPT, tmp_path / "client", ignore=shutil.ignore_patterns("dist", "node_modules"))
    without_tools = subprocess.run(["npm", "pack"], cwd=package, env=os.environ | OFFLINE, capture_output=True)
    assert without_tools.returncode != 0 and not list(package.glob("*.tgz"))
    (package / "node_modules").symlink_to(TYPESCRIPT / "node_modules")
    run("npm", "pack", cwd=package, environment=OFFLINE)
    with tarfile.open(package / f"millrace-client-{VERSION}.tgz") as tarball:
        names = {name.removeprefix("package/dist/") for name in tarball.getnames()}
    assert names >= {"millrace.js", "index.d.ts", "testing.js", "testing.d.ts"}


def test_npm_tarball_works_in_an_empty_project(server, tmp_path):
    (tmp_path / "package.json").write_text('{"type": "module"}')
    [install] = examples("typescript", "console")
    guides.shell(install, tmp_path, {"PATH/TO/millrace": ROOT}, OFFLINE)
    assert (tmp_path / f"millrace-client-{VERSION}.tgz").exists()
    parser_licence = (TYPESCRIPT / "node_modules/eventsource-parser/LICENSE").read_text()
    assert parser_licence in (tmp_path / "node_modules/@millrace/client/dist/millrace.js").read_text()

    # The declarations must not need Node's types, which a project for browsers lacks.
    writer, holder, consumer = examples("typescript", "js")
    (tmp_path / "writer.ts").write_text(f"{writer}// @ts-expect-error\nexport const wrong = () => stream.append(1);")
    (tmp_path / "holder.ts").write_text(holder)
    (tmp_path / "consumer.ts").write_text(f"declare const process: any;\n{consumer}")
    helper = 'import { startServer } from "@millrace/client/testing";\nawait (await startServer()).stop();\n'
    (tmp_path / "helper.ts").write_text(helper)
    options = ["--strict", "--module", "nodenext", "--target", "es2022"]
    programs = ["writer.ts", "holder.ts", "consumer.ts", "helper.ts"]
    run(TYPESCRIPT / "node_modules/.bin/tsc", *options, *programs, cwd=tmp_path)
    run("node", tmp_path / "helper.js", environment={"MILLRACE_TEST_ENDPOINT": server.target})

    environment = os.environ | {"S2_ACCOUNT_ENDPOINT": server.target}
    assert "1001 998\n1002 999\n" in run("node", tmp_path / "writer.js", environment=environment)
    assert "0 false\n0 true\n" in run("node", tmp_path / "holder.js", environment=environment)
    with subprocess.Popen(["node", tmp_path / "consumer.js"], env=environment, stdout=subprocess.PIPE) as member:
        try:
            assert b"runs/1 1002 999\n" in member.stdout
        finally:
            member.terminate()
        assert member.wait() == 0
