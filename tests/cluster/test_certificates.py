"""Certificates of the operator's own between nodes, made by another library than the one that proves them."""

import datetime
import ipaddress
import os
import signal
import socket
import subprocess
import time

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.x509.oid import ExtendedKeyUsageOID

import raw_http
from millrace_cluster import Cluster
from millrace_process import binary

pytestmark = pytest.mark.skipif(os.environ.get("MILLRACE_DRIVER") in ("glommio", "threads"), reason="the same with every driver")

ARGUMENTS = ["--shards", "1", "--fronts", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "256MiB"]
EXPIRY = 'millrace_certificate_expiry_timestamp_seconds{setting="peer-cert"'
PEM = serialization.Encoding.PEM
SERVERS, CLIENTS = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


class Authority:
    def __init__(self, folder, name):
        self.folder, self.name, self.key = folder, name, rsa.generate_private_key(65537, 2048)
        self.pem = self.sign(name, self.key, 999, x509.BasicConstraints(ca=True, path_length=None))

    def sign(self, name, key, days, *extensions):
        now = datetime.datetime.now(datetime.timezone.utc)
        names = (x509.Name.from_rfc4514_string(f"CN={each}") for each in (self.name, name))
        made = x509.CertificateBuilder(*names, key.public_key(), x509.random_serial_number())
        made = made.not_valid_before(now - datetime.timedelta(90)).not_valid_after(now + datetime.timedelta(days))
        for extension in extensions:
            made = made.add_extension(extension, critical=False)
        return made.sign(self.key, hashes.SHA256()).public_bytes(PEM)

    def issue(self, host, days=90, uses=(SERVERS, CLIENTS), named=None):
        """Writes certificate and key of a host, over those before. Returns the flags that name them."""
        key, file = rsa.generate_private_key(65537, 2048), self.folder / f"{host}.pem"
        name = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(named or host))])
        secret = key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        file.touch(0o600)
        file.write_bytes(self.sign(host, key, days, name, x509.ExtendedKeyUsage(uses)) + secret)
        return ["--peer-cert", file, "--peer-key", file]

    def trust(self):
        (self.folder / "ca.pem").write_bytes(self.pem)
        return ["--peer-ca", self.folder / "ca.pem"]


def soon(holds):
    deadline = time.monotonic() + 20
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def restart(cluster, node):
    node.terminate()
    node.spawn()
    soon(lambda: cluster.command("status", node.peer).returncode == 0)


def test_a_cluster_gets_certificates_node_by_node_and_then_lets_nobody_in_without(tmp_path):
    ours = Authority(tmp_path, "ours")
    with Cluster(tmp_path, arguments=ARGUMENTS) as cluster:
        cluster.shown = ours.issue("127.0.0.1")
        for more in (lambda node: ours.issue(node.host), lambda _: ours.trust()):
            for node in cluster.nodes:
                node.arguments += more(node)
                restart(cluster, node)
        first = cluster.nodes[0]
        cluster.lead_by(first)
        basin = raw_http.Basin(cluster.nodes[1].target, "some-basin")
        basin.create_basin(name="some-basin")
        basin.create_stream(name="s")
        assert basin.stream("s").append("through another node").status == 200

        (tmp_path / "thief").mkdir()
        (tmp_path / "thief" / "cluster.toml").write_bytes((first.data / "cluster.toml").read_bytes())
        asked = cluster.command("drain", "--undo", "--data", tmp_path / "thief", first.peer)
        assert "only a node of the cluster" in asked.stderr, "a certificate makes nobody a node"
        for cluster.shown in ([], Authority(tmp_path, "theirs").issue("127.0.0.2"), ours.issue("127.0.0.3", days=-1)):
            for command in (["status"], ["drain", "--undo", "--data", first.data]):
                assert "wants a valid certificate" in cluster.command(*command, first.peer).stderr
        with socket.create_connection(first.peer.split(":")) as clear:
            clear.sendall(b"m")
            soon(lambda: "it does not speak TLS" in first.log_end())


