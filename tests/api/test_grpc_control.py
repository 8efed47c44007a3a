"""Tests the control plane of `millrace.v1` with a generated Python client, and compares its results with HTTP's."""

import datetime
import importlib
import sys
import time

import grpc
import pytest
from google.protobuf import message_factory

from harness.checks import openapi
from harness.commands.external import run
from harness.protocols import grpc_client
from harness.protocols.raw_http import segment, unique
from harness.servers.millrace_process import ROOT as REPOSITORY
from harness.servers.millrace_process import Millrace, free_port, wait_until
from test_access_tokens import ROOT, TokenClient

pytestmark = pytest.mark.millrace_only

Code = grpc.StatusCode
BASIN, KAFKA = "control-basin", "/admin/kafka"
DATA_PLANE = ("RecordService", "LeaseService", "SubscriptionService")
COMPACTION = {"key_header": "id", "min_lag_ms": 1, "max_lag_ms": 2, "tombstone_retention_ms": 3}
COMPACTION |= {"min_dirty_ratio": 0.25, "min_dirty_bytes": 5, "min_dirty_age_ms": 6}
CONFIG = {"storage_class": "native", "retention_policy": {"age": 60}, "delete_on_empty": {"min_age_secs": 7000}}
CONFIG |= {"retention_bytes": 1 << 30, "compaction": COMPACTION}
CONFIG |= {"timestamping": {"mode": "TIMESTAMPING_MODE_CLIENT_PREFER", "uncapped": True}}


class GeneratedClient:
    """Calls the methods of the generated stubs by name, and fills in a missing `basin`."""

    def __init__(self, modules, channel, secret=None, basin=None):
        self.metadata = [("authorization", f"Bearer {secret}")] if secret else []
        self.basin, self.methods, self.stubs = basin, {}, {}
        for messages, stubs in modules:
            for name, service in messages.DESCRIPTOR.services_by_name.items():
                if name not in DATA_PLANE:
                    self.methods |= {method.name: method for method in service.methods}
                    self.stubs[name] = getattr(stubs, name + "Stub")(channel)

    def __getattr__(self, name):
        method = self.methods[name]

        def call(**fields):
            if "basin" in method.input_type.fields_by_name and "principal" not in fields:
                fields.setdefault("basin", self.basin)
            request = message_factory.GetMessageClass(method.input_type)(**fields)
            stub = getattr(self.stubs[method.containing_service.name], name)
            return stub(request, metadata=self.metadata, timeout=grpc_client.CALL_SECONDS_MAX)

        return call


@pytest.fixture(scope="module")
def modules(tmp_path_factory):
    folder, files = tmp_path_factory.mktemp("generated"), sorted((REPOSITORY / "proto/millrace/v1").glob("*.proto"))
    options = [f"-I{REPOSITORY / 'proto'}", f"--python_out={folder}", f"--grpc_python_out={folder}"]
    run(sys.executable, "-m", "grpc_tools.protoc", *options, *files)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        # The Python client has the same package, and searches the path for its other parts when it is loaded.
        importlib.reload(importlib.import_module("millrace"))
        names = [(f"millrace.v1.{file.stem}_pb2", f"millrace.v1.{file.stem}_pb2_grpc") for file in files]
        return [tuple(map(importlib.import_module, pair)) for pair in names]


@pytest.fixture(scope="module")
def server(tmp_path_factory, driver):
    arguments = ["--root-token", ROOT, "--auth", "required"]
    arguments += ["--kafka-listen", f"127.0.0.1:{free_port()}", "--kafka-basin", BASIN]
    with Millrace(tmp_path_factory.mktemp("control") / "data", driver, arguments) as server:
        assert TokenClient(server.target, BASIN, ROOT).send("PUT", f"/basins/{BASIN}").status in (200, 201)
        yield server


@pytest.fixture(scope="module")
def channel(server):
    with grpc_client.plain(server.target) as channel:
        yield channel


