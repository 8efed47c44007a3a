"""The manual, the comments in proto/ and the stability page agree on the fields that a simple member may use."""

import re

import pytest

from harness.servers.millrace_process import ROOT

GUIDE = (ROOT / "docs/guides/grpc-member.md").read_text()
PROTO = (ROOT / "proto/millrace/v1/subscriptions.proto").read_text()
MESSAGES = ["SubscribeRequest", "SubscribeResponse", "Heartbeat", "CommitRequest", "CommitResponse"]


def fields_of(message, is_preview):
    [body] = re.findall(rf"^message {message} {{\n(.*?)^}}", PROTO, re.M | re.S)
    fields = re.findall(r"((?:^ *//.*\n)+).* (\w+) = \d+;", body, re.M)
    return {name for comment, name in fields if ("Preview:" in comment) == is_preview}


@pytest.mark.parametrize("message", MESSAGES)
def test_guide_lists_the_fields_that_are_not_marked_as_preview(message):
    [row] = re.findall(rf"^\| `{message}` \|(.*)\|$", GUIDE, re.M)
    assert set(re.findall(r"`(\w+)`", row)) == fields_of(message, is_preview=False)


def test_stability_page_lists_the_preview_fields():
    [row] = re.findall(r"^\| The fields with which .*", (ROOT / "docs/reference/stability.md").read_text(), re.M)
    preview = {name for message in MESSAGES[:-1] for name in fields_of(message, is_preview=True)}
    assert set(re.findall(r"`(\w+)`", row)) == preview
