"""Builds the workspace for the tests, and runs the unit tests.

Cargo resolves features for the packages that a command selects, and compiles a crate again for each set of features.
Every command here selects the server, whose manifest enables all features that any test needs. So a crate is compiled
once for each profile, whether the command is for one crate or for all.
"""

import collections
import functools
import json
import os
import pathlib
import re

from .runner import ROOT, Failure, output_of, run

SERVER = ["--package=millrace-server", "--features=millrace-server/faults,engine/mutations"]
WORKSPACE = [
    "--workspace",
    "--exclude=millrace-microbenchmarks",
    "--features=millrace-server/faults,millrace-sim/mutations",
]
FUZZ_WORKSPACE = ["--manifest-path=tests/fuzz/Cargo.toml", "--target-dir=target/fuzz-seeds"]
# Each of these has a workspace of its own.
SEPARATE_PACKAGES = ["proto/generator", "tests/rust", "tests/fuzz"]
# All use one target directory, so a dependency with the same version and features is checked only once.
CLIPPY = [
    ["cargo", "clippy", "--locked", *selection, "--all-targets", "--", "-Dwarnings"]
    for selection in [
        ["--workspace", "--all-features"],
        *([f"--manifest-path={package}/Cargo.toml", "--target-dir=target"] for package in SEPARATE_PACKAGES),
    ]
]
# `--examples` enables the features of the dev-dependencies, so Cargo reuses the dependencies that clippy has checked.
DOC_SELECTION = ["--workspace", "--all-features", "--lib", "--bins", "--examples"]
DOC = ["cargo", "doc", "--locked", "--no-deps", *DOC_SELECTION]
# The reasons that `#[ignore]` may give. `.ci/run` runs the first kind, and the slice `simulation` the second. The third
# kind is a measurement or a tool that has no assertion.
IGNORE_REASONS = ["slow", "very slow", "manual"]
COSTLIEST_CRATES_SHOWN = 10


@functools.cache
def metadata():
    return json.loads(output_of("cargo", "metadata", "--format-version=1", "--no-deps", "--offline"))


def target_directory():
    return pathlib.Path(metadata()["target_directory"])


def crates():
    """Returns the packages that have unit tests, by their names without `millrace-`."""
    packages = [each for each in metadata()["packages"] if any(target["test"] for target in each["targets"])]
    return {package["name"].removeprefix("millrace-"): package for package in packages}


def build_all(profile, *targets):
    """Builds every program that the system tests run. Returns the environment variables with their paths."""
    build(*WORKSPACE, f"--profile={profile}", "--bin=millrace", "--bin=millrace-sim", "--examples", *targets)
    return binaries(profile)


def build_server(profile):
    # The server has no examples. The flag only makes Cargo enable the features of its dev-dependencies.
    build(*SERVER, f"--profile={profile}", "--bin=millrace", "--examples")
    return binaries(profile)


def build_release():
    build("--release")
    return {"MILLRACE_BIN": str(target_directory() / "release/millrace")}


def build_simulator():
    """Builds the simulator for long runs, and returns its path. `SIMULATOR_BIN` names one to use instead."""
    if "SIMULATOR_BIN" not in os.environ:
        build("--profile=simulation", "--package=millrace-sim", "--features=mutations")
    return binaries("simulation")["SIMULATOR_BIN"]


def binaries(profile):
    folder = target_directory() / ("debug" if profile == "dev" else profile)
    defaults = {
        "MILLRACE_BIN": folder / "millrace",
        "MILLRACE_FAULTS_BIN": folder / "millrace",
        "SIMULATOR_BIN": folder / "millrace-sim",
        "CLIENT_EXAMPLES_DIR": folder / "examples",
    }
    return {name: os.environ.get(name, str(path)) for name, path in defaults.items()}


def build(*arguments):
    if not os.environ.get("CI"):
        run("cargo", "build", "--locked", *arguments)
        return
    run("cargo", "build", "--locked", "--timings", *arguments)
    print_costliest_crates()


