"""An upgrade, its way back and its finalization change the retention of nothing that exists."""

import json
import re
import shlex

import pytest
from confluent_kafka.admin import ConfigResource, NewTopic

from deployment import eventually
from harness.kafka.kafka_clients import DEFAULT_BASIN
from harness.protocols import raw_http
from versions import NEW, OLD

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

DAY_SECS = 86400
WEEK, MONTH, FOR_EVER = {"age": 7 * DAY_SECS}, {"age": 30 * DAY_SECS}, {"infinite": {}}


def create(deployment, name):
    """Creates a basin and a topic with the default, and one of each with 30 days. Each basin gets two streams."""
    node = deployment.nodes[0]
    for suffix, defaults in [("default", None), ("explicit", {"retention_policy": MONTH})]:
        basin = raw_http.Account(node.target).create_basin({"default_stream_config": defaults}, f"{name}-{suffix}")
        basin.create_stream(name="default")
        basin.create_stream({"retention_policy": FOR_EVER}, "explicit")
    admin = deployment.kafka([node]).admin()
    explicit = NewTopic(f"{name}-explicit", 1, config={"retention.ms": str(MONTH["age"] * 1000)})
    for creation in admin.create_topics([NewTopic(f"{name}-default", 1), explicit]).values():
        creation.result(60)


def check(deployment, name, default):
    """Checks the resources of `create` through every node. `default` is the retention that they got by default."""
    for node in deployment.nodes:
        admin = deployment.kafka([node]).admin()
        for suffix, expected in [("default", default), ("explicit", MONTH)]:
            basin = raw_http.Basin(node.target, f"{name}-{suffix}")
            partition = raw_http.Basin(node.target, DEFAULT_BASIN).stream(f"{name}-{suffix}/0")
            for stream in (basin.stream("default"), basin.create_stream(), partition):
                assert retention_of(stream) == expected, (node, stream.name)
            assert retention_of(basin.stream("explicit")) == FOR_EVER
            (described,) = admin.describe_configs([ConfigResource("topic", f"{name}-{suffix}")]).values()
            retention_ms = expected["age"] * 1000 if "age" in expected else -1
            assert described.result(60)["retention.ms"].value == str(retention_ms)


def retention_of(stream):
    return eventually(lambda: stream.send("GET").json().get("retention_policy"), f"{stream.name} is available")


def install(deployment, version, nodes):
    for node in nodes:
        node.stop()
        node.install(version)
        node.start()
        eventually(deployment.is_healthy, "the deployment is healthy")


@pytest.mark.guide("guides/upgrade.md", "Keep the records of existing basins and topics")
@pytest.mark.parametrize("nodes_count", [1, 3])
def test_existing_basins_streams_and_topics_keep_their_retention(deployment, guide, nodes_count):
    nodes = deployment.add_machines(*[OLD] * nodes_count)
    for node in nodes:
        node.label_drives()
    for node in nodes[1:]:
        node.spawn()
    first = nodes[0].start()
    eventually(deployment.is_healthy, "the deployment is healthy")
    create(deployment, "before")

    install(deployment, NEW, [first])
    create(deployment, "during")
    assert "different values" not in json.dumps(deployment.status()), "the versions agree on their defaults"
    for name in ("before", "during"):
        explicit = raw_http.Basin(first.target, f"{name}-explicit")
        assert explicit.send("PUT", f"/basins/{explicit.name}").headers["s2-provision-result"] == "noop"
        assert explicit.stream("explicit").send("PUT").headers["s2-provision-result"] == "noop"
    for version in (NEW, OLD, NEW):
        install(deployment, version, nodes)
        check(deployment, "before", WEEK)
        check(deployment, "during", WEEK)

    listed = [line.split() for line in first.run("cluster", "finalize", "--yes").splitlines()]
    for row in (
        ["before-default", "-", "7d"],
        ["during-explicit", "-", "30d"],
        [DEFAULT_BASIN, "before-default", "7d"],
    ):
        assert row in listed, listed
    create(deployment, "after")
    check(deployment, "before", WEEK)
    check(deployment, "after", FOR_EVER)

    script = guide.script().replace("--basin BASIN", f"--basin {DEFAULT_BASIN}").replace("--prefix", "--yes --prefix")
    for line in re.sub("BASIN|TOPIC", "before-default", script).strip().splitlines():
        first.run(*shlex.split(line)[1:])
    check(deployment, "before", FOR_EVER)
