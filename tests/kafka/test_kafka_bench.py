"""The Kafka scenarios of `millrace bench`."""

import json
import subprocess

import pytest

from harness.kafka.apache_kafka import ApacheKafka
from harness.servers.millrace_process import binary, free_port
from harness.services.certificate_authority import Authority

SCENARIOS = ["kafka-produce-latency", "kafka-produce", "kafka-consume", "kafka-end-to-end"]
SCENARIOS_WITH_LATENCY = [name for name in SCENARIOS if name != "kafka-consume"]
# The rate limits the data that `kafka-produce` writes.
SHORT = ["--quick", "--no-baselines", "--rate", "100", "--catch-up-bytes", "16MiB", "--json"]
ROOT = "the-root-token-of-these-tests"


def bench(*arguments, duration="100ms"):
    command = [binary(), "bench", *SHORT, "--duration", duration, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)


def check_all_scenarios(*arguments, replicas):
    # A closed loop has no sample if one request, such as one during a leader transfer, spans the whole measurement.
    for duration in ("100ms", "2s", "10s"):
        result = bench(*arguments, duration=duration)
        assert result.returncode == 0, result
        rows = {row["name"]: row for row in json.loads(result.stdout)["rows"]}
        if all(rows[name]["latency"] for name in SCENARIOS_WITH_LATENCY):
            break
    assert list(rows) == SCENARIOS
    assert all(row["repetitions"][0]["extra"]["replicas"] == replicas for row in rows.values())
    assert all(rows[name]["latency"]["count"] > 0 for name in SCENARIOS_WITH_LATENCY)
    consumed = rows["kafka-consume"]["repetitions"][0]
    assert consumed["value"] * consumed["extra"]["seconds"] > 15.99


def test_the_scenarios_run_on_a_temporary_server(tmp_path):
    server = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB"]
    check_all_scenarios("--scenario", ",".join(SCENARIOS), "--dir", tmp_path, "--", *server, replicas=1)


def test_tls_a_client_certificate_and_sasl(start_node, tmp_path):
    authority = Authority(tmp_path)
    (cert, key), (client_cert, client_key) = authority.issue("server"), authority.issue("client")
    node = start_node("--tls-cert", cert, "--tls-key", key, "--tls-client-ca", authority.cert, root_token=ROOT)
    options = ["--kafka-bootstrap", node.bootstrap, "--scenario", "kafka-end-to-end", "--ca", authority.cert]
    options += ["--client-cert", client_cert, "--client-key", client_key, "--kafka-user", "root", "--token"]
    accepted, refused = bench(*options, ROOT), bench(*options, "wrong")
    assert accepted.returncode == 0 and ROOT not in accepted.stdout, accepted
    assert refused.returncode == 1 and "SASL_AUTHENTICATION_FAILED" in refused.stdout, refused


def test_a_wrong_server_gets_a_message_and_a_status():
    unused = f"127.0.0.1:{free_port()}"
    for arguments, status, message in [
        (["--kafka-bootstrap", unused], 3, "correct --kafka-bootstrap"),
        (["--kafka-bootstrap", f"{unused},{unused}"], 2, "one HOST:PORT"),
        (["--kafka-bootstrap", unused, "--scenario", "sweep"], 2, "needs --endpoint"),
        (["--endpoint", f"http://{unused}", "--scenario", "kafka-produce"], 2, "needs --kafka-bootstrap"),
    ]:
        result = bench(*arguments)
        assert (result.returncode, message in result.stderr) == (status, True), result


@pytest.mark.full
def test_the_scenarios_find_the_leaders_of_a_cluster_and_delete_their_topics(start_cluster):
    cluster = start_cluster()
    check_all_scenarios("--kafka-bootstrap", cluster.nodes[0].bootstrap, replicas=3)
    assert not cluster.nodes[0].admin().list_topics(timeout=30).topics


@pytest.mark.full
def test_the_scenarios_run_on_apache_kafka(tmp_path):
    with ApacheKafka(tmp_path) as kafka:
        options = ["--kafka-bootstrap", kafka.bootstrap, "--kafka-topic-config", "flush.messages=1"]
        check_all_scenarios(*options, replicas=1)
