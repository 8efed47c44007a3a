"""A large step of the system clock, on a single server and on all nodes of a cluster at once."""

import datetime
import time

import pytest

from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_process import Millrace, faults_binary, wait_until

pytestmark = pytest.mark.one_driver

ARGUMENTS = ["--shards", "1", "--workers", "1", "--raft-groups", "2", "--log-bytes-max", "128MiB"]
DAY_SECONDS = 86_400
ONE_WEEK = {"retention_policy": {"age": 7 * DAY_SECONDS}}


class Deployment:
    """Nodes whose clocks are 30 days ahead while `ahead` exists. While `waited` exists, a step takes effect at once."""

    def __init__(self, folder, nodes):
        self.nodes, self.ahead, self.waited = nodes, folder / "ahead", folder / "waited"
        for node in nodes:
            node.binary = faults_binary()
            faults = [f"clock:ahead={30 * DAY_SECONDS}:while={self.ahead}", f"step:limit=1:while={self.waited}"]
            node.environment["MILLRACE_FAULTS"] = ",".join(faults)

    def wait_for_log(self, text):
        wait_until(lambda: all(text in node.log() for node in self.nodes), text, 60)


@pytest.fixture(params=["server", pytest.param("cluster", marks=pytest.mark.full)])
def deployment(request, tmp_path, driver):
    if request.param == "cluster":
        running = Cluster(tmp_path, driver, ARGUMENTS)
        deployment = Deployment(tmp_path, running.nodes)
    else:
        running = Millrace(tmp_path / "data", driver, ARGUMENTS)
        deployment = Deployment(tmp_path, [running])
    with running:
        yield deployment


def days_ahead(stream):
    """Appends a record, and returns the distance of its timestamp from the real time."""
    return round((stream.append("x").json()["end"]["timestamp"] / 1000 - time.time()) / DAY_SECONDS)


def has_first_record(stream):
    return any(record["seq_num"] == 0 for record in stream.read(seq_num=0).json().get("records", []))


def test_a_brief_step_expires_credentials_but_no_records(deployment):
    target = deployment.nodes[0].target
    basin = RetryingBasin.create(target)
    stream = basin.create_stream(ONE_WEEK)
    assert days_ahead(stream) == 0
    tomorrow = datetime.datetime.now(datetime.UTC) + datetime.timedelta(1)
    token = {"id": "brief", "expires_at": tomorrow.isoformat(), "scope": {"ops": ["list-locations"]}}
    secret = basin.send("POST", "/access-tokens", token).json()["access_token"]
    use_token = lambda: basin.send("GET", "/locations", None, {"authorization": f"Bearer {secret}"}).status

    deployment.ahead.touch()
    assert days_ahead(stream) == 0
    deployment.wait_for_log("clock step detected")
    assert b"the system clock has jumped" in raw_http.request(target, "GET", "/readyz").body
    assert days_ahead(stream) == 0 and use_token() == 401
    # Retention gets the time to run.
    time.sleep(2)

    deployment.ahead.unlink()
    deployment.wait_for_log("clock step ended")
    assert has_first_record(stream) and days_ahead(stream) == 0 and use_token() == 200


def test_a_lasting_step_takes_effect_and_so_does_its_correction(deployment):
    basin = RetryingBasin.create(deployment.nodes[0].target)
    stream = basin.create_stream(ONE_WEEK)
    assert days_ahead(stream) == 0
    deployment.ahead.touch()
    deployment.wait_for_log("clock step detected")
    deployment.waited.touch()
    deployment.wait_for_log("clock step ended")
    assert days_ahead(basin.create_stream()) == 30
    wait_until(lambda: not has_first_record(stream), "the record expires", 90)

    deployment.ahead.unlink()
    wait_until(lambda: days_ahead(basin.create_stream()) == 0, "new streams have the right time", 90, 0.3)
