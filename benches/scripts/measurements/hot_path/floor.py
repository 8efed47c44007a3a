"""Builds and runs floor.c, the minimal replicated log beside which `latency-floor` measures Millrace."""

import contextlib
import pathlib
import socket
import subprocess
from collections.abc import Iterator

from harness.servers.millrace_process import wait_until
from measurements import common
from measurements.competitors import systems

PROGRAM = systems.TOOLS / "floor"


def build() -> None:
    systems.TOOLS.mkdir(parents=True, exist_ok=True)
    source = pathlib.Path(__file__).with_name("floor.c")
    common.output("cc", "-std=c23", "-O2", "-Wall", "-Wextra", "-pthread", "-o", PROGRAM, source)


@contextlib.contextmanager
def new_cluster(parent: pathlib.Path, round_trip_ms: float) -> Iterator[dict[str, object]]:
    """Runs a leader and two followers, and yields the flags with which one load generator can use them."""
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(common.new_folder(parent))
        leader, *followers = (systems.free_address() for _ in range(3))
        network = systems.Network(round_trip_ms)
        advertised = [network.advertise(address) for address in followers]
        stack.enter_context(network)
        pids = [stack.enter_context(run_node(folder, address, [])) for address in followers]
        connections = [stack.enter_context(connect(address)) for address in advertised]
        pids.append(stack.enter_context(run_node(folder, leader, connections)))
        yield {"client": "floor", "addresses": leader, "watch": ",".join(map(str, pids)), "streams": 1}


@contextlib.contextmanager
def run_node(folder: pathlib.Path, address: str, followers: list[socket.socket]) -> Iterator[int]:
    """Yields the process ID of a node once it has zeroed its log."""
    with socket.create_server(split(address)) as listener:
        sockets = [each.fileno() for each in (listener, *followers)]
        command = [str(PROGRAM), str(folder / address), *map(str, sockets)]
        with subprocess.Popen(command, pass_fds=sockets, stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout and process.stdout.readline(), "the floor did not start; see its error above"
                yield process.pid
            finally:
                process.kill()


def connect(address: str) -> socket.socket:
    """Retries, because the proxy may not listen yet."""

    def attempt() -> socket.socket | None:
        try:
            return socket.create_connection(split(address))
        except ConnectionRefusedError:
            return None

    return wait_until(attempt, f"{address} accepts a connection")


def split(address: str) -> tuple[str, int]:
    host, _, port = address.partition(":")
    return host, int(port)
