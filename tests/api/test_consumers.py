"""Tests the management of named consumers: their life, limits, permissions, lag, restarts, restores and failovers."""

import json

import pytest

from harness.commands import backups
from harness.protocols import raw_http
from harness.protocols.raw_http import Basin, segment
from harness.protocols.raw_subscription import seek
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import Millrace, wait_until
from test_access_tokens import ROOT, TokenClient, assert_error, new_client
from test_grants import grant, new_root, remove, user

pytestmark = pytest.mark.millrace_only


@pytest.fixture(scope="module")
def server(tmp_path_factory, driver):
    with Millrace(tmp_path_factory.mktemp("consumers") / "data", driver, ["--root-token", ROOT, "--audit-log"]) as it:
        yield it


@pytest.fixture
def root(server):
    return new_root(server)


def create(client, name, **fields):
    return client.send("POST", "/consumers", {"consumer": name, **fields})


def get(client, name):
    return client.send("GET", "/consumers/" + segment(name))


def delete(client, name):
    return client.send("DELETE", "/consumers/" + segment(name))


def names(client, query=""):
    page = client.send("GET", "/consumers?" + query).json()
    return [consumer["name"] for consumer in page["consumers"]], page["has_more"]


def await_lag(client, name, streams, records):
    def has_lag():
        found = get(client, name).json().get("lag", {})
        return [found.get(key) for key in ("streams_behind", "records_behind", "partial")] == expected

    expected = [streams, records, False]
    wait_until(has_lag, f"consumer {name} has the lag {expected}")


def test_a_consumer_is_behind_on_the_records_under_its_prefix_since_its_start(root):
    root.stream("rooms/old").append("a", "b")
    created = create(root, "now", prefix="rooms/", start="now")
    assert created.status == 201 and set(created.json()) == {"name", "prefix", "start", "created_at", "revision"}
    assert create(root, "earliest", prefix="rooms/").json()["start"] == "earliest"
    root.stream("rooms/new").append("c")
    root.stream("other").append("d")
    await_lag(root, "now", 1, 1)
    await_lag(root, "earliest", 2, 3)

    def listing_agrees():
        described = [get(root, name).json() for name in ("earliest", "now")]
        return root.send("GET", "/consumers").json()["consumers"] == [
            {key: value for key, value in consumer.items() if key != "members"} for consumer in described
        ]

    wait_until(listing_agrees, "the listing has the same lags")


def test_a_repeated_creation_keeps_the_positions_and_a_deletion_drops_them(root):
    first = create(root, "c", start="now")
    root.stream("s").append("a")
    for again in (create(root, "c", prefix="", start="now"), create(root, "c")):
        assert (again.status, again.json()) == (201, first.json())
    assert_error(create(root, "c", prefix="s"), 409, "resource_already_exists")
    assert_error(create(root, "c", start="earliest"), 409, "resource_already_exists")
    await_lag(root, "c", 1, 1)
    assert delete(root, "c").status == 204
    assert_error(get(root, "c"), 404, "consumer_not_found")
    assert_error(delete(root, "c"), 404, "consumer_not_found")
    assert create(root, "c", start="now").status == 201
    await_lag(root, "c", 0, 0)


def test_consumers_are_listed_in_pages(root):
    for name in ("b/2", "a", "b/1"):
        assert create(root, name).status == 201
    assert names(root, "limit=2") == (["a", "b/1"], True)
    assert names(root, "start_after=b/1") == (["b/2"], False)
    assert names(root, "prefix=b/") == (["b/1", "b/2"], False)


def test_a_65th_consumer_of_a_stream_name_needs_a_deletion_first(server, root):
    for number in range(64):
        assert create(root, f"c{number}", prefix="rooms/").status == 201
    assert_error(create(root, "another"), 403, "quota_exhausted", "64 consumers")
    assert create(root, "elsewhere", prefix="users/").status == create(new_root(server), "another").status == 201
    assert delete(root, "c0").status == 204
    wait_until(lambda: create(root, "another").status == 201, "the deleted consumer no longer counts")


def test_a_deleted_basin_has_no_consumers(root):
    assert create(root, "c").status == 201
    assert root.send("DELETE", "/basins/" + root.name).status < 300
    for response in (get(root, "c"), create(root, "d")):
        assert response.code in ("basin_deletion_pending", "basin_not_found"), response


