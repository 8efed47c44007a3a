"""The messages and steps of an idle cluster node do not grow with its shards and groups."""

import time

import pytest

from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import wait_until

SHARDS = 8
GROUPS = 32
TICKS_PER_SECOND = 8


def rates(node, *names, seconds=3):
    """Returns the increase of each counter per second. A slow machine only lowers them."""
    started_at = time.monotonic()
    before = [node.metric(name) for name in names]
    time.sleep(seconds)
    increases = [node.metric(name) - earlier for name, earlier in zip(names, before)]
    return [increase / (time.monotonic() - started_at) for increase in increases]


@pytest.mark.full
def test_idle_shards_share_their_heartbeats(tmp_path):
    arguments = ["--shards", str(SHARDS), "--workers", "2", "--log-bytes-max", "2GiB"]
    cluster = Cluster(tmp_path, arguments=arguments)
    cluster.groups_count = GROUPS
    with cluster:

        def is_cheap():
            messages, steps = rates(cluster.nodes[0], "millrace_peer_sent_messages_total", "millrace_shard_steps_total")
            print(f"{messages:.0f} messages and {steps:.0f} steps per second")
            # These are the costs of one message for each shard and peer, and of one step for each group and peer.
            return messages < SHARDS * 2 * TICKS_PER_SECOND and steps < GROUPS * 2 * TICKS_PER_SECOND

        wait_until(is_cheap, "the heartbeats are coalesced", 60)
