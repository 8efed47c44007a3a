"""Millrace's clients decide alike whether to retry, and what to report.

The marker `rule` names the row of docs/contributors/client-rules.md that a test checks.
"""

import base64
import contextlib
import itertools
import re
import threading
import time

import pytest
from grpc import StatusCode

from harness.clients.client_workload import stored_bodies
from harness.clients.official_clients import GRPC_LANGUAGES, LANGUAGES, LARGE_BODY, PATIENT, Scenario, package_version
from harness.faults.client_proxies import (
    after_first_response,
    end_of_call,
    lost_response,
    proxy_error,
    refusal,
    scripted_proxy,
    too_large_proxy,
    trimmed_event,
)
from harness.protocols import raw_http
from harness.protocols.raw_http import proto_bytes_field
from harness.protocols.raw_subscription import create_consumer, members_of
from harness.servers.millrace_process import ROOT, Millrace, free_port, wait_until
from harness.services.certificate_authority import Authority
from harness.services.identity_provider import Provider
from harness.suite.markers import grpc_clients, http_clients

# In a cluster, the clients would bypass the proxies and connect to the leader.
pytestmark = [pytest.mark.millrace_only, pytest.mark.standalone, pytest.mark.xdist_group("client_faults")]

ROOT_TOKEN = "root-token-of-these-tests"
JWT_SECONDS = 4


@pytest.fixture(params=["produce", "append"])
def mode(request):
    return request.param


@pytest.fixture
def start(program, stream):
    """A function that starts a client of `stream`."""
    flags = ["--basin", stream.basin.name, "--stream", stream.name, *PATIENT]
    with contextlib.ExitStack() as stack:
        yield lambda mode, endpoint, *more: stack.enter_context(Scenario(program, mode, endpoint, *flags, *more))


@pytest.fixture
def scripted(language, target):
    """A function that starts a scripted proxy for the shared server."""
    with contextlib.ExitStack() as stack:
        yield lambda **scripts: stack.enter_context(scripted_proxy(language, target, **scripts))


def test_each_rule_has_a_test():
    documented = re.findall(r"^\| \*\*(.+?)\*\* \|", (ROOT / "docs/contributors/client-rules.md").read_text(), re.M)
    sources = "".join(path.read_text() for path in ROOT.glob("tests/clients/test_*.py"))
    assert set(documented) == set(re.findall(r'^@pytest.mark.rule\("(.+)"\)$', sources, re.M))


@pytest.mark.rule("Version")
def test_every_request_has_the_version_of_the_package(language, start, scripted):
    proxy = scripted()
    writer = start("produce", proxy.target)
    writer.send("record")
    assert writer.finish() == 0
    # Go's gRPC library adds its own name.
    agents = {call.metadata["user-agent"].split()[0] for call in proxy.calls}
    assert agents == {f"millrace-{language}/{package_version(language)}"}


@grpc_clients
@pytest.mark.rule("Hints")
def test_address_in_another_cluster_gets_no_credentials(start, scripted, mode):
    foreign = scripted()

    def name_foreign_leader(_, forward):
        return [next(forward()) + proto_bytes_field(3, foreign.address.encode()) + proto_bytes_field(5, b"ours")]

    proxy = scripted(Locate=[name_foreign_leader], Append=[lost_response] * 5)
    writer = start(mode, proxy.target, "--token", "secret")
    writer.send("first")
    wait_until(lambda: foreign.calls, "a probe")
    writer.send("second")
    assert writer.finish() == 0
    assert {(call.method, call.metadata.get("authorization")) for call in foreign.calls} == {("Ping", None)}


