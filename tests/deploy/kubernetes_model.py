"""Runs the pods of a rendered chart as real processes, as the kubelet and the StatefulSet controller would.

Every new pod has a new IP address. The API server knows only the scale of the StatefulSet. Scheduling, Services and
network policies are not modelled.
"""

import base64
import contextlib
import http.client
import http.server
import json
import os
import re
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor

import yaml

from container import Container
from harness.commands.external import run
from harness.protocols import raw_http
from harness.servers.millrace_process import wait_until

CHART = "deploy/helm/millrace"
NAMESPACE = "streams"
API_HOST, ACCOUNT_TOKEN = "10.0.0.1", "the-token-of-the-service-account"
VARIABLE = re.compile(r"\$\((\w+)\)")


def render(**values):
    """Returns the objects of the release `millrace`, by kind and name. Without `tlsSecret`, it uses plaintext."""
    values = {"plaintext": "tlsSecret" not in values} | values
    flags = [f"--set-json={name}={json.dumps(value)}" for name, value in values.items()]
    objects = yaml.safe_load_all(run("helm", "template", "millrace", CHART, "--namespace", NAMESPACE, *flags))
    return {(each["kind"], each["metadata"]["name"]): each for each in objects if each}


class ApiServer(http.server.ThreadingHTTPServer):
    """Serves the scale of a release's StatefulSet, if its Role allows that."""

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self):
            release = self.server.release
            (rule,) = release.objects["Role", "millrace"]["rules"]
            (group,), (resource,), (name,) = rule["apiGroups"], rule["resources"], rule["resourceNames"]
            allowed = f"/apis/{group}/v1/namespaces/{NAMESPACE}/{resource.replace('/', f'/{name}/')}"
            is_allowed = (self.path, self.headers["authorization"]) == (allowed, f"Bearer {ACCOUNT_TOKEN}")
            # Kubernetes omits the field if it is 0.
            body = json.dumps({"spec": {"replicas": release.replicas} if release.replicas else {}}).encode()
            self.send_response(200 if is_allowed and "get" in rule["verbs"] else 403)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    def __init__(self, release):
        super().__init__((API_HOST, 0), self.Handler)
        self.release, folder = release, release.network.folder
        self.certificate = folder / "api.crt"
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", folder / "api.key"]
        extensions = ["-addext", f"subjectAltName=IP:{API_HOST}", "-addext", "basicConstraints=CA:FALSE"]
        run("openssl", "req", "-x509", *key, *extensions, "-subj", "/CN=kubernetes", "-out", self.certificate)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.certificate, folder / "api.key")
        self.socket = context.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever, daemon=True).start()
        release.network.cleanup.callback(lambda: (self.shutdown(), self.server_close()))

    def give_access(self, pod):
        folder = pod.sandbox.path("/run/secrets/kubernetes.io/serviceaccount")
        folder.mkdir(parents=True)
        for name, text in {
            "token": ACCOUNT_TOKEN,
            "namespace": NAMESPACE,
            "ca.crt": self.certificate.read_text(),
        }.items():
            (folder / name).write_text(text)
        pod.environment |= {"KUBERNETES_SERVICE_HOST": API_HOST, "KUBERNETES_SERVICE_PORT": str(self.server_port)}


