"""Millrace's clients manage basins, streams, consumers and tokens alike.

The marker `rule` names the row of docs/contributors/client-rules.md that a test checks.
"""

import base64
import contextlib
import datetime
import time

import pytest
from grpc import StatusCode

from harness.clients.client_workload import stored_bodies
from harness.clients.management_commands import Manager
from harness.clients.official_clients import HTTP_LANGUAGES, PATIENT
from harness.faults.client_proxies import Relay, lost_response, proxy_error, refusal, scripted_proxy
from harness.protocols import raw_http
from harness.protocols.raw_subscription import create_consumer, lag, seek
from harness.servers.millrace_process import Millrace, free_port, wait_until
from harness.suite.markers import http_clients

pytestmark = [
    pytest.mark.ci,
    pytest.mark.millrace_only,
    pytest.mark.standalone,
    pytest.mark.xdist_group("client_faults"),
]

ROOT_TOKEN = "root-token-of-these-tests"
DENIED = "failed no_effect permission_denied"
EXISTS = "failed no_effect resource_already_exists"
REMOVED = "failed no_effect records_removed"
# The result of the command `configure`.
EVERY_SETTING = {
    "storage_class": "native",
    "retention_policy": {"age": 4000},
    "retention_bytes": 1 << 30,
    "timestamping": {"mode": "arrival", "uncapped": True},
    "delete_on_empty": {"min_age_secs": 5000},
    "compaction": {
        "key_header": "id",
        "min_lag_ms": 1500,
        "max_lag_ms": 7000,
        "tombstone_retention_ms": 8000,
        "min_dirty_ratio": 0.25,
        "min_dirty_bytes": 4096,
        "min_dirty_age_ms": 9000,
    },
}


@pytest.fixture
def basin(account):
    """A new basin for each test."""
    return account.create_basin()


@pytest.fixture
def connect(program):
    """A function that starts a client of a basin. It returns a function that runs a command, and returns its output."""

    def connect(basin, *flags, endpoint=None):
        return stack.enter_context(Manager(program, endpoint or basin.target, basin, *PATIENT, *flags)).run

    with contextlib.ExitStack() as stack:
        yield connect


@pytest.fixture
def connect_through(language, connect, basin):
    """A function that starts a scripted proxy and its client."""

    def connect_through(**scripts):
        proxy = stack.enter_context(scripted_proxy(language, basin.target, **scripts))
        return proxy, connect(basin, endpoint=proxy.target)

    with contextlib.ExitStack() as stack:
        yield connect_through


@pytest.fixture(scope="module")
def secured_server(tmp_path_factory, driver):
    flags = ["--root-token", ROOT_TOKEN, "--segment-bytes", "16MiB", "--storage-class-fallback"]
    with Millrace(tmp_path_factory.mktemp("secured") / "data", driver, flags) as server:
        yield server


@pytest.fixture
def secured(secured_server):
    """A new basin of a server that requires tokens."""
    basin = raw_http.Basin(secured_server.target, raw_http.unique("secured"))
    basin.token = ROOT_TOKEN
    basin.create_basin(name=basin.name)
    return basin


@pytest.fixture(scope="module")
def crowded(account):
    """A basin, and the names under its prefix `a&/`. They fill more than one page, and need escapes in a query."""
    basin = account.create_basin({"create_stream_on_append": True})
    names = [f"a&/{number:04}+é%20" for number in range(1003)]
    for batch in (["a", "b", *names[:500]], names[500:]):
        entries = [{"id": index, "basin": basin.name, "stream": name, "locate": {}} for index, name in enumerate(batch)]
        assert basin.send("POST", "/appends", {"entries": entries}).body.count(b'"location"') == len(batch)
    return basin, names


def issue(basin, *ops):
    everything = {"prefix": ""}
    scope = {"basins": everything, "streams": everything, "ops": ops}
    return basin.send("POST", "/access-tokens", {"id": raw_http.unique("token"), "scope": scope}).json()["access_token"]


def exists(stream):
    return stream.send("GET").status == 200


def create_again(stream):
    wait_until(lambda: stream.basin.send("POST", "/streams", {"stream": stream.name}).status == 201, "the name is free")


