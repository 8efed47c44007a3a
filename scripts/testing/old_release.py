"""Builds the previous release from this repository's history, for the tests of upgrades and rollbacks."""

import pathlib
import subprocess
import tempfile

from .runner import ROOT, Failure, run

VERSION = "0.8.0"
COMMIT = "88998674"
FOLDER = ROOT / "target/old-release" / COMMIT
BINARY = FOLDER / "millrace"
PYTHON_CLIENT = FOLDER / "python"
GO_CLIENT = FOLDER / "go"


def build():
    """Builds the release without optimisation, unless `FOLDER` has it. Keeps only the binary and two clients."""
    if FOLDER.exists():
        return
    FOLDER.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=FOLDER.parent) as temporary:
        source = extract(pathlib.Path(temporary, "source"))
        environment = {"CARGO_TARGET_DIR": str(source / "target"), "CARGO_INCREMENTAL": "0", "MILLRACE_COMMIT": COMMIT}
        selection = [f"--manifest-path={source}/Cargo.toml", "--package=millrace-server", "--bin=millrace"]
        run("cargo", "build", "--locked", *selection, environment=environment)
        # The last rename is atomic, so an interrupted build leaves no incomplete `FOLDER`.
        kept = pathlib.Path(temporary, "kept")
        kept.mkdir()
        (source / "target/debug/millrace").rename(kept / BINARY.name)
        (source / "clients/python").rename(kept / PYTHON_CLIENT.name)
        (source / "clients/go").rename(kept / GO_CLIENT.name)
        kept.rename(FOLDER)


def extract(folder):
    """Writes the source of the release into a new directory, and returns that directory."""
    archive = subprocess.run(["git", "archive", COMMIT], cwd=ROOT, capture_output=True)
    if archive.returncode != 0:
        raise Failure(
            f"cannot read version {VERSION} (commit {COMMIT}) from the history: {archive.stderr.decode().strip()}\n"
            "hint: this test needs a full clone; in a shallow one, run `git fetch --unshallow`"
        )
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder
