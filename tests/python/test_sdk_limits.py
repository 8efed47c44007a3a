"""Tests S2's Python SDK against a rate-limited server. The SDK honours the retry delay, and every append succeeds."""

import asyncio
import time
from datetime import timedelta

import pytest
from s2_sdk import S2, AppendInput, Endpoints, Record, Retry, SeqNum

from harness.servers import millrace_process

pytestmark = [pytest.mark.millrace_only, pytest.mark.every_driver]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    limits = ["--workers", "2", "--stream-limits", "appends-per-second=20, burst=1ms"]
    with millrace_process.Millrace(tmp_path_factory.mktemp("sdk-limits") / "data", arguments=limits) as server:
        yield server


@pytest.fixture
def client(request, server):
    # The SDK's own backoff is far too short, so the tests pass only if it uses the server's retry delay.
    short = timedelta(milliseconds=1)
    retry = Retry(max_attempts=50, min_base_delay=short, max_base_delay=short)
    client = S2("ignored", endpoints=Endpoints(account=server.target, basin=server.target), retry=retry)
    request.node.clients_open = [client]
    return client


async def new_stream(client, name):
    await client.create_basin(name)
    basin = client.basin(name)
    await basin.create_stream("s")
    return basin.stream("s")


async def bodies(stream):
    batch = await stream.read(start=SeqNum(0))
    return [record.body for record in batch.records]


async def test_unary_appends_are_retried_after_the_servers_delay(client):
    stream = await new_stream(client, "sdk-limits-single")
    started_at = time.monotonic()
    for number in range(10):
        await stream.append(AppendInput(records=[Record(body=b"%d" % number)]))
    assert time.monotonic() - started_at >= 9 / 20
    assert await bodies(stream) == [b"%d" % number for number in range(10)]


async def test_concurrent_appends_all_succeed(client):
    stream = await new_stream(client, "sdk-limits-many")
    started_at = time.monotonic()
    appends = [stream.append(AppendInput(records=[Record(body=b"%d" % number)])) for number in range(10)]
    await asyncio.gather(*appends)
    assert time.monotonic() - started_at >= 9 / 20
    assert sorted(await bodies(stream)) == [b"%d" % number for number in range(10)]


async def test_session_is_throttled_without_losing_records(client):
    stream = await new_stream(client, "sdk-limits-session")
    started_at = time.monotonic()
    async with stream.append_session() as session:
        tickets = [await session.submit(AppendInput(records=[Record(body=b"%d" % number)])) for number in range(20)]
        acks = [await ticket for ticket in tickets]
    assert [ack.start.seq_num for ack in acks] == list(range(20))
    assert time.monotonic() - started_at >= 19 / 20
    assert await bodies(stream) == [b"%d" % number for number in range(20)]
