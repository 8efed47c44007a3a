"""Limits on the number of basins and streams apply to every way of creating them, and never remove existing ones."""

import json
import time

import raw_grpc
import raw_http

FAILED_PRECONDITION = 9
BASINS_MAX = 3


def refused(answer):
    """Asserts S2's quota error, with a message that gives the limit and the remedy."""
    assert (answer.status, answer.json()["code"]) == (403, "quota_exhausted"), answer
    message = answer.json()["message"]
    assert f"no more than {BASINS_MAX} basins" in message and "basins-max" in message and "delete" in message, message


def first_form(server, basin):
    value = json.dumps({"records": [{"body": "aGVsbG8="}]}).encode()
    return raw_http.request(server.target, "POST", f"/v1/{basin}/some-stream", {}, value)


def make_by_grpc(server, basin):
    request = raw_grpc.framed(raw_http.block(1, basin.encode()))
    return raw_grpc.call(server.target, "/s2.v1alpha.AccountService/CreateBasin", request, {"authorization": "Bearer any"})


def test_a_stream_too_many_is_refused_and_another_may_take_its_place(serve):
    basin = raw_http.Account(serve("--shards", "1", "--streams-max", "2").target).create_basin({"create_stream_on_append": True})
    for name in ("a", "b"):
        assert basin.create_stream(name=name).append("x").status == 200
    for answer in (basin.send("POST", "/streams", {"stream": "c"}), basin.send("PUT", "/streams/c", {}), basin.stream("c").append("x")):
        assert (answer.status, answer.json()["code"]) == (403, "quota_exhausted") and "streams-max" in answer.json()["message"], answer
    assert basin.stream("a").append("still served").status == 200
    assert basin.stream("b").send("DELETE").status == 202
    deadline = time.monotonic() + 20
    while basin.stream("c").append("x").status != 200:
        assert time.monotonic() < deadline, "deleting a stream did not free its quota"
        time.sleep(0.05)


def test_a_basin_too_many_is_refused_by_every_way_to_make_one(serve):
    server = serve("--basins-max", str(BASINS_MAX))
    account = raw_http.Account(server.target)
    kept = account.create_basin()
    stream = kept.create_stream()
    assert first_form(server, "by-the-first-form").status == 200
    assert make_by_grpc(server, "made-by-grpc").status == 0

    def all_are_refused():
        refused(account.send("POST", "/basins", {"basin": "one-too-many"}))
        refused(account.send("PUT", "/basins/one-too-many", {}))
        refused(first_form(server, "one-too-many"))
        answer = make_by_grpc(server, "one-too-many")
        assert answer.status == FAILED_PRECONDITION and "basins-max" in answer.message, answer.message
        assert account.send("GET", "/basins/one-too-many").status == 404

    all_are_refused()
    assert account.send("PUT", f"/basins/{kept.name}", {}).status in (200, 204), "existing basins stay configurable"
    assert first_form(server, "by-the-first-form").status == 200
    server.kill()
    server.start()
    account.target = server.target
    all_are_refused()
    # Lowering the limit below the current count removes nothing.
    server.terminate()
    server.arguments = ["--basins-max", "1"]
    server.start()
    account.target = kept.target = server.target
    names = [basin["name"] for basin in account.send("GET", "/basins").json()["basins"]]
    assert len(names) == BASINS_MAX and kept.name in names, names
    assert kept.stream(stream.name).append("still served").status == 200
    assert "no more than 1 basins" in account.send("POST", "/basins", {"basin": "one-too-many"}).json()["message"]
