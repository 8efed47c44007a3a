"""Tests TLS and SASL on the Kafka port, and the end of connections whose access token ends."""

import asyncio
import base64
import contextlib
import copy
import datetime
import hashlib
import hmac
import select
import shutil
import signal
import ssl
import subprocess
import time

import aiokafka.abc
import pytest

from harness.kafka.apache_kafka import run_tool
from harness.kafka.kafka_clients import poll
from harness.kafka.kafka_servers import KafkaNode
from harness.kafka.raw_consumer_members import ConsumerMember
from harness.kafka.raw_groups import GroupClient
from harness.kafka.raw_kafka import record_batch
from harness.kafka.raw_routing import Code
from harness.protocols.raw_http import unique
from harness.servers.millrace_process import wait_until

ROOT = "the-root-token-of-these-tests"
MECHANISMS = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER"]
FAILED, ILLEGAL_STATE, UNSUPPORTED_MECHANISM, TOPIC_AUTHORIZATION_FAILED = 58, 34, 33, 29
EVERYTHING = {
    "basins": {"prefix": ""},
    "streams": {"prefix": ""},
    "groups": {"prefix": ""},
    "transactional_ids": {"prefix": ""},
    "op_groups": {group: {"read": True, "write": True} for group in ("basin", "stream")},
}


@pytest.fixture(scope="module")
def secured(tmp_path_factory, driver):
    """A node that requires tokens. Its client helpers use the root token."""
    with KafkaNode(tmp_path_factory.mktemp("secured"), driver, root_token=ROOT) as server:
        server.client_settings = credentials("PLAIN", "root", ROOT)
        yield server


def credentials(mechanism, user, secret, protocol="SASL_PLAINTEXT"):
    settings = {"security.protocol": protocol, "sasl.mechanism": mechanism}
    if mechanism == "OAUTHBEARER":
        return settings | {"oauth_cb": lambda _: (secret, time.time() + 3600)}
    return settings | {"sasl.username": user, "sasl.password": secret}


def with_settings(server, settings):
    client = copy.copy(server)
    client.client_settings = settings
    return client


def issue(server, scope=None, lifetime_seconds=None, **fields):
    """Issues an access token, and returns its ID and secret."""
    token = {"id": unique("token"), "scope": EVERYTHING | (scope or {}), **fields}
    if lifetime_seconds:
        expiry = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=lifetime_seconds)
        token["expires_at"] = expiry.isoformat()
    response = server.basin().send("POST", "/access-tokens", token)
    assert response.status == 201, response
    return token["id"], response.json()["access_token"]


def create_basin(server):
    name = unique("basin")
    assert server.basin().send("POST", "/basins", {"basin": name}).status == 201
    return name


def exchange(connection, message):
    return connection.call("SaslAuthenticate", 2, auth_bytes=message.encode())


def scram_challenge(connection, user):
    """Starts SCRAM-SHA-256, and returns the server's first message."""
    assert connection.call("SaslHandshake", 1, mechanism="SCRAM-SHA-256").error_code == 0
    response = exchange(connection, f"n,,n={user},r=nonce")
    assert response.error_code == 0, response
    return bytes(response.auth_bytes).decode()


def scram_proof(challenge, user, password):
    """Returns the client's final message."""
    fields = dict(field.split("=", 1) for field in challenge.split(","))
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), base64.b64decode(fields["s"]), int(fields["i"]))
    key, final = hmac.digest(salted, b"Client Key", "sha256"), f"c=biws,r={fields['r']}"
    signature = hmac.digest(hashlib.sha256(key).digest(), f"n={user},r=nonce,{challenge},{final}".encode(), "sha256")
    return f"{final},p={base64.b64encode(bytes(a ^ b for a, b in zip(key, signature, strict=True))).decode()}"


def scram(connection, user, password):
    return exchange(connection, scram_proof(scram_challenge(connection, user), user, password))


def topic_names(connection):
    return [topic.name for topic in connection.call("Metadata", 12, topics=None).topics]


