"""A backup of a single server waits for the rebuild of a corrupt index table."""

import pytest

from harness.commands.backups import back_up, restore, succeeded
from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace, wait_until

ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--cache-bytes-max", "16MiB"]


@pytest.mark.full
def test_a_backup_has_the_records_behind_a_corrupt_table(tmp_path):
    names = [f"user-{number}" for number in range(20)]
    with Millrace(tmp_path / "data", arguments=ARGUMENTS) as server:
        basin = raw_http.Basin(server.target, "some-basin")
        basin.create_basin(name=basin.name)
        assert all(basin.create_stream(name=name).append(name).status == 200 for name in names)
        filler = basin.create_stream(name="filler")
        assert all(filler.append("x" * 900_000).status == 200 for _ in range(24))
        wait_until(lambda: server.metric("millrace_shard_tables{") == 1, "the first segment has a table")
        [table] = server.data.glob("log/00/*.tbl")
        with table.open("r+b") as file:
            file.seek(100)
            file.write(b"corrupt")
        back_up(server, tmp_path / "backups")
        wait_until(lambda: not table.exists(), "the table that the backup has found corrupt is replaced")
    succeeded(restore(tmp_path / "backups", tmp_path / "restored", shards=1))
    with Millrace(tmp_path / "restored", arguments=["--shards", "1"]) as server:
        for name in names:
            response = raw_http.Basin(server.target, basin.name).stream(name).read(seq_num=0)
            assert [record["body"] for record in response.json()["records"]] == [name]
