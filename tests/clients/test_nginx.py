"""The clients and the commands work behind nginx, with the configuration from docs/guides/deploy.md."""

import contextlib
import re
import signal
import socket
import subprocess

import pytest

from certificate_authority import Authority
from client_command import Cli
from client_proxies import Relay
from client_workload import cluster_workloads
from millrace_cluster import RetryingBasin
from millrace_process import ROOT, free_port, wait_until
from official_clients import LARGE_BODY, Scenario, one_group_cluster

pytestmark = [pytest.mark.millrace_only, pytest.mark.full, pytest.mark.xdist_group("client_faults")]

TEMPORARY_PATHS = ["client_body", "fastcgi", "proxy", "scgi", "uwsgi"]


class Nginx:
    """nginx in front of three nodes. Only the addresses and the paths differ from the guide."""

    def __init__(self, folder, nodes):
        authority = Authority(folder)
        certificate, key = authority.issue("nginx")
        self.folder = folder
        self.ca = authority.cert
        self.port = free_port()
        self.target = f"https://127.0.0.1:{self.port}"
        (site,) = re.findall(r"^```nginx\n(.*?)^```$", (ROOT / "docs/guides/deploy.md").read_text(), re.M | re.S)
        replacements = {f"10.0.{zone}.5:8080": f"{node.host}:{node.port}" for zone, node in enumerate(nodes, 1)}
        replacements["listen 443"] = f"listen 127.0.0.1:{self.port}"
        replacements["/etc/nginx/millrace.crt"] = certificate
        replacements["/etc/nginx/millrace.key"] = key
        for documented, actual in replacements.items():
            assert documented in site
            site = site.replace(documented, str(actual))
        paths = "".join(f"{name}_temp_path {folder}/{name};" for name in TEMPORARY_PATHS)
        main = f"daemon off; pid {folder}/nginx.pid; error_log {folder}/nginx.log; events {{}}"
        (folder / "nginx.conf").write_text(f"{main}\nhttp {{ access_log off; {paths}\n{site}}}")

    def __enter__(self):
        self.process = subprocess.Popen(["nginx", "-c", self.folder / "nginx.conf"])
        wait_until(self._is_listening, "nginx listens")
        return self

    def _is_listening(self):
        assert self.process.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait()


@pytest.fixture
def cluster(tmp_path, driver):
    cluster = one_group_cluster(tmp_path, driver)
    for node in cluster.nodes:
        node.arguments += ["--advertise", "off"]
    with cluster:
        yield cluster


@pytest.fixture
def nginx(tmp_path, server):
    """nginx in front of a single server."""
    with Nginx(tmp_path, [server] * 3) as nginx:
        yield nginx


def test_nginx_reloads_and_each_node_is_killed(programs, cluster, tmp_path):
    with (
        Nginx(tmp_path, cluster.nodes) as nginx,
        cluster_workloads(programs, cluster, nginx.target, "--ca", nginx.ca) as wait_for_progress,
    ):
        nginx.process.send_signal(signal.SIGHUP)
        wait_for_progress()
        for node in cluster.nodes:
            node.kill_running()
            wait_for_progress()
            node.spawn()
            cluster.wait()


def test_session_has_no_size_limit_and_outlasts_a_slow_link(programs, server, nginx):
    """Each record needs 12 s. Together, they exceed nginx's default limit for a request."""
    basin = RetryingBasin.create(server.target)
    with contextlib.ExitStack() as stack:
        relay = stack.enter_context(Relay(nginx.target, upload_bytes_per_second=len(LARGE_BODY) // 12))
        producers = []
        for program in programs.values():
            flags = ["--basin", basin.name, "--stream", basin.create_stream().name, "--retry-secs", "1"]
            producers.append(stack.enter_context(Scenario(program, "produce", relay.target, "--ca", nginx.ca, *flags)))
            producers[-1].send(LARGE_BODY, LARGE_BODY)
        for producer in producers:
            assert producer.finish() == 0, producer.lines[-1][:20]
    assert "too large" not in (nginx.folder / "nginx.log").read_text()


def test_commands_and_the_http_api_work(nginx):
    cli = Cli(nginx.target, SSL_CERT_FILE=str(nginx.ca))
    cli.run("basin", "create", "behind-nginx")
    cli.run("stream", "create", "behind-nginx/s")
    cli.run("append", "behind-nginx/s", data=b"first\n")
    assert "stream_not_found" in cli.error("stream", "describe", "behind-nginx/missing")
    curl = ["curl", "-fsS", "--noproxy", "*", "--cacert", nginx.ca, "-H", "s2-basin: behind-nginx"]
    records = f"{nginx.target}/v1/streams/s/records"
    for version in ("--http1.1", "--http2"):
        subprocess.run([*curl, version, "--json", '{"records": [{"body": "more"}]}', records], check=True)
        assert b'"first"' in subprocess.check_output([*curl, version, f"{records}?seq_num=0"])