def test_certificates_and_their_authority_are_renewed_while_nodes_run(tmp_path):
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    cluster = Cluster(tmp_path, arguments=ARGUMENTS)
    cluster.shown = old.issue("127.0.0.1") + old.trust()
    for node in cluster.nodes:
        node.arguments += old.issue(node.host, days=2) + old.trust()
    days_left = lambda: [round((node.metric(EXPIRY) - time.time()) / 86400) for node in cluster.nodes]
    with cluster:
        first = cluster.nodes[0]
        assert "the certificate of peer-cert expires within 48 h" in cluster.command("status", first.peer).stdout
        for flawed, why in ((new.issue, "UnknownIssuer"), (lambda host: old.issue(host, named="10.0.0.1"), "not valid for name")):
            flawed(first.host)
            first.process.send_signal(signal.SIGHUP)
            soon(lambda: why in cluster.command("status", first.peer).stdout)
            assert days_left() == [2, 2, 2]

        new.trust()
        for host in ["127.0.0.1", *(node.host for node in cluster.nodes)]:
            new.issue(host)
        soon(lambda: days_left() == [90, 90, 90])
        restart(cluster, first)


def test_a_node_whose_certificate_has_expired_is_not_taken_for_lost(tmp_path):
    ours = Authority(tmp_path, "ours")
    cluster = Cluster(tmp_path, arguments=ARGUMENTS)
    cluster.shown = ours.issue("127.0.0.1") + ours.trust()
    for node in cluster.nodes:
        node.arguments += ours.issue(node.host) + ours.trust()
    with cluster:
        first, _, late = cluster.nodes
        ours.issue(late.host, days=6 / 86400)
        soon(lambda: "cannot be asked, and may well serve" in cluster.command("status", first.peer).stdout)
        assert b"peer-cert has expired" in raw_http.request(late.target, "GET", "/health").body
        soon(lambda: "links to another node could not be opened again" in first.log_end())

        new = cluster.node(4)
        cluster.nodes.append(new)
        new.arguments += ours.issue(new.host)
        cluster.spawn_new(new)
        assert "may be running" in cluster.command("replace", "--data", first.data, late.peer, new.peer).stderr
        ours.issue(late.host)
        soon(lambda: cluster.command("status", first.peer).returncode == 0)


def test_a_node_whose_certificate_files_are_spoilt_is_taken_out_all_the_same(tmp_path):
    ours, cluster = Authority(tmp_path, "ours"), Cluster(tmp_path, arguments=ARGUMENTS, nodes=5)
    for node in cluster.nodes:
        node.arguments += ours.issue(node.host)
    with cluster:
        first, *_, going = cluster.nodes
        (tmp_path / f"{going.host}.pem").write_text("no certificate")
        removed = cluster.command("remove", "--data", first.data, going.peer)
        assert removed.returncode == 0 and "with 4 it bears" in removed.stdout, removed
        soon(lambda: not going.alive())


def test_no_order_goes_to_another_node_at_the_address_of_the_one_that_is_meant(tmp_path):
    with Cluster(tmp_path, arguments=ARGUMENTS) as cluster:
        first, _, meant = cluster.nodes
        meant.kill()
        meant.data = tmp_path / "impostor"
        meant.spawn()
        soon(lambda: "another node, or somebody between" in cluster.command("drain", "--undo", "--data", first.data, meant.peer).stderr)


def test_no_node_joins_under_an_address_that_its_certificate_is_not_for(tmp_path):
    ours, cluster = Authority(tmp_path, "ours"), Cluster(tmp_path, arguments=ARGUMENTS)
    for node in cluster.nodes:
        node.arguments += ours.issue(node.host, named="10.0.0.1")
    with pytest.raises(RuntimeError, match="its peer-cert is not for that address"), cluster:
        pass


@pytest.mark.parametrize("flaw", [{"days": -1}, {"uses": [SERVERS]}, {"uses": [CLIENTS]}])
def test_no_node_starts_with_a_certificate_that_others_would_refuse(tmp_path, flaw):
    ours = Authority(tmp_path, "ours")
    command = [binary(), "serve", "--check-config", *ours.issue("127.0.0.1", **flaw), *ours.trust()]
    checked = subprocess.run(command, capture_output=True, text=True, check=False)
    assert checked.returncode == 2 and "other nodes would refuse" in checked.stderr