@pytest.mark.full
@grpc_clients
@pytest.mark.rule("Discovery")
def test_consumer_without_events_learns_a_node_that_joins_later(language, start, scripted, basin, stream):
    def pong(*nodes):
        listed = b"".join(proto_bytes_field(2, node.address.encode()) for node in nodes)
        return lambda *_: [proto_bytes_field(1, b"ours") + listed]

    create_consumer(basin, stream.name, prefix=stream.name)
    new = scripted(Ping=itertools.repeat(pong()))
    pongs = itertools.chain([pong()], itertools.repeat(pong(new)))
    with scripted_proxy(language, basin.target, Ping=pongs) as old:
        consumer = start("subscribe", old.target, "--consumer", stream.name)
        # The third request shows that the client has received the second response.
        wait_until(lambda: len(old.calls_of("Ping")) >= 3, "the client requests the nodes", 60)
    stream.append("record")
    consumer.wait_for_lines(2)


@pytest.mark.rule("Retries")
def test_temporary_errors_of_servers_and_proxies_are_retried(start, scripted, stream, mode):
    names = ["CANCELLED", "DEADLINE_EXCEEDED", "INTERNAL", "RESOURCE_EXHAUSTED", "UNAVAILABLE", "UNKNOWN"]
    steps = [refusal("hot_server", retryable=True), *(proxy_error(StatusCode[name]) for name in names)]
    writer = start(mode, scripted(Append=steps).target)
    writer.send("record")
    assert writer.finish() == 0 and stored_bodies(stream) == ["record"]


@pytest.mark.rule("Retries")
def test_retries_end_after_the_retry_time(start, mode):
    writer = start(mode, f"http://127.0.0.1:{free_port()}", "--retry-secs", "1")
    writer.send("record")
    assert writer.error()[0] == "no_effect"


@pytest.mark.rule("Backoff")
def test_retry_waits_as_long_as_the_server_requests(start, scripted, mode):
    proxy = scripted(Append=[refusal("rate_limited", retryable=True, retry_after_ms=500)])
    writer = start(mode, proxy.target)
    writer.send("record")
    assert writer.finish() == 0
    first, second, *_ = proxy.calls_of("Append")
    assert second.time - first.time >= 0.5


@pytest.mark.rule("Backoff")
def test_delay_grows_if_sessions_fail_as_soon_as_they_start(start, scripted, basin, stream):
    create_consumer(basin, stream.name, prefix=stream.name)
    proxy = scripted(Subscribe=itertools.repeat(after_first_response(proxy_error(StatusCode.UNAVAILABLE))))
    start("subscribe", proxy.target, "--consumer", stream.name)
    wait_until(lambda: len(proxy.calls_of("Subscribe")) > 10, "retries")
    calls = proxy.calls_of("Subscribe")
    assert calls[10].time - calls[5].time >= 5 * 0.05


@pytest.mark.rule("Outcome")
@pytest.mark.parametrize(
    ("first_step", "code", "outcome"),
    [
        (refusal("hot_server", retryable=True), "permission_denied", "no_effect"),
        (lost_response, "permission_denied", "unknown"),
        (lost_response, "fencing_token_mismatch", "no_effect"),
        (lost_response, "outcome_unknown", "unknown"),
    ],
    ids=["refused twice", "lost and refused", "lost and fenced", "lost and forgotten"],
)
def test_outcome_covers_all_attempts(start, scripted, mode, first_step, code, outcome):
    writer = start(mode, scripted(Append=[first_step, refusal(code)]).target)
    writer.send("record")
    assert writer.error() == (outcome, code)


@pytest.mark.rule("Forgotten writers")
def test_first_attempt_of_a_forgotten_writer_is_repeated_with_a_new_tail(start, scripted, stream, mode):
    proxy = scripted(Append=[refusal("outcome_unknown")])
    writer = start(mode, proxy.target)
    writer.send("record")
    assert writer.finish() == 0 and stored_bodies(stream) == ["record"]
    assert len(proxy.calls_of("Locate")) >= 2


@pytest.mark.rule("Batch limits")
def test_oversized_record_is_not_sent(start, scripted, mode):
    proxy = scripted()
    writer = start(mode, proxy.target)
    writer.send(2 * LARGE_BODY)
    assert writer.error() == ("no_effect", "invalid")
    assert not proxy.calls_of("Append")


