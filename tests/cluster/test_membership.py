"""Interrupted membership commands, old backups, and new clusters on used tiers."""

import base64
import contextlib
import hashlib
import re
import shutil
import ssl
import subprocess
import time

import pytest

import fake_s3
import millrace_process
from acknowledged import Acknowledged
from millrace_cluster import Cluster
from millrace_process import free_port, wait_until

ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "128MiB"]
STREAMS = {f"s{number}": {} for number in range(8)}


@pytest.fixture
def cluster(tmp_path, driver):
    """Three nodes that are not started yet."""
    cluster = Cluster(tmp_path, driver, ARGUMENTS)
    yield cluster
    cluster.__exit__()


def log(node):
    return node.log_end(1 << 24)


def succeed(cluster, *arguments):
    result = cluster.command(*arguments)
    assert result.returncode == 0, result


def fail(cluster, message, *arguments):
    result = cluster.command(*arguments)
    assert result.returncode == 2 and message in result.stderr, result


def wait_until_healthy(cluster):
    wait_until(lambda: cluster.command("status", cluster.nodes[0].peer).returncode == 0, "a healthy cluster", 90, 0.3)


def add_waiting_node(cluster, number):
    node = cluster.node(number)
    cluster.nodes.append(node)
    cluster.spawn_new(node)
    return node


@contextlib.contextmanager
def unwritable(node, name):
    """Makes every attempt of a node to replace the file `name` fail."""
    obstacle = node.data / f"{name}.tmp"
    obstacle.mkdir()
    yield
    obstacle.rmdir()


@pytest.mark.full
def test_two_interrupted_removals_do_not_fork_the_cluster(cluster):
    a, b, c = cluster.start().nodes
    d = add_waiting_node(cluster, 4)
    succeed(cluster, "add", "--data", a.data, d.peer)
    acknowledged = Acknowledged(a, STREAMS)
    acknowledged.append_to_all(a)
    with unwritable(b, "cluster.toml"):
        fail(cluster, "cannot write the new membership", "remove", "--data", a.data, d.peer)
    status_while_interrupted = cluster.command("status", b.peer).stdout
    a.kill()
    with unwritable(c, "cluster.toml"):
        fail(cluster, "cannot write the new membership", "remove", "--data", b.data, a.peer)
    b.kill()

    # A and C would be a majority of (A, B, C), and B and D a majority of (B, C, D).
    a.spawn()
    b.spawn()
    wait_until(lambda: all(cluster.command("status", node.peer).stdout for node in (a, b)), "both have restarted")
    for name in STREAMS:
        assert not acknowledged.try_append(a, name, timeout=1), "A counts a node that has not recorded its change"
        acknowledged.try_append(b, name, timeout=1)
    assert all("conflicting cluster configurations" in log(node) for node in (a, b))
    assert "run its command again" in status_while_interrupted
    fail(cluster, "only a cluster member", "remove", "--data", a.data, d.peer)

    succeed(cluster, "remove", "--data", b.data, a.peer)
    fail(cluster, "is no longer a member", "status", a.peer)
    a.kill()
    cluster.nodes.remove(a)
    wait_until_healthy(cluster)
    acknowledged.append_to_all(d)
    acknowledged.check(c)


@pytest.mark.full
def test_an_interrupted_replacement_can_be_resumed_on_another_node(cluster):
    first, second, lost = cluster.start().nodes
    acknowledged = Acknowledged(first, STREAMS)
    acknowledged.append_to_all(first)
    lost.kill()
    successor = add_waiting_node(cluster, 4)
    replace = ("replace", "--data", second.data, lost.peer, successor.peer)
    with unwritable(second, "cluster.toml"):
        fail(cluster, "cannot write the new membership", *replace)
    first.kill()
    first.spawn()
    wait_until(lambda: cluster.command("status", first.peer).stdout, "the node has restarted with the change")
    succeed(cluster, *replace)
    wait_until_healthy(cluster)
    acknowledged.check(successor)


def test_replace_does_not_report_changes_that_it_did_not_make(cluster):
    first, second, lost = cluster.start().nodes
    lost.kill()
    successor = add_waiting_node(cluster, 4)
    succeed(cluster, "replace", "--data", first.data, lost.peer, successor.peer)
    fail(cluster, "already belongs to a cluster", "replace", "--data", first.data, second.peer, successor.peer)

    lost.spawn()
    wait_until(lambda: "is no longer a member" in cluster.command("status", lost.peer).stderr, "the removal is shown")

    successor.kill()
    moved = f"{successor.host}:{free_port()}"
    successor.arguments[1] = moved
    successor.spawn()
    wait_until(lambda: cluster.command("status", moved).stdout, "the node runs at its new address")
    fail(cluster, "its address cannot be changed", "replace", "--data", first.data, successor.peer, moved)


@pytest.mark.full
def test_the_origin_can_be_replaced_once_it_has_promoted_one_node(cluster):
    origin, learner, voter = cluster.nodes
    arguments, origin.arguments = origin.arguments, ARGUMENTS
    acknowledged = Acknowledged(origin.start(), STREAMS)
    acknowledged.append_to_all(origin)
    assert origin.terminate() == 0
    origin.arguments = arguments
    for node in cluster.nodes:
        cluster.spawn_new(node)
    succeed(cluster, "init", *(node.peer for node in cluster.nodes))
    with unwritable(learner, "cluster.toml"):
        wait_until(lambda: "is_alone = false" in (voter.data / "cluster.toml").read_text(), "a promotion", 90, 0.005)
        origin.kill()
    cluster.nodes.remove(origin)
    successor = add_waiting_node(cluster, 4)
    succeed(cluster, "replace", "--data", learner.data, origin.peer, successor.peer)
    wait_until_healthy(cluster)
    acknowledged.append_to_all(successor)
    acknowledged.check(successor)