def unix_ms(text):
    return round(datetime.datetime.fromisoformat(text).timestamp() * 1000)


@pytest.mark.rule("Listings")
def test_listing_returns_the_names_of_all_pages(connect, crowded):
    basin, names = crowded
    run = connect(basin)
    assert run("streams a&/").split() == ["ok", *names]
    assert run("streams c") == "ok"


@pytest.mark.rule("Listings")
def test_deleted_resources_are_not_listed(connect, basin):
    run = connect(basin)
    for name in ("a", "b"):
        for command in (f"ensure {name}", f"ensure-consumer {name} x", f"ensure-basin {basin.name}-{name}"):
            assert run(command) == "ok"
    assert [run("delete a"), run("delete-consumer a"), run(f"delete-basin {basin.name}-a")] == ["ok"] * 3
    assert run("streams ") == run("consumers ") == "ok b"
    assert run(f"basins {basin.name}-") == f"ok {basin.name}-b"
    assert run("delete absent") == "failed no_effect stream_not_found"
    assert run("delete-consumer absent") == "failed no_effect consumer_not_found"
    assert run(f"delete-basin {basin.name}-absent") == "failed no_effect basin_not_found"


@pytest.mark.rule("Configurations")
def test_every_setting_is_written_read_and_reset(connect, basin):
    stream = basin.create_stream(name="a/ü?")
    run = connect(basin)
    assert run(f"configure {stream.name}") == run(f"ensure copy {stream.name}") == "ok"
    assert stream.send("GET").json() == basin.stream("copy").send("GET").json() == EVERY_SETTING

    assert run(f"reset {stream.name}") == run(f"ensure second-copy {stream.name}") == "ok"
    expected = {
        "storage_class": "native",
        "retention_policy": {"infinite": {}},
        "timestamping": {"mode": "client-prefer", "uncapped": True},
        "delete_on_empty": {"min_age_secs": 5000},
    }
    assert stream.send("GET").json() == basin.stream("second-copy").send("GET").json() == expected

    assert run(f"ensure-basin {basin.name}-new") == "ok"
    config = basin.send("GET", f"/basins/{basin.name}-new").json()
    assert config.pop("default_stream_config")["retention_policy"] == {"age": 4000}
    assert config.pop("allow_multiple_keys") is True
    assert config == {"stream_cipher": "aegis-256", "create_stream_on_append": True, "create_stream_on_read": False}


@pytest.mark.rule("Trims")
def test_trim_is_stored_once_and_shows_in_the_description(connect_through, basin):
    stream = basin.create_stream(name="s")
    stream.append(*["record"] * 300)
    _, run = connect_through(Append=[lost_response])
    assert run("trim s 258") == "ok"
    created_at = unix_ms(stream.send("GET", "/description").json()["created_at"])
    assert run("describe s") == f"ok 258 301 native {created_at}"
    assert run("describe absent") == "failed no_effect stream_not_found"


@pytest.mark.rule("Trims")
def test_repeated_trim_does_not_reach_a_newer_stream(connect_through, basin):
    def replace_stream(context, forward):
        next(forward())
        stream.send("DELETE")
        create_again(stream)
        stream.append("new")
        context.abort(StatusCode.UNAVAILABLE, "scripted")

    stream = basin.create_stream(name="s")
    stream.append("old")
    _, run = connect_through(Append=[replace_stream])
    assert run("trim s 1") == "failed unknown stream_not_found"
    assert stored_bodies(stream) == ["new"]


@pytest.mark.rule("Trims")
def test_trim_locates_its_stream_once_and_without_the_cache(connect_through, basin):
    def replace_stream():
        stream.send("DELETE")
        create_again(stream)
        stream.append("new")

    def replace_and_forward(_, forward):
        replace_stream()
        return forward()

    stream = basin.create_stream(name="s")
    proxy, run = connect_through(Append=[lambda _, forward: forward()] * 2 + [replace_and_forward])
    assert run("trim s 0") == "ok"
    replace_stream()
    assert run("trim s 1") == "ok"
    assert run("trim s 1") == "failed no_effect stream_not_found"
    assert stored_bodies(stream) == ["new"]
    assert len(proxy.calls_of("Locate")) == len(proxy.calls_of("Append")) == 3