@pytest.fixture(scope="module")
def api(modules, channel):
    return GeneratedClient(modules, channel, ROOT, BASIN)


@pytest.fixture(scope="module")
def get(server):
    """A function that returns the JSON of a successful GET."""

    def get(path):
        response = TokenClient(server.target, BASIN, ROOT).send("GET", path)
        assert response.status == 200, response
        return response.json()

    return get


@pytest.fixture(scope="module")
def refusal(channel):
    """A function that makes a call which must fail with a status, and returns its error code and message."""
    reflected = grpc_client.ReflectionClient(channel)

    def refusal(status, call, **fields):
        with pytest.raises(grpc.RpcError) as caught:
            call(**fields)
        detail = grpc_client.detail(caught.value, reflected)
        assert caught.value.code() == status and detail.no_effect and not detail.retryable, caught.value
        return detail.code, caught.value.details()

    return refusal


def without_defaults(fields):
    return {name: value for name, value in fields.items() if value}


def rounded(value):
    """The server parses JSON numbers with an error of up to one bit."""
    return float(f"{value:.9g}") if isinstance(value, float) else value


def from_message(message):
    """Returns the fields of a message that do not have a default value, with enums spelled as in JSON."""

    def convert(field, value):
        if field.enum_type:
            prefix = field.enum_type.values[0].name.removesuffix("UNSPECIFIED")
            return field.enum_type.values_by_number[value].name.removeprefix(prefix).lower().replace("_", "-")
        if field.message_type and field.message_type.name == "MetricPoint":
            return [value.timestamp, value.value]
        return from_message(value) if field.message_type else rounded(value)

    def convert_all(field, value):
        if field.message_type and field.message_type.GetOptions().map_entry:
            return without_defaults(value)
        return [convert(field, each) for each in value] if field.is_repeated else convert(field, value)

    return without_defaults({field.name: convert_all(field, value) for field, value in message.ListFields()})


def from_json(value, key=""):
    """Like `from_message`, for JSON."""
    if isinstance(value, list):
        return [from_json(each) for each in value]
    if isinstance(value, dict):
        fields = without_defaults({key: from_json(each, key) for key, each in value.items()})
        if "extended_ops" in fields:
            fields["ops"] = fields.get("ops", []) + fields.pop("extended_ops")
        if "groups_count" in fields:
            fields["group_count"] = fields.pop("groups_count")
        return fields
    if value and key.endswith("_at"):
        return round(datetime.datetime.fromisoformat(value).timestamp() * 1000)
    return rounded(value)


def assert_same(message, json):
    assert from_message(message) == from_json(json)


def eventually_same(get_message, get_json):
    """For values that may change between the two requests."""
    wait_until(lambda: from_message(get_message()) == from_json(get_json()), "gRPC and HTTP agree")


def flattened(message, name):
    fields = from_message(message)
    return fields.pop(name) | fields


# The methods whose names differ from the IDs of their operations in OpenAPI.
OPERATION_IDS = {"GetBasin": "get_basin_config", "GetStream": "get_stream_config"}
OPERATION_IDS |= {f"Get{kind}Metrics": f"{kind.lower()}_metrics" for kind in ("Account", "Basin", "Stream")}
# Keys that have no effect, must be null or have another name in gRPC.
KEYS_WITHOUT_FIELD = {"scope", "private_net", "aws", "extended_ops", "groups_count"}
# Keys of token activity that are constant or repeat another, for S2's command.
KEYS_WITHOUT_FIELD |= {"token_id", "outcome", "ip_address"}


def keys_of(document, value):
    """Returns the names of all properties and query parameters in a part of an OpenAPI document."""
    if isinstance(value, list):
        return {key for each in value for key in keys_of(document, each)}
    if not isinstance(value, dict):
        return set()
    if isinstance(value.get("$ref"), str):
        _, _, kind, name = value["$ref"].split("/")
        return keys_of(document, document["components"][kind][name])
    own = set(value.get("properties", ())) | ({value["name"]} if value.get("in") == "query" else set())
    nested = [each for key, each in value.items() if key not in ("example", "examples", "default")]
    return own | keys_of(document, nested)


