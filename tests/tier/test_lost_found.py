"""A Standard stream whose name belongs to a Native one after a start on old copies of the directories."""

import base64
import shutil

import pytest

from harness.commands import backups, guides
from harness.protocols import raw_http
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_process import Millrace, wait_until

SMALL = ["--shards", "1", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "256MiB"]
KEY = {"s2-encryption-key": base64.b64encode(bytes(range(32))).decode()}
LOST_FOUND = "millrace-lost-found"
SET_ASIDE = "standard/1/chat-basin.1/chat"


def tier_arguments(folder):
    return [*SMALL, "--tier", f"file:{folder}/tier", "--tier-flush", "1s"]


def chat_basin(server):
    return raw_http.Basin(server.target, "chat-basin")


def bodies(stream, headers=None):
    response = stream.read({**KEY, **(headers or {})}, seq_num=0)
    assert response.status == 200, response
    return [record["body"] for record in response.json()["records"]]


def create(basin, storage_class, body):
    value = {"stream": "chat", "config": {"storage_class": storage_class}}
    wait_until(lambda: basin.send("POST", "/streams", value).status == 201, "the name is free")
    assert basin.stream("chat").append(body, headers=KEY).status == 200


def replace(basin, storage_class, body):
    assert basin.stream("chat").send("DELETE").status == 202
    create(basin, storage_class, body)


def copy_directories(nodes, source, destination):
    for node in nodes:
        node.kill_running()
    for node in nodes:
        shutil.rmtree(f"{node.data}{destination}", ignore_errors=True)
        shutil.copytree(f"{node.data}{source}", f"{node.data}{destination}")


def names(basin):
    response = basin.send("GET", "/streams")
    return [stream["name"] for stream in response.json()["streams"]] if response.status == 200 else response


def status(node):
    return backups.finish(backups.spawn("cluster", "status", "--endpoint", node.target)).stdout


def check_access(target):
    account = raw_http.Account(target)
    lost_found = raw_http.Basin(target, LOST_FOUND)
    stream = lost_found.stream(SET_ASIDE)

    def reader(basins, streams):
        scope = {"basins": basins, "streams": streams, "ops": ["read", "list-streams"]}
        issued = account.send("POST", "/access-tokens", {"id": raw_http.unique("reader"), "scope": scope})
        return {"authorization": "Bearer " + issued.json()["access_token"]}

    everything = {"prefix": ""}
    for headers in (
        reader({"exact": "chat-basin"}, everything),
        reader({"exact": LOST_FOUND}, everything),
        reader({"prefix": "m"}, everything),
        reader(everything, {"prefix": "s"}),
    ):
        assert stream.read({**KEY, **headers}, seq_num=0).status == 403
        assert lost_found.send("GET", "/streams", headers=headers).status == 403
    assert bodies(stream, reader(everything, everything)) == ["standard"]
    assert stream.append("more", headers=KEY).status == 403
    assert account.send("POST", "/basins", {"basin": LOST_FOUND}).status == 422


def check_both_streams(basin, nodes):
    lost_found = RetryingBasin(basin.target, LOST_FOUND)
    wait_until(lambda: names(lost_found) == [SET_ASIDE], "the Standard stream is set aside", 60)
    wait_until(lambda: SET_ASIDE in status(nodes[0]), "the status names the stream")
    assert any(SET_ASIDE in node.log_end(1 << 20) for node in nodes)
    assert bodies(basin.stream("chat")) == ["native"]
    replace(basin, "standard", "new")
    assert bodies(basin.stream("chat")) == ["new"]
    assert bodies(lost_found.stream(SET_ASIDE)) == ["standard"]
    check_access(basin.target)
    assert lost_found.stream(SET_ASIDE).send("DELETE").status == 202
    wait_until(lambda: names(lost_found) == [] and LOST_FOUND not in status(nodes[0]), "the stream is gone")


@pytest.mark.full
def test_a_server_keeps_both_streams_and_shows_the_other_one_only_to_readers_of_everything(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, tier_arguments(tmp_path)) as server:
        basin = raw_http.Account(server.target).create_basin({"stream_cipher": "aegis-256"}, "chat-basin")
        create(basin, "native", "native")
        copy_directories([server], "", ".copy")
        server.start()
        replace(chat_basin(server), "standard", "standard")
        copy_directories([server], ".copy", "")
        server.arguments = [*server.arguments, "--accept-data-loss"]
        server.start()
        check_both_streams(chat_basin(server), [server])


