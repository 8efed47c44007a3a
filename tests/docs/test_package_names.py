"""Our packages are not published, so a command that installs one by name would install another owner's code."""

import re

import pytest

from harness.servers.millrace_process import ROOT

PAGES = [*ROOT.glob("*.md"), *ROOT.glob("clients/*/README.md"), *ROOT.glob("docs/**/*.md")]
INSTALLER = r"uvx|npx|(?:pip[3x]?|uv|poetry|p?npm|yarn|bun|deno|cargo|go|apt|apt-get) (?:install|add|get|i)"


def packages_installed_by_name(text):
    commands = re.findall(rf"\b(?:{INSTALLER}) ([^`\n]+)", text.replace("\\\n", ""))
    words = [word.strip("'\"") for command in commands for word in command.split()]
    return [word for word in words if re.match(r"(npm:)?@?millrace", word)]


def test_no_page_installs_our_packages_by_name():
    assert [(page, names) for page in PAGES if (names := packages_installed_by_name(page.read_text()))] == []


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("Run `pip install -U pytest 'millrace-streams[test]'`.", ["millrace-streams[test]"]),
        ("$ npm install \\\n  @millrace/client", ["@millrace/client"]),
        ("Run `pip install ./millrace_streams-*.whl`, and then millrace serve.", []),
    ],
)
def test_an_installation_by_name_is_detected(text, names):
    assert packages_installed_by_name(text) == names
