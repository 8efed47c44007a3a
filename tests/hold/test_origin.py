"""Cross-origin and DNS rebinding attacks from web pages, against every API of a server without authentication."""

import pytest

import raw_grpc
import raw_http

FOREIGN = "https://evil.example"
ROOT = "the-root-token-of-these-origin-tests"


def headers_of(server, host=None, origin=None, **more):
    """Builds request headers. `PORT` in `host` and `origin` is replaced with the server's port."""
    at = lambda text: text.replace("PORT", str(server.port))
    return {**({"host": at(host)} if host else {}), **({"origin": at(origin)} if origin else {}), **more}


def ways_in(server, stream, **page):
    """Returns the status from each HTTP API. The legacy append accepts plain text, which needs no preflight."""
    headers = headers_of(server, **page, **{"s2-basin": stream.basin.name})
    ask = lambda method, path, body=None, **more: raw_http.request(server.target, method, path, {**headers, **more}, body)
    records = f"/v1{stream.path}/records"
    form = '{"records":[{"body":"eA=="}]}'
    return [
        ask("POST", records, '{"records":[{"body":"x"}]}', **{"content-type": "application/json"}).status,
        ask("GET", records + "?seq_num=0&count=1").status,
        ask("POST", f"/v1/{stream.basin.name}/{stream.name}", form, **{"content-type": "text/plain"}).status,
        ask("POST", records, raw_http.frame(raw_http.append_input([b"x"])), **{"content-type": "s2s/proto"}).status,
        ask("GET", records + "?seq_num=0&count=1", **{"accept": "text/event-stream"}).status,
        ask("GET", "/v1/basins").status,
        ask("GET", "/metrics").status,
    ]


@pytest.fixture
def opened(serve):
    def start(*arguments):
        server = serve(*arguments)
        return server, raw_http.Account(server.target).create_basin().create_stream(name="s")

    return start


def test_a_page_of_the_web_gets_nothing(opened):
    server, stream = opened()
    for page in [
        {"origin": FOREIGN},
        {"origin": "null"},
        {"origin": "http://localhost.evil.example"},
        # DNS rebinding: the page's own host name resolves to this machine.
        {"host": "evil.example:PORT"},
        {"host": "evil.example:PORT", "origin": "http://evil.example:PORT"},
    ]:
        assert set(ways_in(server, stream, **page)) == {403}, page
    assert stream.tail()["seq_num"] == 0
    answer = raw_http.request(server.target, "GET", "/v1/basins", {"origin": FOREIGN})
    assert answer.code == "permission_denied" and "--cors-origin" in answer.json()["message"] and "--auth required" in answer.json()["message"]
    assert "access-control-allow-origin" not in answer.headers
    wish = {"origin": FOREIGN, "access-control-request-method": "POST", "access-control-request-headers": "s2-basin"}
    preflight = raw_http.request(server.target, "OPTIONS", "/v1/basins", wish)
    assert preflight.status == 403 and "access-control-allow-origin" not in preflight.headers


def test_programs_and_pages_of_this_machine_are_served(opened):
    server, stream = opened()
    for page in [
        {},
        {"host": "localhost:PORT"},
        {"host": "[::1]:PORT"},
        {"host": "my-basin.localhost:PORT"},
        {"origin": "http://127.0.0.1:PORT"},
        {"origin": "http://localhost:3000"},
        {"host": "some-basin.localhost:PORT", "origin": "https://app.localhost"},
    ]:
        assert set(ways_in(server, stream, **page)) == {200}, page
        if "origin" in page:
            answer = raw_http.request(server.target, "GET", "/v1/basins", headers_of(server, **page))
            assert answer.headers["access-control-allow-origin"] == page["origin"].replace("PORT", str(server.port))


def test_grpc_and_http2_come_through_the_same_door(opened):
    server, stream = opened()

    def call(path, message=b"", **headers):
        given = {"s2-basin": stream.basin.name, **{name.replace("authority", ":authority"): value for name, value in headers.items()}}
        return raw_grpc.call(server.target, path, raw_grpc.framed(message), given.items()).status

    permission_denied = 7
    record = raw_http.block(1, raw_http.block(1, b"s") + raw_http.block(2, raw_http.block(2, b"x")))
    for headers in ({"origin": FOREIGN}, {"authority": "evil.example"}):
        assert call("/s2.v1alpha.StreamService/Append", record, **headers) == permission_denied
        assert call("/grpc.health.v1.Health/Check", **headers) == permission_denied
    assert stream.tail()["seq_num"] == 0
    assert call("/s2.v1alpha.StreamService/Append", record, authority="localhost", origin="http://localhost:3000") == 0


@pytest.mark.parametrize("given", [["--cors-origin", f"https://app.example, {FOREIGN}"], ["--cors-origin", "*"]])
def test_an_origin_of_the_settings_is_served(opened, given):
    server, stream = opened(*given)
    assert set(ways_in(server, stream, origin=FOREIGN)) == {200}
    # Behind a proxy that preserves the Host header.
    assert set(ways_in(server, stream, host="evil.example", origin=FOREIGN)) == {200}
    answer = raw_http.request(server.target, "GET", "/v1/basins", {"origin": FOREIGN})
    assert answer.headers["access-control-allow-origin"] == FOREIGN
    if given[1] != "*":
        assert set(ways_in(server, stream, origin="https://other.example")) == {403}


def test_with_tokens_the_token_says_who_may(serve):
    server = serve("--root-token", ROOT)
    token = {"authorization": "Bearer " + ROOT}
    for page in [{"origin": FOREIGN}, {"host": "db.example.org", "origin": FOREIGN}]:
        answer = raw_http.request(server.target, "GET", "/v1/basins", headers_of(server, **page, **token))
        assert answer.status == 200 and answer.headers["access-control-allow-origin"] == FOREIGN
        assert raw_http.request(server.target, "GET", "/v1/basins", headers_of(server, **page)).status == 401


def test_with_tokens_the_settings_narrow_who_may_read_answers(serve):
    server = serve("--root-token", ROOT, "--cors-origin", "https://app.example")
    allowed = lambda origin: raw_http.request(
        server.target, "GET", "/v1/basins", {"origin": origin, "authorization": "Bearer " + ROOT}
    ).headers.get("access-control-allow-origin")
    assert allowed("https://app.example") == "https://app.example" and allowed(FOREIGN) is None


def test_an_origin_that_is_none_refuses_the_start(serve):
    with pytest.raises(RuntimeError, match="(?s)exited with 2.*is no origin"):
        serve("--cors-origin", "app.example")
