"""A replacement node installs a snapshot while many streams of one group are written."""

import contextlib
import itertools
import string
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.faults.tcp_proxy import PeerProxy
from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import wait_until

ARGUMENTS = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "1GiB"]
BASIN = "snapshots"

pytestmark = pytest.mark.full


def slot_of(name):
    """Returns the slot of a stream: the top 16 bits of XXH3, in its form for inputs of 9 to 16 bytes."""
    data, mask = f"{BASIN}\0{name}".encode(), (1 << 64) - 1
    low = int.from_bytes(data[:8], "little") ^ 0x1F67B3B7A4A44072 ^ 0x78E5C0CC4EE679CB
    high = int.from_bytes(data[-8:], "little") ^ 0x2172FFCC7DD05A82 ^ 0x8E2443F7744608B8
    swapped = int.from_bytes(low.to_bytes(8, "little"), "big")
    value = (len(data) + swapped + high + (low * high & mask ^ low * high >> 64)) & mask
    return ((value ^ value >> 37) * 0x165667919E3779F9 & mask) >> 48


def names_in_one_group(cluster, count):
    data_groups_count = len(cluster.status("--raft-groups")["groups"]) - 1
    names = map("".join, itertools.product(string.ascii_letters + string.digits, repeat=4))
    names = list(itertools.islice((name for name in names if slot_of(name) % data_groups_count == 0), count))
    assert len({cluster.group_of(f"{BASIN}/{name}") for name in names[:: count // 5]}) == 1
    return names


class Load:
    """Appends to streams in turn, and remembers each acknowledged record."""

    def __init__(self, node, names, writers_count):
        self.basin = raw_http.Basin(node.target, BASIN)
        self.acknowledged = {name: {} for name in names}
        self._is_over = threading.Event()
        shares = (names[at::writers_count] for at in range(writers_count))
        self._writers = [threading.Thread(target=self._write, args=(share,)) for share in shares]

    def __enter__(self):
        for writer in self._writers:
            writer.start()
        return self

    def __exit__(self, *_):
        self._is_over.set()
        for writer in self._writers:
            writer.join()

    def count(self):
        return sum(map(len, self.acknowledged.values()))

    def _write(self, names):
        for number, name in enumerate(itertools.cycle(names)):
            if self._is_over.is_set():
                return
            body = f"{name} {number}"
            with contextlib.suppress(OSError, raw_http.http.client.HTTPException):
                response = self.basin.stream(name).append(body)
                if response.status == 200:
                    self.acknowledged[name][response.json()["start"]["seq_num"]] = body
                    continue
            self._is_over.wait(0.05)


def read_all(stream):
    bodies, tail = [], stream.tail()["seq_num"]
    while len(bodies) < tail:
        bodies += [record["body"] for record in stream.read(seq_num=len(bodies)).json()["records"]]
    return bodies


def replace_under_load(cluster, new, streams_count, appends_count, writers_count):
    """Replaces the last node with `new` after `appends_count` appends, and reads the streams from `new`."""
    first, _, lost = cluster.nodes
    basin = raw_http.Account(first.target).create_basin(name=BASIN)
    names = names_in_one_group(cluster, streams_count)
    cluster.move_leader(f"{BASIN}/{names[0]}", first)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: basin.create_stream(name=name), names))
    with Load(first, names, writers_count) as load:
        wait_until(lambda: load.count() >= appends_count, "the streams have records", 350, 0.5)
        lost.kill()
        cluster.join(new)
        cluster.remove(lost)
    assert new.metric("millrace_shard_snapshots_installed_total") > 0
    cluster.move_leader(f"{BASIN}/{names[0]}", new)
    for name in names[:: max(1, streams_count // 100)]:
        bodies = dict(enumerate(read_all(raw_http.Basin(new.target, BASIN).stream(name))))
        assert load.acknowledged[name].items() <= bodies.items(), name
    assert new.metric("millrace_shard_corrupt_reads_total") == 0


@pytest.mark.exclusive
def test_a_distant_replacement_catches_up_while_8000_streams_of_one_group_are_written(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, ARGUMENTS)
    new = cluster.node(4)
    with PeerProxy(cluster, new, delay_seconds=0.001), cluster:
        replace_under_load(cluster, new, streams_count=8_000, appends_count=20_000, writers_count=3)
