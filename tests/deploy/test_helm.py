"""Lints the Helm chart, checks its objects, and runs its pods as real processes. See kubernetes_model.py."""

import json
import re
import shutil
import subprocess

import pytest

from harness.checks.acknowledged_records import Acknowledged
from harness.commands.external import run
from harness.protocols import raw_http
from harness.servers.millrace_process import ROOT, wait_until
from harness.services.certificate_authority import Authority
from kubernetes_model import CHART, Release, render
from sandbox import Sandbox

pytestmark = [pytest.mark.full, pytest.mark.xdist_group("packages")]

SMALL = {
    "persistence": {"size": "1Gi"},
    "resources": {"requests": {"cpu": 1}},
    "settings": {"segment-bytes": "16MiB", "streams-max": 2_000_000, "raft-groups": 12},
}
STREAMS = {f"stream-{number}": {} for number in range(6)}


@pytest.fixture
def install(network, prefix, monkeypatch):
    def install(**values):
        release = Release(network, prefix, **(SMALL | values))
        monkeypatch.setattr(raw_http.Account, "token", release.token)
        return release

    return install


def status(pod):
    return json.loads(pod.execute("sh", "-c", documented_command("millrace cluster status") + " --json || true"))


def wait_until_healthy(pod, nodes_count):
    """Waits until the cluster has that many nodes, each with replicas, and no replica is moving."""

    def is_healthy():
        report = status(pod)
        is_spread = all(any(node["replicas"]) for node in report["nodes"])
        return is_spread and report["summary"] == f"HEALTHY: all {nodes_count} nodes are up and in sync"

    wait_until(is_healthy, f"{nodes_count} healthy nodes", 180, 0.5)


def documented_command(pattern):
    """Returns the arguments of the `kubectl exec` command in the guide that starts with `pattern`."""
    guide = (ROOT / "docs/guides/kubernetes.md").read_text().replace("\\\n", "")
    return re.search(rf"kubectl exec \S+ -- ({pattern}.*)", guide)[1]


@pytest.mark.parametrize("replicas", [1, 3, 9])
def test_chart_passes_the_linter(replicas):
    run("helm", "lint", "--strict", CHART, f"--set=replicas={replicas},tlsSecret=certificate")


def test_cluster_can_form_and_tolerates_one_disruption():
    objects = render()
    stateful_set = objects["StatefulSet", "millrace"]["spec"]
    headless = objects["Service", stateful_set["serviceName"]]["spec"]
    assert stateful_set["podManagementPolicy"] == "Parallel"
    assert (headless["clusterIP"], headless["publishNotReadyAddresses"]) == ("None", True)
    labels, budget = stateful_set["template"]["metadata"]["labels"], objects["PodDisruptionBudget", "millrace"]["spec"]
    (spread,) = stateful_set["template"]["spec"]["topologySpreadConstraints"]
    assert headless["selector"] == budget["selector"]["matchLabels"] == spread["labelSelector"]["matchLabels"] == labels
    assert budget["maxUnavailable"] == 1
    for job in (job for (kind, _), job in objects.items() if kind == "Job"):
        assert "metadata" not in job["spec"]["template"], "no selector may match it"
        assert job["metadata"]["annotations"]["helm.sh/hook"] == "pre-upgrade", "nothing may block a rollback"
    assert ("PodDisruptionBudget", "millrace") not in render(replicas=1)


def test_scaling_changes_no_pod_and_the_pods_may_read_only_their_scale():
    three, nine = render(), render(replicas=9)
    stateful_set = nine["StatefulSet", "millrace"]["spec"]
    assert stateful_set["replicas"] == 9
    assert stateful_set["template"] == three["StatefulSet", "millrace"]["spec"]["template"]
    assert set(stateful_set["persistentVolumeClaimRetentionPolicy"].values()) == {"Retain"}
    pod = stateful_set["template"]["spec"]
    assert (
        pod["terminationGracePeriodSeconds"]
        >= 3600
        > pod["containers"][0]["livenessProbe"]["terminationGracePeriodSeconds"]
    )
    rule = {"apiGroups": ["apps"], "resources": ["statefulsets/scale"], "resourceNames": ["millrace"], "verbs": ["get"]}
    assert nine["Role", "millrace"]["rules"] == [rule]
    assert [subject["name"] for subject in nine["RoleBinding", "millrace"]["subjects"]] == [pod["serviceAccountName"]]