@pytest.mark.rule("Changes by name")
@pytest.mark.rule("Other changes")
def test_change_is_repeated_only_while_it_had_no_effect(connect_through, basin):
    commands = {
        "DeleteStream": "delete s",
        "DeleteBasin": f"delete-basin {basin.name}",
        "DeleteConsumer": "delete-consumer c",
        "ReconfigureStream": "configure s",
        "IssueAccessToken": "issue t p/ 4000000000000",
        "RevokeAccessToken": "revoke t",
        "ClearEpoch": "clear-epoch s 1",
    }
    steps = [refusal("hot_server", retryable=True), proxy_error(StatusCode.UNAVAILABLE)]
    proxy, run = connect_through(**dict.fromkeys(commands, steps))
    for method, command in commands.items():
        assert (run(command), len(proxy.calls_of(method))) == ("failed unknown transport", 2), method


@http_clients
@pytest.mark.rule("Changes by name")
def test_http_library_does_not_repeat_a_deletion_whose_connection_breaks(connect_through):
    def break_connection(*_):
        raise ConnectionAbortedError

    proxy, run = connect_through(DeleteStream=[break_connection])
    assert run("delete s") == "failed unknown transport"
    assert len(proxy.calls_of("DeleteStream")) == 1


@pytest.mark.rule("Changes by name")
def test_deletion_is_not_sent_to_a_frozen_node(connect, basin):
    stream = basin.create_stream(name="s")
    with Relay(basin.target) as relay:
        run = connect(basin, "--silence-ms", "200", endpoint=f"{relay.target},{basin.target}")
        assert run("streams ") == "ok s"
        with relay.stalled():
            assert run("delete s") == "ok"
            create_again(stream)
        # A request that the relay has held back would arrive now.
        time.sleep(0.2)
        assert exists(stream)


@pytest.mark.rule("Seeks")
def test_seek_moves_one_stream_or_all(connect, basin):
    run = connect(basin)
    for name in ("jobs/a", "jobs/b"):
        stream = basin.create_stream({"timestamping": {"uncapped": True}}, name)
        stream.append_records([{"timestamp": 4_000_000_000_000 + number} for number in range(5)])
    assert run("ensure-consumer c jobs/") == run("ensure-consumer c jobs/") == "ok"
    assert run("ensure-consumer c other/") == "failed no_effect resource_already_exists"

    def wait_for_lag(streams, records):
        wait_until(lambda: run("describe-consumer c") == f"ok jobs/ {streams} {records}", "the lag has changed")

    wait_for_lag(2, 10)
    assert run("seek c seq_num=2 jobs/a 1") == "failed unknown seek_conflict"
    assert run("seek c seq_num=2 jobs/a 0") == "ok 1"
    wait_for_lag(2, 8)
    assert run("seek c timestamp=4000000000004") == "ok 2"
    wait_for_lag(2, 2)
    assert run("seek c now") == "ok 2"
    wait_for_lag(0, 0)
    assert run("seek c earliest jobs/b") == "ok 1"
    wait_for_lag(1, 5)


@pytest.mark.rule("Seeks")
def test_seek_is_repeated_but_never_after_a_later_one(connect_through, basin):
    def seek_meanwhile(context, forward):
        next(forward())
        assert seek(basin, to="earliest").status == 200
        context.abort(StatusCode.UNAVAILABLE, "scripted")

    basin.create_stream(name="s").append("record")
    create_consumer(basin, start="earliest")
    steps = [seek_meanwhile, lambda _, forward: forward(), proxy_error(StatusCode.UNAVAILABLE)]
    _, run = connect_through(SeekConsumer=steps)
    assert run("seek c now") == "failed unknown seek_conflict"
    wait_until(lambda: lag(basin)["records_behind"] == 1, "the later seek holds")
    assert run("seek c now") == "ok 1"


