"""Checks what `scripts/release` refuses and publishes, with small packages and stand-ins for docker, gh and git."""

import json
import os
import pathlib
import re
import shutil
import subprocess
import tomllib
import zipfile

import pytest

from harness.commands.external import run
from harness.servers.millrace_process import ROOT
from image_archive import tarball, write_image

VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
ADDRESS = "code.example.org/team/millrace"
CHART = "deploy/helm/millrace/Chart.yaml"
VERSIONED = ["Cargo.toml", "clients/python/pyproject.toml", "clients/typescript/package.json", CHART]
DEBIAN_NAMES = {"x86_64": "amd64", "aarch64": "arm64"}
# The values of `e_machine` in an ELF header.
ELF_MACHINES = {"x86_64": 62, "aarch64": 183}
APPROVAL = {"state": "approved", "environments": [{"name": "release"}]}


def release(*arguments, root=ROOT, environment=None):
    """Returns the script's error message, or None if it succeeded."""
    options = {"env": os.environ | (environment or {}), "stderr": subprocess.PIPE, "text": True}
    result = subprocess.run([root / "scripts/release", *arguments], check=False, **options)
    assert "Traceback" not in result.stderr, result.stderr
    return result.stderr if result.returncode else None


@pytest.fixture
def checkout(tmp_path):
    """The repository's files that have a version, and a changelog and a Go module that are ready for a release."""
    files = {"CHANGELOG.md": f"## {VERSION} - 2027-01-31\n", "clients/go/go.mod": f"module {ADDRESS}/clients/go\n"}
    files |= {name: (ROOT / name).read_text() for name in [*VERSIONED, "scripts/release"]}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "scripts/release").chmod(0o755)
    return tmp_path


def test_only_the_tag_of_the_current_version_is_accepted(checkout):
    assert release("check", f"v{VERSION}", ADDRESS, root=checkout) is None
    for tag in (VERSION, f"v{VERSION}1"):
        assert f"Cargo.toml has version {VERSION}" in release("check", tag, ADDRESS, root=checkout)


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        *((name, VERSION, "0.0.1") for name in VERSIONED),
        (CHART, f"appVersion: {VERSION}", "appVersion: 0.0.1"),
        ("CHANGELOG.md", VERSION, "0.0.1"),
        ("CHANGELOG.md", "2027-01-31", "Unreleased"),
    ],
)
def test_a_file_that_disagrees_with_the_tag_is_named(checkout, name, old, new):
    (checkout / name).write_text((checkout / name).read_text().replace(old, new, 1))
    _, problem = release("check", f"v{VERSION}", ADDRESS, root=checkout).splitlines()
    assert name in problem


def test_the_go_module_must_have_the_address_of_the_repository(checkout):
    assert "set-repository example.org/fork" in release("check", f"v{VERSION}", "example.org/fork", root=checkout)


@pytest.fixture(scope="module")
def binaries(tmp_path_factory):
    """A small program for each architecture, which needs glibc 2.34. Only the headers differ."""
    folder = tmp_path_factory.mktemp("program")
    (folder / "main.c").write_text("int main(void) { return 0; }\n")
    run("cc", "main.c", "-o", "main", cwd=folder)
    program = (folder / "main").read_bytes()
    assert b"GLIBC_2.34" in program
    return {name: program[:18] + number.to_bytes(2, "little") + program[20:] for name, number in ELF_MACHINES.items()}


def write_tar(folder, architecture, binary):
    name = f"millrace-{VERSION}-{architecture}-linux"
    (folder / f"{name}.tar.gz").write_bytes(tarball({f"{name}/bin/millrace": binary}, "w:gz"))


def write_deb(folder, architecture, binary):
    root = folder.parent / "deb"
    for name in ("DEBIAN", "usr/bin"):
        (root / name).mkdir(mode=0o755, parents=True, exist_ok=True)
    debian_name = DEBIAN_NAMES[architecture]
    (root / "DEBIAN/control").write_text(f"Package: millrace\nVersion: {VERSION}-1\nArchitecture: {debian_name}\n")
    (root / "usr/bin/millrace").write_bytes(binary)
    run("dpkg-deb", "--build", root, folder)


def write_wheel(folder, architecture, binary):
    name = f"millrace_streams_server-{VERSION}"
    with zipfile.ZipFile(folder / f"{name}-py3-none-manylinux_2_34_{architecture}.whl", "w") as archive:
        archive.writestr(f"{name}.data/scripts/millrace", binary)


def write_saved_image(folder, architecture, *binaries):
    write_image(folder / f"millrace-{VERSION}-{architecture}-image.tar.gz", *binaries)


WRITERS = [write_tar, write_deb, write_wheel, write_saved_image]


