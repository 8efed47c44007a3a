"""Runs the commands of docs/guides/docker.md on this machine's Docker engine. The tests need `--docker`.

Images, containers, volumes and the Compose project get unique names, and files go into temporary directories. The tests
therefore do not touch what a developer has created by following the guide.
"""

import json
import re
import shutil
import subprocess
import types

import pytest
from testing import old_release

from compose_file import COMPOSE_FILE, brokers, kcat_login
from harness.checks.acknowledged_records import Acknowledged
from harness.clients.official_clients import GO_ENVIRONMENT, OFFLINE
from harness.commands import guides
from harness.commands.external import run
from harness.protocols import raw_http
from harness.servers.millrace_process import ROOT, free_port, wait_until
from harness.services.certificate_authority import Authority

# The first test compiles the server.
pytestmark = [pytest.mark.full, pytest.mark.xdist_group("docker"), pytest.mark.timeout(3600)]

NODES = ["node-1", "node-2", "node-3"]


@pytest.fixture
def name(pytestconfig):
    """A name that nothing on the engine has."""
    if not pytestconfig.getoption("docker"):
        pytest.skip("needs --docker")
    return raw_http.unique("millrace-test")


@pytest.fixture
def image(name, guide):
    """Builds the image, and yields its name. Afterwards, removes the container and the volume of that name too."""
    guides.shell(renamed(guide.script("Build the image"), name), ROOT)
    yield name
    for command in ("logs", "rm --force", "volume rm", "image rm"):
        subprocess.run(["docker", *command.split(), name], check=False)


def renamed(script, name):
    """Replaces the word `millrace`, except in paths and as the program of `docker exec`."""
    script = re.sub(r"(?<!/)\bmillrace\b", name, script)
    return script.replace(f"exec {name} {name}", f"exec {name} millrace")


@pytest.mark.guide("guides/docker.md", "Build the image", "Run one server")
def test_one_server_keeps_its_records_when_it_gets_a_certificate(image, guide, tmp_path):
    insecure, remove, secure = (renamed(script, image) for script in guide.blocks("Run one server"))
    # A container that outlives a killed test must neither be exposed nor return after a reboot.
    secure = secure.replace("--publish 8080:", "--publish 127.0.0.1:8080:").replace("unless-stopped", "on-failure")
    port = free_port()
    settings = tmp_path / "etc"
    settings.mkdir()
    settings.chmod(0o755)
    examples = {"8080:8080": f"{port}:8080", " /etc/millrace ": f" {settings} ", " /etc/millrace:": f" {settings}:"}

    assert guides.shell(insecure, tmp_path, examples).endswith("OK\n")
    target = f"http://127.0.0.1:{port}"
    assert raw_http.request(target, "GET", "/console").status == 200
    client = {"S2_ACCOUNT_ENDPOINT": target}
    create = "millrace basin create my-basin; millrace stream create my-basin/events"
    guides.shell(f"{create}; echo one | millrace append my-basin/events", tmp_path, environment=client)
    guides.shell(remove, tmp_path)

    authority = Authority(tmp_path)
    for file in authority.issue("server"):
        shutil.copy(file, tmp_path / f"server{file.suffix}")
    assert re.search(r"install .* /etc/millrace ", secure), "the test must not write to this machine's /etc"
    token = guides.shell(secure, tmp_path, examples).split()[-1]
    assert token not in run("docker", "logs", image)
    run("docker", "exec", image, "rm", "/var/lib/millrace/data/root-token")
    run("docker", "restart", image)
    health = ["docker", "inspect", "--format", "{{.State.Health.Status}}", image]
    wait_until(lambda: run(*health) == "healthy\n", "the image's health check passes", 120, 1)

    client = {
        "S2_ACCOUNT_ENDPOINT": f"https://127.0.0.1:{port}",
        "S2_ACCESS_TOKEN": token,
        "SSL_CERT_FILE": str(authority.cert),
    }
    guides.shell("echo two | millrace append my-basin/events", tmp_path, environment=client)
    assert guides.shell("millrace read my-basin/events", tmp_path, environment=client) == "one\ntwo\n"
    assert "token" in guides.shell("! millrace read my-basin/events --token wrong", tmp_path, environment=client)


class Desktop:
    """Follows the tutorials as "Develop on macOS or Windows" describes: only the clients run outside the container."""

    def __init__(self, name, guide, folder):
        self.name = name
        self.folder = folder
        self.start = self.renamed(guide.script("Develop on macOS or Windows"))
        self.start_with_tokens = self.renamed(guide.script("Follow the tutorials"))
        self.ports = {"8080": free_port(), "9092": free_port(), "8000": free_port()}

    def renamed(self, script):
        """Renames the image and the container, but not the command."""
        return re.sub(rf'{self.name}(?=\(\)| health| "\$@")', "millrace", renamed(script, self.name))

    def tutorial(self, page, *headings):
        """Returns the commands of a tutorial, with the replacements in the guide's table."""
        blocks = guides.code_blocks(f"getting-started/{page}")
        script = "".join(block.script for block in blocks if not headings or block.heading in headings)
        rows = re.findall(r"^\| `(.+?)` \| `(docker .+?)`", (guides.DOCS / "guides/docker.md").read_text(), re.M)
        for command, replacement in rows:
            script = re.sub(rf"^{re.escape(command)}.*", self.renamed(replacement), script, flags=re.M)
        return re.sub(r"^millrace serve.*", "", script, flags=re.M)

    def shell(self, script):
        # Only the host's side of a published port changes, and the address that Kafka clients receive.
        script = re.sub(r"(?<=127\.0\.0\.1:)\d+|(?<=--port )\d+", lambda port: str(self.ports[port[0]]), script)
        script = script.replace("$(mktemp -d)", f"$(mktemp -d -p {self.folder})")
        environment = GO_ENVIRONMENT | OFFLINE | {"no_proxy": "*"}
        environment["S2_ACCOUNT_ENDPOINT"] = f"http://127.0.0.1:{self.ports['8080']}"
        return run("timeout", "--foreground", "600", "bash", "-euo", "pipefail", "-c", script, environment=environment)


@pytest.fixture
def desktop(image, guide, tmp_path):
    yield Desktop(image, guide, tmp_path)
    subprocess.run(["docker", "rm", "--force", "--volumes", image], check=False)


@pytest.mark.guide("guides/docker.md", "Build the image", "Develop on macOS or Windows", "Follow the tutorials")
class TestTutorialsWithTheServerInAContainer:
    def test_quick_start_and_kafka(self, desktop):
        again = f"docker start {desktop.name}; millrace health --wait 60s; millrace read quick-start/greetings\n"
        kafka = desktop.tutorial("kafka.md", "Produce and consume", "Use both APIs on one stream")
        output = desktop.shell(desktop.start + desktop.tutorial("quick-start.md") + again + kafka)
        assert "OK\nhello\nworld\nonly once\nfrom curl\n" in output and output.endswith("millrace 8080/tcp\n")

    def test_chat(self, desktop):
        script = desktop.tutorial("chat.md").replace("millrace cluster dev --detach\n", "")
        assert "clock #0 <cron> tick 1\nclock #99 <cron> tick 100\n" in desktop.shell(desktop.start + script)

    def test_agent(self, desktop):
        script = desktop.tutorial("agent.md").replace("LICENSE-APACHE", "LICENSE-MIT")
        script = re.sub(r"millrace cluster dev --detach.*\n", lambda _: desktop.start_with_tokens, script)
        website = "curl -fsS --retry 60 --retry-connrefused -X POST http://127.0.0.1:8000/runs/first/token"
        visitor = f"S2_ACCESS_TOKEN=$({website}) millrace read agent-demo/runs/first >/dev/null\n"
        script = script.replace("wc -w input.txt\n", visitor)
        output = desktop.shell(f"{desktop.start}docker rm --force --volumes {desktop.name}\n{script}")
        assert re.findall(r"(\d+) words", output) == [str(len((ROOT / "LICENSE-MIT").read_text().split()))]


@pytest.fixture
def compose(name, guide, tmp_path):
    """Starts a copy of the Compose file. Yields a function that runs `docker compose`, and the root token."""
    folder = tmp_path / COMPOSE_FILE.parent.relative_to(ROOT)
    folder.mkdir(parents=True)
    text = COMPOSE_FILE.read_text().replace("build: ../..\n", f"build: {ROOT}\n")
    (folder / COMPOSE_FILE.name).write_text(text.replace("unless-stopped", "on-failure"))
    environment = {"COMPOSE_PROJECT_NAME": name, "COMPOSE_FILE": COMPOSE_FILE.name}

    def compose(*arguments):
        return run("docker", "compose", "--progress", "quiet", *arguments, cwd=folder, environment=environment)

    def is_healthy():
        return "HEALTHY" in guides.shell(f"{status} || true", folder, environment=environment)

    start, _, status = guide.script("Run three nodes with Compose").strip().rpartition("\n")
    try:
        guides.shell(start, tmp_path, environment=environment)
        wait_until(is_healthy, "the cluster is healthy", 120, 1)
        yield compose, re.search(r"ROOT_TOKEN=(.*)", (folder / ".env").read_text())[1]
    finally:
        compose("down", "--volumes", "--rmi", "local")


@pytest.mark.guide("guides/docker.md", "Run three nodes with Compose")
def test_compose_cluster_keeps_its_records_after_a_kill_and_after_down(compose, tmp_path, monkeypatch):
    compose, token = compose
    monkeypatch.setattr(raw_http.Account, "token", token)
    first, second, third = (types.SimpleNamespace(target=f"http://127.0.0.1:{port}") for port in (8080, 8081, 8082))
    guides.shell(f"millrace cluster balance pause --endpoint {second.target} --token {token}", tmp_path)
    acknowledged = Acknowledged(first, {f"stream-{number}": {} for number in range(6)})
    with acknowledged.appending([first, second, third]):
        acknowledged.append_to_all(first)
        compose("kill", "node-1")
        acknowledged.append_to_all(second)
    acknowledged.check(third)

    compose("down")
    compose("up", "--wait")
    acknowledged.append_to_all(first)
    acknowledged.check(first)