@pytest.mark.full
@pytest.mark.parametrize("is_recognised_by_handshake", [True, False])
def test_a_node_from_an_old_backup_does_not_commit_its_stale_entries(cluster, tmp_path, is_recognised_by_handshake):
    restored, leader, third = cluster.start().nodes
    acknowledged = Acknowledged(leader, {"s": {}})
    stream = f"{acknowledged.basin}/s"
    cluster.move_leader(stream, restored)
    acknowledged.append(restored, "s")
    leader.kill()
    third.kill()
    assert not acknowledged.try_append(restored, "s", timeout=1)
    restored.kill()
    backup = shutil.copytree(restored.data, tmp_path / "backup")

    leader.spawn()
    third.spawn()
    acknowledged.append(leader, "s")
    restored.spawn()
    wait_until_healthy(cluster)
    cluster.move_leader(stream, leader)
    for _ in range(20):
        acknowledged.append(leader, "s")
    wait_until_healthy(cluster)
    restored.kill()
    if not is_recognised_by_handshake:
        shutil.copy(restored.data / "lives.json", backup)
    shutil.rmtree(restored.data)
    backup.rename(restored.data)

    # The node cannot restart as non-voting before the leader's heartbeats have reached it.
    with unwritable(restored, "damaged"):
        restored.spawn()
        wait_until(lambda: "entries that this node acknowledged are missing" in log(restored), "lost state is detected")
    wait_until(lambda: "node caught up" in log(restored), "the node rejoins", 90)
    wait_until_healthy(cluster)
    cluster.move_leader(stream, restored)
    acknowledged.check(restored)


def test_a_join_code_is_never_parsed_as_a_flag(cluster, tmp_path):
    (tmp_path / "secret").write_text("s" * 32)
    first = cluster.nodes[0]
    # With a secret, a node on loopback prints a code too. It creates no cluster, because the first address is unused.
    addresses = [f"127.0.0.1:{free_port()}", *(node.peer for node in cluster.nodes[:2])]
    first.arguments += ["--join", ",".join(addresses), "--join-secret-file", tmp_path / "secret"]
    cluster.spawn_new(first)
    first.kill()
    first.log_path.unlink()

    # The code starts with the certificate's hash. Nodes pin that hash and do not verify the self-signature.
    pem = (first.data / "node.pem").read_text()
    certificate = re.match(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----\s", pem, re.S).group()
    variants = (ssl.PEM_cert_to_DER_cert(certificate)[:-2] + number.to_bytes(2, "big") for number in range(1 << 16))
    dashed = next(der for der in variants if base64.urlsafe_b64encode(hashlib.sha256(der).digest()).startswith(b"-"))
    (first.data / "node.pem").write_text(pem.replace(certificate, ssl.DER_cert_to_PEM_cert(dashed)))

    for node in cluster.nodes:
        cluster.spawn_new(node)
    printed = re.search(rf"\S+@{first.peer}", log(first)).group()
    succeed(cluster, "init", printed, *(node.peer for node in cluster.nodes[1:]))


def test_nodes_that_lost_all_disks_reject_their_old_tier_until_it_is_restored(cluster, tmp_path):
    first, tier = cluster.nodes[0], f"file:{tmp_path / 'tier'}"
    peers = [node.peer for node in cluster.nodes]
    for node in cluster.nodes:
        node.arguments += ["--join", ",".join(peers), "--tier", tier, "--tier-flush-secs", "1", "--groups", "30"]
        node.spawn()
    acknowledged = Acknowledged(cluster.wait().nodes[0], {"s": {"storage_class": "standard"}})
    acknowledged.append(first, "s")
    wait_until(lambda: len(list((tmp_path / "tier" / "catalog").glob("0*"))) >= 31, "every group has a catalog", 60)
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        shutil.rmtree(node.data)
        node.spawn()

    wait_until(lambda: "run `millrace restore`" in log(first), "the refusal")
    assert not any((node.data / "cluster.toml").exists() for node in cluster.nodes)

    first.kill()
    shutil.rmtree(first.data)
    restore = ["restore", "--from", tier, "--data", first.data, "--force", "--shards", "1", "--segment-bytes", "16MiB"]
    restored = subprocess.run([millrace_process.binary(), *restore], capture_output=True, text=True, check=False)
    assert restored.returncode == 0, restored
    first.spawn()
    cluster.wait()
    acknowledged.append(cluster.nodes[1], "s")
    acknowledged.check(cluster.nodes[2])


def test_init_needs_a_reachable_and_unused_tier(cluster):
    bucket = fake_s3.Bucket()
    init = ("init", *(node.peer for node in cluster.nodes))
    with bucket.endpoint() as endpoint:
        for node in cluster.nodes:
            node.arguments += ["--tier", bucket.URL]
            node.environment = endpoint.environment
            cluster.spawn_new(node)
        endpoint.intercept = lambda request: request.fail(403, "AccessDenied")
        fail(cluster, "only while its tier is reachable", *init)
        endpoint.intercept = lambda request: False
        bucket.objects["tier/owner/00000001"] = (b"another cluster", time.time())
        fail(cluster, "run `millrace restore`", *init)
        del bucket.objects["tier/owner/00000001"]
        succeed(cluster, *init)
