"""Runs the deterministic simulator (docs/contributors/verification.md).

`.ci/run` runs one seed of each basic mode on the unoptimised simulator. The slice `simulation` runs the other modes and
more fixed seeds. New seeds are the work of the campaign in scripts/testing/campaign.py.
"""

import os
import re

import pytest

from harness.commands.external import run
from harness.servers.millrace_process import ROOT

SIMULATOR = os.environ.get("SIMULATOR_BIN") or ROOT / "target/debug/millrace-sim"


def simulate(arguments):
    return run(SIMULATOR, *arguments.split())


@pytest.mark.parametrize(
    "arguments",
    [
        "--nodes 3 --tier --minutes 1 --seeds 1..2",
        "--classes --minutes 1 --seeds 1..2",
        "--writers --nodes 3 --minutes 1 --seeds 1..2",
        "--consumers --nodes 3 --minutes 1 --seeds 1..2",
        "--kafka --seeds 1..2 --minutes 1 --twice",
    ],
)
def test_one_seed_violates_no_invariant(arguments):
    simulate(arguments)


@pytest.mark.full
@pytest.mark.parametrize(
    "arguments",
    [
        "--minutes 1 --twice --seeds 1..3",
        "--minutes 1 --seeds 3..13",
        "--tier --minutes 1 --seeds 1..6",
        # A read error ends while an upload leaves its records out.
        "--tier --minutes 2 --seed 65",
        "--damage --minutes 1 --seeds 1..6",
        # A truncated segment has more ranges than a shard lists.
        "--damage --minutes 2 --seed 1799487758013",
        # An index table is rebuilt from an extent with a corrupt frame header.
        "--damage --minutes 2 --seed 1799487758141",
        # A corrupt extent header has harmed no read, and later the table is lost.
        "--damage --minutes 2 --seed 1799487758053",
        # Erasure moves a row of which only another replica has the records.
        "--damage --nodes 3 --minutes 1 --seed 1799487758047",
        # A node crashes after the cleaner has moved records that were just trimmed.
        "--damage --nodes 3 --minutes 1 --seed 1799491027000",
        # A truncation cuts a row, whose first frames are intact.
        "--damage --minutes 2 --seed 1799492390155",
        # A restore finds records in two listed chunks, of which one is corrupt.
        "--damage --tier --minutes 2 --seed 1799492390131",
        # A repeated upload writes a `LOST` frame for records of a missing chunk, which the operator then restores.
        "--damage --tier --minutes 2 --seed 1799492390124",
        # An index table is rebuilt from the extent that a truncation has cut.
        "--damage --minutes 2 --seed 1799496146029",
        # The operator restores a chunk after the rebuild of a table has given its records another arrival time.
        "--damage --tier --minutes 2 --seed 1799498215024",
        # A read cannot reach an intact frame before the repair of its chunk.
        "--damage --tier --minutes 2 --seed 1799487758122",
        # Two groups have orphans with the same ID.
        "--damage --tier --minutes 1 --seed 1799463635041",
        "--damage --tier --minutes 1 --seeds 1..11 --twice",
        "--damage --nodes 3 --tier --minutes 1 --seeds 4..8",
        # After a restore, the snapshots for the new replicas need a partly trimmed row of a corrupt chunk.
        "--damage --nodes 3 --tier --minutes 1 --seed 8",
        "--nodes 3 --minutes 1 --seeds 1..6",
        "--nodes 3 --tier --minutes 1 --seeds 2..4",
        "--operator grow --nodes 5 --multi-shard --tier --seeds 1..2 --minutes 1",
        "--nodes 5 --seeds 1..2 --minutes 1 --twice",
        "--operator scale --nodes 12 --multi-shard --minutes 1 --seeds 1..3",
        "--operator recover --minutes 1 --seeds 1..3",
        "--operator recover --kafka --tier --seeds 1..3 --minutes 2",
        "--operator recover --kafka --consumers --seeds 1..2 --minutes 1",
        "--operator copies --minutes 1 --seeds 1..5",
        "--operator copies --nodes 3 --multi-shard --seeds 1..3 --minutes 2",
        # All nodes are lost again before the gaps of a restore are in the tier. A listed chunk has abandoned records.
        "--operator copies --seed 1798751311016 --minutes 3",
        "--operator copies --nodes 3 --seed 1798751311003 --minutes 3",
        # Old copies bring back a stream that a recovery had lost, and a restore then brings back its successor.
        "--swarm --tier --seed 1798871970007 --minutes 3",
        # Both seeds have a tier and idempotent writers. The first adds consumers, and the second a recovery.
        "--swarm --seed 6 --minutes 1",
        "--swarm --seed 9 --minutes 1",
        # A new leader has a trim grace period for records that its predecessor has not uploaded.
        "--swarm --consumers --seed 1798825662004 --minutes 2",
        # Group 0 is recovered on a shard of its own, after the cluster has gained a tier.
        "--swarm --tier --seed 1798825662006 --minutes 3",
        # The target of a seek is a sequence number that a recovery has skipped.
        "--operator recover --kafka --consumers --seed 1798825662004 --minutes 2",
        # A client gets the generation of its lost lease again, while a batch with the old token is in flight.
        "--operator recover --seed 1798827491007 --minutes 2",
        # A recovery keeps a stream of which no append was acknowledged.
        "--operator recover --kafka --consumers --seed 1798837012013 --minutes 2",
        # A stream is trimmed during a snapshot, and a subscriber then reads from that follower.
        "--swarm --consumers --seed 1798837012008 --minutes 2",
        # A record becomes readable just after an upload has left it out, and the log is full.
        "--tier --seed 1799074943023 --minutes 2",
        # A node crashes during an upload that leaves out a corrupt record, which is intact again at its next start.
        "--tier --seed 1799104053014 --minutes 2",
        # After a recovery, a survivor has the chunk of a key's old value, but only a newer base for its later ones.
        "--operator recover --kafka --tier --seed 1799104053006 --minutes 2",
        # A follower with a full log learns only from snapshots that the tier has its corrupt segments.
        "--upgrade --nodes 3 --tier --seed 1799120426007 --minutes 1",
        # An upload meets corrupt records that are trimmed, and the site is lost before a catalog has that trim.
        "--operator copies --nodes 3 --seed 1799138010001 --minutes 3",
        # After `tier abandon`, a node receives a snapshot before it has stored the tier's feature level.
        "--upgrade --operator copies --nodes 3 --seed 1799138010007 --minutes 2",
        # After a recovery, a client's read and a search for expired records read from the tier in the same step.
        "--tier --seed 1799140067036 --minutes 2",
        # A node skips a corrupt extent, which is intact again at its next start.
        "--multi-shard --seed 1799081961005 --minutes 1",
        # The faults end before a finalization has succeeded, and a member is dead.
        "--upgrade --swarm --seed 1799081961003 --minutes 2",
        # The cleaner of a full log waits for a slow merge.
        "--nodes 3 --seed 1798837012011 --minutes 1",
        # A leader with a larger log gets a burst for which neither follower has space.
        "--nodes 3 --tier --seed 1798743105033 --minutes 1",
        # A recovery leaves four nodes for five replicas.
        "--swarm --kafka --tier --seed 1798741488008 --minutes 2",
        "--operator backups --seeds 1..3 --minutes 1",
        "--operator scale --nodes 12 --tier --seeds 3..4 --minutes 1 --twice",
        "--operator drives --minutes 1 --seeds 1..4",
        # A drive of one of a group's two voters fails and returns.
        "--operator drives --seed 1798709439 --minutes 2",
        "--operator drives --nodes 5 --tier --seeds 1..2 --minutes 1 --twice",
        "--classes --minutes 1 --twice --seeds 1..3",
        "--upgrade --nodes 3 --tier --minutes 1 --seeds 4..6",
        "--upgrade --swarm --minutes 1 --seeds 1..3",
        "--upgrade --operator copies --minutes 1 --seeds 2..6 --twice",
        "--upgrade --operator recover --tier --minutes 2 --seeds 1..2",
        "--upgrade --operator backups --minutes 1 --seeds 1..3",
        "--lasting --seeds 1..4",
        # An append waits on an isolated leader until its timeout.
        "--lasting --seed 1798741488005",
        "--stalled-group --seeds 1..4",
        "--stalled-group --tier --seeds 1..4",
        "--slow-nodes --seeds 0..11",
        "--races --seeds 1..2 --minutes 1",
        "--restore --minutes 1 --twice --seeds 1..9",
        # The chunk with a gap is lost, and a listed chunk has an abandoned record with a number in that gap.
        "--restore --seed 1798871970012 --minutes 1",
        "--writers --nodes 3 --minutes 1 --seeds 2..4",
        "--writers --seeds 1..2 --minutes 1 --twice",
        "--keys --seed 1 --minutes 1",
        "--keys --nodes 3 --tier --multi-shard --seed 2 --minutes 1",
        "--keys --operator recover --seed 1 --minutes 1",
        "--keys --upgrade --operator copies --seed 4 --minutes 2",
        "--keys --classes --seed 1 --minutes 1",
        "--consumers --nodes 3 --minutes 1 --seeds 2..4",
        "--consumers --kafka --seeds 1..2 --minutes 1 --twice",
        "--consumers --restore --minutes 1 --seeds 1..5",
        # Aborted ranges are due for release while a catalog is being written, whose chunk list lacks their page.
        "--kafka --restore --minutes 1 --seed 1799074943008",
        # A restored stream gets its turn only in the second poll.
        "--consumers --restore --minutes 1 --seed 1799074943008",
        # A shard starts twice in one term, and a compactor from the first start continues its pass.
        "--kafka --seed 1798730425033 --minutes 1",
        "--kafka --nodes 3 --tier --seeds 2..3 --minutes 1",
        "--kafka --restore --minutes 1 --seeds 2..4",
        "--kafka --restore --seed 103 --minutes 1",
        # A page of aborted ranges was written after a compaction that the catalog lacks.
        "--kafka --restore --seed 1798758750004 --minutes 1",
        "--list crates/sim/seeds.txt",
    ],
)
def test_a_few_seeds_violate_no_invariant(arguments):
    simulate(arguments)


