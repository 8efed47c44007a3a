"""Builds the packages, and follows the installation and deployment guides literally, as a user who is not root."""

import json
import os
import re
import shutil
import tarfile

import pytest
from testing import old_release

from harness.commands.external import run
from harness.servers.millrace_process import ROOT, has_io_uring, wait_until
from harness.services.fake_s3 import Bucket
from machine import HOME, Machine

pytestmark = [pytest.mark.full, pytest.mark.xdist_group("packages")]

SETTINGS = "/etc/millrace/millrace.toml"
LOG_IN = "export S2_ACCESS_TOKEN=$(sudo cat /var/lib/millrace/root-token)"
STATUS_WITHOUT_TOKEN = "curl --silent --output /dev/null --write-out '%{http_code}' http://127.0.0.1:8080/v1/basins"
# This limits the log, and leaves the settings file unedited.
LIMIT_LOG = "echo MILLRACE_LOG_BYTES_MAX=1GiB | sudo tee -a /etc/millrace/environment"


def steps(page, heading):
    """Returns the `sh` blocks under a heading of a guide."""
    text = (ROOT / "docs/guides" / page).read_text()
    section = re.search(rf"^## {heading}\n(.*?)(?=^## |\Z)", text, re.M | re.S)[1]
    blocks = re.findall(r"^( *)```sh\n(.*?)^ *```$", section, re.M | re.S)
    assert blocks, f"{page} has no commands under {heading}"
    return [re.sub(f"^{indent}", "", block, flags=re.M) for indent, block in blocks]


@pytest.fixture
def machine(network, packages, certificate):
    machine = Machine(network, packages, certificate)
    network.publish({"millrace.example.org": machine.host})
    return machine


def test_both_packages_have_the_program_and_its_documentation(packages, prefix, tmp_path):
    run("dpkg-deb", "--extract", *packages.glob("*.deb"), tmp_path)
    for root in (prefix, tmp_path / "usr"):
        assert ".symtab" not in run("readelf", "--sections", root / "bin/millrace")
        assert (root / "share/man/man1/millrace-cluster-status.1.gz").exists()
        assert "serve" in (root / "share/bash-completion/completions/millrace").read_text()
        assert (root / "share/doc/millrace/LICENSE-MIT").exists()
        assert (root / "share/doc/millrace/docs/getting-started/quick-start.md").exists()
        licences = (root / "share/doc/millrace/THIRD-PARTY-LICENSES").read_text()
        assert re.search(r"^tokio \S+: MIT$", licences, re.M) and "preact" in licences.lower()
        assert "\nproptest " not in licences
    with tarfile.open(next(packages.glob("*.tar.gz"))) as archive:
        assert {(member.uid, member.mode) for member in archive} == {(0, 0o755), (0, 0o644)}


def test_unpacked_unit_is_valid(packages, tmp_path):
    run("dpkg-deb", "--extract", *packages.glob("*.deb"), tmp_path)
    shutil.copytree("/lib/systemd/system", tmp_path / "lib/systemd/system", symlinks=True, dirs_exist_ok=True)
    (tmp_path / "bin").mkdir()
    shutil.copy("/bin/sh", tmp_path / "bin")
    verify = ["systemd-analyze", "verify", "--man=no", "--recursive-errors=no", f"--root={tmp_path}"]
    assert run(*verify, "millrace.service") == ""
    # The scale ends at 100. A unit without hardening has 96.
    run("systemd-analyze", "security", "--offline=yes", "--threshold=20", f"--root={tmp_path}", "millrace.service")


@pytest.mark.parametrize("heading", ["Debian and Ubuntu", "Other distributions"])
@pytest.mark.guide("guides/install.md", "Debian and Ubuntu", "Other distributions")
@pytest.mark.guide("guides/deploy.md", "Configure and start")
def test_server_guide_works_as_written(machine, heading):
    machine.type(*steps("install.md", heading))
    output = machine.type(*steps("deploy.md", "Configure and start"), "millrace basin create my-basin")
    assert "OK\n" in output
    assert "holds a secret" not in machine.journal() and "failed to notify" not in machine.journal()
    assert ("io_uring is unavailable" not in machine.journal()) == has_io_uring()

    machine.type("sudo systemctl reload millrace")
    wait_until(lambda: "SIGHUP: settings reloaded" in machine.journal(), "the reload is logged")
    machine.type("sudo chmod 600 /etc/millrace/server.key", "if sudo systemctl reload millrace; then exit 1; fi")
    machine.type("sudo systemctl stop millrace")
    assert machine.path("/run/systemd/exit-status").read_text() == "0"


