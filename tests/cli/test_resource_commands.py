"""`millrace basin`, `stream`, `token`, `lease` and `network-policy`, and the connection flags."""

import http.client
import json

import pytest

from harness.commands.client_command import Cli, address
from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace, free_port, wait_until

OPEN_SERVER_WARNING = "warning: the server gives full access to clients without a token"


@pytest.fixture
def cli(target):
    return Cli(target)


def test_basin_is_created_configured_and_deleted(cli):
    name = raw_http.unique("managed")
    assert cli.json("basin", "create", name, "--retention", "2d")["name"] == name
    assert "already exists" in cli.error("basin", "create", name)
    cli.run("basin", "create", name, "--if-not-exists")
    cli.run("basin", "configure", name, "--create-stream-on-append", "false")
    config = cli.json("basin", "describe", name)
    assert not config["create_stream_on_append"]
    assert config["default_stream_config"]["retention_policy"] == {"age": 2 * 86400}
    assert "millrace stream create" in cli.error("append", f"{name}/app", data=b"a\n")

    for typed in (b"n\n", b"y\n"):
        assert "--yes" in cli.error("basin", "delete", name, data=typed, status=2)
    status, shown = cli.on_terminal("basin", "delete", name, typed=b"n\n")
    assert status == 1 and b"[y/N]" in shown
    assert cli.text("basin", "list", name).split()[-1] == "active"
    assert cli.on_terminal("basin", "delete", name, "--yes")[0] == 0
    assert "active" not in cli.text("basin", "list", name)


def test_basin_commands_show_the_effective_retention(cli, basin):
    assert "Retention: infinite" in " ".join(cli.text("basin", "describe", basin.name).split())
    assert "infinite" in cli.text("basin", "create", basin.name, "--if-not-exists", "--retention", "7d")
    created = cli.text("basin", "create", raw_http.unique("limited"), "--retention", "7d", "--retention-bytes", "1KiB")
    assert created.endswith("new streams: 7d, up to 1.0 KiB (older records are deleted)\n")


def test_stream_configuration_changes_only_the_given_fields(cli, basin):
    name = f"{basin.name}/configured"
    cli.run("stream", "create", name, "--retention", "infinite", "--config", '{"timestamping":{"uncapped":true}}')
    cli.run("stream", "configure", name, "--timestamping", "arrival", "--retention-bytes", "1GiB")
    config = cli.json("stream", "configure", name)
    assert (config["retention_policy"], config["retention_bytes"]) == ({"infinite": {}}, 1 << 30)
    assert config["timestamping"] == {"mode": "arrival", "uncapped": True}
    cli.run("stream", "delete", name, "--yes")
    assert "cannot read" in cli.error("read", name)


def test_delete_on_empty_can_be_turned_off(cli, stream):
    configure = ["stream", "configure", address(stream)]
    assert cli.json(*configure, "--delete-on-empty", "1h")["delete_on_empty"] == {"min_age_secs": 3600}
    config = cli.json(*configure, "--delete-on-empty", "off")
    assert not (config.get("delete_on_empty") or {}).get("min_age_secs")


@pytest.mark.standalone
def test_stream_description_shows_the_records_and_the_leader(cli, stream):
    stream.append("a", "b")
    lines = [" ".join(line.split()) for line in cli.text("stream", "describe", address(stream)).splitlines()]
    assert {"Records: 0 to 1", "On disk: 0 to 1", "In the tier: none", "Leader: local"} <= set(lines)
    assert "Retention: infinite" in lines
    assert cli.json("stream", "describe", address(stream))["tail"]["seq_num"] == 2


@pytest.mark.full
def test_listing_continues_over_pages(cli, account):
    basin, names = account.create_basin(), [f"s/{number:04} &" for number in range(1005)]
    connection = http.client.HTTPConnection(*raw_http.host_and_port(account.target))
    headers = {"s2-basin": basin.name, "content-type": "application/json"}
    for name in [*names, "t"]:
        assert (
            raw_http.request_on(connection, "POST", "/v1/streams", headers, json.dumps({"stream": name})).status == 201
        )
    connection.close()
    assert [stream["name"] for stream in cli.json("stream", "list", f"{basin.name}/s/")] == names
    assert len(cli.text("stream", "list", basin.name, "--limit", 1002).splitlines()) == 1 + 1002