@pytest.mark.rule("Changes by name")
def test_issued_token_has_its_scope_until_it_is_revoked(connect, secured):
    run = connect(secured, "--token", ROOT_TOKEN)
    token_id = raw_http.unique("user/ü")
    assert run("ensure ada/s") == "ok"
    user = raw_http.Basin(secured.target, secured.name)
    _, user.token = run(f"issue {token_id} ada/ 4000000000000").split()
    assert user.stream("s").append("hello").status == 200

    [token] = secured.send("GET", f"/access-tokens?prefix={raw_http.segment(token_id)}").json()["access_tokens"]
    assert unix_ms(token["expires_at"]) == 4_000_000_000_000
    assert sorted(token["scope"]["ops"]) == ["append", "read"] and token["scope"]["basins"] == {"exact": secured.name}
    assert run(f"issue {token_id} ada/ 4000000000000") == "failed no_effect resource_already_exists"
    assert run(f"revoke {token_id}") == "ok"
    assert user.stream("s").append("again").code == "authn"
    assert run(f"revoke {token_id}") == "failed no_effect access_token_not_found"

    scope = {"ops": ["issue-access-token", "list-access-tokens"], "access_tokens": {"prefix": ""}}
    for command, status in (("revoke", 401), ("revoke-alone", 200)):
        user.token = secured.send("POST", "/access-tokens", {"id": token_id, "scope": scope}).json()["access_token"]
        child = {"id": raw_http.unique("child"), "scope": scope}
        user.token = user.send("POST", "/access-tokens", child).json()["access_token"]
        assert run(f"{command} {token_id}") == "ok"
        assert user.send("GET", "/access-tokens?limit=1").status == status


@pytest.mark.rule("Ensure")
@pytest.mark.parametrize("ops", ["append get-basin-config consume", "read list-streams consume"])
def test_ensure_finds_what_the_token_may_not_create(connect, secured, ops):
    assert secured.send("POST", "/streams", {"stream": "s"}).status == 201
    create_consumer(secured)
    run = connect(secured, "--token", issue(secured, *ops.split()))
    assert [run(f"ensure-basin {secured.name} plain"), run("ensure s"), run("ensure-consumer c ")] == ["ok"] * 3
    assert [run("ensure-basin absent-basin"), run("ensure absent"), run("ensure-consumer absent ")] == [DENIED] * 3
    assert run("ensure-consumer c other/") == "failed no_effect resource_already_exists"


@pytest.mark.rule("Ensure")
def test_ensure_never_creates_a_stream_with_another_configuration(connect, secured, language):
    config = EVERY_SETTING | {"compaction": EVERY_SETTING["compaction"] | {"key_header": "ключ"}}
    assert secured.send("POST", "/streams", {"stream": "model", "config": config}).status == 201
    assert secured.send("PATCH", f"/basins/{secured.name}", {"create_stream_on_append": True}).status == 200
    run = connect(secured, "--token", issue(secured, "append", "get-stream-config"))
    if language in HTTP_LANGUAGES:
        assert run("ensure new model") == "ok" and secured.stream("new").send("GET").json() == config
    else:
        assert run("ensure new model") == DENIED and not exists(secured.stream("new"))
    # No lookup is permitted, so the existence is unknown.
    assert run(f"ensure-basin {secured.name}") == run("ensure-consumer c ") == DENIED


@pytest.mark.rule("Guarantees")
def test_ensure_fails_if_the_stream_gives_less_than_requested(connect, secured):
    forever = {"retention_policy": {"infinite": {}}}
    configs = {
        "short": {"retention_policy": {"age": 100}},
        "long": {"retention_policy": {"age": 101}, "timestamping": {"mode": "arrival"}},
        "small": forever | {"retention_bytes": 1 << 20},
        "large": forever | {"retention_bytes": 1 << 21},
        # The server has no buckets, so the stream is Native.
        "fallback": forever | {"storage_class": "standard"},
    }
    for name, config in configs.items():
        assert secured.send("POST", "/streams", {"stream": name, "config": config}).status == 201
    run = connect(secured, "--token", ROOT_TOKEN)
    for command in ("ensure long short", "ensure large small", "ensure short", "require fallback native"):
        assert run(command) == "ok", command
    weaker = ["ensure short long", "ensure small large", "require long native", "require large native"]
    for command in (*weaker, "require fallback standard"):
        assert run(command) == EXISTS, command
    assert secured.stream("short").send("GET").json()["retention_policy"] == {"age": 100}

    creator = connect(secured, "--token", issue(secured, "create-stream"))
    assert [creator("require new native"), creator("require new native"), creator("ensure new")] == ["ok", DENIED, "ok"]


