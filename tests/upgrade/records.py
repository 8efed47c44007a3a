"""The streams of the upgrade tests."""

from harness.commands.backups import SKIPPED
from harness.servers.millrace_cluster import RetryingBasin

# The clients use this basin.
BASIN = "upgrade-load"
NATIVE = [f"native-{number}" for number in range(4)]
NATIVE_OF_GO = "go"
STANDARD = "standard"
# The steps use this basin, which has no consumer.
STEPS_BASIN = "upgrade-steps"
FILLERS = [f"filler-{number}" for number in range(4)]
# These streams share chunks of several units. A group uploads deltas from about 440 streams on.
SMALL = [f"small-{number:03}-".ljust(200, "n") for number in range(960)]


def basin(node, name=BASIN):
    return RetryingBasin(node.target, name)


def read(node, name, basin_name=BASIN):
    """Returns the sequence number and the body of each record of a stream."""
    stream, pairs, start = basin(node, basin_name).stream(name), [], 0
    tail = stream.tail()["seq_num"]
    while start < tail and (batch := read_batch(stream, seq_num=start)):
        pairs += batch
        start = batch[-1][0] + 1
    return pairs


def read_batch(stream, **query):
    response = stream.read(**query)
    # A read at the tail has status 416.
    assert response.status in (200, 416), response
    return [(record["seq_num"], record["body"]) for record in response.json().get("records", [])]


def append(stream, *records):
    """Appends records exactly once to a stream without other writers. Returns the sequence number of the first."""
    tail = stream.tail()["seq_num"]
    response = stream.append_records(records, match_seq_num=tail)
    assert response.status == 200 or stream.tail()["seq_num"] == tail + len(records), response
    return tail


def list_small_streams(node):
    listed = basin(node, STEPS_BASIN).send("GET", "/streams?prefix=small-").json()["streams"]
    return [stream["name"] for stream in listed]


def write_before_skip(node):
    """Creates the basins and the Native streams, on the server whose backup the deployment restores."""
    for name in (BASIN, STEPS_BASIN):
        RetryingBasin.create(node.target, name)
    for name in [*NATIVE, NATIVE_OF_GO]:
        basin(node).create_stream(name=name)
    for name in ("ends-with-skip", "contains-skip", *FILLERS):
        append(basin(node, STEPS_BASIN).create_stream(name=name), {"body": "before"})


def write_after_skip(node):
    append(basin(node, STEPS_BASIN).stream("contains-skip"), {"body": "after"})


def check_skips(node):
    """Reads across skipped sequence numbers: from the start, from inside the skip, by time, and from the tail."""
    before, after = (0, "before"), (1 + SKIPPED, "after")
    for name, expected in {"ends-with-skip": [before], "contains-skip": [before, after]}.items():
        stream = basin(node, STEPS_BASIN).stream(name)
        assert stream.tail()["seq_num"] > SKIPPED
        assert read(node, name, STEPS_BASIN) == expected
        assert read_batch(stream, seq_num=SKIPPED // 2) == expected[1:]
        first_timestamp = stream.read(seq_num=0).json()["records"][0]["timestamp"]
        assert read_batch(stream, timestamp=first_timestamp + 1) == expected[1:]
        assert read_batch(stream, tail_offset=1) == expected[-1:]
