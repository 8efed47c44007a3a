"""The entries of a multiplexed append that depend on another node."""

import contextlib
import itertools
import threading

from harness.protocols.append_many import Call
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.services.fake_s3 import Bucket

FORWARDED_ENTRIES_MAX = 3072


def test_many_calls_to_a_stalled_group_leave_room_at_its_leader(tmp_path, driver):
    uploads_allowed = threading.Event()
    uploads_allowed.set()
    with Bucket().endpoint() as endpoint, contextlib.ExitStack() as stack:
        endpoint.intercept = lambda request: request.operation == "PUT" and not uploads_allowed.wait(120)
        cluster = Cluster(tmp_path, driver, ["--tier", Bucket.URL, "--workers", "1"])
        cluster.groups_count = 3
        for node in cluster.nodes:
            node.environment |= endpoint.environment
        leader, follower, _ = stack.enter_context(cluster).nodes
        stack.callback(uploads_allowed.set)
        cluster.move_all_leaders_to(leader)
        basin = RetryingBasin.create(follower.target)
        slow, fast = basin.create_stream({"storage_class": "standard"}), basin.create_stream()
        stream_id = int(slow.send("POST", "/locate").json()["stream_id"])
        append = {"basin": basin.name, "stream": slow.name, "stream_id": stream_id, "records": [{}]}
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