@pytest.mark.rule("Guarantees")
def test_ensure_fails_if_the_basin_gives_less_than_requested(connect, account, basin):
    run = connect(basin)
    for age, cipher, expected in [(604800, "aes-256-gcm", "ok"), (3999, "aegis-256", EXISTS), (4000, None, EXISTS)]:
        config = {"default_stream_config": {"retention_policy": {"age": age}}, "stream_cipher": cipher}
        assert run(f"ensure-basin {account.create_basin(config).name}") == expected, config


@pytest.fixture(scope="module")
def standard_server(tmp_path_factory, driver):
    """Its default class is Standard, and Express falls back to Native."""
    folder = tmp_path_factory.mktemp("standard")
    flags = ["--shards", "1", "--segment-bytes", "16MiB", "--root-token", ROOT_TOKEN, "--storage-class-fallback"]
    flags += ["--tier", f"file:{folder}/tier", "--storage-class", "standard"]
    with Millrace(folder / "data", driver, flags) as server:
        yield server


@pytest.mark.rule("Guarantees")
def test_ensure_compares_the_class_that_a_basin_really_gives(connect, standard_server):
    root = raw_http.Basin(standard_server.target, "any-basin")
    root.token = ROOT_TOKEN
    run = connect(root, "--token", ROOT_TOKEN)
    for named, expected in [(None, "ok"), ("standard", "ok"), ("native", EXISTS), ("express", EXISTS)]:
        basin = root.create_basin({"default_stream_config": {"storage_class": named}})
        assert run(f"require-basin {basin.name} standard") == expected, named
    without_locations = connect(root, "--token", issue(root, "get-basin-config"))
    assert without_locations(f"require-basin {basin.name} standard") == "ok"


@pytest.mark.rule("Configurations")
def test_stream_has_no_size_limit_on_request_although_its_basin_has_one(connect, account):
    basin = account.create_basin({"default_stream_config": {"retention_bytes": 1 << 20}})
    run = connect(basin)
    assert run("require s native") == run("require s native") == "ok"
    assert "retention_bytes" not in basin.stream("s").send("GET").json()


@pytest.mark.rule("Gaps")
def test_read_fails_if_its_start_is_trimmed_unless_it_accepts_gaps(connect, basin):
    stream = basin.create_stream(name="s")
    stream.append(*"abcde")
    stream.trim(3)
    run = connect(basin)
    assert run("read s 2") == REMOVED
    assert run("read s 0") == run("read s 3") == run("read s 2 gaps") == "ok 3 4"
    # This trim includes its own command, so nothing remains.
    stream.trim(7)
    assert run("read s 6") == REMOVED
    assert run("read s 0") == run("read s 7") == run("read s 6 gaps") == "ok"


@pytest.mark.rule("Received records")
def test_received_record_is_appended_as_it_is(connect, basin, language):
    def encode(data):
        return base64.b64encode(data).decode()

    binary = {"s2-format": "base64"}
    headers = [[encode(b"twice"), encode(b"\xff")], [encode(b"twice"), encode(b"")]]
    record = {"timestamp": int(time.time() * 1000) - 60_000, "headers": headers, "body": encode(b"\x00\xfe")}
    basin.create_stream(name="from").append_records([record], binary)
    copy = basin.create_stream(name="to")
    assert connect(basin)("copy from to") == "ok"
    [stored] = copy.read(binary, seq_num=0).json()["records"]
    assert (stored["headers"], stored["body"]) == (headers, record["body"])
    assert (stored["timestamp"] == record["timestamp"]) == (language != "rust")


@pytest.mark.rule("Error codes")
def test_refused_connection_has_the_code_connect(connect, basin):
    run = connect(basin, "--retry-secs", "1", endpoint=f"http://127.0.0.1:{free_port()}")
    assert run("delete s") == "failed no_effect connect"
