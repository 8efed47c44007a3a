"""The Python client's keys, epochs and leases, beyond the rules that all clients share."""

import asyncio
import itertools
import math
import subprocess
import sys
import time
import types

import millrace
import millrace.blocking
import pytest
from grpc import StatusCode

from harness.clients.client_workload import stored_bodies
from harness.faults.client_proxies import Relay, ScriptedHttpProxy, proxy_error

pytestmark = [pytest.mark.ci, pytest.mark.millrace_only, pytest.mark.standalone]

NEVER = 3600
LONG = 600

FORKING_PROGRAM = """
import os, sys, warnings
import millrace.blocking

warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
stream = millrace.blocking.Client(sys.argv[1]).basin(sys.argv[2]).stream(sys.argv[3])
with stream.acquire_lease("parent", 600) as lease:
    if os.fork() == 0:
        sys.exit(lease.is_held)
    assert os.wait()[1] == 0
    assert lease.is_held and stream.describe_lease().generation == lease.generation
assert stream.describe_lease() is None
"""
EXITING_PROGRAM = """
import asyncio, sys
import millrace

async def main():
    stream = millrace.Client(sys.argv[1]).basin(sys.argv[2]).stream(sys.argv[3])
    await stream.producer(epoch=1).send("queued")
    await asyncio.sleep(0.001)

asyncio.run(main())
"""


def connect(endpoint, **settings):
    return millrace.Client(endpoint, silence_time=NEVER, **settings)


def handle_of(client, stream):
    return client.basin(stream.basin.name).stream(stream.name)


def fake_clock(monkeypatch, *modules):
    """Returns an object whose `offset` moves the monotonic clock of these modules of the client."""
    clock = types.SimpleNamespace(offset=0, monotonic=lambda: time.monotonic() + clock.offset)
    for module in modules:
        monkeypatch.setattr(f"millrace.{module}.time", clock)
    return clock


async def test_invalid_keys_epochs_and_times_are_refused(stream):
    async with connect(stream.target) as client:
        handle = handle_of(client, stream)
        calls = [
            *(handle.append("x", idempotency_key=key) for key in (1, b"k", "\ud800")),
            *(handle.append("x", epoch=epoch) for epoch in (-1, 1.5, "1", True)),
            handle.clear_epoch(None),
            *(handle.acquire_lease("holder", duration) for duration in (0.5, 10_000, math.nan)),
            *(handle.acquire_lease("holder", LONG, wait) for wait in (-1, math.nan)),
            handle.acquire_lease("", LONG),
        ]
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert {(error.code, error.outcome) for error in errors} == {("invalid", "no_effect")}
        assert await handle.tail() == 0


async def test_concurrent_appends_keep_their_own_keys_and_epochs(basin):
    async with connect(basin.target) as client:
        handles = [handle_of(client, basin.create_stream()) for _ in range(2)]

        def append_all():
            calls = itertools.product(enumerate(handles, 1), "ab")
            return asyncio.gather(*(each.append(key, idempotency_key=key, epoch=epoch) for (epoch, each), key in calls))

        assert await append_all() == [millrace.Ack(0, 1), millrace.Ack(1, 2)] * 2
        assert await append_all() == [millrace.Ack(0, 1, is_repeat=True), millrace.Ack(1, 2, is_repeat=True)] * 2
        for epoch, handle in enumerate(handles, 1):
            with pytest.raises(millrace.ConditionFailed) as rejected:
                await handle.append("without an epoch")
            assert (rejected.value.code, rejected.value.epoch) == ("epoch_mismatch", epoch)


async def test_proxy_that_hides_the_health_check_is_named(stream):
    with ScriptedHttpProxy(stream.target, Ping=[proxy_error(StatusCode.UNIMPLEMENTED)]) as proxy:
        async with connect(proxy.target) as client:
            with pytest.raises(millrace.Error, match="GET /health") as failure:
                await handle_of(client, stream).append("order", idempotency_key="k")
            assert failure.value.outcome == "no_effect"
            assert await handle_of(client, stream).append("order", idempotency_key="k") == millrace.Ack(0, 1)


async def test_block_releases_its_lease_and_a_standby_gets_a_higher_generation(stream):
    async with connect(stream.target) as client:
        handle = handle_of(client, stream)
        async with await handle.acquire_lease("first", LONG) as first:
            standby = asyncio.create_task(handle.acquire_lease("standby", LONG, math.inf))
            info = await handle.describe_lease()
            assert (info.holder, info.generation, info.duration) == ("first", first.generation, LONG)
            await handle.append("record", fencing_token=first.token)
            assert first.is_held
        assert not first.is_held and (await first.lost()).code == "closed"
        second = await standby
        assert second.generation > first.generation
        with pytest.raises(millrace.Error, match="^lease_lost"):
            await first.release()
    assert not second.is_held and (await second.lost()).code == "closed"


async def test_cancelled_block_releases_its_lease(stream):
    async with connect(stream.target) as client:
        handle = handle_of(client, stream)
        held = asyncio.Event()

        async def hold():
            async with await handle.acquire_lease("holder", LONG) as lease:
                held.set()
                await lease.lost()

        holder = asyncio.create_task(hold())
        await held.wait()
        holder.cancel()
        await asyncio.wait([holder])
        assert holder.cancelled() and await handle.describe_lease() is None


@pytest.mark.parametrize(("delay", "held_until"), [(LONG / 6, LONG), (LONG / 2, LONG / 2 + LONG)])
async def test_lease_counts_from_the_sending_of_its_last_request(stream, monkeypatch, delay, held_until):
    """After the longer delay of its response, the acquisition renews the lease."""
    clock = fake_clock(monkeypatch, "_lease_calls", "lease")

    def late_response(_, forward):
        clock.offset = delay
        return forward()

    with ScriptedHttpProxy(stream.target, AcquireLease=[late_response]) as proxy:
        async with connect(proxy.target) as client:
            lease = await handle_of(client, stream).acquire_lease("holder", LONG)
            clock.offset = held_until - LONG / 6
            assert lease.is_held
            clock.offset = held_until
            assert not lease.is_held


async def test_lease_is_lost_when_no_renewal_gets_a_response(stream, caplog):
    with Relay(stream.target) as relay:
        async with connect(relay.target) as client:
            async with await handle_of(client, stream).acquire_lease("holder", 3) as lease:
                with relay.stalled():
                    assert (await lease.lost()).code == "lease_lost"
            assert not lease.is_held and f"lease of stream {stream.name!r} is lost" in caplog.text


def test_blocking_client_learns_that_its_lease_is_lost(stream):
    with (
        millrace.blocking.Client(stream.target) as client,
        handle_of(client, stream).acquire_lease("holder", 3) as lease,
    ):
        stream.fence("another")
        assert lease.lost().code == "lease_lost" and not lease.is_held


def test_forked_child_neither_holds_nor_releases_the_lease(stream):
    subprocess.run([sys.executable, "-c", FORKING_PROGRAM, stream.target, stream.basin.name, stream.name], check=True)


def test_end_of_the_loop_waits_for_a_producer_that_checks_the_feature_level(stream):
    def slowly(_, forward):
        time.sleep(0.2)
        return forward()

    with ScriptedHttpProxy(stream.target, Ping=[slowly]) as proxy:
        subprocess.run(
            [sys.executable, "-c", EXITING_PROGRAM, proxy.target, stream.basin.name, stream.name], check=True
        )
    assert stored_bodies(stream) == ["queued"]
