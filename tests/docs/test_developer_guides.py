"""Follows the tutorials and the guides for application developers, each against a new server.

tests/kafka/test_permission_recipes.py has the recipes for permissions, and test_examples.py has the chat tutorial.
"""

import contextlib
import json
import os
import re
import shlex
import subprocess

import pytest

from harness.commands import guides
from harness.servers.millrace_process import binary, free_port, wait_until
from harness.services.certificate_authority import Authority
from harness.services.identity_provider import Provider

ROOT_TOKEN = "the-root-token-of-these-tests"


class Terminal:
    """Runs commands in one directory, with free ports in place of the documented ones."""

    def __init__(self, folder, driver, cleanup):
        self.folder = folder
        self.cleanup = cleanup
        self.address = f"127.0.0.1:{free_port()}"
        self.replacements = {
            "127.0.0.1:8080": self.address,
            "127.0.0.1:9092": f"127.0.0.1:{free_port()}",
        }
        self.environment = {
            "HOME": str(folder),
            "MILLRACE_DRIVER": driver,
            "MILLRACE_LISTEN": self.address,
            "MILLRACE_SEGMENT_BYTES": "16MiB",
            "PATH": f"{folder}:{os.environ['PATH']}",
            "S2_ACCOUNT_ENDPOINT": f"http://{self.address}",
            "no_proxy": "*",
        }
        (folder / "millrace").symlink_to(os.path.abspath(binary()))

    def run(self, script, **variables):
        return guides.shell(script, self.folder, self.replacements, self.environment | variables)

    def start(self, command, until="listening on "):
        """Starts a command that keeps running, and returns its process once it has printed the text `until`."""
        for example, actual in self.replacements.items():
            command = command.replace(example, actual)
        log_path = self.folder / f"{command.split()[0]}.log"
        with open(log_path, "w") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            environment = os.environ | self.environment
            process = subprocess.Popen(["bash", "-c", f"exec {command}"], cwd=self.folder, env=environment, **streams)
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)
        wait_until(lambda: until in log_path.read_text() or process.poll() is not None, until)
        assert process.poll() is None, log_path.read_text()
        return process

    def use_tls(self):
        """Writes the server's certificate under the names that the guides use, and returns its authority."""
        authority = Authority(self.folder)
        cert, key = authority.issue("server")
        cert.rename(self.folder / "server.crt")
        key.rename(self.folder / "server.key")
        self.environment |= {"S2_ACCOUNT_ENDPOINT": f"https://{self.address}", "SSL_CERT_FILE": str(authority.cert)}
        return authority


@pytest.fixture
def terminal(tmp_path, driver):
    with contextlib.ExitStack() as cleanup:
        yield Terminal(tmp_path, driver, cleanup)


@pytest.fixture
def root(terminal):
    """A terminal whose servers require tokens, and whose commands have the root token."""
    terminal.environment |= {"MILLRACE_ROOT_TOKEN": ROOT_TOKEN, "S2_ACCESS_TOKEN": ROOT_TOKEN}
    return terminal


def secret_in(output):
    return re.search(r"^mr_\S+$", output, re.M)[0]


def texts(page, language):
    return [block.text for block in guides.code_blocks(page) if block.language == language]


@pytest.mark.guide("getting-started/quick-start.md")
def test_the_records_of_the_quick_start_survive_a_kill(guide, terminal):
    server = terminal.start(guide.script("Start the server"))
    output = terminal.run(guide.script("Create a basin", "Append records", "Read records"))
    assert output == "".join(texts("getting-started/quick-start.md", "text"))
    assert "not appended again" in terminal.run(guide.script("Append exactly once", "Use the HTTP API"))
    kill, inspect = guide.blocks("Kill the server")
    terminal.run(kill)
    server.wait()
    assert "greetings" in terminal.run(inspect)
    terminal.start(guide.script("Start the server"))
    assert terminal.run(guide.script("Read records")) == "hello\nworld\nonly once\nfrom curl\n"


def python_commands(page):
    """Returns a command for each Python program of a page."""
    programs = [block.text for block in guides.code_blocks(page) if block.language == "python"]
    return [f"python3 -uc {shlex.quote(program)}" for program in programs]


@pytest.mark.guide("getting-started/clients.md", "S2's clients")
def test_the_python_programs_of_the_manual_and_the_clients_readme_print_their_records(guide, terminal):
    terminal.start("millrace serve")
    ours, chat, of_s2 = python_commands("getting-started/clients.md")
    assert terminal.run(ours) == "0 hello\n1 world\n"
    assert "4 b'4'" in terminal.run(guide.script() + of_s2)
    terminal.start(chat, until="rooms/lobby ['hello']")
    asynchronous, blocking, holder, member, manager = python_commands("../clients/python/README.md")
    assert terminal.run(asynchronous) == "stored from 0\n1001 998\n1002 999\n"
    assert terminal.run(blocking) == "0 ['hello']\n"
    assert terminal.run(holder) == "0 False\n0 True\n"
    assert terminal.run(manager) == "inf\n"
    terminal.start(member, until="runs/2 0 hello")


@pytest.mark.guide("getting-started/kafka.md", "Start the listener", "Produce and consume")
@pytest.mark.guide("getting-started/kafka.md", "Use both APIs on one stream", "Write in a transaction")
def test_kcat_and_curl_share_a_topic(guide, terminal):
    terminal.start(guide.script("Start the listener"))
    terminal.run(guide.script("Produce and consume", "Use both APIs on one stream", "Write in a transaction"))


