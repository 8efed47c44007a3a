"""The TypeScript client in Node, beyond the rules that all clients share."""

import re
import shutil

import pytest

from harness.clients.official_clients import TYPESCRIPT, install_typescript_client
from harness.commands.external import run
from harness.servers.millrace_process import Millrace, free_port
from harness.services.certificate_authority import Authority

pytestmark = pytest.mark.millrace_only

TLS_PROGRAM = """
import { readFileSync } from "node:fs";
import { Client } from "@millrace/client";
const [endpoints, ...paths] = process.argv.slice(1);
const [ca, cert, key] = paths.map((path) => readFileSync(path, "utf8"));
const basin = new Client({ endpoints, tls: { ca, cert, key } }).basin("tls-basin");
await basin.ensure({ createStreamOnAppend: true });
await basin.stream("s").append("private");
for await (const record of basin.stream("s").read()) console.log(record.text);
"""
BROKEN_TLS_PROGRAM = """
import { once } from "node:events";
import { readFileSync } from "node:fs";
import https from "node:https";
import { Client } from "@millrace/client";
const [cert, key] = process.argv.slice(1).map((path) => readFileSync(path, "utf8"));
const server = https.createServer({ cert, key }, (request) => request.socket.destroy());
await once(server.listen(0, "127.0.0.1"), "listening");
const endpoints = `https://127.0.0.1:${server.address().port}`;
const basin = new Client({ endpoints, retryTimeMs: 0, silenceTimeMs: 60_000 }).basin("tls-basin");
await basin.ensure().catch((error) => console.log(`${error.code}/${error.outcome}`));
server.close();
"""
EXITING_PROGRAM = """
import { Client } from "@millrace/client";
const client = new Client({ endpoints: process.argv[1], logger: { warn: console.log, info() {} } });
const producer = client.basin("any-basin").stream("s").producer();
for (const body of "abc") await producer.send(body);
process.exit(0);
"""


def test_types_and_formatting():
    run("npm", "run", "check", cwd=TYPESCRIPT)


def test_member_state_machine():
    output = run("node", "--test", "--test-reporter=spec", "test/member.test.mjs", cwd=TYPESCRIPT)
    assert re.search(r"ℹ pass [1-9]", output)


def test_api(server, tmp_path):
    install_typescript_client(tmp_path)
    suite = shutil.copy(TYPESCRIPT / "test/api.test.mjs", tmp_path)
    command = ["node", "--test", "--test-reporter=spec", "--test-timeout=240000", suite]
    assert re.search(r"ℹ pass [1-9]", run(*command, environment={"S2_ACCOUNT_ENDPOINT": server.target}))


def test_exit_that_cannot_wait_logs_the_number_of_records(tmp_path):
    install_typescript_client(tmp_path)
    output = run("node", "--input-type=module", "-e", EXITING_PROGRAM, f"http://127.0.0.1:{free_port()}", cwd=tmp_path)
    assert 'with 3 unacknowledged records for stream "s"' in output


def test_private_authority_and_client_certificate(tmp_path, driver):
    install_typescript_client(tmp_path)
    authority = Authority(tmp_path)
    certificate, key = authority.issue("server")
    flags = ["--tls-cert", certificate, "--tls-key", key, "--tls-client-ca", authority.cert]
    server = Millrace(tmp_path / "data", driver, list(map(str, flags)))
    server.spawn()
    try:
        arguments = [f"https://127.0.0.1:{server.port}", authority.cert, *authority.issue("client")]
        assert "private" in run("node", "--input-type=module", "-e", TLS_PROGRAM, *arguments, cwd=tmp_path).split()
    finally:
        server.kill()


def test_broken_connection_is_not_blamed_on_a_certificate_that_node_has_accepted(tmp_path):
    install_typescript_client(tmp_path)
    command = ["node", "--input-type=module", "-e", BROKEN_TLS_PROGRAM, *Authority(tmp_path).issue("server")]
    for setting, expected in (("1", "certificate/no_effect"), ("0", "transport/unknown")):
        assert expected in run(*command, cwd=tmp_path, environment={"NODE_TLS_REJECT_UNAUTHORIZED": setting})
