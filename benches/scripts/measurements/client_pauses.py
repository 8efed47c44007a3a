"""Measures the longest pause of each client when the leader of three nodes is killed, and when it is frozen.

The clients have their default settings, and send 50 records per second. CLIENT_LANGUAGES=rust,go selects clients.

With --takeover, it instead measures the time until a standby has a lease of 2 s. The holder is killed at the moment of
the fault, and the standby is waiting at the failing leader.
"""

import contextlib
import itertools
import random
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from harness.clients.management_commands import Manager
from harness.clients.official_clients import ANY_STREAM, LANGUAGES, Scenario, build_scenario, one_group_cluster
from harness.protocols.raw_subscription import create_consumer
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_process import Millrace, binary, wait_until
from measurements.common import Parser, median, new_folder, prepare_rust_client, prepare_server, print_table, quantity

FAULTS = {"killed": signal.SIGKILL, "frozen": signal.SIGSTOP}
# The mode of the clients' `scenario` program for each role.
MODES = {"append": "append", "producer": "produce", "reader": "read", "consumer": "subscribe"}
NAMES = {"rust": "Rust", "go": "Go", "python": "Python", "typescript": "TypeScript"}
SEND_INTERVAL_SECONDS = 0.02
LEASE_MS = 2000


def main(arguments):
    parser = Parser("client-pauses", __doc__, parts=FAULTS, is_scalable=False)
    parser.add_argument("--takeover", action="store_true", help="measure the takeover of a lease instead")
    settings = parser.parse(arguments)
    measure, report = (takeover_seconds, print_takeovers) if settings.takeover else (pauses_seconds, print_pauses)
    prepare_server()
    if "rust" in LANGUAGES:
        prepare_rust_client()
    with new_folder(settings.dir) as folder:
        programs = {language: build_scenario(language, folder) for language in LANGUAGES}
        with one_group_cluster(folder, "auto") as cluster:
            basin = RetryingBasin.create(cluster.nodes[0].target)
            for fault in settings.only:
                leaders = itertools.islice(itertools.cycle(cluster.nodes), settings.repeat)
                report(fault, [measure(cluster, programs, basin, leader, FAULTS[fault]) for leader in leaders])


def print_pauses(fault: str, runs: list[dict[tuple[str, str], float]]) -> None:
    print_table([f"The leader is {fault}", *map(str.title, MODES)], rows(runs))
    print(f"The worst single pause was {max(max(run.values()) for run in runs):.1f} s.\n")


def print_takeovers(fault: str, runs: list[dict[str, float]]) -> None:
    times = {NAMES[language]: [run[language] for run in runs] for language in LANGUAGES}
    cells = [[name, median(seconds, "s"), quantity(max(seconds), "s")] for name, seconds in times.items()]
    print_table([f"The leader is {fault}", "Takeover", "Worst"], cells)


def rows(runs):
    def cell(language, role):
        return median([run[language, role] for run in runs], "s")

    for language in LANGUAGES:
        yield NAMES[language], *(cell(language, role) for role in MODES)
    yield "`millrace read --follow`", "", "", cell("command-line", "reader"), ""


class TimedScenario(Scenario):
    """A client process. `times` has the time at which each record was first acknowledged or delivered."""

    def __init__(self, program, mode, endpoint, stream, *flags):
        self.times = []
        self.stream = stream
        source = ["--consumer" if mode == "subscribe" else "--stream", stream.name]
        super().__init__(program, mode, endpoint, "--basin", stream.basin.name, *source, *flags)

    def _read(self):
        for line in self.process.stdout:
            now, words = time.monotonic(), line.split()
            # The sequence number precedes the body. A consumer may repeat records.
            if words[0] in ("ack", "record") and int(words[-2]) == len(self.times):
                self.times.append(now)
            self.lines.append(words)

    def _read_log(self):
        self.log.extend(self.process.stderr)

    def wait_for_records(self, count):
        self.wait_for(lambda _: len(self.times) >= count, f"{count} records")


