"""Servers and clusters with `--drives`. The drives are plain directories, unless a test mounts something there."""

import collections
import contextlib
import hashlib
import http.client
import json
import pathlib
import re
import shlex

from harness.checks.acknowledged_records import Acknowledged
from harness.commands.backups import finish, spawn
from harness.protocols import raw_http
from harness.servers.millrace_cluster import MOVE_SECONDS_MAX, Cluster
from harness.servers.millrace_process import ROOT, Millrace, faults_binary, wait_until

# One shard for each drive. One worker runs them all, so a drive that blocked it would stop the others.
SMALL = ["--shards", "2", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "256MiB"]
# The limit in `SMALL`, without the two segments that a shard reserves for its cleaner.
CAPACITY_BYTES = (256 - 32) << 20
# The exit statuses are documented in docs/reference/errors.md.
EXIT_DEVICE, EXIT_SYSTEM, EXIT_IN_USE = 70, 73, 75


class DriveServer(Millrace):
    """A server whose drives are in `DATA-drives`. They have no labels until `drive("add")`."""

    def __init__(self, data, driver="auto", arguments=SMALL, drives_count=2):
        super().__init__(data, driver, arguments)
        self.drives_folder = self.data.with_name(f"{self.data.name}-drives")
        self.drives = []
        for _ in range(drives_count):
            self.new_drive()

    def new_drive(self):
        """Creates an empty directory, lists it as a drive, and returns it."""
        path = self.drives_folder / str(len(self.drives))
        path.mkdir(parents=True)
        self.drives.append(path)
        return path

    def drives_flag(self):
        return ["--drives", ",".join(map(str, self.drives))] if self.drives else []

    def set_flag(self, flag, value):
        self.arguments[self.arguments.index(flag) + 1] = str(value)

    def spawn(self):
        arguments = self.arguments
        self.arguments = [*arguments, *self.drives_flag()]
        try:
            super().spawn()
        finally:
            self.arguments = arguments

    def failed_start(self, status=EXIT_SYSTEM):
        """Expects the server to refuse to start, and returns the output of that attempt."""
        earlier = self.log()
        self.spawn()
        try:
            assert self.process.wait(60) == status, self.log_end()
        finally:
            self.kill()
        return self.log().removeprefix(earlier)

    def tool(self, *arguments):
        """Runs a command that takes the server's settings, and returns its result."""
        return finish(spawn(*arguments, "--data", self.data, *self.drives_flag(), *self.arguments))

    def drive(self, *arguments, status=0):
        """Runs `millrace drive`. Returns its output, or its error if it is expected to fail."""
        result = self.tool("drive", *arguments)
        assert result.returncode == status, result
        return result.stderr if status else result.stdout

    def follow(self, commands, start):
        """Runs commands from the guide. `start` stands for the start of the service."""
        config = self.data.with_name(f"{self.data.name}-settings.toml")
        drives = json.dumps(self.drives_flag()[1].split(","))
        config.write_text(f'data = "{self.data}"\ndrives = {drives}\n')
        for words in commands:
            match words:
                case ["sudo", "systemctl", "stop", "millrace"]:
                    assert self.terminate() == 0
                case ["sudo", "systemctl", "start", "millrace"]:
                    start()
                case _:
                    result = finish(spawn(*words, environment={"MILLRACE_CONFIG": str(config)}))
                    assert result.returncode == 0, result

    def listed(self, field):
        """Returns one field of each drive in `drive list`."""
        return [drive[field] for drive in json.loads(self.drive("list", "--json"))["drives"]]

    def fault(self, drive, fault):
        """Configures a fault of one drive for the next start. Returns the file whose existence enables it."""
        switch = drive.with_name(f"{drive.name}.fault")
        self.binary = faults_binary()
        earlier = self.environment.get("MILLRACE_FAULTS", "")
        self.environment["MILLRACE_FAULTS"] = f"{earlier}{fault}:dir={drive}:while={switch},"
        return switch

    def samples(self, name):
        """Returns the labels and the value of each sample of a metric. There are none while the server restarts."""
        try:
            page = raw_http.request(self.target, "GET", "/metrics").body.decode()
        except OSError, http.client.HTTPException:
            return []
        lines = re.findall(rf"^{name}\{{(.*)\}} (\S+)$", page, re.M)
        return [(dict(re.findall(r'(\w+)="([^"]*)"', labels)), float(value)) for labels, value in lines]

    def by_shard(self, name):
        return {int(labels["shard"]): value for labels, value in self.samples(name)}

    def by_drive(self, name):
        """Returns the sums of a metric of the shards for each drive, including the data directory."""
        values, sums = self.by_shard(name), collections.Counter()
        for labels, _ in self.samples("millrace_shard_drive_info"):
            sums[pathlib.Path(labels["drive"])] += values.get(int(labels["shard"]), 0)
        return sums

    def states(self):
        """Returns the state of each drive, as the running server reports it."""
        states = {labels["drive"]: labels["state"] for labels, value in self.samples("millrace_drive_state") if value}
        return [states.get(str(drive)) for drive in self.drives]

    def wait_for_states(self, *states):
        wait_until(lambda: self.states() == list(states), f"the drives are {states}", MOVE_SECONDS_MAX, 0.1)

    def wait_until_filled(self):
        """Waits until every drive has streams."""

        def is_filled():
            counts = self.by_drive("millrace_shard_streams")
            return all(counts[drive] for drive in self.drives)

        wait_until(is_filled, "every drive has streams", MOVE_SECONDS_MAX, 0.2)

    def wait_until_released(self, drive):
        """Waits until the node has recorded that the cluster no longer needs a drive."""
        lines = lambda: (self.data / "millrace.toml").read_text().splitlines()
        is_released = lambda: any("is_released = true" in line and f'"{drive}"' in line for line in lines())
        wait_until(is_released, f"{drive} is released", MOVE_SECONDS_MAX)

    def locate(self, acknowledged):
        """Returns the names of the streams on each drive, by appending a record and searching the logs for it."""
        marker, found = raw_http.unique("marker"), {drive: set() for drive in self.drives}

        def is_complete():
            for name in set(acknowledged.records).difference(*found.values()):
                acknowledged.append(self, name, f" {marker}:{name};")
            for drive, names in found.items():
                for segment in drive.glob("log/*/*.seg"):
                    names.update(map(bytes.decode, re.findall(rf"{marker}:(\w+);".encode(), segment.read_bytes())))
            return set().union(*found.values()) == set(acknowledged.records)

        wait_until(is_complete, "every stream is found on a drive", 120)
        return [sorted(names) for names in found.values()]


