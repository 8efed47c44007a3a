"""The permission table of the HTTP, admin and gRPC APIs. tests/kafka/test_kafka_permission_table.py has that of Kafka.

Each request is sent by a principal that has exactly what its row lists, and by one that lacks exactly one of those
permissions. The latter has every other operation on everything, and the missing operation on other resources.
"""

import dataclasses
import functools

import grpc
import pytest

from harness.checks import openapi
from harness.protocols import raw_http
from harness.protocols.grpc_client import ReflectionClient, plain
from harness.servers.millrace_process import Millrace, free_port
from test_access_tokens import ROOT, TokenClient

pytestmark = [pytest.mark.millrace_only, pytest.mark.smoke]

BASIN, SPARE = "table-basin", "spare-basin"
SETS = ("basins", "streams", "groups", "transactional_ids", "principals", "consumers")
EVERYWHERE = {key: {"prefix": ""} for key in SETS}


@dataclasses.dataclass(frozen=True)
class Need:
    """Any one of `ops` in `basin`, on the name or `prefix*` of one kind. An omitted part is not checked."""

    ops: str
    basin: str = ""
    kind: str = ""
    name: str = ""

    def grant(self, op):
        named = {"basins": self.basin, self.kind: self.name}
        return {"ops": [op], **EVERYWHERE, **{key: resource_set(name) for key, name in named.items() if name}}

    def everything_else(self, all_ops):
        ops = self.ops.split()
        grants = [{"ops": [op for op in all_ops if op not in ops], **EVERYWHERE}]
        for key in filter(None, (self.basin and "basins", self.kind)):
            grants.append({"ops": ops, **EVERYWHERE, key: {"prefix": "other"}})
        return grants


def resource_set(pattern):
    return {"prefix": pattern[:-1]} if pattern.endswith("*") else {"exact": pattern}


def stream(ops, name="absent"):
    return Need(ops, BASIN, "streams", name)


def topic(ops, name="topic"):
    return stream(ops, name + "/*")


def group(ops):
    return Need(ops, BASIN, "groups", "group")


def consumer(ops, name="absent"):
    return Need(ops, BASIN, "consumers", name)


def principal(ops, name="someone"):
    return Need(ops, "", "principals", name)


def row(request, *needs, body=None, also=()):
    """`also` are further permissions that the request may use, and whose absence it does not report with 403."""
    return request, needs, body, also


LEASE, KAFKA = "/v1/streams/absent/lease", "/v1/admin/kafka"
VIEW_GROUP = "describe-group consume-group delete-group"
ENTRY = {"id": 1, "basin": BASIN, "stream": "absent"}
RECORDS = {"records": [{"body": "aGk="}]}
RESTORE_STREAM = {"begin": {"destination": {"stream": "copy"}, "config": {}}}
RESTORE_PARTITION = {"begin": {"destination": {"partition": ["copy", 0]}, "config": {}}}
RESERVE_TOPIC = {"reserve_topic": {"topic": "copy", "partitions_count": 1, "settings": {}}}
PUBLISH_TOPIC = {"publish_topic": {"topic": "copy"}}
# To pass an operation on, a principal must hold it.
HARMLESS, HELD = {"ops": ["list-locations"]}, Need("list-locations")