def test_a_single_server_has_no_permissions_and_its_service_ignores_further_pods():
    objects = render(replicas=1)
    assert ("Role", "millrace") not in objects
    assert not objects["StatefulSet", "millrace"]["spec"]["template"]["spec"]["automountServiceAccountToken"]
    assert objects["Service", "millrace"]["spec"]["selector"]["statefulset.kubernetes.io/pod-name"] == "millrace-0"


@pytest.mark.parametrize(
    ("resources", "sets_workers"),
    [({}, True), ({"requests": {"cpu": None}}, False), ({"requests": {"cpu": None}, "limits": {"cpu": 4}}, True)],
)
def test_the_workers_follow_the_cpu_request_only_if_there_is_one(resources, sets_workers):
    (server,) = render(resources=resources)["StatefulSet", "millrace"]["spec"]["template"]["spec"]["containers"]
    assert any(variable["name"] == "MILLRACE_WORKERS" for variable in server["env"]) == sets_workers


def test_each_drive_has_a_claim_and_is_labelled_with_the_settings_of_the_server():
    drives = {"count": 2, "size": "2Ti", "storageClass": "nvme"}
    stateful_set = render(persistence={"size": "5Gi", "drives": drives})["StatefulSet", "millrace"]["spec"]
    claims = {
        claim["metadata"]["name"]: (claim["spec"].get("storageClassName"), claim["spec"]["resources"]["requests"])
        for claim in stateful_set["volumeClaimTemplates"]
    }
    large = ("nvme", {"storage": "2Ti"})
    assert claims == {"data": (None, {"storage": "5Gi"}), "drive-0": large, "drive-1": large}
    (labeller,), (server,) = (stateful_set["template"]["spec"][kind] for kind in ("initContainers", "containers"))
    assert labeller["args"] == ["drive", "add", "--if-new", *server["args"][1:]]
    assert all(labeller[key] == server[key] for key in ("env", "resources", "volumeMounts"))
    paths = [mount["mountPath"] for mount in server["volumeMounts"] if mount["name"].startswith("drive-")]
    assert {"name": "MILLRACE_DRIVES", "value": ",".join(paths)} in server["env"]
    assert "--replace-blank-drives=true" in server["args"] and "log-bytes-max" not in " ".join(server["args"])
    assert "initContainers" not in render()["StatefulSet", "millrace"]["spec"]["template"]["spec"]


def test_optional_objects_refer_to_the_pods():
    services = {"enabled": True, "annotations": {"dns": "$(POD_NAME).example.org"}}
    monitor = {"enabled": True, "tokenSecret": "scraper"}
    objects = render(kafka={"podServices": services}, serviceMonitor=monitor, tlsSecret="tls", existingSecret="mine")
    assert objects["Service", "millrace-2"]["metadata"]["annotations"] == {"dns": "millrace-2.example.org"}
    monitor, headless = objects["ServiceMonitor", "millrace"]["spec"], objects["Service", "millrace-headless"]
    assert monitor["selector"]["matchLabels"].items() <= headless["metadata"]["labels"].items()
    assert headless["metadata"]["labels"][monitor["jobLabel"]] == "millrace"
    scraped = next(port for port in headless["spec"]["ports"] if port["name"] == monitor["endpoints"][0]["port"])
    assert scraped["targetPort"] == "monitoring"
    assert ("Secret", "millrace") not in objects


