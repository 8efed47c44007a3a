"""Runs the guides' recipes for tokens and grants, and then does the daily work that each is for."""

import os
import re

import pytest

from harness.commands import guides
from harness.commands.client_command import Cli
from harness.commands.external import run
from harness.kafka.apache_kafka import background, compile_java, java, shell_functions, write_properties
from harness.kafka.kafka_clients import DEFAULT_BASIN, poll
from harness.kafka.raw_groups import GroupClient
from harness.kafka.raw_kafka import record_batch
from harness.kafka.raw_routing import Code
from harness.protocols import raw_http
from harness.servers import millrace_process
from harness.services.identity_provider import Provider
from principals import ROOT, log_in, route_of

GUIDES = millrace_process.ROOT / "docs/guides"
TOPIC_ALREADY_EXISTS = 36


def commands_of(text):
    """Returns the commands in the code blocks of a text that create topics, tokens and grants, one on each line."""
    pattern = r"^ *(?:\$ )?(millrace (?:topic create|token issue|grant add) .*)$"
    return "\n".join(re.findall(pattern, text.replace("\\\n", " "), re.M))


@pytest.fixture
def provider():
    with Provider() as provider:
        yield provider


@pytest.fixture
def root(start_node, provider):
    root = log_in(start_node(*provider.flags(), root_token=ROOT), "root", ROOT)
    for topic in ("orders", "orders2", "totals"):
        root.create_topic(name=topic)
    return root


@pytest.fixture
def follow(root, tmp_path):
    """A function that runs the commands under a heading, and returns a client with the token that they issue."""
    (tmp_path / "millrace").symlink_to(os.path.abspath(millrace_process.binary()))
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "no_proxy": root.host}
    environment |= {"S2_ACCOUNT_ENDPOINT": root.target, "S2_ACCESS_TOKEN": ROOT}

    def follow(heading, guide="access.md"):
        blocks = [block.text for block in guides.code_blocks(f"guides/{guide}") if block.heading == heading]
        script = commands_of("".join(blocks))
        assert script, heading
        script = script.replace("--basins production", f"--basins {DEFAULT_BASIN}")
        output = run("bash", "-eu", "-c", script, cwd=tmp_path, environment=environment)
        issued = re.search(r"token issue (\S+)", script)
        return issued and log_in(root, issued[1], re.search(r"^mr_\S+$", output, re.M)[0])

    return follow


def produce(client, topic):
    return route_of(client).connect().produce(topic, record_batch([b"x"])).error_code


def fetch(client, topic):
    return route_of(client).connect().fetch(topic, 0).error_code


def commands_as(client):
    return Cli(client.target, S2_ACCESS_TOKEN=client.secret)


def in_basin(name):
    return f"{DEFAULT_BASIN}/{name}"


def assert_denied(cli, *arguments, **options):
    assert "permission_denied" in cli.error(*arguments, **options), arguments


def consume_and_commit(client, group, topic):
    consumer = client.consumer(group)
    consumer.subscribe([topic])
    consumer.commit(poll(consumer, 1)[0], asynchronous=False)
    consumer.close()


def test_every_recipe_issues_a_token_before_it_adds_its_grants():
    for guide in GUIDES.glob("*.md"):
        for block in guide.read_text().split("```")[1::2]:
            for added in re.finditer(r"(?:grant add |--allow-principal User:)([\w-]+) ", block):
                assert f"token issue {added[1]} " in block[: added.start()], (guide.name, block)


@pytest.mark.guide("guides/access.md", "Producer")
def test_the_producer_writes_only_its_topic(follow):
    client = follow("Producer")
    assert client.produce("orders", [b"idempotent"]) == [0]
    producer = client.producer({"transactional.id": "checkout-1"})
    producer.init_transactions(30)
    producer.begin_transaction()
    producer.produce("orders", b"transactional")
    producer.commit_transaction(30)
    assert produce(client, "orders2") == fetch(client, "orders") == Code.TOPIC_AUTHORIZATION_FAILED


@pytest.mark.parametrize("protocol", ["classic", pytest.param("consumer", marks=pytest.mark.full)])
@pytest.mark.guide("guides/access.md", "Consumer")
def test_the_consumer_reads_only_its_topic_in_its_group(root, follow, protocol):
    client = follow("Consumer")
    root.produce("orders", [b"x"])
    consumer = client.consumer("billing", {"group.protocol": protocol})
    consumer.subscribe(["orders"])
    consumer.commit(poll(consumer, 1)[0], asynchronous=False)
    consumer.close()
    own, foreign = (GroupClient(root, group, connection=route_of(client)) for group in ("billing", "billing2"))
    assert own.offsets() == {("orders", 0): 1}
    assert [own.delete(), *foreign.commit({("orders", 0): 1})] == [Code.GROUP_AUTHORIZATION_FAILED] * 2
    assert produce(client, "orders") == fetch(client, "orders2") == Code.TOPIC_AUTHORIZATION_FAILED


