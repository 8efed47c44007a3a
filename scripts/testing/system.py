"""Runs the system tests with pytest."""

import os
import pathlib
import shutil
import tempfile

from .runner import ROOT, Failure, run

PYTEST = ROOT / "target/venv/bin/pytest"
# scripts/install-test-tools writes this file when the environment has the package `harness`.
INSTALLED_HARNESS = ROOT / "target/venv/.editable"
DEEP = ["--full", "--no-skips"]
NO_TESTS_SELECTED = 5
TESTS_FAILED = 1
MEMORY_DIRECTORY = "/dev/shm"
MEMORY_BYTES_MIN = 12 << 30
# The tests use the same cache; see tests/harness/clients/official_clients.py.
GO_ENVIRONMENT = {"GOTOOLCHAIN": "local", "GOCACHE": str(ROOT / "target/go-build"), "GOFLAGS": "-mod=readonly"}


def pytest(binaries, *arguments, workers=None, driver=None, on_disk=False, first_in_path=None, accepted=(0,)):
    """Runs pytest once, and returns its exit status. `binaries` has the variables that name the programs to test."""
    if workers is None:
        # Most system tests wait for timeouts and elections, so there are more workers than cores.
        workers = os.environ.get("TEST_WORKERS") or 2 * len(os.sched_getaffinity(0))
    path = [first_in_path, PYTEST.parent, ROOT / "target/test-bin", os.environ["PATH"]]
    environment = binaries | {
        "PATH": ":".join(map(str, filter(None, path))),
        "MILLRACE_DRIVER": driver or os.environ.get("MILLRACE_DRIVER", "inline"),
        # Without cached bytecode, each worker rewrites the assertions of all test files, which takes about 10 s.
        "PYTHONDONTWRITEBYTECODE": "",
    }
    if os.environ.get("S2_TARGET"):
        environment["S2_TARGET_KIND"] = os.environ.get("S2_TARGET_KIND", "peer")
    if not on_disk and memory_directory_is_usable():
        environment["PYTEST_DEBUG_TEMPROOT"] = MEMORY_DIRECTORY
    everything = [] if test_paths(arguments) else ["tests"]
    command = [PYTEST, "-c", "tests/pytest.ini", "-q", "-rfEs", "-n", workers, *arguments, *everything]
    return run(*command, environment=environment, accepted=accepted)


def pytest_with_exclusive(binaries, *arguments):
    """Runs the selected tests in parallel, and then those marked `exclusive` one at a time on the real disk."""
    accepted = (0, TESTS_FAILED, NO_TESTS_SELECTED)
    statuses = {
        pytest(binaries, "-m", "not exclusive", *arguments, accepted=accepted),
        pytest(binaries, "-m", "exclusive", *arguments, workers=0, on_disk=True, accepted=accepted),
    }
    if TESTS_FAILED in statuses:
        raise Failure("system tests failed; see the output above")
    if statuses == {NO_TESTS_SELECTED}:
        raise Failure("no system test was selected")


def pytest_deep(binaries, *arguments):
    pytest_with_exclusive(binaries, *DEEP, *arguments)


def build_go_programs():
    """Fills Go's build cache. Otherwise, several tests compile the same packages at once and slow down all others."""
    run("go", "build", "-C", "clients/go", "-o", os.devnull, "./examples/scenario", environment=GO_ENVIRONMENT)
    run("go", "build", "-C", "tests/kafka/go", "-o", os.devnull, ".", environment=GO_ENVIRONMENT)


def test_paths(arguments):
    """Returns the arguments that name tests, files or directories below tests/, relative to the repository."""
    return [path for path in map(os.path.relpath, filter(None, arguments)) if path.startswith("tests/")]


def memory_directory_is_usable():
    """Returns whether the servers can keep their data in memory, which needs direct I/O on tmpfs (Linux 6.6).

    Parallel servers on one disk stall each other for seconds, which causes elections that no test expects.
    """
    try:
        if shutil.disk_usage(MEMORY_DIRECTORY).free < MEMORY_BYTES_MIN:
            return False
        with tempfile.TemporaryDirectory(dir=MEMORY_DIRECTORY) as folder:
            os.close(os.open(pathlib.Path(folder, "probe"), os.O_WRONLY | os.O_CREAT | os.O_DIRECT))
        return not os.statvfs(MEMORY_DIRECTORY).f_flag & os.ST_NOEXEC
    except OSError:
        return False
