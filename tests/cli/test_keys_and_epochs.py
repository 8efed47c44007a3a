"""`millrace append --idempotency-key` and `--epoch`, `stream clear-epoch`, and the takeover of a lease."""

import contextlib
import json
import re

import pytest

from harness.clients.client_workload import stored_bodies
from harness.clients.official_clients import ANY_STREAM, one_group_cluster
from harness.commands.client_command import SECONDS_MAX, Cli, address
from harness.faults.client_proxies import ScriptedProxy, lost_response, refusal
from harness.protocols import raw_http
from harness.servers.millrace_cluster import RetryingBasin
from harness.servers.millrace_process import Millrace, faults_binary, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.millrace_only]

KEY = ["--idempotency-key", "order-17"]


@pytest.fixture
def cli(target):
    return Cli(target)


@pytest.fixture
def server(tmp_path, driver):
    """A server that is not started."""
    return Millrace(tmp_path / "data", driver, ["--shards", "1", "--segment-bytes", "16MiB"])


def test_repeat_reports_the_original_sequence_numbers(cli, stream):
    name = address(stream)
    first = cli.json("append", name, *KEY, "--match-seq-num", 0, data=b"a\nb\n")
    assert first == {"acknowledged": 2, "unknown": 0, "first_seq_num": 0, "last_seq_num": 1, "is_repeat": False}
    stream.append("c")
    assert cli.json("append", name, *KEY, "--match-seq-num", 0, data=b"a\nb\n") == first | {"is_repeat": True}
    assert re.fullmatch(r"repeat: .* \(sequence numbers 0 to 1\)\n", cli.text("append", name, *KEY, data=b"a\nb\n"))
    error = cli.error("append", name, *KEY, data=b"a\n")
    assert "idempotency_key_conflict" in error and "choose a new key" in error
    assert stored_bodies(stream) == ["a", "b", "c"]


def test_keyed_input_is_stored_whole_or_not_at_all(cli, stream):
    name = address(stream)
    for data in (b"a\n" * 1001, (b"x" * 600_000 + b"\n") * 2):
        assert "at most 1,000 records and 1 MiB" in cli.error("append", name, *KEY, data=data, status=2)
    assert "line 2" in cli.error("append", name, *KEY, "--format", "json", data=b'{"body":"a"}\nb\n')
    assert cli.json("append", name, *KEY)["acknowledged"] == 0
    assert stream.tail()["seq_num"] == 0
    with cli.spawn("append", name, *KEY) as writer:
        # The pipe holds less, so the command gets the input in several parts.
        writer.stdin.write((b"x" * 1000 + b"\n") * 1000)
        assert stream.tail()["seq_num"] == 0
        writer.stdin.close()
        assert writer.wait(SECONDS_MAX) == 0
    assert stream.tail()["seq_num"] == 1000


def test_invalid_key_or_epoch_is_a_usage_error(cli, stream):
    for key in ("", "é" * 65):
        assert "1 to 128 bytes" in cli.error("append", address(stream), "--idempotency-key", key, status=2)
    assert "--epoch" in cli.error("append", address(stream), "--epoch", 2**53, status=2)


@pytest.mark.standalone
def test_unknown_outcome_of_a_keyed_append_is_resolved_by_the_same_command(cli, target, stream):
    with ScriptedProxy(target, Append=[lost_response, refusal("permission_denied")]) as proxy:
        error = Cli(proxy.target).error("append", address(stream), *KEY, data=b"a\n", status=4)
    assert "run the same command again" in error
    assert cli.json("append", address(stream), *KEY, data=b"a\n")["is_repeat"]
    assert stored_bodies(stream) == ["a"]


def test_generation_of_a_lease_guards_another_stream_until_the_epoch_is_cleared(cli, basin, stream):
    lease, name = address(basin.create_stream()), address(stream)
    acquired = cli.run("lease", "acquire", lease, "--holder", "first", "--duration", "1h")
    old = int(re.search(r"with generation (\d+)", acquired.stderr.decode())[1])
    cli.run("append", name, "--epoch", old, data=b"first\n")
    cli.run("lease", "release", lease, acquired.stdout.decode().strip())
    second = cli.json("lease", "acquire", lease, "--holder", "second", "--duration", "1h", "--wait", "2h")
    new = second["generation"]
    assert new > old and 2_400_000 < second["expires_in_ms"] < 3_600_000
    cli.run("append", name, "--epoch", new, data=b"second\n")
    for flags in (["--epoch", old], []):
        error = cli.error("append", name, *flags, data=b"stale\n")
        assert f"the epoch of the stream is {new} (epoch_mismatch)" in error and "clear-epoch" in error
    assert f"the epoch of the stream is {new}" in cli.error("stream", "clear-epoch", name, old)
    for _ in range(2):
        assert cli.json("stream", "clear-epoch", name, new) == {"cleared": True}
    cli.run("append", name, data=b"third\n")
    assert stored_bodies(stream) == ["first", "second", "third"]


def test_key_and_epoch_survive_a_crash(server):
    with server:
        cli = Cli(server.target)
        name = address(raw_http.Account(server.target).create_basin().create_stream())
        cli.run("append", name, *KEY, "--epoch", 7, data=b"a\n")
        server.kill()
        cli = Cli(server.start().target)
        assert cli.json("append", name, *KEY, data=b"a\n")["is_repeat"]
        assert "epoch_mismatch" in cli.error("append", name, "--epoch", 6, data=b"b\n")
        assert cli.text("read", name) == "a\n"


def test_key_and_epoch_need_a_finalized_upgrade(server):
    server.binary = faults_binary()
    server.environment = {"MILLRACE_FAULTS": "level:is=4,"}
    with server:
        assert server.terminate() == 0
        server.environment = {}
        cli = Cli(server.start().target)
        name = address(raw_http.Account(server.target).create_basin().create_stream())
        for command in (["append", name, *KEY], ["append", name, "--epoch", 1], ["stream", "clear-epoch", name, 1]):
            assert "millrace cluster finalize" in cli.error(*command, data=b"a\n")
        token = cli.text("lease", "acquire", name, "--holder", "holder", "--duration", "1h").strip()
        cli.run("lease", "release", name, token)
        cli.run("cluster", "finalize", "--yes")
        cli.run("append", name, *KEY, "--epoch", 1, data=b"b\n")
        assert cli.text("read", name) == "b\n"


def has_refused_a_lease(node):
    page = raw_http.request(node.target, "GET", "/metrics").body.decode()
    return re.search(r'^millrace_requests_total\{route="lease",status="409"\} [1-9]', page, re.M)


@pytest.mark.full
def test_standby_gets_the_lease_although_its_only_endpoint_freezes(tmp_path, driver):
    with one_group_cluster(tmp_path, driver) as cluster, contextlib.ExitStack() as stack:
        leader, other, _ = cluster.nodes
        cluster.move_leader(ANY_STREAM, leader)
        stream = RetryingBasin.create(other.target).create_stream()
        acquire = ["lease", "acquire", address(stream), "--duration", "1h", "--holder"]
        Cli(other.target).run(*acquire, "first")
        standby = stack.enter_context(Cli(leader.target).spawn(*acquire, "standby", "--wait", "1h", "--json"))
        wait_until(lambda: has_refused_a_lease(leader), "the standby's second request")
        with leader.frozen():
            stream.fence("")
            assert standby.wait(SECONDS_MAX) == 0
        cluster.wait()
        assert stream.append("record", fencing_token=json.load(standby.stdout)["token"]).status == 200
