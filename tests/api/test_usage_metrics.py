"""Tests account and basin usage metrics. Each operation is counted once, for any protocol, and survives restarts."""

import pathlib
import time

import pytest

from harness.protocols import raw_http
from harness.protocols.append_many import Call
from harness.servers import millrace_process

pytestmark = pytest.mark.millrace_only

DAY = 86_400
RECORDS = [{"body": "twelve bytes"}] * 3
# The metered size of a record is 8 bytes plus its body.
METERED = 3 * (8 + 12)


def now():
    return int(time.time())


def metric_set(account, path, name, **options):
    query = {"set": name, "start": now() - 3600, "end": now() + 30, **options}
    response = account.send("GET", path + "?" + "&".join(f"{k}={v}" for k, v in query.items()))
    assert response.status == 200, response
    return response.json()["values"]


def totals(metrics):
    return {m["accumulation"]["name"]: sum(n for _, n in m["accumulation"]["values"]) for m in metrics}


def eventually(fetch, expected):
    """Polls until `fetch` returns `expected`. Workers publish their counters every two seconds."""
    deadline = time.monotonic() + 10
    while (got := fetch()) != expected and time.monotonic() < deadline:
        time.sleep(0.2)
    assert got == expected


@pytest.fixture
def server(tmp_path):
    with millrace_process.Millrace(tmp_path / "data", arguments=["--storage-class-fallback"]) as server:
        yield server


def generate_usage(server):
    """Creates a basin and runs two appends, an append session, two reads and a read session on it."""
    account = raw_http.Account(server.target)
    basin = account.create_basin()
    stream = basin.create_stream()
    for _ in range(2):
        assert stream.send("POST", "/records", {"records": RECORDS}).status == 200
    with raw_http.Session.append(stream) as session:
        session.send_frame(raw_http.append_input([b"twelve bytes"] * 3))
        session.finish_body()
        assert session.read_head() == 200
        session.read_rest()
    for _ in range(2):
        assert len(stream.read(seq_num=0, count=3).json()["records"]) == 3
    with raw_http.Session.read(stream, seq_num=0, count=3) as session:
        assert session.read_head() == 200
        session.read_rest()
    return account, basin


def test_metered_usage_matches_the_operations(server):
    account, basin = generate_usage(server)
    path = f"/metrics/{basin.name}"
    zero = {"standard": 0, "express": 0}
    eventually(lambda: totals(metric_set(account, path, "append-throughput")), {**zero, "native": 3 * METERED})
    assert totals(metric_set(account, path, "read-throughput")) == {"read": 3 * METERED}
    assert totals(metric_set(account, path, "read-ops")) == {"streaming": 1, "unary": 2}
    # Each request here uses its own connection, and one minute of appends on a connection counts as one operation.
    assert totals(metric_set(account, path, "append-ops")) == {**zero, "native": 3}
    assert totals(metric_set(account, path, "basin-ops")) == {"create-stream": 1, "append": 3, "read": 3}
    operations = totals(metric_set(account, "/metrics", "account-ops"))
    assert operations["create-basin"] == 1 and operations["basin-metrics"] >= 1
    assert metric_set(account, "/metrics", "active-basins") == [
        {"label": {"name": "active_basins", "values": [basin.name]}}
    ]
    usage = metric_set(account, "/metrics", "estimated-billable-usage")
    assert usage == [{"accumulation": {"name": "total", "unit": "usd", "interval": "hour", "values": []}}]


def test_entries_of_a_multiplexed_append_are_metered_like_single_appends(server):
    account = raw_http.Account(server.target)
    basins = [account.create_basin() for _ in range(3)]
    singles, over_http, over_grpc = ([basin.create_stream() for _ in range(5)] for basin in basins)

    def entries(streams):
        return [(number, {"basin": each.basin.name, "stream": each.name}) for number, each in enumerate(streams)]

    for stream in singles:
        assert stream.send("POST", "/records", {"records": RECORDS}).status == 200
    body = {"entries": [{"id": id, **names, "append": {"records": RECORDS}} for id, names in entries(over_http)]}
    assert account.send("POST", "/appends", body).body.count(b'"ack"') == 5
    with Call(server.target) as call:
        records = [{"body": record["body"].encode()} for record in RECORDS]
        call.send(*({"id": id, "append": {**names, "records": records}} for id, names in entries(over_grpc)))
        assert all(next(call.results).HasField("ack") for _ in over_grpc)

    def usage(basin):
        sets = ("append-throughput", "append-ops", "basin-ops")
        return [totals(metric_set(account, f"/metrics/{basin.name}", name)) for name in sets]

    zero = {"standard": 0, "express": 0}
    expected = [{**zero, "native": 5 * METERED}, {**zero, "native": 5}, {"create-stream": 5, "append": 5}]
    eventually(lambda: [usage(basin) for basin in basins], [expected] * 3)


def test_throughput_is_reported_per_storage_class(server):
    account = raw_http.Account(server.target)
    basin = account.create_basin()
    for name in ["express", "standard", "native", None]:
        stream = basin.create_stream({"storage_class": name})
        assert stream.send("POST", "/records", {"records": RECORDS}).status == 200
    expected = {"express": METERED, "standard": METERED, "native": 2 * METERED}
    eventually(lambda: totals(metric_set(account, f"/metrics/{basin.name}", "append-throughput")), expected)


def gauge(metrics):
    (metric,) = metrics
    assert (metric["gauge"]["name"], metric["gauge"]["unit"]) == ("metered_size", "bytes")
    return metric["gauge"]["values"]


