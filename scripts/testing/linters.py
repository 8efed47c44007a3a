"""Runs Ruff, mypy, ShellCheck and rustdoc on the repository's files.

A check applies to every file that was created after it. Older files that fail it are listed by name, in ruff.toml
for Ruff, and in `EXEMPTIONS` for the others.
"""

import json
import pathlib
import re
import tomllib

from .runner import ROOT, Failure, output_of, run

RUFF = "target/lint-venv/bin/ruff"
EXEMPTIONS = "scripts/lint-exemptions.toml"


def ruff() -> None:
    _require_files("ruff.toml", list(_read_toml("ruff.toml")["lint"]["per-file-ignores"]))
    # Ruff itself would not find the scripts that have no suffix.
    files = _find_files(".py", "python3?")
    run(RUFF, "check", "--quiet", "--no-cache", *files)
    run(RUFF, "format", "--quiet", "--no-cache", "--check", *files)


def mypy() -> None:
    """Leaves out the tests, and the Python client, whose own tests check it in strict mode."""
    files = _find_files(".py", "python3?")
    sources = [each for each in files if "tests" not in each.split("/") and not each.startswith("clients/python/")]
    run("target/venv/bin/mypy", "--config-file=scripts/mypy.ini", *_without_exemptions("mypy", sources))


def shellcheck() -> None:
    run("shellcheck", *_without_exemptions("shellcheck", _find_files(".sh", "(bash|sh)")))


def rustdoc(*command: str) -> None:
    """Runs `cargo doc`, and treats its warnings as errors. The flag `-Dwarnings` could not exempt a file."""
    exempt = _exemptions("rustdoc")
    reports = map(json.loads, output_of(*command, "--message-format=json").splitlines())
    warnings = [report["message"] for report in reports if report["reason"] == "compiler-message"]
    # A warning without a place only counts the others.
    failures = [each for each in warnings if any(span["file_name"] not in exempt for span in each["spans"])]
    for failure in failures:
        print(failure["rendered"])
    if failures:
        raise Failure("rustdoc has warnings; see above")


def _find_files(suffix: str, interpreter_pattern: str) -> list[str]:
    """Returns the files with this suffix or this interpreter, except those that Git ignores."""
    shebang = re.compile(rf"#!.*\b{interpreter_pattern}\b".encode())
    # Unlike `git ls-files`, this also works in a source archive.
    paths = map(pathlib.Path, output_of(RUFF, "check", "--show-files", "--config=include=['*']").splitlines())
    files = filter(pathlib.Path.is_file, paths)
    return [str(path.relative_to(ROOT)) for path in files if path.suffix == suffix or shebang.match(_first_line(path))]


def _first_line(path: pathlib.Path) -> bytes:
    with path.open("rb") as file:
        return file.readline()


def _without_exemptions(check: str, files: list[str]) -> list[str]:
    exempt = _exemptions(check)
    return [each for each in files if each not in exempt]


def _exemptions(check: str) -> list[str]:
    exempt: list[str] = _read_toml(EXEMPTIONS)[check]
    _require_files(EXEMPTIONS, exempt)
    return exempt


def _require_files(listed_in: str, names: list[str]) -> None:
    """Rejects patterns and the names of deleted files, because either could exempt a new file."""
    if missing := [name for name in names if not (ROOT / name).is_file()]:
        raise Failure(f"{listed_in} exempts files that do not exist; remove them from it: {', '.join(missing)}")


def _read_toml(name: str) -> dict:
    return tomllib.loads((ROOT / name).read_text())
