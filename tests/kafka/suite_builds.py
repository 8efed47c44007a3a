"""Downloads and builds the clients and test suites of other projects. The results are cached in target/kafka."""

import contextlib
import fcntl
import os
import pathlib
import shutil
import subprocess
import sys

from harness.kafka.apache_kafka import TOOLS
from harness.servers.millrace_process import ROOT

HERE = pathlib.Path(__file__).resolve().parent
# Confluent's JavaScript client contains the complete source of librdkafka, including its tests.
# The version is that of the results in suite_results. A newer one needs a new record on Apache Kafka.
LIBRDKAFKA_VERSION = "2.15.1"
LIBRDKAFKA_PACKAGE = "@confluentinc/kafka-javascript@1.10.1"
GO_ENVIRONMENT = {"GOTOOLCHAIN": "local", "GOCACHE": str(ROOT / "target/go-build"), "GOFLAGS": "-mod=readonly"}


def execute(*command, cwd, environment=None):
    """Runs a command and returns its standard output."""
    environment = os.environ | (environment or {})
    result = subprocess.run(list(map(str, command)), cwd=cwd, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, f"{command} failed:\n{result.stdout[-3000:]}\n{result.stderr[-3000:]}"
    return result.stdout


@contextlib.contextmanager
def locked(name):
    """Keeps parallel tests from building the same program."""
    TOOLS.mkdir(parents=True, exist_ok=True)
    with open(TOOLS / f"{name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def cached(name, build):
    """Returns the directory `name`, which `build` fills unless an earlier call has completed it."""
    folder = TOOLS / name
    with locked(name):
        if not (folder / ".complete").exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            build(folder)
            (folder / ".complete").touch()
    return folder


def go(*arguments):
    return execute("go", *arguments, cwd=HERE / "go", environment=GO_ENVIRONMENT)


def build_go(name, command, *arguments):
    """Runs `go build` or `go test -c` in the module `go/`, and returns the path of the program."""
    with locked(name):
        go(command, "-o", TOOLS / name, *arguments)
    return TOOLS / name


def librdkafka():
    """Returns the source directory of librdkafka, in which the libraries and `tests/test-runner` are built."""

    def build(folder):
        archive = execute("npm", "pack", "--silent", LIBRDKAFKA_PACKAGE, cwd=folder).strip()
        execute("tar", "xf", archive, "--strip-components=3", "package/deps/librdkafka", cwd=folder)
        # Optimisation would triple the build time, and the tests mostly wait.
        options = ["--disable-optimization", "--disable-debug-symbols", "--disable-curl", "--disable-gssapi"]
        execute("bash", "configure", "--no-download", "--enable-zlib", "--enable-zstd", *options, cwd=folder)
        for directory, target in [(".", "libs"), ("tests", "test-runner")]:
            execute("make", f"-j{os.cpu_count()}", "-C", directory, target, cwd=folder)
        execute("javac", "-proc:none", "-cp", f"{TOOLS}/libs/*", "tests/java/TransactionProducerCli.java", cwd=folder)

    # Without RapidJSON, the test of `read_committed` consumers skips itself.
    assert pathlib.Path("/usr/include/rapidjson").is_dir(), "run `scripts/install-test-tools deep`"
    return cached(f"librdkafka-{LIBRDKAFKA_VERSION}-rapidjson", build)


def kafka_python(version):
    """Returns a directory with the tests of kafka-python, which its source distribution contains."""

    def build(folder):
        source_only = ["--no-deps", "--no-binary=:all:", "--no-build-isolation"]
        execute(sys.executable, "-m", "pip", "download", *source_only, f"kafka-python=={version}", cwd=folder)
        name = f"kafka_python-{version}"
        execute("tar", "xf", f"{name}.tar.gz", "--strip-components=1", f"{name}/test", cwd=folder)
        # The distribution omits the module that starts brokers. With an external broker, it only has to exist.
        (folder / "test/__init__.py").touch()
        (folder / "test/service.py").write_text(
            "from unittest.mock import Mock\nExternalService = SpawnedService = Mock()\n"
        )
        (folder / "pytest.ini").write_text("[pytest]\n")

    return cached(f"kafka-python-{version}", build)