ADMINISTRATOR = [
    *(Need(op) for op in ("account-metrics", "list-locations", "get-default-location", "set-default-location")),
    *(Need(op, "*") for op in ("list-basins", "create-basin", "delete-basin", "reconfigure-basin")),
    *(Need(op, "*") for op in ("get-basin-config", "basin-metrics", "list-streams")),
    *(Need(op, "*", "streams", "*") for op in ("create-stream", "delete-stream", "reconfigure-stream")),
    *(Need(op, "*", "streams", "*") for op in ("get-stream-config", "stream-metrics", "check-tail")),
    *(Need(op, "*", "streams", "*") for op in ("append", "read", "trim", "fence")),
    *(principal(op, "*") for op in ("issue-access-token", "revoke-access-token", "list-access-tokens")),
]
HTTP = [
    *(row(f"GET {path}") for path in "/ /health /ping /livez /readyz /caughtupz /openapi.json".split()),
    row("GET /metrics", Need("account-metrics")),
    row("POST /v1/backup", Need("backup")),
    row("POST /v1/restore", stream("restore", "copy"), body={"source": "", "step": RESTORE_STREAM}),
    row("POST /v1/restore", topic("restore", "copy"), body={"source": "", "step": RESTORE_PARTITION}),
    row("POST /v1/restore", topic("restore", "copy"), body={"source": "", "step": RESERVE_TOPIC}),
    row("POST /v1/restore", topic("restore", "copy"), body={"source": "", "step": PUBLISH_TOPIC}),
    row("GET /v1/basins", Need("list-basins")),
    row("POST /v1/basins", Need("create-basin", SPARE), body={"basin": SPARE}),
    row(f"GET /v1/basins/{SPARE}", Need("get-basin-config", SPARE)),
    row(f"PUT /v1/basins/{SPARE}", Need("create-basin", SPARE), Need("reconfigure-basin", SPARE)),
    row(f"PATCH /v1/basins/{SPARE}", Need("reconfigure-basin", SPARE), body={}),
    row(f"DELETE /v1/basins/{SPARE}", Need("delete-basin", SPARE)),
    row("GET /v1/streams", Need("list-streams", BASIN)),
    row("POST /v1/streams", stream("create-stream", "new"), body={"stream": "new"}),
    row("GET /v1/streams/absent", stream("get-stream-config")),
    row("PUT /v1/streams/new", stream("create-stream", "new"), stream("reconfigure-stream", "new")),
    row("PATCH /v1/streams/absent", stream("reconfigure-stream"), body={}),
    row("DELETE /v1/streams/absent", stream("delete-stream")),
    row("PATCH /v1/streams/absent/incarnations/1", stream("reconfigure-stream"), body={}),
    row("DELETE /v1/streams/absent/incarnations/1", stream("delete-stream")),
    row("GET /v1/streams/absent/description", stream("get-stream-config"), stream("check-tail")),
    row("GET /v1/streams/absent/records", stream("read")),
    row("GET /v1/streams/absent/records/tail", stream("check-tail")),
    row("POST /v1/appends", stream("append"), body={"entries": [{**ENTRY, "append": RECORDS}]}),
    row("POST /v1/appends", stream("check-tail read append trim fence"), body={"entries": [{**ENTRY, "locate": {}}]}),
    row("POST /v1/streams/absent/locate", stream("check-tail read append trim fence")),
    row("POST /v1/streams/absent/records", stream("append"), body=RECORDS),
    row("POST /v1/streams/absent/records", stream("fence"), body={"records": [raw_http.command("fence", "t")]}),
    row("POST /v1/streams/absent/records", stream("trim"), body={"records": [raw_http.command("trim", "\0" * 8)]}),
    row(f"POST /v1/{BASIN}/absent", stream("append"), body=RECORDS),
    row(f"GET {LEASE}", stream("check-tail fence")),
    row(f"POST {LEASE}", stream("fence"), body={"holder": "me", "duration_ms": 1000}),
    row(f"PUT {LEASE}", stream("fence"), body={"token": "t"}),
    row(f"DELETE {LEASE}?token=t", stream("fence")),
    row("POST /v1/streams/absent/epoch/clear", stream("fence"), body={"epoch": 1}),
    row("GET /v1/consumers", Need("consume manage-consumers", BASIN)),
    row(
        "POST /v1/consumers",
        consumer("manage-consumers", "new"),
        stream("read", "rooms/*"),
        stream("list-streams", "rooms/*"),
        body={"consumer": "new", "prefix": "rooms/"},
    ),
    row("GET /v1/consumers/absent", consumer("consume manage-consumers")),
    row("DELETE /v1/consumers/absent", consumer("manage-consumers")),
    row("GET /v1/consumers/absent/streams", consumer("consume manage-consumers")),
    row("POST /v1/consumers/absent/seek", consumer("manage-consumers"), body={"to": "now", "revision": 1}),
    row("POST /v1/consumers/absent/commit", consumer("consume"), body={"cursors": []}),
    # A permitted session would not end. test_subscriptions.py and test_consumers.py check the permissions on prefixes.
    row("GET /v1/subscription?consumer=absent", Need("read", BASIN), consumer("consume")),
    row("GET /v1/access-tokens", Need("list-access-tokens")),
    row("POST /v1/access-tokens", principal("issue-access-token"), HELD, body={"id": "someone", "scope": HARMLESS}),
    row("DELETE /v1/access-tokens/someone", principal("revoke-access-token")),
    row("GET /v1/grants", Need("list-grants")),
    row("POST /v1/grants", principal("alter-grants", "bob"), HELD, body={"principal": "bob", "grant": HARMLESS}),
    row("DELETE /v1/grants/GRANT", principal("alter-grants", "carol"), HELD),
    row("GET /v1/network-policies", Need("list-network-policies")),
    row("POST /v1/network-policies", Need("create-network-policy"), body={"slug": ""}),
    row("GET /v1/network-policies/absent", Need("get-network-policy")),
    row("DELETE /v1/network-policies/absent", Need("delete-network-policy")),
    row("GET /v1/metrics", Need("account-metrics")),
    row(f"GET /v1/metrics/{BASIN}", Need("basin-metrics", BASIN)),
    row(f"GET /v1/metrics/{BASIN}/absent", stream("stream-metrics")),
    row("GET /v1/rate-limits", Need("alter-limits")),
    row("PUT /v1/rate-limits?principal=someone", principal("alter-limits"), body={}),
    row(f"DELETE /v1/rate-limits?basin={BASIN}", Need("alter-limits", BASIN)),
    row("GET /v1/locations", Need("list-locations")),
    row("GET /v1/locations/default", Need("get-default-location")),
    row("PUT /v1/locations/default", Need("set-default-location"), body="here"),
    row("GET /v1/admin/identity"),
    row("GET /v1/admin/cluster", Need("account-metrics")),
    row("POST /v1/admin/cluster/commands", *ADMINISTRATOR, body={"type": "get-map", "digest": 0}),
    row("GET /v1/admin/history", Need("account-metrics")),
    row("GET /v1/admin/settings", Need("account-metrics", "*")),
    row("GET /v1/admin/unhealthy-consumers", Need("account-metrics")),
    row("GET /v1/admin/schemas/1", Need("read", BASIN)),
    row(f"GET {KAFKA}/topics", Need("list-streams", BASIN)),
    row(f"POST {KAFKA}/topics", topic("create-stream", "fresh"), body={"name": "fresh"}),
    row(f"GET {KAFKA}/topics/topic", Need("check-tail read append", BASIN)),
    row(f"DELETE {KAFKA}/topics/doomed", topic("delete-stream", "doomed")),
    row(f"GET {KAFKA}/topics/topic/config", topic("get-stream-config")),
    row(f"PATCH {KAFKA}/topics/topic/config", topic("reconfigure-stream"), body={"reset": ["retention.ms"]}),
    row(f"POST {KAFKA}/topics/topic/partitions", topic("create-stream"), body={"partitions_count": 2}),
    row(f"GET {KAFKA}/groups", Need(VIEW_GROUP, BASIN)),
    row(f"GET {KAFKA}/groups/group", Need(VIEW_GROUP, BASIN)),
    row(f"DELETE {KAFKA}/groups/group", group("delete-group"), also=[topic("read")]),
    row(f"DELETE {KAFKA}/groups/group/offsets?topic=topic", group("delete-group"), also=[topic("read")]),
    row(
        f"POST {KAFKA}/groups/group/offsets",
        group("consume-group"),
        topic("read"),
        body={"resets": [{"topic": "topic", "to": "earliest"}]},
    ),
    row(f"GET {KAFKA}/transactions", Need("describe-transaction use-transaction", BASIN)),
    row(f"GET {KAFKA}/aborted/absent", stream("read")),
]

