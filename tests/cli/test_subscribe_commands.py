"""`millrace subscribe` and `millrace consumer`."""

import base64
import contextlib
import json
import os
import re
import select
import signal
import subprocess

import pytest

from harness.commands.client_command import SECONDS_MAX, Cli, address, read_line
from harness.faults.client_proxies import after_first_response, scripted_proxy, trimmed_event
from harness.protocols import raw_http
from harness.protocols.raw_subscription import Subscription, commit
from harness.servers.millrace_process import Millrace, wait_until


@pytest.fixture
def cli(target):
    return Cli(target)


@pytest.fixture
def basin(account):
    return account.create_basin()


@contextlib.contextmanager
def subscribed(cli, *arguments, **streams):
    """Runs `millrace subscribe`, and waits until its subscription has started."""
    with cli.spawn("subscribe", *arguments, **streams) as process:
        # A stalled server causes a warning first.
        while not (line := read_line(process.stderr)).startswith(b"subscribed to "):
            assert line, "the command has exited"
        yield process


def create_consumer(cli, basin, *options):
    """Creates a consumer, and returns the arguments that subscribe to it."""
    cli.run("consumer", "create", f"{basin.name}/indexer", *options)
    return [basin.name, "--consumer", "indexer"]


def lag(cli, basin):
    """Returns the lag in all groups."""

    def complete_lag():
        found = cli.json("consumer", "describe", f"{basin.name}/indexer")["lag"]
        return not found["partial"] and found

    return wait_until(complete_lag, "every group reports its lag")


def test_prefix_includes_new_streams_and_starts_now(cli, basin):
    old = basin.create_stream(name="rooms/old")
    old.append("before")
    with subscribed(cli, f"{basin.name}/rooms/") as process:
        basin.create_stream(name="other").append("elsewhere")
        old.fence("owner")
        old.append("a")
        assert read_line(process.stdout) == b"rooms/old\ta\n"
        basin.create_stream(name="rooms/tab\there").append("b")
        assert read_line(process.stdout) == b"rooms/tab\\there\tb\n"
        process.send_signal(signal.SIGINT)
        assert (process.wait(SECONDS_MAX), process.stdout.read(), process.stderr.read()) == (0, b"", b"")


def test_json_has_the_fields_of_read_and_the_stream(cli, basin, stream):
    with subscribed(cli, basin.name, "--json", "--count", 1) as process:
        stream.append_records([{"headers": [["k", "v"]], "body": "a"}, {"body": "b"}])
        assert process.wait(SECONDS_MAX) == 0
        assert json.load(process.stdout) == {"stream": stream.name} | cli.json("read", address(stream), "-n", 1)


def test_consumer_resumes_after_the_printed_records(cli, basin, stream):
    stream.append("a")
    arguments = create_consumer(cli, basin)
    with subscribed(cli, *arguments) as process:
        assert read_line(process.stdout).decode() == f"{stream.name}\ta\n"
        process.send_signal(signal.SIGINT)
        assert process.wait(SECONDS_MAX) == 0
    stream.append("b", "c")
    wait_until(lambda: lag(cli, basin)["records_behind"] == 2, "only the new records are uncommitted")
    assert cli.text("subscribe", *arguments, "-n", 2) == f"{stream.name}\tb\n{stream.name}\tc\n"
    wait_until(lambda: lag(cli, basin)["records_behind"] == 0, "the printed records are committed")


def test_record_that_cannot_be_written_is_not_committed(cli, basin, stream):
    arguments = create_consumer(cli, basin)
    stream.append("a")
    with open("/dev/full", "wb") as full, subscribed(cli, *arguments, stdout=full) as process:
        assert process.wait(SECONDS_MAX) == 1 and b"No space left" in process.stderr.read()
    assert cli.text("subscribe", *arguments, "-n", 1) == f"{stream.name}\ta\n"


def test_interrupt_ends_a_blocked_write_without_a_commit(cli, basin, stream):
    arguments, body = create_consumer(cli, basin), "x" * 1_000_000
    stream.append(body)
    with subscribed(cli, *arguments) as process:
        assert select.select([process.stdout], [], [], SECONDS_MAX)[0]
        process.send_signal(signal.SIGINT)
        assert process.wait(SECONDS_MAX) == 0
    assert cli.text("subscribe", *arguments, "-n", 1) == f"{stream.name}\t{body}\n"


def test_member_with_a_full_pipe_holds_only_a_few_records(cli, basin, stream):
    arguments = create_consumer(cli, basin)
    for _ in range(12):
        stream.append("x" * 100_000)
    with subscribed(cli, *arguments) as process:
        assert select.select([process.stdout], [], [], SECONDS_MAX)[0]
        cli.run("consumer", "seek", f"{basin.name}/indexer", "--to", "now", "--yes")
        stream.append("after the seek")
        skipped_count = 0
        while not (line := read_line(process.stdout)).endswith(b"after the seek\n"):
            assert line, "the command has exited"
            skipped_count += 1
    assert 1 <= skipped_count <= 8


