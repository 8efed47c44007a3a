"""Tests the admin API and `millrace cluster status` on a single server."""

import json
import os
import re
import subprocess

import pytest

from harness.protocols import raw_http
from harness.protocols.raw_subscription import Subscription, commit, create_consumer
from harness.servers import millrace_process
from harness.servers.millrace_process import Millrace, faults_binary, free_port, wait_until
from test_access_tokens import TokenClient

pytestmark = pytest.mark.millrace_only

ROOT = "the-root-token-of-these-tests"
SMALL = ["--shards", "1", "--workers", "2", "--segment-bytes", "16MiB"]


@pytest.fixture(scope="module")
def secured(tmp_path_factory, driver):
    arguments = [*SMALL, "--root-token", ROOT, "--kafka-listen", f"127.0.0.1:{free_port()}"]
    with Millrace(tmp_path_factory.mktemp("secured") / "data", driver, arguments) as server:
        yield server


def get(server, path, token=None):
    headers = {"authorization": f"Bearer {token}"} if token else {}
    return raw_http.request(server.target, "GET", "/v1/admin/" + path, headers)


def issue(server, **scope):
    token = {"id": raw_http.unique("token"), "scope": scope}
    response = raw_http.Account(server.target).send(
        "POST", "/access-tokens", token, {"authorization": f"Bearer {ROOT}"}
    )
    return response.json()["access_token"]


def status_command(target, *arguments, token=""):
    command = [millrace_process.binary(), "cluster", "status", *arguments]
    environment = os.environ | {"S2_ACCOUNT_ENDPOINT": target, "S2_ACCESS_TOKEN": token}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)


def test_identity_shows_whether_a_token_is_required_and_what_it_permits(secured, account):
    anonymous = get(secured, "identity").json()
    assert (anonymous["auth_required"], anonymous["token"], anonymous["operations"]) == (True, None, [])
    assert get(secured, "identity", "wrong").code == "authn"
    assert get(secured, "identity", ROOT).json()["kafka_basin"]

    token = issue(secured, basins={"exact": "some-basin"}, ops=["read", "check-tail"])
    identity = get(secured, "identity", token).json()
    assert identity["operations"] == ["check-tail", "read"]
    assert identity["token"]["scope"]["basins"] == {"exact": "some-basin"}
    assert identity["kafka_basin"] is None and anonymous["kafka_basin"] is None

    unrestricted = account.send("GET", "/admin/identity").json()
    assert not unrestricted["auth_required"] and "delete-basin" in unrestricted["operations"]


def test_each_endpoint_needs_its_permission(secured):
    tokens = {
        "none": None,
        "reader": issue(secured, basins={"prefix": ""}, ops=["read"]),
        "one basin": issue(secured, basins={"exact": "some-basin"}, ops=["account-metrics"]),
        "all basins": issue(secured, basins={"prefix": ""}, ops=["account-metrics"]),
    }
    statuses = lambda path: [get(secured, path, token).status for token in tokens.values()]
    assert statuses("cluster") == statuses("history") == statuses("unhealthy-consumers") == [401, 403, 200, 200]
    assert statuses("settings") == [401, 403, 403, 200]


@pytest.mark.full
def test_unhealthy_consumers_are_listed_for_the_basins_in_the_scope(secured):
    first, second = (TokenClient(secured.target, name, ROOT) for name in ("first-basin", "second-basin"))
    for basin in (first, second):
        assert basin.send("PUT", f"/basins/{basin.name}").status == 201
        assert basin.send("PUT", "/streams/s").status == 201
        assert basin.stream("s").append("a").status == 200
        create_consumer(basin, "caught-up")
    create_consumer(first, "abandoned", start="earliest")
    create_consumer(second, "failing", start="earliest")
    create_consumer(second, "working", start="earliest")

    def listed(token):
        consumers = get(secured, "unhealthy-consumers", token).json()["consumers"]
        return [(it["basin"], it["name"], it["failing_streams"], it["member_count"]) for it in consumers]

    failing, abandoned = ("second-basin", "failing", 1, 1), ("first-basin", "abandoned", 0, 0)
    with Subscription(second, consumer="failing") as member, Subscription(second, consumer="working"):
        failure = {"cursor": member.next()["cursor"], "delay_ms": 3_600_000}
        assert commit(second, [], "failing", member_id=member.member_id, failures=[failure]).status == 200
        wait_until(lambda: listed(ROOT) == [failing, abandoned], "the report has both consumers", 60)
        assert listed(issue(secured, basins={"exact": first.name}, ops=["account-metrics"])) == [abandoned]

        def has_metric():
            page = raw_http.request(secured.target, "GET", "/metrics", {"authorization": f"Bearer {ROOT}"}).body
            return b'millrace_consumer_failing_streams{basin="second-basin",consumer="failing"} 1\n' in page

        wait_until(has_metric, "the metrics count the failing stream", 60, 0.5)