def fields_of(descriptor):
    nested = [fields_of(field.message_type) for field in descriptor.fields if field.message_type]
    return set(descriptor.fields_by_name).union(*nested)


def test_every_key_of_the_json_api_has_a_field(api, server):
    document = openapi.Document(server.target)
    operations = {operation["operationId"].replace("_", ""): operation for operation in document.operations().values()}
    for name, method in api.methods.items():
        operation = operations[OPERATION_IDS.get(name, name).replace("_", "").lower()]
        requests = [operation.get("parameters"), operation.get("requestBody")]
        responses = [response for status, response in operation["responses"].items() if status.startswith("2")]
        for parts, message in [(requests, method.input_type), (responses, method.output_type)]:
            # A stream's reconfiguration may repeat the stream's name, even inside a basin's.
            missing = keys_of(document.value, parts) - fields_of(message) - KEYS_WITHOUT_FIELD
            assert missing <= ({"stream"} if name == "ReconfigureBasin" else set()), message.name


def test_basins(api, get, refusal):
    name = unique("basin")
    config = {"default_stream_config": CONFIG, "create_stream_on_append": True, "create_stream_on_read": True}
    created = api.CreateBasin(basin=name, config=config, request_token="once")
    assert from_message(created)["result"] == "created"
    assert api.CreateBasin(basin=name, config=config, request_token="once").basin == created.basin
    assert refusal(Code.ALREADY_EXISTS, api.CreateBasin, basin=name)[0] == "resource_already_exists"
    assert_same(created.basin, get(f"/basins?prefix={name}")["basins"][0])
    assert_same(api.ListBasins(prefix="", limit=1), get("/basins?limit=1"))
    stored = api.GetBasin(basin=name).config
    assert stored == type(stored)(**config)
    assert_same(stored, get(f"/basins/{name}"))

    resets = ["create_stream_on_read", "default_stream_config.compaction"]
    changed = api.ReconfigureBasin(basin=name, config={"stream_cipher": "CIPHER_AES_256_GCM"}, reset_fields=resets)
    assert_same(changed.config, get(f"/basins/{name}"))
    expected = from_message(stored) | {"stream_cipher": "aes-256-gcm"}
    del expected["create_stream_on_read"], expected["default_stream_config"]["compaction"]
    assert from_message(changed.config) == expected

    assert [from_message(api.EnsureBasin(basin=name))["result"] for _ in range(2)] == ["updated", "noop"]
    ensured = api.GetBasin(basin=name).config
    assert from_message(ensured) == {"stream_cipher": "aes-256-gcm"}
    assert ensured.default_stream_config.retention_policy.HasField("infinite")
    api.DeleteBasin(basin=name)
    assert all(basin.HasField("deleted_at") for basin in api.ListBasins(prefix=name).basins)


@pytest.mark.smoke
def test_streams(api, get, refusal):
    name = unique("a/b?c=%2F ü")
    path = f"/streams/{segment(name)}"
    created = api.CreateStream(stream=name, config=CONFIG)
    assert created.stream.name == name and abs(created.stream.created_at / 1000 - time.time()) < 600
    assert_same(api.ListStreams(prefix=name), get(f"/streams?prefix={segment(name)}"))
    stored = api.GetStream(stream=name).config
    assert stored == type(stored)(**CONFIG)
    assert_same(stored, get(path))
    assert_same(api.DescribeStream(stream=name).description, get(path + "/description"))

    change = {"retention_policy": {"infinite": {}}, "delete_on_empty": {"min_age_secs": 0}}
    changed = api.ReconfigureStream(stream=name, config=change, reset_fields=["timestamping.uncapped"]).config
    assert changed.retention_policy.HasField("infinite") and changed.compaction == stored.compaction
    assert not changed.timestamping.uncapped and not changed.delete_on_empty.min_age_secs
    assert_same(changed, get(path))

    unlimited = api.ReconfigureStream(stream=name, config={"retention_bytes": 2**64 - 1}).config
    assert not unlimited.HasField("retention_bytes")
    with pytest.raises(grpc.RpcError, match="would delete every record"):
        api.ReconfigureStream(stream=name, config={"retention_bytes": 0})

    assert from_message(api.EnsureStream(stream=name))["result"] == "updated"
    assert not api.GetStream(stream=name).config.HasField("compaction")
    api.DeleteStream(stream=name)
    assert all(stream.HasField("deleted_at") for stream in api.ListStreams(prefix=name).streams)
    assert refusal(Code.NOT_FOUND, api.GetStream, stream="absent")[0] == "stream_not_found"


