"""The writers and members in clients/examples survive the death of a leader. The console's tests run follow.html."""

import contextlib
import re

import pytest

from client_proxies import Relay
from client_workload import stored_bodies
from example_programs import Program, deliveries, python_command, typescript_command
from millrace_cluster import RetryingBasin
from millrace_process import wait_until
from official_clients import ANY_STREAM
from raw_subscription import create_consumer, lag, streams_of, wait_for_members

pytestmark = pytest.mark.millrace_only

STREAMS = [f"s{number}" for number in range(3)]
LINES = [f"line-{number}" for number in range(300)]


@pytest.fixture(params=["python", "typescript"])
def command(request, tmp_path):
    return python_command if request.param == "python" else lambda name: typescript_command(name, tmp_path)


def test_each_line_is_stored_once_and_delivered_although_the_leader_is_killed(cluster, command):
    leader, *others = cluster.nodes
    basin = RetryingBasin.create(others[0].target)
    streams = [basin.create_stream(name=name) for name in STREAMS]
    create_consumer(basin)
    cluster.move_leader(ANY_STREAM, leader)
    endpoints = [node.target for node in cluster.nodes]
    with contextlib.ExitStack() as stack:
        members = [stack.enter_context(Program(command("member"), endpoints, basin.name, "c")) for _ in range(2)]
        writers = [stack.enter_context(Program(command("writer"), endpoints, basin.name, name)) for name in STREAMS]
        wait_for_members(basin, 2)
        for writer in writers:
            writer.send(*LINES)
        writers[0].wait_for_lines(20)
        leader.kill_running()
        for writer in writers:
            writer.wait_for_lines(len(LINES))
            assert [int(seq_num) for (seq_num,) in writer.lines] == list(range(len(LINES)))
        wait_until(lambda: lag(basin)["records_behind"] == 0, "the members have committed everything")
        for member in members:
            member.stop()
    assert [stored_bodies(stream) for stream in streams] == [LINES] * len(STREAMS)
    assert set(deliveries(members)) == {(name, seq_num) for name in STREAMS for seq_num in range(len(LINES))}


def test_a_line_whose_response_is_lost_is_stored_once(target, stream, command):
    with Relay(target) as relay, Program(command("writer"), [relay.target], stream.basin.name, stream.name) as writer:
        writer.send("first")
        writer.wait_for_lines(1)
        relay.drop_next_response()
        writer.send("second", "third")
        writer.wait_for_lines(3)
    assert stored_bodies(stream) == ["first", "second", "third"]


def failing_member(command, folder):
    """Returns the command of a copy of the member whose work fails for the body `bad`."""
    interpreter, path = command("member")
    output, check = {
        ".py": (r"^    print\(stream, ", '    assert record["body"] != "bad", "a bad record"\n'),
        ".mjs": (r"^  console\.log\(", '  if (record.body === "bad") throw new Error("a bad record");\n'),
    }[path.suffix]
    source, count = re.subn(output, lambda found: check + found[0], path.read_text(), flags=re.M)
    assert count == 1
    copy = folder / f"failing{path.suffix}"
    copy.write_text(source)
    return [interpreter, copy]


def test_an_exception_holds_back_only_its_stream(account, command, tmp_path):
    basin = account.create_basin({"create_stream_on_append": True})
    create_consumer(basin)
    assert basin.stream("failing").append("good", "bad", *LINES).status == 200
    assert basin.stream("other").append(*LINES).status == 200
    with Program(failing_member(command, tmp_path), [basin.target], basin.name, "c") as member:

        def is_blocked_alone():
            streams = streams_of(basin)
            return list(streams) == ["failing"] and streams["failing"]["position"] == 1 and streams["failing"]

        wait_until(lambda: (is_blocked_alone() or {}).get("failure", {}).get("attempts", 0) >= 2, "two failures")
        assert "a bad record" in streams_of(basin)["failing"]["failure"]["reason"]
        assert {seq_num for name, seq_num in deliveries([member]) if name == "failing"} == {0}
        member.stop()