@pytest.mark.guide("guides/access.md", "Read-only console")
def test_the_read_only_console_shows_lag_and_changes_nothing(root, follow):
    client = follow("Read-only console")
    root.produce("orders", [b"x"] * 10)
    assert GroupClient(root, "billing", connection=route_of(root)).commit({("orders", 0): 4}) == [Code.NONE]
    console, group = root.basin(token=client.secret), GroupClient(root, "billing", connection=route_of(client))
    assert console.send("GET", "/admin/kafka/groups/billing").json()["lag"] == 6
    for path in ("/basins", "/streams", "/admin/kafka/topics/orders", "/admin/kafka/transactions"):
        assert console.send("GET", path).status == 200
    assert group.listing() is not None and fetch(client, "orders") == Code.NONE

    codes = [*group.commit({("orders", 0): 10}), group.delete_offsets([("orders", 0)]), group.leave(), group.delete()]
    assert codes == [Code.GROUP_AUTHORIZATION_FAILED] * 4
    assert produce(client, "orders") == Code.TOPIC_AUTHORIZATION_FAILED
    denied = console.send("DELETE", "/admin/kafka/groups/billing")
    assert denied.status == 403 and "`delete-group`" in denied.json()["message"]
    assert group.offsets() == {("orders", 0): 4}


@pytest.mark.full
@pytest.mark.guide("guides/access.md", "Kafka Streams application")
def test_the_streams_application_aggregates_without_a_denial(root, follow, tmp_path):
    client = follow("Kafka Streams application")
    login = f'username="{client.user}" password="{client.secret}";'
    settings = {
        "bootstrap.servers": root.bootstrap,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.jaas.config": f"org.apache.kafka.common.security.plain.PlainLoginModule required {login}",
        "application.id": "order-totals",
        "input.topic": "orders",
        "output.topic": "totals",
        "key.count": 1,
        "statestore.cache.max.bytes": 0,
        "repartition.purge.interval.ms": 100,
        "state.dir": tmp_path / "state",
    }
    root.produce("orders", [b"1", b"2", b"3"])
    config, class_path = write_properties(tmp_path / "streams.properties", settings), compile_java("streams", tmp_path)
    environment = os.environ | {"JDK_JAVA_OPTIONS": f"-Djava.io.tmpdir={tmp_path}"}
    with background(java("StreamsSums", config, class_path=class_path), tmp_path / "streams.log", env=environment):
        consumer = root.consumer(settings={"isolation.level": "read_committed"})
        consumer.subscribe(["totals"])
        assert [each.value() for each in poll(consumer, 3, 180)] == [b"1 1 1", b"2 2 3", b"3 3 6"]
    assert "request denied" not in root.log()
    assert produce(client, "orders") == Code.TOPIC_AUTHORIZATION_FAILED


@pytest.mark.full
@pytest.mark.guide("guides/access.md", "Use Kafka ACLs")
def test_acls_are_an_alternative_to_the_consumer_recipe(root, guide, tmp_path):
    blocks = [block for block in guides.code_blocks("guides/access.md") if block.heading == "Use Kafka ACLs"]
    (tmp_path / "admin.properties").write_text(blocks[0].text.replace("SECRET", ROOT).replace("_SSL", "_PLAINTEXT"))
    environment = {"S2_ACCOUNT_ENDPOINT": root.target, "S2_ACCESS_TOKEN": ROOT}
    output = guides.shell(shell_functions() + guide.script(), tmp_path, {"localhost:9092": root.bootstrap}, environment)
    root.produce("orders", [b"x"])
    consume_and_commit(log_in(root, "billing", re.search(r"^mr_\S+$", output, re.M)[0]), "billing", "orders")


@pytest.mark.guide("guides/schema-registry.md", "Run Karapace")
def test_karapace_creates_its_topic_elects_a_leader_and_stores_a_schema(root, follow):
    client = follow("Run Karapace", "schema-registry.md")
    configs = [{"name": "cleanup.policy", "value": "compact"}]
    topic = {"name": "_schemas", "num_partitions": 1, "replication_factor": 1, "configs": configs}
    (created,) = client.call("CreateTopics", 5, topics=[topic], timeout_ms=30_000).topics
    assert created.error_code == TOPIC_ALREADY_EXISTS
    GroupClient(root, "karapace", connection=route_of(client).connect()).form()
    producer = client.producer()
    producer.produce("_schemas", b"schema", key=b"subject")
    assert producer.flush(30) == 0
    assert route_of(client).connect().list_offset("_schemas", -1).offset == 1
    consume_and_commit(client, "karapace-autogenerated-0123456789ab", "_schemas")
    assert "request denied" not in root.log()
    assert fetch(client, "orders") == Code.TOPIC_AUTHORIZATION_FAILED


def test_the_reader_lists_and_reads_its_streams_and_changes_nothing(root, follow):
    reader = commands_as(follow("Issue a token"))
    root.basin().create_stream(name="logs/app").append("a line")
    assert DEFAULT_BASIN in reader.text("basin", "list")
    assert [stream["name"] for stream in reader.json("stream", "list", DEFAULT_BASIN)] == ["logs/app"]
    reader.run("stream", "describe", in_basin("logs/app"))
    assert reader.text("read", in_basin("logs/app")) == "a line\n"
    assert "request denied" not in root.log()
    assert_denied(reader, "append", in_basin("logs/app"), data=b"x\n")
    assert_denied(reader, "read", in_basin("orders/0"))


