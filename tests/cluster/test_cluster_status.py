"""Tests the cluster status and the metric history of the admin API on a cluster."""

import contextlib
import json
import signal
import time

import pytest

from harness.commands.client_command import Cli
from harness.protocols import raw_http, raw_peer
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import wait_until

ROOT = "the-root-token-of-these-tests"
ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "128MiB"]


def get(node, path, token="ignored"):
    response = raw_http.request(node.target, "GET", "/v1/admin/" + path, {"authorization": f"Bearer {token}"})
    assert response.status == 200, response
    return response.json()


def wait_for_report(node, condition, what, token="ignored"):
    return wait_until(lambda: condition(report := get(node, "cluster", token)) and report, what, 60, 0.2)


def check_that_the_peer_port_needs_a_key(node):
    status = raw_peer.exchange(node.peer, raw_peer.request("get-status"))["Ok"]
    assert status["is_restricted"] and status["cluster"] and status["proof"]
    withheld = ("events", "drives", "disk", "shared_settings", "tier", "streams_count", "controller", "not_ready")
    assert not any(status[field] for field in withheld), status
    (condition,) = status["conditions"]
    assert "only to the members" in condition

    cli = Cli(node.target)
    assert "pass that member's --data" in cli.error("cluster", "status", node.peer, "--wait", "1h", status=2)
    assert cli.json("cluster", "status", node.peer, "--data", node.data, "--wait", "1m")["events"]


def test_status_follows_a_cluster_until_it_has_lost_its_quorum(tmp_path, driver):
    with Cluster(tmp_path, driver, [*ARGUMENTS, "--root-token", ROOT]) as cluster:
        survivor, second, third = cluster.nodes
        report = wait_for_report(survivor, lambda it: it["health"] == "healthy", "a healthy cluster", ROOT)
        ids = [node["id"] for node in report["nodes"]]
        assert [node["address"] for node in report["nodes"]] == [node.peer for node in cluster.nodes]
        assert all(node["disk"]["capacity_bytes"] > 0 for node in report["nodes"])
        assert {event["node"] for event in report["events"]} == set(ids)
        check_that_the_peer_port_needs_a_key(survivor)

        undrained = json.loads(cluster.command("drain", "--undo", "--json", *cluster.through(survivor), ids[1]).stdout)
        assert (undrained["cluster"], [node["id"] for node in undrained["nodes"]]) == (report["cluster"], ids)

        third.kill()
        is_noticed = lambda it: (
            f"lost its connection to node {third.peer}" in [event["message"] for event in it["events"]]
        )
        is_degraded = lambda it: it["summary"].startswith("DEGRADED: serving with 2 of 3 nodes") and is_noticed(it)
        report = wait_for_report(survivor, is_degraded, "the loss of a node", ROOT)
        assert ids[2] in [condition["node"] for condition in report["conditions"]]

        second.kill()
        # By now the node has long been unable to confirm that the token is still valid.
        is_down = lambda it: it["leaders_count"] == 0 and it["nodes"][0]["not_ready"]
        report = wait_for_report(survivor, is_down, "the loss of the quorum", ROOT)
        assert report["health"] == "unavailable" and get(survivor, "identity", ROOT)["token"]["id"] == "root"
        for arguments in (["--endpoint", survivor.target, "--token", ROOT], [survivor.peer]):
            result = cluster.command("status", *arguments)
            # The rest of the summary can change from one survey to the next.
            assert result.returncode == 1 and result.stdout.startswith("UNAVAILABLE: "), result


def test_a_growing_server_is_healthy_only_with_its_other_nodes(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, [*ARGUMENTS, "--raft-groups", "4"])
    first, *others = cluster.nodes
    with contextlib.ExitStack() as stack:
        stack.push(cluster)
        cluster.start_standalone(first).terminate()
        cluster.spawn_seeds(*cluster.nodes)
        wait_until((first.data / "cluster.toml").exists, "the first node forms a cluster", 60, 0.002)
        for node in others:
            node.process.send_signal(signal.SIGSTOP)
        wait_until(lambda: cluster.ready(first), "the first node serves", 60)
        waited = cluster.command("status", "--wait", "2s", first.peer)
        for node in others:
            node.process.send_signal(signal.SIGCONT)
        assert waited.returncode == 1 and waited.stderr.startswith("waiting: "), waited
        assert cluster.command("status", "--wait", "5m", first.peer).returncode == 0
        assert len(cluster.status()["nodes"]) == 3


@pytest.mark.full
def test_hung_node_delays_all_callers_by_one_survey(tmp_path, driver):
    with Cluster(tmp_path, driver, ARGUMENTS) as cluster:
        first, _, hung = cluster.nodes
        hung.process.send_signal(signal.SIGSTOP)
        report = wait_for_report(first, lambda it: not it["nodes"][2]["is_up"], "the hung node is reported")
        assert len({get(first, "cluster")["time_ms"] for _ in range(20)}) < 10
        assert get(first, "history")["missing_nodes"] == [report["nodes"][2]["id"]]


@pytest.mark.full
def test_history_counts_each_append_once_on_every_node(tmp_path, driver):
    with Cluster(tmp_path, driver, ARGUMENTS) as cluster:
        first, second, third = cluster.nodes
        name = raw_http.Account(first.target).create_basin().create_stream(name="s").basin.name
        # From the first point on, the intervals have their full length.
        since_ms = wait_until(lambda: get(first, "history")["points"], "the first point", 60, 0.5)[-1]["time_ms"]
        for node in (first, second) * 50:
            assert raw_http.Basin(node.target, name).stream("s").append("a", "b", "c").status == 200
        appended_ms = time.time() * 1000

        def complete_points():
            points = get(third, f"history?since_ms={since_ms}")["points"]
            return points and points[-1]["time_ms"] > appended_ms and points

        points = wait_until(complete_points, "the point with the last append", 60, 0.5)
        assert sum(point["append_records_per_sec"] * 10 for point in points) == pytest.approx(300, rel=0.25)
        assert sum(point["requests_per_sec"] * 10 for point in points) == pytest.approx(100, rel=0.25)
        latency = next(point["append_latency"] for point in points if point["append_latency"])
        assert 0 < latency["p50_us"] <= latency["p99_us"]


@pytest.mark.full
def test_status_names_a_follower_whose_disk_is_stalled(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, ARGUMENTS)
    leader, _, stalled = cluster.nodes
    switch = cluster.fault(stalled, "sync:slow=3000")
    with cluster:
        wait_until(cluster.is_healthy, "a healthy cluster", 60, 0.3)
        cluster.move_all_leaders_to(leader)
        stream = raw_http.Account(leader.target).create_basin().create_stream()
        expected = f"DEGRADED: the disk of node {stalled.peer} is stalled"
        switch.touch()
        is_reported = lambda: stream.append("x") and cluster.status()["summary"] == expected
        wait_until(is_reported, "the stall is reported", 60, 0.2)
        assert [node["disk"]["is_stalled"] for node in cluster.status()["nodes"]] == [False, False, True]
        switch.unlink()
        wait_until(cluster.is_healthy, "the disk recovers", 60, 0.3)
