"""Process behaviour that supervisors and operators rely on: signals, settings, output and files."""

import os
import pathlib
import re
import signal
import socket
import stat
import subprocess
import time

import pytest

import millrace_process
import raw_http

ROOT_TOKEN = "a-root-token-for-the-tests"


def run(*arguments, environment=None):
    """Runs a `millrace` command to completion."""
    environment = {**os.environ, **(environment or {})}
    return subprocess.run(
        [millrace_process.binary(), *arguments], capture_output=True, text=True, timeout=60, env=environment
    )


def until(server, text, seconds_max=20):
    """Waits until the log contains `text`."""
    deadline = time.monotonic() + seconds_max
    while text not in server.log_end(100_000):
        assert server.process.poll() is None and time.monotonic() < deadline, server.log_end()
        time.sleep(0.02)


def keep_open(server):
    """Opens a tailing session, which a drain waits for."""
    stream = raw_http.Account(server.target).create_basin().create_stream()
    session = socket.create_connection(("127.0.0.1", server.port), 10)
    head = f"GET /v1{stream.path}/records?seq_num=0&clamp=true HTTP/1.1\r\nhost: localhost\r\naccept: text/event-stream\r\n"
    session.sendall(f"{head}s2-basin: {stream.basin.name}\r\n\r\n".encode())
    assert session.recv(4096).startswith(b"HTTP/1.1 200")
    return session


# ---------------------------------------------------------------- signals


def test_sighup_is_answered_in_the_log_and_ends_nothing(serve):
    server = serve()
    for _ in range(2):
        server.process.send_signal(signal.SIGHUP)
    until(server, "no certificates and no settings file to read again")
    assert server.healthy() and server.terminate() == 0


def test_sighup_reads_certificates_and_the_settings_file_again(serve, tmp_path):
    file = tmp_path / "millrace.toml"
    file.write_text('log = "info"\nsessions-max = 100\n')
    server = serve("--config", str(file))
    assert "DEBUG" not in server.log_end(1 << 20)
    file.write_text('log = "debug"\nsessions-max = 200\n')
    server.process.send_signal(signal.SIGHUP)
    until(server, "the log's filter is `debug`; only a restart puts in force what else has changed: sessions-max")
    raw_http.request(server.target, "GET", "/v1/basins")
    until(server, "DEBUG")
    file.write_text("log = 7\n")
    server.process.send_signal(signal.SIGHUP)
    until(server, "the settings before stay in force")
    assert server.healthy() and server.terminate() == 0


def test_a_repeat_within_two_seconds_is_the_same_signal(serve):
    server = serve()
    session = keep_open(server)
    server.process.send_signal(signal.SIGTERM)
    until(server, "SIGTERM: draining")
    server.process.send_signal(signal.SIGTERM)
    until(server, "is taken for the same one")
    session.close()
    assert server.process.wait(30) == 0
    assert "stopped: all that was accepted is durable" in server.log_end()


def test_a_second_signal_later_stops_at_once_and_says_so(serve):
    server = serve()
    session = keep_open(server)
    server.process.send_signal(signal.SIGTERM)
    until(server, "SIGTERM: draining")
    time.sleep(2.1)
    server.process.send_signal(signal.SIGINT)
    assert server.process.wait(10) == 1
    assert re.search("ERROR .*SIGINT again .* stopped at once", server.log_end())
    session.close()


def test_a_drain_by_number_asks_no_process_that_is_not_a_server(serve):
    sleeper = subprocess.Popen(["sleep", "60"])
    try:
        refused = run("drain", "--pid", str(sleeper.pid))
        assert refused.returncode == 2 and "is no millrace server" in refused.stderr
        assert sleeper.poll() is None
    finally:
        sleeper.kill()
        sleeper.wait()
    server = serve()
    asked = run("drain", "--pid", str(server.pid), "--wait", "30s")
    assert asked.returncode == 0, asked.stderr
    assert server.process.wait(5) == 0


# ---------------------------------------------------------------- settings


