"""Network policies: their API, their enforcement on every protocol, proxies, and their durability."""

import concurrent.futures
import http.client
import socket
import struct
import subprocess

import pytest

from harness.checks.tier_directory import count_groups_with_catalog
from harness.kafka.kafka_clients import AuthorizedBasin
from harness.kafka.kafka_servers import KafkaCluster, KafkaNode
from harness.protocols import h2_client, raw_grpc, raw_http
from harness.protocols.raw_http import Session, unique
from harness.servers.millrace_process import Millrace, binary, wait_until
from test_security import EVERYTHING, FAILED, MECHANISMS, ROOT, credentials, exchange, scram, with_settings

LOCAL, OFFICE = ["127.0.0.1"], ["192.0.2.0/24", "2001:db8::/32"]
HTTP_PROXY, TCP_PROXY = "127.0.0.2", "127.0.0.3"
ADMINISTRATOR = EVERYTHING | {
    "access_tokens": {"prefix": ""},
    "op_groups": {group: {"read": True, "write": True} for group in ("account", "basin", "stream")},
}
V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
PERMISSION_DENIED = 7


@pytest.fixture(scope="module")
def server(tmp_path_factory, driver):
    arguments = ["--trusted-proxies", HTTP_PROXY, "--proxy-protocol-from", TCP_PROXY]
    with KafkaNode(tmp_path_factory.mktemp("policies"), driver, arguments, root_token=ROOT) as server:
        yield ready(server)


def ready(server):
    wait_until(server.healthy, "the server accepts requests")
    return server


def create(client, cidrs, slug=None):
    body = {"slug": slug or unique("policy"), "policy": {"public_net": {"cidrs": cidrs}}}
    return client.send("POST", "/network-policies", body)


def issue(client, policy, token_id=None):
    body = {"id": token_id or unique("token"), "scope": ADMINISTRATOR, "network_policy": policy}
    return client.send("POST", "/access-tokens", body)


def bound_token(server, cidrs):
    """Returns the ID and the secret of a token with a new policy."""
    token_id = unique("token")
    issued = issue(server.basin(), create(server.basin(), cidrs).json()["slug"], token_id)
    assert issued.status == 201, issued
    return token_id, issued.json()["access_token"]


def outcome(response):
    return response.status if response.status < 300 else response.code


def list_basins(server, secret):
    return outcome(server.basin(token=secret).send("GET", "/basins"))


def connect_from(source, server, port, header=b""):
    connection = socket.create_connection((server.host, port), 30, (source, 0))
    connection.sendall(header)
    return connection


def request_from(source, server, secret, header=b"", forwarded=None):
    connection = http.client.HTTPConnection(server.host, server.port)
    connection.sock = connect_from(source, server, server.port, header)
    headers = {"authorization": f"Bearer {secret}"} | ({"x-forwarded-for": forwarded} if forwarded else {})
    try:
        return outcome(raw_http.request_on(connection, "GET", "/v1/basins", headers))
    except ConnectionError:
        return "closed"
    finally:
        connection.close()


def proxy_v2(address, extensions=b""):
    family, transport = (socket.AF_INET6, 0x21) if ":" in address else (socket.AF_INET, 0x11)
    body = socket.inet_pton(family, address) * 2 + struct.pack(">HH", 40000, 8080) + extensions
    return V2_SIGNATURE + struct.pack(">BBH", 0x21, transport, len(body)) + body


def test_policies_are_created_listed_and_deleted_unless_a_token_is_bound(server):
    root, prefix, token_id = server.basin(), unique("list"), unique("token")
    first, second = (create(root, ["::ffff:10.0.0.0/104", "::1"], f"{prefix}-{n}").json() for n in (1, 2))
    assert first["policy"] == {"public_net": {"cidrs": ["10.0.0.0/8", "::1/128"]}}
    assert outcome(create(root, LOCAL, first["slug"])) == "resource_already_exists"
    for query, page, has_more in [("limit=1", first, True), (f"start_after={first['slug']}", second, False)]:
        listed = root.send("GET", f"/network-policies?prefix={prefix}&{query}").json()
        assert listed == {"network_policies": [page], "has_more": has_more}
    path = f"/network-policies/{first['id']}"
    assert root.send("GET", path).json() == root.send("GET", f"/network-policies/{first['slug']}").json() == first

    assert issue(root, first["id"], token_id).status == 201
    assert (
        root.send("GET", f"/access-tokens?prefix={token_id}").json()["access_tokens"][0]["network_policy"]
        == first["id"]
    )
    assert outcome(root.send("DELETE", path)) == "network_policy_in_use"
    assert root.send("DELETE", f"/access-tokens/{token_id}").status == 204
    assert root.send("DELETE", path).status == 204

    assert create(root, LOCAL, first["slug"]).json()["id"] != first["id"]
    for response in (root.send("GET", path), root.send("DELETE", path), issue(root, first["id"]), issue(root, "none")):
        assert outcome(response) == "network_policy_not_found"


