"""The TypeScript client in Chromium, on the page of the tutorial "Stream an agent's output"."""

import contextlib
import json
import os
import subprocess
import sys

import pytest

import raw_http
from browser_page import Page
from client_proxies import Relay
from client_workload import stored_bodies
from command import run
from millrace_process import ROOT, Millrace, free_port, wait_until
from official_clients import install_typescript_client

pytestmark = [pytest.mark.millrace_only, pytest.mark.xdist_group("typescript_browser")]

ROOT_TOKEN = "root-token-of-these-tests"
KEYS = """[website]
public-keys = [%s]
audience = "agent-demo"
lifetime-secs-max = 900
scope = { basins.exact = "agent-demo", streams.prefix = "runs/", ops = ["read"] }
"""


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

    def open_run(name, *flags):
        port = free_port()
        command = [sys.executable, "-u", ROOT / "clients/python/examples/agent/website.py", f"--port={port}", *flags]
        environment = os.environ | {"S2_ACCOUNT_ENDPOINT": relay.target}
        website = stack.enter_context(subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE))
        stack.callback(website.kill)
        assert b"Running" in website.stdout.readline()
        page.call("goto", f"http://127.0.0.1:{port}/runs/{name}")
        return basin.stream(f"runs/{name}")

    with contextlib.ExitStack() as stack:
        yield open_run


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
    for _ in range(2):
        page.wait_for_text("#status", "finished")
        assert page.text("#output") == "abc"
        page.call("reload")
    wait_until(lambda: "seq_num=4&stream_id=" in page.requests("reload/records")[-1], "a read from the saved position")
    stream.send("DELETE")
    page.call("reload")
    page.wait_for_text("#status", "deleted")


def test_page_continues_when_its_tokens_expire(page, open_run):
    stream = open_run("expiry", "--token-secs=4")
    stream.append("a")
    page.wait_for_text("#output", "a")
    tokens_count = len(page.requests("expiry/token"))
    wait_until(lambda: len(page.requests("expiry/token")) >= tokens_count + 2, "two tokens have expired", 90, 0.2)
    stream.append("b")
    page.wait_for_text("#output", "ab")


def test_page_stores_records_once_and_consumes_them(page, open_run, relay):
    stream = open_run("writer")
    options = json.dumps({"endpoints": relay.target, "token": ROOT_TOKEN})

    def evaluate(code):
        return page.call("evaluate", f"(async () => {{ {code} }})()")

    evaluate(f"""
        const {{ Client }} = await import("/client/millrace.js");
        window.basin = new Client({options}).basin("agent-demo");
        window.producer = basin.stream("runs/writer").producer();
        await producer.send("é😀");
        await producer.flush();
    """)
    relay.drop_responses()
    handled = evaluate("""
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
    """)
    assert handled == stored_bodies(stream) == ["é😀", "last"]
