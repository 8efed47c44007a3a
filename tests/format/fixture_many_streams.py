"""The content of the fixture whose Raft groups have so many streams that they upload catalog deltas."""

import concurrent.futures

from fixture_content import SPREAD_STREAMS_COUNT, append_and_read, create_basin
from fixture_servers import GROUPS_COUNT, Client, succeed
from fixture_state import VARYING, read_stream

BASIN = f"many{VARYING}"
NAMES = [f"stream-{number:04}" for number in range(600 * GROUPS_COUNT)]
APPENDED = NAMES[:SPREAD_STREAMS_COUNT]
DELETED = NAMES[-SPREAD_STREAMS_COUNT:]
CREATED = [f"later-{number:04}" for number in range(SPREAD_STREAMS_COUNT)]


def create(server):
    basin = create_basin(server, BASIN, create_stream_on_append=True)
    with concurrent.futures.ThreadPoolExecutor(16) as threads:
        list(threads.map(lambda name: succeed(basin.stream(name).append("first")), NAMES))


def change(server):
    basin = Client(server, BASIN)
    for name in [*APPENDED, *CREATED]:
        succeed(basin.stream(name).append("later"))
    for name in DELETED:
        basin.call("DELETE", f"/streams/{name}")


def check(server):
    """Checks the streams that have changed since the base catalogs, and one that has not."""
    basin, listed = Client(server, BASIN), []
    while page := basin.call("GET", f"/streams?start_after={listed[-1]['name'] if listed else ''}")["streams"]:
        listed += page
    assert {each["name"] for each in listed if not each.get("deleted_at")} == {*NAMES, *CREATED} - set(DELETED)
    expected = (
        dict.fromkeys(APPENDED, ["first", "later"]) | dict.fromkeys(CREATED, ["later"]) | {NAMES[1000]: ["first"]}
    )
    for name, bodies in expected.items():
        assert [record["body"] for record in read_stream(basin.stream(name))["records"]] == bodies, name
    append_and_read(basin.stream(NAMES[1000]), "upgraded")