ABSENT, INPUT = {"stream": "absent"}, {"stream": "absent", "records": [{"body": b"x"}]}
GRPC = [
    row("Subscribe", Need("read", BASIN), consumer("consume"), body={"basin": BASIN, "consumer": "absent"}),
    row("Commit", consumer("consume"), body={"basin": BASIN, "consumer": "absent"}),
    row("Ping", body={}),
    row("Locate", stream("check-tail read append trim fence"), body=ABSENT),
    row("CheckTail", stream("check-tail"), body=ABSENT),
    row("Append", stream("append"), body=INPUT),
    row("AppendOnce", stream("append"), body={**INPUT, "idempotency_key": "k"}),
    # A session checks each batch only once its stream has been found.
    row("AppendMany", stream("append"), body={"entries": [{"append": {"basin": BASIN, **INPUT}}]}),
    row("AppendSession", stream("append", "present"), body={**INPUT, "stream": "present"}),
    row("Read", stream("read"), body={**ABSENT, "seq_num": 0}),
    row("ReadSession", stream("read"), body={**ABSENT, "seq_num": 0}),
    row("AcquireLease", stream("fence"), body={**ABSENT, "holder": "me", "duration_ms": 1000}),
    row("RenewLease", stream("fence"), body={**ABSENT, "token": "t"}),
    row("ReleaseLease", stream("fence"), body={**ABSENT, "token": "t"}),
    row("ClearEpoch", stream("fence"), body={**ABSENT, "epoch": 1}),
    row("GetLease", stream("check-tail fence"), body=ABSENT),
]