def test_consumers(server, api, get, refusal):
    name = unique("consumer/")
    created = api.CreateConsumer(consumer=name, prefix="rooms/").consumer
    assert from_message(created) == {
        "name": name,
        "prefix": "rooms/",
        "start": "earliest",
        "created_at": created.created_at,
        "revision": created.revision,
    }
    eventually_same(lambda: api.GetConsumer(consumer=name).consumer, lambda: get(f"/consumers/{segment(name)}"))
    eventually_same(lambda: api.ListConsumers(prefix=name), lambda: get(f"/consumers?prefix={segment(name)}"))
    room = unique("rooms/")
    api.CreateStream(stream=room)
    assert TokenClient(server.target, BASIN, ROOT).stream(room).append("a", "b").status == 200
    for target in ({"to": "CONSUMER_START_NOW"}, {"timestamp": 0}, {"seq_num": 0, "if_position": 0}):
        revision = api.GetConsumer(consumer=name).consumer.revision
        assert api.SeekConsumer(consumer=name, stream=room, revision=revision, **target).stream_count == 1
    repeated = {"consumer": name, "revision": revision, "timestamp": 0}
    with pytest.raises(grpc.RpcError, match="superseded") as conflict:
        api.SeekConsumer(**repeated)
    assert conflict.value.code() == Code.FAILED_PRECONDITION
    behind = {stream.name: stream.records_behind for stream in api.ListConsumerStreams(consumer=name).streams}
    assert behind[room] == 2
    api.DeleteConsumer(consumer=name)
    assert refusal(Code.NOT_FOUND, api.GetConsumer, consumer=name)[0] == "consumer_not_found"


def test_tokens_and_network_policies(api, get, modules, channel, refusal):
    slug, token = unique("policy"), unique("token/")
    policy = api.CreateNetworkPolicy(slug=slug, policy={"public_net": {"cidrs": ["127.0.0.0/8"]}}).network_policy
    assert api.GetNetworkPolicy(policy=policy.id).network_policy == policy
    assert_same(policy, get(f"/network-policies/{slug}"))
    assert_same(api.ListNetworkPolicies(prefix=slug), get(f"/network-policies?prefix={slug}"))

    scope = {"basins": {"exact": BASIN}, "streams": {"prefix": "mine/"}, "access_tokens": {"exact": "t"}}
    scope |= {"groups": {"prefix": "g"}, "transactional_ids": {"prefix": "x"}, "consumers": {"prefix": "c"}}
    scope |= {"op_groups": {"stream": {"read": True}}, "ops": ["create-stream", "consume"]}
    expires_at = (int(time.time()) + 3600) * 1000 + 123
    fields = {"id": token, "scope": scope, "expires_at": expires_at, "auto_prefix_streams": True}
    secret = api.IssueAccessToken(**fields, network_policy=slug).access_token
    listed = api.ListAccessTokens(prefix=token)
    assert [from_message(each) for each in listed.access_tokens] == [fields | {"network_policy": policy.id}]
    assert_same(listed, get(f"/access-tokens?prefix={segment(token)}"))

    holder = GeneratedClient(modules, channel, secret, BASIN)
    assert holder.CreateStream(stream="s").stream.name == "s" and get("/streams/mine%2Fs")
    assert holder.GetIdentity().identity.token == listed.access_tokens[0]
    api.RevokeAccessToken(id=token)
    assert refusal(Code.UNAUTHENTICATED, holder.ListStreams)[0] == "authn"
    api.DeleteNetworkPolicy(policy=slug)
    assert not api.ListNetworkPolicies(prefix=slug).network_policies


