"""Checks that the server still advertises every version of every Kafka API."""

import baseline
from harness.kafka.kafka_servers import KafkaNode


def record(ranges):
    """`ranges` has the lowest and the highest version for each API key."""
    versions = [(key, version) for key, (low, high) in ranges.items() for version in range(low, high + 1)]
    return baseline.from_lines(f"key {key:02} version {version:02}" for key, version in versions)


def test_ranges_of_kafka_versions_only_widen(tmp_path, driver):
    with KafkaNode(tmp_path, driver) as node:
        ranges = {api.api_key: (api.min_version, api.max_version) for api in node.call("ApiVersions", 0).api_keys}
    baseline.check("kafka.txt", record(ranges), baseline.missing_lines)


def test_narrower_range_is_found_and_wider_one_is_allowed():
    old = record({1: (4, 12)})
    assert baseline.missing_lines(old, record({1: (5, 13)})) == "missing: key 01 version 04"
    assert not baseline.missing_lines(old, record({0: (0, 1), 1: (3, 13)}))