TOPIC, GROUP, IN_SPARE = {"topic": "topic"}, {"group": "group"}, {"basin": SPARE}


def like(request, name, **body):
    """Returns the row of an RPC that needs the same permissions as an HTTP request."""
    ((_, needs, _, also),) = [entry for entry in HTTP if entry[0] == request]
    return name, needs, body, also


CONTROL_RPCS = [
    like("GET /v1/basins", "ListBasins"),
    like("POST /v1/basins", "CreateBasin", **IN_SPARE),
    like(f"GET /v1/basins/{SPARE}", "GetBasin", **IN_SPARE),
    like(f"PUT /v1/basins/{SPARE}", "EnsureBasin", **IN_SPARE),
    like(f"PATCH /v1/basins/{SPARE}", "ReconfigureBasin", **IN_SPARE),
    like(f"DELETE /v1/basins/{SPARE}", "DeleteBasin", **IN_SPARE),
    like("GET /v1/streams", "ListStreams"),
    like("POST /v1/streams", "CreateStream", stream="new"),
    like("GET /v1/streams/absent", "GetStream", **ABSENT),
    like("PUT /v1/streams/new", "EnsureStream", stream="new"),
    like("PATCH /v1/streams/absent", "ReconfigureStream", **ABSENT),
    like("DELETE /v1/streams/absent", "DeleteStream", **ABSENT),
    like("GET /v1/streams/absent/description", "DescribeStream", **ABSENT),
    like("GET /v1/consumers", "ListConsumers"),
    like("POST /v1/consumers", "CreateConsumer", consumer="new", prefix="rooms/"),
    like("GET /v1/consumers/absent", "GetConsumer", consumer="absent"),
    like("GET /v1/consumers/absent/streams", "ListConsumerStreams", consumer="absent"),
    like("POST /v1/consumers/absent/seek", "SeekConsumer", consumer="absent", timestamp=1, revision=1),
    like("DELETE /v1/consumers/absent", "DeleteConsumer", consumer="absent"),
    like("GET /v1/access-tokens", "ListAccessTokens"),
    like("POST /v1/access-tokens", "IssueAccessToken", id="someone", scope=HARMLESS),
    like("DELETE /v1/access-tokens/someone", "RevokeAccessToken", id="someone"),
    like("GET /v1/grants", "ListGrants"),
    like("POST /v1/grants", "AddGrant", principal="bob", grant=HARMLESS),
    like("DELETE /v1/grants/GRANT", "RemoveGrant"),
    like("GET /v1/network-policies", "ListNetworkPolicies"),
    like("POST /v1/network-policies", "CreateNetworkPolicy"),
    like("GET /v1/network-policies/absent", "GetNetworkPolicy", policy="absent"),
    like("DELETE /v1/network-policies/absent", "DeleteNetworkPolicy", policy="absent"),
    like("GET /v1/metrics", "GetAccountMetrics"),
    like(f"GET /v1/metrics/{BASIN}", "GetBasinMetrics"),
    like(f"GET /v1/metrics/{BASIN}/absent", "GetStreamMetrics", **ABSENT),
    like("GET /v1/rate-limits", "ListRateLimits"),
    like(f"DELETE /v1/rate-limits?basin={BASIN}", "SetRateLimits"),
    like(f"DELETE /v1/rate-limits?basin={BASIN}", "RemoveRateLimits"),
    like("GET /v1/locations", "ListLocations"),
    like("GET /v1/locations/default", "GetDefaultLocation"),
    like("PUT /v1/locations/default", "SetDefaultLocation", location="here"),
    like("GET /v1/admin/identity", "GetIdentity"),
    like("GET /v1/admin/cluster", "GetClusterStatus"),
    like("GET /v1/admin/history", "GetHistory"),
    like("GET /v1/admin/settings", "GetSettings"),
    like("GET /v1/admin/unhealthy-consumers", "ListUnhealthyConsumers"),
    like("GET /v1/admin/schemas/1", "GetSchema", id=1),
    like(f"GET {KAFKA}/topics", "ListTopics"),
    row("CreateTopic", topic("create-stream", "fresh-rpc"), body={"name": "fresh-rpc"}),
    like(f"GET {KAFKA}/topics/topic", "GetTopic", **TOPIC),
    row("DeleteTopic", topic("delete-stream", "doomed-rpc"), body={"topic": "doomed-rpc"}),
    like(f"GET {KAFKA}/topics/topic/config", "GetTopicConfig", **TOPIC),
    like(f"PATCH {KAFKA}/topics/topic/config", "ConfigureTopic", **TOPIC, reset=["retention.ms"]),
    row("AddPartitions", topic("create-stream", "grown"), body={"topic": "grown", "partitions_count": 2}),
    like(f"GET {KAFKA}/groups", "ListConsumerGroups"),
    like(f"GET {KAFKA}/groups/group", "GetConsumerGroup", **GROUP),
    like(f"DELETE {KAFKA}/groups/group", "DeleteConsumerGroup", **GROUP),
    like(f"DELETE {KAFKA}/groups/group/offsets?topic=topic", "DeleteOffsets", **GROUP, **TOPIC),
    like(f"POST {KAFKA}/groups/group/offsets", "ResetOffsets", **GROUP, resets=[{**TOPIC, "to": {"offset": 0}}]),
    like(f"GET {KAFKA}/transactions", "ListTransactions"),
    like(f"GET {KAFKA}/aborted/absent", "ListAbortedRecords", **ABSENT),
]


