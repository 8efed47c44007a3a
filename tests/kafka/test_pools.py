"""Every pool in docs/reference/pools.md has shares, a reserve for root, and a way to free it.

That table is generated from the server's list of pools, so a new pool fails here until it has a test. All teams of a
scenario use the same basin.
"""

import concurrent.futures
import http.client
import itertools
import pathlib
import select

import pytest

from harness.kafka.raw_groups import MEMBER_ID_REQUIRED, GroupClient
from harness.protocols import grpc_client, raw_grpc, raw_http
from harness.protocols.raw_http import Session, unique
from harness.protocols.raw_subscription import Subscription
from harness.servers.millrace_process import wait_until
from test_security import ROOT, credentials

REPOSITORY = pathlib.Path(__file__).resolve().parents[2]
BASIN = "shared-basin"
EXTENSIONS = ["alter-limits", "manage-consumers", "create-network-policy"]


def declared_pools():
    page = (REPOSITORY / "docs/reference/pools.md").read_text()
    table = page.split("| Pool | Size | Share |")[1].split("\n\n")[0]
    return [row.split(" | ")[0].removeprefix("| ") for row in table.splitlines()[2:]]


class Client:
    """A principal whose names start with `prefix`."""

    def __init__(self, server, name, secret, prefix):
        self.server, self.name, self.secret, self.prefix = server, name, secret, prefix
        self.http = server.basin(BASIN, secret)
        self.headers = {"authorization": f"Bearer {secret}"}
        self.connection = None

    def issue(self, name, prefix):
        names = {kind: {"prefix": prefix} for kind in ("streams", "access_tokens")}
        groups = {group: {"read": True, "write": True} for group in ("account", "basin", "stream")}
        scope = {"basins": {"prefix": "shared-"}, **names, "op_groups": groups, "ops": EXTENSIONS}
        response = self.http.send("POST", "/access-tokens", {"id": name, "scope": scope})
        return Client(self.server, name, response.json()["access_token"], prefix) if is_taken(response) else None

    def new_name(self):
        return unique(self.prefix + "x")

    def kafka(self):
        if self.connection is None:
            self.connection = self.server.connect()
            assert self.connection.authenticate(f"{self.name}@{BASIN}", self.secret).error_code == 0
        return self.connection


def is_taken(response):
    assert response.status < 300 or response.code in ("quota_exhausted", "rate_limited"), response
    return response.status < 300


class Scenario:
    """A way to fill one pool. `take` returns a handle of what it has taken, or `None` if it was refused."""

    arguments = ()
    #: The number of units in the pool, if they are all equal.
    capacity = None
    #: True if the units outlive a restart. The others are freed by revoking their tokens.
    is_stored = False

    def __init__(self, root):
        self.root = root

    def free(self, clients, handles):
        # A revocation also removes the tokens that the client has issued, which come later in the list.
        for client in reversed(clients):
            assert self.root.http.send("DELETE", f"/access-tokens/{client.name}").status == 204


class Stored(Scenario):
    """Things that one request creates. The handle is the path that deletes them."""

    is_stored = True

    def free(self, clients, handles):
        assert all(self.root.http.send("DELETE", path).status < 300 for path in handles[:20])


class Connections(Scenario):
    arguments, capacity = ("--connections-max", 100), 100

    def take(self, client):
        connection = http.client.HTTPConnection(*raw_http.host_and_port(client.server.target), timeout=30)
        if is_taken(raw_http.request_on(connection, "GET", "/v1/basins", client.headers)):
            return connection
        connection.close()
        return None


class Sessions(Scenario):
    arguments, capacity = ("--sessions-max", 40), 40
    counts = itertools.count(1)

    def open(self, client):
        client.http.send("PUT", f"/streams/{client.prefix}s", {})
        # Sessions with the same limits would share one place among the waiting readers.
        limits = {"count": next(self.counts), "wait": 600}
        return Session.read(client.http.stream(f"{client.prefix}s"), client.headers, tail_offset=0, **limits)

    def take(self, client):
        session = self.open(client)
        return session if session.read_head() == 200 else session.socket.close()


