"""Failover behind a TCP load balancer that checks /readyz, tested with S2's SDKs and the linearizability checker."""

import asyncio
import os
import subprocess
import time
from datetime import timedelta

import pytest
from s2_sdk import S2, AppendInput, Endpoints, Record, Retry, SeqNum

from harness.protocols import raw_http
from harness.servers import millrace_process
from harness.servers.millrace_cluster import Cluster
from test_cluster import ARGUMENTS, cluster, wait_until_healthy  # noqa: F401

RECORDS_COUNT = 300


def bodies(stream):
    return [record["body"] for record in stream.read(seq_num=0).json()["records"]]


def verify_acked(stream, acked):
    """Checks that each record is at its acknowledged position. Appends in flight at the crash may be duplicated."""
    stored = bodies(stream)
    assert [stored[seq_num] for seq_num in acked] == [str(number) for number in range(RECORDS_COUNT)]
    assert acked == sorted(acked) and len(stored) <= RECORDS_COUNT + 2


async def test_python_sdk_continues_when_its_node_is_killed(cluster):
    with cluster.balancer() as target:
        basin = raw_http.Account(target).create_basin()
        plain = basin.create_stream()
        retry = Retry(max_attempts=10, min_base_delay=timedelta(milliseconds=100))
        async with S2("any", endpoints=Endpoints(account=target, basin=target), retry=retry) as client:
            stream, acked = client.basin(basin.name).stream(plain.name), []

            async def follow():
                seen = []
                async for batch in stream.read_session(start=SeqNum(0), clamp_to_tail=True):
                    seen += [record.body.decode() for record in batch.records]
                    if seen[-1:] == [str(RECORDS_COUNT - 1)]:
                        return seen

            reader = asyncio.create_task(follow())
            async with stream.append_session() as session:
                for number in range(RECORDS_COUNT):
                    ticket = await session.submit(AppendInput(records=[Record(body=b"%d" % number)]))
                    if number == RECORDS_COUNT // 3:
                        await asyncio.to_thread(serving_node(cluster).kill_running)
                    acked.append((await ticket).start.seq_num)
            assert await reader == bodies(plain)
        verify_acked(plain, acked)


@pytest.mark.full
def test_typescript_sdk_continues_when_its_node_is_killed(cluster):
    with cluster.balancer() as target:
        basin = raw_http.Account(target).create_basin()
        stream, acked = basin.create_stream(), []
        command = [
            "node",
            millrace_process.ROOT / "tests" / "node" / "count.mjs",
            basin.name,
            stream.name,
            str(RECORDS_COUNT),
        ]
        with subprocess.Popen(
            ["timeout", "60", *command], env=os.environ | {"S2_TARGET": target}, stdout=subprocess.PIPE
        ) as client:
            for line in client.stdout:
                acked.append(int(line))
                if len(acked) == RECORDS_COUNT // 10:
                    serving_node(cluster).kill_running()
        assert client.returncode == 0
        verify_acked(stream, acked)


def serving_node(cluster):
    return next(node for node in cluster.nodes if node.metric("millrace_sessions") > 0)


@pytest.mark.full
def test_history_is_linearizable_under_node_faults(tmp_path):
    cluster = Cluster(tmp_path, os.environ.get("MILLRACE_DRIVER", "auto"), ARGUMENTS)
    first, second, _ = cluster.nodes
    partition, slow = cluster.fault(first, "peers:cut"), cluster.fault(second, "sync:slow=8")
    with cluster, cluster.balancer() as target:
        command = [millrace_process.binary(), "verify", "--endpoint", target, "--duration", "25s", "--seed", "1"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as verify:
            time.sleep(3)
            for fault in (partition, slow):
                fault.touch()
                time.sleep(2)
                fault.unlink()
            cluster.pause(second, 3)
            for stop_node in (millrace_process.Millrace.kill_running, millrace_process.Millrace.terminate):
                for node in cluster.nodes:
                    stop_node(node)
                    time.sleep(0.5)
                    node.spawn()
                    wait_until_healthy(cluster)
            output = verify.communicate(timeout=150)[0]
        print(output)
        assert verify.returncode == 0 and "verdict: consistent" in output
