"""The audit log, the log line of a denial, token activity, and rate limits that are set at run time."""

import datetime
import json
import signal

import pytest

from harness.commands.client_command import Cli
from harness.kafka.kafka_servers import KafkaNode
from harness.kafka.raw_groups import GroupClient
from harness.kafka.raw_kafka import record_batch
from harness.protocols import raw_grpc, raw_http, raw_peer
from harness.protocols.raw_http import Session, append_input, unique
from harness.servers.millrace_process import free_port, wait_until
from harness.services.certificate_authority import Authority
from harness.services.identity_provider import Key, Provider
from test_security import EVERYTHING, FAILED, ROOT, create_basin, credentials, issue

AUDIT = "millrace-audit"
PERMISSION_DENIED = 7


@pytest.fixture(scope="module")
def server(tmp_path_factory, driver):
    with KafkaNode(tmp_path_factory.mktemp("audit"), driver, ["--audit-log"], root_token=ROOT) as server:
        server.client_settings = credentials("PLAIN", "root", ROOT)
        wait_until(lambda: events(server, "changes"), "the audit log exists")
        yield server


def bearer(secret):
    return {"authorization": f"Bearer {secret}"}


def events(server, name, **fields):
    """Returns the events of an audit stream that have these fields."""
    stream, found = server.basin(AUDIT).stream(name), []
    next_seq_num = 0
    while (response := stream.read(seq_num=next_seq_num)).status == 200 and response.json()["records"]:
        found += response.json()["records"]
        next_seq_num = found[-1]["seq_num"] + 1
    # A record with headers is the command that has trimmed the stream.
    found = [json.loads(record["body"]) for record in found if not record.get("headers")]
    return [event for event in found if fields.items() <= event.items()]


def await_event(server, name, **fields):
    return wait_until(lambda: events(server, name, **fields), f"{name} has {fields}", 60)[0]


def grpc(server, method, stream, secret=ROOT, basin=AUDIT):
    request = raw_grpc.framed(raw_grpc.field(1, basin) + raw_grpc.field(2, stream))
    return raw_grpc.call(server.target, f"/millrace.v1.{method}", request, bearer(secret))


def activity(server, *token_ids):
    query = "".join(f"&token_id={token_id}" for token_id in token_ids)
    response = server.basin().send("GET", f"/metrics?set=token-activity{query}")
    assert response.status == 200, response
    return {value["record"]["name"]: value["record"] for value in response.json()["values"]}


# ---------------------------------------------------------------- the audit log


@pytest.mark.smoke
def test_changes_of_every_protocol_are_recorded_without_secrets(server):
    basin, (token_id, secret) = create_basin(server), issue(server)
    stream = server.basin(basin, secret).create_stream()
    assert server.basin(basin, secret).send("POST", "/streams", {"stream": stream.name}).status == 409
    assert grpc(server, "StreamService/DeleteStream", stream.name, secret, basin).status == 0
    topic = server.create_topic()

    created = await_event(server, "changes", operation="create-topic", topic=topic)
    assert (created["principal"], created["source"], created["outcome"]) == ("root", "127.0.0.1", "applied")
    changes = events(server, "changes", basin=basin, principal=token_id)
    assert [change["operation"] for change in changes] == ["create-stream", "delete-stream"]
    assert events(server, "changes", token=token_id)[0]["details"]["scope"]["basins"] == {"prefix": ""}
    printed = Cli(server.target, S2_ACCESS_TOKEN=ROOT).text("audit")
    assert topic in printed and secret not in printed and ROOT not in printed


def test_a_trim_is_recorded_but_an_append_is_not(server):
    basin, (token_id, secret) = create_basin(server), issue(server)
    stream = server.basin(basin, secret).create_stream()
    assert stream.append("record").status == stream.trim(1).status == 200
    assert await_event(server, "changes", operation="trim-stream", principal=token_id)["details"] == {"up_to": 1}
    assert len(events(server, "changes", principal=token_id)) == 2


