"""The settings and scripts of version 0.7.0 keep working, and only a finalized node recommends the new spellings."""

import json

from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace, faults_binary, wait_until
from run_tool import SMALL, millrace

OLD_SPELLING = "has an old spelling"
NEW_SPELLING = "version 0.7.0 does not understand"
ROOT_TOKEN = "root-token-of-these-tests"
APPLICATIONS = """
old = { audience = "a", scope.ops = ["read"], lifetime-secs-max = 900 }
new = { audience = "a", scope.ops = ["read"], lifetime-max = "1h" }
"""


def output(*arguments):
    """Returns the JSON output of a command, which must not warn."""
    result = millrace(*arguments, "--json")
    assert result.returncode == 0 and "warning" not in result.stderr, result
    return json.loads(result.stdout)


def test_the_warnings_about_spellings_change_with_the_finalization(tmp_path, driver):
    settings = tmp_path / "millrace.toml"
    settings.write_text('tier-flush-secs = 5\nbusy-poll = "off"\n')
    server = Millrace(tmp_path / "data", driver, [*SMALL, "--config", str(settings)])

    def warnings():
        checked = millrace("serve", "--check-config", "--config", settings, "--data", server.data)
        assert checked.returncode == 0, checked
        return checked.stderr.splitlines()

    assert warnings() == [], "a new node may yet join a cluster of either level"
    server.binary = faults_binary()
    server.environment["MILLRACE_FAULTS"] = "level:is=3,"
    with server:
        assert NEW_SPELLING in server.log() and OLD_SPELLING not in server.log()
        # A directory whose log has never been written counts as new, and would start at the latest level.
        raw_http.Account(server.target).create_basin()
    server.environment["MILLRACE_FAULTS"] = ""
    with server:
        (warning,) = warnings()
        assert "busy-poll (file)" in warning and NEW_SPELLING in warning
        output("cluster", "finalize", "--yes", "--endpoint", server.target)
        (warning,) = warnings()
        assert 'Write `tier-flush = "5s"`' in warning
    with server:
        assert OLD_SPELLING in server.log()


def test_the_warnings_include_the_file_of_the_application_keys(tmp_path, driver):
    applications = tmp_path / "applications.toml"
    applications.write_text(APPLICATIONS)
    flags = ["--application-keys", str(applications), "--root-token", ROOT_TOKEN]
    server = Millrace(tmp_path / "data", driver, [*SMALL, *flags])

    def run_as_root(*arguments):
        result = millrace(*arguments, "--endpoint", server.target, environment={"S2_ACCESS_TOKEN": ROOT_TOKEN})
        assert result.returncode == 0, result

    server.binary = faults_binary()
    server.environment["MILLRACE_FAULTS"] = "level:is=3,"
    with server:
        assert "`lifetime-secs-max = 3600`" in server.log() and "application `old`" not in server.log()
        run_as_root("basin", "create", "first-write")
    server.environment["MILLRACE_FAULTS"] = ""
    with server:
        run_as_root("cluster", "finalize", "--yes")
        (warning,) = millrace("serve", "--check-config", *flags, "--data", server.data).stderr.splitlines()
        assert "application `old`" in warning and 'Write `lifetime-max = "15m"`' in warning


def test_a_script_of_the_previous_version_keeps_working(tmp_path, driver):
    tier, backups = f"file:{tmp_path}/tier", tmp_path / "backups"
    with Millrace(tmp_path / "data", driver, [*SMALL, "--tier", tier, "--tier-flush-secs", "1"]) as server:
        endpoint = ["--endpoint", server.target]
        stream = raw_http.Account(server.target).create_basin().create_stream()
        assert stream.append("a record").status == 200

        for flag, burst_ms in [("--burst-ms=50", 50), ("--burst=2s", 2000)]:
            output("limit", "set", "--basin", stream.basin.name, "--appends-per-second=9", flag, *endpoint)
            assert f'"burst_ms": {burst_ms}' in json.dumps(output("limit", "list", *endpoint))

        for no_limit in ["0", "off"]:
            limits = ["--appends-per-second=9", f"--bytes-per-second={no_limit}", f"--sessions={no_limit}"]
            assert output("limit", "set", "--basin", stream.basin.name, *limits, *endpoint)["sessions"] == 0

        first, second = (output("backup", "--to", backups, *endpoint)["name"] for _ in range(2))
        listed = output("backup", "--list", "--to", backups, *endpoint)
        assert len(listed) == 2 and listed == output("backup", "list", "--from", backups)
        assert output("backup", "--to", backups, "--yes", "--delete", first)["deleted"] == [first]
        assert [backup["name"] for backup in output("backup", "list", "--from", backups)] == [second]

        wait_until(lambda: millrace("tier", "ls", tier).returncode == 0, "the first upload")
        assert output("tier", "gc", "--dry-run", tier) == output("tier", "orphans", tier)
        assert output("drain", "--data", server.data) == {"pid": server.pid, "is_clean": True}