@pytest.mark.parametrize(
    "arguments, rare_case",
    [
        ("--nodes 3 --seed 1", "leases of recreated streams"),
        pytest.param("--restore --seeds 1..3", "streams rewound", marks=pytest.mark.full),
    ],
)
def test_keys_and_epochs_keep_their_promises(arguments, rare_case):
    output = simulate(f"--keys {arguments} --minutes 1")
    for case in ["repeats", "conflicts", "keys stored again after their window", "stale epochs", rare_case]:
        assert re.search(rf"^ +[1-9]\d*  {case}$", output, re.M), case


def test_standard_streams_survive_restores():
    assert re.search(r"^[1-9]\d* appends to Standard streams", simulate("--restore --seed 2 --minutes 1"), re.M)


def test_restores_read_corrupt_deltas():
    assert re.search(
        r"^[1-9]\d* deltas, [1-9]\d* read with bad objects", simulate("--restore --seed 1 --minutes 1"), re.M
    )


def assert_skips_at_both_levels(output, artifacts):
    for artifact in artifacts:
        assert re.search(rf"^ +[1-9]\d* +[1-9]\d*  {artifact}$", output, re.M), artifact


def test_no_new_format_appears_before_finalization():
    """If the seed no longer has a rewind before its finalization, find another."""
    output = simulate("--upgrade --operator copies --seed 4 --minutes 1")
    assert_skips_at_both_levels(output, ["Checkpoint", "Catalog", "BackupPage"])