def test_records_that_head_discards_are_not_committed(cli, account):
    def leaves_all_uncommitted():
        stream = account.create_basin().create_stream()
        arguments = create_consumer(cli, stream.basin)
        with (
            subprocess.Popen(["head", "-n", "1"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as head,
            subscribed(cli, *arguments, stdout=head.stdin) as process,
        ):
            stream.append("a", "b", "c")
            assert process.wait(SECONDS_MAX) == 141
            assert head.stdout.read().decode() == f"{stream.name}\ta\n"
        return lag(cli, stream.basin)["records_behind"] == 3

    # `head` must exit within a second of its input, which a loaded machine can prevent.
    wait_until(leaves_all_uncommitted, "a run commits nothing", 60)


def test_closed_pipe_ends_an_idle_subscription_quietly(cli, basin):
    with subscribed(cli, basin.name) as process:
        process.stdout.close()
        assert (process.wait(SECONDS_MAX), process.stderr.read()) == (141, b"")


def test_trimmed_records_are_reported(tmp_path, driver):
    with Millrace(tmp_path / "data", driver) as server:
        stream = raw_http.Account(server.target).create_basin().create_stream()
        arguments = create_consumer(Cli(server.target), stream.basin)
        stream.append("a", "b", "c")
        stream.trim(2)
        # A restart ends the trim's grace period.
        assert server.terminate() == 0
        done = Cli(server.start().target).run("subscribe", *arguments, "-n", 1)
    assert done.stdout.decode() == f"{stream.name}\tc\n"
    assert f"records 0 to 1 were removed from {address(stream)}" in done.stderr.decode()


@pytest.mark.ci
@pytest.mark.standalone
def test_unnamed_subscription_continues_after_trimmed_records_only_on_request(basin):
    with scripted_proxy("rust", basin.target, Subscribe=[after_first_response(trimmed_event)] * 2) as proxy:
        cli = Cli(proxy.target)
        error = cli.error("subscribe", basin.name)
        assert "records 3 to 4 of stream `s`" in error and "--accept-gaps" in error
        with subscribed(cli, basin.name, "--accept-gaps") as process:
            assert b"records 3 to 4 were removed" in read_line(process.stderr)
            basin.create_stream(name="later").append("after the gap")
            assert read_line(process.stdout) == b"later\tafter the gap\n"
            process.terminate()
            assert process.wait(SECONDS_MAX) == 0


def test_stream_with_another_key_is_reported_and_the_others_continue(cli, target, basin):
    own, other = (Cli(target, S2_ENCRYPTION_KEY=base64.b64encode(os.urandom(32)).decode()) for _ in range(2))
    cli.run("basin", "configure", basin.name, "--cipher", "aes-256-gcm", "--create-stream-on-append", "true")
    with subscribed(own, basin.name) as process:
        other.run("append", f"{basin.name}/theirs", data=b"a\n")
        warning = read_line(process.stderr).decode()
        assert f"cannot read {basin.name}/theirs" in warning and "decryption_failed" in warning
        own.run("append", f"{basin.name}/ours", data=b"b\n")
        assert read_line(process.stdout) == b"ours\tb\n"


def test_members_print_each_stream_once(cli, basin):
    arguments, names = create_consumer(cli, basin), [f"s{number}" for number in range(8)]
    with (
        subscribed(cli, *arguments, "--member-name", "first-pod") as first,
        subscribed(cli, *arguments) as second,
    ):
        assert "first-pod" in cli.text("consumer", "describe", f"{basin.name}/indexer")
        for name in names:
            basin.create_stream(name=name).append("a")
        wait_until(lambda: lag(cli, basin)["streams_behind"] == 0, "all records are committed")
        for process in (first, second):
            process.send_signal(signal.SIGTERM)
        lines = (first.stdout.read() + second.stdout.read()).decode().splitlines()
    assert sorted(lines) == [f"{name}\ta" for name in names]


def test_consumer_is_listed_described_and_deleted(cli, basin):
    name, arguments = f"{basin.name}/indexer", create_consumer(cli, basin, "--prefix", "rooms/*")
    assert "resource_already_exists" in cli.error("consumer", "create", name, "--prefix", "other/")
    basin.create_stream(name="rooms/a").append("a", "b")
    wait_until(lambda: lag(cli, basin)["records_behind"] == 2, "the lag includes the records")
    assert "Records behind: 2 " in " ".join(cli.text("consumer", "describe", name).split())
    row = cli.text("consumer", "list", basin.name).splitlines()[1].split()
    assert row[:5] == ["indexer", "rooms/*", "0", "1", "2"]
    assert "--yes" in cli.error("consumer", "delete", name, status=2)
    cli.run("consumer", "delete", name, "--yes")
    assert cli.json("consumer", "list", basin.name) == []
    assert "millrace consumer list" in cli.error("subscribe", *arguments)


def test_existing_consumer_is_accepted_unless_it_has_another_prefix(cli, basin):
    create = ("consumer", "create", f"{basin.name}/indexer")
    cli.run(*create, "--prefix", "rooms/", "--start", "now")
    for flags in ("--prefix rooms/", "--if-not-exists", "--if-not-exists --prefix rooms/* --start earliest"):
        assert cli.json(*create, *flags.split())["start"] == "now"
    for flags in ("", "--if-not-exists --prefix other/"):
        assert "follows rooms/*" in cli.error(*create, *flags.split())
    assert "resource_already_exists" in cli.error(*create, "--prefix", "rooms/", "--start", "earliest")


def test_no_skip_is_suggested_while_a_later_record_may_be_the_cause(cli, basin, stream):
    create_consumer(cli, basin)
    stream.append(*map(str, range(1000)))
    with Subscription(basin, consumer="indexer") as member:
        assert member.fail(member.next_with_records(2), delay_ms=3_600_000).status == 200
        wait_until(lambda: lag(cli, basin)["failing_streams"] == 1, "the stream is failing")
        done = cli.run("consumer", "lag", f"{basin.name}/indexer")
    assert b"FAILING STREAM" in done.stdout and b"consumer seek" not in done.stderr


def test_lag_and_peek_leave_the_positions_and_seek_moves_them(cli, basin, stream):
    name = f"{basin.name}/indexer"
    stream.append("old")
    create_consumer(cli, basin, "--start", "now")
    stream.fence("owner")
    stream.append("a")
    assert cli.text("consumer", "peek", name) == f"{stream.name}\ta\n"
    assert cli.text("consumer", "lag", name).splitlines()[1].split()[:3] == [stream.name, "1", "2"]
    assert "--yes" in cli.error("consumer", "seek", name, "--to", "now", status=2)
    cli.run("consumer", "seek", name, "--to", "24h", "--yes")
    assert cli.text("consumer", "peek", name, "-n", 2) == f"{stream.name}\told\n{stream.name}\ta\n"
    assert "--seq-num 4" in cli.error("consumer", "seek", name, "--to", "4", "--yes", status=2)
    skip = ("consumer", "seek", name, "--stream", stream.name, "--seq-num", 1, "--if-position", 0, "--yes")
    cli.run(*skip)
    assert "is now 1" in cli.error(*skip)
    cli.run("consumer", "seek", name, "--to", "now", "--stream", stream.name, "--yes")
    assert "committed all records" in cli.text("consumer", "lag", name)


def test_failing_stream_is_shown_first_with_the_command_that_skips_its_record(cli, basin):
    name = f"{basin.name}/indexer"
    create_consumer(cli, basin)
    basin.create_stream(name="bad").append("poison")
    with Subscription(basin, consumer="indexer", member_name="pod-1") as member:
        assert member.fail(member.next(), delay_ms=1).status == 200
        failure = {"cursor": member.next()["cursor"], "delay_ms": 3_600_000, "reason": "no\x1b[2Jgood"}
        assert commit(basin, [], "indexer", member_id=member.member_id, failures=[failure]).status == 200
        basin.create_stream(name="busy").append("a", "b", "c")
        wait_until(lambda: lag(cli, basin)["failing_streams"] == 1, "the stream is failing")
        assert cli.text("consumer", "list", basin.name).split()[-1] == "1"
        assert cli.text("consumer", "peek", name, "--limit", 1) == "bad\tpoison\n"
        skip = f"consumer seek {name} --stream bad --seq-num 1 --if-position 0"
        for command in ("describe", "lag"):
            done = cli.run("consumer", command, name)
            shown = " ".join(done.stdout.decode().split())
            assert re.search(r"REASON bad 0 1 pod-1 2 in \d+[hm] \d+[ms] reported no \[2Jgood", shown), shown
            assert f"`millrace {skip}`" in done.stderr.decode()
        assert shown.index("bad") < shown.index("busy")
        cli.run(*skip.split(), "--yes")
        assert (lag(cli, basin)["failing_streams"], lag(cli, basin)["records_behind"]) == (0, 3)


def test_contradictory_arguments_are_rejected(cli):
    assert "its own prefix" in cli.error("subscribe", "logs-basin/rooms/", "--consumer", "indexer", status=2)
    assert "BASIN/CONSUMER" in cli.error("consumer", "describe", "logs-basin", status=2)
