"""Runs the last stage of the Dockerfile in a sandbox, and starts its entry point as a container engine would.

The process is PID 1, has the image's user and a read-only root file system, and cannot use io_uring.
"""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys

from harness.servers.millrace_process import ROOT
from sandbox import Sandbox, child_of, subprocess_output

DENY_IO_URING = ROOT / "tests/hardening/deny_io_uring.py"


def instructions():
    """Returns the keyword and the text of each instruction in the Dockerfile's last stage."""
    stage = (ROOT / "Dockerfile").read_text().replace("\\\n", "").rpartition("\nFROM ")[2]
    return re.findall(r"^([A-Z]+) (.*)$", stage, re.M)


class Container:
    """`prefix` is the unpacked tarball, which stands for the stage `package`."""

    def __init__(self, network, prefix, name, mounts, environment):
        image = dict(instructions())
        self.sandbox = Sandbox(network, mounts)
        self.host, self.target = self.sandbox.host, f"http://{self.sandbox.host}:8080"
        self.user, self.entry_point = image["USER"], json.loads(image["ENTRYPOINT"])
        self.in_working_directory = ["env", "--chdir", image["WORKDIR"]]
        self.default_arguments = json.loads(image["CMD"])
        self.health_check = json.loads(image["HEALTHCHECK"].partition(" CMD ")[2])
        self.environment = dict(pair.split("=") for pair in image["ENV"].split()) | environment
        self.log_path = network.folder / f"{name}.log"
        self.process = None
        self.prefix = prefix

    def build(self, keeps_volume_owner=False):
        """Executes the COPY and RUN instructions. This machine stands in for the base image.

        As in Docker, the volume gets the owner that the image gives its directory. Kubernetes does not do that.
        """
        for keyword, text in instructions():
            if keyword == "COPY" and (found := re.fullmatch(r"--from=package /(\S+) (\S+)", text)):
                shutil.copytree(self.prefix / found[1], self.sandbox.path(found[2]), dirs_exist_ok=True)
            elif keyword == "RUN" and not keeps_volume_owner:
                self.sandbox.shell(text)
        self.sandbox.shell("mount -o remount,bind,ro /")
        return self

    def start(self, arguments=None):
        arguments = [*self.in_working_directory, *self.entry_point, *(arguments or self.default_arguments)]
        as_init = ["unshare", "--pid", "--fork", "--mount-proc"]
        command = self.sandbox.command(arguments, self.user, self.environment, as_init)
        environment = os.environ | {"SERVER_BINARY": shutil.which(command[0])}
        with open(self.log_path, "ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.process = subprocess.Popen([sys.executable, DENY_IO_URING, *command[1:]], env=environment, **streams)
        return self

    def execute(self, *arguments):
        """Like `docker exec`. Fails unless the command succeeds, and returns its output."""
        return subprocess_output(
            self.sandbox.command([*self.in_working_directory, *arguments], self.user, self.environment)
        )

    def succeeds(self, *arguments):
        command = self.sandbox.command(arguments, self.user, self.environment)
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def is_healthy(self):
        assert self.process.poll() is None, self.log()
        return self.succeeds(*self.health_check)

    def log(self):
        return self.log_path.read_text()

    def stop(self, grace_seconds):
        """Sends SIGTERM to PID 1, checks that it exits cleanly in time, and removes the container."""
        # The process may have exited already, or be exiting.
        with contextlib.suppress(OSError, ValueError):
            os.kill(child_of(child_of(self.process.pid)), signal.SIGTERM)
        assert self.process.wait(grace_seconds) == 0, self.log()
        self.sandbox.destroy()

    def kill(self):
        self.sandbox.destroy()
        self.process.wait()