@pytest.mark.parametrize(
    ("listen", "host"),
    [("localhost:{}", "127.0.0.1"), ("{}", "127.0.0.1"), ("[::1]:{}", "::1"), (":{}", "127.0.0.1")],
)
def test_an_address_may_be_written_as_people_do(tmp_path, listen, host):
    port = millrace_process.free_port()
    command = [millrace_process.binary(), "serve", "--listen", listen.format(port), "--data", str(tmp_path / "data")]
    command += ["--insecure"] if listen.startswith(":") else []
    if host == "::1" and not pathlib.Path("/proc/net/if_inet6").exists():
        pytest.skip("this machine has no IPv6")
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        deadline = time.monotonic() + 20
        while True:
            try:
                socket.create_connection((host, port), 1).close()
                break
            except OSError:
                assert process.poll() is None and time.monotonic() < deadline
                time.sleep(0.05)
    finally:
        process.kill()
        process.wait()


def shown(*arguments, environment=None):
    """Returns the output of `--print-config` as a dictionary of settings."""
    printed = run("serve", "--print-config", *arguments, environment=environment)
    assert printed.returncode == 0, printed.stderr
    return dict(line.split(" = ", 1) for line in printed.stdout.splitlines() if " = " in line)


@pytest.mark.parametrize(
    ("variable", "value", "name", "expected"),
    [
        ("MILLRACE_NO_CORS", "YES", "no-cors", "true"),
        ("MILLRACE_NO_CORS", "1", "no-cors", "true"),
        ("MILLRACE_NO_CORS", "On", "no-cors", "true"),
        ("MILLRACE_NO_CORS", "0", "no-cors", "false"),
        ("MILLRACE_NO_CORS", "off", "no-cors", "false"),
        ("MILLRACE_AUTH", "Required", "auth", '"required"'),
        ("MILLRACE_DRIVER", "THREADS", "driver", '"threads"'),
        ("MILLRACE_CACHE_BYTES_MAX", "10 GB", "cache-bytes-max", '"10GB"'),
        ("MILLRACE_CACHE_BYTES_MAX", "10g", "cache-bytes-max", '"10GiB"'),
        ("MILLRACE_CACHE_BYTES_MAX", "", "cache-bytes-max", '"0B"'),
        ("MILLRACE_INSECURE", "", "insecure", "false"),
        ("MILLRACE_LISTEN", "", "listen", '"127.0.0.1:8080"'),
    ],
)
def test_a_variable_may_be_written_as_people_do(variable, value, name, expected):
    line = shown(environment={variable: value})[name]
    assert line.split("#")[0].strip() == expected
    assert ("default" if value == "" else f"environment {variable}") in line


@pytest.mark.parametrize(
    ("arguments", "environment", "named"),
    [
        (["--fronts", "many"], {}, ["fronts", "`many`", "flag --fronts", "whole number from 0 to 65535"]),
        ([], {"MILLRACE_FRONTS": "-1"}, ["fronts", "`-1`", "environment MILLRACE_FRONTS", "whole number"]),
        ([], {"MILLRACE_INSECURE": "maybe"}, ["insecure", "`maybe`", "MILLRACE_INSECURE", "yes", "no"]),
        (["--driver", "fast"], {}, ["driver", "`fast`", "--driver", "inline", "glommio", "threads"]),
        (["--cache-bytes-max", "lots"], {}, ["cache-bytes-max", "`lots`", "GiB", "GB"]),
        (["--listen", "nowhere"], {}, ["listen", "`nowhere`", "PORT"]),
        (["--log", "a=b=c"], {}, ["log", "`a=b=c`"]),
        ([], {"MILLRACE_SHARDS": "257"}, ["shards is 257", "at most 256", "environment MILLRACE_SHARDS"]),
        (["--log-bytes-max", "1MiB"], {}, ["log-bytes-max is 1MiB", "at least", "flag --log-bytes-max"]),
    ],
)
def test_a_value_that_is_none_is_refused_by_name_with_its_source(tmp_path, arguments, environment, named):
    refused = run("serve", "--data", str(tmp_path / "data"), *arguments, environment=environment)
    assert refused.returncode == 2
    assert all(part in refused.stderr for part in named), refused.stderr
    assert not (tmp_path / "data").exists()


