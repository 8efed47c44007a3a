#!/usr/bin/env python3
"""Runs a command beside three nodes, with S2's variables set to one that leads nothing: all that is asked goes to another node and back.

  tests/cluster/around.py DRIVER COMMAND…
"""

import os
import pathlib
import subprocess
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent))

from millrace_cluster import Cluster  # noqa: E402


def main(driver, *command):
    with tempfile.TemporaryDirectory(prefix="millrace-cluster-") as folder, Cluster(folder, driver, ["--segment-bytes", "16MiB"]) as cluster:
        asked = cluster.nodes[0]
        cluster.command("drain", "--data", asked.data, asked.peer).check_returncode()
        endpoints = dict.fromkeys(["S2_TARGET", "S2_ACCOUNT_ENDPOINT", "S2_BASIN_ENDPOINT", "S2_LITE_ENDPOINT"], asked.target)
        return subprocess.run(command, env=os.environ | endpoints | {"S2_ACCESS_TOKEN": "test"}, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) > 2 else __doc__.strip())