def test_not_even_root_can_change_the_audit_log(server):
    root = server.basin(AUDIT)
    changes, first = root.stream("changes"), events(server, "changes")[0]
    for response in (
        changes.append("forged"),
        changes.trim(1),
        changes.fence("mine"),
        changes.send("POST", "/lease", {"holder": "me", "duration_ms": 10_000}),
        changes.send("PATCH", "", {"retention_policy": {"age": 1}}),
        changes.send("PUT", "", {}),
        changes.send("DELETE"),
        root.send("POST", f"/{AUDIT}/changes", {"records": [{"body": "eA=="}]}),
        root.send("POST", "/basins", {"basin": AUDIT}),
        root.send("PUT", f"/basins/{AUDIT}", {}),
        root.send("PATCH", f"/basins/{AUDIT}", {"create_stream_on_append": True}),
        root.send("DELETE", f"/basins/{AUDIT}"),
    ):
        assert 400 <= response.status < 500, response
    assert grpc(server, "StreamService/DeleteStream", "changes").status == PERMISSION_DENIED
    assert server.connect().authenticate(f"root@{AUDIT}", ROOT).error_code == FAILED
    assert AUDIT not in [basin["name"] for basin in root.send("GET", "/basins").json()["basins"]]
    assert events(server, "changes")[0] == first


def test_reading_needs_its_own_operation(server):
    _, reader = issue(server)
    _, auditor = issue(server, {"op_groups": {}, "ops": ["read-audit-log"]})
    for secret, status, code in [(reader, 403, PERMISSION_DENIED), (auditor, 200, 0)]:
        assert server.basin(AUDIT, secret).stream("changes").read(seq_num=0).status == status
        for method in ("CheckTail", "Locate"):
            assert grpc(server, f"RecordService/{method}", "changes", secret).status == code


def test_a_revocation_records_what_became_of_the_issued_tokens(server):
    def revoke(query):
        issuer_id, secret = issue(server, {"access_tokens": {"prefix": ""}, "ops": ["issue-access-token"]})
        child = {"id": unique("child"), "scope": EVERYTHING}
        assert server.basin(token=secret).send("POST", "/access-tokens", child).status == 201
        assert server.basin().send("DELETE", f"/access-tokens/{issuer_id}{query}").status == 204
        return child["id"], await_event(server, "changes", operation="revoke-access-token", token=issuer_id)["details"]

    child_id, details = revoke("")
    assert details == {"also_revoked": [child_id], "also_revoked_count": 1}
    assert revoke("?keep_issued=true")[1] == {"keep_issued": True}


def test_a_flood_of_denials_is_counted_in_few_records_and_log_lines(server):
    token_id, secret = issue(server, {"streams": {"exact": "mine"}})
    client = server.basin(create_basin(server), secret)
    for number in range(300):
        assert client.stream(f"theirs-{number}").read(seq_num=0).status == 403

    def denials():
        return events(server, "denials", principal=token_id)

    wait_until(lambda: sum(denial["count"] for denial in denials()) == 300, "every denial is counted")
    assert len(denials()) < 100
    assert any(each["operation"] == "read" and "theirs-0" in each["resource"] for each in denials())
    lines = [line for line in server.log().splitlines() if "request denied" in line and token_id in line]
    assert 0 < len(lines) < 100 and "theirs-0" in lines[0]


def test_describing_a_topic_causes_no_denial(start_node):
    server = start_node("--audit-log", root_token=ROOT)
    root = Cli(server.target, S2_ACCESS_TOKEN=ROOT)
    root.run("topic", "create", "mine")
    issued = root.run("token", "issue", "producer", "--allow", "append", "--basins", "*", "--streams", "mine/*")
    assert b"warning" not in issued.stderr
    producer = Cli(server.target, S2_ACCESS_TOKEN=issued.stdout.decode().strip())
    producer.run("topic", "describe", "mine")
    # Once a later denial is recorded, so is any earlier one.
    producer.error("basin", "create", "forbidden-basin")
    await_event(server, "denials", operation="create-basin")
    assert {event["operation"] for event in events(server, "denials")} == {"create-basin"}