def test_a_creation_needs_the_whole_prefix_and_a_listing_shows_only_permitted_names(root):
    client = user(root)
    grant(root, client.principal, "manage-consumers", consumers="mine-")
    grant(root, client.principal, "read list-streams", streams="rooms/a")
    assert_error(create(client, "mine-1", prefix="rooms/"), 403, "permission_denied", "every stream `rooms/*`")
    assert create(client, "mine-1", prefix="rooms/a").status == create(root, "theirs").status == 201
    assert names(client) == (["mine-1"], False)
    assert_error(get(client, "theirs"), 403, "permission_denied")


@pytest.mark.parametrize(
    ("method", "path", "body", "on_streams"),
    [("POST", "/seek", {"to": "earliest"}, "read"), ("GET", "/streams", None, "list-streams")],
)
def test_a_seek_and_a_listing_of_streams_need_the_whole_prefix(root, method, path, body, on_streams):
    revision = create(root, "c", prefix="rooms/").json()["revision"]
    body = body and body | {"revision": revision}
    client = user(root)
    grant(root, client.principal, "manage-consumers", consumers="")
    grant(root, client.principal, on_streams, streams="rooms/a")
    assert_error(client.send(method, "/consumers/c" + path, body), 403, "permission_denied", "every stream `rooms/*`")
    grant(root, client.principal, on_streams, streams="rooms/")
    assert client.send(method, "/consumers/c" + path, body).status == 200


def test_reserved_positions_limit_new_consumers_and_streams_but_never_appends(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ["--streams-max", "200", "--shards", "1"]) as server:
        basin = raw_http.Account(server.target).create_basin()
        streams = [basin.create_stream(name=f"rooms/{number}") for number in range(60)]
        created_count = 0
        while (response := create(basin, f"c{created_count}", prefix="rooms/")).status == 201:
            created_count += 1
        assert response.code == "quota_exhausted" and 2 <= created_count < 10, (created_count, response)
        assert all(stream.append("x").status == 200 for stream in streams)
        await_lag(basin, "c0", len(streams), len(streams))
        assert delete(basin, "c0").status == 204
        wait_until(lambda: create(basin, "another", prefix="rooms/").status == 201, "the deletion has made room")


@pytest.mark.parametrize("removed", ["read", "list-streams", "consume"])
def test_a_session_ends_with_any_of_its_permissions(root, removed):
    client = user(root)
    added = {
        op: grant(root, client.principal, op, streams="", consumers="") for op in ("read", "list-streams", "consume")
    }
    assert create(root, "c").status == 201
    with raw_http.Conversation(root.target) as session:
        headers = {**client.headers, "s2-basin": root.name, "accept": "text/event-stream"}
        session.send_head("GET", "/v1/subscription?consumer=c", headers)
        assert session.read_head() == 200
        assert remove(root, added[removed]).status == 204
        assert b"permission_denied" in session.read_rest()


def test_only_a_scope_that_names_the_operations_has_them_and_s2_clients_do_not_see_them(root):
    scope = {"streams": {"prefix": "team/"}, "op_groups": {"basin": {"read": True}, "stream": {"read": True}}}
    assert_error(create(new_client(root, scope=scope), "team/c", prefix="team/"), 403, "permission_denied")
    token_id = raw_http.unique("token")
    client = new_client(root, token_id, scope={**scope, "ops": ["manage-consumers"]})
    assert create(client, "team/c", prefix="team/").status == 201
    assert_error(create(client, "other", prefix="team/"), 403, "permission_denied", "consumer `other`")
    (token,) = root.send("GET", f"/access-tokens?prefix={token_id}").json()["access_tokens"]
    assert (token["scope"]["ops"], token["scope"]["extended_ops"]) == ([], ["manage-consumers"])


def test_an_auto_prefixed_token_sees_names_and_prefixes_below_its_own(root):
    scope = {"streams": {"prefix": "tenant/"}, "ops": ["read", "list-streams", "manage-consumers"]}
    tenant = new_client(root, scope=scope, auto_prefix_streams=True)
    created = create(tenant, "c", prefix="rooms/").json()
    assert (created["name"], created["prefix"]) == ("c", "rooms/")
    assert get(root, "tenant/c").json()["prefix"] == "tenant/rooms/"
    assert create(root, "tenant/wide").status == 201
    assert names(tenant) == (["c"], False)
    assert_error(delete(tenant, "wide"), 404, "consumer_not_found", "consumer `wide`")


