"""The Standard and Express storage classes on real servers: shards that log to buckets and move between nodes."""

import concurrent.futures
import http.client
import itertools
import re
import shutil
import signal
import subprocess
import threading
import time

import pytest

from buckets import BUCKET, S3, FaultyProxy
from harness.commands.backups import DENSE, finish, spawn
from harness.commands.client_command import Cli
from harness.protocols import raw_http
from harness.servers import millrace_process
from harness.servers.millrace_cluster import Cluster
from harness.servers.millrace_process import Millrace, wait_until
from harness.suite.markers import full_except_first
from test_tier import DRIVER, SMALL, append, check, reopen

CLASSES = ["standard", "express"]


def buckets(folder):
    return ["--tier", f"file:{folder}/bucket", "--tier-express", ",".join(f"file:{folder}/zone-{n}" for n in range(3))]


@pytest.fixture
def server(tmp_path):
    with Millrace(tmp_path / "data", DRIVER, [*SMALL, *buckets(tmp_path), "--tier-flush", "1s"]) as server:
        yield server


def basin_of(server, storage_class, **config):
    return raw_http.Account(server.target).create_basin(
        {"default_stream_config": {"storage_class": storage_class}, **config}
    )


def names(basin, query=""):
    page = basin.send("GET", "/streams" + query).json()
    return [stream["name"] for stream in page["streams"]], page["has_more"]


def metric(server, name, shard):
    """Returns a shard's metric, or 0 if this node does not own the shard."""
    start = f'millrace_shard_{name}{{shard="{shard}"}} '
    page = raw_http.request(server.target, "GET", "/metrics").body.decode()
    return sum(float(line.removeprefix(start)) for line in page.splitlines() if line.startswith(start))


def bodies(stream):
    """Returns all record bodies, waiting if the shard is being taken over."""
    found, deadline = [], time.monotonic() + 60
    while (response := stream.read(seq_num=len(found))).status != 416:
        assert response.status == 200 or (response.status == 502 and time.monotonic() < deadline), response
        found += [record["body"] for record in response.json().get("records", [])]
    return found


class Writers:
    """Appends unique records to one stream through the given nodes, and records each outcome."""

    def __init__(self, stream, nodes):
        self.acknowledged, self.rejected, self.errors, self.stopped = [], set(), [], threading.Event()
        self.threads = [threading.Thread(target=self.write, args=(stream, node, n)) for n, node in enumerate(nodes)]
        for thread in self.threads:
            thread.start()

    def write(self, stream, node, writer):
        for count in itertools.count():
            if self.stopped.is_set():
                return
            body = f"{writer} {count}"
            try:
                response = reopen(stream, node).append(body)
            except OSError, http.client.HTTPException:
                time.sleep(0.05)
                continue
            if response.status == 200:
                self.acknowledged.append((response.json()["start"]["seq_num"], body))
            elif response.status == 502:
                self.rejected.add(body)
                time.sleep(0.05)
            elif response.status != 503:
                self.errors.append(response)

    def wait_for_progress(self):
        count = len(self.acknowledged) + 10
        wait_until(lambda: len(self.acknowledged) >= count, "appends are acknowledged", 60)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stopped.set()
        for thread in self.threads:
            thread.join()

    def verify(self, stream):
        found = bodies(stream)
        assert not self.errors and len(set(found)) == len(found) and not self.rejected & set(found), self.errors
        assert [(seq_num, body) for seq_num, body in self.acknowledged if found[seq_num : seq_num + 1] != [body]] == []


