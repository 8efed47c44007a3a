"""Checks the server's OpenAPI document with `oasdiff breaking`. tests/api checks that the server follows that document.

oasdiff-levels.txt changes the severity of some rules. A request must keep its defaults, and a response its optional
fields, headers and variants. A response may have new values of an enum, such as error codes.
"""

import copy
import gzip
import json
import subprocess

import pytest

import baseline
from harness.checks import openapi

pytestmark = pytest.mark.millrace_only

BREAKING_STATUS = 1
RECORDS = "/v1/streams/{stream}/records"


def record(document):
    return gzip.compress(json.dumps(document, sort_keys=True).encode(), mtime=0)


@pytest.fixture(scope="module")
def document(target):
    return openapi.Document(target).value


@pytest.fixture
def breaking_changes(tmp_path):
    def compare(old, new):
        (tmp_path / "old.json").write_bytes(gzip.decompress(old))
        (tmp_path / "new.json").write_bytes(gzip.decompress(new))
        options = ["--fail-on=WARN", "--flatten-allof", "--format=singleline"]
        levels = f"--severity-levels={baseline.FOLDER / 'oasdiff-levels.txt'}"
        command = ["oasdiff", "breaking", "old.json", "new.json", *options, levels]
        result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
        assert result.returncode in (0, BREAKING_STATUS) and not result.stderr, result.stderr
        return result.stdout if result.returncode == BREAKING_STATUS else ""

    return compare


def test_http_api_has_no_breaking_change(document, breaking_changes):
    baseline.check("openapi.json.gz", record(document), breaking_changes)


def test_breaking_changes_are_found(document, breaking_changes):
    changed = copy.deepcopy(document)
    schemas = changed["components"]["schemas"]
    del changed["paths"]["/v1/appends"]
    read = changed["paths"][RECORDS]["get"]
    read["parameters"] = [each for each in read["parameters"] if each.get("name") != "clamp"]
    del schemas["AppendInput"]["properties"]["match_seq_num"]
    del schemas["ReadBatch"]["properties"]["tail"]
    schemas["Error"]["properties"]["code"]["enum"].remove("stream_not_found")

    changes = breaking_changes(record(document), record(changed)).splitlines()
    for rule, subject in [
        ("api-path-removed-without-deprecation", "/v1/appends"),
        ("request-parameter-removed", "clamp"),
        ("request-property-removed", "match_seq_num"),
        ("response-optional-property-removed", "tail"),
        ("response-property-enum-value-removed", "stream_not_found"),
    ]:
        assert any(rule in line and subject in line for line in changes), rule


def test_new_fields_and_error_codes_are_allowed(document, breaking_changes):
    changed = copy.deepcopy(document)
    schemas = changed["components"]["schemas"]
    schemas["AppendInput"]["properties"]["added"] = {"type": "string"}
    schemas["ReadBatch"]["properties"]["added"] = {"type": "string"}
    schemas["Error"]["properties"]["code"]["enum"].append("added")
    assert not breaking_changes(record(document), record(changed))
