"""One fault and its aftermath: time passes, an operator steps in if nothing else helps, and everything is read."""

import contextlib
import copy
import dataclasses
import enum
import json
import random
import re
import shutil
import time
import traceback
from collections.abc import Callable

import damage
import workload
from damage import Kind, Place
from deployment import BASIN, DATA_GROUPS, Deployment, Stalled
from harness.servers.millrace_process import Millrace
from ledger import Ledger, Reading

NAMED_RANGE = re.compile(r"no intact copy exists of corrupt records? (\d+)(?:-(\d+))? of stream `([^`]+)`")


class Moment(enum.StrEnum):
    RUNNING = "running"
    NODE_KILLED = "node killed"
    NODE_STOPPED = "node stopped"
    ALL_KILLED = "all killed"


class Remedy(enum.StrEnum):
    """The procedures of docs/guides/restore.md and docs/guides/replace-a-node.md."""

    REPLACE_DISK = "replace the disk"
    REBUILD_CLASS = "tier rebuild"
    RESTORE_OBJECT = "restore the object"
    MARK_LOST = "mark-lost"


@dataclasses.dataclass
class Outcome:
    number: int
    kind: Kind
    fault: str = "no fault yet"
    steps: list[str] = dataclasses.field(default_factory=list)
    # The live records that were unreadable in the end, by whether they had a copy outside the damaged file or object.
    lost_with_copy: int = 0
    lost_without_copy: int = 0
    # Those of the latter that the status has named.
    named: int = 0
    # What the operator has done, and why.
    remedies: dict[Remedy, str] = dataclasses.field(default_factory=dict)
    # The other broken promises.
    defects: list[str] = dataclasses.field(default_factory=list)
    seconds: float = 0

    @property
    def has_failed(self) -> bool:
        return bool(self.lost_with_copy or self.defects)