def test_only_the_external_listener_is_exposed_and_every_service_port_is_reachable():
    objects = render(
        kafka={"external": {"advertise": "$(POD_NAME).example.org:9094"}, "podServices": {"enabled": True}}
    )
    (container,) = objects["StatefulSet", "millrace"]["spec"]["template"]["spec"]["containers"]
    numbers = {port["name"]: port["containerPort"] for port in container["ports"]}
    allowed = {
        port["port"] for rule in objects["NetworkPolicy", "millrace"]["spec"]["ingress"] for port in rule["ports"]
    }
    services = {name: each["spec"] for (kind, name), each in objects.items() if kind == "Service"}
    targets = {name: {numbers[port["targetPort"]] for port in spec["ports"]} for name, spec in services.items()}
    exposed = {name: targets[name] for name, spec in services.items() if spec.get("type") == "LoadBalancer"}
    assert exposed == {f"millrace-{suffix}": {9094} for suffix in (0, 1, 2, "external")}
    assert set().union(*targets.values()) == allowed


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("plaintext=false", "set tlsSecret, or plaintext=true"),
        # The values that an upgrade reuses from an older chart lack this one.
        ("plaintext=null", "set tlsSecret, or plaintext=true"),
        ("replicas=2", "replicas"),
        ("persistence.size=100G", "size"),
        ("replicaCount=3", "replicaCount"),
        ("settings.data=/tmp", "managed by the chart"),
        ("settings.drives=/tmp", "managed by the chart"),
        ("settings.replication-factor=5", "cluster set replication-factor"),
        ("settings.advertise=millrace.example.org:443", "must contain $(POD_NAME)"),
        ("kafka.advertise=kafka.example.org:9092", "must contain $(POD_NAME)"),
        ("kafka.external.advertise=kafka.example.org:9094", "must contain $(POD_NAME)"),
        ("kafka.external.tlsSecret=public", "no effect without kafka.external.advertise"),
        ("clientCASecret=authority", "requires tlsSecret"),
        ("serviceMonitor.enabled=true", "needs a token"),
    ],
)
def test_invalid_value_is_rejected(value, message):
    command = ["helm", "template", ROOT / CHART, "--set", "plaintext=true", "--set", value]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode != 0 and message in result.stderr


def test_plaintext_is_never_the_default_and_a_certificate_overrides_it():
    result = subprocess.run(["helm", "template", ROOT / CHART], capture_output=True, text=True)
    assert result.returncode != 0 and "set tlsSecret, or plaintext=true" in result.stderr
    for values, is_plaintext in [({}, True), ({"tlsSecret": "certificate"}, False)]:
        (server,) = render(plaintext=True, **values)["StatefulSet", "millrace"]["spec"]["template"]["spec"][
            "containers"
        ]
        assert ("--insecure=true" in server["args"]) == is_plaintext and "--auth=required" in server["args"]


def test_no_process_has_a_password_in_its_arguments():
    # Kubernetes would expand the reference to a variable of environmentSecret in an argument too.
    settings = {"schema-registry-url": "$(REGISTRY)", "tier": "s3://b?k=hunter2", "oidc-issuer": "https://a:hunter2@b"}
    objects = render(settings=settings, persistence={"drives": {"count": 1}})
    pods = [each["spec"]["template"]["spec"] for (kind, _), each in objects.items() if kind in ("StatefulSet", "Job")]
    containers = [container for pod in pods for container in pod["containers"] + pod.get("initContainers", [])]
    assert len(containers) == 5
    for container in containers:
        assert not re.search("hunter2|REGISTRY", " ".join(container["args"]))
        variables = {each["name"]: each.get("value") for each in container["env"]}
        assert {name: variables[f"MILLRACE_{name.upper().replace('-', '_')}"] for name in settings} == settings


