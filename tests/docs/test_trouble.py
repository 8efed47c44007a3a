"""Checks that every message quoted in the troubleshooting guide occurs within a single string literal in the sources.
"""

import pathlib
import re

import pytest

ROOT = pathlib.Path(__file__).parents[2]
# Messages that come from the operating system or from a client.
OF_OTHERS = {"Address already in use", "certificate verify failed", "unknown certificate"}


def quoted():
    """Returns the backtick-quoted messages in the first column of the guide's tables."""
    rows = re.findall(r"^\| (.*?) \| ", (ROOT / "docs" / "trouble.md").read_text(), re.M)
    return [message for row in rows for message in re.findall(r"``? ?(.*?) ?``?(?=[ ,|]|$)", row)]


def texts(source):
    """Yields the string literals of a Rust source file, with continuation lines joined and `…` for each placeholder."""
    source = re.sub(r"^\s*//.*$", "", source, flags=re.M).replace("'\"'", "").replace("'\\\"'", "")
    for raw, plain in re.findall(r'r#"(.*?)"#|"((?:[^"\\]|\\.)*)"', source, re.S):
        text = raw or re.sub(r"\\\n\s*", "", plain).replace('\\"', '"').replace("\\n", "\n")
        yield re.sub(r"\{[^{}\"]*\}", "…", text).replace("`", "")


ALL = [text for crate in ("server", "api", "engine", "model", "tiering") for path in (ROOT / crate / "src").rglob("*.rs") for text in texts(path.read_text())]


def says(message, text):
    """Returns whether the parts of `message` occur in `text` in order. `…` matches any text."""
    parts = [part.strip(" :") for part in message.split("…")]
    pattern = ".*".join(re.escape(part) for part in parts if part not in OF_OTHERS)
    return re.search(pattern, text, re.S) is not None


@pytest.mark.parametrize("message", [message for message in quoted() if message not in OF_OTHERS])
def test_what_is_quoted_is_said(message):
    assert any(says(message, text) for text in ALL)


def test_what_nobody_says_is_noticed():
    assert len(quoted()) > 30 and len(ALL) > 1000
    assert not any(says("the log is half full", text) for text in ALL)
    assert says("cannot listen on …: Address already in use", "cannot listen on …: …")
    assert not says("cannot listen on …", "cannot speak on …")
    assert list(texts('a("one \\\n   two {x}", r#"a "b" `c`"#)')) == ["one two …", 'a "b" c']
