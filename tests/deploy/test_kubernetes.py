"""Runs the commands of docs/guides/kubernetes.md on a real cluster.

See "Deployment tests" in docs/contributors/testing.md.

The tests need both `--kubernetes-image` and `KUBECONFIG`, so that they never use a developer's cluster by accident.
They work in a namespace of their own, and continue one release in the order of this file.
"""

import contextlib
import json
import os
import re
import subprocess

import pytest
from testing import old_release

from harness.commands import guides
from harness.protocols import raw_http
from harness.servers.millrace_process import ROOT, free_port, wait_until
from harness.services.certificate_authority import Authority

pytestmark = [pytest.mark.full, pytest.mark.xdist_group("kubernetes"), pytest.mark.timeout(900)]

SMALL = (
    "--set resources.requests.cpu=100m,resources.requests.memory=256Mi,resources.limits.memory=1Gi "
    "--set settings.raft-groups=24,settings.segment-bytes=16MiB"
)
UPGRADE = "helm upgrade millrace deploy/helm/millrace --reset-then-reuse-values"
# Appends ascending numbers to the stream $0, and prints those that are acknowledged.
WRITER = 'n=0; while sleep 0.2; do n=$((n + 1)); echo $n | millrace append $0 && echo "acknowledged $n"; done'


class Namespace:
    """A new namespace that enforces the restricted Pod Security Standard."""

    def __init__(self, image, folder):
        self.name, self.image, self.folder = raw_http.unique("millrace-test"), image, folder
        # Commands get a private copy of the current context, whose default namespace is this one.
        self.environment = dict(os.environ)
        self.shell(f"umask 077; kubectl config view --minify --flatten > {folder}/kubeconfig")
        self.environment["KUBECONFIG"] = str(folder / "kubeconfig")
        self.shell(f"kubectl config set-context --current --namespace {self.name}")
        self.shell(f"kubectl create namespace {self.name}")
        self.shell(f"kubectl label namespace {self.name} pod-security.kubernetes.io/enforce=restricted")

    def attempt(self, script):
        options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        command = ["bash", "-euo", "pipefail", "-c", script]
        return subprocess.run(command, cwd=ROOT, env=self.environment, check=False, **options)

    def shell(self, script):
        result = self.attempt(script)
        assert result.returncode == 0, f"{script}\n{result.stdout}"
        return result.stdout

    def guide(self, heading, page="kubernetes.md"):
        """Returns a script for each `console` block under a heading of a guide, with the placeholders filled in."""
        text = (ROOT / "docs/guides" / page).read_text().replace("\\\n", "")
        section = text.split(f"## {heading}\n")[1].split("\n##")[0]
        repository, _, tag = self.image.rpartition(":")
        for placeholder, value in {
            "registry.example.org/millrace": repository,
            # The annotation makes Kubernetes replace the pods, although the image is the same.
            "=NEW_TAG": f"={tag} --set podAnnotations.upgraded=once",
            "=TAG": f"={tag}",
            "=100Gi": f"=2Gi {SMALL}",
            ".default.svc": f".{self.name}.svc",
            "> bundle": f"> {self.folder}/bundle",
        }.items():
            section = section.replace(placeholder, value)
        blocks = re.findall(r"```console\n(.*?)```", section, re.S)
        return ["\n".join(re.findall(r"^ *\$ (.*)$", block, re.M)) for block in blocks]

    def wait_until_healthy(self, nodes_count=3):
        """Waits until the cluster has that many nodes, each with replicas, and none is moving. Returns their IDs."""
        self.shell("kubectl rollout status statefulset/millrace --timeout 5m")

        def healthy_nodes():
            result = self.attempt("kubectl exec millrace-0 -- millrace cluster status --json localhost:7070")
            status = json.loads(result.stdout) if result.returncode == 0 else {"summary": ""}
            is_healthy = status["summary"] == f"HEALTHY: all {nodes_count} nodes are up and in sync"
            return is_healthy and all(any(node["replicas"]) for node in status["nodes"]) and status["nodes"]

        return {node["id"] for node in wait_until(healthy_nodes, "the cluster is healthy", 300, 1)}

    def follow(self, script, nodes_count=3):
        """Runs a script that ends with `cluster status`, and repeats that until it passes. Returns the nodes' IDs."""
        commands, _, status = script.rpartition("\n")
        self.shell(commands)
        wait_until(lambda: self.attempt(status).returncode == 0, status, 300, 1)
        return self.wait_until_healthy(nodes_count)

    def pod_ids(self):
        return self.shell("kubectl get pods -l app.kubernetes.io/name=millrace -o 'jsonpath={..metadata.uid}'").split()

    @contextlib.contextmanager
    def forwarding(self, service, port):
        """Yields a local address that leads to the port of a Service."""
        local_port = free_port()
        with self.port_forward(f"kubectl port-forward service/{service} {local_port}:{port}"):
            yield f"localhost:{local_port}"

    @contextlib.contextmanager
    def port_forward(self, command):
        """Runs a `kubectl port-forward` command meanwhile."""
        with subprocess.Popen(command.split(), env=self.environment, stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout.readline().startswith(b"Forwarding")
                yield
            finally:
                process.kill()

    @contextlib.contextmanager
    def writing(self):
        """Appends from another pod meanwhile. Then checks that each acknowledged record is stored once, in order."""
        token = {"secretKeyRef": {"name": "millrace", "key": "root-token"}}
        variables = [{"name": f"S2_{kind}_ENDPOINT", "value": "http://millrace:8080"} for kind in ("ACCOUNT", "BASIN")]
        node = json.loads(self.shell("kubectl get statefulset millrace -o json"))["spec"]["template"]["spec"]
        name = raw_http.unique("writer")
        stream = f"test-basin/{name}"
        script = f"millrace basin create test-basin; millrace stream create {stream}; {WRITER}"
        container = {
            "name": "writer",
            # During an upgrade this is the old version, because servers are upgraded before their clients.
            "image": node["containers"][0]["image"],
            "imagePullPolicy": "IfNotPresent",
            "command": ["sh", "-c", script, stream],
            "env": [*variables, {"name": "S2_ACCESS_TOKEN", "valueFrom": token}],
            "securityContext": node["containers"][0]["securityContext"],
        }
        spec = {"containers": [container], "securityContext": node["securityContext"], "enableServiceLinks": False}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
        pod["spec"]["terminationGracePeriodSeconds"] = 1
        self.shell(f"kubectl create -f - <<'END'\n{json.dumps(pod)}\nEND")

        def acknowledged():
            return re.findall(r"^acknowledged (\d+)$", self.attempt(f"kubectl logs {name}").stdout, re.M)

        try:
            wait_until(acknowledged, "the writer has started", 120, 1)
            yield
            self.wait_until_healthy()
            count = len(acknowledged())
            wait_until(lambda: len(acknowledged()) > count, "writes continue", 60, 1)
            expected = set(map(int, acknowledged()))
            stored = list(map(int, self.shell(f"kubectl exec {name} -- millrace read {stream}").split()))
            assert expected <= set(stored) and stored == sorted(set(stored))
        finally:
            self.attempt(f"kubectl delete pod {name}")


def new_namespace(pytestconfig, tmp_path_factory):
    image = pytestconfig.getoption("kubernetes_image")
    if not (image and os.environ.get("KUBECONFIG")):
        pytest.skip("needs --kubernetes-image and KUBECONFIG")
    namespace = Namespace(image, tmp_path_factory.mktemp("kubernetes"))
    yield namespace
    print(namespace.attempt("kubectl get pods; kubectl events --types Warning").stdout)
    namespace.shell(f"kubectl delete namespace {namespace.name} --wait=false")
    (namespace.folder / "kubeconfig").unlink()


@pytest.fixture(scope="module")
def namespace(pytestconfig, tmp_path_factory):
    yield from new_namespace(pytestconfig, tmp_path_factory)


@pytest.fixture
def own_namespace(pytestconfig, tmp_path_factory):
    """A namespace for one test that needs another kind of release."""
    yield from new_namespace(pytestconfig, tmp_path_factory)


@pytest.fixture(scope="module")
def release(namespace):
    """The namespace, after the installation."""
    namespace.follow(namespace.guide("Install")[0])
    return namespace


@pytest.mark.guide("guides/kubernetes.md", "Install")
def test_console_and_commands_work_through_a_forwarded_port(release):
    port = free_port()
    target = f"http://127.0.0.1:{port}"
    export, forward = release.guide("Install")[1].replace(" 8080", f" {port}:8080").splitlines()

    def client(script):
        environment = release.environment | {"S2_ACCOUNT_ENDPOINT": target}
        return guides.shell(f"{export}\n{script}", release.folder, environment=environment)

    with release.port_forward(forward):
        assert raw_http.request(target, "GET", "/console").status == 200
        client("millrace basin create forwarded; millrace stream create forwarded/events")
        client("echo hello | millrace append forwarded/events")
        assert client("millrace read forwarded/events") == "hello\n"
        client("millrace cluster balance pause; millrace cluster balance resume")


@pytest.mark.guide("guides/kubernetes.md", "Install", "Upgrade or change values")
def test_rolling_upgrade_loses_nothing(release):
    before = release.pod_ids()
    with release.writing():
        release.shell(release.guide("Upgrade or change values")[0])
    assert not set(before) & set(release.pod_ids())


@pytest.mark.guide("guides/kubernetes.md", "Replace a node that lost its volume")
def test_node_that_lost_its_volume_rejoins_by_itself(release):
    before = release.wait_until_healthy()
    with release.writing():
        release.shell(*release.guide("Replace a node that lost its volume"))
    assert len(release.wait_until_healthy() - before) == 1


@pytest.mark.guide("guides/kubernetes.md", "Scale the cluster")
def test_kubectl_scale_works_in_both_directions_and_restarts_no_pod(release):
    # Three machines must run six pods.
    release.shell(f"{UPGRADE} --set spread=preferred")
    members, pods = release.wait_until_healthy(), release.pod_ids()
    scale_up, scale_down = release.guide("Scale the cluster")
    with release.writing():
        grown = release.follow(scale_up, 6)
        release.shell(f"{UPGRADE} --set upgradeCheckStartSeconds=50")
        assert release.wait_until_healthy(6) == grown, "an upgrade keeps the scale"
        assert release.follow(scale_down) == members

        # The new pod gets the retained volume of a removed node.
        release.shell("kubectl scale statefulset millrace --replicas 4")
        assert len(release.wait_until_healthy(4) - grown) == 1
        release.shell("kubectl scale statefulset millrace --replicas 3")
        release.shell("kubectl wait --for delete pod/millrace-3 --timeout 5m")
    assert release.pod_ids() == pods


@pytest.mark.guide("guides/kubernetes.md", "Diagnose a pod")
def test_doctor_passes_and_a_debug_bundle_has_the_status(release):
    release.shell(*release.guide("Diagnose a pod"))
    assert "server/status.json" in release.shell(f"tar -tzf {release.folder}/bundle.tar.gz")


@pytest.mark.parametrize(
    ("values", "job"),
    [
        ("settings.log-formats=json", "millrace-settings-ok"),
        ("nodeSelector.missing=label,upgradeCheckStartSeconds=10", "millrace-pod-can-start"),
    ],
)
def test_bad_upgrade_names_the_failed_check_and_changes_nothing(release, values, job):
    before = release.pod_ids()
    result = release.attempt(f"{UPGRADE} --set {values}")
    print(result.stdout)
    assert result.returncode != 0 and job in result.stdout
    assert release.pod_ids() == before


def break_release(release):
    """Gives a pod a setting with which it cannot start. Returns the last revision that worked."""
    history = json.loads(release.shell("helm history millrace -o json"))
    (good,) = [each["revision"] for each in history if each["status"] == "deployed"]
    release.shell(f"{UPGRADE} --set settings.log-formats=json --no-hooks")
    wait_until(lambda: "log-formats" in release.attempt("kubectl logs millrace-2").stdout, "a pod fails", 180, 1)
    return good


def test_values_from_before_kubectl_scale_repair_a_pod_and_keep_the_scale(release):
    members = release.wait_until_healthy()
    # This revision was made while the cluster had six nodes.
    good = break_release(release)
    release.shell(release.guide("Upgrade or change values")[1].replace("REVISION", str(good)))
    assert release.wait_until_healthy() == members


def test_rollback_repairs_a_pod_that_cannot_start(release):
    release.shell(f"helm rollback millrace {break_release(release)}")
    release.wait_until_healthy()


@pytest.mark.guide("guides/kubernetes.md", "Require client certificates")
def test_client_certificates_and_an_external_listener_can_be_enabled_by_an_upgrade(release):
    authority = Authority(release.folder)
    (cert, key), (client_cert, client_key) = authority.issue("server"), authority.issue("client")
    release.shell(f"kubectl create secret tls millrace-tls --cert {cert} --key {key}")
    release.shell(
        release.guide("Require client certificates")[0].replace("=ca.crt=ca.crt", f"=ca.crt={authority.cert}")
    )
    release.wait_until_healthy()
    # The checks of this upgrade run against pods that require certificates.
    external = "--set 'kafka.external.advertise=$(POD_NAME).kafka.example.org:9094'"
    release.shell(f"{UPGRADE} {external} --set kafka.podServices.enabled=true,kafka.podServices.type=ClusterIP")
    release.wait_until_healthy()
    release.shell("kubectl exec millrace-0 -- millrace health")

    token = release.shell("kubectl get secret millrace -o 'jsonpath={.data.root-token}' | base64 -d")
    login = f"-X security.protocol=SASL_SSL -X sasl.mechanism=PLAIN -X sasl.username=root -X sasl.password={token}"
    certificate = f"-X ssl.certificate.location={client_cert} -X ssl.key.location={client_key}"

    def brokers(service, port, options=certificate):
        with release.forwarding(service, port) as address:
            listing = release.attempt(f"kcat -L -b {address} {login} -X ssl.ca.location={authority.cert} {options}")
        return set(re.findall(r"broker \d+ at (\S+)", listing.stdout))

    inside = {f"millrace-{ordinal}.millrace-headless.{release.name}.svc.cluster.local:9092" for ordinal in range(3)}
    outside = {f"millrace-{ordinal}.kafka.example.org:9094" for ordinal in range(3)}
    wait_until(lambda: brokers("millrace", 9092) == inside, "the addresses inside Kubernetes", 60, 1)
    for service in ("millrace-external", "millrace-0", "millrace-1", "millrace-2"):
        wait_until(lambda: brokers(service, 9094) == outside, f"the external addresses through {service}", 60, 1)
    assert not brokers("millrace-external", 9094, options="")


@pytest.mark.guide("guides/kubernetes.md", "Uninstall", "Grow from one node to three")
def test_single_node_grows_to_three_after_an_uninstallation(release):
    release.shell("helm uninstall millrace --wait")
    release.shell(*release.guide("Uninstall"))
    install, wait, _ = release.guide("Install")[0].splitlines()
    release.shell(f"{install} --set replicas=1\n{wait}")
    with release.writing():
        release.shell(*release.guide("Grow from one node to three"))


@pytest.mark.guide("guides/kubernetes.md", "Use several drives")
def test_pods_use_several_drives_and_refill_a_replaced_one(own_namespace):
    release = own_namespace
    install = release.guide("Install")[0].splitlines()[0]
    drives = "persistence.drives.count=2,persistence.drives.size=2Gi,settings.log-bytes-max=512MiB"
    release.shell(f"{install} --set {drives},resources.limits.memory=2Gi")
    members = release.wait_until_healthy()

    def has_log(drive):
        return release.attempt(f"kubectl exec millrace-0 -- sh -c 'ls /mnt/millrace/{drive}/log/*/*'").returncode == 0

    def claim_id():
        return release.attempt("kubectl get persistentvolumeclaim drive-1-millrace-0 -o 'jsonpath={..uid}'").stdout

    assert has_log(0) and has_log(1)
    before = claim_id()
    with release.writing():
        release.shell(release.guide("Use several drives")[0].replace("drive-2-", "drive-1-"))
        wait_until(lambda: has_log(1), "the node uses the new volume", 300, 1)
    assert claim_id() != before and release.wait_until_healthy() == members


@pytest.mark.timeout(1800)
@pytest.mark.guide("guides/upgrade.md", "Upgrade with Helm", "Roll back with Helm", "Finalize with Helm")
def test_the_previous_release_is_upgraded_rolled_back_and_finalized(own_namespace, pytestconfig):
    release = own_namespace
    old_tag = pytestconfig.getoption("kubernetes_old_tag") or pytest.skip("needs --kubernetes-old-tag")
    # The old chart has no such value, and uses plaintext by default.
    install = release.guide("Install")[0].splitlines()[0].replace("--set plaintext=true", "")
    release.shell(f"cd {old_release.extract(release.folder / 'old')}; {install} --set image.tag={old_tag}")
    members = release.wait_until_healthy()

    def follow(heading):
        """Returns the status afterwards."""
        (script,) = release.guide(heading, "upgrade.md")
        script = script.replace("--reset-then-reuse-values", "--reset-then-reuse-values --set plaintext=true")
        release.shell(script.replace("REVISION", "1").replace("cluster finalize", "cluster finalize --yes"))
        assert release.wait_until_healthy() == members
        return release.attempt("kubectl exec millrace-0 -- millrace cluster status localhost:7070").stdout

    def old_pods_count():
        versions = release.shell("for n in 0 1 2; do kubectl exec millrace-$n -- millrace --version; done")
        return versions.count(f"millrace {old_release.VERSION}")

    assert (
        "set tlsSecret, or plaintext=true" in release.attempt(*release.guide("Upgrade with Helm", "upgrade.md")).stdout
    )
    assert old_pods_count() == 3
    with release.writing():
        assert "a rollback is possible" in follow("Upgrade with Helm")
        assert old_pods_count() == 0
        follow("Roll back with Helm")
        assert old_pods_count() == 3
        follow("Upgrade with Helm")
        assert "a rollback is not possible" in follow("Finalize with Helm")

        # A late rollback stops at the first pod, and can be undone.
        release.shell("helm rollback millrace 1")
        wait_until(lambda: "format 4" in release.attempt("kubectl logs millrace-2").stdout, "a refusal", 300, 1)
        release.shell("helm rollback millrace")
    assert old_pods_count() == 0
    assert release.wait_until_healthy() == members