def test_listing_escapes_names_and_selects_a_part(cli, account):
    basin = account.create_basin()
    assert cli.json("stream", "list", basin.name) == []
    for name in ("a", "b\x1b[2J", "c"):
        basin.create_stream(name=name)
    rows = cli.text("stream", "list", basin.name, "--start-after", "a", "--limit", 1).splitlines()
    assert [row.split()[0] for row in rows] == ["NAME", r"b\u{1b}[2J"]


def test_token_permits_only_its_scope_until_it_is_revoked(cli, target, basin, stream):
    name, other = raw_http.unique("token/reader"), basin.create_stream(name="other")
    scope = ["--allow", "stream-read,fence", "--basins", basin.name, "--streams", "stream*", "--expires", "1h"]
    reader = Cli(target, S2_ACCESS_TOKEN=cli.text("token", "issue", name, *scope).strip())
    assert cli.text("token", "list", name).split()[-6:] == [basin.name, "stream*", *"---", "stream-read,fence"]
    reader.run("read", address(stream))
    assert "permission_denied" in reader.error("read", address(other))
    assert "permission_denied" in reader.error("append", address(stream), data=b"a\n")
    cli.run("token", "revoke", name, "--yes")
    assert "S2_ACCESS_TOKEN" in reader.error("read", address(stream))


def test_revocation_shows_the_issued_tokens_first_and_keeps_them_only_on_request(cli, target):
    def issue(issuer, name):
        return Cli(target, S2_ACCESS_TOKEN=issuer.text("token", "issue", name, "--allow=all", "--basins=*").strip())

    lead, kept, lost = (raw_http.unique(name) for name in ("lead", "kept", "lost"))
    survivor = issue(issue(cli, lead), kept)
    assert cli.text("token", "list", kept).split()[-2] == lead
    assert f"also revoking 1 token issued by {lead} or by its tokens: {kept}" in cli.error(
        "token", "revoke", lead, status=2
    )
    assert b"keeping 1 token" in cli.run("token", "revoke", lead, "--keep-issued", "--yes").stderr

    victim = issue(issue(cli, lead), lost)
    notes = cli.run("token", "revoke", lead, "--yes").stderr.decode()
    assert f"by its tokens: {lost}\n" in notes and f"kept from an earlier token {lead}: {kept}\n" in notes
    assert "authn" in victim.error("basin", "list")
    survivor.run("basin", "list")


def test_grant_gives_a_token_without_a_scope_its_permissions(cli, target, basin, stream):
    name = raw_http.unique("grantee")
    reader = Cli(target, S2_ACCESS_TOKEN=cli.text("token", "issue", name, "--no-scope").strip())
    assert "includes no basin" in cli.error("grant", "add", name, "--allow", "read")
    assert "--streams" in cli.error("grant", "add", name, "--role", "reader", "--basins", basin.name)
    allow = ["--allow", "read,check-tail", "--basins", basin.name, "--streams", "stream*"]
    grant_id = cli.text("grant", "add", name, *allow).strip()
    assert f"check-tail,read basins={basin.name} streams=stream*" in " ".join(cli.text("grant", "list", name).split())
    reader.run("read", address(stream))
    cli.run("grant", "remove", grant_id)
    assert "permission_denied" in reader.error("read", address(stream))


def test_a_limit_has_a_burst_with_a_unit_and_can_be_off(cli, basin):
    limits = ["--appends-per-second=9", "--burst=2s", "--bytes-per-second=off", "--sessions=off"]
    stored = cli.json("limit", "set", "--basin", basin.name, *limits)
    assert [stored[key] for key in ("appends_per_second", "burst_ms", "bytes_per_second", "sessions")] == [
        9,
        2000,
        0,
        0,
    ]
    cli.run("limit", "remove", "--basin", basin.name)


def test_whoami_shows_the_scope_and_the_grants_of_a_token(cli, target):
    name, names = raw_http.unique("who"), ["--basins", "some-basin", "--streams"]
    client = Cli(target, S2_ACCESS_TOKEN=cli.text("token", "issue", name, "--allow", "trim", *names, "a*").strip())
    cli.run("grant", "add", name, "--allow", "fence", *names, "b")
    shown = " ".join(client.text("whoami").split())
    assert name in shown and "streams=a*" in shown and "basins=some-basin streams=b fence" in shown
    assert {"trim", "fence"} <= set(client.json("whoami")["operations"])
    assert "requires no access token" in cli.text("whoami")


