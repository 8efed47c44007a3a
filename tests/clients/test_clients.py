"""Runs the test suites that use S2's TypeScript, Go and Rust SDKs, and the suites that S2 publishes inside them."""

import json
import pathlib
import re
import shutil
import subprocess

import pytest

from harness.clients.official_clients import GO_ENVIRONMENT
from harness.commands.external import run
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import ROOT, Millrace

GO_SKIPS = [
    # These expect an empty batch from a read at the tail. docs/reference/s2-compatibility.md lists this difference.
    "TestCreateStreamOnRead_AutoCreate",
    "TestCreateStreamOnRead_DefaultStreamConfigApplied",
    "TestRead_EmptyStream",
    "TestRead_FromTail",
    "TestRead_WithClampTrue",
    # This needs a server that requires access tokens.
    "TestClient_InvalidToken",
]

RUST_TARGET = ROOT / "target/foreign"
RUST_ENVIRONMENT = {"CARGO_TARGET_DIR": str(RUST_TARGET), "CARGO_PROFILE_DEV_DEBUG": "0"}
# The first needs tokens that other tests have issued. The second expects an error from an acknowledgement and
# sometimes gets it from the preceding submit; tests/rust accepts both.
RUST_SKIPS = ["list_access_tokens_with_limit", "append_session_for_non_existent_stream_errors"]


def endpoints(target):
    names = ["S2_TARGET", "S2_ACCOUNT_ENDPOINT", "S2_BASIN_ENDPOINT", "S2_LITE_ENDPOINT"]
    return dict.fromkeys(names, target) | {"S2_ACCESS_TOKEN": "test"}


def expect_passes(output, pattern):
    """Guards against a suite that exits with 0 because it found no tests."""
    assert re.search(pattern, output, re.MULTILINE), "no test ran"


def test_typescript_sdk_and_browser(target):
    output = run("node", "--test", "--test-timeout=120000", cwd=ROOT / "tests/node", environment={"S2_TARGET": target})
    expect_passes(output, r"^ℹ pass [1-9]")


def go_test(module, environment, *arguments):
    folder = ROOT / "tests/go" / module
    command = ["go", "test", "-v", "-count=1", "-timeout=240s", *arguments]
    expect_passes(run(*command, cwd=folder, environment=GO_ENVIRONMENT | environment), "^--- PASS")


@pytest.mark.full
def test_go_sdk(target):
    go_test("rest", {"S2_TARGET": target}, ".")


@pytest.mark.full
def test_published_go_suite(target):
    """Runs the SDK's integration tests. Its other tests do not use the server."""
    package = "github.com/s2-streamstore/s2-sdk-go/s2"
    listing = run("go", "list", "-f", "{{.Dir}}", package, cwd=ROOT / "tests/go/rest", environment=GO_ENVIRONMENT)
    sources = pathlib.Path(listing.splitlines()[-1]).glob("*_integration_test.go")
    names = [name for source in sources for name in re.findall(r"^func (Test\w+)", source.read_text(), re.MULTILINE)]
    selected = "|".join(name for name in names if name not in GO_SKIPS)
    go_test("rest", endpoints(target), "-run", f"^({selected})$", package)


@pytest.mark.full
@pytest.mark.exclusive
@pytest.mark.timeout(1800)
class TestRust:
    """These tests compile the SDKs and their dependencies, which takes several minutes."""

    @pytest.fixture(scope="class")
    @classmethod
    def published_suite(cls):
        """A function that runs the tests inside the `s2-sdk` crate, from a copy of its source."""
        query = ["cargo", "metadata", "--locked", "--format-version=1", "--manifest-path=tests/rust/Cargo.toml"]
        packages = json.loads(subprocess.check_output(query, cwd=ROOT))["packages"]
        source = next(pathlib.Path(each["manifest_path"]).parent for each in packages if each["name"] == "s2-sdk")
        copy = shutil.copytree(source, RUST_TARGET / "s2-sdk", dirs_exist_ok=True)
        with open(copy / "Cargo.toml", "a") as manifest:
            manifest.write("\n[workspace]\n")
        command = ["cargo", "test", "--locked", "--no-default-features", "--features=rustls-ring", "--no-fail-fast"]
        command += [f"--test={name}_ops" for name in ("account", "basin", "metrics", "stream")]
        run(*command, "--no-run", cwd=copy, environment=RUST_ENVIRONMENT)

        def run_suite(target, *skips):
            arguments = [f"--skip={name}" for name in (*RUST_SKIPS, *skips)]
            output = run(*command, "--", *arguments, cwd=copy, environment=RUST_ENVIRONMENT | endpoints(target))
            expect_passes(output, r"test result: ok\. [1-9]")

        return run_suite

    def test_rust_sdk(self, target):
        command = ["cargo", "test", "--locked", "--manifest-path=tests/rust/Cargo.toml"]
        expect_passes(run(*command, environment=RUST_ENVIRONMENT | {"S2_TARGET": target}), r"test result: ok\. [1-9]")

    def test_published_suite(self, published_suite, target):
        published_suite(target)

    @pytest.mark.millrace_only
    def test_published_suite_with_the_standard_class(self, published_suite, tmp_path, driver):
        server = Millrace(tmp_path / "data", driver, ["--storage-class-fallback"])
        with server:
            published_suite(server.target)
            server.terminate()
        server.arguments += ["--tier", f"file:{tmp_path}/tier", "--storage-class", "standard"]
        with server:
            # A stream cannot leave a storage class that has its own shard.
            published_suite(server.target, "reconfigure_stream_storage_class_express")

    @pytest.mark.millrace_only
    def test_published_suite_through_a_node_without_replicas(self, published_suite, tmp_path, driver):
        with Cluster(tmp_path, driver, ["--segment-bytes", "16MiB", "--storage-class-fallback"]) as cluster:
            published_suite(cluster.add_node_without_replicas().target)