class WaitingReaders(Sessions):
    arguments, capacity = ("--readers-max", 40), 40

    def take(self, client):
        before = client.server.metric("millrace_shard_readers")
        session = self.open(client)

        def outcome():
            if select.select([session.socket], [], [], 0)[0]:
                session.received += session.socket.recv(65536)
            if b"rate_limited" in session.received:
                return "refused"
            return client.server.metric("millrace_shard_readers") > before and "waits"

        return session if wait_until(outcome, "the reader waits or is refused") == "waits" else session.socket.close()

    def free(self, clients, handles):
        super().free(clients, handles)
        wait_until(lambda: self.root.server.metric("millrace_shard_readers") < 10, "the readers have ended")


class Subscriptions(Scenario):
    capacity = 256

    def prefix(self, client):
        return client.new_name()

    def take(self, client):
        subscription = Subscription(client.http, client.headers, prefix=self.prefix(client))
        if subscription.status == 200:
            return subscription
        assert subscription.refusal() == (429, "rate_limited")
        return None


class MatchingSubscriptions(Subscriptions):
    capacity = 32
    has_common_names = True

    def prefix(self, client):
        return "common."


class Basins(Stored):
    arguments, capacity = ("--basins-max", 50), 50

    def take(self, client):
        path = f"/basins/{unique('shared')}"
        return path if is_taken(client.http.send("PUT", path, {})) else None


class Streams(Stored):
    arguments, capacity = ("--streams-max", 100), 100

    def take(self, client):
        name = client.new_name()
        return f"/streams/{name}" if is_taken(client.http.send("POST", "/streams", {"stream": name})) else None


class Tokens(Stored):
    capacity = 10_000

    def take(self, client):
        token = {"id": client.new_name(), "scope": {"ops": ["list-basins"]}}
        return f"/access-tokens/{token['id']}" if is_taken(client.http.send("POST", "/access-tokens", token)) else None


class NetworkPolicies(Stored):
    capacity = 1_000

    def take(self, client):
        policy = {"slug": unique("policy"), "policy": {"public_net": {"cidrs": ["10.0.0.0/8"]}}}
        response = client.http.send("POST", "/network-policies", policy)
        return f"/network-policies/{policy['slug']}" if is_taken(response) else None


class RateLimits(Stored):
    capacity = 4_096

    def take(self, client):
        path = f"/rate-limits?principal={client.new_name()}"
        return path if is_taken(client.http.send("PUT", path, {"sessions": 1})) else None


class BasinConsumers(Stored):
    capacity = 100

    def take(self, client):
        name = client.new_name()
        response = client.http.send("POST", "/consumers", {"consumer": name, "prefix": name})
        return f"/consumers/{name}" if is_taken(response) else None


class IdempotencyKeys(Scenario):
    arguments, is_stored = ("--idempotency-bytes-max", "64KiB"), True

    def take(self, client):
        stream = client.http.stream(f"{client.prefix}s")
        response = stream.append("x", idempotency_key=client.new_name())
        if response.status == 404:
            assert stream.send("PUT", "", {}).status == 201
            return self.take(client)
        return is_taken(response)

    def free(self, clients, handles):
        self.root.server.arguments += ["--idempotency-window", "1s"]
        self.root.server.restart()


class KafkaState(Scenario):
    arguments = ("--kafka-state-bytes-max", "1MiB")


class Topics(KafkaState):
    is_stored = True

    def take(self, client):
        setting = {"name": "leader.replication.throttled.replicas", "value": ",".join(["0:1"] * 250)}
        topic = {"name": client.new_name(), "num_partitions": 1, "replication_factor": -1, "configs": [setting]}
        result = client.kafka().call("CreateTopics", 5, topics=[topic], timeout_ms=30_000).topics[0]
        assert result.error_code == 0 or "share" in result.error_message, result
        return None if result.error_code else topic["name"]

    def free(self, clients, handles):
        for client, names in [(clients[0], handles[:1]), (self.root, handles[1:20])]:
            deleted = client.kafka().call("DeleteTopics", 5, topic_names=names, timeout_ms=30_000)
            assert not any(topic.error_code for topic in deleted.responses)