@pytest.fixture
def folder(tmp_path, binaries):
    """The files of a complete release."""
    folder = tmp_path / "dist"
    folder.mkdir()
    for architecture, binary in binaries.items():
        for write in WRITERS:
            write(folder, architecture, binary)
    names = ["millrace-V.tgz", "millrace-client-V.tgz", "millrace-client-V.crate", "millrace-console-V.cdx.json"]
    names += ["millrace_streams-V-py3-none-any.whl", "millrace_streams-V.tar.gz"]
    names += [f"millrace-V-{architecture}-linux.cdx.json" for architecture in binaries]
    for name in names:
        (folder / name.replace("V", VERSION)).write_text(name)
    return folder


def test_the_checksums_cover_every_file(folder):
    names = sorted(path.name for path in folder.iterdir())
    assert release("verify", folder) is None
    assert run("sha256sum", "--check", "SHA256SUMS", cwd=folder).splitlines() == [f"{name}: OK" for name in names]


def test_a_missing_or_unknown_file_is_refused(folder):
    for path in list(folder.iterdir()):
        moved = path.rename(folder.parent / path.name)
        assert "must have one file named" in release("verify", folder), path.name
        moved.rename(path)
    (folder / "notes.txt").write_text("")
    assert "not part of a release: notes.txt" in release("verify", folder)


@pytest.mark.parametrize("architecture", DEBIAN_NAMES)
@pytest.mark.parametrize("write", WRITERS)
def test_a_binary_that_differs_by_one_byte_is_refused(folder, binaries, architecture, write):
    assert release("verify", folder) is None
    write(folder, architecture, binaries[architecture][:-1] + b"\xff")
    assert "differs from the one in" in release("verify", folder)
    assert not (folder / "SHA256SUMS").exists()


def test_the_last_layer_of_the_image_decides_its_binary(folder, binaries):
    write_saved_image(folder, "x86_64", binaries["x86_64"], b"another program")
    assert "image.tar.gz differs" in release("verify", folder)
    write_saved_image(folder, "x86_64")
    assert "image.tar.gz has no binary" in release("verify", folder)


def test_a_binary_for_the_other_architecture_or_a_newer_glibc_is_refused(folder, binaries):
    for write in WRITERS:
        write(folder, "aarch64", binaries["x86_64"])
    assert re.search("the packages for aarch64 have a binary for .*X86-64", release("verify", folder))
    for write in WRITERS:
        write(folder, "aarch64", binaries["aarch64"].replace(b"GLIBC_2.34", b"GLIBC_2.35"))
    assert "needs glibc 2.35" in release("verify", folder)


@pytest.fixture
def publish(folder, tmp_path):
    """Returns the error of the step and the commands that it ran. Without `reviews`, GitHub's API fails."""
    assert release("verify", folder) is None
    programs = tmp_path / "bin"
    programs.mkdir()
    log = tmp_path / "commands"
    for name in ("docker", "gh", "git"):
        read_reviews = '[ "$*" != "api repos/team/millrace/actions/runs/7/approvals" ] || exec printenv REVIEWS'
        (programs / name).write_text(f'#!/bin/sh\n{read_reviews}\necho {name} "$@" >>{log}\n')
        (programs / name).chmod(0o755)

    def run_step(reviews):
        log.write_text("")
        environment = {"GITHUB_REPOSITORY": "team/millrace", "GITHUB_RUN_ID": "7"}
        environment["PATH"] = f"{programs}:{os.environ['PATH']}"
        if reviews is not None:
            environment["REVIEWS"] = json.dumps(reviews)
        error = release("publish", folder, "example.org/Team/millrace", environment=environment)
        return error, log.read_text().splitlines()

    return run_step


@pytest.mark.parametrize(
    "reviews",
    [None, [], [APPROVAL | {"state": "rejected"}], [APPROVAL | {"environments": [{"name": "staging"}]}]],
    ids=["unreachable", "no reviewers", "rejected", "another environment"],
)
def test_nothing_is_published_without_an_approval(publish, reviews):
    error, commands = publish(reviews)
    assert "approv" in error and commands == []


def test_nothing_is_published_if_a_file_has_changed(publish, folder):
    shutil.copy(folder / "SHA256SUMS", folder / f"millrace-client-{VERSION}.crate")
    error, commands = publish([APPROVAL])
    assert "have changed" in error and commands == []


def test_an_approved_run_publishes_both_images_the_go_module_and_all_files(publish, folder):
    error, commands = publish([APPROVAL])
    assert error is None
    image = f"example.org/team/millrace:{VERSION}"
    assert {f"docker push {image}-x86_64", f"docker push {image}-aarch64"} < set(commands)
    *_, index, go_tag, github_release = commands
    assert index == f"docker buildx imagetools create --tag {image} {image}-x86_64 {image}-aarch64"
    assert go_tag == f"git push origin HEAD:refs/tags/clients/go/v{VERSION}"
    assert github_release.startswith(f"gh release create v{VERSION} ")
    assert {pathlib.Path(word) for word in github_release.split() if word.startswith("/")} == set(folder.iterdir())
