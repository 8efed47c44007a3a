"""Steps that restore the backups and the tier of a running deployment on other machines."""

import contextlib
import dataclasses
import datetime
import json
import os
import shutil
import signal

import records
import situations
from deployment import eventually
from harness.protocols import raw_http
from harness.servers.millrace_drives import fingerprint
from load import CONSUMER, PARTITIONS, TOPIC
from timeline import step
from versions import NEW, OLD, TOO_NEW


@dataclasses.dataclass(repr=False)
class Source:
    """A backup or a copy of the tier: the flags that restore it, and the records that it must have."""

    name: str
    flags: list
    acknowledged: dict
    committed: list
    small_streams: list
    # The settings of the restored server.
    settings: dict = dataclasses.field(default_factory=dict)

    def __repr__(self):
        return self.name


@step
def back_up(deployment, version):
    """Takes a backup with the command of `version`, and returns it. It shares objects with the earlier backups."""
    expected = written_so_far(deployment)
    output = version.run("backup", "--json", "--endpoint", deployment.nodes[0].target, "--to", deployment.backups)
    name = json.loads(output)["name"]
    return Source(f"backup {name}", ["--from", deployment.backups, "--backup", name], *expected)


@step
def copy_tier(deployment):
    """Returns a copy of the tier with all records so far. A restore from the original would halt the deployment."""
    expected = written_so_far(deployment)
    now = datetime.datetime.now(datetime.UTC)

    def is_uploaded():
        report = NEW.attempt("restore", "--dry-run", "--json", "--from", deployment.tier_url).stdout
        recovery_point = report and json.loads(report)["complete_before"]
        return recovery_point and datetime.datetime.fromisoformat(recovery_point) >= now

    eventually(is_uploaded, "the tier has the records")
    url = f"file:{copy_atomically(deployment)}"
    return Source("the tier", ["--from", url, "--force"], *expected, {"tier": url})


@step
def restore(deployment, source, version, level=OLD.feature_level):
    """Restores and serves a source with one version. At the old level, the old version must then open the result."""
    server = deployment.machine(version, "restored")
    server.configure(source.settings)
    server.run("restore", *source.flags, *server.restore_flags())
    with server:
        check_contents(deployment, server, source)
        if version is NEW:
            assert server.metric("millrace_feature_level ") == level
        if version is NEW and level == OLD.feature_level:
            situations.checkpoint(deployment, server)
            server.stop()
            server.install(OLD)
            check_contents(deployment, server.start(), source)
    shutil.rmtree(server.disks)


@step
def old_version_refuses_backup(deployment, latest):
    """The old version must not fall back to an earlier backup either, or take a new one."""
    before = fingerprint(deployment.backups)
    for flags in (latest.flags, ["--from", deployment.backups]):
        refuse_restore(deployment, *flags)
    assert fingerprint(deployment.backups) == before
    message = OLD.refusal("backup", "--endpoint", deployment.nodes[0].target, "--to", deployment.backups)
    assert TOO_NEW in message, message


@step
def old_version_refuses_tier(deployment):
    """No command may change an object. In particular, a takeover must fail before it writes an owner."""
    copy = copy_atomically(deployment)

    def objects():
        return {path: state for path, state in fingerprint(copy).items() if path.is_file()}

    before = objects()
    assert TOO_NEW in OLD.refusal("restore", "--dry-run", "--from", f"file:{copy}")
    for flag in ("--force", "--take-over"):
        refuse_restore(deployment, "--from", f"file:{copy}", flag)
        assert objects() == before, f"restore {flag} changed the tier"
    refuse_restore(deployment, "--from", deployment.tier_url, "--take-over")
    deployment.settle()


def refuse_restore(deployment, *flags):
    server = deployment.machine(OLD, "refused")
    message = OLD.refusal("restore", *flags, *server.restore_flags())
    assert TOO_NEW in message, message
    assert not list(server.disks.rglob("*.seg")), f"the old version restored a part: {message}"


def written_so_far(deployment):
    load = deployment.load
    written = load.acknowledged(), list(load.transactions.committed), records.list_small_streams(deployment.nodes[0])
    # Once a later transaction has ended, the partitions have the markers of these.
    load.wait_for_progress()
    return written


def copy_atomically(deployment):
    """Copies the tier while the nodes are suspended, and returns the directory."""
    with contextlib.ExitStack() as suspended:
        for node in deployment.running:
            node.process.send_signal(signal.SIGSTOP)
            suspended.callback(node.process.send_signal, signal.SIGCONT)
            os.waitid(os.P_PID, node.pid, os.WSTOPPED)
        return shutil.copytree(deployment.tier, deployment.folder / raw_http.unique("tier"))


def check_contents(deployment, server, source):
    for name, pairs in source.acknowledged.items():
        assert records.read(server, name)[: len(pairs)] == pairs, f"{source} lacks records of {name}"
    for partition in PARTITIONS:
        values = deployment.kafka([server]).values(TOPIC, partition)
        assert values[: len(source.committed)] == source.committed, f"{source} lacks transactions"
    assert records.basin(server).send("GET", f"/consumers/{CONSUMER}").status == 200
    records.check_skips(server)
    situations.check_compacted_streams(server)
    situations.check_small_streams(server, source.small_streams)
