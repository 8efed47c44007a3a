"""Follows the guide "Survive the loss of a site" with an S3 server, tokens, TLS and clients of every protocol."""

import contextlib
import http.client
import json
import subprocess

import boto3
import confluent_kafka
import grpc
import pytest

from buckets import BUCKET, S3
from harness.commands import guides
from harness.commands.client_command import Cli
from harness.protocols import raw_http
from harness.protocols.grpc_client import ReflectionClient
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import binary, free_port, wait_until
from harness.services.certificate_authority import Authority

pytestmark = [pytest.mark.full, pytest.mark.one_driver]

TIER = f"s3://{BUCKET}/millrace"
ROOT_TOKEN = "the-root-token-of-both-sites"
BASIN, TOPIC, TOKEN_ID = "orders-basin", "payments", "token-of-the-application"
SCOPE = {
    **{kind: {"prefix": ""} for kind in ("basins", "streams", "groups")},
    "op_groups": {group: {"read": True, "write": True} for group in ("basin", "stream")},
}
SIZES = ["--shards", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "512MiB"]
SECONDS_MAX = 120


class Site(Cluster):
    """Three nodes with the same settings. `ports` has the HTTP port and the Kafka port of each."""

    groups_count = 4

    def __init__(self, folder, driver, authority, s3, ports):
        folder.mkdir()
        self.authority = authority
        cert, key = authority.issue(folder.name, [f"IP:127.0.0.{host}" for host in (11, 12, 13)])
        security = ["--root-token", ROOT_TOKEN, "--tls-cert", str(cert), "--tls-key", str(key)]
        super().__init__(folder, driver, [*SIZES, *security, "--tier", TIER, "--tier-flush", "5s"], zones=3)
        for node in self.nodes:
            node.environment = dict(s3.environment)
        self.listen_on(ports)

    def listen_on(self, ports):
        for node, (port, kafka_port) in zip(self.nodes, ports):
            node.port = port
            node.environment["MILLRACE_KAFKA_LISTEN"] = f"{node.host}:{kafka_port}"

    @property
    def address(self):
        return f"{self.nodes[0].host}:{self.nodes[0].port}"

    def request(self, method, path, value=None, token=ROOT_TOKEN, node=None):
        node = node or self.nodes[0]
        headers = {"authorization": f"Bearer {token}", "s2-basin": BASIN, "content-type": "application/json"}
        connection = http.client.HTTPSConnection(node.host, node.port, timeout=30, context=self.authority.context())
        with contextlib.closing(connection):
            return raw_http.request_on(connection, method, path, headers, value and json.dumps(value).encode())

    def check(self, node, path):
        """Returns the response to a health check, or None if the node does not respond."""
        with contextlib.suppress(OSError, http.client.HTTPException):
            return self.request("GET", path, node=node)

    def passes(self, node, check):
        return getattr(self.check(node, check), "status", None) == 200

    def is_halted(self):
        return all(b"is halted" in getattr(self.check(node, "/readyz"), "body", b"") for node in self.nodes)


class Clients:
    """The writers and readers of an application. They keep their addresses and positions when the site changes."""

    def __init__(self, site, token, stack):
        self.site, self.token = site, token
        trust = grpc.ssl_channel_credentials(site.authority.cert.read_bytes())
        channel = stack.enter_context(grpc.secure_channel(site.address, trust))
        self.grpc = ReflectionClient(channel).in_basin(BASIN, ("authorization", f"Bearer {token}"))
        self.kafka = {
            "bootstrap.servers": ",".join(node.environment["MILLRACE_KAFKA_LISTEN"] for node in site.nodes),
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(site.authority.cert),
            "sasl.mechanism": "PLAIN",
            "sasl.username": TOKEN_ID,
            "sasl.password": token,
        }
        self.consumer = confluent_kafka.Consumer(self.kafka | {"group.id": "billing", "auto.offset.reset": "earliest"})
        stack.callback(self.consumer.close)
        self.consumer.subscribe([TOPIC])
        self.next_seq_nums = {"s2": 0, "grpc": 0}
        self.received = {"s2": [], "grpc": [], "kafka": []}

    def write(self, body):
        """Writes one record with each protocol. The Kafka producer is new, as the guide requires after a switch."""
        wait_until(lambda: self.append_over_http(body).status == 200, "an append over HTTP", SECONDS_MAX)
        record = self.grpc.types.AppendRecord(body=body.encode())
        wait_until(lambda: self.try_grpc("Append", records=[record]), "an append over gRPC", SECONDS_MAX)
        errors, producer = [], confluent_kafka.Producer(self.kafka)
        producer.produce(TOPIC, body.encode(), on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(SECONDS_MAX) == 0 and errors == [None], errors

    def append_over_http(self, body, **conditions):
        value = {"records": [{"body": body}], **conditions}
        return self.site.request("POST", "/v1/streams/s2/records", value, self.token)

    def try_grpc(self, method, **fields):
        try:
            return [getattr(self.grpc, method)(stream="grpc", **fields)]
        except grpc.RpcError as error:
            assert error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.OUT_OF_RANGE), error
            return []

    def have_read(self, body):
        """Continues each reader at its position. Returns whether all of them have received `body`."""
        path = f"/v1/streams/s2/records?seq_num={self.next_seq_nums['s2']}"
        response = self.site.request("GET", path, token=self.token)
        for record in response.json()["records"] if response.status == 200 else []:
            self.receive("s2", record["seq_num"], record["body"])
        for batch in self.try_grpc("Read", seq_num=self.next_seq_nums["grpc"]):
            for record in batch.records:
                self.receive("grpc", record.seq_num, record.body.decode())
        message = self.consumer.poll(0.1)
        if message is not None and not message.error():
            self.received["kafka"].append(message.value().decode())
        return all(body in bodies for bodies in self.received.values())

    def receive(self, stream, seq_num, body):
        self.next_seq_nums[stream] = seq_num + 1
        self.received[stream].append(body)