class Trial:
    def __init__(self, deployment: Deployment, template: Ledger, seed: int, number: int, kind: Kind) -> None:
        self.deployment, self.ledger, self.kind = deployment, copy.deepcopy(template), kind
        # Retries draw from the generator of the data, so the plan and the fault have their own.
        self.plan, self.site, self.data = (random.Random(f"{seed} {number} {use}") for use in ("plan", "site", "data"))
        self.node = self.plan.choice(deployment.nodes)
        self.outcome = Outcome(number, kind)
        self.fault: damage.Fault | None = None
        self.lost: dict[int, tuple[str, int]] = {}
        self.named: set[tuple[str, int]] = set()

    def run(self) -> Outcome:
        started = time.monotonic()
        try:
            moment, steps = self._make_plan()
            self.deployment.reset()
            self._inject(moment)
            for step in steps:
                self.outcome.steps.append(step.__name__)
                self._take(step)
        except Stalled as stall:
            self.outcome.defects.append(f"the drill could not continue: {stall}")
        except Exception:
            # The other faults of a long run must still be reported.
            self.outcome.defects.append(f"the drill has failed: {traceback.format_exc(limit=-2)}")
        finally:
            self.deployment.kill()
        self._count_losses()
        for node in self.deployment.nodes:
            self.outcome.defects += re.findall(r"panicked at .*\n.*", node.log())[:1]
        self.outcome.seconds = time.monotonic() - started
        return self.outcome

    def _make_plan(self) -> tuple[Moment, list[Callable[[], None]]]:
        is_local, chance = self.kind.place is Place.NODE, self.plan.random
        moments = [Moment.RUNNING, Moment.ALL_KILLED]
        if self.kind.name == "class-cache":
            moments = [Moment.RUNNING]
        elif is_local:
            moments += [Moment.RUNNING, Moment.NODE_KILLED, Moment.NODE_STOPPED]
        moment = self.plan.choice(moments)
        chances = {
            self.restart: 1 if moment is Moment.RUNNING else 0.3,
            self.reuse_log: 1 if self.kind.is_chunk else 0.5,
            self.scrub: 0.5 if is_local else 0.1,
            self.read: 0.3,
            self.merge_chunks: 0.2 if self.kind.is_chunk else 0,
        }
        steps = [step for step, probability in chances.items() if chance() < probability]
        self.plan.shuffle(steps)
        # Recent records then stay only on the disks until their segment is full.
        delays_uploads = is_local and self.reuse_log in steps and chance() < 0.5
        self.deployment.set_flush("1h" if delays_uploads else "1s")
        self.outcome.steps += ["slow_flush"] * delays_uploads
        checks = [self.read_as_leader, *[self.back_up] * (chance() < 0.3), self.settle, self.read_elsewhere]
        rehearsals = [self.rehearse_restore] * (not is_local or chance() < 0.2)
        return moment, [self.start, *steps, self.write, *checks, *rehearsals]

    def _inject(self, moment: Moment) -> None:
        deployment = self.deployment
        # The template is a killed cluster, but has no delta.
        if moment is not Moment.ALL_KILLED or self.kind.name == "delta":
            self._prepare()
        if moment is Moment.NODE_STOPPED:
            self.node.terminate()
        if moment is not Moment.RUNNING:
            deployment.kill(*([] if moment is Moment.ALL_KILLED else [self.node]))
        # A rehearsal only reads, so the servers learn nothing from it.
        compares_restores = moment is Moment.ALL_KILLED and self.kind.place is Place.BUCKET
        before = deployment.rehearse_restore()[1] if compares_restores else None

        live = self.ledger.live_records()
        self.fault = deployment.wait(
            lambda: damage.inject(self.kind, deployment, self.node, live, self.site), f"a {self.kind.name} exists"
        )
        self.outcome.fault = f"{moment}, {self.fault.description}"
        if before:
            self._compare_restore_with(before)

    def _prepare(self) -> None:
        """Starts the cluster, and lets it write the files and objects that the fault needs."""
        deployment = self.deployment
        deployment.start()
        if self.kind.name == "class-cache":
            deployment.lead(self.node, [0])
        elif self.kind.name == "note":
            self.ledger.create(deployment, "in-a-new-note", "standard")
        elif self.kind.name == "delta":
            workload.write_deltas(deployment, self.ledger, self.data)
        elif self.kind.place is Place.NODE and self.plan.random() < 0.5:
            deployment.lead(self.node, DATA_GROUPS)
        self.write()

    def _compare_restore_with(self, before: dict) -> None:
        """A restore may fail or admit an earlier recovery point, but it must not promise what it lacks."""
        has_succeeded, after = self.deployment.rehearse_restore()
        promised, possible = after.get("complete_before") or "", before["complete_before"]
        has_other_streams = after.get("streams_count") != before["streams_count"]
        # A note is newer than the recovery point.
        is_promise_broken = promised == possible and has_other_streams and self.kind.name != "note"
        if has_succeeded and (promised > possible or is_promise_broken):
            counts = (
                f"{after['streams_count']} streams as of {promised}, not {before['streams_count']} as of {possible}"
            )
            self.outcome.defects.append(f"a rehearsal succeeds with {counts}")

    def _take(self, step: Callable[[], None]) -> None:
        """Takes a step. If it stalls, the operator follows the manual, and the step is taken again."""
        try:
            step()
        except Stalled as stall:
            self._call_operator(str(stall))
            step()

    def _call_operator(self, reason: str) -> None:
        deployment, path = self.deployment, self.fault.path
        if self.kind.place is Place.NODE:
            remedy = Remedy.REPLACE_DISK
        else:
            remedy = Remedy.REBUILD_CLASS if "journal" in self.kind.name else Remedy.RESTORE_OBJECT
        if remedy in self.outcome.remedies:
            raise Stalled(f"after `{remedy}`, {reason}")
        self.outcome.remedies[remedy] = reason
        match remedy:
            case Remedy.REPLACE_DISK:
                deployment.kill(self.node)
                shutil.rmtree(self.node.data)
            case Remedy.REBUILD_CLASS:
                deployment.kill()
                name = "express" if "express" in path.parts else "standard"
                buckets = ["--express", deployment.express_urls] * (name == "express")
                result = deployment.run(
                    "tier", "rebuild", deployment.tier_url, "--class", name, *buckets, "--accept-data-loss"
                )
                if result.returncode != 0:
                    raise Stalled(f"`tier rebuild` fails: {result.stderr}")
            case Remedy.RESTORE_OBJECT:
                # The old version of a chunk is a further copy, so what only it brings back counts as lost.
                if self.kind.is_chunk:
                    self.read_as_leader()
                deployment.kill()
                path.parent.mkdir(exist_ok=True)
                path.write_bytes(self.fault.original)
        deployment.start()

    # The steps. Their names appear in the report.

    def start(self) -> None:
        self.deployment.start()

    def restart(self) -> None:
        """Also empties the caches, which would hide the fault."""
        self.deployment.kill(*[self.node] * (self.kind.place is Place.NODE))
        self.deployment.start()

    def write(self) -> None:
        workload.write_some(self.deployment, self.ledger, self.data)

    def reuse_log(self) -> None:
        workload.reuse_log(self.deployment, self.ledger, self.data)

    def merge_chunks(self) -> None:
        workload.write_small_chunks(self.deployment, self.ledger, self.data)

    def scrub(self) -> None:
        def verified_at() -> str | None:
            result = self.deployment.manage("scrub", "--status", self.node.peer)
            return json.loads(result.stdout)[0]["verified_at"] if result.returncode == 0 else None

        before = verified_at()
        self.deployment.wait(lambda: self.deployment.manage("scrub", self.node.peer).returncode == 0, "a scrub starts")
        self.deployment.wait(lambda: verified_at() not in (before, None), "the scrub ends")

    def read(self) -> None:
        """Reads everything once, as clients might. Only the later reads are judged for missing records."""
        self.deployment.wait(self._read, "the streams are read")

    def read_as_leader(self) -> None:
        self._check_records(self.node, [0, *DATA_GROUPS] if self.kind.place is Place.NODE else DATA_GROUPS)

    def read_elsewhere(self) -> None:
        self._check_records(self.deployment.nodes[self.node.number % 3], DATA_GROUPS)

    def back_up(self) -> None:
        """A backup must succeed if, and only if, it has all records."""
        deployment = self.deployment
        result = None

        def is_right() -> bool:
            nonlocal result
            result = deployment.run("backup", "--to", deployment.folder / "backups", "--endpoint", self.node.target)
            return "have no intact copy" in result.stderr if self._needs_marking() else result.returncode == 0

        try:
            deployment.wait(is_right, "a backup")
        except Stalled:
            if result is None:
                raise
            self.outcome.defects.append(f"a backup exits with status {result.returncode}: {result.stderr}")

    def settle(self) -> None:
        """Waits until the status is clean. The operator gives up the records that it names as lost."""
        if self._needs_marking():
            self._mark_lost()
        self.deployment.wait(self.deployment.is_healthy, "the status is clean")

    def rehearse_restore(self) -> None:
        """Unless records are lost, the tier must become fit for a restore while the streams change as usual."""

        def succeeds() -> bool:
            nonlocal report
            workload.change_streams(self.deployment, self.ledger, self.data)
            has_succeeded, report = self.deployment.rehearse_restore()
            return has_succeeded

        report = {}
        try:
            self.deployment.wait(lambda: self.lost or succeeds(), "a rehearsal succeeds")
        except Stalled as stall:
            raise Stalled(f"{stall} {report.get('error')} {report.get('lost_objects')}") from None

    def _read(self, names: set[str] | None = None) -> Reading:
        reading = self.ledger.read(self.deployment, names)
        self.outcome.defects += [each for each in reading.wrong[:3] if each not in self.outcome.defects]
        return reading

    def _check_records(self, leader: Millrace, groups: list[int]) -> None:
        """Reads everything from `leader`, and repeats that for the records that should be readable."""
        self.deployment.lead(leader, groups)
        reading = self.deployment.wait(self._read, "the streams are read")

        def has_all_with_a_copy() -> bool:
            nonlocal reading
            if reading.is_final and reading.missing.keys() <= {*self.fault.sole_copies, *self.lost}:
                return True
            reading = self._read({name for name, _ in reading.missing.values()})
            return False

        try:
            self.deployment.wait(has_all_with_a_copy, "all records are readable")
        except Stalled as stall:
            reason = f"{len(reading.missing)} records are unreadable: {reading.last_error}. {stall}"
            # No procedure brings the records of a chunk back without a further copy.
            if not self.kind.is_chunk and not self.outcome.remedies:
                raise Stalled(reason) from None
            self.outcome.defects.append(reason)
        self.lost |= reading.missing
        self.deployment.wait(lambda: self.ledger.lists_idle_streams(self.deployment), "the listing is right")

    def _needs_marking(self) -> bool:
        """A rebuild of a storage class has already given its records up."""
        return bool(self.lost) and Remedy.REBUILD_CLASS not in self.outcome.remedies

    def _mark_lost(self) -> None:
        """The status names a few ranges at a time, and only those that a read has met."""

        def mark_named_ranges() -> bool:
            ranges = set(NAMED_RANGE.findall("\n".join(self.deployment.conditions())))
            for first, last, name in ranges:
                self.outcome.remedies.setdefault(Remedy.MARK_LOST, "the status names records without an intact copy")
                result = self.deployment.manage("mark-lost", "--yes", f"{BASIN}/{name}", f"{first}-{last or first}")
                if result.returncode == 0:
                    self.named |= {(name, seq_num) for seq_num in range(int(first), int(last or first) + 1)}
            if not ranges:
                self._read({name for name, _ in unnamed()})
            return len(self.named) > named_count

        def unnamed() -> set[tuple[str, int]]:
            return set(self.lost.values()) - self.named

        with contextlib.suppress(Stalled):
            while unnamed():
                named_count = len(self.named)
                self.deployment.wait(mark_named_ranges, "the status names the lost records")
        if unnamed():
            self.outcome.defects.append(f"{len(unnamed())} lost records were not named, or could not be given up")

    def _count_losses(self) -> None:
        without_copy = self.lost.keys() & self.fault.sole_copies if self.fault else set()
        self.outcome.lost_without_copy = len(without_copy)
        self.outcome.lost_with_copy = len(self.lost) - len(without_copy)
        self.outcome.named = sum(self.lost[number] in self.named for number in without_copy)
