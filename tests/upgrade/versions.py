"""The two versions of an upgrade: the previous release, and the binary under test."""

import dataclasses
import functools
import os
import subprocess
import sys

from testing import old_release

from harness.clients.official_clients import GO_ENVIRONMENT
from harness.servers.millrace_process import faults_binary

COMMAND_SECONDS_MAX = 300


@dataclasses.dataclass(frozen=True)
class Version:
    name: str
    binary: str
    feature_level: int
    # Variables for every process of this version.
    environment: dict = dataclasses.field(default_factory=dict)

    def __repr__(self):
        return self.name

    @functools.cached_property
    def number(self):
        return self.run("--version").split()[1]

    def attempt(self, *arguments, environment=None):
        """Runs a `millrace` command of this version, and returns its result."""
        result = subprocess.run(
            [self.binary, *map(str, arguments)],
            env=os.environ | self.environment | (environment or {}),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS_MAX,
        )
        assert "panicked" not in result.stderr, result.stderr
        return result

    def run(self, *arguments, **options):
        """Runs a command that must succeed, and returns its output."""
        result = self.attempt(*arguments, **options)
        assert result.returncode == 0, f"the {self} version failed: {result}"
        return result.stdout

    def refusal(self, *arguments):
        """Runs a command that must fail, and returns its error message."""
        result = self.attempt(*arguments)
        assert result.returncode > 0, f"the {self} version did not refuse: {result}"
        return result.stderr


OLD = Version("old", str(old_release.BINARY), feature_level=4)
NEW = Version("new", faults_binary(), feature_level=5)
# The old version's reason to refuse data of the new level.
TOO_NEW = f"it has feature level {NEW.feature_level}, but this version of Millrace supports only levels up to"

OLD_PYTHON = ["env", f"PYTHONPATH={old_release.PYTHON_CLIENT}/src", sys.executable]
OLD_PYTHON_CLIENT = [*OLD_PYTHON, old_release.PYTHON_CLIENT / "examples/scenario.py"]


@functools.cache
def old_go_client():
    """Builds the scenario of the previous release's Go client, and returns its command."""
    build = ["go", "build", "-buildvcs=false", "-o", "scenario", "./examples/scenario"]
    subprocess.run(build, cwd=old_release.GO_CLIENT, env=os.environ | GO_ENVIRONMENT, check=True)
    return [old_release.GO_CLIENT / "scenario"]
