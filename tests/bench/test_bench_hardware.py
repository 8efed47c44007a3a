"""`millrace bench` on several drives and on clusters, and the description of the server in its report."""

import json
import os
import re
import shlex
import signal
import urllib.request

import pytest

from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_drives import DriveCluster, DriveServer, fingerprint
from harness.servers.millrace_process import ROOT, Millrace, wait_until
from harness.services.certificate_authority import Authority
from harness.suite.markers import full_except_first
from run_bench import LIGHT, SMALL_CLUSTER, SMALL_SERVER, background, bench, is_clean, results_of

ROOT_TOKEN = "the-root-token-of-these-tests"
SHORT = ["--duration", "100ms"]


class Disks:
    """An empty directory for `--dir`, and two drives, of which one has a file of the user."""

    def __init__(self, folder):
        self.data, *self.drives = [folder / name for name in ("disk", "first drive", "second drive")]
        for directory in (self.data, *self.drives):
            directory.mkdir()
        self.file = self.drives[0] / "log"
        self.file.write_text("kept")

    def options(self, nodes_count):
        flags = [*SMALL_SERVER, *(SMALL_CLUSTER if nodes_count > 1 else [])]
        return ["--nodes", nodes_count, "--dir", self.data, "--", "--drives", ",".join(map(str, self.drives)), *flags]

    def are_as_before(self):
        contents = [path for drive in self.drives for path in drive.iterdir()]
        return is_clean(self.data) and contents == [self.file] and self.file.read_text() == "kept"


@pytest.fixture
def disks(tmp_path):
    return Disks(tmp_path)


@pytest.mark.parametrize("nodes_count", [1, 3])
def test_each_temporary_node_uses_all_drives_and_leaves_them_as_they_were(disks, nodes_count):
    results = results_of(*LIGHT, *SHORT, *disks.options(nodes_count))
    assert disks.are_as_before()
    assert results["machine"]["directory"] == str(disks.drives[0]), "the baselines describe a drive"
    nodes = results["server"]["nodes"]
    assert len(nodes) == nodes_count and results["server"]["temporary"]
    for node in nodes:
        for drive, reported in zip(disks.drives, node["drives"][1:], strict=True):
            assert reported["path"].startswith(f"{drive}/millrace-bench-")
            assert (reported["state"], reported["shards_count"]) == ("online", 1)
    assert "server_cpu_cores" in results["rows"][0]["repetitions"][0]["extra"]


@pytest.mark.parametrize(
    ("nodes_count", "number"),
    full_except_first([(3, signal.SIGINT), (3, signal.SIGKILL), (1, signal.SIGINT), (1, signal.SIGKILL)]),
)
def test_a_signal_removes_the_data_from_the_drives(disks, nodes_count, number):
    with background(*LIGHT, "--duration", "5m", *disks.options(nodes_count)) as process:
        assert not disks.are_as_before()
        os.killpg(process.pid, number)
        assert process.wait(60) == (130 if number == signal.SIGINT else -number)
        assert disks.are_as_before() or number == signal.SIGKILL
    wait_until(disks.are_as_before, "the nodes and their data are gone", 60)


def test_the_directories_of_a_node_are_refused_and_not_changed(tmp_path, disks):
    (tmp_path / "node").mkdir()
    node = DriveServer(tmp_path / "node/data")
    node.drive("add")
    before = fingerprint(tmp_path / "node")
    for flags, message in [
        (["--drives", f"{disks.drives[0]},{node.drives[0]}"], "belongs to a Millrace node"),
        (["--drives", node.data], "belongs to a Millrace node"),
        (["--drives", tmp_path / "missing"], "is not a directory"),
        (["--drives", disks.drives[0], "--data", node.data], "--data"),
        (["--drives", disks.drives[0], "--no-such-option"], "--no-such-option"),
    ]:
        result = bench(*LIGHT, "--dir", disks.data, "--", *flags)
        assert (result.returncode, message in result.stderr) == (2, True), result
    assert fingerprint(tmp_path / "node") == before and disks.are_as_before()


def test_a_report_describes_the_server_as_far_as_the_token_allows(tmp_path, driver):
    secrets = ["--root-token", ROOT_TOKEN, "--schema-registry-url", "http://user:hunter2@127.0.0.1:1"]
    with Millrace(tmp_path / "data", driver, [*SMALL_SERVER, *secrets]) as server:

        def describe(token):
            results = results_of(*LIGHT, *SHORT, "--endpoint", server.target, "--token", token)
            assert not any(secret in json.dumps(results) for secret in (token, ROOT_TOKEN, "hunter2"))
            assert set(results["server"]["omissions"]) <= set(results["warnings"])
            return results["server"]

        def issue(*operations):
            scope = {"basins": {"prefix": "bench-"}, "streams": {"prefix": ""}}
            scope["ops"] = ["create-basin", "delete-basin", "create-stream", "append", *operations]
            body = {"id": raw_http.unique("token"), "scope": scope}
            headers = {"authorization": f"Bearer {ROOT_TOKEN}"}
            return raw_http.Account(server.target).send("POST", "/access-tokens", body, headers).json()["access_token"]

        complete = describe(ROOT_TOKEN)
        without_settings = describe(issue("account-metrics"))
        only_version = describe(issue())
    assert complete["omissions"] == [] and complete["nodes"][0]["drives"][0]["path"] == str(server.data)
    assert {each["name"]: each["value"] for each in complete["settings"]}["segment-bytes"] == "16MiB"
    assert without_settings["nodes"] and without_settings["settings"] is None
    assert without_settings["omissions"] == [
        "The report lacks the server's settings: the token needs `account-metrics` on all basins."
    ]
    assert only_version["nodes"] is None and len(only_version["omissions"]) == 2
    assert f"millrace {only_version['version']} ({only_version['commit']})" in server.log()


