"""Tests stored grants: their API, delegation, listings, open sessions, restarts and clusters."""

import pytest

from harness.protocols import raw_http
from harness.protocols.raw_http import Session, append_input, unique
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import Millrace
from test_access_tokens import ROOT, TokenClient, assert_error, new_client

pytestmark = pytest.mark.millrace_only


@pytest.fixture(scope="module")
def root(tmp_path_factory, driver):
    with Millrace(tmp_path_factory.mktemp("grants") / "data", driver, ["--root-token", ROOT]) as server:
        yield new_root(server)


def new_root(server):
    root = TokenClient(server.target, unique("basin"), ROOT)
    assert root.send("POST", "/basins", {"basin": root.name, "config": {"create_stream_on_append": True}}).status == 201
    return root


def issue(issuer, name):
    return issuer.send("POST", "/access-tokens", {"id": name, "scope": {}, "allow_empty_scope": True})


def user(root, name=None):
    """Returns a client whose token has no scope."""
    name = name or unique("user")
    client = TokenClient(root.target, root.name, issue(root, name).json()["access_token"])
    client.principal = name
    return client


def grant(client, principal, ops, **prefixes):
    sets = {"basins": {"exact": client.name}, **{key: {"prefix": prefix} for key, prefix in prefixes.items()}}
    return client.send("POST", "/grants", {"principal": principal, "grant": {"ops": ops.split(), **sets}})


def remove(client, added):
    return client.send("DELETE", "/grants/" + added.json()["id"])


def test_grants_are_added_once_listed_in_pages_and_removed(root):
    name = unique("listed")
    added = [grant(root, name, "read", streams=prefix) for prefix in ("a", "b", "c", "a")]
    expected = sorted((response.json() for response in added[:3]), key=lambda info: info["id"])
    page = lambda query: root.send("GET", f"/grants?principal={name}{query}").json()
    assert page("&limit=2") == {"grants": expected[:2], "has_more": True}
    assert page("&start_after=" + expected[1]["id"]) == {"grants": expected[2:], "has_more": False}
    assert [remove(root, response).status for response in added] == [204, 204, 204, 404]
    assert page("")["grants"] == []


def test_a_grant_that_is_unknown_or_has_no_effect_is_refused(root):
    assert_error(grant(root, "alice", "read fly", streams=""), 400, "bad_json", "unknown operation `fly`")
    assert_error(grant(root, "alice", "read", topics=""), 400, "bad_json", "topics")
    assert_error(grant(root, "", "read", streams=""), 400, "bad_json", "principal")
    assert_error(grant(root, "alice", "consume-group", streams=""), 422, "invalid", "includes no consumer group")
    assert_error(grant(root, "alice", "read", streams="x" * 513), 422, "invalid")
    assert_error(grant(root, "app:key/1", "read", streams=""), 422, "invalid", "only its own scope")
    assert_error(root.send("DELETE", "/grants/1"), 400, "bad_path")


@pytest.mark.smoke
def test_a_principal_reads_one_stream_and_writes_another(root):
    app = user(root)
    grant(root, app.principal, "read fence", streams="orders")
    grant(root, app.principal, "append", streams="invoices")
    assert root.stream("orders").append("x").status == app.stream("invoices").append("x").status == 200
    assert app.stream("orders").read(seq_num=0).status == 200
    assert_error(app.stream("orders").append("x"), 403, "permission_denied", "`append` on stream `orders`")
    assert_error(app.stream("invoices").fence("t"), 403, "permission_denied", "`fence`")
    assert_error(app.stream("invoices").read(seq_num=0), 403, "permission_denied", f"`{app.principal}`")
    assert app.stream("orders-new").fence("t").code == "stream_not_found", "only `append` on it creates a stream"
    identity = app.send("GET", "/admin/identity").json()
    assert (identity["principal"], identity["operations"]) == (app.principal, ["append", "read", "fence"])


def test_a_listing_pages_through_the_union_of_the_grants_that_permit_it(root):
    for name in ("l/a1", "l/a2", "l/b1", "l/c1", "l/d1"):
        root.create_stream(name=name)
    lister = user(root)
    for prefix in ("l/c", "l/a", "l/a2"):
        grant(root, lister.principal, "list-streams", streams=prefix)
    grant(root, lister.principal, "read", streams="")

    def page(query):
        body = lister.send("GET", "/streams?" + query).json()
        return [stream["name"] for stream in body["streams"]], body["has_more"]

    assert page("limit=2") == (["l/a1", "l/a2"], True)
    assert page("limit=2&start_after=l/a1") == (["l/a2", "l/c1"], False)


