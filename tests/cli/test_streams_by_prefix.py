"""`millrace stream delete --prefix` and `millrace stream configure --prefix`."""

import contextlib
import json
import os
import pty
import shlex
import signal

import pytest

from harness.commands.client_command import SECONDS_MAX, Cli, read_line
from harness.protocols import raw_http
from harness.protocols.append_many import Post
from harness.servers.millrace_process import Millrace, wait_until

ROOT_TOKEN = "root-token-of-this-test"
SMALL = ["--shards", "1", "--segment-bytes", "16MiB"]
AUTO_CREATE = {"create_stream_on_append": True}


@pytest.fixture
def cli(target):
    return Cli(target)


@pytest.fixture
def basin(account):
    return account.create_basin(AUTO_CREATE)


def create(basin, *names):
    """Creates streams with one record each."""
    entries = [{"basin": basin.name, "stream": name, "append": {"records": [{"body": "x"}]}} for name in names]
    for start in range(0, len(entries), 1000):
        with Post(basin.target, entries[start : start + 1000]) as post:
            assert not [result for result in post.results if "error" in result]


def names(cli, basin_name):
    return [stream["name"] for stream in cli.json("stream", "list", basin_name) if not stream["deleted_at"]]


def retention(cli, name):
    return cli.json("stream", "configure", name)["retention_policy"]["age"]


@contextlib.contextmanager
def at_prompt(cli, *arguments):
    """Yields a command that has counted the streams, and a function that confirms its prompt."""
    controller, terminal = pty.openpty()
    with open(controller, "wb", buffering=0) as keyboard, cli.spawn(*arguments, "--json", stdin=terminal) as process:
        os.close(terminal)
        assert read_line(process.stderr).startswith(b"found ")
        yield process, lambda: keyboard.write(b"y\n")


def test_deletion_shows_the_count_and_needs_a_confirmation(cli, basin):
    create(basin, "a", "a/1", "a/2 &?", "b/1")
    delete = ["stream", "delete", "--prefix", f"{basin.name}/a/"]
    error = cli.error(*delete, data=b"y\n", status=2)
    assert "found 2 streams" in error and "--yes" in error
    status, shown = cli.on_terminal(*delete, typed=b"n\n")
    assert status == 1 and b"Delete 2 streams" in shown
    assert len(names(cli, basin.name)) == 4
    assert cli.text(*delete, "--yes") == "deleted 2 streams\n"
    assert names(cli, basin.name) == ["a", "b/1"]
    assert cli.text(*delete) == "deleted 0 streams\n"


def test_configuration_needs_a_confirmation_and_changes_only_the_given_fields(cli, basin):
    for name in ("a/1", "a/2", "a/3", "b"):
        basin.create_stream({"retention_policy": {"age": 100}, "retention_bytes": 1 << 30}, name)
    configure = ["stream", "configure", "--prefix", f"{basin.name}/a/*", "--start-after", "a/1"]
    assert "needs a setting" in cli.error(*configure, "--yes", status=2)
    assert "--yes" in cli.error(*configure, "--retention", "1h", status=2)
    tally = cli.json(*configure, "--retention", "1h", "--yes")
    assert tally == {"counted": 2, "changed": 2, "rejected": 0, "newer": 0, "last_stream": "a/3"}
    assert [retention(cli, f"{basin.name}/{name}") for name in names(cli, basin.name)] == [100, 3600, 3600, 100]
    assert cli.json("stream", "configure", f"{basin.name}/a/2")["retention_bytes"] == 1 << 30


def test_all_streams_are_selected_only_with_a_star(cli, basin):
    create(basin, "a", "b")
    for selection in (basin.name, f"{basin.name}/"):
        assert "BASIN/*" in cli.error("stream", "delete", "--prefix", selection, "--yes", status=2)
    cli.run("stream", "delete", f"{basin.name}/a", "--prefix", f"{basin.name}/b", "--yes", status=2)
    cli.run("stream", "delete", f"{basin.name}/a", "--start-after", "a", "--yes", status=2)
    cli.run("stream", "delete", "--prefix", f"{basin.name}/a", "--start-after", f"{basin.name}/a", "--yes", status=2)
    assert cli.json("stream", "delete", "--prefix", f"{basin.name}/*", "--yes")["changed"] == 2


@pytest.mark.ci
def test_streams_that_are_created_after_the_count_are_skipped(cli, basin):
    create(basin, "a/1", "a/3", "a/4")
    with at_prompt(cli, "stream", "delete", "--prefix", f"{basin.name}/a/") as (process, confirm):
        cli.run("stream", "delete", f"{basin.name}/a/3", "--yes")
        wait_until(lambda: basin.stream("a/3").append("x").status == 200, "the name is free again")
        create(basin, "a/2")
        confirm()
        tally = json.loads(process.communicate(timeout=SECONDS_MAX)[0])
    assert (process.returncode, tally["counted"], tally["changed"], tally["newer"]) == (0, 3, 2, 2)
    assert names(cli, basin.name) == ["a/2", "a/3"]


@pytest.mark.ci
def test_deletion_continues_over_pages_and_shows_its_progress(target, basin):
    cli = Cli(target, TERM="xterm")
    create(basin, *(f"a/{number}" for number in range(2005)), "b")
    status, shown = cli.on_terminal("stream", "delete", "--prefix", f"{basin.name}/a/", typed=b"y\n")
    assert status == 0 and b" of 2,005" in shown and b"deleted 2,005 streams" in shown
    assert names(cli, basin.name) == ["b"]