def record_routes(node):
    """Returns the routes of the appends and reads that a node has received."""
    page = raw_http.request(node.target, "GET", "/metrics").body.decode()
    return set(re.findall(r'^millrace_requests_total\{route="(append|append_session|read_session)"', page, re.M))


def measure_through_a_follower(cluster):
    """Makes the first node lead all groups, and measures the cluster with the last one as the endpoint."""
    cluster.move_all_leaders_to(cluster.nodes[0])
    options = [*LIGHT[2:], *SHORT, "--scenario", "open-loop,unary-latency,catch-up", "--catch-up-bytes", "1MiB"]
    return results_of(*options, "--endpoint", cluster.nodes[2].target)


def test_the_load_goes_to_the_leaders(tmp_path, driver):
    with Cluster(tmp_path, driver, [*SMALL_SERVER, *SMALL_CLUSTER]) as cluster:
        results = measure_through_a_follower(cluster)
        leader, _, endpoint = cluster.nodes
        assert record_routes(endpoint) == set()
        # On a slow machine, the time for unary appends can end before the first one.
        assert record_routes(leader) >= {"append_session", "read_session"}
    assert (results["settings"]["unary"], results["settings"]["session"]) == ("grpc", "grpc")


def test_an_advertised_address_of_another_server_gets_no_load_and_a_warning(tmp_path, driver):
    with Millrace(tmp_path / "unrelated", driver, SMALL_SERVER) as unrelated:
        address = f"{unrelated.host}:{unrelated.port}"
        cluster = Cluster(tmp_path, driver, [*SMALL_SERVER, *SMALL_CLUSTER])
        cluster.nodes[0].arguments += ["--advertise", address]
        with cluster:
            results = measure_through_a_follower(cluster)
            assert record_routes(cluster.nodes[2]) >= {"append_session", "read_session"}
        assert record_routes(unrelated) == set()
    assert any(f"{address} (it belongs to another cluster)" in warning for warning in results["warnings"])


class TlsCluster(DriveCluster):
    """Three nodes with drives, TLS and access tokens, as the deployment guides set them up."""

    def __init__(self, folder, driver):
        self.authority = Authority(folder)
        cert, key = self.authority.issue("node", [f"IP:127.0.0.1{number}" for number in (1, 2, 3)])
        security = ["--tls-cert", str(cert), "--tls-key", str(key), "--root-token", ROOT_TOKEN]
        sizes = [*SMALL_SERVER[2:], "--log-bytes-max", "2GiB", *SMALL_CLUSTER[2:]]
        super().__init__(folder, driver, [*sizes, *security])

    def get(self, node, path):
        request = urllib.request.Request(self.url(node) + path, headers={"authorization": f"Bearer {ROOT_TOKEN}"})
        with urllib.request.urlopen(request, context=self.authority.context(), timeout=30) as response:
            return response.read()

    def url(self, node):
        return f"https://{node.host}:{node.port}"

    def passes(self, node, check):
        try:
            return bool(self.get(node, check))
        except OSError:
            return False


@pytest.mark.full
@pytest.mark.exclusive
@pytest.mark.guide("guides/bare-metal.md", "Measure a cluster")
def test_the_command_of_the_bare_metal_guide_measures_three_nodes(tmp_path, driver):
    guide = (ROOT / "docs/guides/bare-metal.md").read_text()
    section = guide.partition("\n## Measure a cluster\n")[2].partition("\n## ")[0]
    (command,) = re.findall(r"^\$ millrace bench (.*)", section, re.M)
    (further_options,) = re.findall(r"`(--scenario .*?)`", section)
    with TlsCluster(tmp_path, driver) as cluster:
        node = cluster.nodes[0]
        (tmp_path / "ca.pem").write_bytes(cluster.authority.cert.read_bytes())
        words = shlex.split(command.replace("https://node-1.example.com:8080", cluster.url(node)))
        options = {"cwd": tmp_path, "env": os.environ | {"S2_ACCESS_TOKEN": ROOT_TOKEN}}
        results = results_of(*words, "--quick", *SHORT, **options)
        page = (tmp_path / "report.html").read_text()
        results_of(*words, *further_options.split(), "--quick", *SHORT, **options)
        assert all(basin["deleted_at"] for basin in json.loads(cluster.get(node, "/v1/basins"))["basins"])
    assert ROOT_TOKEN not in page and results["server"]["omissions"] == []
    assert not any("did not reach" in warning for warning in results["warnings"])
    assert [[drive["state"] for drive in node["drives"]] for node in results["server"]["nodes"]] == [["online"] * 3] * 3
    explained = set(re.findall(r"`(\S+)` should reach", section))
    assert explained and explained | {"open-loop", "sweep"} <= {row["name"] for row in results["rows"]}