class Offsets(KafkaState):
    is_stored = True

    def take(self, client):
        topic = {"name": f"{client.prefix}topic", "num_partitions": 1, "replication_factor": -1}
        client.kafka().call("CreateTopics", 5, topics=[topic], timeout_ms=30_000)
        group = GroupClient(client.server, client.new_name(), connection=client.kafka())
        return None if any(group.commit({(topic["name"], 0): 1}, metadata="m" * 4_000)) else group.group

    def free(self, clients, handles):
        assert not GroupClient(None, handles[0], connection=clients[0].kafka()).delete()
        assert not any(GroupClient(None, name, connection=self.root.kafka()).delete() for name in handles[1:20])


class GroupMembers(KafkaState):
    def take(self, client):
        member = GroupClient(client.server, client.new_name(), connection=client.kafka())
        if member.join(session_timeout_ms=600_000).error_code != MEMBER_ID_REQUIRED:
            return None
        return member if member.join(session_timeout_ms=600_000, rebalance_timeout_ms=600_000).error_code == 0 else None


class TransactionalIds(KafkaState):
    is_stored = True

    def take(self, client):
        name = client.new_name().ljust(1_000, "x")
        fields = {"transaction_timeout_ms": 900_000, "producer_id": -1, "producer_epoch": -1}
        return None if client.kafka().call("InitProducerId", 4, transactional_id=name, **fields).error_code else name

    def free(self, clients, handles):
        self.root.server.arguments += ["--kafka-transactional-id-retention", "1s"]
        self.root.server.restart()


SCENARIOS = {
    "Authenticated connections": Connections,
    "Sessions": Sessions,
    "Readers that wait at the tail": WaitingReaders,
    "Unnamed subscriptions of a basin": Subscriptions,
    "Unnamed subscriptions that match one stream": MatchingSubscriptions,
    "Basins": Basins,
    "Streams": Streams,
    "Access tokens": Tokens,
    "Network policies": NetworkPolicies,
    "Rate limits of single names": RateLimits,
    "Named consumers of a basin": BasinConsumers,
    "Topics": Topics,
    "Consumer groups and their offsets": Offsets,
    "Memory for the members of consumer groups": GroupMembers,
    "Transactional IDs": TransactionalIds,
    "Idempotency keys": IdempotencyKeys,
}
SLOW = {Tokens, NetworkPolicies, RateLimits, IdempotencyKeys}
# More than any of these pools holds.
UNITS_MAX = 20_000

# The pools that one request at a time cannot fill in reasonable time, each with the file and the name of its test.
COORDINATORS = "crates/kafka-coordinators/src"
TESTED_ELSEWHERE = {
    "Worker memory": ("tests/hardening/test_memory_limit.py", "test_one_token_leaves_memory_for_another"),
    "Partitions that waiting Kafka consumers watch": ("engine/src/shard/tests/watch.rs", "one_holder_cannot_watch"),
    "Requests that wait for a lease": ("tests/kafka/test_pools.py", "test_requests_that_wait_for_a_lease"),
    "Stored grants": ("crates/registry/src/grants.rs", "grantors_at_their_limit_leave_room_for_others"),
    "Named consumers": ("crates/registry/src/consumers/tests.rs", "basins_that_take_all_they_can_leave_room"),
    "Members of all consumers": ("engine/src/shard/tests/consumers/members.rs", "a_principal_at_its_share_of_members"),
    "Reserved positions of consumers": ("engine/src/shard/tests/consumers.rs", "a_basin_at_its_share_of_positions"),
    "Consumer groups with members": (f"{COORDINATORS}/consumer_groups/tests/bounds.rs", "groups_with_members_are"),
    "Requests that wait for other members": ("server/kafka/src/consumer_groups/wait_permits.rs", "one_holder_has_room"),
    "Unfinished transactions": (f"{COORDINATORS}/transactions/tests/bounds.rs", "participants_are_bounded"),
    "Idempotent Kafka producers": ("engine/src/stream/table/producers.rs", "a_partition_that_a_principal_created"),
    "Audit records that wait for the log": ("server/node/src/audit/queue.rs", "a_flood_from_one_principal"),
}


def start(start_node, *arguments):
    """Starts a node, and returns its root client."""
    server = start_node("--shards", 1, "--workers", 1, *arguments, root_token=ROOT)
    server.client_settings = credentials("PLAIN", "root", ROOT)
    wait_until(lambda: server.basin().send("PUT", f"/basins/{BASIN}", {}).status < 300, "the basin exists")
    return Client(server, "root", ROOT, "root.")


