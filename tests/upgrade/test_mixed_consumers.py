"""Fails and retries events while a member's session and the leaders of its streams run different versions."""

import pytest

import procedure
import situations
from deployment import ROOT_TOKEN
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
        # Without a delay, a new leader counts a failure, which it must not send to an old node.
        assert session.fail(session.next()).status == 200
        while (delivery := session.next()["delivery"])["attempt"] == 1:
            pass
        return delivery


def test_retries_cross_versions_with_their_cause(deployment):
    procedure.deploy(deployment, OLD, OLD, OLD)
    new, old, _ = deployment.nodes
    procedure.upgrade(deployment, new)
    for leader, gateway in [(new, old), (old, new)]:
        situations.take_leadership(deployment, leader)
        delivery = retry_through(gateway, "mixed")
        assert delivery["retry_cause"] == "reported" and delivery["may_return"], delivery
        assert "failures" not in delivery