def test_failed_authentications_are_recorded_without_the_credential(server):
    guess = unique("guess")
    assert server.basin(token=guess).send("GET", "/basins").status == 401
    assert server.connect().authenticate("root", guess).error_code == FAILED
    for protocol in ("http", "kafka"):
        assert await_event(server, "authentication-failures", protocol=protocol)["source"] == "127.0.0.1"
    assert guess not in json.dumps(events(server, "authentication-failures"))


def failures_count(server):
    return sum(event["count"] for event in events(server, "authentication-failures"))


def test_every_refused_credential_is_counted(start_node, tmp_path):
    authority, untrusted = Authority(tmp_path), Authority(tmp_path, "untrusted")
    cert, key = authority.issue("server")
    peer, mutual = (f"127.0.0.1:{free_port()}" for _ in range(2))
    listener = f"name=mutual,listen={mutual},tls-cert={cert},tls-key={key},tls-client-ca={authority.cert}"
    with Provider() as provider:
        server = start_node("--audit-log", "--kafka-listeners", listener, *provider.flags(), root_token=ROOT)
        # A server with data becomes a cluster of one.
        server.basin().create_basin()
        server.arguments += ["--peer-listen", peer]
        server.restart()
        # Most of these arrive while the server may not fetch the provider's keys again.
        statuses = [server.basin(token=Key().sign(provider.claims())).send("GET", "/basins").status for _ in range(5)]
        provider.is_down = True
        with pytest.raises((EOFError, ConnectionResetError)):
            server.connect().authenticate("jwt", Key().sign(provider.claims()))
    assert set(statuses) <= {401, 502}
    assert server.connect().call("SaslHandshake", 1, mechanism="GSSAPI").error_code != 0
    with pytest.raises((EOFError, OSError)):
        server.connect().call("Metadata", 12, topics=[])
    for client in (None, untrusted.issue("client")):
        with pytest.raises((EOFError, OSError)):
            server.connect(mutual, tls=authority.context(client)).call("ApiVersions", 0)
    for request in (
        raw_peer.request("drain", is_drained=True),
        raw_peer.request("admit", address="127.0.0.1:1", proof="guess"),
    ):
        assert "rejected" in raw_peer.exchange(peer, request)["Err"]
    wait_until(lambda: failures_count(server) == 12, "all failures are recorded", 60, 0.5)


def test_the_audit_log_is_off_by_default(start_node):
    server = start_node()
    create_basin(server)
    assert "--audit-log" in Cli(server.target).error("audit")


@pytest.mark.full
def test_a_full_log_allows_a_deletion_and_records_it_afterwards(start_node):
    server = start_node("--audit-log", "--log-bytes-max", "256MiB")
    wait_until(lambda: len(events(server, "changes", basin=AUDIT)) == 3, "the audit log exists")
    stream = server.basin(create_basin(server)).create_stream()
    wait_until(lambda: stream.append("x" * 900_000).status == 502, "the log is full", 120, 0)
    assert stream.send("DELETE").status == 202
    await_event(server, "changes", operation="delete-stream", stream=stream.name)