def test_a_value_of_the_file_is_refused_with_its_line(tmp_path):
    file = tmp_path / "millrace.toml"
    file.write_text('log = "info"\nfronts = "many"\n')
    refused = run("serve", "--config", str(file))
    assert refused.returncode == 2 and str(file) in refused.stderr and "line 2" in refused.stderr


def test_an_unknown_variable_is_warned_of_with_the_nearest_name(tmp_path):
    environment = {"MILLRACE_LISEN": "1", "MILLRACE_SERVICE_HOST": "10.0.0.1", "MILLRACE_PORT": "tcp://10.0.0.1:80"}
    checked = run("serve", "--check-config", environment=environment)
    assert checked.returncode == 0
    assert "MILLRACE_LISEN" in checked.stderr and "MILLRACE_LISTEN" in checked.stderr
    # Kubernetes sets these variables for a service named millrace.
    assert "MILLRACE_SERVICE_HOST" not in checked.stderr and "MILLRACE_PORT" not in checked.stderr


def test_check_config_checks_all_and_touches_nothing(tmp_path):
    data, key = tmp_path / "data", tmp_path / "tls.key"
    good = run("serve", "--check-config", "--data", str(data))
    assert good.returncode == 0 and "good" in good.stdout
    init, spec = tmp_path / "init.json", tmp_path / "missing.pem"
    init.write_text("{")
    key.write_text("no key")
    for arguments in [
        ["--listen", "0.0.0.0:1"],
        ["--init-file", str(init)],
        ["--tls-cert", str(spec), "--tls-key", str(key)],
        ["--root-token-file", str(spec)],
        ["--log", "a=b=c"],
        ["--location", "a b"],
    ]:
        bad = run("serve", "--check-config", "--data", str(data), *arguments)
        assert bad.returncode == 2 and bad.stderr, arguments
    assert sorted(path.name for path in tmp_path.iterdir()) == ["init.json", "tls.key"]


def test_print_config_says_what_is_in_force_and_is_a_settings_file(tmp_path):
    lines = shown("--data", str(tmp_path / "data"), "--auth", "AUTO")
    assert re.search(r"in force: \d+", lines["fronts"]) and re.search(r"in force: \d+", lines["shards"])
    assert "in force: off" in lines["auth"]
    printed = run("serve", "--print-config", "--data", str(tmp_path / "data")).stdout
    file = tmp_path / "millrace.toml"
    file.write_text(printed)
    assert run("serve", "--check-config", "--config", str(file)).returncode == 0
    assert not (tmp_path / "data").exists()


def test_help_shows_defaults_under_headings_and_the_version_its_commit():
    help_text = run("serve", "--help").stdout
    assert "[default: 127.0.0.1:8080]" in help_text and "[default: 128MiB]" in help_text
    for heading in ["Network:", "Storage:", "TLS:", "Access:", "Limits:", "Log:"]:
        assert f"\n{heading}\n" in help_text, help_text
    for flag in ("--version", "-V"):
        assert re.fullmatch(r"millrace \d+\.\d+\.\d+ \((\w{7,40}|unknown)\)\n", run(flag).stdout)


# ---------------------------------------------------------------- startup


def test_a_refused_start_leaves_nothing_behind(tmp_path):
    taken = socket.create_server(("127.0.0.1", 0))
    key = tmp_path / "key.pem"
    key.write_text("no key")
    for arguments, status in [
        (["--listen", f"127.0.0.1:{taken.getsockname()[1]}"], 69),
        (["--listen", "127.0.0.1:0", "--tls-cert", str(key), "--tls-key", str(key)], 2),
        (["--listen", "127.0.0.1:0", "--init-file", str(tmp_path / "none.json")], 2),
        (["--listen", "127.0.0.1:0", "--auth", "required", "--root-token-out", str(tmp_path / "no/where")], 2),
    ]:
        refused = run("serve", "--data", str(tmp_path / "data"), *arguments)
        assert refused.returncode == status, (arguments, refused.stderr)
        assert [path.name for path in tmp_path.iterdir()] == ["key.pem"], arguments
    taken.close()