@pytest.mark.rule("Size limits of proxies")
def test_status_413_names_the_remedy(start, language, target, mode):
    with too_large_proxy(language, target) as endpoint:
        writer = start(mode, endpoint, "--retry-secs", "1")
        writer.send("record")
        assert writer.error() == ("no_effect", "request_too_large")
    assert "client_max_body_size" in " ".join(writer.lines[-1])


@pytest.mark.rule("Closing")
@pytest.mark.parametrize("language", [language for language in LANGUAGES if language != "rust"])
def test_closing_the_client_stores_the_records_of_its_producers(start, scripted, stream):
    writer = start("abandon", scripted(Append=[refusal("rate_limited", retryable=True, retry_after_ms=300)]).target)
    writer.send(*range(50))
    assert writer.finish() == 0
    assert stored_bodies(stream) == [str(number) for number in range(50)]


@pytest.mark.rule("Dropped records")
def test_producer_that_nobody_closes_logs_the_number_of_its_dropped_records(start, scripted, language, stream):
    proxy = scripted(Append=itertools.repeat(refusal("hot_server", retryable=True)))
    writer = start("abandon", proxy.target, "--retry-secs", "1")
    writer.send(*range(50))
    # Rust's client has no `close` that could return the error.
    assert writer.finish() == (0 if language == "rust" else 1)
    (warning,) = [line for line in writer.log if "producer has stopped" in line]
    assert re.search(r"records=50 |with 50 ", warning) and stream.name in warning


@http_clients
def test_key_is_refused_if_the_stream_has_no_cipher(start, target, stream, mode):
    writer = start(mode, target, "--key", base64.b64encode(bytes(32)))
    writer.send("secret")
    assert writer.error() == ("no_effect", "bad_header")
    assert stored_bodies(stream) == []


@pytest.mark.rule("Readers")
def test_reader_resumes_if_its_session_ends_without_an_error(start, scripted, stream):
    stream.append("first")
    reader = start("read", scripted(ReadSession=[after_first_response(end_of_call)]).target)
    reader.wait_for_lines(1)
    stream.append("second")
    reader.wait_for_lines(2)
    assert [line[3] for line in reader.lines] == ["first", "second"]


@pytest.mark.rule("Gaps")
@pytest.mark.parametrize("bodies", [[], ["first"]], ids=["empty", "record"])
def test_reader_fails_if_the_place_where_it_resumes_is_trimmed(start, scripted, stream, bodies):
    def trim_and_forward(_, forward):
        stream.append("missed")
        stream.trim(len(bodies) + 1)
        return forward()

    if bodies:
        stream.append(*bodies)
    reader = start("read", scripted(ReadSession=[after_first_response(end_of_call), trim_and_forward]).target)
    assert reader.error() == ("no_effect", "records_removed")
    assert [line[3] for line in reader.lines[:-1]] == bodies


@pytest.mark.rule("Gaps")
def test_unnamed_subscription_fails_at_trimmed_records(start, scripted):
    subscriber = start("subscribe", scripted(Subscribe=[after_first_response(trimmed_event)]).target)
    assert subscriber.error() == ("no_effect", "records_removed")


@pytest.mark.full
@http_clients
@pytest.mark.parametrize(
    "garbage",
    [
        [b'event: batch\ndata: {"records":[{"seq_num":0,"timestamp":1}]}\n\n'],
        [b'event: batch\ndata: {"records":[{"timestamp":1}]}\n\n'],
        [b"data: ", *[LARGE_BODY.encode()] * 70],
    ],
    ids=["repeated", "unnumbered", "endless"],
)
def test_reader_fails_at_a_malformed_event(start, scripted, stream, garbage):
    stream.append("a")
    reader = start("read", scripted(ReadSession=[after_first_response(lambda *_: garbage)]).target)
    assert reader.error() == ("no_effect", "invalid_response") and len(reader.lines) == 2