class Table:
    """A server with the resources that the rows name, and principals that are created on demand."""

    def __init__(self, target, channel):
        self.target, self.api = target, ReflectionClient(channel)
        self.root = TokenClient(target, BASIN, ROOT)
        self.root.send("POST", "/basins", {"basin": BASIN})
        self.root.create_stream(name="present")
        for name in ("topic", "doomed", "doomed-rpc", "grown"):
            assert self.root.send("POST", "/admin/kafka/topics", {"name": name}).status == 201
        self.grant_id = self.root.send("POST", "/grants", {"principal": "carol", "grant": HARMLESS}).json()["id"]
        other_grant = {"principal": "carol", "label": "rpc", "grant": HARMLESS}
        self.rpc_grant_id = self.root.send("POST", "/grants", other_grant).json()["id"]
        self.all_ops = self.root.send("GET", "/admin/identity").json()["operations"]
        self.lacking = functools.cache(lambda need: self.secret_with(need.everything_else(self.all_ops)))

    def secret_with(self, grants):
        name = raw_http.unique("principal")
        for grant in grants:
            assert self.root.send("POST", "/grants", {"principal": name, "grant": grant}).status == 200
        issued = self.root.send("POST", "/access-tokens", {"id": name, "scope": {}, "allow_empty_scope": True})
        return issued.json()["access_token"]

    def http_denial(self, secret, request, body):
        """Returns the message if the request is denied."""
        method, path = request.replace("GRANT", self.grant_id).split()
        client = TokenClient(self.target, BASIN, secret)
        if path.startswith("/v1/"):
            response = client.send(method, path.removeprefix("/v1"), body)
        else:
            response = raw_http.request(self.target, method, path, client.headers)
        assert response.status != 401, response
        if path == "/v1/appends":
            return response.json()["error"]["message"] if response.json().get("status") == 403 else None
        return response.json()["message"] if response.status == 403 else None

    def grpc_denial(self, secret, name, body):
        method = self.api.methods[name]
        body = {"id": self.rpc_grant_id} if name == "RemoveGrant" else body
        request = self.api.message(method.input_type.name)(**body)
        caller = self.api.in_basin(BASIN, ("authorization", f"Bearer {secret}"))
        try:
            response = caller.call(name, iter([request]) if method.client_streaming else request)
            if name == "AppendMany":
                error = next(response).results[0].error
                return error.message if error.detail.code == "permission_denied" else None
            if method.server_streaming:
                list(response)
        except grpc.RpcError as error:
            assert error.code() != grpc.StatusCode.UNAUTHENTICATED, error
            return error.details() if error.code() == grpc.StatusCode.PERMISSION_DENIED else None
        return None

    def check(self, denial, request, needs, body, also):
        for need in needs:
            message = denial(self.lacking(need), request, body)
            assert message and any(f"`{op}`" in message for op in need.ops.split()), (need, message)
        for choice in range(max((len(need.ops.split()) for need in needs), default=1)):
            grants = [need.grant(need.ops.split()[choice % len(need.ops.split())]) for need in (*needs, *also)]
            assert denial(self.secret_with(grants), request, body) is None, grants


