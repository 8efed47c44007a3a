"""Builds the files of a release for this machine's architecture, from the binary under test."""

import json
import platform
import re
import runpy
import sys
import tarfile

import pytest

from harness.clients.official_clients import OFFLINE
from harness.commands.external import run
from harness.servers.millrace_process import ROOT, binary
from image_archive import write_image

# The first test compiles cargo-deb, cargo-cyclonedx and the Rust client.
pytestmark = [pytest.mark.full, pytest.mark.xdist_group("packages"), pytest.mark.timeout(1800)]

SCRIPT = runpy.run_path(str(ROOT / "scripts/release"))
VERSION = SCRIPT["VERSION"]
PATTERNS = SCRIPT["PORTABLE_FILES"] | SCRIPT["patterns_of"](platform.machine())


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """The path of each file except the image, by the name that `scripts/release` expects for its format."""
    folder = tmp_path_factory.mktemp("release")
    run(sys.executable, "scripts/package", "--binary", binary(), "--output", folder)
    run("scripts/release", "chart", folder, "example.org/Team/millrace")
    files = {name: SCRIPT["find"](folder, pattern) for name, pattern in PATTERNS.items() if name != "image"}
    assert set(files.values()) == set(folder.iterdir())
    return files


def components(path):
    return {each["name"]: each for each in json.loads(path.read_text())["components"]}


def test_all_packages_have_the_same_binary(files):
    folder = files["tar"].parent
    packaged = SCRIPT["tar_binary"](files["tar"])
    write_image(folder / PATTERNS["image"], packaged)
    common = SCRIPT["common_binary"](folder, platform.machine())
    assert common.startswith(b"\x7fELF")
    # Releases are built on Debian 12. With a newer C library, the binary may need newer symbols.
    if platform.libc_ver() == ("glibc", "2.36"):
        SCRIPT["check_requirements"](common, platform.machine())


def test_sbom_lists_every_linked_crate_and_no_test_tool(files):
    options = ["--locked", "--package=millrace-server", "--edges=normal,no-proc-macro", "--prefix=none"]
    linked = set(re.findall(r"^(\S+) v(\S+)", run("cargo", "tree", *options), re.M)) - {("millrace-server", VERSION)}
    sbom = json.loads(files["sbom"].read_text())
    assert (sbom["metadata"]["component"]["name"], sbom["metadata"]["component"]["version"]) == ("millrace", VERSION)
    assert len(linked) > 100 and linked <= {(each["name"], each["version"]) for each in sbom["components"]}
    assert not {"criterion", "millrace-sim", "proptest", "windows-sys"} & components(files["sbom"]).keys()
    assert components(files["sbom"])["tokio"]["licenses"] == [{"expression": "MIT"}]


def test_sbom_of_the_console_lists_the_packages_in_its_bundle(files):
    bundled = json.loads((ROOT / "server/console/package.json").read_text())["dependencies"]
    assert {name: each["version"] for name, each in components(files["console-sbom"]).items()} == bundled


def test_the_python_client_can_be_installed_from_its_source_distribution(files, tmp_path):
    run(sys.executable, "-m", "pip", "install", "--no-deps", "--target", tmp_path, files["sdist"], environment=OFFLINE)
    assert (tmp_path / "millrace/py.typed").exists()


def test_the_crate_has_the_texts_of_its_licences(files):
    with tarfile.open(files["crate"]) as archive:
        for name in ("LICENSE-APACHE", "LICENSE-MIT"):
            assert archive.extractfile(f"millrace-client-{VERSION}/{name}").read() == (ROOT / name).read_bytes()


def test_the_chart_uses_the_published_image(files):
    rendered = run("helm", "template", "millrace", files["chart"], "--set=tlsSecret=certificate")
    assert set(re.findall(r'image: "?([^"\s]+)', rendered)) == {f"example.org/team/millrace:{VERSION}"}