def test_pods_form_a_cluster_and_a_rolling_update_loses_nothing(install):
    release = install()
    for ordinal in range(3):
        release.create(ordinal)
    wait_until(lambda: "cluster not formed yet" in release.pods[0].log(), "the first pod waits for DNS", 60)
    assert release.passes(0, "liveness") and not release.passes(0, "startup") and not release.passes(0, "readiness")
    release.publish(0, 1, 2)
    release.wait_until_ready(0, 1, 2)
    first = release.pods[0]
    assert [node["zone"] for node in status(first)["nodes"]] == ["zone-0", "zone-1", "zone-2"]
    assert "holds a secret" not in first.log() and "unknown environment variable" not in first.log()

    login = "-X security.protocol=SASL_PLAINTEXT -X sasl.mechanism=PLAIN -X sasl.username=root"
    kcat = f"kcat -b millrace:9092 {login} -X sasl.password={release.token}"
    advertised = {f"{release.pods[ordinal].host}:9092" for ordinal in range(3)}
    wait_until(lambda: set(re.findall(r" at (\S+)", first.sandbox.shell(f"{kcat} -L"))) == advertised, "three brokers")
    first.sandbox.shell(f"echo before | {kcat} -P -t events")

    acknowledged = Acknowledged(first, STREAMS)
    release.upgrade(settings=SMALL["settings"] | {"log-format": "json"})
    assert not release.failed_upgrade_check("60s")
    for ordinal in (2, 1, 0):
        with acknowledged.appending(list(release.pods.values())):
            release.delete(ordinal)
            acknowledged.append_to_all(next(iter(release.pods.values())))
            release.create(ordinal)
            # The name still resolves to the old address, so the peers must use the one from which the node connects.
            release.wait_until_ready(ordinal)
            wait_until_healthy(release.pods[(ordinal + 1) % 3], 3)
            release.publish(ordinal)
    acknowledged.check(release.pods[0])
    assert release.pods[0].sandbox.shell(f"{kcat} -C -t events -e -q") == "before\n"


@pytest.mark.parametrize("replicas", [1, 3])
def test_pods_with_drives_start_unattended_and_keep_their_records(install, replicas):
    settings = SMALL["settings"] | {"log-bytes-max": "512MiB"}
    release = install(replicas=replicas, persistence={"size": "1Gi", "drives": {"count": 2}}, settings=settings)
    release.scale(replicas)
    acknowledged = Acknowledged(release.pods[0], STREAMS)
    acknowledged.append_to_all(release.pods[0])
    assert all(any(release.volume(0, f"drive-{number}").glob("log/*/*")) for number in range(2))
    assert not release.failed_upgrade_check("60s")
    release.delete(0)
    release.scale(replicas)
    acknowledged.check(release.pods[0])


def test_pod_that_lost_its_volume_rejoins_by_itself(install):
    release = install()
    release.scale(3)
    second = release.pods[1]
    acknowledged = Acknowledged(second, STREAMS)
    with acknowledged.appending([second]):
        # The first pod is the one that creates a cluster.
        release.pods.pop(0).kill()
        shutil.rmtree(release.volume(0))
        release.publish(1)
        assert release.failed_upgrade_check("0s").startswith("millrace-nodes-in-sync")

        # With one node lost, another can still restart and become ready.
        release.delete(2)
        release.create(2)
        release.publish(1, 2)
        release.wait_until_ready(2)

        # Its name still resolves to the address of the lost pod.
        new = release.create(0)
        wait_until(lambda: re.search("(cannot join|joined) the cluster", new.log()), "the node finds its cluster", 60)
        release.publish(1, 0)
        wait_until_healthy(second, 3)
    release.pods.pop(1).kill()
    acknowledged.append_to_all(new)
    acknowledged.check(new)


def test_scaling_adds_and_removes_nodes_and_scaling_to_zero_only_stops_them(install):
    release = install()
    release.scale(3)
    first = release.pods[0]
    acknowledged = Acknowledged(first, STREAMS)
    with acknowledged.appending([first]):
        release.scale(6)
        wait_until_healthy(first, 6)
        ids = {node["id"] for node in status(first)["nodes"]}
        release.scale(3)
        wait_until_healthy(first, 3)
        # This pod gets the retained volume of a removed node.
        release.scale(4)
        wait_until_healthy(first, 4)
    members = {node["id"] for node in status(first)["nodes"]}
    assert len(members - ids) == 1

    release.scale(0)
    release.scale(4)
    wait_until_healthy(release.pods[0], 4)
    assert {node["id"] for node in status(release.pods[0])["nodes"]} == members
    acknowledged.check(release.pods[3])


def test_misspelt_setting_fails_the_upgrade_check(install):
    release = install(replicas=1)
    assert not release.failed_upgrade_check("0s")
    release.upgrade(settings={"log-formats": "json"})
    failure = release.failed_upgrade_check("0s")
    assert failure.startswith("millrace-settings-ok") and "log-formats" in failure


