"""Runs the deterministic simulator (docs/contributors/verification.md).

`SIMULATOR_BIN` names a build with planted bugs.

`.ci/run` runs a fixed set of seeds at low priority, on the CPU time that waiting tests leave unused. The slice
`simulation` adds more fixed seeds, and `sweeps` runs each mode on all cores for a fixed time. `new-seeds` does that
with seeds that have never run.
"""

import os
import time

import pytest

from command import run
from markers import full_except_first
from millrace_process import ROOT

SIMULATOR = os.environ.get("SIMULATOR_BIN") or ROOT / "target/debug/millrace-sim"
ALL_CORES = f"--jobs {os.cpu_count()}"
FIRST_NEW_SEED = int(os.environ.get("SIM_SEED", time.time()))


def simulate(arguments):
    run("nice", "-n", "19", SIMULATOR, *arguments.split())


def split_seeds(mode, first, default_end, end):
    """Returns two runs of a mode: one with the first seeds, and one with the others for the deep slice."""
    return full_except_first([f"{mode} --seeds {first}..{default_end}", f"{mode} --seeds {default_end}..{end}"])


@pytest.mark.parametrize(
    "arguments",
    [
        *split_seeds("--minutes 1 --twice", 1, 2, 3),
        *split_seeds("--minutes 1", 3, 5, 13),
        *split_seeds("--tier --minutes 1", 1, 2, 6),
        *split_seeds("--nodes 3 --minutes 1", 1, 3, 6),
        *split_seeds("--nodes 3 --tier --minutes 1", 1, 2, 4),
        "--operator grow --nodes 5 --multi-shard --tier --seeds 1..2 --minutes 1",
        pytest.param("--nodes 5 --seeds 1..2 --minutes 1 --twice", marks=pytest.mark.full),
        *split_seeds("--operator scale --nodes 12 --multi-shard --minutes 1", 1, 2, 3),
        *split_seeds("--operator recover --minutes 1", 1, 2, 3),
        # Both seeds have a tier and idempotent writers. The first adds consumers, and the second a recovery.
        *full_except_first(["--swarm --seed 6 --minutes 1", "--swarm --seed 9 --minutes 1"]),
        pytest.param("--operator backups --seeds 1..3 --minutes 1", marks=pytest.mark.full),
        pytest.param("--operator scale --nodes 12 --tier --seeds 3..4 --minutes 1 --twice", marks=pytest.mark.full),
        *split_seeds("--operator drives --minutes 1", 1, 2, 4),
        # A drive of one of a group's two voters fails and returns.
        pytest.param("--operator drives --seed 1798709439 --minutes 2", marks=pytest.mark.full),
        pytest.param("--operator drives --nodes 5 --tier --seeds 1..2 --minutes 1 --twice", marks=pytest.mark.full),
        *split_seeds("--classes --minutes 1 --twice", 1, 2, 3),
        *split_seeds("--lasting", 1, 2, 4),
        *split_seeds("--stalled-group", 1, 2, 4),
        *split_seeds("--stalled-group --tier", 1, 2, 4),
        pytest.param("--races --seeds 1..2 --minutes 1", marks=pytest.mark.full),
        *split_seeds("--restore --minutes 1 --twice", 1, 3, 9),
        *split_seeds("--writers --nodes 3 --minutes 1", 1, 2, 4),
        pytest.param("--writers --seeds 1..2 --minutes 1 --twice", marks=pytest.mark.full),
        *split_seeds("--consumers --nodes 3 --minutes 1", 1, 2, 4),
        pytest.param("--consumers --kafka --seeds 1..2 --minutes 1 --twice", marks=pytest.mark.full),
        *split_seeds("--consumers --restore --minutes 1", 1, 2, 5),
        "--kafka --seeds 1..2 --minutes 1 --twice",
        pytest.param("--kafka --nodes 3 --tier --seeds 2..3 --minutes 1", marks=pytest.mark.full),
        *split_seeds("--kafka --restore --minutes 1", 2, 3, 4),
        "--kafka --restore --seed 103 --minutes 1",
        "--list crates/sim/seeds.txt",
    ],
)
def test_a_few_seeds_violate_no_invariant(arguments):
    simulate(arguments)