class DriveCluster(Cluster):
    """By default three nodes, each of which has every group. All have `drives_count` labelled drives."""

    def __init__(self, folder, driver="auto", arguments=SMALL, groups_count=6, drives_count=2, **options):
        self.groups_count, self.drives_count = groups_count, drives_count
        # `drive add` creates the data directories, so `start` would not take them for new and set the groups.
        groups = ["--raft-groups", str(groups_count)] if drives_count else []
        super().__init__(folder, driver, [*arguments, *groups], **options)

    def new_server(self, name, host, arguments):
        server = DriveServer(self.folder / name, self.driver, arguments, self.drives_count)
        server.host = host
        return server

    def start(self):
        for node in self.nodes:
            if node.drives:
                node.drive("add")
        return super().start()

    def restart(self, node):
        """Starts a stopped node, and waits until it is ready."""
        self.spawn_new(node)
        self.wait([node])

    def wait_until_rebuilt(self, node):
        """Waits until the online drives of `node` have all streams, and every group has three voters in sync."""
        other = next(each for each in self.nodes if each is not node)

        def is_rebuilt():
            own, expected = (sum(each.by_shard("millrace_shard_streams").values()) for each in (node, other))
            placement = self.placement()
            return own == expected and not placement["under_replicated"] and not placement["moves"]

        wait_until(is_rebuilt, "the replicas are rebuilt", MOVE_SECONDS_MAX, 0.2)

    @contextlib.contextmanager
    def moving_in_place(self, node):
        """Allows moves in place. Afterwards, waits until none is in progress or can start, so that a node may stop."""
        self.manage("set", "in-place-moves", "on")
        wait_until(lambda: self.placement()["allows_in_place_moves"], "moves in place are on")
        yield
        self.wait_until_rebuilt(node)
        self.manage("set", "in-place-moves", "off")
        # A map that has the new setting also has every move that started before it.
        wait_until(lambda: not self.placement()["allows_in_place_moves"], "moves in place are off")
        self.wait_until_rebuilt(node)
        self.wait_until_healthy()

    def fill_drives(self, node):
        """Moves replicas in place until every drive of `node` has streams."""
        with self.moving_in_place(node):
            node.wait_until_filled()

    def check_without_a_peer(self, node, acknowledged):
        """Kills another node, so that every quorum needs the replicas of `node`, and then checks the records."""
        next(each for each in self.nodes if each is not node).kill_running()
        acknowledged.append_to_all(node)
        acknowledged.check(node)


def printed_commands(title):
    """Returns the commands of each block in a section of the guide to drives, as lists of words."""
    guide = (ROOT / "docs/guides/change-drives.md").read_text()
    section = guide.partition(f"\n## {title}\n")[2].partition("\n## ")[0]
    blocks = re.findall(r"```console\n(.*?)```", section.replace("\\\n", ""), re.S)
    return [[shlex.split(line) for line in re.findall(r"^ *\$ (.*)", block, re.M)] for block in blocks]


def fill_streams(node, count=32):
    """Creates streams with one record each. Use about eight for each group that must get one."""
    acknowledged = Acknowledged(node, {f"s{number}": {} for number in range(count)})
    acknowledged.append_to_all(node)
    return acknowledged


def fingerprint(folder):
    """Returns the modification time of `folder` and of everything in it, and a hash of each file."""
    digest = lambda path: hashlib.sha1(path.read_bytes()).hexdigest() if path.is_file() else None
    return {path: (path.lstat().st_mtime_ns, digest(path)) for path in [folder, *folder.rglob("*")]}
