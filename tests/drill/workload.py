"""The data of the drill: the template from which each fault starts, and the writes around the fault."""

import datetime
import random
import time

import stored
from deployment import BASIN, Deployment
from ledger import IDLE_PREFIX, Ledger, append_filler, trim_filler

USERS = [f"user-{number:03}" for number in range(160)]
# With these empty streams, the catalog of each group is large enough to get deltas.
IDLE = [f"{IDLE_PREFIX}{number:03}" for number in range(900)]
ARCHIVES = [f"archive-{number:02}" for number in range(20)]
CLASSES = ["standard", "express"]
# Twice the size of the log.
FILLER_APPENDS_MAX = 400
MERGED_CHUNKS = 8


def build_template(deployment: Deployment, rng: random.Random) -> Ledger:
    """Saves a killed cluster with records only in the tier, in the tier and in both segments, and only on the disks."""
    ledger = Ledger()
    deployment.set_flush("1s")
    deployment.start()
    basin = {"config": {"create_stream_on_append": True}}
    deployment.wait(lambda: deployment.basin().send("PUT", f"/basins/{BASIN}", basin).status < 300, "a basin")
    for name in CLASSES:
        ledger.create(deployment, name, name)
    ledger.create_idle(deployment, IDLE)
    ledger.append(deployment, [*ARCHIVES, *USERS[:20], *CLASSES], rng)
    evicted = set(deployment.segments())
    while evicted & set(deployment.segments()):
        append_filler(deployment)

    for _ in range(2):
        ledger.append(deployment, [*USERS, *CLASSES], rng)
    closed = {stored.written_segments(node.data)[-1] for node in deployment.nodes}
    while any(stored.written_segments(node.data)[-1] in closed for node in deployment.nodes):
        append_filler(deployment)
    trim_filler(deployment)
    ledger.append(deployment, [*USERS[::2], *CLASSES], rng)
    for name in [*USERS[10:40], *ARCHIVES[:3], *CLASSES]:
        ledger.trim_first_record(deployment, name)
    for name in USERS[-8:]:
        ledger.delete(deployment, name)
    wait_for_uploads(deployment)

    deployment.kill()
    deployment.set_flush("1h")
    deployment.start()
    ledger.create(deployment, "only-in-a-note", "standard")
    ledger.append(deployment, ["only-in-a-note", *(f"local-{number:02}" for number in range(20))], rng)
    for _ in range(3):
        write_some(deployment, ledger, rng)
    deployment.wait(deployment.is_healthy, "the template is healthy")
    deployment.save()
    return ledger


def write_some(deployment: Deployment, ledger: Ledger, rng: random.Random) -> None:
    ledger.append(deployment, [*rng.sample(USERS[:-8], 20), *CLASSES], rng)


def change_streams(deployment: Deployment, ledger: Ledger, rng: random.Random) -> None:
    """Creates a few streams, which gives each group a new catalog or delta."""
    ledger.append(deployment, [f"new-{rng.getrandbits(32):08x}" for _ in range(8)], rng)


def write_deltas(deployment: Deployment, ledger: Ledger, rng: random.Random) -> None:
    """Deletes streams after the full catalogs of the new leaders, so that only deltas have the deletions."""
    change_streams(deployment, ledger, rng)
    wait_for_uploads(deployment)
    for name in IDLE[:16]:
        ledger.delete(deployment, name)
    wait_for_uploads(deployment)


def write_small_chunks(deployment: Deployment, ledger: Ledger, rng: random.Random) -> None:
    """Appends in each of several flush intervals, until a leader has enough small chunks for a merge."""
    for _ in range(MERGED_CHUNKS):
        write_some(deployment, ledger, rng)
        time.sleep(1.2)


def reuse_log(deployment: Deployment, ledger: Ledger, rng: random.Random) -> None:
    """Appends until every node has evicted its present segments, or has evidently decided to keep some."""
    present = set(deployment.segments())
    for count in range(FILLER_APPENDS_MAX):
        if count % 8 == 0:
            write_some(deployment, ledger, rng)
        append_filler(deployment)
        if not any(path.exists() for path in present):
            break
    trim_filler(deployment)


def wait_for_uploads(deployment: Deployment) -> None:
    """Waits until a restore would have all changes so far."""
    # The last change was acknowledged before this time.
    now = datetime.datetime.now(datetime.UTC)

    def has_them() -> bool:
        point = deployment.rehearse_restore()[1].get("complete_before")
        return point is not None and datetime.datetime.fromisoformat(point) >= now

    deployment.wait(has_them, "the recovery point advances")