def test_the_application_with_several_grants_reads_one_topic_and_writes_another(root, follow):
    client = follow("Give an application several grants")
    root.create_topic(name="invoices")
    root.produce("orders", [b"x"])
    consume_and_commit(client, "billing", "orders")
    assert client.produce("invoices", [b"x"]) == [0]
    writer, stream = commands_as(client), in_basin("invoices/0")
    lease = writer.text("lease", "acquire", stream, "--holder", "billing").strip()
    writer.run("append", stream, "--fencing-token", lease, data=b"x\n")
    assert "request denied" not in root.log()
    assert produce(client, "orders") == fetch(client, "invoices") == Code.TOPIC_AUTHORIZATION_FAILED


@pytest.mark.guide("guides/access.md", "Consumer groups in a token's scope")
def test_the_scope_of_a_consumer_names_its_group(root, follow):
    root.produce("orders", [b"x"])
    consume_and_commit(follow("Consumer groups in a token's scope"), "billing", "orders")


@pytest.mark.guide("guides/access.md", "Subscriptions and named consumers")
def test_the_indexer_consumes_only_as_its_consumer(root, follow):
    indexer = commands_as(follow("Subscriptions and named consumers"))
    root.basin().create_stream(name="rooms/1").append("hello")
    for name in ("indexer", "other"):
        commands_as(root).run("consumer", "create", in_basin(name), "--prefix", "rooms/", "--start", "earliest")
    assert "hello" in indexer.text("subscribe", DEFAULT_BASIN, "--consumer", "indexer", "--count", 1)
    assert "request denied" not in root.log()
    assert_denied(indexer, "subscribe", DEFAULT_BASIN, "--consumer", "other", "--count", 1)


@pytest.mark.guide("guides/access.md", "Let a team manage its own permissions")
def test_the_team_lead_runs_its_team_and_touches_no_other(root, follow):
    lead = commands_as(follow("Let a team manage its own permissions"))
    names = ["--basins", DEFAULT_BASIN, "--streams", "team-a.orders/*"]
    lead.run("topic", "create", "team-a.orders", "--set", "retention.ms=86400000")
    secret = lead.text("token", "issue", "team-a-writer", "--role", "writer", *names).strip()
    writer = log_in(root, "team-a-writer", secret)
    reader = log_in(root, "team-a-reader", lead.text("token", "issue", "team-a-reader", "--no-scope").strip())
    grant_id = lead.text(
        "grant", "add", "team-a-reader", "--role", "reader", *names, "--consumer-groups", "team-a.g"
    ).strip()
    assert writer.produce("team-a.orders", [b"x"]) == [0]
    consume_and_commit(reader, "team-a.g", "team-a.orders")
    assert "team-a.orders" in lead.text("consumer-group", "describe", "team-a.g")
    assert grant_id in lead.text("grant", "list") and "team-a-writer" in lead.text("token", "list")
    for command in (
        ["stream", "create", in_basin("team-a.logs")],
        ["consumer", "create", in_basin("team-a.indexer"), "--prefix", "team-a."],
        ["consumer", "delete", in_basin("team-a.indexer"), "--yes"],
        ["stream", "delete", in_basin("team-a.logs"), "--yes"],
        ["grant", "remove", grant_id],
        ["token", "revoke", "team-a-writer", "--yes"],
        ["consumer-group", "delete", "team-a.g", "--yes"],
        ["topic", "delete", "team-a.orders", "--yes"],
    ):
        lead.run(*command)
    assert "request denied" not in root.log()

    commands_as(root).run("token", "issue", "team-b-app", "--no-scope")
    assert_denied(lead, "token", "revoke", "team-b-app", "--yes")
    assert_denied(lead, "token", "issue", "team-a-spy", "--role", "reader", "--basins", DEFAULT_BASIN)
    assert_denied(lead, "basin", "delete", DEFAULT_BASIN, "--yes")
    assert_denied(lead, "read", in_basin("orders/0"))


def test_a_service_writes_and_an_analyst_reads_with_a_jwt(root, follow, provider):
    follow("Trust an OpenID Connect provider")
    service = log_in(root, "jwt", provider.token(sub="orders-service"))
    assert service.produce("orders", [b"x"]) == [0]
    analyst = commands_as(log_in(root, "jwt", provider.token(groups=["analysts"])))
    assert analyst.text("read", in_basin("orders/0")) == "x\n"


def test_the_scraper_sees_the_consumers_of_every_basin(root, follow):
    headers = {"authorization": f"Bearer {follow('Collect metrics', 'monitor.md').secret}"}
    commands_as(root).run("consumer", "create", in_basin("indexer"))
    millrace_process.wait_until(lambda: b"indexer" in raw_http.request(root.target, "GET", "/metrics", headers).body)