def test_grants_and_rate_limits(api, get):
    principal = unique("oidc:a&b")
    grant = {"ops": ["read"], "basins": {"exact": BASIN}, "streams": {"prefix": "a"}}
    stored = api.AddGrant(principal=principal, label="readers", grant=grant).grant
    assert from_message(stored) == {"id": stored.id, "principal": principal, "label": "readers", "grant": grant}
    assert_same(api.ListGrants(principal=principal), get(f"/grants?principal={segment(principal)}"))
    api.RemoveGrant(id=stored.id)
    assert not api.ListGrants(principal=principal).grants

    limits = {"appends_per_second": 1000, "bytes_per_second": 1 << 30, "burst_ms": 3000, "sessions": 4}
    assert_same(
        api.SetRateLimits(principal=principal, **limits).rate_limit, {"kind": "principal", "name": principal} | limits
    )
    assert_same(api.ListRateLimits(), get("/rate-limits"))
    api.RemoveRateLimits(principal=principal)
    assert not api.ListRateLimits().rate_limits


def test_locations_and_usage(api, get, refusal):
    location = api.GetDefaultLocation().location
    assert_same(location, get("/locations/default"))
    assert list(api.ListLocations().locations) == [location]
    assert api.SetDefaultLocation(location=location.name).location == location
    refusal(Code.INVALID_ARGUMENT, api.SetDefaultLocation, location="elsewhere")

    basin, end = unique("metered"), int(time.time()) + 60
    api.CreateBasin(basin=basin)
    api.CreateStream(basin=basin, stream="s")
    span, query = {"start": end - 7200, "end": end}, f"start={end - 7200}&end={end}"

    def operations():
        return api.GetBasinMetrics(basin=basin, set="BASIN_METRIC_SET_BASIN_OPS", **span)

    (metric,) = wait_until(lambda: operations().values, "the call is metered")
    assert [point.value for point in metric.accumulation.values] == [1], "a call is metered once"
    assert_same(operations(), get(f"/metrics/{basin}?set=basin-ops&{query}"))
    eventually_same(
        lambda: api.GetAccountMetrics(set="ACCOUNT_METRIC_SET_ACTIVE_BASINS", interval="METRIC_INTERVAL_DAY", **span),
        lambda: get(f"/metrics?set=active-basins&interval=day&{query}"),
    )
    eventually_same(
        lambda: api.GetStreamMetrics(basin=basin, stream="s", set="STREAM_METRIC_SET_STORAGE", **span),
        lambda: get(f"/metrics/{basin}/s?set=storage&{query}"),
    )


def test_admin_reports(modules, target, account):
    with grpc_client.plain(target) as channel:
        api = GeneratedClient(modules, channel, account.token)
        assert_same(api.GetIdentity().identity, account.send("GET", "/admin/identity").json())
        assert_same(api.GetSettings(), account.send("GET", "/admin/settings").json())
        eventually_same(api.GetHistory, lambda: account.send("GET", "/admin/history").json())
        assert not api.GetHistory(since_ms=1 << 60).points
        eventually_same(lambda: api.GetClusterStatus().status, lambda: account.send("GET", "/admin/cluster").json())


def test_only_the_identity_needs_no_credentials(modules, channel, refusal):
    anonymous = GeneratedClient(modules, channel, basin=BASIN)
    assert set(from_message(anonymous.GetIdentity().identity)) == {"auth_required", "version"}
    for name in set(anonymous.methods) - {"GetIdentity"}:
        assert refusal(Code.UNAUTHENTICATED, getattr(anonymous, name))[0] == "authn", name


