"""Walks the whole command tree, so that each new command is checked for its help and its handling of bad input."""

import functools
import re
import subprocess

import pytest

from harness.servers.millrace_process import Millrace, free_port
from run_tool import millrace

# One worker runs all tests, so that the tree is read only once.
pytestmark = pytest.mark.xdist_group("every_command")

# These commands retry for several seconds before they give up.
PATIENT = {"verify"}
# Valid values for the required arguments of commands that connect to a server. Any other placeholder gets a name.
VALUES = {"BASIN/STREAM": "some-basin/stream", "SEQ_NUM": "1", "CIDR": "10.0.0.0/8"}
VALUES |= {"BASIN/CONSUMER": "some-basin/consumer"}
VALUES |= {"PERMISSION": "read", "OPERATION": "read", "COUNT": "2", "EPOCH": "2", "POSITION": "earliest"}
# The arguments of the commands whose placeholders have other meanings elsewhere.
ARGUMENTS = {
    ("consumer", "seek"): ["some-basin/consumer", "--to", "now"],
    ("cluster", "mark-lost"): ["some-basin/stream", "1"],
    ("cluster", "set"): ["repair-delay", "1m"],
    ("cluster", "balance"): ["pause"],
    ("cluster", "move-leader"): ["1", "a:1"],
    ("cluster", "move-replica"): ["1", "a:1", "b:1"],
}


@functools.cache
def commands(path=()):
    """Returns the help of every command at or below `path`."""
    result = millrace(*path, "--help")
    assert result.returncode == 0, result
    listing = result.stdout.partition("\nCommands:\n")[2].partition("\n\n")[0] if path else result.stdout
    names = [name for name in re.findall(r"^  ([a-z][a-z-]*)  +[A-Z]", listing, re.M) if name != "help"]
    return {path: result.stdout} | {key: text for name in names for key, text in commands((*path, name)).items()}


def required_arguments(path):
    usage = re.search(r"^Usage: (.*)", commands()[path], re.M)[1]
    # Of several alternatives, take the first.
    usage = re.sub(r"<(--[^|]+)\|.*?>>", r"\1", usage)
    usage = re.sub(r"<([A-Z/]+)\|.*?>>", r"<\1>", usage)
    words = re.findall(r"--[a-z-]+|<[^>]+>", re.sub(r" \[(-- )?\S+\]\S*", "", usage))
    return [word if word.startswith("--") else VALUES.get(word.strip("<>"), "some-name") for word in words]


def test_help_groups_all_commands():
    text = commands()[()]
    assert {("serve",), ("doctor",), ("cluster", "dev", "kill"), ("tier", "verify")} <= set(commands())
    assert ("cluster", "dev", "cut") not in commands(), "it needs a build with fault injection"
    assert text.index("Run a server:") < text.index("  serve ") < text.index("Check and measure:")
    assert re.findall(r"^  (\S+)", text.partition("Other commands:")[2].partition("\n\n")[0], re.M) == [
        "completions",
        "man",
    ], "add the new command to a group in server/cli/src/help.rs"
    assert max(map(len, text.splitlines())) <= 120


@pytest.mark.full
def test_wrong_arguments_are_rejected(tmp_path):
    for path in commands():
        result = millrace(*path, "--no-such-flag", cwd=tmp_path)
        assert (result.returncode, result.stdout) == (2, "") and "--no-such-flag" in result.stderr, result
        if required_arguments(path):
            result = millrace(*path, cwd=tmp_path)
            assert (result.returncode, result.stdout) == (2, "") and "Usage:" in result.stderr, result
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("is_patient", [False, pytest.param(True, marks=pytest.mark.full)])
def test_unreachable_server_is_named_in_the_error(tmp_path, is_patient):
    address = f"127.0.0.1:{free_port()}"
    needs_subcommand = lambda text: re.search(r"^Usage: .*<COMMAND>", text, re.M)
    clients = [path for path, text in commands().items() if "--endpoint <" in text and not needs_subcommand(text)]
    # A bundle is still written without a server, and a restore first opens its backup.
    exempt = [("debug", "bundle"), ("restore-stream",), ("restore-topic",)]
    clients = [path for path in clients if path not in exempt and (path[0] in PATIENT) == is_patient]
    assert clients
    for path in clients:
        arguments = list(ARGUMENTS.get(path) or required_arguments(path))
        arguments += ["--role", "reader", "--basins", "*"] if path in (("token", "issue"), ("grant", "add")) else []
        # `backup` asks only before it deletes, which needs no server.
        asks = re.search(r"^ +(-y, )?--yes", commands()[path], re.M) and path != ("backup",)
        arguments += ["--yes"] if asks else []
        result = millrace(*path, *arguments, "--endpoint", f"http://{address}", cwd=tmp_path, stdin=None, input="a\n")
        assert result.returncode != 0 and address in result.stderr, result