@pytest.mark.full
def test_a_cluster_keeps_both_streams_after_an_abandonment(tmp_path, driver):
    cluster = Cluster(tmp_path, driver, tier_arguments(tmp_path))
    cluster.groups_count = 2
    with cluster:
        target = cluster.nodes[0].target
        raw_http.Account(target).create_basin({"stream_cipher": "aegis-256"}, "chat-basin")
        basin = RetryingBasin(target, "chat-basin")
        create(basin, "native", "native")
        copy_directories(cluster.nodes, "", ".copy")
        for node in cluster.nodes:
            node.spawn()
        cluster.wait()
        replace(basin, "standard", "standard")
        copy_directories(cluster.nodes, ".copy", "")
        for node in cluster.nodes:
            node.spawn()
        wait_until(lambda: all(node.is_halted() for node in cluster.nodes), "all nodes halt", 60)
        abandon = backups.spawn("tier", "abandon", f"file:{tmp_path}/tier", "--accept-data-loss", "--json")
        backups.succeeded(backups.finish(abandon))
        cluster.wait()
        check_both_streams(basin, cluster.nodes)


@pytest.mark.full
def test_the_streams_of_a_recreated_basin_stay_readable(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, tier_arguments(tmp_path)) as server:
        raw_http.Account(server.target).create_basin(name="chat-basin")
        copy_directories([server], "", ".copy")
        account = raw_http.Account(server.start().target)
        assert account.send("DELETE", "/basins/chat-basin").status == 202
        value = {"basin": "chat-basin", "config": {"stream_cipher": "aes-256-gcm"}}
        wait_until(lambda: account.send("POST", "/basins", value).status == 201, "the name is free")
        create(chat_basin(server), "standard", "standard")
        copy_directories([server], ".copy", "")
        server.arguments = [*server.arguments, "--accept-data-loss"]
        server.start()
        lost_found = raw_http.Basin(server.target, LOST_FOUND)
        wait_until(lambda: names(lost_found) == ["standard/1/.2/chat"], "the stream is set aside")
        assert names(chat_basin(server)) == []
        assert bodies(lost_found.stream("chat-basin@standard/1/.2/chat")) == ["standard"]


@pytest.mark.full
@pytest.mark.guide("guides/restore.md", "Collect streams that have lost their names")
def test_an_operator_collects_a_compacted_stream_that_outlives_its_former_basin(guide, tmp_path, driver):
    with Millrace(tmp_path / "data", driver, tier_arguments(tmp_path)) as server:
        raw_http.Account(server.target).create_basin(name="chat-basin").create_stream(name="chat")
        copy_directories([server], "", ".copy")
        basin = chat_basin(server.start())
        assert basin.stream("chat").send("DELETE").status == 202
        compaction = {"key_header": "key", "min_dirty_ratio": 0, "min_dirty_bytes": 0}
        value = {"stream": "chat", "config": {"storage_class": "standard", "compaction": compaction}}
        wait_until(lambda: basin.send("POST", "/streams", value).status == 201, "the name is free")
        records = [{"headers": [["key", "a"]], "body": body} for body in ("old", "new")]
        assert basin.stream("chat").append_records(records).status == 200
        wait_until(lambda: len(basin.stream("chat").read(seq_num=0).json()["records"]) == 1, "it is compacted", 60)
        copy_directories([server], ".copy", "")
        server.arguments = [*server.arguments, "--accept-data-loss"]
        account = raw_http.Account(server.start().target)
        lost_found = raw_http.Basin(server.target, LOST_FOUND)
        wait_until(lambda: names(lost_found) == [SET_ASIDE], "the stream is set aside")
        assert account.send("DELETE", "/basins/chat-basin").status == 202
        wait_until(lambda: account.send("GET", "/basins/chat-basin").status == 404, "the former basin is gone")

        environment = {"S2_ACCOUNT_ENDPOINT": server.target, "S2_BASIN_ENDPOINT": server.target}
        output = guides.shell(guide.script(), tmp_path, {"standard/17/my-basin.3/chat": SET_ASIDE}, environment)
        assert SET_ASIDE in output
        assert (tmp_path / "chat.txt").read_text() == "new\n"
        wait_until(lambda: names(lost_found) == [], "the stream is gone")