@pytest.mark.parametrize("mechanism", MECHANISMS)
@pytest.mark.smoke
def test_librdkafka_produces_and_consumes_with_an_issued_token(secured, mechanism):
    topic, client = secured.create_topic(), with_settings(secured, credentials(mechanism, *issue(secured)))
    producer = client.producer()
    # Polling runs the callback that provides the bearer token.
    producer.poll(0)
    producer.list_topics(topic, 30)
    producer.produce(topic, b"secret", partition=0)
    assert producer.flush(30) == 0
    assert client.values(topic) == [b"secret"]


@pytest.mark.parametrize("mechanism", MECHANISMS[:3])
def test_kcat_and_kafka_python_authenticate_with_the_root_token(secured, mechanism):
    topic = secured.create_topic()
    assert topic.encode() in with_settings(secured, credentials(mechanism, "root", ROOT)).kcat("-L").stdout
    login = {"sasl_mechanism": mechanism, "sasl_plain_username": "root", "sasl_plain_password": ROOT}
    assert topic in secured.python_admin(security_protocol="SASL_PLAINTEXT", **login).list_topics()


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_aiokafka_produces_with_an_issued_token(secured, mechanism):
    topic, (user, secret) = secured.create_topic(), issue(secured)

    class TokenProvider(aiokafka.abc.AbstractTokenProvider):
        async def token(self):
            return secret

    async def produce():
        login = {"sasl_mechanism": mechanism, "sasl_plain_username": user, "sasl_plain_password": secret}
        options = {"security_protocol": "SASL_PLAINTEXT", "sasl_oauth_token_provider": TokenProvider(), **login}
        async with secured.aio_producer(**options) as producer:
            return (await producer.send_and_wait(topic, b"x")).offset

    assert asyncio.run(produce()) == 0