@pytest.mark.full
def test_a_cluster_is_finalized_between_rewinds():
    output = simulate("--upgrade --operator copies --nodes 3 --seeds 1..4 --minutes 1")
    assert_skips_at_both_levels(output, ["Checkpoint", "SnapshotPage", "Catalog", "BackupPage"])
    assert re.search(r"^[1-9]\d* levels regained after a rewind", output, re.M)


@pytest.mark.full
def test_standard_streams_survive_recoveries():
    output = simulate("--operator recover --tier --seeds 1..3 --minutes 2")
    assert re.search(r"^[1-9]\d* appends to Standard streams", output, re.M)
    assert re.search(r" [1-9]\d* recoveries$", output, re.M)


@pytest.mark.full
def test_a_group_recovers_although_its_order_becomes_void():
    """A node with drives restarts before it has executed the order. If the seed no longer does that, find another."""
    output = simulate("--swarm --consumers --seed 650001004 --minutes 2")
    assert re.search(r"^[1-9]\d* orders for a recovery were repeated", output, re.M)


@pytest.mark.full
def test_group_0_is_lost_and_recovered():
    assert re.search(r"^[1-9]\d* recoveries of group 0", simulate("--operator recover --seeds 1..7 --minutes 2"), re.M)


@pytest.mark.full
def test_a_cluster_survives_several_kinds_of_rewind():
    output = simulate("--operator copies --nodes 3 --seeds 3..7 --minutes 3")
    for count in ["returns on old copies", "restores from the tier", "rewinds confirmed"]:
        assert re.search(rf"\b[1-9]\d* {count}", output), count


@pytest.mark.full
@pytest.mark.exclusive
@pytest.mark.timeout(0)
@pytest.mark.parametrize(
    "arguments",
    [
        "--seeds 1..7 --minutes 2 --twice",
        "--nodes 5 --seeds 1..11 --minutes 1 --twice",
        "--operator scale --nodes 12 --multi-shard --seeds 1..9 --minutes 3 --need-coverage",
        "--consumers --nodes 3 --seeds 4..12 --minutes 1 --need-coverage",
    ],
)
def test_many_seeds_violate_no_invariant(arguments):
    simulate(f"{arguments} --jobs {os.cpu_count()}")


@pytest.mark.full
def test_checking_every_step_does_not_change_the_history():
    def counts(options):
        _speed, *rest = simulate(f"--swarm --seed 6 --minutes 1 {options}").splitlines()
        return rest

    assert counts("") == counts("--check-every-step") != []