@pytest.fixture
def s3():
    server = S3(free_port())
    server.start()
    yield server
    server.stop()


def new_ports():
    return [(free_port(), free_port()) for _ in range(3)]


def has_uploaded_token(s3):
    """Returns whether a catalog of Raft group 0 has the token, which is the last change to the metadata."""
    credentials = {"aws_access_key_id": "key", "aws_secret_access_key": "secret"}
    client = boto3.client("s3", "us-east-1", endpoint_url=s3.environment["AWS_ENDPOINT"], **credentials)
    for entry in client.list_objects_v2(Bucket=BUCKET, Prefix="millrace/catalog/00000000/").get("Contents", []):
        with contextlib.suppress(client.exceptions.NoSuchKey):
            if TOKEN_ID.encode() in client.get_object(Bucket=BUCKET, Key=entry["Key"])["Body"].read():
                return True
    return False


def has_uploaded_records(s3):
    """Returns whether a restore would have the three streams, each with its records."""
    command = [binary(), "restore", "--dry-run", "--json", "--from", TIER]
    result = subprocess.run(command, env=s3.environment, capture_output=True, check=False)
    report = json.loads(result.stdout) if result.returncode == 0 else {"streams_count": 0}
    return report["streams_count"] == 3 and report["chunks_count"] > 0 and not report["affected_streams"]


@pytest.mark.guide("guides/site-loss.md")
def test_clients_continue_in_another_site_and_the_old_site_halts(guide, tmp_path, driver, s3):
    # The new site gets the addresses of the old one, as if the operator had changed DNS.
    authority, ports = Authority(tmp_path), new_ports()
    old, new = (Site(tmp_path / name, driver, authority, s3, ports) for name in ("old", "new"))
    examples = {
        "s3://my-bucket/millrace": TIER,
        "10.1.1.5:7070 --data /var/lib/millrace": f"{new.nodes[0].peer} --data {new.nodes[0].data}",
        "/var/lib/millrace": f"{new.nodes[0].data} --shards 1",
    }
    follow = lambda script: guides.shell(script, tmp_path, examples, s3.environment)
    restore, status, confirm = guide.blocks("Switch to the other site")
    cli = Cli(f"https://{old.address}", S2_ACCESS_TOKEN=ROOT_TOKEN, SSL_CERT_FILE=str(authority.cert))
    printed = tmp_path / "consumer.out"

    def deliver(body):
        clients.write(body)
        wait_until(lambda: clients.have_read(body), f"all readers get `{body}`", SECONDS_MAX)
        lines = {f"s2\t{body}", f"grpc\t{body}"}
        wait_until(lambda: lines <= set(printed.read_text().splitlines()), f"the consumer gets `{body}`", SECONDS_MAX)

    with contextlib.ExitStack() as stack:
        stack.enter_context(old).wait_until_healthy()
        cli.run("basin", "create", BASIN)
        for stream in ("s2", "grpc"):
            cli.run("stream", "create", f"{BASIN}/{stream}")
        cli.run("topic", "create", TOPIC, "--partitions", 1)
        cli.run("consumer", "create", f"{BASIN}/shipping", "--start", "earliest")
        token = old.request("POST", "/v1/access-tokens", {"id": TOKEN_ID, "scope": SCOPE}).json()["access_token"]
        clients = Clients(old, token, stack)
        output = stack.enter_context(printed.open("wb"))
        stack.enter_context(cli.spawn("subscribe", BASIN, "--consumer", "shipping", stdout=output, stderr=None))
        deliver("before")
        wait_until(lambda: has_uploaded_token(s3) and has_uploaded_records(s3), "the upload", SECONDS_MAX, 1)
        assert "would restore 3 streams" in follow(guide.script("Rehearse"))

        # The readers see this record, but it is usually not in the tier yet.
        deliver("last")
        for node in old.nodes:
            node.kill_running()
        follow(restore)
        stack.enter_context(new).wait_until_healthy()
        assert "HEALTHY" in follow(status)
        clients.site = new
        assert clients.append_over_http("conditional", match_seq_num=clients.next_seq_nums["s2"]).status == 412
        deliver("after")
        assert clients.received["s2"] == clients.received["grpc"] == ["before", "last", "after"]

        old.listen_on(new_ports())
        for node in old.nodes:
            node.spawn()
        wait_until(old.is_halted, "the old site halts", SECONDS_MAX)
        read = lambda: old.request("GET", "/v1/streams/s2/records?seq_num=0")
        wait_until(lambda: read().status == 200, "the old site serves reads", SECONDS_MAX)
        assert [record["body"] for record in read().json()["records"]] == ["before", "last"]
        rejected = old.request("POST", "/v1/streams/s2/records", {"records": [{"body": "split"}]})
        assert rejected.status == 502 and all(old.passes(node, "/livez") for node in old.nodes), rejected
        assert "is halted" in old.command("status", old.nodes[0].peer).stdout

        follow(confirm)
        deliver("confirmed")