@pytest.mark.parametrize("command", [("grant", "add"), ("token", "issue")])
def test_a_missing_basin_and_a_comma_in_a_pattern_cause_warnings(cli, basin, command):
    def messages(basins, streams):
        flags = ["--role", "reader", "--basins", basins, "--streams", streams]
        return cli.error(*command, raw_http.unique("principal"), *flags, status=0)

    assert "basin mistyped-basin does not exist" in messages("mistyped-basin", "a")
    assert "the comma in `a,b`" in messages(basin.name, "a,b")
    for text in (messages(basin.name, "a"), messages("future-*", "a*")):
        assert "warning" not in text.replace(OPEN_SERVER_WARNING, "")


def test_issuing_a_token_warns_if_the_server_requires_none(cli):
    assert OPEN_SERVER_WARNING in cli.error("token", "issue", raw_http.unique("token"), "--no-scope", status=0)


def permissions_of(target, secret):
    """Returns the operations of a token, each with the sets of names in its grant."""
    identity = raw_http.request(target, "GET", "/v1/admin/identity", {"authorization": f"Bearer {secret.strip()}"})
    return {operation: grant for grant in identity.json()["grants"] for operation in grant["ops"]}


@pytest.mark.parametrize("role", ["reader", "writer", "reader,writer", "team-lead"])
def test_a_role_permits_the_same_in_a_token_and_in_a_grant(cli, target, role):
    flags, grantee = ["--role", role, "--basins", "some-basin", "--streams", "a.*"], raw_http.unique("grantee")
    in_token = permissions_of(target, cli.text("token", "issue", raw_http.unique("token"), *flags))
    secret = cli.text("token", "issue", grantee, "--no-scope")
    cli.run("grant", "add", grantee, *flags)
    assert in_token.keys() == permissions_of(target, secret).keys()
    assert ("consume-group" in in_token) == (role == "team-lead") and "revoke-access-token" not in in_token


def test_a_team_lead_gets_the_hint_that_fits_its_refusal(cli, target):
    name = raw_http.unique("lead")
    role, names = ["--role", "team-lead"], ["--basins", "some-basin", "--streams", "a.*"]
    tokens = ["--tokens", f"{name}-*"]
    lead = Cli(target, S2_ACCESS_TOKEN=cli.text("token", "issue", name, *role, *names, *tokens).strip())
    issue = ["token", "issue", f"{name}-deputy", *role]
    assert "--basins and --streams" in lead.error(*issue, "--basins", "*")
    assert "--basins '*'" in cli.error(*issue, status=2)
    lead.run(*issue, *names)
    assert "omit --tokens" in lead.error("token", "issue", f"{name}-second", *role, *names, *tokens)


def test_all_permissions_stay_within_the_given_names(cli, target):
    def issue(*flags, basins="*"):
        flags = ["--allow", "all", "--basins", basins, *flags]
        return permissions_of(target, cli.text("token", "issue", raw_http.unique("token"), *flags))

    wide = {"delete-stream", "delete-basin", "revoke-access-token", "delete-network-policy", "alter-grants"}
    assert wide <= issue().keys()
    assert wide & issue(basins="some-basin").keys() == {"delete-stream", "delete-basin"}
    assert wide & issue("--streams", "a.*").keys() == {"delete-stream"}
    delegated = issue("--streams", "a.*", "--tokens", "a-*")
    assert wide & delegated.keys() == {"delete-stream", "revoke-access-token"}
    assert delegated["revoke-access-token"]["principals"] == {"prefix": "a-"}
    assert "delete-basin" in issue("--streams", "a.*", "--allow", "delete-basin")
    flags = ["--allow=account-write", "--basins=*", "--streams=a.*"]
    assert "--role" in cli.error("token", "issue", "a", *flags, status=2)


def test_a_basin_can_allow_several_keys(cli):
    basin = raw_http.unique("basin")
    cli.run("basin", "create", basin, "--cipher", "aegis-256", "--allow-multiple-keys", "true")
    assert "several keys" in cli.text("basin", "describe", basin)
    cli.run("basin", "configure", basin, "--allow-multiple-keys", "false")
    assert "several keys" not in cli.text("basin", "describe", basin)


