"""Runs the Python and TypeScript programs of clients/examples."""

import os
import subprocess
import sys
import threading
import time

from command import run
from millrace_process import ROOT, wait_until

SOURCES = ROOT / "clients/examples"


def python_command(name):
    return [sys.executable, SOURCES / f"{name}.py"]


def typescript_command(name, folder):
    """Removes the types first, because Node.js runs TypeScript only since version 22."""
    esbuild = ROOT / "tests/node/node_modules/.bin/esbuild"
    run(esbuild, SOURCES / f"{name}.mts", f"--outfile={folder / name}.mjs", "--log-level=error")
    return ["node", folder / f"{name}.mjs"]


class Program:
    """A running program. `lines` has the words of each line of its output, and `times` the time of its arrival."""

    def __init__(self, command, endpoints, *arguments):
        environment = {**os.environ, "no_proxy": "*", "S2_ACCOUNT_ENDPOINT": ",".join(endpoints)}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen([*command, *arguments], env=environment, text=True, **pipes)
        self.lines = []
        self.times = []
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        for line in self.process.stdout:
            self.times.append(time.monotonic())
            self.lines.append(line.split())

    def send(self, *lines):
        self.process.stdin.write("".join(f"{line}\n" for line in lines))
        self.process.stdin.flush()

    def wait_for_lines(self, count):
        wait_until(lambda: len(self.lines) >= count or self.process.poll() is not None, f"{count} lines", 90)
        assert len(self.lines) >= count, f"the program has exited with status {self.process.returncode}"

    def stop(self):
        """Makes a member leave, and waits until it has."""
        self.process.terminate()
        assert self.process.wait(60) == 0
        self._reader.join()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()
        self._reader.join()
        self.process.stdin.close()
        self.process.stdout.close()


def deliveries(members):
    """Returns the stream and sequence number of each record that the members have printed, including repetitions."""
    return [(line[0], int(line[1])) for member in members for line in member.lines]