def test_invalid_policies_are_rejected_with_the_reason(server):
    for slug, rules, status, text in [
        ("Office", {"public_net": {"cidrs": LOCAL}}, 400, "lowercase"),
        ("a", {"public_net": {"cidrs": ["10.0.0.5/8"]}}, 400, "use 10.0.0.0/8 for the network"),
        ("a", {"public_net": {"cidrs": ["office"]}}, 400, "not an IP address"),
        ("a", {"public_net": {"cidrs": LOCAL, "deny": LOCAL}}, 400, "unknown field `deny`"),
        ("a", {"public_net": {"cidrs": LOCAL * 65}}, 422, "1 to 64"),
        ("a", {}, 422, "1 to 64"),
        ("a", {"public_net": {"cidrs": LOCAL}, "private_net": {"aws": {"vpce_ids": ["vpce-1"]}}}, 422, "PrivateLink"),
    ]:
        response = server.basin().send("POST", "/network-policies", {"slug": slug, "policy": rules})
        assert response.status == status and text in response.json()["message"], response


def test_a_bound_token_issues_only_tokens_with_its_own_policy(server):
    _, secret = bound_token(server, LOCAL)
    client = server.basin(token=secret)
    everywhere = create(client, ["0.0.0.0/0"]).json()
    assert outcome(issue(client, everywhere["slug"])) == outcome(issue(client, everywhere["id"])) == "permission_denied"
    child = issue(client, None).json()["access_token"]
    assert (list_basins(server, child), request_from("127.0.0.9", server, child)) == (200, "network_policy_denied")


@pytest.mark.parametrize(("cidrs", "is_allowed"), [(LOCAL, True), (OFFICE, False)])
@pytest.mark.smoke
def test_every_http_protocol_enforces_the_policy(server, cidrs, is_allowed):
    basin, (_, secret) = server.basin().create_basin().name, bound_token(server, cidrs)
    stream = server.basin(basin).create_stream()
    headers, status = {"authorization": f"Bearer {secret}"}, 200 if is_allowed else 403
    appended = server.basin(basin, secret).stream(stream.name).append("x")
    assert outcome(appended) == (200 if is_allowed else "network_policy_denied")
    assert is_allowed or "127.0.0.1" in appended.json()["message"]
    for session in (Session.append(stream, headers), Session.read(stream, headers, seq_num=0)):
        with session:
            session.read_head()
            assert session.status == status
    with h2_client.Client(server.target) as client:
        # The connection's cached results for one token must not apply to the next.
        for token, expected in [(ROOT, 200), (secret, status), (ROOT, 200), (secret, status)]:
            assert client.request("GET", "/v1/basins", [("authorization", f"Bearer {token}")]) == expected
    call = raw_grpc.call(server.target, "/millrace.v1.BasinService/ListBasins", raw_grpc.framed(b""), headers)
    assert call.status == (0 if is_allowed else PERMISSION_DENIED)


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_every_sasl_mechanism_enforces_the_policy(server, mechanism):
    errors = []
    allowed, denied = (
        with_settings(
            server, credentials(mechanism, *bound_token(server, cidrs)) | {"error_cb": errors.append}
        ).producer()
        for cidrs in (LOCAL, OFFICE)
    )
    # Polling runs the callbacks that provide the bearer token and report errors.
    allowed.poll(0)
    assert allowed.list_topics(timeout=30).brokers

    def is_denied():
        denied.poll(0.05)
        return any("does not allow requests from 127.0.0.1" in error.str() for error in errors)

    denied.produce("topic", b"starts a connection")
    wait_until(is_denied, "the client reports the denial", interval=0)
    denied.purge()


def test_a_denial_is_reported_only_to_a_client_that_knows_the_secret(server):
    token_id, _ = bound_token(server, OFFICE)
    response = scram(server.connect(), token_id, "wrong")
    assert response.error_code == FAILED and "network policy" not in response.error_message


def test_x_forwarded_for_is_believed_only_from_a_trusted_proxy(server):
    _, secret = bound_token(server, OFFICE)
    for source, forwarded, is_allowed in [
        (HTTP_PROXY, "192.0.2.7", True),
        (HTTP_PROXY, f"198.51.100.1, [2001:db8::7]:443, {HTTP_PROXY}", True),
        (HTTP_PROXY, "192.0.2.7, 198.51.100.1", False),
        (HTTP_PROXY, "192.0.2.7, unknown", False),
        (HTTP_PROXY, None, False),
        ("127.0.0.1", "192.0.2.7", False),
    ]:
        expected = 200 if is_allowed else "network_policy_denied"
        assert request_from(source, server, secret, forwarded=forwarded) == expected, (source, forwarded)


