"""The commands of the new version against a server that is not upgraded yet."""

import pytest
from testing import old_release

from harness.commands.client_command import Cli, address
from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace
from versions import OLD

pytestmark = pytest.mark.full


def test_old_server_serves_reads_and_refuses_a_deletion_by_prefix(tmp_path, driver):
    old_release.build()
    server = Millrace(tmp_path / "data", driver, ["--segment-bytes", "16MiB"])
    server.binary = OLD.binary
    with server:
        cli, stream = Cli(server.target), raw_http.Account(server.target).create_basin().create_stream()
        stream.append("a", "b", "c")
        stream.trim(2)
        assert cli.text("read", address(stream)) == cli.text("read", address(stream), "--seq-num", 1) == "c\n"
        assert "upgrade all nodes" in cli.error("stream", "delete", "--prefix", f"{stream.basin.name}/*", "--yes")
        assert stream.send("GET").status == 200