def test_a_flood_of_changes_is_refused_and_delays_no_other_principal(start_node):
    server = start_node("--audit-log", "--audit-change-rate", "100", root_token=ROOT)
    basin = create_basin(server)
    lead = {"access_tokens": {"prefix": "team."}, "ops": ["issue-access-token", "revoke-access-token"]}
    (noisy_id, noisy), (quiet_id, quiet) = issue(server, lead), issue(server)
    issued = server.basin(token=noisy).send("POST", "/access-tokens", {"id": "team.a", "scope": EVERYTHING})
    name = server.basin(basin).create_stream(name="s" * 512).name

    def change(secret, method="PATCH"):
        return server.basin(basin, secret).stream(name).send(method, "", {})

    assert all(change(noisy, "PUT").status == 200 for _ in range(60)), "requests that change nothing are free"
    applied_count = 0
    while (refusal := change(noisy)).status == 200:
        applied_count += 1
        assert applied_count < 1_000
    assert applied_count >= 25 and refusal.status == 429 and "audit-change-rate" in refusal.json()["message"]
    assert int(refusal.headers["retry-after-ms"]) > 0
    assert 429 in [change(issued.json()["access_token"]).status for _ in range(10)], "a token has its issuer's rate"
    assert server.basin(token=noisy).send("DELETE", "/access-tokens/team.a").status == 204, "a revocation is free"
    assert change(quiet).status == 200 and all(change(ROOT).status == 200 for _ in range(60))
    await_event(server, "changes", principal=quiet_id)
    assert len(events(server, "changes", principal=noisy_id, operation="reconfigure-stream")) == applied_count


def test_a_flood_of_denials_cannot_remove_earlier_ones(server):
    """Only the stream without principals has a size limit."""
    configured = {event["stream"]: event["details"] for event in events(server, "changes", basin=AUDIT)}
    assert [name for name, config in configured.items() if "8388608" in str(config)] == ["authentication-failures"]


@pytest.mark.full
def test_the_operator_frees_a_log_that_is_full_of_audit_records(start_node, tmp_path):
    """Follows docs/guides/audit-log.md. Root fills the log, because its rate has no limit."""
    settings = tmp_path / "millrace.toml"
    settings.write_text("")
    server = start_node("--audit-log", "--config", settings, "--shards", 1, "--log-bytes-max", "64MiB", root_token=ROOT)
    server.client_settings = credentials("PLAIN", "root", ROOT)
    stream, topic = server.basin(create_basin(server)).create_stream(), server.create_topic(name="t" * 200)
    # Each of these deletions becomes a record of about 50 KiB.
    group = GroupClient(server, connection=server.connect())
    assert group.connection.authenticate("root", ROOT).error_code == 0
    grown = {"name": topic, "count": 200, "assignments": None}
    assert server.call("CreatePartitions", 3, topics=[grown], timeout_ms=30_000).results[0].error_code == 0
    assert group.commit({(topic, 0): 1}) == [0]
    while stream.append("record").status == 200:
        for _ in range(20):
            group.delete_offsets([(topic, partition) for partition in range(200)])

    now = datetime.datetime.now(datetime.UTC)
    settings.write_text(f'audit-trim-before = "{now.isoformat()}"\n')
    server.process.send_signal(signal.SIGHUP)
    wait_until(lambda: stream.append("record").status == 200, "appends resume", 120)
    trim = await_event(server, "changes", operation="trim-stream", basin=AUDIT, stream="changes")
    assert trim["principal"] is None and not events(server, "changes", operation="create-basin")
    assert '"trim-stream"' in Cli(server.target, S2_ACCESS_TOKEN=ROOT).text("audit")

    # The setting can stay, because it never removes a later record.
    server.restart()
    await_event(server, "changes", basin=create_basin(server))
    assert trim in events(server, "changes", operation="trim-stream")


# ---------------------------------------------------------------- token activity


def test_token_activity_lists_only_tokens_that_were_used(server):
    (http_id, http_secret), (kafka_id, kafka_secret), (unused_id, _) = (issue(server) for _ in range(3))
    assert server.basin(create_basin(server), http_secret).send("GET", "/streams").status == 200
    assert server.connect().authenticate(kafka_id, kafka_secret).error_code == 0
    wait_until(lambda: len(activity(server, http_id, kafka_id)) == 2, "both uses are stored")
    used = activity(server, http_id, kafka_id, unused_id, "unknown")
    assert used.keys() == {http_id, kafka_id}
    addresses = {"ip_address": "127.0.0.1", "source_ip": "127.0.0.1"}
    assert used[http_id]["fields"] == {"token_id": http_id, "outcome": "accepted", **addresses}

    assert server.basin().send("DELETE", f"/access-tokens/{http_id}").status == 204
    assert server.basin().send("POST", "/access-tokens", {"id": http_id, "scope": EVERYTHING}).status == 201
    assert not activity(server, http_id), "a new token does not inherit the activity of its ID"