def test_doctor_and_debug_bundle_work_in_a_pod(install):
    registry = {"schema-registry-url": "http://user:hunter2@127.0.0.1:8081"}
    release = install(replicas=1, settings=SMALL["settings"] | registry)
    pod = release.create(0)
    release.wait_until_ready(0)
    assert "http://***@127.0.0.1:8081" in pod.execute("millrace", "serve", "--print-config")
    assert "with the flags of the running server" in pod.execute("millrace", "doctor")
    pod.execute("millrace", "debug", "bundle")
    assert list(release.volume(0).glob("millrace-debug-*.tar.gz"))


def test_single_node_grows_to_three(install):
    release = install(replicas=1)
    release.create(0)
    release.wait_until_ready(0)
    acknowledged = Acknowledged(release.pods[0], STREAMS)
    acknowledged.append_to_all(release.pods[0])
    release.upgrade(replicas=3)
    release.delete(0)
    release.scale(3)
    wait_until_healthy(release.pods[0], 3)
    release.pods.pop(0).kill()
    acknowledged.check(release.pods[2])


def test_probes_and_upgrade_check_work_with_tls(install, certificate):
    files = {f"tls.{suffix}": (certificate / f"server.{suffix}").read_bytes() for suffix in ("crt", "key")}
    release = install(tlsSecret="certificate", secrets={"certificate": files})
    release.scale(3)
    assert "listening on https://" in release.pods[0].log() and "holds a secret" not in release.pods[0].log()
    assert not release.failed_upgrade_check("60s")


def test_clients_inside_and_outside_use_their_own_listeners_and_authorities(install, network, tmp_path):
    authorities = {side: Authority(tmp_path, side) for side in ("inside", "outside")}
    domains, secrets = {"inside": "millrace-headless.streams.svc.cluster.local", "outside": "kafka.example.org"}, {}
    for side, authority in authorities.items():
        cert, key = authority.issue("server", [f"DNS:*.{domains[side]}"])
        secrets[f"{side}-tls"] = {"tls.crt": cert.read_bytes(), "tls.key": key.read_bytes()}
        secrets[f"{side}-ca"] = {"ca.crt": authority.cert.read_bytes()}
    external = {"tlsSecret": "outside-tls", "clientCASecret": "outside-ca", "auth": ["scram-sha-512"]}
    external["advertise"] = "$(POD_NAME).kafka.example.org:9094"
    release = install(tlsSecret="inside-tls", clientCASecret="inside-ca", kafka={"external": external}, secrets=secrets)
    release.scale(3)
    network.publish({f"millrace-{ordinal}.kafka.example.org": pod.host for ordinal, pod in release.pods.items()})
    assert release.pods[0].is_healthy() and not release.failed_upgrade_check("60s")

    machine = Sandbox(network, {"/certificates": tmp_path})
    ports = {"inside": 9092, "outside": 9094}

    def kcat(side, issuer=None, mechanism="SCRAM-SHA-512"):
        cert, key = authorities[issuer or side].issue("client")
        files = {"ca": authorities[side].cert, "certificate": cert, "key": key}
        options = [f"ssl.{kind}.location=/certificates/{path.name}" for kind, path in files.items()]
        options += ["security.protocol=SASL_SSL", f"sasl.mechanism={mechanism}", "sasl.username=root"]
        options.append(f"sasl.password={release.token}")
        return f"kcat -b millrace-0.{domains[side]}:{ports[side]} -X {' -X '.join(options)}"

    for side, port in ports.items():
        expected = {f"millrace-{ordinal}.{domains[side]}:{port}" for ordinal in range(3)}
        wait_until(
            lambda: set(re.findall(r" at (\S+)", machine.shell(f"{kcat(side)} -L"))) == expected, "three brokers"
        )
        machine.shell(f"echo {side} | {kcat(side)} -P -t events")
    assert {machine.shell(f"{kcat(side)} -C -t events -e -q") for side in ports} == {"inside\noutside\n"}
    machine.shell(f"{kcat('inside', mechanism='PLAIN')} -L")
    for refused in (kcat("outside", mechanism="PLAIN"), kcat("outside", "inside"), kcat("inside", "outside")):
        machine.shell(f"! {refused} -L -m 2")