def test_kafka_topics_and_groups(api, get, refusal):
    topic, group = unique("topic"), unique("group/ü")
    created = api.CreateTopic(name=topic, partitions_count=2, config={"retention.ms": "86400000"}).topic
    assert_same(created, get(f"{KAFKA}/topics?prefix={topic}")["topics"][0])
    api.AddPartitions(topic=topic, partitions_count=3)
    api.ConfigureTopic(topic=topic, set={"retention.bytes": "1073741824"}, reset=["retention.ms"])
    described = api.GetTopic(topic=topic, offset=1, limit=1)
    assert (described.topic.partitions_count, dict(described.config)) == (3, {"retention.bytes": "1073741824"})
    assert flattened(described, "topic") == from_json(get(f"{KAFKA}/topics/{topic}?offset=1&limit=1"))
    assert not api.GetTopic(topic=topic, sizes=False).HasField("size_bytes")
    assert_same(api.ListTopics(prefix=topic), get(f"{KAFKA}/topics?prefix={topic}"))
    assert_same(api.GetTopicConfig(topic=topic), get(f"{KAFKA}/topics/{topic}/config"))
    assert_same(api.ListAbortedRecords(stream=f"{topic}/0"), get(f"{KAFKA}/aborted/{topic}%2F0"))
    assert_same(api.ListTransactions(), get(f"{KAFKA}/transactions"))

    targets = [{"bound": "PARTITION_BOUND_LATEST"}, {"offset": 0}, {"timestamp_ms": 1}]
    resets = [{"topic": topic, "partitions": [index], "to": to} for index, to in enumerate(targets)]
    assert [each.partition for each in api.ResetOffsets(group=group, resets=resets).partitions] == [0, 1, 2]
    api.DeleteOffsets(group=group, topic=topic, partitions=[0, 2])
    described = api.GetConsumerGroup(group=group)
    assert [each.partition for each in described.partitions if each.HasField("committed_offset")] == [1]
    assert flattened(described, "group") == from_json(get(f"{KAFKA}/groups/{segment(group)}"))
    assert_same(api.ListConsumerGroups(topic=topic), get(f"{KAFKA}/groups?topic={topic}"))
    api.DeleteConsumerGroup(group=group)
    assert not api.ListConsumerGroups(topic=topic).groups
    api.DeleteTopic(topic=topic)
    assert refusal(Code.NOT_FOUND, api.GetTopic, topic=topic)[0] == "topic_not_found"
    assert refusal(Code.NOT_FOUND, api.GetSchema, id=1)[0] == "schema_not_found"


@pytest.mark.parametrize(
    "method, fields, reason",
    [
        ("CreateBasin", {"basin": "Short"}, "basin"),
        ("CreateStream", {}, "missing field `stream`"),
        ("CreateStream", {"stream": "s", "request_token": "x" * 37}, "request_token"),
        ("CreateStream", {"stream": "s", "config": {"retention_policy": {"age": 0}}}, "age"),
        ("CreateStream", {"stream": "s", "config": {"timestamping": {"mode": 9}}}, "unknown value 9"),
        ("GetStream", {"stream": "ü" * 20_000}, "too long"),
        ("ListStreams", {"basin": ""}, "basin"),
        ("ReconfigureStream", {"stream": "s", "reset_fields": ["colour"]}, "colour"),
        ("GetAccountMetrics", {}, "`set`"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_invalid_request_is_refused_in_the_terms_of_its_message(api, refusal, method, fields, reason):
    code, message = refusal(Code.INVALID_ARGUMENT, getattr(api, method), **fields)
    assert code == "invalid" and reason in message and "column" not in message


def test_the_names_in_a_request_cannot_select_another_route(api, refusal):
    name = api.CreateStream(stream=unique("stream")).stream.name
    assert refusal(Code.NOT_FOUND, api.GetStream, stream=f"{name}/records/tail")[0] == "stream_not_found"