@pytest.mark.guide("guides/docker.md", "Run three nodes with Compose")
def test_kafka_clients_on_the_host_and_in_a_container_share_a_topic(compose):
    compose, token = compose
    # The image has no Kafka client, so the container borrows the programs of this machine.
    container = ["run", "--rm", "--no-deps", "--no-TTY", "--volume", "/usr:/usr:ro", "--entrypoint", "sh", "node-1"]
    places = {
        "127.0.0.1:9092,127.0.0.1:9093,127.0.0.1:9094": lambda script: run("sh", "-c", script),
        "node-1:9092,node-2:9092,node-3:9092": lambda script: compose(*container, "-c", script),
    }
    kcat = f"kcat {' '.join(kcat_login(token))} -b"
    for addresses, shell in places.items():
        expected = set(addresses.split(","))
        wait_until(lambda: brokers(shell(f"{kcat} {addresses} -L")) == expected, f"the brokers are {addresses}", 60)
        shell(f"echo record-{addresses} | {kcat} {addresses} -P -t events")
    for addresses, shell in places.items():
        # A member of a group also has to reach its coordinator.
        output = shell(f"{kcat} {addresses} -G group-{addresses[0]} -o beginning -c 2 -q events")
        assert re.findall(r"^record-(\S+)$", output, re.M) == list(places)


@pytest.fixture
def old_project(name, guide, tmp_path):
    """Starts the previous release in a clone. Yields a function that runs a script beside its Compose file."""
    run("git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, tmp_path)
    run("git", "checkout", "--quiet", old_release.COMMIT, cwd=tmp_path)
    folder = tmp_path / COMPOSE_FILE.parent.relative_to(ROOT)
    # A container that outlives a killed test must not return after a reboot.
    services = {service: {"restart": "on-failure"} for service in [*NODES, "minio"]}
    for node in NODES:
        services[node]["environment"] = {"MILLRACE_RAFT_GROUPS": "4"}
    (folder / "override.json").write_text(json.dumps({"services": services}))
    environment = {"COMPOSE_PROJECT_NAME": name, "COMPOSE_FILE": f"{COMPOSE_FILE.name}:override.json"}
    examples = {
        "OLD_COMMIT": old_release.COMMIT,
        "NEW_COMMIT": run("git", "rev-parse", "HEAD").strip(),
        "cluster finalize": "cluster finalize --yes",
    }

    def shell(script):
        return guides.shell(script, folder, examples, environment)

    _, *start, _ = guide.script("Run three nodes with Compose").splitlines()
    try:
        shell("\n".join(start))
        yield shell
    finally:
        shell("docker compose down --volumes --rmi local")


@pytest.mark.timeout(3 * 3600)
@pytest.mark.guide("guides/docker.md", "Run three nodes with Compose")
@pytest.mark.guide("guides/upgrade.md", "Upgrade with Compose", "Roll back with Compose", "Finalize with Compose")
def test_the_previous_release_is_upgraded_to_the_last_commit_rolled_back_and_finalized(old_project, guide, monkeypatch):
    shell = old_project

    def healthy_status():
        status = shell("docker compose exec node-1 millrace cluster status node-1:7070 || true")
        return "HEALTHY" in status and status

    def replace_nodes(heading):
        """Returns the number of old nodes after each replacement."""
        build, replace = guide.blocks(heading)
        shell(build)
        counts = []
        for node in NODES:
            shell(replace.replace("node-1", node))
            acknowledged.append_to_all(endpoints[0])
            versions = shell("\n".join(f"docker compose exec {each} millrace --version" for each in NODES))
            counts.append(versions.count(f"millrace {old_release.VERSION}"))
        return counts

    wait_until(healthy_status, "the cluster is healthy", 120, 1)
    monkeypatch.setattr(raw_http.Account, "token", shell(". ./.env; echo $ROOT_TOKEN").strip())
    endpoints = [types.SimpleNamespace(target=f"http://127.0.0.1:{port}") for port in (8080, 8081, 8082)]
    acknowledged = Acknowledged(endpoints[0], {f"stream-{number}": {} for number in range(6)})
    with acknowledged.appending(endpoints):
        assert replace_nodes("Upgrade with Compose") == [2, 1, 0]
        assert replace_nodes("Roll back with Compose") == [1, 2, 3]
        assert replace_nodes("Upgrade with Compose") == [2, 1, 0]
        shell(guide.script("Finalize with Compose"))
    assert "a rollback is not possible" in wait_until(healthy_status, "the cluster is healthy", 120, 1)
    acknowledged.check(endpoints[0])