def test_storage_is_a_gauge_per_basin_and_stream(server):
    account = raw_http.Account(server.target)
    basin = account.create_basin()
    first, second = basin.create_stream(), basin.create_stream()
    for stream, batches in [(first, 1), (second, 2)]:
        for _ in range(batches):
            assert stream.send("POST", "/records", {"records": RECORDS}).status == 200
    path = f"/metrics/{basin.name}"

    def stream_storage(stream):
        return gauge(metric_set(account, f"{path}/{stream.name}", "storage"))

    def basin_storage():
        return gauge(metric_set(account, path, "storage", start=now() - 7200))

    ((at, stored),) = stream_storage(second)
    assert stored == 2 * METERED and at % 60 == 0 and now() - 120 < at <= now()
    ((at, stored),) = basin_storage()
    assert stored == 3 * METERED and at % 3600 == 0
    # Storage history is not kept for streams, so a past range is empty.
    assert gauge(metric_set(account, f"{path}/{second.name}", "storage", start=now() - 7200, end=now() - 3600)) == []
    assert gauge(metric_set(account, f"{path}/no-such-stream", "storage")) == []
    assert gauge(metric_set(account, "/metrics/no-such-basin-here", "storage")) == []

    trim = {"records": [{"headers": [["", "dHJpbQ=="]], "body": "AAAAAAAAAAc="}]}
    assert second.send("POST", "/records", trim, {"s2-format": "base64"}).status == 200
    assert stream_storage(second)[0][1] == 0
    assert first.send("DELETE", "").status == 202

    server.terminate()
    server.start()
    account = raw_http.Account(server.target)
    assert stream_storage(second)[0][1] == 0
    second = raw_http.Basin(server.target, basin.name).stream(second.name)
    assert second.send("POST", "/records", {"records": RECORDS}).status == 200
    assert stream_storage(second)[0][1] == METERED


def test_stored_bytes_are_sampled_at_start_up_and_persisted(server):
    account = raw_http.Account(server.target)
    basin = account.create_basin()
    stream = basin.create_stream()
    assert stream.send("POST", "/records", {"records": RECORDS}).status == 200
    server.terminate()
    server.start()
    account = raw_http.Account(server.target)
    day = pathlib.Path(server.data) / "meters"

    def written():
        return any(f"\t{basin.name}\tstored-bytes\t{METERED}\t" in file.read_text() for file in day.glob("*.tsv"))

    # The file is written at shutdown at the latest.
    server.terminate()
    assert written()


def test_points_are_aggregated_by_interval(server):
    account, basin = generate_usage(server)
    path = f"/metrics/{basin.name}"
    eventually(lambda: totals(metric_set(account, path, "read-throughput")), {"read": 3 * METERED})
    for interval, secs in [("minute", 60), ("hour", 3600), ("day", DAY)]:
        (metric,) = metric_set(account, path, "read-throughput", interval=interval, start=now() - 2 * DAY)
        points = metric["accumulation"]["values"]
        assert metric["accumulation"]["interval"] == interval and all(at % secs == 0 for at, _ in points)
    assert (
        metric_set(account, path, "read-ops", start=now() - 7200, end=now() - 3600)[0]["accumulation"]["values"] == []
    )


def test_metered_usage_survives_a_restart(server):
    account, basin = generate_usage(server)
    path = f"/metrics/{basin.name}"
    eventually(lambda: totals(metric_set(account, path, "read-throughput")), {"read": 3 * METERED})
    server.terminate()
    day = pathlib.Path(server.data) / "meters" / f"{now() // DAY}.tsv"
    assert f"\t{basin.name}\tread-bytes\t" in day.read_text()
    # Simulate a crash in the middle of writing a line.
    with open(day, "a") as file:
        file.write(f"{now() // 60}\t{basin.name}\tread-bytes\t99")
    server.start()
    account = raw_http.Account(server.target)
    assert totals(metric_set(account, path, "read-throughput")) == {"read": 3 * METERED}


BAD = [
    ("/metrics", "set=active-basins", 422, "invalid"),
    ("/metrics", "set=active-basins&start=20&end=10", 422, "invalid"),
    ("/metrics", f"set=account-ops&start=10&end={now() + 3600}", 422, "invalid"),
    ("/metrics", f"set=account-ops&start={now() - 91 * DAY}&end={now()}", 422, "invalid"),
    ("/metrics", f"set=estimated-billable-usage&start={now() - DAY}&end={now()}&interval=minute", 422, "invalid"),
    ("/metrics", "set=storage&start=10&end=20", 400, "bad_query"),
    ("/metrics", "start=10&end=20", 400, "bad_query"),
    ("/metrics", "set=account-ops&start=x&end=20", 400, "bad_query"),
    ("/metrics/some-basin-name", "set=append-ops&start=10&end=20&interval=year", 400, "bad_query"),
    ("/metrics/some-basin-name", "set=storage&start=10&end=20&interval=minute", 422, "invalid"),
    ("/metrics/some-basin-name/s", "set=storage&start=10&end=20&interval=hour", 422, "invalid"),
    ("/metrics/BAD", "set=append-ops&start=10&end=20", 400, "bad_path"),
]


# Parallel workers must agree on the test IDs, and some queries contain the current time.
@pytest.mark.parametrize("path,query,status,code", BAD, ids=map(str, range(len(BAD))))
def test_invalid_query_returns_an_error_with_a_message(account, path, query, status, code):
    response = account.send("GET", f"{path}?{query}")
    assert (response.status, response.code) == (status, code), response
    assert response.json()["message"]