class Release:
    """`secrets` has the files of each secret that the chart does not generate."""

    def __init__(self, network, prefix, secrets=None, **values):
        self.network, self.prefix, self.values, self.pods = network, prefix, {}, {}
        self.api_server = ApiServer(self)
        self.upgrade(**values)
        generated = self.objects["Secret", "millrace"]["data"]
        self.secrets = {"millrace": {key: base64.b64decode(value) for key, value in generated.items()}}
        self.secrets |= secrets or {}
        self.token = self.secrets["millrace"]["root-token"].decode()

    def upgrade(self, **values):
        """Changes the template for new pods."""
        self.values |= values
        self.objects = render(**self.values)
        self.stateful_set = self.objects["StatefulSet", "millrace"]["spec"]
        self.replicas, self.spec = self.stateful_set["replicas"], self.stateful_set["template"]["spec"]
        (self.container,) = self.spec["containers"]

    def dns_name(self, ordinal):
        return f"millrace-{ordinal}.{self.stateful_set['serviceName']}.{NAMESPACE}.svc.cluster.local"

    def volume(self, ordinal, name="data"):
        return self.network.folder / f"{name}-millrace-{ordinal}"

    def create(self, ordinal):
        """Starts a pod. Its DNS record is not updated until `publish` is called."""
        for container in self.spec.get("initContainers", []):
            initializer = self.start(f"millrace-{ordinal}", ordinal, container)
            assert initializer.process.wait() == 0, initializer.log()
        self.pods[ordinal] = self.start(f"millrace-{ordinal}", ordinal, self.container)
        # A pod keeps the hook of the template from which it was created.
        self.pods[ordinal].pre_stop = self.container["lifecycle"]["preStop"]["exec"]["command"]
        return self.pods[ordinal]

    def start(self, name, ordinal, container):
        security = self.spec["securityContext"]
        fields = {"metadata.name": name, "metadata.labels['topology.kubernetes.io/zone']": f"zone-{ordinal % 3}"}
        fields["requests.cpu"] = str(self.container["resources"]["requests"]["cpu"])
        mounts = {each["mountPath"]: self.mount(each["name"], ordinal) for each in container["volumeMounts"]}
        # The image has this directory, which a pod without a data volume still needs.
        (empty := self.network.folder / "empty").mkdir(exist_ok=True)
        mounts.setdefault("/var/lib/millrace", empty)
        pod = Container(self.network, self.prefix, name, mounts, {}).build(keeps_volume_owner=True)
        pod.sandbox.shell(f"hostname {name}")
        if self.spec["automountServiceAccountToken"]:
            self.api_server.give_access(pod)
        fields["status.podIP"] = pod.host
        pod.environment |= {each["name"]: variable_value(each, fields) for each in container["env"]}
        pod.user = f"{security['runAsUser']}:{security['runAsGroup']}"
        return pod.start([VARIABLE.sub(lambda found: pod.environment[found[1]], each) for each in container["args"]])

    def mount(self, name, ordinal):
        """Returns the directory of a volume. As with `fsGroup`, root owns it and the pod's group may use it."""
        secret = next((volume["secret"] for volume in self.spec["volumes"] if volume["name"] == name), None)
        folder = self.network.folder / f"secret-{name}" if secret else self.volume(ordinal, name)
        if not folder.exists():
            folder.mkdir()
            os.chown(folder, 0, self.spec["securityContext"]["fsGroup"])
            folder.chmod(0o2770)
            (folder / "lost+found").mkdir(0o700)
            for key, value in (self.secrets[secret["secretName"]] if secret else {}).items():
                (folder / key).write_bytes(value)
                (folder / key).chmod(secret["defaultMode"])
        return folder

    def publish(self, *ordinals):
        self.network.publish({self.dns_name(ordinal): self.pods[ordinal].host for ordinal in ordinals})
        self.network.publish(dict.fromkeys(["millrace", "millrace-headless"], self.pods[ordinals[0]].host))

    def passes(self, ordinal, kind):
        pod, probe = self.pods[ordinal], self.container[f"{kind}Probe"]
        assert pod.process.poll() is None, pod.log()
        request, options = probe["httpGet"], {"timeout": probe["timeoutSeconds"]}
        port = next(each["containerPort"] for each in self.container["ports"] if each["name"] == request["port"])
        if request["scheme"] == "HTTPS":
            connection = http.client.HTTPSConnection(
                pod.host, port, context=ssl._create_unverified_context(), **options
            )
        else:
            connection = http.client.HTTPConnection(pod.host, port, **options)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            return raw_http.request_on(connection, "GET", request["path"]).status == 200
        return False

    def wait_until_ready(self, *ordinals):
        for ordinal in ordinals:
            for kind in ("startup", "readiness"):
                wait_until(lambda: self.passes(ordinal, kind), f"the {kind} probe of pod {ordinal} passes", 120, 0.2)

    def delete(self, ordinal):
        pod = self.pods.pop(ordinal)
        pod.execute(*pod.pre_stop)
        pod.stop(self.spec["terminationGracePeriodSeconds"])

    def scale(self, replicas):
        """Like `kubectl scale`. Returns when the new pods are ready, or the surplus pods are gone."""
        self.replicas = replicas
        new = [ordinal for ordinal in range(replicas) if ordinal not in self.pods]
        for ordinal in new:
            self.create(ordinal)
        if new:
            self.publish(*self.pods)
            self.wait_until_ready(*new)
        with ThreadPoolExecutor() as threads:
            list(threads.map(self.delete, [ordinal for ordinal in self.pods if ordinal >= replicas]))

    def failed_upgrade_check(self, wait):
        """Runs the hooks in order. Returns the name and the output of the first one that fails, or None."""
        jobs = [job for (kind, _), job in self.objects.items() if kind == "Job"]
        for job in sorted(jobs, key=lambda job: int(job["metadata"]["annotations"]["helm.sh/hook-weight"])):
            name, (container,) = job["metadata"]["name"], job["spec"]["template"]["spec"]["containers"]
            arguments = [f"--wait={wait}" if each.startswith("--wait=") else each for each in container["args"]]
            pod = self.start(name, 0, container | {"args": arguments})
            if pod.process.wait() != 0:
                return f"{name}: {pod.log()}"
        return None


def variable_value(variable, fields):
    if "value" in variable:
        return variable["value"]
    (reference,) = variable["valueFrom"].values()
    return fields[reference.get("fieldPath") or reference["resource"]]