def test_a_team_administrator_passes_on_and_takes_away_only_what_it_holds(root):
    lead = user(root)
    grant(root, lead.principal, "list-grants alter-grants issue-access-token", principals="team-")
    grant(root, lead.principal, "read", streams="orders")
    grant(root, lead.principal, "append", streams="invoices")
    own, foreign = grant(lead, "team-a", "read", streams="orders/eu"), grant(root, "team-b", "read", streams="")
    assert own.status == 200 and issue(lead, "team-a").status == 201
    for denied in [
        grant(lead, "team-a", "append", streams="orders"),
        grant(lead, "team-a", "read", streams="order"),
        grant(lead, "team-a", "alter-grants", principals="team-a"),
        grant(lead, "stranger", "read", streams="orders"),
        remove(lead, foreign),
        issue(lead, "team-b"),
    ]:
        assert_error(denied, 403, "permission_denied")
    for streams, status in [("orders", 403), ("invoices", 201)]:
        scope = {"ops": ["append"], "basins": {"exact": root.name}, "streams": {"prefix": streams}}
        assert lead.send("POST", "/access-tokens", {"id": unique("team-"), "scope": scope}).status == status
    assert {info["principal"] for info in lead.send("GET", "/grants").json()["grants"]} == {"team-a", "team-b"}
    assert remove(lead, own).status == 204


def test_a_token_id_does_not_obtain_the_grants_of_another_kind_of_principal(root):
    grant(root, "oidc:alice", "append", streams="")
    impostor = user(root, "oidc:alice")
    assert_error(impostor.stream("s").append("x"), 403, "permission_denied", "`token:oidc:alice`")


def test_new_operations_are_listed_apart_from_those_of_s2(root):
    name = unique("consumer")
    new_client(root, name, scope={"ops": ["read", "consume-group"], "groups": {"exact": "billing"}})
    scope = root.send("GET", "/access-tokens?prefix=" + name).json()["access_tokens"][0]["scope"]
    assert (scope["ops"], scope["extended_ops"], scope["groups"]) == (["read"], ["consume-group"], {"exact": "billing"})


def check_removal_ends_only_dependent_sessions(root, target):
    """Changes grants through `root`, and uses them on the node `target`."""
    app = user(root)
    app.target = target
    lost, kept = root.create_stream(name=unique("lost")), root.create_stream(name=unique("kept"))
    removed = grant(root, app.principal, "read append", streams="lost")
    grant(root, app.principal, "append", streams="kept")
    with (
        Session.read(app.stream(lost.name), app.headers, seq_num=0) as reader,
        Session.append(app.stream(lost.name), app.headers) as writer,
        Session.append(app.stream(kept.name), app.headers) as other,
    ):
        assert [session.read_head() for session in (reader, writer, other)] == [200] * 3
        assert remove(root, removed).status == 204
        assert_error(app.stream(lost.name).append("x"), 403, "permission_denied")
        assert lost.append("after the removal").status == 200
        for session in (reader, writer):
            while not (frame := session.read_frame())[0] & raw_http.TERMINAL:
                assert not raw_http.read_batch(frame[1])["records"]
            assert raw_http.terminal(frame[1])[0] == 403
        other.send_frame(append_input([b"x"]))
        other.read_ack()


def test_a_removal_ends_the_sessions_that_depend_on_the_grant(root):
    check_removal_ends_only_dependent_sessions(root, root.target)


@pytest.mark.full
def test_a_removal_applies_on_every_node(tmp_path, driver):
    with Cluster(tmp_path, driver) as cluster:
        root = TokenClient(cluster.nodes[0].target, unique("basin"), "ignored")
        assert root.send("POST", "/basins", {"basin": root.name}).status == 201
        for node in cluster.nodes[1:]:
            check_removal_ends_only_dependent_sessions(root, node.target)


def test_grants_survive_a_crash(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ["--root-token", ROOT]) as server:
        root = new_root(server)
        app = user(root)
        grant(root, app.principal, "append", streams="kept")
        remove(root, grant(root, app.principal, "append", streams="lost"))
        server.kill()
        app.target = server.start().target
        assert [app.stream(name).append("x").status for name in ("kept", "lost")] == [200, 403]
