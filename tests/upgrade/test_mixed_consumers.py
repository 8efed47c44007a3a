"""Fails and retries events while a member's session and the leaders of its streams run different versions."""

import pytest

import procedure
import situations
from deployment import ROOT_TOKEN, eventually
from harness.protocols.raw_subscription import Subscription, create_consumer
from harness.servers.millrace_cluster import RetryingBasin
from versions import OLD

pytestmark = [pytest.mark.full, pytest.mark.exclusive, pytest.mark.timeout(600)]


def retry_through(node, name):
    """Fails an event in a session on `node`, and returns the delivery of its retry."""
    basin = RetryingBasin.create(node.target, config={"create_stream_on_append": True})
    basin.headers = {"authorization": f"Bearer {ROOT_TOKEN}"}
    create_consumer(basin)
    assert basin.stream(name).append("job").status == 200
    with Subscription(basin, consumer="c") as session:
        assert session.fail(session.next(), delay_ms=0).status == 200
        while (delivery := session.next()["delivery"])["attempt"] == 1:
            pass
        return delivery


def test_retries_cross_versions_and_have_a_cause_only_after_finalization(deployment):
    procedure.deploy(deployment, OLD, OLD, OLD)
    new, old, other = deployment.nodes
    procedure.upgrade(deployment, new)
    for leader, gateway in [(new, old), (old, new)]:
        situations.take_leadership(deployment, leader)
        assert not {"retry_cause", "may_return"} & set(retry_through(gateway, "mixed"))
    for node in (old, other):
        procedure.upgrade(deployment, node)
    procedure.finalize(deployment)
    eventually(lambda: retry_through(old, "final").get("retry_cause") == "reported", "a retry has its cause")
