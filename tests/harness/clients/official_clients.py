"""Builds and runs the `scenario` example of each of Millrace's clients, which connects that client to two pipes."""

import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
import tomllib

from harness.commands.external import run
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import ROOT, wait_until

# No other toolchain is downloaded, and a dependency that is not pinned is an error.
GO_ENVIRONMENT = {"GOTOOLCHAIN": "local", "GOCACHE": str(ROOT / "target/go-build"), "GOFLAGS": "-mod=readonly"}
LANGUAGES = os.environ.get("CLIENT_LANGUAGES", "rust,go,python,typescript").split(",")
# Only these clients route to leaders. See "Differences" in docs/contributors/client-rules.md.
GRPC_LANGUAGES = [language for language in LANGUAGES if language in ("rust", "go")]
HTTP_LANGUAGES = [language for language in LANGUAGES if language not in GRPC_LANGUAGES]
PYTHON_SCENARIO = [sys.executable, ROOT / "clients/python/examples/scenario.py"]
TYPESCRIPT = ROOT / "clients/typescript"
# pip and npm use only what scripts/install-test-tools has downloaded.
OFFLINE = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(ROOT / "target/wheels"), "npm_config_offline": "true"}
# In a cluster with one data group, this stream has the same leader as every other.
ANY_STREAM = "any-basin/any-stream"
# With these flags, a client does not take a busy machine for a silent node, so a test can count its attempts.
PATIENT = ["--silence-ms", "30000"]
# It nearly fills a batch.
LARGE_BODY = "x" * 1_000_000


def one_group_cluster(folder, driver, *arguments):
    """Returns three nodes that are not started. All streams have the same leader, so one fault affects them all."""
    cluster = Cluster(folder, driver, ["--segment-bytes", "16MiB", *arguments])
    cluster.groups_count = 1
    return cluster


def rust_example(name):
    """Returns the path of an example of the Rust client. `scripts/test` builds them."""
    return os.path.join(os.environ.get("CLIENT_EXAMPLES_DIR", ROOT / "target/debug/examples"), name)


def package_version(language):
    """Returns the version in a client's manifest. A Go module has none, and is tagged with that of the workspace."""
    if language == "python":
        return tomllib.loads((ROOT / "clients/python/pyproject.toml").read_text())["project"]["version"]
    if language == "typescript":
        return json.loads((TYPESCRIPT / "package.json").read_text())["version"]
    return tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]


def go_module(folder=ROOT / "clients/go"):
    """Returns the module path of a Go client. It differs between versions."""
    return re.search(r"^module (\S+)", (folder / "go.mod").read_text(), re.M)[1]


def adopt_go_client(folder):
    """Gives a copy of another version's Go client the module path of this one, so that the same programs import it."""
    old = go_module(folder)
    for path in [folder / "go.mod", *folder.rglob("*.go")]:
        # Generated code has the path only in its descriptors, after a length that must stay right.
        if not path.name.endswith(".pb.go"):
            path.write_text(path.read_text().replace(old, go_module()))


def install_typescript_client(folder):
    """Lets the programs in `folder` import the client. It is much faster than building and installing the tarball."""
    package = folder / "node_modules/@millrace/client"
    run("node", TYPESCRIPT / "build.mjs", package / "dist/millrace.js")
    shutil.copy(TYPESCRIPT / "package.json", package)


def build_scenario(language, folder):
    """Returns the command of a `Scenario`, as a list."""
    if language == "rust":
        return [rust_example("scenario")]
    if language == "python":
        return PYTHON_SCENARIO
    if language == "typescript":
        install_typescript_client(folder)
        return ["node", shutil.copy(TYPESCRIPT / "examples/scenario.mjs", folder)]
    run("go", "build", "-o", folder, "./examples/scenario", cwd=ROOT / "clients/go", environment=GO_ENVIRONMENT)
    return [folder / "scenario"]


class Scenario:
    """One client process. `lines` has its output so far, split into words, and `log` the lines of its log."""

    def __init__(self, program, mode, endpoint, *arguments):
        command = [*program, mode, "--endpoints", endpoint, *arguments]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        self.process = subprocess.Popen(command, text=True, **pipes)
        self.lines = []
        self.log = []
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        self._log_reader = threading.Thread(target=self._read_log, daemon=True)
        self._log_reader.start()

    def _read(self):
        for line in self.process.stdout:
            self.lines.append(line.split())

    def _read_log(self):
        for line in self.process.stderr:
            self.log.append(line)
            sys.stderr.write(line)

    def send(self, *bodies):
        self.process.stdin.writelines(f"{body}\n" for body in bodies)
        self.process.stdin.flush()

    def wait_for(self, condition, what):
        """Waits until `condition` holds for the output. Fails if the client exits first."""

        def holds():
            is_running = self._reader.is_alive()
            result = condition(self.lines)
            assert result or is_running, self.lines[-1:]
            return result

        wait_until(holds, what, 90)

    def wait_for_lines(self, count):
        self.wait_for(lambda lines: len(lines) >= count, f"{count} lines of output")

    def finish(self):
        """Closes the input, and returns the exit status."""
        self.process.stdin.close()
        status = self.process.wait(90)
        self._reader.join()
        self._log_reader.join()
        return status

    def error(self):
        """Waits until the client fails, and returns the outcome and the code of its error."""
        assert self.process.wait(90) == 1
        self._reader.join()
        assert self.lines[-1][0] == "error", self.lines[-1]
        return tuple(self.lines[-1][1:3])

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()


def python_member(basin):
    """Starts a member of the consumer `c`, for a test of the server. `finish` makes it leave."""
    flags = ["--basin", basin.name, "--consumer", "c"]
    # On a busy machine, a reconnection would repeat records.
    return Scenario(PYTHON_SCENARIO, "subscribe", basin.target, *flags, *PATIENT)


def deliveries(members):
    """Returns the stream and sequence number of each record that the members have printed, including repetitions."""
    return [(line[1], int(line[2])) for member in members for line in member.lines if line[0] == "record"]


class Feeder(threading.Thread):
    """Sends the numbers from 0 to a scenario, and stays at most `window` ahead of the acknowledgements."""

    def __init__(self, scenario, window):
        super().__init__(daemon=True)
        self.scenario, self.window, self.count, self.is_stopping = scenario, window, 0, False
        self.start()

    def run(self):
        while not self.is_stopping and self.scenario.process.poll() is None:
            end = min(self.count + 5, len(self.scenario.lines) + self.window)
            self.scenario.send(*range(self.count, end))
            self.count = end
            time.sleep(0.003)

    def stop(self):
        """Returns the number of records that were sent."""
        self.is_stopping = True
        self.join()
        return self.count