def test_a_token_for_one_prefix_does_not_see_the_consumers_of_another(secured):
    root = TokenClient(secured.target, "shared-basin", ROOT)
    assert root.send("PUT", f"/basins/{root.name}").status == 201
    for team in "ab":
        assert root.send("PUT", f"/streams/{team}.s").status == 201
        assert root.stream(f"{team}.s").append("a").status == 200
    for name, prefix in {"a.own": "a.", "a.misnamed": "b.", "b.other": "b.", "everything": ""}.items():
        create_consumer(root, name, start="earliest", prefix=prefix)
    scope = {"basins": {"exact": root.name}, "ops": ["account-metrics", "manage-consumers"]}
    team = issue(secured, streams={"prefix": "a."}, consumers={"prefix": ""}, **scope)
    monitor = issue(secured, basins=scope["basins"], ops=["account-metrics"])

    client = TokenClient(secured.target, root.name, team)
    assert [it["name"] for it in client.send("GET", "/consumers").json()["consumers"]] == ["a.own"]
    assert client.send("GET", "/consumers/a.own").status == 200
    for method in ("GET", "DELETE"):
        response = client.send(method, "/consumers/a.misnamed")
        assert response.status == 403 and b"b." not in response.body, response

    def unhealthy(token):
        return {it["name"] for it in get(secured, "unhealthy-consumers", token).json()["consumers"]}

    def in_metrics(token):
        page = raw_http.request(secured.target, "GET", "/metrics", {"authorization": f"Bearer {token}"}).body
        return set(re.findall(r'consumer="([^"]+)"', page.decode()))

    for seen_by in (unhealthy, in_metrics):
        wait_until(lambda seen_by=seen_by: len(seen_by(monitor)) == 4, "a monitor sees all consumers", 60, 0.5)
        assert seen_by(team) == {"a.own"}
    assert root.send("DELETE", f"/basins/{root.name}").status == 202


@pytest.mark.parametrize("operation", ["account-metrics", "consume", "manage-consumers"])
def test_a_token_for_one_prefix_cannot_issue_one_that_sees_all_consumers(secured, operation):
    scope = {"basins": {"exact": "shared-basin"}, "consumers": {"prefix": ""}, "ops": [operation]}
    own = scope | {"ops": [operation, "issue-access-token"], "access_tokens": {"prefix": ""}}
    team = TokenClient(secured.target, "shared-basin", issue(secured, streams={"prefix": "a."}, **own))
    monitor = TokenClient(secured.target, "shared-basin", issue(secured, **own))

    def pass_on(issuer, **more):
        return issuer.send("POST", "/access-tokens", {"id": raw_http.unique("child"), "scope": scope | more})

    refused = pass_on(team)
    assert refused.status == 403 and "name streams within those" in refused.json()["message"], refused
    assert pass_on(team, streams={"prefix": "a.b"}).status == pass_on(monitor).status == 201


@pytest.mark.ci
def test_a_corrupt_stream_is_named_only_to_a_token_that_reaches_it(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, [*SMALL, "--root-token", ROOT, "--cache-bytes-max", "16MiB"]) as server:
        root = TokenClient(server.target, "shared-basin", ROOT)
        assert root.send("PUT", f"/basins/{root.name}").status == 201
        stream = root.create_stream(name="b.secret")
        assert stream.append("to be corrupted").status == 200
        # These records displace it from the cache.
        assert all(stream.append("x" * 900_000).status == 200 for _ in range(24))
        with open(min(server.data.rglob("*.seg")), "r+b") as segment:
            segment.seek(segment.read().index(b"to be corrupted"))
            segment.write(b"T")
            segment.flush()
            os.fsync(segment.fileno())
        assert stream.read(seq_num=0, count=1).code == "storage"

        scope = {"basins": {"prefix": ""}, "ops": ["account-metrics"]}
        monitor, team = issue(server, **scope), issue(server, streams={"prefix": "a."}, **scope)
        for path in ("/metrics", "/v1/admin/cluster"):

            def page(token, path=path):
                return raw_http.request(server.target, "GET", path, {"authorization": f"Bearer {token}"}).body

            wait_until(lambda: b"b.secret" in page(monitor), f"{path} names the stream", 60, 0.5)
            assert b"b.secret" not in page(team)
        assert b"corrupt record 0 of a stream" in get(server, "cluster", team).body


def test_settings_have_their_sources_and_no_secret(secured):
    response = get(secured, "settings", ROOT)
    settings = {setting.pop("name"): setting for setting in response.json()["settings"]}
    assert ROOT.encode() not in response.body and settings["root-token"]["value"] == "***"
    assert settings["workers"] == {"value": "2", "effective": "2", "source": "flag --workers"}
    assert settings["auth"] == {"value": "auto", "effective": "required", "source": "default"}


@pytest.mark.smoke
def test_command_reports_a_single_server_over_http(secured):
    wait_until(lambda: status_command(secured.target, token=ROOT).returncode == 0, "a healthy server", interval=0.3)
    report = json.loads(status_command(secured.target, "--json", token=ROOT).stdout)
    [node] = report["nodes"]
    assert report["cluster"] is None and node["address"] == f"{secured.host}:{secured.port}"
    assert len(node["leads"]) == report["groups_count"] and node["disk"]["capacity_bytes"] > 0
    assert "started with version" in status_command(secured.target, "--events", token=ROOT).stdout


def test_command_explains_why_it_has_no_status(secured):
    for target, reason in [
        (secured.target, "token is required"),
        (f"http://127.0.0.1:{free_port()}", "cannot connect"),
    ]:
        result = status_command(target)
        assert (result.returncode, result.stdout) == (2, ""), result
        assert reason in result.stderr and "millrace cluster status ADDRESS:PORT" in result.stderr


@pytest.mark.full
def test_stalled_disk_degrades_a_single_server_until_it_recovers(tmp_path, driver):
    switch, server = tmp_path / "stall", Millrace(tmp_path / "data", driver, SMALL)
    server.binary = faults_binary()
    server.environment["MILLRACE_FAULTS"] = f"sync:slow=4000:while={switch}"
    with server:
        stream = raw_http.Account(server.target).create_basin().create_stream()
        switch.touch()
        assert stream.append("slow").status == 200
        switch.unlink()
        wait_until(lambda: "is stalled" in get(server, "cluster").json()["summary"], "the stall is reported")
        wait_until(lambda: get(server, "cluster").json()["health"] == "healthy", "the disk recovers", interval=0.3)
        assert [event["kind"] for event in get(server, "cluster").json()["events"][:2]] == [
            "disk_recovered",
            "disk_stalled",
        ]
