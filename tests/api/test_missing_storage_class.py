"""Tests that a request cannot newly name a storage class for which the server has no buckets."""

import json

import pytest

from harness.commands.client_command import Cli
from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace, wait_until

pytestmark = [pytest.mark.millrace_only, pytest.mark.smoke]

STANDARD = {"storage_class": "standard"}
DEFAULTS = {"default_stream_config": STANDARD}
HEADER = {"s2-stream-config": json.dumps(STANDARD)}
AUTO_CREATE = {"create_stream_on_append": True, "create_stream_on_read": True}


@pytest.fixture(scope="module")
def server(tmp_path_factory, driver):
    """A server without the fallback. Its init file names the class, and was first applied with the fallback."""
    folder = tmp_path_factory.mktemp("missing-class")
    basin = {"name": "old-basin", "config": DEFAULTS | AUTO_CREATE, "streams": [{"name": "old", "config": STANDARD}]}
    (folder / "init.json").write_text(json.dumps({"basins": [basin]}))
    server = Millrace(folder / "data", driver, ["--init-file", str(folder / "init.json"), "--storage-class-fallback"])
    with server:
        server.terminate()
    server.arguments.remove("--storage-class-fallback")
    with server:
        yield server


def test_every_request_that_newly_names_the_class_is_refused(server):
    basin = raw_http.Account(server.target).create_basin(AUTO_CREATE)
    existing, missing = basin.create_stream(name="existing"), basin.stream("missing")
    for response in [
        basin.send("POST", "/basins", {"basin": "new-basin", "config": DEFAULTS}),
        basin.send("PUT", "/basins/new-basin", {"config": DEFAULTS}),
        basin.send("PUT", f"/basins/{basin.name}", {"config": DEFAULTS}),
        basin.send("PATCH", f"/basins/{basin.name}", DEFAULTS),
        basin.send("POST", "/streams", {"stream": "missing", "config": STANDARD}),
        missing.send("PUT", value=STANDARD),
        missing.append("x", headers=HEADER),
        missing.read(headers=HEADER, seq_num=0),
        missing.send("POST", "/locate", headers=HEADER),
        existing.send("PUT", value=STANDARD),
        existing.send("PATCH", value=STANDARD),
    ]:
        assert response.status == 422 and "`storage-class-fallback`" in response.json()["message"], response
    assert [stream["name"] for stream in basin.send("GET", "/streams").json()["streams"]] == ["existing"]
    assert existing.append("x", headers=HEADER).status == 200, "the header applies only to a missing stream"


def test_what_already_has_the_class_keeps_working_as_native(server):
    basin = raw_http.Basin(server.target, "old-basin")
    config = basin.send("GET", "/basins/old-basin").json()
    assert basin.send("PUT", "/basins/old-basin", {"config": config}).headers["s2-provision-result"] == "noop"
    for stream in (basin.stream("old"), basin.stream("new")):
        assert stream.append("x").status == 200
        assert stream.send("PUT", value=stream.send("GET").json()).headers["s2-provision-result"] == "noop"
        assert stream.send("GET", "/description").json()["storage_class"] == "native"


def test_the_commands_report_the_real_class(server):
    cli = Cli(server.target)
    assert "stores its streams as Native" in cli.error("stream", "configure", "old-basin/old", status=0)
    for resource in (["basin", "create", "old-basin"], ["stream", "create", "old-basin/old"]):
        error = cli.error(*resource, "--if-not-exists", "--storage-class", "standard")
        assert "the storage class native instead of standard" in error


def test_an_init_file_fails_the_start_only_for_a_new_basin(tmp_path, driver):
    """Later, the same entries must not stop a restart, because a client can cause them to name the class anew."""
    basin = {"name": "init-basin", "config": DEFAULTS, "streams": [{"name": "s", "config": STANDARD}, {"name": "t"}]}
    (tmp_path / "init.json").write_text(json.dumps({"basins": [basin]}))
    server = Millrace(tmp_path / "data", driver, ["--init-file", str(tmp_path / "init.json")])
    server.spawn()
    assert server.process.wait(60) == 73 and "`storage-class-fallback`" in server.log()
    with Millrace(tmp_path / "data", driver) as plain:
        raw_http.Account(plain.target).create_basin(name="init-basin")
        plain.terminate()
    with server:
        wait_until(lambda: "1 created, 0 updated, 0 unchanged, 2 REFUSED" in server.log(), "the summary")
        assert raw_http.Basin(server.target, "init-basin").stream("s").send("GET").status == 404
