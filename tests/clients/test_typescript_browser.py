"""The TypeScript client in Chromium, on the page of the tutorial "Stream an agent's output"."""

import contextlib
import json
import os
import subprocess
import sys
import time

import jwt
import pytest

from harness.clients.browser_page import Page
from harness.clients.client_workload import stored_bodies
from harness.clients.official_clients import install_typescript_client, package_version
from harness.commands.external import run
from harness.faults.client_proxies import RecordingRelay, Relay
from harness.protocols import raw_http
from harness.servers.millrace_process import ROOT, Millrace, free_port, wait_until

pytestmark = [pytest.mark.millrace_only, pytest.mark.xdist_group("typescript_browser")]

ROOT_TOKEN = "root-token-of-these-tests"
KEYS = """[website]
public-keys = [%s]
audience = "agent-demo"
lifetime-max = "15m"
scope = { basins.exact = "agent-demo", streams.prefix = "runs/", ops = ["read"] }
"""
# Gives the page one token from the test. The later ones come from the website.
FIRST_TOKEN_SCRIPT = """{
  const original = fetch;
  window.fetch = async (url, options) => {
    const token = url.endsWith("/token") && sessionStorage.firstToken;
    if (!token) return original(url, options);
    delete sessionStorage.firstToken;
    return new Response(token);
  };
}"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("website")
    install_typescript_client(folder)
    run("openssl", "genpkey", "-algorithm", "ed25519", "-out", folder / "website.key")
    public_key = run("openssl", "pkey", "-in", folder / "website.key", "-pubout")
    (folder / "keys.toml").write_text(KEYS % json.dumps(public_key))
    return folder


@pytest.fixture(scope="module")
def basin(folder, driver):
    flags = ["--root-token", ROOT_TOKEN, "--application-keys", str(folder / "keys.toml")]
    with Millrace(folder / "data", driver, flags) as server:
        basin = raw_http.Basin(server.target, "agent-demo")
        basin.token = ROOT_TOKEN
        basin.create_basin({"create_stream_on_append": True}, basin.name)
        yield basin


@pytest.fixture(scope="module")
def page():
    with Page() as page:
        yield page


@pytest.fixture
def relay(basin):
    with Relay(basin.target) as relay:
        yield relay


@pytest.fixture
def open_run(folder, basin, relay, page):
    """A function that starts the website, opens the page of a run, and returns its stream, which does not exist yet."""

    def open_run(name):
        port = free_port()
        command = [sys.executable, "-u", ROOT / "clients/python/examples/agent/website.py", f"--port={port}"]
        environment = os.environ | {"S2_ACCOUNT_ENDPOINT": relay.target}
        website = stack.enter_context(subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE))
        stack.callback(website.kill)
        assert b"Running" in website.stdout.readline()
        page.call("goto", f"http://127.0.0.1:{port}/runs/{name}")
        return basin.stream(f"runs/{name}")

    with contextlib.ExitStack() as stack:
        yield open_run


@pytest.mark.full
def test_page_waits_for_its_stream_and_outlasts_broken_and_silent_connections(page, open_run, relay):
    stream = open_run("early")
    wait_until(lambda: len(page.requests("early/records")) >= 3, "the page has tried repeatedly")
    assert page.text("#status") == "waiting"
    stream.append("<b>é😀")
    page.wait_for_text("#output", "<b>é😀")
    relay.drop_responses()
    stream.append(" broken")
    page.wait_for_text("#output", "<b>é😀 broken")
    relay.silence_connections()
    stream.append(" silent")
    page.wait_for_text("#output", "<b>é😀 broken silent")


def test_reload_continues_where_the_page_was(page, open_run):
    stream = open_run("reload")
    stream.append("a", "b")
    page.wait_for_text("#output", "ab")
    # A page that started again could not show these records.
    assert stream.trim(2).status == 200
    page.call("reload")
    stream.append_records([{"body": "c"}, {"headers": [["status", "finished"]]}])
    page.wait_for_text("#status", "finished")
    assert page.text("#output") == "abc"
    page.call("reload")
    page.wait_for_text("#status", "finished")
    assert page.text("#output") == "abc"
    wait_until(lambda: "seq_num=4&stream_id=" in page.requests("reload/records")[-1], "a read from the saved position")
    # A finished page has stopped reading, so the next one is the first to notice the deletion.
    stream.send("DELETE")
    page.call("reload")
    page.wait_for_text("#status", "deleted")


def sign_token(folder, seconds):
    now = int(time.time())
    scope = {"basins": {"exact": "agent-demo"}, "streams": {"prefix": "runs/"}, "ops": ["read"]}
    claims = {"iss": "website", "aud": "agent-demo", "sub": "visitor", "iat": now, "exp": now + seconds}
    return jwt.encode(claims | {"millrace_scope": scope}, (folder / "website.key").read_text(), algorithm="EdDSA")


def test_page_continues_when_its_token_expires(page, open_run, folder):
    page.call("addInitScript", FIRST_TOKEN_SCRIPT)
    stream = open_run("expiry")
    text = ""

    def append_and_wait():
        nonlocal text
        text += "a"
        stream.append("a")
        page.wait_for_text("#output", text)

    append_and_wait()
    # On a slow machine, a token can expire before its session has delivered a record.
    for seconds in (3, 12, 48):
        tokens_count = len(page.requests("expiry/token"))
        page.call("evaluate", f"sessionStorage.firstToken = '{sign_token(folder, seconds)}'")
        page.call("reload")
        append_and_wait()
        if len(page.requests("expiry/token")) == tokens_count:
            break
    else:
        pytest.fail("the page has used none of the short-lived tokens")
    wait_until(lambda: len(page.requests("expiry/token")) > tokens_count, "the token has expired", seconds + 90, 0.2)
    append_and_wait()


def evaluate(page, code):
    return page.call("evaluate", f"(async () => {{ {code} }})()")


def connect(page, relay):
    """Defines `basin` in the page. Its silence time is long, so that a busy machine causes no repeats."""
    options = json.dumps({"endpoints": relay.target, "token": ROOT_TOKEN, "silenceTimeMs": 60_000})
    client = f'new (await import("/client/millrace.js")).Client({options})'
    evaluate(page, f'window.basin = {client}.basin("agent-demo");')


@pytest.mark.full
@pytest.mark.parametrize(
    ("status", "code"),
    [(401, "authn"), (403, "permission_denied"), (404, "stream_not_found"), (409, "outcome_unknown")],
)
def test_rejection_of_a_hidden_repeat_has_an_unknown_outcome(page, open_run, relay, status, code):
    stream = open_run(code)
    connect(page, relay)
    # The server stores the batch, but the page sees only the response to the browser's repeat.
    script = f"""
        const stream = basin.stream("runs/{code}");
        await stream.append("a");
        const original = fetch;
        window.fetch = async (url, options) => {{
            const response = await original(url, options);
            if (!url.endsWith("/appends")) return response;
            window.fetch = original;
            const line = JSON.stringify({{ id: 1, status: {status}, error: {{ code: "{code}", message: "test" }} }});
            return new Response(line + "\\n", {{ headers: {{ "content-type": "application/x-ndjson" }} }});
        }};
        const error = await stream.append("b").catch((error) => error);
        await stream.append("c");
        return [error.code, error.outcome];
    """
    assert evaluate(page, script) == [code, "unknown"]
    assert stored_bodies(stream) == ["a", "b", "c"]


def test_page_knows_which_rejections_have_no_effect_and_reaches_a_new_stream(page, open_run, relay):
    stream = open_run("rejected")
    connect(page, relay)
    evaluate(page, 'window.stream = basin.stream("runs/rejected"); await stream.append("old");')

    def outcome(call):
        return evaluate(page, f"return stream.{call}.then(() => 'stored', (error) => error.outcome);")

    for call in ("append('x', { matchSeqNum: 0 })", "append('x', { fencingToken: 'x' })", "fence('x'.repeat(37))"):
        assert outcome(call) == "no_effect", call
    assert outcome("append('old')") == "stored"
    stream.send("DELETE")
    wait_until(lambda: stream.send("PUT").status < 300, "the name is free", 90)
    evaluate(page, 'await basin.stream("runs/rejected").append("new handle");')
    assert [outcome("append('x')"), outcome("append('new')")] == ["unknown", "stored"]
    assert stored_bodies(stream) == ["new handle", "new"]


def test_page_configures_lists_and_deletes_a_stream(page, open_run, relay):
    open_run("managed")
    connect(page, relay)
    script = """
        const managed = basin.stream("runs/managed");
        await managed.ensure();
        const { retentionMs } = await managed.configure({ retentionMs: 60_000 });
        const first = async () => (await basin.streams({ prefix: managed.name }).next()).value?.name ?? null;
        const before = await first();
        await managed.delete();
        return [retentionMs, before, await first()];
    """
    assert evaluate(page, script) == [60_000, "runs/managed", None]


def test_page_of_another_origin_holds_a_lease_and_sends_a_key(page, open_run, relay):
    open_run("leased")
    connect(page, relay)
    script = """
        const stream = basin.stream("runs/leased");
        await stream.ensure();
        const lease = await stream.acquireLease({ holder: "page", durationMs: 600_000 });
        const options = { idempotencyKey: "k", epoch: lease.generation, fencingToken: lease.token };
        const acks = [await stream.append("a", options), await stream.append("a", options)];
        await lease.release();
        return [...acks.map((ack) => ack.isRepeat), (await stream.describeLease()) ?? null];
    """
    assert evaluate(page, script) == [False, True, None]


@pytest.mark.rule("Version")
def test_page_sends_the_version_to_another_origin(page, open_run, relay):
    stream = open_run("version")
    with RecordingRelay(relay.target) as proxy:
        connect(page, proxy)
        evaluate(page, 'await basin.stream("runs/version").append("a");')
    assert stored_bodies(stream) == ["a"]
    assert f"x-user-agent: millrace-typescript/{package_version('typescript')}\r\n".encode() in proxy.uploaded


def test_page_stores_records_once_and_consumes_them(page, open_run, relay):
    stream = open_run("writer")
    connect(page, relay)
    script = """
        window.producer = basin.stream("runs/writer").producer();
        await producer.send("é😀");
        await producer.flush();
    """
    evaluate(page, script)
    relay.drop_responses()
    script = """
        await producer.send("last");
        await producer.close();
        const stop = new AbortController();
        const handled = [];
        await basin.consumer("c").ensure({ prefix: "runs/writer", start: "earliest" });
        await basin.consumer("c").run(({ records }) => {
            for (const record of records) handled[record.seqNum] = record.text;
            if (handled.includes("last")) stop.abort();
        }, { signal: stop.signal });
        return handled;
    """
    assert evaluate(page, script) == stored_bodies(stream) == ["é😀", "last"]
