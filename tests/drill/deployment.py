"""Three nodes with a tier and Express buckets, which can be saved and reset, under a supervisor like systemd."""

import functools
import http.client
import json
import pathlib
import re
import shutil
import subprocess
import time
from collections.abc import Callable

import stored
from harness.commands import backups
from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import Millrace

BASIN = "drill-basin"
DATA_GROUPS = [1, 2]
# The log keeps about three closed segments. A smaller one verifies and evicts each segment as soon as it is uploaded,
# so the files with the drill's records would be free space.
SETTINGS = {
    "workers": 1,
    "shards": 1,
    "busy-poll": "off",
    "raft-groups": len(DATA_GROUPS),
    "segment-bytes": stored.SEGMENT_BYTES,
    "log-bytes-max": 12 * stored.SEGMENT_BYTES,
    "memory-bytes-max": "2GiB",
}
# `RestartPreventExitStatus` in deploy/millrace.service.
FINAL_EXIT_STATUSES = {2, 65, 69, 70, 73, 75}
RESTARTS_MAX = 3
PAUSE_SECONDS_MIN = 0.1
PAUSE_SECONDS_MAX = 2
# A node reports this for a minute after a failed read, even if nothing is left to repair.
EXPIRING_CONDITION = "tier reads are failing"
NETWORK_ERRORS = (OSError, http.client.HTTPException)


class Stalled(Exception):
    """The deployment does not get further by itself."""


class Deployment:
    def __init__(self, folder: pathlib.Path, patience_seconds: float) -> None:
        self.folder, self.saved = folder / "live", folder / "saved"
        self.patience_seconds = patience_seconds
        self.tier = self.folder / "buckets/tier"
        self.zones = [self.folder / f"buckets/zone-{number}" for number in (1, 2, 3)]
        self.tier_url = f"file:{self.tier}"
        self.express_urls = ",".join(f"file:{zone}" for zone in self.zones)
        self.tier.parent.mkdir(parents=True)
        settings = SETTINGS | {"tier": self.tier_url, "tier-express": self.express_urls}
        self.cluster = Cluster(self.folder, arguments=[f"--{name}={value}" for name, value in settings.items()])
        self.nodes = self.cluster.nodes
        for node in self.nodes:
            node.arguments += ["--join", ",".join(each.peer for each in self.nodes)]
            node.environment["XDG_STATE_HOME"] = str(folder)
        # The node that receives the requests.
        self.entrance = self.nodes[0]
        self.restarts_count = 0

    def save(self) -> None:
        """Kills the nodes, and keeps their files and objects for `reset`. A start would delete the omitted caches."""
        self.kill()
        shutil.copytree(self.folder, self.saved, ignore=shutil.ignore_patterns("*.log", "*.tmp"))

    def reset(self) -> None:
        self.kill()
        shutil.rmtree(self.folder)
        shutil.copytree(self.saved, self.folder)
        self.restarts_count = 0

    def set_flush(self, interval: str) -> None:
        """Sets `tier-flush` for the next starts."""
        for node in self.nodes:
            node.environment["MILLRACE_TIER_FLUSH"] = interval

    def kill(self, *nodes: Millrace) -> None:
        """Kills these nodes, or all. The supervisor leaves them stopped."""
        for node in nodes or self.nodes:
            if node.process is not None:
                node.kill()
                node.process = None

    def start(self) -> None:
        """Starts the nodes that are stopped, and waits until all have caught up."""
        for node in reversed(self.nodes):
            if node.process is None:
                node.spawn()
        for node in self.nodes:
            for check in ("/readyz", "/caughtupz?scope=node"):
                self.wait(functools.partial(self.cluster.passes, node, check), f"{node.data.name} passes {check}")

    def wait[T](self, condition: Callable[[], T], what: str) -> T:
        """Polls `condition` until it returns a true value. Meanwhile, it restarts the nodes that have crashed."""
        deadline, pause_seconds = time.monotonic() + self.patience_seconds, PAUSE_SECONDS_MIN
        while True:
            self._supervise()
            try:
                if value := condition():
                    return value
            except NETWORK_ERRORS:
                pass
            if time.monotonic() > deadline:
                raise Stalled(f"not within {self.patience_seconds:.0f} s: {what}. {self._describe()}")
            time.sleep(pause_seconds)
            pause_seconds = min(1.3 * pause_seconds, PAUSE_SECONDS_MAX)

    def basin(self) -> raw_http.Basin:
        return raw_http.Basin(self.entrance.target, BASIN)

    def status(self) -> dict:
        response = raw_http.request(self.entrance.target, "GET", "/v1/admin/cluster")
        if response.status != 200:
            raise http.client.HTTPException(response)
        return response.json()

    def conditions(self) -> list[str]:
        return [each["message"] for each in self.status()["conditions"]]

    def is_healthy(self) -> bool:
        status = self.status()
        if status["conditions"]:
            has_no_other_reason = status["summary"] == "DEGRADED: serving; see the conditions below"
            return has_no_other_reason and all(EXPIRING_CONDITION in each["message"] for each in status["conditions"])
        return status["summary"] == "HEALTHY: all 3 nodes are up and in sync"

    def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        return backups.finish(backups.spawn(*arguments, stdin=subprocess.DEVNULL))

    def manage(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        return self.run("cluster", *arguments, "--json", "--endpoint", self.entrance.target)

    def lead(self, node: Millrace, groups: list[int]) -> None:
        """Makes `node` the leader of these groups. Group 0 takes the storage classes with it."""
        self.entrance = node

        def move() -> bool:
            return all(self.manage("move-leader", group, node.peer).returncode == 0 for group in groups)

        self.wait(move, f"{node.data.name} leads")

    def rehearse_restore(self) -> tuple[bool, dict]:
        """Returns whether `restore --dry-run` has succeeded, and its report."""
        result = self.run(
            "restore", "--dry-run", "--json", "--from", self.tier_url, "--from-express", self.express_urls
        )
        report = json.loads(result.stdout) if result.stdout else {"error": result.stderr}
        return result.returncode == 0, report

    def objects(self) -> list[pathlib.Path]:
        return files_in(self.tier.parent)

    def segments(self) -> list[pathlib.Path]:
        return [path for node in self.nodes for path in stored.written_segments(node.data)]

    def _supervise(self) -> None:
        for node in self.nodes:
            if node.process is None or node.alive():
                continue
            status = node.process.returncode
            if status in FINAL_EXIT_STATUSES or self.restarts_count == RESTARTS_MAX:
                last_words = re.split(r"^\d{4}-.*\n", node.log_end(), flags=re.M)[-1] or node.log_end(500)
                raise Stalled(f"{node.data.name} exits with status {status}: {last_words}")
            self.restarts_count += 1
            node.spawn()

    def _describe(self) -> str:
        try:
            return " ".join([self.status()["summary"], *self.conditions()[:2]])
        except NETWORK_ERRORS:
            return "There is no status."


def files_in(folder: pathlib.Path) -> list[pathlib.Path]:
    """Lists the files below `folder`, except for the unfinished objects of a bucket."""
    return sorted(parent / name for parent, _, names in folder.walk() for name in names if "#" not in name)