@pytest.mark.full
@pytest.mark.parametrize(
    ("mechanism", "module"), [("PLAIN", "plain.PlainLoginModule"), ("SCRAM-SHA-512", "scram.ScramLoginModule")]
)
def test_java_client_authenticates(secured, tmp_path, mechanism, module):
    topic, (user, secret) = secured.create_topic(), issue(secured, lifetime_seconds=3600)
    login = f'org.apache.kafka.common.security.{module} required username="{user}@kafka-topics" password="{secret}";'
    settings = tmp_path / "client.properties"
    settings.write_text(f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism={mechanism}\nsasl.jaas.config={login}\n")
    assert topic in run_tool(
        "TopicCommand", "--bootstrap-server", secured.bootstrap, "--command-config", settings, "--list"
    )


def test_handshake_version_0_is_followed_by_tokens_without_a_header(secured):
    connection, token = secured.connect(), f"\0root\0{ROOT}".encode()
    assert connection.call("SaslHandshake", 0, mechanism="PLAIN").error_code == 0
    connection.socket.sendall(len(token).to_bytes(4, "big") + token)
    assert connection.read_frame() == b""
    assert connection.call("Metadata", 0, topics=[]).brokers


def test_only_negotiation_is_served_before_authentication(secured):
    early, midway, large, skipping, kerberos = (secured.connect() for _ in range(5))
    assert early.call("ApiVersions", 0).error_code == 0
    early.send("Metadata", 12, topics=[])
    scram_challenge(midway, "root")
    midway.send("Metadata", 12, topics=[])
    large.socket.sendall((16 * 1024 + 1).to_bytes(4, "big"))
    assert exchange(skipping, f"\0root\0{ROOT}").error_code == ILLEGAL_STATE
    response = kerberos.call("SaslHandshake", 1, mechanism="GSSAPI")
    assert (response.error_code, response.mechanisms) == (UNSUPPORTED_MECHANISM, MECHANISMS)
    assert all(connection.is_closed_by_broker() for connection in (early, midway, large, skipping, kerberos))


def test_wrong_secret_is_refused_and_never_logged(secured):
    failures = secured.metric("millrace_kafka_authentication_failures_total")
    plain, bearer = secured.connect(), secured.connect()
    assert plain.authenticate("root", "a-wrong-secret").error_code == FAILED
    bearer.call("SaslHandshake", 1, mechanism="OAUTHBEARER")
    assert b"invalid_token" in bytes(exchange(bearer, "n,,\x01auth=Bearer a-wrong-secret\x01\x01").auth_bytes)
    assert exchange(bearer, "\x01").error_code == FAILED
    assert plain.is_closed_by_broker() and bearer.is_closed_by_broker()
    assert secured.metric("millrace_kafka_authentication_failures_total") == failures + 2
    assert "a-wrong-secret" not in secured.log_path.read_text()


def test_scram_does_not_reveal_which_tokens_exist(secured):
    def attempt(user):
        connection = secured.connect()
        challenge = scram_challenge(connection, user)
        response = exchange(connection, scram_proof(challenge, user, "wrong"))
        return challenge.partition(",")[2], response.error_code, response.error_message

    name = unique("token")
    before = attempt(name)
    issue(secured, id=name)
    assert attempt(name) == before and before[1] == FAILED


def test_scram_proof_cannot_be_replayed(secured):
    first, second = secured.connect(), secured.connect()
    proof = scram_proof(scram_challenge(first, "root"), "root", ROOT)
    assert exchange(first, proof).error_code == 0
    scram_challenge(second, "root")
    assert exchange(second, proof).error_code == FAILED


def test_user_name_selects_the_basin(secured):
    basin, (user, secret) = create_basin(secured), issue(secured)
    topic = with_settings(secured, credentials("PLAIN", f"{user}@{basin}", secret)).create_topic()
    by_scram, by_extension, default = (secured.connect() for _ in range(3))
    assert scram(by_scram, f"{user}@{basin}", secret).error_code == 0
    by_extension.call("SaslHandshake", 1, mechanism="OAUTHBEARER")
    assert exchange(by_extension, f"n,,\x01auth=Bearer {secret}\x01basin={basin}\x01\x01").error_code == 0
    assert default.authenticate(user, secret).error_code == 0
    assert "must be a basin name" in secured.connect().authenticate(f"{user}@Typo", secret).error_message
    assert topic_names(by_scram) == topic_names(by_extension) == [topic] and topic not in topic_names(default)


@pytest.mark.parametrize(
    ("suffix", "token", "message"),
    [
        ("@no-such-basin", {}, "does not exist"),
        ("", {"scope": {"basins": {"exact": "another-basin"}}}, "does not include basin `kafka-topics`"),
        ("", {"scope": {"streams": {"prefix": "a/"}}, "auto_prefix_streams": True}, "auto_prefix_streams"),
    ],
)
def test_unusable_token_or_basin_is_explained(secured, suffix, token, message):
    user, secret = issue(secured, **token)
    response = secured.connect().authenticate(user + suffix, secret)
    assert response.error_code == FAILED and message in response.error_message


def test_reauthentication_changes_the_permissions_but_not_the_basin(secured):
    topic, connection = secured.create_topic(), secured.connect()
    assert connection.authenticate(*issue(secured)).session_lifetime_ms == 0
    assert connection.produce(topic, record_batch([b"a"])).error_code == 0
    reader = issue(secured, {"op_groups": {"stream": {"read": True}}}, lifetime_seconds=600)
    assert 500_000 < connection.authenticate(*reader).session_lifetime_ms <= 600_000
    assert connection.produce(topic, record_batch([b"b"])).error_code == TOPIC_AUTHORIZATION_FAILED
    assert connection.authenticate(f"root@{create_basin(secured)}", ROOT).error_code == FAILED
    assert connection.is_closed_by_broker()


def test_expiry_closes_a_connection_unless_it_has_authenticated_again(secured):
    token, idle, renewed = issue(secured, lifetime_seconds=2), secured.connect(), secured.connect()
    assert idle.authenticate(*token).error_code == renewed.authenticate(*token).error_code == 0
    assert renewed.authenticate(*issue(secured)).error_code == 0
    assert idle.is_closed_by_broker()
    assert renewed.call("Metadata", 12, topics=[]).brokers
    assert secured.connect().authenticate(*token).error_code == scram(secured.connect(), *token).error_code == FAILED


@pytest.mark.ci
def test_a_token_that_expires_during_a_fetch_causes_no_fatal_error(secured):
    """The broker closes such connections once a second. The expiry times differ, so most fetches end earlier."""
    topic, polls = secured.create_topic(), []
    topics = [{"topic": topic, "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1 << 20}]}]
    limits = {"max_wait_ms": 100_000, "min_bytes": 1 << 20, "max_bytes": 1 << 20}
    for index in range(5):
        connection = secured.connect()
        if connection.authenticate(*issue(secured, lifetime_seconds=3 + index / 5)).error_code == 0:
            polls.append((connection, connection.send("Fetch", 12, replica_id=-1, topics=topics, **limits)))

    def append_and_check():
        assert secured.stream(topic).append("wakes the fetches").status == 200
        return len(select.select([connection.socket for connection, _ in polls], [], [], 0)[0]) == len(polls)

    wait_until(append_and_check, "all fetches end")
    for connection, sent in polls:
        with contextlib.suppress(EOFError, ConnectionResetError):
            code = connection.receive(sent).responses[0].partitions[0].error_code
            assert code in (Code.NONE, Code.NOT_LEADER_OR_FOLLOWER)
        assert connection.is_closed_by_broker()


def test_revocation_ends_a_long_poll(secured):
    topic, (user, secret), connection = secured.create_topic(), issue(secured), secured.connect(timeout=10)
    assert connection.authenticate(user, secret).error_code == 0
    topics = [{"topic": topic, "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1000}]}]
    poll = connection.send("Fetch", 12, replica_id=-1, max_wait_ms=100_000, min_bytes=1, max_bytes=1000, topics=topics)
    assert secured.basin().send("DELETE", f"/access-tokens/{user}").status == 204
    # If the revocation takes effect while the fetch is starting, the broker rejects the fetch before it closes.
    with contextlib.suppress(EOFError, ConnectionResetError):
        assert connection.receive(poll).responses[0].partitions[0].error_code == Code.NOT_LEADER_OR_FOLLOWER
    assert connection.is_closed_by_broker()
    assert secured.connect().authenticate(user, secret).error_code == FAILED


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.full)])
def test_revocation_removes_the_members_of_groups(start_node, restarts):
    node = start_node("--kafka-consumer-session-timeout", "600s", root_token=ROOT)
    node.client_settings = credentials("PLAIN", "root", ROOT)
    topic = node.create_topic()

    def join(user, secret):
        """Joins a new group of each protocol, and returns their IDs."""
        connection = node.connect()
        assert connection.authenticate(user, secret).error_code == 0
        classic = GroupClient(node, connection=connection).form(session_timeout_ms=600_000)
        return classic.group, ConsumerMember(
            with_settings(node, credentials("PLAIN", user, secret)), [topic]
        ).start().group

    def members_counts(classic, consumer):
        described = [
            node.call("DescribeGroups", 5, groups=[classic]),
            node.call("ConsumerGroupDescribe", 1, group_ids=[consumer]),
        ]
        return [each.groups[0].error_code or len(each.groups[0].members) for each in described]

    user, secret = issue(node)
    revoked, kept = join(user, secret), join(*issue(node))
    if restarts:
        node.restart()
    wait_until(lambda: members_counts(*revoked) == [1, 1], "the groups have their members")
    assert node.basin().send("DELETE", f"/access-tokens/{user}").status == 204
    wait_until(lambda: members_counts(*revoked) == [0, 0], "the members are removed")
    assert members_counts(*kept) == [1, 1]


@pytest.mark.ci
def test_open_server_accepts_sasl_clients_with_the_password_any(node):
    basin = unique("basin")
    topic = with_settings(node, credentials("PLAIN", f"someone@{basin}", "any")).create_topic()
    listing = with_settings(node, credentials("SCRAM-SHA-512", f"someone@{basin}", "any")).kcat("-L").stdout
    assert topic.encode() in listing and topic not in topic_names(node.connect())
    assert node.connect().authenticate("revoked", "mr_" + "x" * 43).error_code == FAILED


def test_scram_needs_a_token_from_a_kafka_listener_and_survives_restarts(tmp_path, driver):
    node = KafkaNode(tmp_path, driver, ["--auth", "required"])
    with_kafka, at = list(node.arguments), node.arguments.index("--kafka-listen")
    with node:
        wait_until(node.healthy, "the root token is stored")
        node.root_token = (node.data / "root-token").read_text().strip()
        new = issue(node)
        node.kill()
        del node.arguments[at : at + 2]
        node.spawn()
        wait_until(node.healthy, "the node runs without Kafka")
        old = issue(node)
        assert node.terminate() == 0
        node.arguments = with_kafka
        node.start()
        assert scram(node.connect(), *new).error_code == scram(node.connect(), "root", node.root_token).error_code == 0
        assert "issue a new token" in scram(node.connect(), *old).error_message
        assert node.connect().authenticate(*old).error_code == 0


def make_certificate(folder, name):
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -addext subjectAltName=IP:127.0.0.1"
    files = ["-subj", f"/CN={name}", "-keyout", folder / "tls.key", "-out", folder / "tls.crt"]
    subprocess.run([*command.split(), *files], check=True, capture_output=True)
    return shutil.copy(folder / "tls.crt", folder / f"{name}.crt")


def test_tls_carries_large_records_and_reloads_its_certificate(start_node, tmp_path):
    first = make_certificate(tmp_path, "first")
    node = start_node("--tls-cert", tmp_path / "tls.crt", "--tls-key", tmp_path / "tls.key", root_token=ROOT)
    node.client_settings = credentials("SCRAM-SHA-512", "root", ROOT, "SASL_SSL") | {"ssl.ca.location": str(first)}
    established = node.connect(tls=ssl.create_default_context(cafile=first))
    assert established.authenticate("root", ROOT).error_code == 0
    topic = {"name": "large", "num_partitions": 1, "replication_factor": -1}
    assert established.call("CreateTopics", 5, topics=[topic], timeout_ms=30_000).topics[0].error_code == 0
    values = [bytes([number]) * 900_000 for number in range(5)]
    node.produce("large", values)
    assert node.values("large") == values
    with pytest.raises((EOFError, ConnectionError)):
        node.connect().call("ApiVersions", 0)

    second = ssl.create_default_context(cafile=make_certificate(tmp_path, "second"))
    node.process.send_signal(signal.SIGHUP)

    def connect():
        try:
            return node.connect(tls=second)
        except ssl.SSLCertVerificationError:
            return None

    assert wait_until(connect, "the new certificate is active").call("ApiVersions", 0).error_code == 0
    assert topic_names(established) == ["large"]


@pytest.mark.full
def test_token_works_on_every_node_at_once_and_its_revocation_reaches_them_all(start_cluster):
    cluster = start_cluster(root_token=ROOT)
    user, secret = issue(cluster)
    connections = [node.connect() for node in cluster.nodes]
    assert [scram(connection, user, secret).error_code for connection in connections] == [0] * 3
    cluster.client_settings = credentials("PLAIN", user, secret)
    topic = cluster.create_topic(6)
    for partition in range(6):
        cluster.produce(topic, [b"x"], partition)
    consumer = cluster.consumer(settings=credentials("SCRAM-SHA-256", user, secret))
    consumer.subscribe([topic])
    assert len(poll(consumer, 6)) == 6
    consumer.close()
    assert cluster.basin().send("DELETE", f"/access-tokens/{user}").status == 204
    assert all(connection.is_closed_by_broker() for connection in connections)
