"""Each critical alert fires for real processes in the situation that it describes."""

import os
import pathlib
import re
import time

import pytest

from harness.checks.alert_rules import CRITICAL, Prometheus
from harness.commands.external import run
from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_process import ROOT, Millrace, binary, wait_until
from harness.services.fake_s3 import Bucket
from test_certificates import CertificateAuthority

pytestmark = pytest.mark.one_driver

ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "128MiB"]
ROOT_TOKEN = "the-root-token-of-the-tests-of-critical-alerts"


class SmallCluster(Cluster):
    groups_count = 8


def new_stream(server, config=None):
    return raw_http.Account(server.target).create_basin().create_stream(config)


def append_megabyte(stream):
    body = raw_http.append_input([b"x" * 1_000_000])
    return stream.send("POST", "/records", None, {"content-type": "application/protobuf"}, body).status


def test_every_critical_alert_has_a_test():
    sources = "".join(path.read_text() for path in ROOT.glob("tests/*/test_*.py"))
    expected = re.findall(r"prometheus\.expect\(([^)]*)\)", sources)
    assert CRITICAL <= set(re.findall(r"\w+", " ".join(expected)))


def test_two_of_three_nodes_die(tmp_path, driver):
    with SmallCluster(tmp_path, driver, [*ARGUMENTS, "--root-token", ROOT_TOKEN]) as cluster:
        survivor, *others = cluster.nodes
        # As in the guide, the scraper has an issued token, which the survivor cannot confirm with a quorum.
        issue = ["token", "issue", "prometheus", "--allow=account-metrics", "--basins=*", *cluster.through(survivor)]
        prometheus = Prometheus(*cluster.nodes, token=run(binary(), *issue).split()[-1])
        for node in others:
            node.kill()
        prometheus.expect("MillraceDown", "MillraceNotReady", "MillraceQuorumLost")
        survivor.kill()
        survivor.spawn()
        # Without a leader, a restarted node may not know that such a recent token was committed.
        prometheus.token = ROOT_TOKEN
        prometheus.expect("MillraceNotReady", "MillraceQuorumLost")


@pytest.mark.full
def test_one_of_three_nodes_dies(tmp_path, driver):
    with SmallCluster(tmp_path, driver, ARGUMENTS) as cluster:
        prometheus = Prometheus(*cluster.nodes)
        cluster.nodes[0].kill()
        assert "MillraceQuorumLost" not in prometheus.expect("MillraceUnderReplicated", "MillraceRepairsSuspended")


@pytest.mark.full
def test_some_data_groups_and_then_the_metadata_group_lose_their_quorum(tmp_path, driver):
    with SmallCluster(tmp_path, driver, ARGUMENTS, nodes=5) as cluster:
        cluster.wait_until_settled().manage("balance", "pause")
        groups = cluster.wait_until_settled().data_groups()
        pairs = [{a, b} for a in groups for b in groups if a is not b and groups[a] & groups[b]]
        lost, kept = next((one, other) for one in pairs for other in pairs if not one & other)
        prometheus = Prometheus(*cluster.nodes)
        for node in lost:
            node.kill()
        assert "MillraceNoController" not in prometheus.expect("MillraceQuorumLost", "MillraceUnderReplicated")
        (set(groups) - lost - kept).pop().kill()
        prometheus.expect("MillraceQuorumLost", "MillraceReplicaUnreachable")


@pytest.mark.full
def test_a_server_restarts_repeatedly(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ARGUMENTS) as server:
        prometheus = Prometheus(server)
        for _ in range(3):
            server.kill()
            # The start time may have a resolution of one second.
            time.sleep(1)
            server.start()
            prometheus.scrape()
        prometheus.expect("MillraceRestarts")


@pytest.mark.full
def test_a_server_runs_out_of_streams_and_log_space(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, [*ARGUMENTS, "--streams-max", "20"]) as server:
        prometheus, stream = Prometheus(server), new_stream(server)
        for _ in range(16):
            stream.basin.create_stream()
        prometheus.expect("MillraceStreamsNearLimit")
        assert [append_megabyte(stream) for _ in range(128)][-1] == 502
        prometheus.expect("MillraceLogFull", "MillraceErrors")