class TimedFollower:
    """`millrace read --follow`, with the same `times`."""

    def __init__(self, stack, endpoint, stream):
        self.times = []
        command = [binary(), "read", f"{stream.basin.name}/{stream.name}", "--follow", "--endpoint", endpoint]
        process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL))
        reader = threading.Thread(target=lambda: self.times.extend(time.monotonic() for _ in process.stdout))
        reader.start()
        stack.callback(reader.join)
        stack.callback(process.kill)

    def wait_for_records(self, count):
        wait_until(lambda: len(self.times) >= count, f"{count} records", 90)


def intervals(times):
    return [later - earlier for earlier, later in itertools.pairwise(times)]


def start_clients(stack, programs, endpoints, basin):
    """Returns the clients by language and role. Readers and consumers follow the producer of their language."""
    clients = {}
    for language, program in programs.items():
        produced = basin.create_stream()
        create_consumer(basin, produced.name, prefix=produced.name)
        for role, mode in MODES.items():
            stream = basin.create_stream() if mode == "append" else produced
            clients[language, role] = stack.enter_context(TimedScenario(program, mode, ",".join(endpoints), stream))
    clients["command-line", "reader"] = TimedFollower(stack, endpoints[0], clients[LANGUAGES[0], "producer"].stream)
    return clients


def pauses_seconds(cluster, programs, basin, leader, signal_number):
    """Sends a signal to `leader` under a steady load. Returns the longest pause by language and role."""
    cluster.move_leader(ANY_STREAM, leader)
    endpoints = [node.target for node in sorted(cluster.nodes, key=lambda node: node is not leader)]
    with contextlib.ExitStack() as stack:
        clients = start_clients(stack, programs, endpoints, basin)
        writers = [client for (_, role), client in clients.items() if role in ("append", "producer")]
        sent_count = 0

        def send_for(seconds):
            nonlocal sent_count
            for _ in range(round(seconds / SEND_INTERVAL_SECONDS)):
                for writer in writers:
                    writer.send("x")
                sent_count += 1
                time.sleep(SEND_INTERVAL_SECONDS)

        send_for(0.5)
        for client in clients.values():
            client.wait_for_records(sent_count)
        first = sent_count
        # The fault must not always have the same phase relative to the clients' checks.
        send_for(random.uniform(0.5, 1))
        leader.process.send_signal(signal_number)
        send_for(3)
        for client in clients.values():
            client.wait_for_records(sent_count)
    leader.kill()
    leader.spawn()
    cluster.wait()
    return {key: max(intervals(client.times[first:])) for key, client in clients.items()}


def takeover_seconds(
    cluster: Cluster, programs: dict[str, list[object]], basin: RetryingBasin, leader: Millrace, signal_number: int
) -> dict[str, float]:
    """Kills the holders of leases, and sends a signal to `leader`. Returns the time of each language's takeover."""
    cluster.move_leader(ANY_STREAM, leader)
    endpoints = ",".join(node.target for node in sorted(cluster.nodes, key=lambda node: node is not leader))
    with contextlib.ExitStack() as stack:
        holders = []
        standbys = []
        for program in programs.values():
            name = basin.create_stream().name
            holders.append(stack.enter_context(Manager(program, endpoints, basin)))
            standbys.append(stack.enter_context(Manager(program, endpoints, basin)))
            assert holders[-1].run(f"acquire {name} holder {LEASE_MS} 0").startswith("ok")
            assert standbys[-1].run(f"describe {name}").startswith("ok")
            standbys[-1].start(f"acquire {name} standby {LEASE_MS} 60000")
        time.sleep(random.uniform(1, 2))
        assert all(len(standby.lines) == 1 for standby in standbys), "a holder has lost its lease before the fault"
        for holder in holders:
            holder.process.kill()
        leader.process.send_signal(signal_number)
        failed_at = time.monotonic()

        def wait_for_lease(standby: Manager) -> float:
            assert standby.result().startswith("ok"), standby.lines
            return time.monotonic() - failed_at

        with ThreadPoolExecutor(len(standbys)) as threads:
            seconds = list(threads.map(wait_for_lease, standbys))
    leader.kill()
    leader.spawn()
    cluster.wait()
    return dict(zip(programs, seconds, strict=True))
