"""The rewrites that remove deleted records from the tier, over four weeks of a shifted clock.

A running server distrusts a large step of its wall clock. So each day is a restart with a later date, followed by steps
of the monotonic clock that make the periodic work due.
"""

import contextlib
import re

from harness.faults.shifted_clock import Clock
from measurements.common import new_folder, quantity
from measurements.tier_costs.deployment import new_deployment, text

DAY_SECONDS = 86_400
# The default of `erasure-deadline`.
DAYS_COUNT = 28
STREAMS_COUNT = 500
# Two rounds fill a segment, so every chunk has records of every stream.
ROUNDS_COUNT = 12
FLUSH_SECONDS = 5
# A step covers the delay before the first check of a chunk, and the longest pause between two catalogs.
STEP_SECONDS = 3700
STEPS_MIN, STEPS_MAX = 3, 20


def daily_deletions(settings):
    """Yields table rows. The stream that is deleted on day N is `users/N`, and its records have 200 bytes."""
    days_count = min(max(2, settings.scaled(DAYS_COUNT)), STREAMS_COUNT // 10)
    names = [f"users/{number}" for number in range(STREAMS_COUNT)]
    small_bodies = {names[day]: f"deleted-on-day-{day}".encode().ljust(200, b".") for day in range(days_count)}
    with new_shifted_deployment(settings) as (deployment, clock):
        for _ in range(ROUNDS_COUNT):
            deployment.append_concurrently(names, lambda name: small_bodies.get(name) or text(16 << 10))
        # A longer pause never comes, because the server checks the owner of the tier every ten seconds.
        deployment.wait_until_quiet(FLUSH_SECONDS + 2)
        stored_bytes = deployment.stored_bytes()
        assert oldest_deleted_day(deployment, days_count) == 0, "the records must be visible in the chunks"
        deployment.transfers.clear()
        ages_days = []
        for day in range(1, days_count + 1):
            response = deployment.basin.stream(names[day - 1]).send("DELETE")
            assert response.status == 202, response
            run_day(deployment, clock, day)
            ages_days.append(day - oldest_deleted_day(deployment, day))
        share = sum(deployment.sizes("PUT")) / stored_bytes / days_count
    yield f"Rewritten share of the tier per day, with daily deletions for {days_count} days", quantity(100 * share, "%")
    yield "Most whole days for which a chunk has kept a deleted record", str(max(ages_days))


@contextlib.contextmanager
def new_shifted_deployment(settings):
    """Yields a deployment and its clock. Its chunks are not compressed, so that records can be found in them."""
    with new_folder(settings.dir) as folder:
        clock = Clock(folder)
        options = {"flush_seconds": FLUSH_SECONDS, "environment": clock.environment}
        with new_deployment(settings, "--tier-compression", "none", **options) as deployment:
            deployment.bucket.now = clock.now
            yield deployment, clock


def run_day(deployment, clock, day):
    """Restarts the server on that day, and lets time pass until it no longer changes the bucket."""
    deployment.server.terminate()
    clock.shift(wall_seconds=day * DAY_SECONDS, monotonic_seconds=0)
    deployment.server.start()
    deployment.wait_until_quiet(1)
    for step in range(1, STEPS_MAX + 1):
        earlier_count = len(deployment.transfers)
        clock.shift(wall_seconds=day * DAY_SECONDS, monotonic_seconds=step * STEP_SECONDS)
        # The request wakes the shard, which then finds that its timers have expired.
        deployment.is_on_disk(f"users/{STREAMS_COUNT - 1}")
        deployment.wait_until_quiet()
        operations = {each.operation for each in deployment.transfers[earlier_count:]}
        if step >= STEPS_MIN and not operations & {"PUT", "DELETE"}:
            return


def oldest_deleted_day(deployment, today):
    """Returns the first day whose stream still has a record in a chunk, or at most `today`."""
    days = (int(day) for data in deployment.chunks().values() for day in re.findall(rb"deleted-on-day-(\d+)\.", data))
    return min([*days, today])