@pytest.fixture(scope="module")
def table(tmp_path_factory, driver):
    arguments = ["--root-token", ROOT, "--auth", "required"]
    arguments += ["--kafka-listen", f"127.0.0.1:{free_port()}", "--kafka-basin", BASIN]
    server = Millrace(tmp_path_factory.mktemp("table") / "data", driver, arguments)
    with server, plain(server.target) as channel:
        yield Table(server.target, channel)


def test_every_route_and_method_has_a_row(table):
    document = openapi.Document(table.target)
    requests = [request.split() for request, *_ in HTTP]
    assert {(method, document.template(path)) for method, path in requests} == set(document.operations())


def test_every_rpc_has_a_row(table):
    assert {name for name, *_ in GRPC + CONTROL_RPCS} == set(table.api.methods)
    others = {name for name in table.api.services if not name.startswith("millrace.v1.")}
    assert all(name.startswith(("grpc.health.", "grpc.reflection.")) for name in others), others


@pytest.mark.parametrize("entry", HTTP, ids=lambda entry: entry[0])
def test_an_http_request_needs_exactly_the_permissions_of_its_row(table, entry):
    table.check(table.http_denial, *entry)


@pytest.mark.parametrize("entry", GRPC + CONTROL_RPCS, ids=lambda entry: entry[0])
def test_an_rpc_needs_exactly_the_permissions_of_its_row(table, entry):
    table.check(table.grpc_denial, *entry)