def test_upgrade_keeps_the_server_running_and_purge_keeps_the_data(machine):
    machine.type(*steps("install.md", "Debian and Ubuntu"))
    assert not machine.path("/run/systemd/pid").exists(), "the installation starts nothing"
    machine.type(
        "echo 'log-bytes-max = \"1GiB\"' | sudo tee -a /etc/millrace/millrace.toml",
        "sudo systemctl enable --now millrace",
        LOG_IN,
        "millrace basin create my-basin && millrace stream create my-basin/events",
        "echo precious | millrace append my-basin/events",
    )
    pid = machine.main_pid()
    assert "still runs the previous version" in machine.type("sudo dpkg --install millrace_*.deb")
    assert machine.main_pid() == pid and "\nlog-bytes-max" in machine.path("/etc/millrace/millrace.toml").read_text()

    assert "Keeping the data" in machine.type("sudo dpkg --purge millrace")
    assert machine.path("/run/systemd/exit-status").read_text() == "0"
    assert not machine.path("/etc/systemd/system/multi-user.target.wants/millrace.service").is_symlink()
    assert not machine.path("/etc/millrace").exists()
    machine.type("sudo dpkg --install millrace_*.deb", "sudo systemctl start millrace")
    assert "precious" in machine.type(LOG_IN, "millrace read my-basin/events")


@pytest.mark.parametrize("heading", ["Debian and Ubuntu", "Other distributions"])
def test_a_new_installation_requires_tokens_and_does_not_start_without_its_volume(machine, heading):
    mount = "sudo mount --bind /srv/disk /var/lib/millrace"
    machine.type("sudo mkdir /srv/disk /var/lib/millrace", mount, *steps("install.md", heading), LIMIT_LOG)
    assert machine.type("sudo systemctl start millrace", STATUS_WITHOUT_TOKEN) == "401"
    machine.type(LOG_IN, "millrace basin create my-basin", "sudo systemctl stop millrace")

    # The unit binds the empty directory onto itself, which must not pass for the volume.
    machine.type("sudo umount /var/lib/millrace", "if sudo systemctl start millrace; then exit 1; fi")
    assert "delete the note /var/lib/millrace-mounts/" in machine.journal()
    assert "delete the note" in machine.type(f"sudo -u millrace millrace doctor --config {SETTINGS} || true")
    assert not any(machine.path("/var/lib/millrace").iterdir())
    assert "my-basin" in machine.type(mount, "sudo systemctl start millrace", LOG_IN, "millrace basin list")


@pytest.fixture(scope="module")
def old_package(packages, tmp_path_factory):
    """The Debian package of the previous release. Its script uses the cargo-deb that `packages` has installed."""
    old_release.build()
    source = old_release.extract(tmp_path_factory.mktemp("old-release") / "source")
    tools = {"PATH": f"{os.environ['PATH']}:{ROOT}/target/tools/bin"}
    run("scripts/package", "--format", "deb", "--binary", old_release.BINARY, cwd=source, environment=tools)
    return next(source.glob("target/package/*.deb"))


