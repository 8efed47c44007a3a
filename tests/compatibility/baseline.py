"""Compares an interface with its record from the last release. With `UPDATE_BASELINES=1`, it then replaces the record.

Each release is compared with the one before it.
"""

import os
import pathlib

FOLDER = pathlib.Path(__file__).parent
ADVICE = "see docs/contributors/testing.md#compatibility-checks"


def check(name, current, breaking_changes):
    """Fails if `breaking_changes(old, current)` returns any text. Both arguments are the contents of a record."""
    path = FOLDER / "baselines" / name
    is_update = os.environ.get("UPDATE_BASELINES") == "1"
    if path.exists() or not is_update:
        changes = breaking_changes(path.read_bytes(), current)
        assert not changes, f"these changes break {name}; {ADVICE}\n{changes}"
    if is_update:
        path.write_bytes(current)


def from_lines(lines):
    """Returns the record of an interface that is a set of facts, each of which must stay true."""
    return "".join(f"{line}\n" for line in sorted(set(lines))).encode()


def missing_lines(old, new):
    missing = set(old.decode().splitlines()) - set(new.decode().splitlines())
    return "\n".join(f"missing: {line}" for line in sorted(missing))
