"""A single server rebuilds a damaged index table from its segments."""

import functools
import os

import pytest

from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace, wait_until

# The cache is small, so that old records are read from disk.
ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--cache-bytes-max", "16MiB"]


def flip_bit(path, offset):
    content = bytearray(path.read_bytes())
    content[offset] ^= 1
    path.write_bytes(content)


DAMAGES = {
    "a bit in a block": lambda path: flip_bit(path, 100),
    "a bit in the trailer": lambda path: flip_bit(path, -1),
    "a truncated file": lambda path: os.truncate(path, 5000),
    "a missing file": os.remove,
}


def is_replaced(table):
    return not table.exists() and any(table.parent.glob("*.tbl"))


@pytest.mark.full
def test_a_server_rebuilds_a_table_that_was_damaged_while_it_was_stopped(tmp_path):
    with Millrace(tmp_path / "data", arguments=ARGUMENTS) as server:
        basin = raw_http.Basin(server.target, "some-basin")
        basin.create_basin(name=basin.name)
        names = [f"user-{number}" for number in range(20)]
        streams = [basin.create_stream(name=name) for name in names]
        assert all(stream.append(stream.name).status == 200 for stream in streams)
        filler = basin.create_stream(name="filler")
        assert all(filler.append("x" * 900_000).status == 200 for _ in range(24))
        wait_until(lambda: server.metric("millrace_shard_tables{") == 1, "the first segment has a table")

        def has_its_record(name):
            response = raw_http.Basin(server.target, basin.name).stream(name).read(seq_num=0)
            if response.status == 429:
                return False
            assert [record["body"] for record in response.json()["records"]] == [name]
            return True

        for description, damage in DAMAGES.items():
            server.terminate()
            [table] = server.data.glob("log/00/*.tbl")
            damage(table)
            server.start()
            wait_until(lambda: all(map(has_its_record, names)), f"the records are readable after {description}")
            wait_until(functools.partial(is_replaced, table), f"the table is replaced after {description}")
            wait_until(lambda: server.metric("millrace_shard_tables_corrupt") == 0, "the rebuild has ended")
