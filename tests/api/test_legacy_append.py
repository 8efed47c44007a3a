"""Tests the legacy append endpoint from S2's first public page: `POST /v1/{basin}/{stream}`."""

import base64
import json

import pytest

from harness.protocols import raw_http
from harness.servers import millrace_process

pytestmark = pytest.mark.millrace_only
# The default content type of `curl --data`.
CURL = {"content-type": "application/x-www-form-urlencoded"}


def b64(text):
    return base64.b64encode(text.encode()).decode()


def post(basin, name, value, headers=CURL):
    path = f"/v1/{basin.name}/{raw_http.segment(name)}"
    return raw_http.request(basin.target, "POST", path, headers, json.dumps(value).encode())


@pytest.fixture(scope="module")
def basin(account):
    return account.create_basin({"create_stream_on_append": True})


@pytest.mark.parametrize("headers", [CURL, {}, {"content-type": "text/plain"}, {"content-type": "application/json"}])
def test_the_published_call(basin, headers):
    name = raw_http.unique("a/stream")
    response = post(basin, name, {"records": [{"body": "aGVsbG8gd29ybGQ="}]}, headers)
    assert (response.status, response.json()) == (200, {"seq_nums": [0], "latest_seq_num": 0}), response
    response = post(basin, name, {"records": [{"body": b64("b")}, {"body": b64("c")}]}, headers)
    assert response.json() == {"seq_nums": [1, 2], "latest_seq_num": 2}
    records = basin.stream(name).read(seq_num=0).json()["records"]
    assert [record["body"] for record in records] == ["hello world", "b", "c"]


def test_headers_in_both_forms(basin):
    name = raw_http.unique("stream")
    headers = [[b64("k"), b64("v")], {"name": b64("n"), "value": b64("w")}]
    assert post(basin, name, {"records": [{"body": "", "headers": headers}]}).status == 200
    assert basin.stream(name).read(seq_num=0).json()["records"][0]["headers"] == [["k", "v"], ["n", "w"]]


def test_latest_seq_num_is_a_precondition(basin):
    name = raw_http.unique("stream")
    record = {"records": [{"body": b64("x")}]}
    assert post(basin, name, {**record, "match_seq_num": 0}).status == 200
    assert post(basin, name, {**record, "latest_seq_num": 0}).json()["latest_seq_num"] == 1
    response = post(basin, name, {**record, "latest_seq_num": 0})
    assert (response.status, response.json()) == (412, {"seq_num_mismatch": 2})
    assert basin.stream(name).tail()["seq_num"] == 2


def test_first_append_creates_the_basin_and_stream(account):
    fresh = raw_http.Basin(account.target, raw_http.unique("first-basin"))
    for i, value in enumerate([{"records": []}, "hello"]):
        assert post(fresh, "greetings", value).status in (400, 422), "an invalid request must not create anything"
        assert fresh.send("GET", "/streams").code == "basin_not_found"
    for seq_num in range(2):
        response = post(fresh, "greetings", {"records": [{"body": "aGVsbG8="}]})
        assert (response.status, response.json()) == (200, {"seq_nums": [seq_num], "latest_seq_num": seq_num}), response
    assert fresh.send("GET", f"/basins/{fresh.name}").json()["create_stream_on_append"] is True


def test_basin_is_not_auto_created_when_tokens_are_required(tmp_path):
    root = "the-root-token-of-the-first-form"
    with millrace_process.Millrace(tmp_path / "data", arguments=["--root-token", root]) as server:
        headers = {**CURL, "authorization": f"Bearer {root}"}
        fresh = raw_http.Basin(server.target, "never-made-basin")
        assert post(fresh, "s", {"records": [{"body": ""}]}, headers).code == "basin_not_found"


BAD = [
    ({"records": []}, 422, "invalid"),
    ({"records": [{"body": "not base64"}]}, 422, "invalid"),
    ({"records": [{"body": ""}], "latest_seq_num": "1"}, 400, "bad_json"),
    ({}, 400, "bad_json"),
    ("hello", 400, "bad_json"),
]


@pytest.mark.parametrize("value,status,code", BAD)
def test_invalid_request_returns_its_error_code(basin, value, status, code):
    response = post(basin, "stream", value)
    assert (response.status, response.code) == (status, code), response


def test_names_and_methods(account, basin):
    record = {"records": [{"body": ""}]}
    assert post(raw_http.Basin(account.target, "BAD-NAME"), "s", record).code == "bad_path"
    response = raw_http.request(account.target, "GET", f"/v1/{basin.name}/s")
    assert response.status == 405 and response.headers["allow"] == "POST"


@pytest.mark.parametrize("name", ["consumers", "locations", "access-tokens", "network-policies"])
def test_a_basin_may_have_the_name_of_a_collection(account, name):
    basin = raw_http.Basin(account.target, name)
    assert post(basin, "default", {"records": [{"body": b64("hello")}]}).status == 200
    assert basin.stream("default").read(tail_offset=1).json()["records"][0]["body"] == "hello"