@pytest.mark.guide("getting-started/kafka.md", "Authenticate")
def test_kcat_authenticates_with_a_token(guide, root):
    root.use_tls()
    root.replacements["millrace.example.com:9092"] = root.replacements["127.0.0.1:9092"]
    root.start("millrace serve --kafka-listen 127.0.0.1:9092 --tls-cert server.crt --tls-key server.key")
    root.run("millrace topic create orders")
    secret = secret_in(root.run("millrace token issue billing --role reader --basins '*'"))
    assert 'topic "orders"' in root.run(guide.script(), TOKEN=secret)


@pytest.mark.parametrize(
    "expected",
    [
        pytest.param("disk is slow", id="command-line", marks=pytest.mark.guide("guides/command-line.md")),
        pytest.param("bob: second order", id="topics", marks=pytest.mark.guide("guides/topics.md")),
        pytest.param("\nsecret\n", id="encryption", marks=pytest.mark.guide("guides/encryption.md")),
        pytest.param("appended 1 record", id="leases", marks=pytest.mark.guide("guides/leases.md")),
    ],
)
def test_all_commands_of_a_guide_succeed_in_one_shell(guide, terminal, expected):
    terminal.start("millrace serve --kafka-listen 127.0.0.1:9092")
    assert expected in terminal.run(guide.script())


@pytest.mark.guide("guides/schema-registry.md", "Decode Avro in the console")
def test_a_server_starts_with_the_address_of_a_schema_registry(guide, terminal):
    terminal.start(guide.script())


@pytest.mark.guide("guides/audit-log.md")
def test_the_audit_log_shows_a_change(guide, root):
    root.start("millrace serve --audit-log")
    root.run("millrace basin create production")
    wait_until(lambda: "create-basin" in root.run("millrace audit || true"), "the audit record")
    assert "create-basin" in root.run(guide.script())


@pytest.mark.guide("guides/access.md", "Issue a token", "Find unused tokens", "Revoke a token")
def test_a_token_shows_its_use_and_stops_working_when_it_is_revoked(guide, root):
    root.start("millrace serve")
    secret = secret_in(root.run(guide.script("Issue a token")))
    root.run("millrace basin list", S2_ACCESS_TOKEN=secret)
    wait_until(lambda: "127.0.0.1" in root.run(guide.script("Find unused tokens")), "the token's use")
    root.run(guide.script("Revoke a token"))
    assert "authn" in root.run("! millrace basin list", S2_ACCESS_TOKEN=secret)


@pytest.mark.guide("guides/access.md", "Give an application several grants", "Remove a grant")
def test_one_of_two_grants_is_removed(guide, root):
    root.start("millrace serve")
    root.run(guide.script("Give an application several grants"))
    removed, kept = json.loads(root.run("millrace grant list --json"))
    root.run(guide.script("Remove a grant").replace("GRANT_ID", removed["id"]))
    assert json.loads(root.run("millrace grant list --json")) == [kept]


@pytest.mark.guide("guides/access.md", "Restrict tokens to networks")
def test_a_bound_token_is_denied_on_another_network(guide, root):
    root.start("millrace serve")
    secret = secret_in(root.run(guide.script()))
    assert "network_policy_denied" in root.run("! millrace basin list", S2_ACCESS_TOKEN=secret)


@pytest.mark.guide("guides/access.md", "Trust an OpenID Connect provider")
def test_an_analyst_reads_with_a_jwt(guide, root):
    serve, grant, read = guide.blocks("Trust an OpenID Connect provider")
    with Provider() as provider:
        root.start(serve.replace("https://login.example.org/realms/main", provider.issuer))
        root.run(grant + "millrace basin create kafka-topics; echo x | millrace append kafka-topics/orders/0")
        assert root.run(read, JWT=provider.token(groups=["analysts"])) == "x\n"


@pytest.mark.guide("guides/access.md", "Let an application sign tokens")
def test_a_user_reads_with_a_token_that_the_application_has_signed(guide, root, monkeypatch):
    public_key = root.run(guide.script())
    (keys,) = texts("guides/access.md", "toml")
    (root.folder / "keys.toml").write_text(re.sub(r"-----BEGIN.*KEY-----\n", public_key, keys, flags=re.S))
    root.start("millrace serve --application-keys keys.toml")
    root.run("millrace basin create chat-messages; echo x | millrace append chat-messages/users/42/inbox")

    monkeypatch.chdir(root.folder)
    variables = {}
    (program,) = texts("guides/access.md", "python")
    exec(program, variables)
    assert root.run("millrace read chat-messages/users/42/inbox", S2_ACCESS_TOKEN=variables["token"]) == "x\n"


@pytest.mark.guide("guides/access.md", "Use client certificates")
def test_a_certificate_has_the_grants_of_its_common_name(guide, root):
    authority = root.use_tls()
    (root.folder / "clients.crt").symlink_to(authority.cert)
    cert, key = authority.issue("billing")
    flags = f"--client-cert {cert} --client-key {key}"
    root.start(guide.script())
    root.run(f"millrace basin create production {flags}")
    root.run(f"millrace grant add cert:billing --allow list-basins --basins production {flags}")
    assert "production" in root.run(f"unset S2_ACCESS_TOKEN; millrace basin list {flags}")