def fill(scenario, clients):
    """Lets the clients take turns until one is refused, and returns what they have taken."""
    attempts = map(scenario.take, itertools.islice(itertools.cycle(clients), UNITS_MAX))
    taken = list(itertools.takewhile(bool, attempts))
    assert len(taken) < UNITS_MAX, "the pool has a limit"
    return taken


def test_every_pool_has_a_test():
    assert sorted(declared_pools()) == sorted([*SCENARIOS, *TESTED_ELSEWHERE])
    for path, name in TESTED_ELSEWHERE.values():
        source = (REPOSITORY / path).read_text()
        assert f"fn {name}" in source or f"def {name}" in source, name


@pytest.mark.parametrize(
    "kind",
    [pytest.param(kind, id=kind.__name__, marks=[pytest.mark.full] * (kind in SLOW)) for kind in SCENARIOS.values()],
)
# Filling a pool takes up to 10,000 requests. Each has its own timeout, so the test fails only without progress.
@pytest.mark.timeout(0)
def test_a_pool_has_shares_and_a_reserve_and_can_be_freed(start_node, kind):
    root = start(start_node, *kind.arguments)
    scenario = kind(root)
    prefixes = ["common."] * 9 if hasattr(kind, "has_common_names") else [f"team-{number}." for number in range(9)]
    noisy, quiet, *others, last = teams = [root.issue(f"team-{n}", prefix) for n, prefix in enumerate(prefixes)]
    issued = noisy.issue(noisy.new_name(), noisy.prefix)
    issued_in_turn = issued.issue(issued.new_name(), issued.prefix)

    taken = fill(scenario, [noisy, issued])
    assert len(taken) >= (0.85 * kind.capacity if kind.capacity else 20), "one user can use nearly everything"
    if kind.is_stored:
        root.server.restart()
        for client in (root, noisy, issued):
            client.connection = None
        wait_until(lambda: root.http.send("GET", "/streams").status == 200, "the node has recovered")
    assert not scenario.take(issued_in_turn), "a token has its issuer's share"
    kept = [scenario.take(quiet)]
    assert all(kept), "another team in the same basin finds room"

    kept += [fill(scenario, [team]) for team in others]
    assert not scenario.take(last), "the teams have taken all that they can"
    kept.append(scenario.take(root))
    assert kept[-1], "root has a reserve"

    scenario.free([noisy, issued], taken)
    for client in teams:
        client.connection = None
    wait_until(lambda: scenario.take(last), "the operator has freed the pool", 60)


def test_the_partitions_of_a_topic_count_towards_the_streams_of_its_creator(start_node):
    root = start(start_node, "--streams-max", 100)
    noisy, quiet = (root.issue(name, f"{name}.") for name in ("noisy", "quiet"))
    topic = {"name": "noisy.topic", "num_partitions": 100, "replication_factor": -1}
    assert "share" in noisy.kafka().call("CreateTopics", 5, topics=[topic], timeout_ms=30_000).topics[0].error_message
    assert [bool(Streams(root).take(client)) for client in (noisy, quiet)] == [False, True]


def follow(client, prefix):
    return is_taken(client.http.send("POST", "/consumers", {"consumer": client.new_name(), "prefix": prefix}))


@pytest.mark.parametrize("follower", ["team", "root"])
def test_the_positions_in_the_streams_of_one_team_leave_room_in_its_basin(start_node, follower):
    root = start(start_node, "--streams-max", 400)
    noisy, quiet = (root.issue(name, f"{name}.") for name in ("noisy", "quiet"))
    assert all(follow(noisy if follower == "team" else root, "noisy.") for _ in range(24))
    assert 40 <= len(fill(Streams(root), [noisy])) < 3 * 400 / 24
    for client in (quiet, root):
        assert follow(client, client.prefix) and all(Streams(root).take(client) for _ in range(12))
        assert follow(client, client.prefix)