@pytest.mark.parametrize("storage_class", full_except_first(reversed(CLASSES)))
def test_storage_class_needs_no_local_log(server, tmp_path, storage_class):
    assert not (tmp_path / "bucket" / "journal").exists(), "an unused class should have no journal"
    stream, count = basin_of(server, storage_class).create_stream(), 300
    for start in (0, count // 2):
        append(stream, range(start, start + count // 2))
        assert (
            metric(server, "extent_bytes_total", 0) < 1 << 20
            and metric(server, "extent_bytes_total", storage_class) > 100 << 20
        )
        assert server.resident_bytes() < millrace_process.memory_bound(server)
        server.kill()
        shutil.rmtree(tmp_path / "data" / f"{storage_class}.tmp")
        stream = reopen(stream, server.start())
    check(stream, 0, count)
    assert metric(server, "tier_reads_total", storage_class) > 0, (
        "the records exceed the log, so some must come from the tier"
    )
    end = int(time.time()) + 30
    for resource in (stream.basin.name, f"{stream.basin.name}/{stream.name}"):
        stored = stream.basin.send("GET", f"/metrics/{resource}?set=storage&start={end - 3600}&end={end}")
        assert (
            stored.status == 200
            and max(value for _, value in stored.json()["values"][0]["gauge"]["values"]) > 250_000_000
        ), stored
    # The journal holds no more than the log does.
    journal_bytes = lambda: sum(
        path.stat().st_size
        for path in tmp_path.glob(f"{'zone-0' if storage_class == 'express' else 'bucket'}/journal/*/*")
    )
    assert journal_bytes() < 16 * (16 << 20)
    assert stream.basin.send("DELETE", f"/basins/{stream.basin.name}").status == 202
    wait_until(
        lambda: metric(server, "streams", storage_class) == metric(server, "streams", 0) == 0,
        "the streams are deleted with their basin",
    )
    wait_until(lambda: stream.basin.send("GET", f"/basins/{stream.basin.name}").status == 404, "the basin is deleted")


def test_concurrent_creates_with_different_classes_yield_one_stream(server):
    basin = basin_of(server, "native")
    classes = ["native", *CLASSES] * 3
    with concurrent.futures.ThreadPoolExecutor(len(classes)) as pool:
        for round_ in range(6):
            # A native stream would usually win the race, so it takes part in only some rounds.
            wanted = [each for each in classes if each != "native" or round_ % 3 == 1]
            create = lambda each: basin.send("POST", "/streams", {"stream": "s", "config": {"storage_class": each}})
            responses = list(pool.map(create, wanted))
            assert sorted(response.status for response in responses) == [201] + [409] * (len(wanted) - 1), responses
            stream = basin.stream("s")
            assert (
                stream.send("GET").json()["storage_class"]
                == wanted[[response.status for response in responses].index(201)]
            )
            assert stream.append("first").json()["start"]["seq_num"] == 0 and names(basin) == (["s"], False)
            other = next(each for each in CLASSES if each != stream.send("GET").json()["storage_class"])
            changed = stream.send("PATCH", value={"storage_class": other})
            assert changed.status == 422 and "copy the records" in changed.json()["message"], changed
            assert stream.send("DELETE").status == 202
            assert stream.append("late").status in (404, 409)
            wait_until(
                lambda: stream.send("GET").status == 404 and names(basin) == ([], False), "the stream is deleted"
            )


def test_concurrent_appends_to_a_new_name_create_one_stream(server):
    basin = basin_of(server, "standard", create_stream_on_append=True)
    with concurrent.futures.ThreadPoolExecutor(20) as pool:
        responses = list(pool.map(lambda n: basin.stream("s").append(str(n)), range(20)))
    assert sorted(response.json()["start"]["seq_num"] for response in responses) == list(range(20)), responses


@pytest.mark.full
def test_delete_on_empty_leaves_no_listing_gap_and_no_claim(server):
    basin = basin_of(server, "express")
    for n in range(12):
        basin.create_stream(
            {"delete_on_empty": {"min_age_secs": 1}} if n % 4 else {"storage_class": "native" if n else None},
            f"s{n:02}",
        )
    wait_until(lambda: names(basin) == (["s00", "s04", "s08"], False), "the empty streams are deleted", 60)
    assert names(basin, "?limit=2") == (["s00", "s04"], True) and names(basin, "?limit=1&start_after=s00") == (
        ["s04"],
        True,
    )
    assert basin.create_stream({"storage_class": "native"}, "s01").append("x").status == 200
    wait_until(lambda: metric(server, "streams", 0) == 4, "the remaining claims are removed without any request", 90)


def test_deletion_of_an_incarnation_frees_the_name_and_spares_the_next_stream(server):
    basin = basin_of(server, "express")
    stream = basin.create_stream()
    old = stream.incarnation()
    assert stream.send("DELETE", old).status == 202
    wait_until(lambda: basin.send("POST", "/streams", {"stream": stream.name}).status == 201, "the name is free")
    assert stream.send("DELETE", old).code == "resource_already_exists"
    assert Cli(server.target).json("stream", "delete", "--prefix", f"{basin.name}/*", "--yes")["changed"] == 1


@pytest.mark.smoke
def test_class_with_missing_buckets_is_not_treated_as_empty(server, tmp_path):
    stream = basin_of(server, "express").create_stream()
    assert stream.append("first").status == 200
    correct = server.arguments
    other = [argument.replace("zone-", "other-") for argument in correct]
    for arguments, message in (
        (other, "in the tier, which is unreachable"),
        ([*SMALL, *buckets(tmp_path)[:2]], "is not configured on this server"),
    ):
        assert server.terminate() == 0
        server.arguments = arguments
        stream = reopen(stream, server.start())
        for response in (
            stream.append("second"),
            stream.basin.send("POST", "/streams", {"stream": stream.name, "config": {"storage_class": "native"}}),
        ):
            assert response.status == 502 and message in response.json()["message"], response
        assert names(stream.basin) == ([stream.name], False)
    assert server.terminate() == 0
    server.arguments = correct
    assert bodies(reopen(stream, server.start())) == ["first"]


@pytest.mark.parametrize("storage_class", CLASSES)
def test_class_with_a_corrupt_or_lost_journal_is_rebuilt_from_the_tier(server, tmp_path, storage_class):
    tool = lambda *arguments: subprocess.run(
        [millrace_process.binary(), "tier", *arguments], capture_output=True, text=True, timeout=60, check=False
    )
    _, tier, _, zones = buckets(tmp_path)
    stream = basin_of(server, storage_class).create_stream()
    append(stream, range(20))
    wait_until(lambda: metric(server, "tier_bytes_total", storage_class) > 20 * 700_000, "the tier has all records")
    # The catalog follows within seconds.
    time.sleep(3)
    assert server.terminate() == 0 and tool("verify", tier).returncode == 0
    if storage_class == "express":
        for zone in tmp_path.glob("zone-*"):
            shutil.rmtree(zone)
    else:
        last = max((tmp_path / "bucket/journal/standard").glob("*-*"))
        last.write_bytes(last.read_bytes()[::-1])
        for copy in tmp_path.glob("bucket/journal/standard/files/*-copy-*"):
            copy.unlink()
        assert f"{last.name} is corrupt" in tool("verify", tier).stderr
    stream = reopen(stream, server.start())
    assert stream.append("no").status == 502
    assert f'storage class unavailable; retrying class="{storage_class}"' in server.log_end()
    assert server.terminate() == 0
    rebuild = ["rebuild", tier, "--class", storage_class, "--express", zones, "--skip-seq-nums", "100"]
    assert "--accept-data-loss" in tool(*rebuild).stderr
    rebuilt = tool(*rebuild, "--accept-data-loss")
    assert rebuilt.returncode == 0 and f"{stream.name} has next sequence number 20" in rebuilt.stdout, rebuilt
    stream = reopen(stream, server.start())
    append(stream, range(120, 140))
    assert stream.basin.create_stream().append("new").status == 200
    server.kill()
    stream = reopen(stream, server.start())
    check(stream, 0, 20)
    check(stream, 120, 140)


def holders(folder, pattern, body):
    return [path for path in folder.glob(pattern) if path.is_file() and body.encode() in path.read_bytes()]


def test_a_rebuild_loses_only_the_records_without_an_intact_copy(tmp_path):
    journal = tmp_path / "bucket/journal/standard"
    with Millrace(tmp_path / "data", DRIVER, [*SMALL, *buckets(tmp_path)]) as server:
        basin = basin_of(server, "standard")
        holed, flipped = basin.create_stream(), basin.create_stream()
        for stream, body in [(holed, "before"), (flipped, "before"), (holed, "removed commit"), (holed, "after")]:
            assert stream.append(body).status == 200
        late = basin.create_stream()
        assert late.append("after").status == 200 and flipped.append("corrupt commit").status == 200
        assert server.terminate() == 0
        assert holders(journal, "files/*-copy-*", "corrupt commit"), "an orderly stop copies the last commit"
        for copy in journal.glob("files/*-copy-*"):
            copy.unlink()
        (removed,), (corrupt,) = holders(journal, "*", "removed commit"), holders(journal, "*", "corrupt commit")
        removed.unlink()
        corrupt.write_bytes(corrupt.read_bytes().replace(b"corrupt commit", b"corrupt commiT"))

        for check_command in (["tier", "verify"], ["restore", "--dry-run", "--from"]):
            checked = finish(spawn(*check_command, f"file:{tmp_path}/bucket"))
            assert checked.returncode == 65 and "tier rebuild --class standard" in checked.stderr, checked
            assert "continue from their journals" not in checked.stdout

        command = ["tier", "rebuild", f"file:{tmp_path}/bucket", "--class", "standard", "--accept-data-loss", *DENSE]
        rebuilt = finish(spawn(*command))
        assert rebuilt.returncode == 0 and removed.name in rebuilt.stdout and corrupt.name in rebuilt.stdout, rebuilt
        assert f"{holed.name} has next sequence number 3, and is missing 1 record" in rebuilt.stdout
        assert f"no intact copy: record 1 of {holed.name}" in rebuilt.stdout
        assert f"lost to corruption: record 1 of {flipped.name}" in rebuilt.stdout
        server.start()
        holed, flipped, late = (reopen(stream, server) for stream in (holed, flipped, late))
        assert (bodies(flipped), bodies(late)) == (["before"], ["after"])
        status = lambda: finish(spawn("cluster", "status", "--endpoint", server.target)).stdout
        assert finish(spawn("cluster", "scrub", "--endpoint", server.target)).returncode == 0
        wait_until(
            lambda: f"no intact copy exists of corrupt record 1 of stream `{holed.name}`" in status(), "the hole"
        )
        assert holed.read(seq_num=1).status == 500
        name = f"{basin.name}/{holed.name}"
        mark = ["cluster", "mark-lost", "--yes", name, 1, "--endpoint", server.target]
        # The class learns the tier's feature level shortly after the start.
        wait_until(lambda: finish(spawn(*mark)).returncode == 0, "the record is marked as lost")
        assert [holed.read(seq_num=at).json()["records"][0]["body"] for at in (0, 1)] == ["before", "after"]
        wait_until(lambda: holed.name not in status(), "the status no longer names the hole")


def test_a_corrupt_local_file_of_a_class_is_downloaded_again(tmp_path):
    with Millrace(tmp_path / "data", DRIVER, [*SMALL, *buckets(tmp_path)]) as server:
        stream = basin_of(server, "standard").create_stream()
        assert stream.append("sole record").status == 200
        # The restart empties the cache.
        server.kill()
        stream = reopen(stream, server.start())
        wait_until(lambda: metric(server, "streams", "standard") == 1, "the class is open")
        (segment,) = holders(server.data, "standard.tmp/*/*.seg", "sole record")
        with segment.open("r+b") as file:
            file.seek(file.read().index(b"sole record"))
            file.write(b"S")
        stream.read(seq_num=0)
        wait_until(lambda: not segment.exists(), "the shard drops its local files")
        assert bodies(stream) == ["sole record"]
        assert "a local file is corrupt" in server.log_end()


@pytest.mark.full
def test_a_class_survives_bad_objects_and_a_scrub_repairs_its_journal(server, tmp_path):
    bucket = tmp_path / "bucket"
    stream = basin_of(server, "standard").create_stream()
    assert stream.append("sole record").status == 200
    copies = "journal/standard/files/*-copy-*-????????"
    wait_until(lambda: holders(bucket, copies, "sole record"), "the commit has its second copy")
    server.kill()
    (commit,) = holders(bucket, "journal/standard/*-*", "sole record")
    for path in (commit, bucket / "journal/standard/begun", bucket / "place"):
        path.unlink()
    owner = bucket / "owner/00000001"
    owner.write_bytes(b"!" + owner.read_bytes()[1:])
    stream = reopen(stream, server.start())
    assert bodies(stream) == ["sole record"]

    copy = wait_until(lambda: next(bucket.glob("journal/standard/files/*.copy"), None), "a whole file", 60)
    copy.write_bytes(b"corrupt")
    scrub = [millrace_process.binary(), "cluster", "scrub", "--wait", "--endpoint", server.target]
    subprocess.run(scrub, check=True, capture_output=True, timeout=60)
    wait_until(lambda: not copy.exists() or copy.read_bytes() != b"corrupt", "the copy is repaired or replaced")


@pytest.mark.full
def test_bucket_faults_lose_no_journal_record(tmp_path):
    s3 = S3(millrace_process.free_port())
    server = Millrace(tmp_path / "data", DRIVER, [*SMALL, "--tier", f"s3://{BUCKET}/p", "--tier-flush", "1s"])
    s3.start()
    try:
        with FaultyProxy(millrace_process.free_port(), s3) as proxy:
            server.environment = proxy.environment
            with server:
                basin = basin_of(server, "standard")
                stream, native = basin.create_stream(), basin.create_stream({"storage_class": "native"})
                proxy.path_filter = "journal"
                with Writers(stream, [server] * 3) as writers:
                    writers.wait_for_progress()
                    proxy.always = "403"
                    wait_until(lambda: writers.rejected, "appends are rejected", 60)
                    assert native.append("as ever").status == 200
                    proxy.always = None
                    writers.wait_for_progress()
                    server.kill()
                    server.start()
                    writers.wait_for_progress()
                writers.verify(reopen(stream, server))
    finally:
        s3.stop()


@pytest.mark.parametrize("storage_class", CLASSES)
@pytest.mark.full
def test_class_moves_between_nodes_and_the_previous_owner_is_fenced(tmp_path, storage_class):
    with Cluster(tmp_path, DRIVER, [*SMALL, *buckets(tmp_path), "--tier-flush", "1s"]) as cluster:
        stream = basin_of(cluster.nodes[0], storage_class).create_stream()

        def owner():
            owners = lambda: [node for node in cluster.nodes if metric(node, "streams", storage_class) > 0]
            wait_until(lambda: len(owners()) == 1, "one node owns the class")
            return (owners() or [owner()])[0]

        with Writers(stream, cluster.nodes * 2) as writers:
            for disruption in ("kill", "pause", "stop", "pause"):
                writers.wait_for_progress()
                node = owner()
                if disruption == "pause":
                    node.process.send_signal(signal.SIGSTOP)
                    writers.wait_for_progress()
                    known = max(seq_num for seq_num, _ in list(writers.acknowledged))
                    threading.Timer(0.2, node.process.send_signal, [signal.SIGCONT]).start()
                    tail = reopen(stream, node).send("GET", "/records/tail")
                    assert tail.status == 502 or tail.json()["tail"]["seq_num"] > known, tail
                else:
                    node.kill() if disruption == "kill" else node.terminate()
                    writers.wait_for_progress()
                    node.start()
                cluster.wait()
        for node in cluster.nodes:
            writers.verify(reopen(stream, node))
        # Sessions reach the shard through another node. Pin the shard first, because a move would end them.
        cluster.move_all_leaders_to(cluster.nodes[0])
        node = cluster.nodes[1]
        wait_until(
            lambda: owner() is cluster.nodes[0] and reopen(stream, node).send("GET").status == 200,
            "the shard settles on the first node",
        )
        with (
            raw_http.Session.read(reopen(stream, node), tail_offset=0) as reader,
            raw_http.Session.append(reopen(stream, node)) as writer,
        ):
            reader.read_head(), writer.read_head()
            writer.send_frame(raw_http.append_input([raw_http.Encoded(raw_http.append_record(b"last"))]))
            seq_num = writer.read_ack()["start"]["seq_num"]
            while not (records := raw_http.read_batch(reader.read_frame()[1])["records"]):
                pass
            assert (records[-1]["seq_num"], records[-1]["body"]) == (seq_num, b"last")


@pytest.mark.full
def test_class_shards_can_be_added_under_load_but_not_removed(tmp_path):
    shards, extra_flags = ["standard", "standard-1", "standard-2"], ["--class-shards", "3"]
    with Cluster(tmp_path, DRIVER, [*SMALL, *buckets(tmp_path), "--tier-flush", "1s"]) as cluster:
        basin = basin_of(cluster.nodes[0], "standard")
        counts = lambda: [[metric(node, "streams", shard) for node in cluster.nodes] for shard in shards]
        old = basin.create_stream(name="old")
        with Writers(old, cluster.nodes) as writers:
            for number, node in enumerate(cluster.nodes):
                assert not list(tmp_path.glob("bucket/journal/standard-*")), (
                    "new shards must wait until all nodes are configured for them"
                )
                assert node.terminate() == 0
                node.arguments += extra_flags
                node.spawn()
                cluster.wait()
                writers.wait_for_progress()
                for n in range(4 if number < 2 else 0):
                    wait_until(
                        lambda: basin.send("PUT", f"/streams/early-{number}-{n}").status in (200, 201),
                        "the stream is created",
                    )
        writers.verify(old)
        all_names = [f"s{n:02}" for n in range(40)]
        for name in all_names:
            wait_until(lambda: basin.send("PUT", f"/streams/{name}").status in (200, 201), "the stream is created")
        is_spread = lambda: all(sum(map(bool, line)) == 1 for line in [*counts(), *zip(*counts())])
        wait_until(is_spread, "each node owns one shard", 60)
        assert names(basin, "?prefix=s") == (all_names, False)
        # Shards publish their gauges periodically.
        wait_until(lambda: sum(map(sum, counts())) == 49, "the gauges count all streams")

        # Every stream is reachable through every node, even after the owner of its shard is lost.
        lost = cluster.nodes[counts()[2].index(max(counts()[2]))]
        survivors = [node for node in cluster.nodes if node is not lost]
        for name in all_names:
            assert reopen(basin.stream(name), lost).append(name).status == 200
        lost.kill()
        for name, node in zip(all_names, itertools.cycle(survivors)):
            assert bodies(reopen(basin.stream(name), node)) == [name]

        lowered = subprocess.run(
            [millrace_process.binary(), "serve", "--data", lost.data, *lost.arguments[:-2]],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert lowered.returncode == 2 and "Set --class-shards to at least 3" in lowered.stderr, lowered
        lost.spawn()
        cluster.wait()
        wait_until(is_spread, "each node owns one shard again", 60)
        assert basin.send("DELETE", f"/basins/{basin.name}").status == 202
        wait_until(lambda: basin.send("GET", f"/basins/{basin.name}").status == 404, "the basin is deleted", 60)
        wait_until(lambda: sum(map(sum, counts())) == 0, "all streams are deleted")
        assert not any(re.search("this version (cannot decode|does not)", node.log_end()) for node in cluster.nodes)