@pytest.mark.guide("guides/upgrade.md", "Upgrade with systemd", "Roll back with systemd", "Finalize the upgrade")
def test_the_previous_package_is_upgraded_rolled_back_with_its_settings_and_finalized(old_package, machine, guide):
    def follow(heading):
        """Returns the status afterwards."""
        machine.type(guide.script(heading).replace("cluster finalize", "cluster finalize --yes"))
        machine.type(f"echo {heading} | millrace append my-basin/events")
        followed.append(heading)
        assert machine.type("millrace read my-basin/events").splitlines() == followed
        return machine.type("millrace cluster status")

    followed = []
    shutil.copy(old_package, machine.path(f"{HOME}/OLD_PACKAGE.deb"))
    machine.type(
        "mv millrace_*.deb NEW_PACKAGE.deb && sudo dpkg --install OLD_PACKAGE.deb",
        "echo 'log-bytes-max = \"1GiB\"' | sudo tee -a /etc/millrace/millrace.toml",
        "sudo systemctl enable --now millrace",
        "millrace basin create my-basin && millrace stream create my-basin/events",
    )
    assert "a rollback is possible" in follow("Upgrade with systemd")
    machine.type("echo 'unknown-to-the-old-version = 1' | sudo tee -a /etc/millrace/millrace.toml")
    assert old_release.VERSION in follow("Roll back with systemd")
    follow("Upgrade with systemd")
    assert "a rollback is not possible" in follow("Finalize the upgrade")
    assert "\nlog-bytes-max" in machine.path("/etc/millrace/millrace.toml").read_text()


@pytest.mark.parametrize(("edit", "status"), [("", "200"), ('auth = "required"\n', "401")], ids=["unedited", "edited"])
def test_an_upgrade_and_its_rollback_keep_the_settings_without_a_question(old_package, machine, edit, status):
    shutil.copy(old_package, machine.path(f"{HOME}/old.deb"))
    machine.type("sudo dpkg --install old.deb", LIMIT_LOG)
    settings = machine.path(SETTINGS).read_text() + edit
    machine.path(SETTINGS).write_text(settings)
    machine.type("sudo systemctl start millrace")
    for package in ("millrace_*.deb", "millrace_*.deb", "old.deb", "millrace_*.deb"):
        machine.type(f"sudo dpkg --install {package}", "sudo systemctl restart millrace")
        assert machine.path(SETTINGS).read_text() == settings
        assert machine.type(STATUS_WITHOUT_TOKEN) == status


def test_bucket_credentials_reach_the_server_but_no_other_user(machine):
    machine.type(*steps("install.md", "Debian and Ubuntu"))
    machine.type("if cat /etc/millrace/environment || sudo -u millrace cat /etc/millrace/environment; then exit 1; fi")
    bucket, signatures = Bucket(), []
    with bucket.endpoint("10.0.0.1") as endpoint:
        endpoint.intercept = lambda request: signatures.append(request.headers["authorization"])
        variables = "".join(f"{name}={value}\n" for name, value in endpoint.environment.items())
        machine.type(
            f"printf '{variables}' | sudo tee -a /etc/millrace/environment",
            f"echo 'tier = \"{Bucket.URL}\"' | sudo tee -a /etc/millrace/millrace.toml",
            "sudo systemctl start millrace",
        )
        wait_until(lambda: bucket.keys("owner"), "the server claims the tier")
    assert all("Credential=key/" in signature for signature in signatures)


@pytest.mark.guide("guides/deploy-cluster.md", "Create a cluster")
def test_cluster_guide_works_as_written(network, packages, certificate):
    generate, configure, show_status = steps("deploy-cluster.md", "Create a cluster")
    machines = [Machine(network, packages, certificate, f"10.0.{number}.5") for number in (1, 2, 3)]
    machines[0].type(generate)
    secrets = {name: machines[0].path(f"{HOME}/{name}").read_text() for name in ("root-token", "join-secret")}
    for machine, zone in zip(machines, "abc"):
        for name, secret in secrets.items():
            machine.path(f"{HOME}/{name}").write_text(secret)
        machine.type(*steps("install.md", "Debian and Ubuntu"), steps("deploy.md", "Configure and start")[0])
        # This returns although the other nodes are not up yet.
        machine.type(configure.replace('"10.0.1.5:7070"', f'"{machine.host}:7070"').replace('"a"', f'"{zone}"'))
    machines[0].type("millrace health --check caught-up --wait 60s")
    machines[0].repeat_until(show_status, "HEALTHY")
    status = json.loads(machines[0].type(f"{show_status.strip()} --json || true"))
    assert sorted(node["zone"] for node in status["nodes"]) == ["a", "b", "c"]

    for machine in machines:
        machine.type("sudo systemctl stop millrace")
    # After a complete outage, the first node starts without a quorum.
    for machine in machines:
        machine.type("sudo systemctl start millrace")
    machines[0].type("millrace health --check caught-up --wait 60s")
