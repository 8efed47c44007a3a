"""Nodes that must not join or vote: wrong secrets, foreign directories, old backups, and used tiers."""

import base64
import contextlib
import hashlib
import shutil
import ssl
import subprocess
import time

import pytest

from harness.checks.acknowledged_records import Acknowledged
from harness.checks.tier_directory import count_groups_with_catalog
from harness.protocols import raw_peer
from harness.servers import millrace_process
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import wait_until
from harness.services import fake_s3
from harness.services.certificate_authority import Authority

ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "128MiB"]


@pytest.fixture
def cluster(tmp_path, driver):
    """Three nodes that are not started yet."""
    cluster = Cluster(tmp_path, driver, ARGUMENTS)
    yield cluster
    cluster.__exit__()


@contextlib.contextmanager
def unwritable(node, name):
    """Makes every attempt of a node to replace the file `name` fail."""
    obstacle = node.data / f"{name}.tmp"
    obstacle.mkdir()
    yield
    obstacle.rmdir()


def use_secret(node, secret, seeds):
    path = node.data.with_suffix(".secret")
    path.write_text(secret * 32)
    node.arguments += [
        "--raft-groups",
        "6",
        "--join",
        ",".join(each.peer for each in seeds),
        "--join-secret-file",
        path,
    ]


def test_nodes_form_a_cluster_and_join_it_only_with_its_secret(cluster):
    first, _, third = initial_members = cluster.nodes
    fourth = cluster.node(4)
    for node, secret in zip([*initial_members, fourth], "aabb"):
        use_secret(node, secret, initial_members)
    for node in initial_members:
        node.spawn()
    wait_until(lambda: f"{third.peer} has a different join secret" in first.log(), seconds=60)

    def restart_with_the_right_secret(node):
        node.kill()
        node.data.with_suffix(".secret").write_text("a" * 32)
        node.spawn()
        cluster.wait([node])

    restart_with_the_right_secret(third)
    fourth.spawn()
    wait_until(lambda: "has a different join secret" in fourth.log(), seconds=60)
    assert len(cluster.status()["nodes"]) == 3
    restart_with_the_right_secret(fourth)
    assert cluster.member(fourth)["is_up"]


def test_a_cluster_with_access_tokens_admits_no_local_program(cluster):
    cluster.groups_count = 6
    for node in cluster.nodes:
        node.arguments += ["--root-token", "root-token-of-the-test"]
    intruder = cluster.start().node(4)
    intruder.arguments += ["--join", cluster.nodes[0].peer]
    intruder.spawn()
    wait_until(lambda: "has a join secret" in intruder.log(), seconds=60)

    member = cluster.nodes[0]
    member.kill()
    del member.environment["MILLRACE_JOIN_SECRET_FILE"]
    member.spawn()
    wait_until(lambda: "requires a join secret, but has none" in intruder.log(), seconds=60)
    assert len(cluster.status()["nodes"]) == 3


def test_a_waiting_node_accepts_no_cluster_from_a_program_that_copies_its_proof(cluster):
    node = cluster.nodes[0]
    use_secret(node, "a", cluster.nodes)
    cluster.spawn_new(node)
    status = raw_peer.exchange(node.peer, raw_peer.request("get-status"))["Ok"]
    member = {"id": status["id"], "key": status["key"], "address": node.peer}
    initial_cluster = {"cluster": "1" * 32, "is_encrypted": True, "nodes": [member]}
    fields = {"proof": status["proof"], "groups_count": 6, "level": {"active": 5, "required": 5}}
    request = raw_peer.request("join", initial_cluster=initial_cluster, **fields)
    assert "did not authenticate" in raw_peer.exchange(node.peer, request)["Err"]["rejected"]
    assert not (node.data / "cluster.toml").exists()


def pose_as_member(node):
    """Introduces a program without a key to `node` as another member, and returns the response."""
    status = raw_peer.exchange(node.peer, raw_peer.request("get-status"))["Ok"]
    other = next(each["id"] for each in status["cluster"]["nodes"] if each["id"] != status["id"])
    fields = {"cluster": status["cluster"]["cluster"], "from": other, "to": status["id"], "incarnations": []}
    request = raw_peer.request(
        "handshake", address="127.0.0.1:1", feature_level=5, feature_level_max=status["feature_level_max"], **fields
    )
    request["request"]["kind"] = "forwarding"
    return raw_peer.exchange_without_tls(node.peer, request)


def test_a_node_that_authenticates_anyone_requires_the_keys_of_its_peers(cluster, tmp_path):
    cluster.groups_count = 6
    with_tokens, with_secret, still_open = cluster.start().nodes
    (tmp_path / "secret").write_text("a" * 32)
    with_tokens.arguments += ["--root-token", "root-token-of-the-test"]
    with_secret.arguments += ["--join-secret-file", tmp_path / "secret"]
    for node in (with_tokens, with_secret):
        assert node.terminate() == 0
        node.spawn()
        cluster.wait()
        assert "did not authenticate" in pose_as_member(node)["Err"]["rejected"]

    # In the middle of such a rolling restart, the other nodes must still reach these.
    acknowledged = Acknowledged(still_open, {"s": {}})
    cluster.move_leader(f"{acknowledged.basin}/s", with_tokens)
    wait_until(lambda: acknowledged.stream(still_open, "s").append("forwarded").status == 200, "an append")