@pytest.mark.ci
def test_partitions_are_reported_and_the_other_streams_are_deleted(cli, basin):
    cli.run("topic", "create", "orders", "--partitions", 12, "--basin", basin.name)
    wait_until(lambda: len(names(cli, basin.name)) == 12, "the partitions exist")
    create(basin, "a", "z")
    done = cli.run("stream", "delete", "--prefix", f"{basin.name}/*", "--yes", status=1)
    assert done.stdout == b"deleted 2 streams\n"
    assert done.stderr.count(b"delete the topic instead") == 10 and b"12 streams" in done.stderr
    assert len(names(cli, basin.name)) == 12


@pytest.mark.ci
def test_token_changes_only_what_it_may_list_and_delete(cli, target, basin):
    create(basin, "a/kept", "a/own/1", "b")
    name, scope = raw_http.unique("cleaner"), ["--basins", basin.name, "--streams"]
    secret = cli.text("token", "issue", name, "--allow", "list-streams", *scope, "a/*").strip()
    cli.run("grant", "add", name, "--allow", "delete-stream", *scope, "a/own/*")
    tally = Cli(target, S2_ACCESS_TOKEN=secret).json("stream", "delete", "--prefix", f"{basin.name}/*", "-y", status=1)
    assert (tally["counted"], tally["changed"], tally["rejected"]) == (2, 1, 1)
    assert names(cli, basin.name) == ["a/kept", "b"]


@pytest.mark.ci
def test_delete_on_empty_removes_existing_streams_whose_records_have_expired(cli, basin):
    create(basin, "a/expired", "a/live", "b/expired")
    for name in ("a/expired", "b/expired"):
        cli.run("stream", "configure", f"{basin.name}/{name}", "--retention", "1s")
        wait_until(lambda: basin.stream(name).read(seq_num=0).json()["records"] == [], "the record has expired")
    cli.run("stream", "configure", "--prefix", f"{basin.name}/a/", "--delete-on-empty", "1s", "--yes")
    wait_until(lambda: names(cli, basin.name) == ["a/live", "b/expired"], "only the empty stream is deleted")


def test_deletion_outlasts_a_restart(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, SMALL) as server:
        cli, basin = Cli(server.target), raw_http.Account(server.target).create_basin(AUTO_CREATE)
        create(basin, "a/1", "a/2")
        with at_prompt(cli, "stream", "delete", "--prefix", f"{basin.name}/a/") as (process, confirm):
            server.kill()
            confirm()
            assert b"retrying" in read_line(process.stderr)
            server.spawn()
            assert process.wait(SECONDS_MAX) == 0
        assert names(cli, basin.name) == []


@contextlib.contextmanager
def rate_limited(folder, driver, audit_change_rate):
    """Yields the command lines of root, and of a token whose changes are rate limited. `some-basin` exists."""
    flags = [*SMALL, "--root-token", ROOT_TOKEN, "--audit-log", "--audit-change-rate", audit_change_rate]
    with Millrace(folder / "data", driver, flags) as server:
        root = Cli(server.target, S2_ACCESS_TOKEN=ROOT_TOKEN)
        root.run("basin", "create", "some-basin")
        scope = ["--allow", "list-streams,create-stream,reconfigure-stream,delete-stream", "--basins", "some-basin"]
        secret = root.text("token", "issue", "user", *scope, "--streams", "*").strip()
        yield root, Cli(server.target, S2_ACCESS_TOKEN=secret)


def basin_of(cli):
    basin = raw_http.Basin(cli.environment["S2_ACCOUNT_ENDPOINT"], "some-basin")
    basin.token = cli.environment["S2_ACCESS_TOKEN"]
    return basin


def test_rate_limit_only_delays_the_command(tmp_path, driver):
    with rate_limited(tmp_path, driver, "1KiB") as (root, user):
        for number in range(4):
            basin_of(root).create_stream(name=f"a/{number}")
        statuses = (basin_of(user).send("POST", "/streams", {"stream": f"b/{n}"}).status for n in range(5000))
        assert 429 in statuses
        assert user.text("stream", "delete", "--prefix", "some-basin/a/", "--yes") == "deleted 4 streams\n"


@pytest.mark.parametrize(("cause", "status"), [("interrupted", 130), ("authn", 1)])
def test_stopped_command_prints_how_to_continue(tmp_path, driver, cause, status):
    streams = [f"it's/{number:03}" for number in range(400)]
    configure = ["stream", "configure", "--prefix", "some-basin/it", "--retention", "1h", "--yes"]
    # This rate permits a burst, and then hardly any change. The command's first 64 requests arrive in any order, so
    # only a burst of at least that size is sure to include the first stream.
    with rate_limited(tmp_path, driver, "128B") as (root, user):
        for name in streams:
            basin_of(root).create_stream(name=name)
        with user.spawn(*configure, "--json") as process:
            assert b"found 400 streams" in read_line(process.stderr) and b"rate_limited" in read_line(process.stderr)
            wait_until(lambda: retention(root, f"some-basin/{streams[0]}") == 3600, "the first stream is configured")
            if cause == "interrupted":
                process.send_signal(signal.SIGINT)
            else:
                root.run("token", "revoke", "user", "--yes")
            output, error = (text.decode() for text in process.communicate(timeout=SECONDS_MAX))
        assert process.returncode == status and cause in error
        advice = shlex.split(error.splitlines()[0].partition("again with ")[2])
        assert root.json(*configure, *advice)["changed"] == len(streams) - json.loads(output)["changed"]
        policies = [basin_of(root).stream(name).send("GET").json()["retention_policy"] for name in streams]
        assert policies == [{"age": 3600}] * len(streams)
