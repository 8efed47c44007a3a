"""Cross-origin and DNS rebinding attacks from web pages, against every API of a server without authentication."""

import pytest

from harness.protocols import raw_grpc, raw_http

FOREIGN = "https://evil.example"
ROOT = "the-root-token-of-these-origin-tests"


def headers_of(server, host=None, origin=None, **extra):
    """Builds request headers. `PORT` in `host` and `origin` is replaced with the server's port."""
    with_port = lambda text: text.replace("PORT", str(server.port))
    return {**({"host": with_port(host)} if host else {}), **({"origin": with_port(origin)} if origin else {}), **extra}


def statuses_of_all_apis(server, stream, **page):
    """Returns the status from each HTTP API. The legacy append accepts plain text, which needs no preflight."""
    headers = headers_of(server, **page, **{"s2-basin": stream.basin.name})
    send = lambda method, path, body=None, **extra: raw_http.request(
        server.target, method, path, {**headers, **extra}, body
    )
    records = f"/v1{stream.path}/records"
    legacy_body = '{"records":[{"body":"eA=="}]}'
    return [
        send("POST", records, '{"records":[{"body":"x"}]}', **{"content-type": "application/json"}).status,
        send("GET", records + "?seq_num=0&count=1").status,
        send("POST", f"/v1/{stream.basin.name}/{stream.name}", legacy_body, **{"content-type": "text/plain"}).status,
        send("POST", records, raw_http.frame(raw_http.append_input([b"x"])), **{"content-type": "s2s/proto"}).status,
        send("GET", records + "?seq_num=0&count=1", **{"accept": "text/event-stream"}).status,
        send("GET", "/v1/basins").status,
        send("GET", "/metrics").status,
    ]


@pytest.fixture
def open_server(serve):
    def start(*arguments):
        server = serve(*arguments)
        return server, raw_http.Account(server.target).create_basin().create_stream(name="s")

    return start


def test_foreign_web_page_is_denied(open_server):
    server, stream = open_server()
    for page in [
        {"origin": FOREIGN},
        {"origin": "null"},
        {"origin": "http://localhost.evil.example"},
        # DNS rebinding: the page's own host name resolves to this machine.
        {"host": "evil.example:PORT"},
        {"host": "evil.example:PORT", "origin": "http://evil.example:PORT"},
    ]:
        assert set(statuses_of_all_apis(server, stream, **page)) == {403}, page
    assert stream.tail()["seq_num"] == 0
    response = raw_http.request(server.target, "GET", "/v1/basins", {"origin": FOREIGN})
    assert (
        response.code == "permission_denied"
        and "--cors-origin" in response.json()["message"]
        and "--auth required" in response.json()["message"]
    )
    assert "access-control-allow-origin" not in response.headers
    preflight_headers = {
        "origin": FOREIGN,
        "access-control-request-method": "POST",
        "access-control-request-headers": "s2-basin",
    }
    preflight = raw_http.request(server.target, "OPTIONS", "/v1/basins", preflight_headers)
    assert preflight.status == 403 and "access-control-allow-origin" not in preflight.headers


def test_local_programs_and_pages_are_served(open_server):
    server, stream = open_server()
    for page in [
        {},
        {"host": "localhost:PORT"},
        {"host": "[::1]:PORT"},
        {"host": "my-basin.localhost:PORT"},
        {"origin": "http://127.0.0.1:PORT"},
        {"origin": "http://localhost:3000"},
        {"host": "some-basin.localhost:PORT", "origin": "https://app.localhost"},
    ]:
        assert set(statuses_of_all_apis(server, stream, **page)) == {200}, page
        if "origin" in page:
            response = raw_http.request(server.target, "GET", "/v1/basins", headers_of(server, **page))
            assert response.headers["access-control-allow-origin"] == page["origin"].replace("PORT", str(server.port))