def test_missing_nodes_directories_and_tiers_are_named_in_the_error(tmp_path):
    missing, peer = tmp_path / "missing", f"127.0.0.1:{free_port()}"
    for subject, command in [
        (peer, ["cluster", "status", peer]),
        (missing, ["cluster", "recover", "--data", missing, peer]),
        (missing, ["cluster", "recover", "--data", missing, "--metadata"]),
        (missing, ["cluster", "dev", "status", "--dir", missing]),
        (missing, ["cluster", "dev", "kill", "127.0.0.11", "--dir", missing]),
        (missing, ["stop", "--data", missing]),
        (missing, ["drive", "list", "--data", missing]),
        (missing, ["inspect", missing]),
        (missing, ["doctor", "--config", missing]),
        (missing, ["debug", "bundle", "--output", missing / "bundle.tar.gz"]),
        (missing, ["restore", "--from", f"file:{missing}", "--data", tmp_path / "restored"]),
        (missing, ["tier", "list", f"file:{missing}"]),
        (missing, ["tier", "verify", f"file:{missing}"]),
        ("/proc/man", ["man", "--dir", "/proc/man"]),
    ]:
        result = millrace(*command)
        assert result.returncode != 0 and str(subject) in result.stderr, result
    assert not any(tmp_path.iterdir())


def test_a_url_in_place_of_a_peer_address_is_explained():
    result = millrace("cluster", "status", "https://node:8080")
    assert result.returncode == 2 and "--endpoint https://node:8080" in result.stderr, result


def test_a_full_disk_behind_stdout_is_an_error(tmp_path):
    with Millrace(tmp_path / "data", arguments=["--shards", "1", "--segment-bytes", "16MiB"]) as server:
        server.terminate()
    for command in [["completions", "bash"], ["inspect", server.data]]:
        with open("/dev/full", "w") as full:
            result = millrace(*command, stdout=full)
        assert result.returncode == 1 and "No space left" in result.stderr, result


def test_every_command_has_a_man_page(tmp_path):
    assert millrace("man", "--dir", tmp_path / "man1", environment={"MILLRACE_ZONE": "planted"}).returncode == 0
    pages = {page.name: page.read_text() for page in (tmp_path / "man1").iterdir()}
    assert set(pages) == {"-".join(["millrace", *path]) + ".1" for path in commands()}
    assert r"\-\-log\-bytes\-max" in pages["millrace-serve.1"]
    assert "MILLRACE_ZONE" in pages["millrace-serve.1"]
    option_without_description = re.compile(r"^\.TP\n.*\n\n", re.M)
    assert [name for name, page in pages.items() if option_without_description.search(page)] == []
    assert not any("planted" in page for page in pages.values())


def test_completions_offer_commands_and_flags():
    for shell in ["zsh", "fish"]:
        assert "log-bytes-max" in millrace("completions", shell).stdout
    script = millrace("completions", "bash").stdout
    for words, expected in [("doc", "doctor"), ("cluster dev --kafka", "--kafka-port")]:
        previous, word = ["millrace", *words.split()][-2:]
        request = f"COMP_WORDS=(millrace {words}); COMP_CWORD={len(words.split())}"
        program = f"{script}\n{request}; _millrace millrace {word} {previous}; echo ${{COMPREPLY[*]}}"
        assert subprocess.run(["bash"], input=program, capture_output=True, text=True).stdout.split() == [expected]