def test_lease_token_fences_appends(cli, stream):
    name = address(stream)
    token = cli.text("lease", "acquire", name, "--holder", "first", "--duration", "10m").strip()
    assert "first" in cli.error("lease", "acquire", name, "--holder", "second")
    cli.run("append", name, "--fencing-token", token, data=b"a\n")
    assert "--fencing-token" in cli.error("append", name, data=b"no token\n")
    assert cli.json("lease", "renew", name, token, "--duration", "1h")["duration_ms"] == 3_600_000
    assert cli.json("lease", "describe", name)["holder"] == "first"
    cli.run("lease", "release", name, token)
    assert cli.json("lease", "describe", name) is None
    assert "fencing_token_mismatch" in cli.error("append", name, "--fencing-token", token, data=b"b\n")


def test_network_policy_restricts_the_tokens_that_are_bound_to_it(cli):
    name = raw_http.unique("office")
    cli.run("network-policy", "create", name, "192.0.2.0/24", "2001:db8::/32")
    assert "192.0.2.0/24,2001:db8::/32" in cli.text("network-policy", "describe", name)
    flags = ["--allow=list-basins", "--basins=*", "--network-policy", name]
    secret = cli.json("token", "issue", name, *flags)["access_token"]
    assert "network_policy_denied" in cli.error("basin", "list", "--token", secret)
    assert "network_policy_in_use" in cli.error("network-policy", "delete", name, "--yes")
    cli.run("token", "revoke", name, "--yes")
    cli.run("network-policy", "delete", name, "--yes")
    assert cli.json("network-policy", "list", name) == []


def test_endpoint_flag_takes_precedence_over_the_variables(target):
    nowhere = Cli(f"http://127.0.0.1:{free_port()}")
    assert "hint:" in nowhere.error("basin", "list", status=3)
    nowhere.run("basin", "--endpoint", target, "list")
    nowhere.run("basin", "list", "--endpoint", target.replace("127.0.0.1", "localhost"))
    assert "http://" in nowhere.error("basin", "list", "--endpoint", "127.0.0.1:8080", status=2)
    Cli("", S2_BASIN_ENDPOINT=target).run("basin", "list")


@pytest.mark.full
def test_tls_needs_a_trusted_certificate(tmp_path, driver):
    server = Millrace(tmp_path / "data", driver, ["--tls-self-signed"])
    server.spawn()
    try:
        wait_until(server.banners_count, "the server has started")
        url, certificate = f"https://localhost:{server.port}", str(server.data / "tls-self.crt")
        trusting = Cli(url, SSL_CERT_FILE=certificate)
        trusting.run("basin", "create", "logs-basin")
        trusting.run("append", "logs-basin/app", data=b"hi\n")
        assert Cli(url).text("read", "logs-basin/app", "--ca", certificate) == "hi\n"
        assert "--ca" in Cli(url).error("basin", "list", status=3)
    finally:
        server.kill()


def test_a_storage_class_without_buckets_causes_warnings_at_once(tmp_path, driver):
    def warns(*command):
        return "no buckets for the class" in cli.error(*command, status=0)

    arguments = ["--shards", "1", "--tier", f"file:{tmp_path}/tier", "--storage-class-fallback"]
    with Millrace(tmp_path / "data", driver, arguments) as server:
        cli = Cli(server.target)
        assert warns("basin", "create", "class-basin", "--storage-class", "express")
        for name in ("native", "standard"):
            assert not warns("stream", "create", f"class-basin/{name}", "--storage-class", name)
        assert "are stored as Native" not in server.log()
        basin = raw_http.Basin(server.target, "class-basin")
        assert basin.send("POST", "/streams/created-by-append/records", {"records": [{"body": "x"}]}).status == 200
        wait_until(lambda: "are stored as Native" in server.log(), "the server logs a warning")
        assert warns("stream", "create", "class-basin/express", "--storage-class", "express")
        assert warns("stream", "configure", "class-basin/native", "--storage-class", "express")


def test_a_rejected_grant_names_the_flag_to_use(cli):
    assert "pass '*' for all names" in cli.error("grant", "add", "someone", "--allow", "read")
    assert "--role team-lead" in cli.error("grant", "add", "someone", "--allow", "all", status=2)