def root_token_of(path):
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    return path.read_text().strip()


def may_list(server, token):
    return raw_http.request(server.target, "GET", "/v1/basins", {"authorization": f"Bearer {token}"}).status


@pytest.mark.parametrize("chosen", [False, True])
def test_a_made_root_token_goes_to_a_file_that_the_banner_names(serve, tmp_path, chosen):
    path = tmp_path / "elsewhere" if chosen else tmp_path / "data" / "root-token"
    server = serve("--auth", "required", *(["--root-token-out", str(path)] if chosen else []))
    until(server, "export S2_ACCESS_TOKEN")
    token = root_token_of(path)
    assert may_list(server, token) == 200 and may_list(server, "other") == 401
    said = server.log_end(1 << 20)
    assert token not in said and f"\"$(cat '{path}')\"" in said
    assert server.terminate() == 0
    path.unlink()
    server.start()
    assert may_list(server, token) == 200 and not path.exists(), "the root token should be generated only once"


def test_a_made_root_token_is_shown_where_that_is_asked_for(serve):
    server = serve("--auth", "required", "--root-token-out", "-")
    until(server, "export S2_ACCESS_TOKEN=mr_")
    token = re.search("S2_ACCESS_TOKEN=(mr_.*)", server.log_end()).group(1)
    assert may_list(server, token) == 200


def test_no_file_is_written_over_with_a_root_token(tmp_path):
    kept = tmp_path / "kept"
    kept.write_text("mine")
    refused = run("serve", "--listen", "127.0.0.1:0", "--data", str(tmp_path / "data"), "--auth", "required", "--root-token-out", str(kept))
    assert refused.returncode != 0 and str(kept) in refused.stderr and kept.read_text() == "mine"


def test_secrets_that_others_may_read_are_warned_of(serve, tmp_path):
    secret = tmp_path / "root-token"
    secret.write_text(ROOT_TOKEN)
    secret.chmod(0o640)
    server = serve("--root-token-file", str(secret))
    until(server, "chmod 600")
    assert str(secret) in server.log_end() and ROOT_TOKEN not in server.log_end(1 << 20)
    secret.chmod(0o600)
    server = serve("--root-token-file", str(secret), data="other")
    assert "chmod" not in server.log_end(1 << 20)


def test_an_empty_variable_that_names_the_settings_file_is_none():
    assert run("serve", "--print-config", environment={"MILLRACE_CONFIG": ""}).returncode == 0


# ---------------------------------------------------------------- the clock

SHIFTED_CLOCK = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, now);
    if (clock == CLOCK_REALTIME && access(getenv("CLOCK_IS_WRONG"), F_OK) == 0) now->tv_sec -= 3000000000L;
    return result;
}
"""


def test_a_clock_before_1970_is_told_to_whoever_asks_until_it_is_set(tmp_path):
    (tmp_path / "clock.c").write_text(SHIFTED_CLOCK)
    subprocess.run(["cc", "-shared", "-fPIC", "-o", tmp_path / "clock.so", tmp_path / "clock.c", "-ldl"], check=True)
    wrong = tmp_path / "wrong"
    wrong.touch()
    # Each worker checks the clock until it has served a request, so all requests must reach the same worker.
    server = millrace_process.Millrace(tmp_path / "data", arguments=["--fronts", "1"])
    server.environment = {"LD_PRELOAD": str(tmp_path / "clock.so"), "CLOCK_IS_WRONG": str(wrong)}
    server.spawn()
    try:
        until(server, "listening on")
        answer = raw_http.request(server.target, "GET", "/health", timeout=5)
        assert (answer.status, answer.code) == (500, "other") and "before 1970" in answer.json()["message"]
        wrong.unlink()
        assert server.healthy(), "the server should recover without a restart"
        stream = raw_http.Account(server.target).create_basin().create_stream()
        # A worker that has served a request keeps serving.
        wrong.touch()
        assert stream.append("kept").status == 200 and stream.tail()["seq_num"] == 1
        assert "before 1970" in server.log_end(1 << 20) and "panicked" not in server.log_end(1 << 20)
        assert server.terminate() == 0
    finally:
        server.kill()