def test_a_node_does_not_believe_its_removal_from_a_program_without_the_key_of_a_member(cluster, tmp_path):
    cluster.groups_count = 6
    victim = cluster.start().add_node_without_replicas()
    victim.kill()
    cluster.remove(victim)

    def status_with_the_removal():
        status = raw_peer.exchange(cluster.nodes[0].peer, raw_peer.request("get-status", map_digest=0))["Ok"]
        return victim.peer.encode() not in base64.b64decode(status["map"]) and status

    status = wait_until(status_with_the_removal)
    for node in cluster.nodes:
        node.kill()
    certificate = Authority(tmp_path).issue("impostor")
    fingerprint = hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate[0].read_text())).digest()
    status["key"] = base64.urlsafe_b64encode(fingerprint).decode().rstrip("=")
    with raw_peer.impostor(certificate, {"Ok": status}) as (address, requests):
        victim.arguments[victim.arguments.index("--join") + 1] = address
        victim.spawn()
        # The node queries its seeds once at its start, and then whenever it finds no member.
        wait_until(lambda: len(requests) >= 3 or not victim.alive(), "the node queries the impostor", 120)
    assert victim.alive() and "clearing the data directory" not in victim.log()


def test_a_directory_with_other_data_cannot_join_and_is_not_changed(cluster):
    cluster.groups_count = 6
    foreign = cluster.start().node(4)
    acknowledged = Acknowledged(cluster.start_standalone(foreign), {"s": {}})
    acknowledged.append(foreign, "s")
    arguments = foreign.arguments

    # After the first refusal, the node starts without --join, and so becomes a cluster of its own.
    for message in ("has the data of a single server", "Correct --data or --join"):
        assert foreign.terminate() == 0
        foreign.arguments = [*arguments, "--join", cluster.nodes[0].peer]
        foreign.spawn()
        assert foreign.process.wait(60) != 0 and message in foreign.log_end()
        foreign.arguments = arguments
        acknowledged.check(foreign.start())
    assert len(cluster.status()["nodes"]) == 3


@pytest.mark.full
def test_emptied_seeds_do_not_form_a_second_cluster_while_other_members_run(cluster):
    seeds = list(cluster.start().nodes)
    cluster.grow(2)
    cluster.wait_until_settled()
    for node in seeds:
        node.kill()
    for node in seeds:
        shutil.rmtree(node.data)
        node.arguments += ["--join", ",".join(each.peer for each in seeds)]
        node.spawn()
    wait_until(lambda: "the members of an existing cluster are looking for a node" in seeds[0].log(), seconds=60)
    time.sleep(5)
    assert not any((node.data / "cluster.toml").exists() for node in seeds)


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
    cluster.wait_until_healthy()
    cluster.move_leader(stream, leader)
    for _ in range(20):
        acknowledged.append(leader, "s")
    cluster.wait_until_healthy()
    restored.kill()
    if not is_recognised_by_handshake:
        shutil.copy(restored.data / "lives.json", backup)
    shutil.rmtree(restored.data)
    backup.rename(restored.data)

    # The obstacle keeps the node from restarting with silent replicas.
    message = "stale data directory" if is_recognised_by_handshake else "that this node acknowledged are missing"
    with unwritable(restored, "cluster.toml"):
        restored.spawn()
        wait_until(lambda: message in restored.log(), "lost state is detected")
        # Time for heartbeats, which must not make the node commit its entries.
        time.sleep(1)
    wait_until(lambda: "epoch = " in (restored.data / "cluster.toml").read_text(), "the node moves to a new epoch", 60)
    cluster.wait_until_healthy()
    cluster.move_leader(stream, restored)
    acknowledged.check(restored)


def test_nodes_that_lost_all_disks_reject_their_old_tier_until_it_is_restored(cluster, tmp_path):
    first, tier = cluster.nodes[0], f"file:{tmp_path / 'tier'}"
    peers = [node.peer for node in cluster.nodes]
    for node in cluster.nodes:
        node.arguments += ["--join", ",".join(peers), "--tier", tier, "--tier-flush", "1s", "--raft-groups", "30"]
        node.spawn()
    acknowledged = Acknowledged(cluster.wait().nodes[0], {"s": {"storage_class": "standard"}})
    acknowledged.append(first, "s")
    wait_until(lambda: count_groups_with_catalog(tmp_path / "tier") == 31, "every group has a catalog", 60)
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        shutil.rmtree(node.data)
        node.spawn()

    wait_until(lambda: "run `millrace restore`" in first.log(), "the refusal")
    assert not any((node.data / "cluster.toml").exists() for node in cluster.nodes)

    first.kill()
    shutil.rmtree(first.data)
    restore = ["restore", "--from", tier, "--data", first.data, "--force", "--shards", "1", "--segment-bytes", "16MiB"]
    restore += ["--skip-seq-nums", "0"]
    restored = subprocess.run([millrace_process.binary(), *restore], capture_output=True, text=True, check=False)
    assert restored.returncode == 0, restored
    first.spawn()
    cluster.wait()
    acknowledged.append(cluster.nodes[1], "s")
    acknowledged.check(cluster.nodes[2])


def test_a_new_cluster_needs_a_reachable_and_unused_tier(cluster):
    bucket = fake_s3.Bucket()
    first = cluster.nodes[0]
    with bucket.endpoint() as endpoint:
        for node in cluster.nodes:
            node.arguments += ["--tier", bucket.URL]
            node.environment = endpoint.environment

        bucket.objects["tier/owner/00000001"] = (b"another cluster", time.time())
        endpoint.intercept = lambda request: "/owner" in request.key and request.fail(403, "AccessDenied")
        cluster.spawn_seeds(*cluster.nodes)
        wait_until(lambda: "only while its tier is reachable" in first.log(), "the first refusal")
        endpoint.intercept = lambda request: False
        wait_until(lambda: "run `millrace restore`" in first.log(), "the second refusal")
        del bucket.objects["tier/owner/00000001"]
        wait_until(lambda: all((node.data / "cluster.toml").exists() for node in cluster.nodes), "a cluster")