@http_clients
def test_acknowledgement_without_numbers_has_an_unknown_outcome(start, scripted):
    proxy = scripted(Append=[lambda _, forward: [body.replace(b"seq_num", b"other") for body in forward()]])
    writer = start("append", proxy.target)
    writer.send("a")
    assert writer.error() == ("unknown", "invalid_response")


@pytest.mark.rule("Members")
def test_member_sends_heartbeats_and_keeps_its_id_when_its_session_expires(start, scripted, basin, stream):
    create_consumer(basin, stream.name, prefix=stream.name)
    proxy = scripted(Subscribe=[after_first_response(refusal("session_expired", retryable=True))])
    member = start("subscribe", proxy.target, "--consumer", stream.name)
    [first] = wait_until(lambda: members_of(basin, stream.name), "the member has joined")
    wait_until(lambda: len(proxy.calls_of("Commit")) >= 2, "the idle member sends heartbeats")
    stream.append("a")
    member.wait_for_lines(2)
    assert len(proxy.calls_of("Subscribe")) >= 2
    assert [each["id"] for each in members_of(basin, stream.name)] == [first["id"]]


@pytest.mark.rule("Members")
def test_member_reconnects_when_a_heartbeat_reports_the_end_of_its_session(start, scripted, basin, stream):
    create_consumer(basin, stream.name, prefix=stream.name)
    proxy = scripted(Commit=[refusal("session_expired", retryable=True)])
    member = start("subscribe", proxy.target, "--consumer", stream.name)
    wait_until(lambda: len(proxy.calls_of("Commit")) >= 2, "the member has handled the first heartbeat")
    stream.append("a")
    member.wait_for_lines(2)
    wait_until(lambda: len(proxy.calls_of("Subscribe")) == 2, "the member has reconnected")


@pytest.mark.full
@pytest.mark.rule("Clean stops")
def test_run_fails_if_its_last_commit_does(start, scripted, basin, stream):
    create_consumer(basin, stream.name, prefix=stream.name)
    proxy = scripted(Commit=itertools.repeat(proxy_error(StatusCode.UNAVAILABLE)))
    stream.append("a")
    member = start("run", proxy.target, "--consumer", stream.name, "--retry-secs", "1")
    member.wait_for_lines(2)
    member.finish()
    assert member.error()[0] == "unknown"


@pytest.mark.rule("Unnamed subscriptions")
@pytest.mark.parametrize(
    ("step", "code"),
    [(proxy_error(StatusCode.UNAVAILABLE), "subscription_lost"), (refusal("authn"), "authn")],
    ids=["lost", "expired"],
)
def test_unnamed_subscription_ends_instead_of_skipping_records(start, scripted, tmp_path, step, code):
    (tmp_path / "token").write_text("any")
    has_started = threading.Event()
    proxy = scripted(Subscribe=[after_first_response(lambda *call: has_started.wait(90) and step(*call))])
    subscriber = start("subscribe", proxy.target, "--token-file", tmp_path / "token")
    subscriber.wait_for_lines(1)
    has_started.set()
    assert subscriber.error() == ("no_effect", code)
    assert len(proxy.calls_of("Subscribe")) == 1


@pytest.mark.rule("Tokens")
@pytest.mark.parametrize(("flag", "attempts_count"), [("--token", 1), ("--token-file", 2)])
def test_rejected_token_is_retried_once_if_it_has_a_source(start, scripted, tmp_path, mode, flag, attempts_count):
    (tmp_path / "token").write_text("any")
    proxy = scripted(Append=itertools.repeat(refusal("authn")))
    writer = start(mode, proxy.target, flag, tmp_path / "token")
    writer.send("record")
    assert writer.error() == ("no_effect", "authn")
    assert len(proxy.calls_of("Append")) == attempts_count