def test_the_lag_is_exported_until_the_consumer_is_deleted(server, root):
    def page():
        return raw_http.request(server.target, "GET", "/metrics", root.headers).body.decode()

    root.stream("s").append("a", "b", "c")
    assert create(root, 'say "hi"', start="earliest").status == 201
    line = f'millrace_consumer_records_behind{{basin="{root.name}",consumer="say \\"hi\\""}} 3\n'
    wait_until(lambda: line in page(), "the lag is exported")
    assert delete(root, 'say "hi"').status == 204
    wait_until(lambda: f'basin="{root.name}"' not in page(), "the series are gone")


def test_the_metrics_page_names_only_the_basins_of_the_token(server, root):
    def page(basins):
        client = new_client(root, scope={"basins": basins, "ops": ["account-metrics"]})
        return raw_http.request(server.target, "GET", "/metrics", client.headers).body.decode()

    assert create(root, "secret-project").status == 201
    wait_until(lambda: "secret-project" in page({"exact": root.name}), "the lag is exported", interval=0.5)
    for basins in ({"exact": "another-basin"}, None):
        foreign = page(basins)
        assert "millrace_ready 1" in foreign and root.name not in foreign and "secret-project" not in foreign


def test_the_audit_log_has_each_creation_seek_and_deletion_once(server, root):
    def changes():
        stream, events = TokenClient(server.target, "millrace-audit", ROOT).stream("changes"), []
        while (response := stream.read(seq_num=len(events))).status == 200 and response.json()["records"]:
            events += [json.loads(record["body"]) for record in response.json()["records"]]
        found = [event for event in events if event.get("basin") == root.name and "consumer" in event]
        return found if found and found[-1]["operation"] == "delete-consumer" else None

    for prefix in ("a/", "a/", "b/"):
        create(root, "c", prefix=prefix)
    root.stream("a/1").append("x")
    skip = {"stream": "a/1", "seq_num": 1, "if_position": 0}
    assert seek(root, **skip).status == 200
    delete(root, "c")
    created, moved, deleted = wait_until(changes, "the deletion is recorded")
    assert (created["operation"], created["details"]) == ("create-consumer", {"prefix": "a/", "start": "earliest"})
    assert (moved["operation"], moved["details"]) == ("seek-consumer", skip)
    assert (deleted["consumer"], deleted["principal"]) == ("c", "root")


@pytest.mark.smoke
def test_consumers_survive_a_crash_and_a_restore(tmp_path, driver):
    with Millrace(tmp_path / "data", driver) as server:
        basin = raw_http.Account(server.target).create_basin()
        created = create(basin, "c").json()
        basin.create_stream().append("a", "b")
        server.kill()
        server.start()
        await_lag(Basin(server.target, basin.name), "c", 1, 2)
        backups.back_up(server, tmp_path / "backups")
    backups.succeeded(backups.restore(tmp_path / "backups", tmp_path / "restored", dense=False))
    with Millrace(tmp_path / "restored", driver) as restored:
        basin = Basin(restored.target, basin.name)
        await_lag(basin, "c", 1, 2)
        assert create(basin, "c").json() == created


@pytest.mark.full
def test_any_node_manages_consumers_while_another_is_down(tmp_path, driver):
    with Cluster(tmp_path, driver) as cluster:
        name = raw_http.Account(cluster.nodes[0].target).create_basin().name
        for down, up in zip(cluster.nodes, cluster.nodes[1:] + cluster.nodes[:1]):
            basin = Basin(up.target, name)
            down.kill()
            wait_until(lambda basin=basin: create(basin, "c", start="now").status == 201, "the creation succeeds", 60)
            assert basin.create_stream().append("a").status == 200
            down.start()
            cluster.wait_until_healthy()
            await_lag(Basin(down.target, name), "c", 1, 1)
            assert delete(Basin(down.target, name), "c").status == 204
            assert_error(get(basin, "c"), 404, "consumer_not_found")
