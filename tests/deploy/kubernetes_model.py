"""Runs the pods of a rendered chart as real processes, as the kubelet and the StatefulSet controller would.

Every new pod has a new IP address. Scheduling, Services and network policies are not modelled.
"""

import base64
import contextlib
import http.client
import json
import os
import re
import ssl

import yaml

import raw_http
from command import run
from container import Container
from millrace_process import wait_until

CHART = "deploy/helm/millrace"
NAMESPACE = "streams"
VARIABLE = re.compile(r"\$\((\w+)\)")


def render(**values):
    """Returns the objects of the release `millrace`, by kind and name."""
    flags = [f"--set-json={name}={json.dumps(value)}" for name, value in values.items()]
    objects = yaml.safe_load_all(run("helm", "template", "millrace", CHART, "--namespace", NAMESPACE, *flags))
    return {(each["kind"], each["metadata"]["name"]): each for each in objects if each}


class Release:
    """`secrets` has the files of each secret that the chart does not generate."""

    def __init__(self, network, prefix, secrets=None, **values):
        self.network, self.prefix, self.values, self.pods = network, prefix, {}, {}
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
        self.spec = self.stateful_set["template"]["spec"]
        (self.container,) = self.spec["containers"]

    def dns_name(self, ordinal):
        return f"millrace-{ordinal}.{self.stateful_set['serviceName']}.{NAMESPACE}.svc.cluster.local"

    def volume(self, ordinal):
        return self.network.folder / f"data-millrace-{ordinal}"

    def create(self, ordinal):
        """Starts a pod. Its DNS record is not updated until `publish` is called."""
        self.pods[ordinal] = self.start(f"millrace-{ordinal}", ordinal, self.container)
        return self.pods[ordinal]

    def start(self, name, ordinal, container):
        security = self.spec["securityContext"]
        fields = {"metadata.name": name, "metadata.labels['topology.kubernetes.io/zone']": f"zone-{ordinal}"}
        fields["requests.cpu"] = str(self.container["resources"]["requests"]["cpu"])
        mounts = {each["mountPath"]: self.mount(each["name"], ordinal) for each in container["volumeMounts"]}
        # The image has this directory, which a pod without a data volume still needs.
        (empty := self.network.folder / "empty").mkdir(exist_ok=True)
        mounts.setdefault("/var/lib/millrace", empty)
        pod = Container(self.network, self.prefix, name, mounts, {}).build(keeps_volume_owner=True)
        fields["status.podIP"] = pod.host
        pod.environment |= {each["name"]: variable_value(each, fields) for each in container["env"]}
        pod.user = f"{security['runAsUser']}:{security['runAsGroup']}"
        return pod.start([VARIABLE.sub(lambda found: pod.environment[found[1]], each) for each in container["args"]])

    def mount(self, name, ordinal):
        """Returns the directory of a volume. As with `fsGroup`, root owns it and the pod's group may use it."""
        secret = next((volume["secret"] for volume in self.spec["volumes"] if volume["name"] == name), None)
        folder = self.network.folder / f"secret-{name}" if secret else self.volume(ordinal)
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
        self.network.publish({"millrace": self.pods[ordinals[0]].host})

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
        pod.execute(*self.container["lifecycle"]["preStop"]["exec"]["command"])
        pod.stop(self.spec["terminationGracePeriodSeconds"])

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