@pytest.mark.rule("Signing out")
@pytest.mark.parametrize("kind", ["append", "produce", "read", "run"])
def test_source_that_is_signed_out_ends_the_retries(start, scripted, basin, stream, tmp_path, kind):
    def expire(*call):
        (tmp_path / "signed-out").rename(tmp_path / "token")
        refusal("authn")(*call)

    (tmp_path / "token").write_text("any")
    (tmp_path / "signed-out").write_text("signed out")
    create_consumer(basin, stream.name, prefix=stream.name)
    proxy = scripted(Append=[expire], ReadSession=[expire], Subscribe=[expire])
    flags = ["--token-file", tmp_path / "token", "--consumer", stream.name, "--retry-secs", "3600"]
    client = start(kind, proxy.target, *flags)
    client.send("record")
    assert client.error() == ("no_effect", "signed_out")


@pytest.mark.rule("Tokens")
def test_sessions_continue_when_their_jwts_expire(programs, tmp_path, driver):
    token_file = tmp_path / "token"
    with contextlib.ExitStack() as stack:
        provider = stack.enter_context(Provider())
        server = stack.enter_context(
            Millrace(tmp_path / "data", driver, ["--root-token", ROOT_TOKEN, *provider.flags()])
        )
        basin = raw_http.Basin(server.target, "jwt-clients")
        basin.token = ROOT_TOKEN
        basin.create_basin(name=basin.name)
        everything = {"prefix": ""}
        grant = {"ops": ["read", "append", "list-streams", "consume"]}
        grant |= {"basins": everything, "streams": everything, "consumers": everything}
        assert basin.send("POST", "/grants", {"principal": f"oidc:{provider.user}", "grant": grant}).status == 200

        def renew(seconds):
            """Replaces the token, and returns the time at which the new one expires."""
            expires_at = int(time.time()) + seconds
            token_file.with_suffix(".new").write_text(provider.token(exp=expires_at))
            token_file.with_suffix(".new").rename(token_file)
            return expires_at

        clients = []
        for language in programs:
            basin.create_stream(name=language)
            for mode in ("subscribe", "run"):
                create_consumer(basin, f"{language}-{mode}", prefix=language)
        expires_at = renew(JWT_SECONDS)
        for language, program in programs.items():
            flags = ["--basin", basin.name, "--stream", language, "--token-file", token_file]
            clients.append([])
            for mode in ("produce", "append", "read", "subscribe", "run"):
                client = Scenario(program, mode, server.target, *flags, "--consumer", f"{language}-{mode}")
                clients[-1].append(stack.enter_context(client))
            for writer in clients[-1][:2]:
                writer.send("before")
        # A plain append has no session. Over HTTP, a producer has none either.
        count = 3 * len(programs) + len(GRPC_LANGUAGES)
        # On a slow machine, some sessions open with the second token. The test then checks less, but passes.
        wait_until(lambda: server.metric("millrace_sessions ") == count or time.time() > expires_at - JWT_SECONDS / 2)
        renew(600)
        time.sleep(max(0, expires_at + 1 - time.time()))
        for producer, appender, *readers in clients:
            appender.send("appended")
            appender.wait_for_lines(2)
            producer.send("after")
            for reader in readers:
                reader.wait_for(lambda lines: any(line[-1] == "after" for line in lines), "the second record")
            assert [client.finish() for client in (producer, appender, *readers)] == [0] * 5


@pytest.mark.rule("Certificates")
def test_untrusted_certificate_is_not_retried(program, tmp_path, driver):
    certificate, key = Authority(tmp_path).issue("server")
    server = Millrace(tmp_path / "data", driver, ["--tls-cert", str(certificate), "--tls-key", str(key)])
    server.spawn()
    flags = ["--basin", "any-basin", "--stream", "s", "--retry-secs", "600", "--ca", Authority(tmp_path, "other").cert]
    try:
        with Scenario(program, "read", f"https://127.0.0.1:{server.port}", *flags) as reader:
            assert reader.error() == ("no_effect", "certificate")
    finally:
        server.kill()