def test_token_activity_needs_one_to_fifty_visible_tokens(server):
    for query in ("", "&token_id=a" * 51):
        assert server.basin().send("GET", f"/metrics?set=token-activity{query}").status == 422
    _, secret = issue(server, {"ops": ["account-metrics"]})
    assert server.basin(token=secret).send("GET", "/metrics?set=token-activity&token_id=root").status == 403


# ---------------------------------------------------------------- rate limits


def test_a_limit_applies_to_open_connections_of_one_principal(server):
    cli, (token_id, secret) = Cli(server.target, S2_ACCESS_TOKEN=ROOT), issue(server)
    topic = server.create_topic()
    stream = server.basin(token=secret).create_stream()
    producer = server.connect()
    assert producer.authenticate(token_id, secret).error_code == 0
    with Session.append(stream, bearer(secret)) as session:
        assert session.read_head() == 200
        cli.run("limit", "set", "--principal", token_id, "--bytes-per-second", "1", "--sessions", "1")
        assert [limit["sessions"] for limit in cli.json("limit", "list") if limit["name"] == token_id] == [1]
        with Session.append(stream, bearer(secret)) as second:
            assert second.read_head() == 429

        # The Kafka batch leaves a debt of more than 1,000 seconds.
        assert producer.produce(topic, record_batch([b"x" * 1000]), 0).error_code == 0
        assert stream.append("x").code == "rate_limited"
        assert server.basin().stream(stream.name).append("root is not limited").status == 200
        waits = 'millrace_rate_limit_waits_total{scope="token",kind="bytes"} 1'
        session.send_frame(append_input([b"waits"]))
        wait_until(lambda: waits in metrics_page(server), "the session is throttled")
        cli.run("limit", "remove", "--principal", token_id)
        assert session.read_ack()["start"]["seq_num"] == 1
    await_event(server, "changes", operation="remove-rate-limits", subject=token_id)


def metrics_page(server):
    return raw_http.request(server.target, "GET", "/metrics", bearer(ROOT)).body.decode()


def test_invalid_and_unauthorized_limits_are_refused(server):
    _, secret = issue(server)
    for token, query, body, status in [
        (secret, "basin=some-basin", {}, 403),
        (ROOT, "", {}, 400),
        (ROOT, "basin=some-basin&principal=a", {}, 400),
        (ROOT, "basin=some-basin", {"reads_per_second": 1}, 400),
        (ROOT, "basin=some-basin", {"burst_ms": 5}, 422),
        (ROOT, "basin=some-basin", {"sessions": 1 << 50}, 422),
        (ROOT, "principal=oidc-group:staff", {"sessions": 1}, 422),
    ]:
        assert server.basin(token=token).send("PUT", f"/rate-limits?{query}", body).status == status, (query, body)


# ---------------------------------------------------------------- clusters


@pytest.mark.full
def test_events_activity_and_limits_outlive_the_node_that_received_them(start_cluster):
    first, second, _ = start_cluster("--audit-log", root_token=ROOT).nodes
    basin, (token_id, secret) = create_basin(first), issue(first)
    stream = first.basin(basin, secret).create_stream()
    assert first.basin().send("PUT", f"/rate-limits?basin={basin}", {"bytes_per_second": 1}).status == 200
    wait_until(lambda: activity(second, token_id), "the use is stored")
    await_event(second, "changes", operation="set-rate-limits", basin=basin)
    first.kill_running()

    survivor = second.basin(basin).stream(stream.name)
    wait_until(lambda: survivor.append("x" * 1000).status == 429, "the limit applies")
    await_event(second, "changes", operation="create-stream", principal=token_id)
    assert token_id in activity(second, token_id)