def test_the_consumers_of_a_team_do_not_take_the_streams_that_its_share_leaves(start_node):
    root = start(start_node, "--streams-max", 100)
    noisy, quiet = (root.issue(name, f"{name}.") for name in ("noisy", "quiet"))
    assert all(Streams(root).take(noisy) for _ in range(80))
    assert not follow(noisy, "noisy."), "its positions would count as the last 20 streams"
    wait_until(lambda: Streams(root).take(quiet), "the positions are released")


def test_the_rate_limits_of_a_lead_bound_the_sum_of_its_tokens(start_node):
    root = start(start_node, "--token-limits", "bytes-per-second=1")
    lead, other = (root.issue(name, f"{name}.") for name in ("lead", "other"))
    first, second, third, fourth = (lead.issue(f"lead.{number}", "lead.") for number in range(4))
    grandchild = first.issue("lead.grandchild", "lead.")

    def append(client):
        client.http.send("PUT", f"/streams/{client.prefix}s", {})
        return client.http.stream(f"{client.prefix}s").append("x" * 10_000).status

    assert [append(client) for client in (first, first, second)] == [200, 429, 200], "the defaults are separate"
    assert root.http.send("PUT", "/rate-limits?principal=lead", {"bytes_per_second": 1, "sessions": 1}).status == 200
    assert [append(client) for client in (third, fourth, grandchild, lead, other)] == [200, 429, 429, 429, 200]
    with Sessions(root).take(first):
        assert not Sessions(root).take(second)
    assert root.http.send("DELETE", "/rate-limits?principal=lead").status == 204
    assert append(fourth) == 200


@pytest.mark.full
def test_requests_that_wait_for_a_lease_have_shares(start_node):
    root = start(start_node)
    noisy, quiet = (root.issue(name, "common.") for name in ("noisy", "quiet"))
    root.http.create_stream(name="common.leased")

    def acquire(client, wait_ms):
        lease = {"holder": client.name, "duration_ms": 300_000, "wait_ms": wait_ms}
        return client.http.send("POST", "/streams/common.leased/lease", lease, timeout=90).status

    assert acquire(root, 0) == 200
    with concurrent.futures.ThreadPoolExecutor(950) as pool:
        waits = [pool.submit(acquire, noisy, 60_000) for _ in range(950)]
        assert next(concurrent.futures.as_completed(waits)).result() == 429
        assert acquire(quiet, 2_000) == acquire(root, 2_000) == 409
        Scenario(root).free([noisy], [])
        assert {wait.result() for wait in waits} == {401, 429}


def test_shares_apply_on_every_node_of_a_cluster(start_cluster):
    cluster = start_cluster("--basins-max", 20, root_token=ROOT)
    wait_until(lambda: cluster.basin().send("PUT", f"/basins/{BASIN}", {}).status < 300, "the basin exists")
    root = Client(cluster.nodes[0], "root", ROOT, "root.")
    noisy, quiet = (root.issue(name, f"{name}.") for name in ("noisy", "quiet"))
    on_each_node = [Client(node, noisy.name, noisy.secret, noisy.prefix) for node in cluster.nodes]
    assert len(fill(Basins(root), on_each_node)) == 16
    assert not any(map(Basins(root).take, on_each_node)) and Basins(root).take(quiet)


@pytest.mark.parametrize("protocol", ["http", "grpc"])
def test_a_team_lead_can_revoke_the_token_that_holds_all_its_connections(start_node, protocol):
    server = start_node("--workers", 1, "--connections-max", 20, root_token=ROOT)
    lead = Client(server, "root", ROOT, "").issue("team.lead", "team.")
    leaked = lead.issue("team.leaked", "team.")
    held = list(iter(lambda: Connections(lead).take(leaked), None))
    assert not is_taken(lead.http.send("GET", "/access-tokens"))
    if protocol == "http":
        assert lead.http.send("DELETE", "/access-tokens/team.leaked").status == 204
    else:
        with grpc_client.plain(server.target) as channel:
            revoke = channel.unary_unary("/millrace.v1.AccessTokenService/RevokeAccessToken")
            revoke(raw_grpc.field(1, b"team.leaked"), timeout=30, metadata=list(lead.headers.items()))
    wait_until(lambda: is_taken(lead.http.send("GET", "/access-tokens")), "the connections are freed")
    for connection in held:
        connection.close()
