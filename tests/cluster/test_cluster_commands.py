"""The commands that change a cluster need an administrator's token, and the audit log names that administrator."""

import json
import time

import pytest

from harness.commands.client_command import Cli
from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_process import Millrace, wait_until

pytestmark = pytest.mark.ci

ROOT = "the-root-token-of-these-tests"
AS_ROOT = {"authorization": f"Bearer {ROOT}"}
GET_MAP = {"type": "get-map", "digest": 0}
ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "256MiB"]


@pytest.fixture
def cluster(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, [*ARGUMENTS, "--root-token", ROOT, "--audit-log"])
    cluster.groups_count = 4
    with cluster:
        yield cluster


def post(node, path, body):
    return RetryingBasin(node.target, "no-such-basin").send("POST", path, body, AS_ROOT).json()


def issue(node, name, basin_prefix):
    """Issues a token with all operations on the basins that have this prefix."""
    operations = {level: {"read": True, "write": True} for level in ("account", "basin", "stream")}
    names = {"basins": {"prefix": basin_prefix}, "streams": {"prefix": ""}, "access_tokens": {"prefix": ""}}
    return post(node, "/access-tokens", {"id": name, "scope": {**names, "op_groups": operations}})["access_token"]


def audited_events(node, stream, principal):
    basin = raw_http.Basin(node.target, "millrace-audit")
    records = basin.send("GET", f"/streams/{stream}/records?seq_num=0", headers=AS_ROOT).json().get("records", [])
    events = [json.loads(record["body"]) for record in records if not record.get("headers")]
    return [event for event in events if event.get("principal") == principal and event["source"]]


def audited_operations(node, stream, principal):
    return {event["operation"] for event in audited_events(node, stream, principal)}


def test_only_an_administrator_of_all_basins_changes_the_cluster_and_is_audited(cluster):
    first, second, third = cluster.nodes
    administrator = issue(first, "alice", "")
    restricted = issue(first, "team-lead", "team-")
    commands = {
        "configure-cluster": ["balance", "pause"],
        "transfer-leadership": ["move-leader", "1", second.peer],
        "drain-node": ["drain", third.peer],
        "cancel-removal": ["remove", "--cancel", third.peer],
        "start-scrub": ["scrub"],
        "finalize-upgrade": ["finalize", "--yes"],
    }

    def run(command, token):
        return cluster.command(*command, "--endpoint", first.target, f"--token={token}")

    for command in commands.values():
        for token, reason in [("", "401"), (restricted, "only an administrator of all basins")]:
            result = run(command, token)
            assert result.returncode == 2 and reason in result.stderr, result
    assert not cluster.member(third)["is_drained"]
    for command in commands.values():
        wait_until(lambda: run(command, administrator).returncode == 0, f"`{command[0]}` succeeds", 60, 0.3)
    assert cluster.member(third)["is_drained"]
    wait_until(lambda: audited_operations(second, "changes", "alice") == set(commands), "the changes are recorded")
    details = lambda: [event["details"] for event in audited_events(second, "changes", "alice")]
    wait_until(lambda: run(["set", "repair-delay", "11m"], administrator).returncode == 0, "`set` succeeds", 60, 0.3)
    for expected in [
        {"balance": "pause"},
        {"repair-delay": "660s"},
        {"group": 1, "to": second.peer},
        {"node": third.peer, "is_drained": True},
        {"nodes": [third.peer]},
        {"feature_level": 5},
    ]:
        wait_until(lambda: expected in details(), f"a record has {expected}")
    denied = lambda: audited_operations(second, "denials", "team-lead")
    wait_until(lambda: denied() == {"change-cluster"}, "the denials are recorded", 60, 0.3)
    assert "hint: use the root token" in run(["balance", "resume"], restricted).stderr


def test_without_a_quorum_a_command_waits_and_then_explains_how_to_see_the_status(cluster):
    first, second, third = cluster.nodes
    token = issue(first, "alice", "")
    flags = ["--endpoint", first.target, f"--token={token}"]
    second.kill()
    third.kill()
    account = raw_http.Account(first.target)
    get_map = lambda: account.send("POST", "/admin/cluster/commands", GET_MAP, {"authorization": f"Bearer {token}"})
    wait_until(lambda: get_map().status >= 502, "the node cannot confirm the token", 60, 0.3)
    for arguments in (flags, [first.peer]):
        wait_until(lambda: cluster.command("status", *arguments).stdout.startswith("UNAVAILABLE"), "the status")

    started = time.monotonic()
    result = cluster.command("balance", "pause", *flags)
    assert result.returncode == 2 and "`millrace cluster status ADDRESS:PORT --data" in result.stderr, result
    assert time.monotonic() - started >= 30


def test_no_token_permits_a_recovery(cluster):
    recover = {"Recover": {"lost": [], "mode": "DryRun", "skipped_count": 0}}
    request = {"type": "call-controller", "request": recover}
    assert "only a cluster member" in post(cluster.nodes[0], "/admin/cluster/commands", request)["Err"]["rejected"]


def test_a_node_is_removed_through_its_own_endpoint(cluster):
    leaving = cluster.nodes[0]
    cluster.add_node_without_replicas()
    result = cluster.command("remove", "--json", *cluster.through(leaving), leaving.peer)
    assert result.returncode == 0 and len(json.loads(result.stdout)["nodes"]) == 3, result
    cluster.forget(leaving)
    repeat = lambda: cluster.try_manage("remove", leaving.peer)
    wait_until(lambda: "its removal is complete" in repeat().stderr, "a repetition is explained", 60, 0.3)


def test_a_single_server_has_no_cluster_to_change(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ARGUMENTS) as server:
        assert "does not belong to a cluster" in Cli(server.target).error("cluster", "balance", "pause", status=2)


def test_a_command_of_version_0_6_is_refused_with_advice(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ARGUMENTS) as server:
        response = raw_http.Account(server.target).send("POST", "/admin/cluster/commands", {"map": 0})
        assert response.status == 400 and "Use the same version" in response.json()["message"], response


def test_a_web_page_cannot_change_the_cluster_even_from_the_same_origin(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ARGUMENTS) as server:
        account = raw_http.Account(server.target)
        response = account.send("POST", "/admin/cluster/commands", GET_MAP, {"origin": server.target})
        assert response.status == 403 and "web page cannot" in response.json()["message"], response