def print_costliest_crates():
    """Prints the crates that took longest in the last build. Stable Cargo reports these times only in an HTML page."""
    page = (target_directory() / "cargo-timings/cargo-timing.html").read_text()
    if not (units := re.search(r"const UNIT_DATA = (\[.*?\]);", page, re.S)):
        print("warning: cannot find the times of the crates in Cargo's report")
        return
    seconds = collections.Counter()
    for unit in json.loads(units[1]):
        seconds[unit["name"]] += unit["duration"]
    if seconds.total() >= 1:
        print(f"The most expensive crates, of {seconds.total():.0f} s for all:")
        for name, duration in seconds.most_common(COSTLIEST_CRATES_SHOWN):
            print(f"{duration:>6.0f} s  {name}")


def test(*arguments, filters=()):
    run("cargo", "test", "--locked", "--quiet", "--no-fail-fast", *arguments, "--", *filters)


def test_crate(name, *filters):
    """Builds and runs the tests of one crate. The filters go to the test program."""
    run("cargo", "test", "--locked", *select_tests(name), "--", *filters)


def test_ignored(reason, profile):
    """Runs the unit tests whose `#[ignore]` gives this reason. Builds only their crates."""
    tests = ignored_tests()[reason]
    packages = sorted({crate for crate, _ in tests})
    test(*select_tests(*packages), f"--profile={profile}", filters=["--ignored", *(name for _, name in tests)])


def ignored_tests():
    """Returns the crate and the name of each ignored unit test, by reason. Fails if no tier would run one."""
    tests = {reason: [] for reason in IGNORE_REASONS}
    for crate, package in crates().items():
        folder = pathlib.Path(package["manifest_path"]).parent
        for path in [*folder.glob("src/**/*.rs"), *folder.glob("tests/**/*.rs")]:
            for reason, name in re.findall(r'#\[ignore(?: = "([^":]*))?.*?fn (\w+)', path.read_text(), re.S):
                if reason not in tests:
                    raise Failure(f"{path.relative_to(ROOT)}: no tier runs {name}; give a reason in {IGNORE_REASONS}")
                tests[reason].append((crate, name))
    return tests


def select_tests(*names):
    """Returns the arguments that select the test programs of these crates, with the features of the whole workspace."""
    kinds = {kind for name in names for target in crates()[name]["targets"] for kind in target["kind"]}
    return [
        *SERVER,
        *(f"--package=millrace-{name}" for name in names),
        *(["--features=millrace-sim/mutations"] if "sim" in names else []),
        *(["--lib"] if "lib" in kinds else []),
        *(["--bin=millrace"] if "server" in names else []),
        *(["--test=*"] if "test" in kinds else []),
    ]


def clippy():
    for command in CLIPPY:
        run(*command)


def clippy_without_test_features():
    """Checks the server and the client as users build them."""
    run("cargo", "clippy", "--locked", "--package=millrace-server", "--", "-Dwarnings")
    run("cargo", "clippy", "--locked", "--package=millrace-client", "--", "-Dwarnings")


def check_features():
    """Checks that selecting only the server gives every package the features that it has in the whole workspace."""

    def resolve(selection):
        tree = output_of(
            "cargo", "tree", "--locked", "--edges=normal,build,dev", "--prefix=none", "--format={p}|{f}", *selection
        )
        return {tuple(line.removesuffix(" (*)").split("|")) for line in tree.splitlines() if "|" in line}

    if packages := sorted(resolve(SERVER) - resolve(WORKSPACE)):
        raise Failure(
            "these packages have more features in the workspace than the server enables, so they would be compiled "
            "twice. Add the dependency that enables them to the dev-dependencies in server/Cargo.toml.\n"
            + "\n".join(f"  {package}: the server enables {features or 'none'}" for package, features in packages)
        )