def test_the_proxy_protocol_is_required_from_listed_peers_and_refused_from_others(server):
    _, secret = bound_token(server, OFFICE)
    health_check = V2_SIGNATURE + b"\x20\0\0\0"
    for header, expected in [
        (b"PROXY TCP4 192.0.2.7 10.0.0.1 40000 8080\r\n", 200),
        (b"PROXY TCP6 ::ffff:192.0.2.7 ::1 40000 8080\r\n", 200),
        (proxy_v2("192.0.2.7", b"\x04\0\x02ab"), 200),
        (proxy_v2("2001:db8::7"), 200),
        (proxy_v2("198.51.100.1"), "network_policy_denied"),
        (b"PROXY UNKNOWN\r\n", "network_policy_denied"),
        (health_check, "network_policy_denied"),
        (b"", "closed"),
        (b"PROXY TCP4 192.0.2.7\r\n", "closed"),
        (b"PROXY " + b" " * 200, "closed"),
        (V2_SIGNATURE + b"\x21\x11\0\x04abcd", "closed"),
        (proxy_v2("192.0.2.7", bytes(5000)), "closed"),
    ]:
        # A TCP proxy passes on a forged header.
        assert request_from(TCP_PROXY, server, secret, header, "192.0.2.7") == expected, header
    assert request_from(TCP_PROXY, server, ROOT, health_check) == 200
    with connect_from("127.0.0.1", server, server.port, b"PROXY TCP4 192.0.2.7 10.0.0.1 40000 8080\r\n") as forged:
        assert forged.recv(100).startswith(b"HTTP/1.1 400")


@pytest.mark.parametrize(("address", "error_code"), [("192.0.2.7", 0), ("198.51.100.1", FAILED)])
def test_kafka_clients_behind_a_proxy_have_the_address_in_its_header(server, address, error_code):
    token_id, secret = bound_token(server, OFFICE)
    connection = server.connect()
    connection.socket.close()
    connection.socket = connect_from(TCP_PROXY, server, server.kafka_port, proxy_v2(address))
    assert connection.call("SaslHandshake", 1, mechanism="PLAIN").error_code == 0
    assert exchange(connection, f"\0{token_id}\0{secret}").error_code == error_code


def test_the_metrics_page_enforces_the_policy_on_a_dual_stack_listener(tmp_path, driver):
    if not socket.has_dualstack_ipv6():
        pytest.skip("needs IPv6")
    server = Millrace(tmp_path / "data", driver, ["--shards", "1", "--insecure"])
    server.host, server.environment = "[::ffff:127.0.0.1]", {"MILLRACE_ROOT_TOKEN": ROOT}
    with server:
        account = AuthorizedBasin(f"http://127.0.0.1:{server.port}", "any-basin", ROOT)
        for cidrs, expected in [(LOCAL, 200), (["::/0"], "network_policy_denied")]:
            secret = issue(account, create(account, cidrs).json()["id"]).json()["access_token"]
            response = raw_http.request(account.target, "GET", "/metrics", {"authorization": f"Bearer {secret}"})
            assert outcome(response) == expected


@pytest.mark.full
def test_policies_survive_a_crash_and_a_restore_from_the_tier(tmp_path, driver):
    def is_in_catalog(text):
        catalogs = (tmp_path / "tier/catalog/00000000").glob("*")
        return subprocess.run(["grep", "-qsF", text, "/dev/null", *catalogs], check=False).returncode == 0

    with KafkaNode(tmp_path, driver, tier=True, root_token=ROOT) as server:
        (_, allowed), (last_id, denied) = bound_token(ready(server), LOCAL), bound_token(server, OFFICE)
        ready(server.restart())
        assert (list_basins(server, allowed), list_basins(server, denied)) == (200, "network_policy_denied")
        wait_until(lambda: is_in_catalog(last_id), "the tokens are in the tier", 60)
        wait_until(lambda: count_groups_with_catalog(tmp_path / "tier") == 1 + 16, "every group has a catalog", 60)
    restore = ["restore", "--from", f"file:{tmp_path}/tier", "--data", tmp_path / "new", "--shards", "2", "--force"]
    subprocess.run([binary(), *restore], check=True, timeout=120)
    with KafkaNode(tmp_path, driver, tier=True, root_token=ROOT, name="new") as server:
        ready(server)
        assert (list_basins(server, allowed), list_basins(server, denied)) == (200, "network_policy_denied")


@pytest.mark.full
def test_a_cluster_decides_races_and_keeps_its_policies_after_a_failover(tmp_path, driver):
    with KafkaCluster(tmp_path, driver, root_token=ROOT) as cluster, concurrent.futures.ThreadPoolExecutor() as pool:
        first, second, third = (node.basin() for node in cluster.nodes)
        for _ in range(20):
            policy = create(first, LOCAL).json()["id"]
            issued, deleted = pool.submit(issue, second, policy), third.send("DELETE", f"/network-policies/{policy}")
            assert (issued.result().status, deleted.status) != (201, 204)
        (_, allowed), (_, denied) = bound_token(cluster.nodes[0], LOCAL), bound_token(cluster.nodes[0], OFFICE)
        cluster.move_all_leaders_to(cluster.nodes[0])
        cluster.nodes[0].kill()
        for node in cluster.nodes[1:]:
            wait_until(lambda: list_basins(node, allowed) == 200, "the allowed token works")
            wait_until(lambda: list_basins(node, denied) == "network_policy_denied", "the other token is denied")