# Each mode, with the first seed that the tests above do not cover, and the seconds for which it starts new seeds.
SWEEPS = [
    ("--minutes 2", 1, 55),
    ("--nodes 3 --minutes 1", 1, 55),
    ("--multi-shard --minutes 1", 1, 20),
    ("--multi-shard --tier --minutes 1", 1, 20),
    ("--tier --minutes 2", 1, 30),
    ("--nodes 3 --tier --minutes 1", 1, 30),
    ("--operator grow --nodes 5 --minutes 1", 1, 20),
    ("--operator scale --nodes 12 --tier --minutes 2", 1, 30),
    ("--operator scale --nodes 12 --tier --kafka --minutes 2", 1, 30),
    ("--operator recover --minutes 2", 3, 20),
    ("--operator recover --tier --multi-shard --minutes 2", 1, 20),
    ("--swarm --minutes 2", 24, 20),
    ("--operator backups --minutes 1", 3, 20),
    ("--operator backups --tier --minutes 1", 1, 20),
    ("--operator drives --minutes 2", 4, 30),
    ("--operator drives --nodes 5 --tier --minutes 2", 2, 20),
    ("--operator drives --nodes 7 --kafka --minutes 2", 1, 20),
    ("--lasting", 4, 30),
    ("--lasting --nodes 5", 1, 30),
    ("--stalled-group", 4, 20),
    ("--stalled-group --tier", 4, 20),
    ("--races --multi-shard --minutes 1", 1, 20),
    ("--races --tier --minutes 1", 1, 20),
    ("--restore --minutes 1", 9, 20),
    ("--classes --minutes 1", 3, 20),
    ("--writers --nodes 3 --tier --minutes 1", 1, 20),
    ("--writers --operator scale --nodes 12 --minutes 2", 1, 20),
    ("--consumers --nodes 3 --tier --minutes 1", 1, 20),
    ("--consumers --operator scale --nodes 12 --minutes 2", 1, 20),
    ("--consumers --kafka --nodes 3 --minutes 1", 1, 20),
    ("--consumers --restore --minutes 1", 5, 10),
    ("--kafka --minutes 1", 2, 15),
    ("--kafka --nodes 3 --minutes 1", 1, 30),
    ("--kafka --nodes 3 --tier --minutes 1", 3, 30),
    ("--kafka --multi-shard --minutes 1", 1, 15),
    ("--kafka --restore --minutes 1", 4, 15),
]


def sweep(mode, first, seconds):
    simulate(f"{mode} --seeds {first}..{first + 100_000} {ALL_CORES} --within {seconds}")


@pytest.mark.full
@pytest.mark.exclusive
@pytest.mark.timeout(0)
class TestExhaustively:
    @pytest.mark.parametrize(
        "arguments",
        [
            "--seeds 1..7 --minutes 2 --twice",
            "--nodes 5 --seeds 1..11 --minutes 1 --twice",
            f"--operator scale --nodes 12 --multi-shard --seeds 1..9 --minutes 3 {ALL_CORES} --need-coverage",
            f"--consumers --nodes 3 --seeds 4..12 --minutes 1 {ALL_CORES} --need-coverage",
        ],
    )
    def test_fixed_seeds_violate_no_invariant(self, arguments):
        simulate(arguments)

    @pytest.mark.parametrize(("mode", "first", "seconds"), SWEEPS)
    def test_a_sweep_of_fixed_seeds_violates_no_invariant(self, mode, first, seconds):
        sweep(mode, first, seconds)

    @pytest.mark.parametrize(("mode", "seconds"), [("--minutes 5", 30), *(each[::2] for each in SWEEPS)])
    def test_new_seeds_violate_no_invariant(self, mode, seconds):
        sweep(mode, FIRST_NEW_SEED, seconds)

    def test_planted_bugs_are_caught(self):
        """There is not enough time for all planted bugs, so the starting point rotates daily."""
        first, seconds = int(time.time()) // 86_400 * 37, os.environ.get("MUTANTS_SECONDS", 120)
        simulate(f"--mutants-quick docs/contributors/verification.md {ALL_CORES} --within {seconds} --first {first}")