def test_only_names_that_no_website_can_have_are_served_but_health_checks_may_have_any(open_server):
    server, stream = open_server("--advertise", "node.example.org:80", "--cors-origin", "http://listed.example.org")
    get = lambda path, host: raw_http.request(server.target, "GET", path, {"host": host})
    assert get("/v1/basins", "millrace:8080").status == get("/v1/basins", "192.0.2.7").status == 200
    for host in ["millrace.prod.svc", "millrace.prod.svc.cluster.local", "node.example.org", "listed.example.org:81"]:
        assert get("/v1/basins", host).status == get("/v1/streams", f"{stream.basin.name}.{host}").status == 200, host
    refusal = get("/v1/basins", "other.example.org")
    assert refusal.status == 403 and "--allowed-hosts" in refusal.json()["message"]
    for path in ["/health", "/ping", "/livez", "/readyz", "/caughtupz"]:
        assert get(path, "other.example.org").status == 200, path


def test_allowed_hosts_replace_the_hosts_of_the_origins(open_server):
    server, _ = open_server("--allowed-hosts", "a.example.org,b.example.org", "--cors-origin", "http://app.example.org")
    status = lambda **headers: raw_http.request(server.target, "GET", "/v1/basins", headers).status
    assert [status(host=f"{name}.example.org:8080") for name in ("a", "b", "app")] == [200, 200, 403]
    assert status(host="a.example.org", origin="http://app.example.org") == 200
    assert status(host="a.example.org", origin="http://b.example.org") == 403


def test_origin_policy_applies_to_grpc_and_http2(open_server):
    server, stream = open_server()

    def call(path, message=b"", **headers):
        given = {name.replace("authority", ":authority"): value for name, value in headers.items()}
        return raw_grpc.call(server.target, path, raw_grpc.framed(message), given.items()).status

    permission_denied = 7
    record = raw_grpc.append_request(stream.basin.name, "s", b"x")
    for headers in ({"origin": FOREIGN}, {"authority": "evil.example"}):
        assert call("/millrace.v1.RecordService/Append", record, **headers) == permission_denied
    assert call("/grpc.health.v1.Health/Check", origin=FOREIGN) == permission_denied
    assert call("/grpc.health.v1.Health/Check", authority="balancer.example") == 0
    assert stream.tail()["seq_num"] == 0
    assert call("/millrace.v1.RecordService/Append", record, authority="localhost", origin="http://localhost:3000") == 0


@pytest.mark.parametrize("given", [["--cors-origin", f"https://app.example, {FOREIGN}"], ["--cors-origin", "*"]])
def test_configured_origin_is_served(open_server, given):
    server, stream = open_server(*given)
    assert set(statuses_of_all_apis(server, stream, origin=FOREIGN)) == {200}
    # Behind a proxy that preserves the Host header.
    assert set(statuses_of_all_apis(server, stream, host="evil.example", origin=FOREIGN)) == {200}
    response = raw_http.request(server.target, "GET", "/v1/basins", {"origin": FOREIGN})
    assert response.headers["access-control-allow-origin"] == FOREIGN
    if given[1] != "*":
        assert set(statuses_of_all_apis(server, stream, origin="https://other.example")) == {403}


def test_token_decides_access_when_authentication_is_required(serve):
    server = serve("--root-token", ROOT)
    token = {"authorization": "Bearer " + ROOT}
    for page in [{"origin": FOREIGN}, {"host": "db.example.org", "origin": FOREIGN}]:
        response = raw_http.request(server.target, "GET", "/v1/basins", headers_of(server, **page, **token))
        assert response.status == 200 and response.headers["access-control-allow-origin"] == FOREIGN
        assert raw_http.request(server.target, "GET", "/v1/basins", headers_of(server, **page)).status == 401


def test_configured_origins_restrict_cors_when_authentication_is_required(serve):
    server = serve("--root-token", ROOT, "--cors-origin", "https://app.example")
    allowed = lambda origin: raw_http.request(
        server.target, "GET", "/v1/basins", {"origin": origin, "authorization": "Bearer " + ROOT}
    ).headers.get("access-control-allow-origin")
    assert allowed("https://app.example") == "https://app.example" and allowed(FOREIGN) is None


def test_metrics_without_a_token_are_hidden_from_web_pages(serve):
    server = serve("--root-token", ROOT, "--metrics-no-auth")
    response = raw_http.request(server.target, "GET", "/metrics", {"origin": FOREIGN})
    assert response.status == 200 and "access-control-allow-origin" not in response.headers


def test_invalid_origin_prevents_startup(serve):
    with pytest.raises(RuntimeError, match="(?s)exited with 2.*invalid origin"):
        serve("--cors-origin", "app.example")
