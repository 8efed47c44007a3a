"""Tests that subscriptions continue when a node of their cluster fails, joins or leaves."""

import concurrent.futures
import contextlib
import itertools

import pytest

from harness.protocols.raw_subscription import Subscription, commit, create_consumer, lag
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_process import wait_until

STREAMS = [f"s{number}" for number in range(20)]


def append_to_all(basin, seq_num):
    for name in STREAMS:
        # The condition makes the retries idempotent.
        stream = basin.stream(name)
        wait_until(lambda stream=stream: stream.append(str(seq_num), match_seq_num=seq_num).status in (200, 412))


def follow(session, next_seq_nums, end):
    """Reads until every stream has reached `end`. Returns the number of records that were delivered again."""
    repeated = 0
    while min(next_seq_nums.values()) < end:
        event = session.next()
        assert event["event"] == "batch", event
        for record in event["records"]:
            assert record["body"] == str(record["seq_num"]) and record["seq_num"] <= next_seq_nums[event["stream"]]
            is_new = record["seq_num"] == next_seq_nums[event["stream"]]
            next_seq_nums[event["stream"]] += is_new
            repeated += not is_new
    return repeated


def commit_all(basin, session):
    """Commits every cursor, because the last one of a stream can be from a repeated delivery."""
    cursors = [event["cursor"] for event in session.events]
    assert commit(basin, cursors).status == 200


def test_sessions_survive_the_death_of_a_leader_and_a_consumer_moves_to_another_node(tmp_path, driver):
    with Cluster(tmp_path, driver) as cluster:
        mine, victim, other = cluster.nodes
        basin = RetryingBasin.create(mine.target, config={"create_stream_on_append": True})
        create_consumer(basin)
        named_at, unnamed_at = dict.fromkeys(STREAMS, 0), dict.fromkeys(STREAMS, 0)
        with Subscription(basin, consumer="c") as named, Subscription(basin, prefix="") as unnamed:
            append_to_all(basin, 0)
            follow(named, named_at, 1)
            cluster.move_leader(f"{basin.name}/s0", victim)
            victim.kill_running()
            append_to_all(basin, 1)
            assert follow(named, named_at, 2) > 0, "a new leader starts at the committed positions"
            assert follow(unnamed, unnamed_at, 2) == 0
            elsewhere = RetryingBasin(other.target, basin.name)
            commit_all(elsewhere, named)
            with Subscription(elsewhere, consumer="c", member_id=named.member_id) as successor:
                assert named.end() == "session_expired"
                append_to_all(basin, 2)
                follow(successor, named_at, 3)
        assert {record["seq_num"] for event in successor.events for record in event["records"]} == {2}
        commit_all(basin, successor)
        assert lag(basin)["records_behind"] == 0


@pytest.mark.full
def test_an_unnamed_subscription_has_each_record_once_while_the_other_nodes_are_exchanged(tmp_path, driver):
    with Cluster(tmp_path, driver) as cluster:
        mine, *others = cluster.nodes
        basin = RetryingBasin.create(mine.target, config={"create_stream_on_append": True})
        next_seq_nums = dict.fromkeys(STREAMS, 0)

        def exchange_nodes():
            cluster.grow(len(others))
            cluster.remove(*others)
            cluster.wait_until_settled()

        with Subscription(basin, prefix="") as session, concurrent.futures.ThreadPoolExecutor(1) as pool:
            exchange = pool.submit(exchange_nodes)
            for seq_num in itertools.count():
                is_last = exchange.done()
                append_to_all(basin, seq_num)
                assert follow(session, next_seq_nums, seq_num + 1) == 0
                if is_last:
                    break
            exchange.result()


@pytest.mark.full
def test_only_a_consumer_can_resume_after_the_quorum_was_lost(tmp_path, driver):
    with Cluster(tmp_path, driver) as cluster:
        mine, *others = cluster.nodes
        basin = RetryingBasin.create(mine.target, config={"create_stream_on_append": True})
        create_consumer(basin)
        with Subscription(basin, consumer="c") as named, Subscription(basin, prefix="") as unnamed:
            for node in others:
                node.kill_running()
            assert named.end() == "unavailable"
            assert unnamed.end() == "subscription_lost"
            for node in others:
                node.spawn()
            cluster.wait()
            append_to_all(basin, 0)
            with Subscription(basin, consumer="c", member_id=named.member_id) as successor:
                follow(successor, dict.fromkeys(STREAMS, 0), 1)


@pytest.mark.full
def test_a_session_on_a_node_that_is_cut_off_ends_and_resumes_on_another(tmp_path, driver):
    cluster = Cluster(tmp_path, driver)
    other, _, isolated = cluster.nodes
    partition = cluster.fault(isolated, "peers:cut")
    with cluster:
        basin = RetryingBasin.create(other.target, config={"create_stream_on_append": True})
        create_consumer(basin)
        cluster.wait()
        next_seq_nums = dict.fromkeys(STREAMS, 0)
        with Subscription(RetryingBasin(isolated.target, basin.name), consumer="c") as session:
            append_to_all(basin, 0)
            follow(session, next_seq_nums, 1)
            partition.touch()
            assert session.end() == "unavailable"
            append_to_all(basin, 1)
            with Subscription(basin, consumer="c", member_id=session.member_id) as successor:
                follow(successor, next_seq_nums, 2)


@pytest.mark.full
def test_every_member_continues_while_other_groups_have_no_quorum(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, nodes=5)
    cluster.groups_count = 12
    with cluster, contextlib.ExitStack() as stack:
        groups = cluster.wait_until_settled().data_groups()
        victims = max(itertools.combinations(cluster.nodes, 2), key=lambda pair: len(groups[pair[0]] & groups[pair[1]]))
        mine = next(node for node in cluster.nodes if node not in victims)
        basin = RetryingBasin.create(mine.target, config={"create_stream_on_append": True})
        for number in range(60):
            assert basin.stream(f"s{number}").append(*["x"] * 20).status == 200
        sessions = []
        for number in range(12):
            create_consumer(basin, f"c{number}", start="earliest")
            sessions.append(stack.enter_context(Subscription(basin, consumer=f"c{number}")))
        for node in victims:
            node.kill_running()
        # A session sends only four records without a report.
        with concurrent.futures.ThreadPoolExecutor(len(sessions)) as pool:
            list(pool.map(lambda session: session.take(40), sessions))
