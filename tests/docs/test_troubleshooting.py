"""Checks that every message quoted in the troubleshooting guide occurs within a single string literal in the sources.
"""

import pathlib
import re

import pytest

ROOT = pathlib.Path(__file__).parents[2]
# Messages that come from the operating system or from a client.
EXTERNAL_MESSAGES = {"Address already in use", "certificate verify failed", "unknown certificate"}


def quoted_messages():
    """Returns the backtick-quoted messages in the first column of the guide's tables."""
    rows = re.findall(r"^\| (.*?) \| ", (ROOT / "docs" / "trouble.md").read_text(), re.M)
    return [message for row in rows for message in re.findall(r"``? ?(.*?) ?``?(?=[ ,|]|$)", row)]


def string_literals(source):
    """Yields the string literals of a Rust source file, with continuation lines joined and `…` for each placeholder."""
    source = re.sub(r"^\s*//.*$", "", source, flags=re.M).replace("'\"'", "").replace("'\\\"'", "")
    for raw, plain in re.findall(r'r#"(.*?)"#|"((?:[^"\\]|\\.)*)"', source, re.S):
        text = raw or re.sub(r"\\\n\s*", "", plain).replace('\\"', '"').replace("\\n", "\n")
        yield re.sub(r"\{[^{}\"]*\}", "…", text).replace("`", "")


ALL_LITERALS = [text for crate in ("server", "api", "engine", "model", "tiering") for path in (ROOT / crate / "src").rglob("*.rs") for text in string_literals(path.read_text())]


def matches(message, text):
    """Returns whether the parts of `message` occur in `text` in order. `…` matches any text."""
    parts = [part.strip(" :") for part in message.split("…")]
    pattern = ".*".join(re.escape(part) for part in parts if part not in EXTERNAL_MESSAGES)
    return re.search(pattern, text, re.S) is not None


@pytest.mark.parametrize("message", [message for message in quoted_messages() if message not in EXTERNAL_MESSAGES])
def test_quoted_message_exists_in_the_sources(message):
    assert any(matches(message, text) for text in ALL_LITERALS)


def test_unknown_message_is_detected():
    assert len(quoted_messages()) > 30 and len(ALL_LITERALS) > 1000
    assert not any(matches("the log is half full", text) for text in ALL_LITERALS)
    assert matches("cannot listen on …: Address already in use", "cannot listen on …: …")
    assert not matches("cannot listen on …", "cannot speak on …")
    assert list(string_literals('a("one \\\n   two {x}", r#"a "b" `c`"#)')) == ["one two …", 'a "b" c']
