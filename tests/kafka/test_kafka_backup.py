"""Topics, producers, committed offsets and compacted records in a backup."""

import pytest

from backups import back_up, restore, succeeded
from markers import full_except_first
from millrace_process import wait_until
from raw_groups import GroupClient
from raw_kafka import record_batch

EAGER = {"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0.001"}


@pytest.mark.parametrize("servers", full_except_first(["start_node", "start_cluster"]))
def test_a_backup_keeps_topics_producers_and_offsets(request, start_node, tmp_path, servers):
    original = request.getfixturevalue(servers)()
    topic = original.create_topic(3)
    before = original.call("Metadata", 12, topics=[{"name": topic}]).topics[0]
    values = [b"%d" % number * 100 for number in range(1000)]
    original.produce(topic, values, settings={"compression.type": "zstd", "batch.num.messages": 100})
    batch = record_batch([b"last"], producer_id=original.new_producer_id(), epoch=0, sequence=0)
    assert original.produce_batch(topic, batch) == 1000
    original.commit_offset("readers", topic, 450)
    back_up(original, tmp_path / "backups")
    later_producer_id = original.new_producer_id()

    succeeded(restore(tmp_path / "backups", tmp_path / "restored"))
    restored = start_node(name="restored")
    after = restored.call("Metadata", 12, topics=[{"name": topic}]).topics[0]
    assert (after.topic_id, len(after.partitions)) == (before.topic_id, 3)
    assert after.partitions[0].leader_epoch >= before.partitions[0].leader_epoch
    assert restored.values(topic) == [*values, b"last"]
    assert restored.committed_offset("readers", topic) == 450
    assert restored.produce_batch(topic, batch) == 1000
    assert restored.new_producer_id() > later_producer_id


def test_a_restored_group_has_no_members(start_node, tmp_path):
    original = start_node()
    GroupClient(original, "readers").form(session_timeout_ms=600_000)
    back_up(original, tmp_path / "backups")
    succeeded(restore(tmp_path / "backups", tmp_path / "restored"))
    group = start_node(name="restored").call("DescribeGroups", 5, groups=["readers"]).groups[0]
    assert (group.group_state, group.members) == ("Empty", [])


@pytest.mark.full
def test_a_restored_topic_has_its_compacted_records_and_is_compacted_further(start_node, tmp_path):
    def write_and_compact(node, round_number):
        values = [b"%d-%d" % (round_number, number) for number in range(50)]
        node.produce(topic, [{"key": b"key", "value": value} for value in values])
        wait_until(lambda: node.values(topic) == values[-1:], "only the last value remains", 60, 0.3)

    original = start_node()
    topic = original.create_topic(1, EAGER)
    write_and_compact(original, 1)
    back_up(original, tmp_path / "backups")
    succeeded(restore(tmp_path / "backups", tmp_path / "restored"))
    restored = start_node(name="restored")
    assert restored.values(topic) == [b"1-49"]
    write_and_compact(restored, 2)
