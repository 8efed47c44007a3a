"""Tests that a shorter retention or a lost cipher is never silent."""

import pytest

import raw_http
from millrace_process import Millrace, wait_until

pytestmark = pytest.mark.millrace_only

FOREVER = {"retention_policy": {"infinite": {}}}
ONE_HOUR = {"retention_policy": {"age": 3600}}


def put_basin(basin, config):
    response = basin.send("PUT", f"/basins/{basin.name}", {"config": config})
    assert response.status == 200, response
    return response.headers["s2-provision-result"]


def put_stream(stream, config):
    response = stream.send("PUT", value=config)
    assert response.status == 200, response
    return response.headers["s2-provision-result"]


def test_a_put_is_logged_if_it_shortens_a_retention_or_removes_a_cipher(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ["--log-format", "json"]) as server:
        account = raw_http.Account(server.target)
        harmless = account.create_basin({"default_stream_config": ONE_HOUR})
        assert put_stream(harmless.create_stream(), FOREVER) == "updated"
        assert put_basin(harmless, {"stream_cipher": "aegis-256"}) == "updated"
        assert put_basin(harmless, {"stream_cipher": "aes-256-gcm"}) == "updated"

        basin = account.create_basin({"stream_cipher": "aegis-256", "default_stream_config": FOREVER})
        put_basin(basin, {})
        put_stream(basin.create_stream(FOREVER, "by-age"), {})
        put_stream(basin.create_stream({}, "by-size"), {"retention_bytes": 1 << 30})

        wait_until(lambda: "by-size" in server.log(), "the last PUT is logged")
        lines = [line for line in server.log().splitlines() if "a PUT replaced" in line]
        expected = ["retention of its new streams", "removed its cipher", "by-age", "by-size"]
        for line, text in zip(lines, expected, strict=True):
            assert text in line and basin.name in line, line
