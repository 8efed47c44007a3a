"""The entries of a multiplexed append that depend on another node."""

import contextlib
import itertools
import threading

import pytest

from harness.protocols.append_many import Call, Post
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_process import wait_until
from harness.services.fake_s3 import Bucket

FORWARDED_ENTRIES_MAX = 3072


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def uploads_allowed():
    event = threading.Event()
    event.set()
    return event


@pytest.fixture
def follower(stack, uploads_allowed, tmp_path, driver):
    """A node that leads no group, in a cluster whose Standard streams stall unless uploads are allowed."""
    endpoint = stack.enter_context(Bucket().endpoint())
    endpoint.intercept = lambda request: request.operation == "PUT" and not uploads_allowed.wait(120)
    cluster = Cluster(tmp_path, driver, ["--tier", Bucket.URL, "--workers", "1"])
    cluster.groups_count = 3
    for node in cluster.nodes:
        node.environment |= endpoint.environment
    leader, follower, _ = stack.enter_context(cluster).nodes
    stack.callback(uploads_allowed.set)
    cluster.move_all_leaders_to(leader)
    return follower


def stream_id_of(stream):
    return int(stream.send("POST", "/locate").json()["stream_id"])


def http_entry(stream):
    append = {"stream_id": str(stream_id_of(stream)), "records": [{}]}
    return {"basin": stream.basin.name, "stream": stream.name, "append": append}


def test_many_calls_to_a_stalled_group_leave_room_at_its_leader(stack, uploads_allowed, follower):
    basin = RetryingBasin.create(follower.target)
    slow, fast = basin.create_stream({"storage_class": "standard"}), basin.create_stream()
    append = {"basin": basin.name, "stream": slow.name, "stream_id": stream_id_of(slow), "records": [{}]}
    uploads_allowed.clear()

    calls = [stack.enter_context(Call(follower.target)) for _ in range(4)]
    admitted_count = 0
    for call in calls:
        call.send(*({"id": id, "append": append} for id in range(1000)))
        call.append(fast, 1000)
        while (result := next(call.results)).id != 1000:
            admitted_count -= 1
        admitted_count += 1000
        assert result.error.detail.code != "rate_limited"
    assert 0 < admitted_count <= FORWARDED_ENTRIES_MAX // 2


def test_http_entries_of_many_stalled_streams_leave_room_for_other_groups(stack, uploads_allowed, follower):
    """The names of the Standard streams belong to all groups, but their IDs to the stalled one."""
    basin = RetryingBasin.create(follower.target)
    slow = [http_entry(basin.create_stream({"storage_class": "standard"})) for _ in range(30)]
    fast = http_entry(basin.create_stream())
    entries = [*slow * 33, fast]
    uploads_allowed.clear()

    for _ in range(5):
        post = stack.enter_context(Post(follower.target, entries))
        result = next(each for each in post.results if each["id"] == len(entries) - 1)
        assert result.get("status") != 429, result


@pytest.mark.full
def test_a_group_without_a_quorum_delays_only_its_own_entries(stack, tmp_path, driver):
    cluster = Cluster(tmp_path, driver, nodes=4)
    cluster.groups_count = 8
    stack.push(cluster)
    groups = cluster.start_with_fixed_placement().data_groups()
    # Only one of the two lost nodes votes in the metadata group, which therefore keeps its quorum.
    first = next(node for node in cluster.nodes if 0 not in cluster.member(node)["replicas"])
    second, survivor, _ = (node for node in cluster.nodes if node is not first)
    basin = RetryingBasin.create(survivor.target)
    streams = {}
    while len(streams) < 2:
        stream = basin.create_stream()
        keeps_quorum = stream_id_of(stream) >> 32 not in groups[first] & groups[second]
        streams[keeps_quorum] = stream
    stalled, healthy = http_entry(streams[False]), http_entry(streams[True])
    first.kill()
    second.kill()
    assert streams[True].append("after any election").status == 200

    def is_healthy_entry_first():
        """On a slow machine, the stalled entry can time out first."""
        results = stack.enter_context(Post(survivor.target, [stalled, healthy])).results
        outcomes = [(result["id"], "ack" in result) for result in results]
        assert (0, False) in outcomes
        return outcomes[0] == (1, True)

    assert any(is_healthy_entry_first() for _ in range(3))


def test_locate_takes_one_quorum_round(tmp_path, driver):
    cluster = Cluster(tmp_path, driver)
    cluster.groups_count = 1
    with cluster:
        leader, follower, _ = cluster.nodes
        cluster.move_all_leaders_to(leader)
        stream = RetryingBasin.create(follower.target).create_stream()
        rounds_count = lambda: leader.metric('millrace_replication_seconds_count{stage="read_index"')
        before = rounds_count()
        for _ in range(100):
            stream_id_of(stream)
        wait_until(lambda: rounds_count() >= before + 100, "the metrics count the rounds")
        # The count includes any rounds of background work.
        assert rounds_count() < before + 150


def test_the_entries_of_a_message_share_one_search_for_missing_basins(tmp_path, driver):
    cluster = Cluster(tmp_path, driver)
    cluster.groups_count = 3
    with cluster, Call(cluster.nodes[0].target) as call:
        cluster.move_all_leaders_to(cluster.nodes[1])
        sent_count = lambda: cluster.nodes[0].metric("millrace_peer_sent_messages_total")

        def peer_messages_for_one_message():
            before = sent_count()
            call.send(*({"id": id, "locate": {"basin": f"missing-{id}", "stream": "s"}} for id in range(1000)))
            assert {each.error.detail.code for each in itertools.islice(call.results, 1000)} == {"basin_not_found"}
            return sent_count() - before

        # The count includes the heartbeats of that time.
        assert any(peer_messages_for_one_message() < 1000 for _ in range(3))