@pytest.mark.full
def test_a_bucket_fails_and_records_are_corrupted_before_their_upload(tmp_path, driver):
    # The server would repair a corrupt record from a larger cache.
    arguments = [*ARGUMENTS, "--tier", Bucket.URL, "--tier-flush", "2s", "--cache-bytes-max", "1MiB"]
    server = Millrace(tmp_path / "data", driver, arguments)
    with Bucket().endpoint() as endpoint:
        server.environment = endpoint.environment
        with server:
            native, standard = new_stream(server), new_stream(server, {"storage_class": "standard"})
            prometheus = Prometheus(server)
            endpoint.intercept = lambda request: request.fail(403, "AccessDenied")
            assert standard.append("x").status >= 500
            prometheus.expect("MillraceTierFailing", "MillraceStorageClassUnavailable")

            for _ in range(20):
                wait_until(lambda: append_megabyte(native) == 200, "an append")
            for path in server.data.rglob("*.seg"):
                if (start := path.read_bytes().find(b"x" * 1000)) >= 0:
                    with open(path, "r+b") as segment:
                        os.pwrite(segment.fileno(), b"corrupt", start)
                        os.fsync(segment.fileno())
            endpoint.intercept = lambda request: False
            # No client reads the records, so only their upload finds the corruption.
            prometheus.expect("MillraceCorruptRecords")
            # The upload gives them up when the log needs the space.
            for _ in range(64):
                wait_until(lambda: append_megabyte(native) == 200, "an append")
            prometheus.expect("MillraceTierLostRecords")


@pytest.mark.full
def test_a_chunk_is_corrupted_after_its_records_have_left_the_log(tmp_path, driver):
    arguments = [*ARGUMENTS, "--tier", f"file:{tmp_path}/tier", "--tier-compression", "none"]
    with Millrace(tmp_path / "data", driver, arguments) as server:
        prometheus, stream = Prometheus(server), new_stream(server)
        assert stream.append("the first record").status == 200
        for _ in range(160):
            wait_until(lambda: append_megabyte(stream) == 200, "an append")
        server.kill()
        for path in filter(pathlib.Path.is_file, (tmp_path / "tier").rglob("*")):
            if b"the first record" in (content := path.read_bytes()):
                path.write_bytes(content.replace(b"the first record", b"the worst record"))
        # The restart empties the caches.
        server.start()
        assert raw_http.Basin(server.target, stream.basin.name).stream(stream.name).read(seq_num=0).status >= 500
        prometheus.expect("MillraceCorruptChunk")


@pytest.mark.full
def test_a_restore_takes_the_tier_of_a_cluster_over(tmp_path, driver):
    tier = f"file:{tmp_path}/tier"
    with SmallCluster(tmp_path, driver, [*ARGUMENTS, "--tier", tier, "--tier-flush", "2s"]) as cluster:
        prometheus = Prometheus(*cluster.nodes)
        RetryingBasin.create(cluster.nodes[0].target).create_stream({"storage_class": "standard"})
        run(binary(), "restore", "--take-over", "--from", tier, "--data", tmp_path / "restored", "--shards", "1")
        wait_until(lambda: all(map(Millrace.is_halted, cluster.nodes)), "all nodes halt", 120, 1)
        assert "MillraceQuorumLost" not in prometheus.expect("MillraceHalted")


@pytest.mark.full
def test_a_certificate_expires(tmp_path, driver):
    authority, cluster = CertificateAuthority(tmp_path, "ours"), SmallCluster(tmp_path, driver, ARGUMENTS)
    for node in cluster.nodes:
        node.arguments += authority.issue(node.host) + authority.trust()
    with cluster:
        prometheus = Prometheus(*cluster.nodes)
        authority.issue(cluster.nodes[0].host, days=30 / 86_400)
        health = lambda: raw_http.request(cluster.nodes[0].target, "GET", "/health").body
        wait_until(lambda: b"peer-cert has expired" in health(), "the certificate expires", 90, 1)
        prometheus.expect("MillraceCertificateExpired")
