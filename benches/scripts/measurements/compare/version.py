"""One side of the comparison: a server binary, and a load program with the Go client of the same version."""

import contextlib
import functools
import os
import pathlib
import re
import shutil
import subprocess
import sys

from harness.clients.official_clients import GO_ENVIRONMENT, adopt_go_client
from harness.servers.millrace_process import ROOT
from measurements.common import new_folder, output

HERE = pathlib.Path(__file__).parent


class Version:
    """`source` is a Git revision or a directory with a checkout. None means the commit that the binary reports."""

    def __init__(self, name, binary, source, work_dir):
        self.name = name
        self.binary = binary
        self.source = source
        self.folder = work_dir / name
        self.folder.mkdir()

    @contextlib.contextmanager
    def selected(self):
        """Makes the harness start this binary. Yields a temporary directory."""
        os.environ["MILLRACE_BIN"] = str(self.binary)
        with new_folder(self.folder) as folder:
            yield folder

    def load_command(self, mode, stream, *numbers):
        """Returns the command for a mode of load.go."""
        return [self.load_program, mode, stream.target, stream.basin.name, stream.name, *numbers]

    def load(self, *arguments):
        return output(*self.load_command(*arguments))

    @functools.cached_property
    def load_program(self):
        client = self.folder / "clients/go"
        if self.source and os.path.isdir(self.source):
            shutil.copytree(pathlib.Path(self.source, "clients/go"), client)
        else:
            output("git", "archive", "--output", self.folder / "source.tar", self.revision(), "clients/go", cwd=ROOT)
            output("tar", "xf", "source.tar", cwd=self.folder)
        adopt_go_client(client)
        (client / "load").mkdir()
        shutil.copy(HERE / "load.go", client / "load")
        output(
            "go", "build", "-buildvcs=false", "-o", self.folder, "./load", cwd=client, env=os.environ | GO_ENVIRONMENT
        )
        return self.folder / "load"

    def revision(self):
        revision = self.source or "".join(re.findall(r"\((\w+)", output(self.binary, "--version")))
        if subprocess.run(["git", "cat-file", "-e", revision], cwd=ROOT, capture_output=True, check=False).returncode:
            sys.exit(
                f"error: cannot find the Go client of {self.binary}: this repository has no revision `{revision}`\n"
                f"hint: name its revision or a checkout with --{self.name}-source"
            )
        return revision
