"""Checks all of proto/ with `buf breaking`. That includes the preview calls, because Millrace's clients use some."""

import gzip
import shutil
import subprocess

import pytest

import baseline
from harness.servers.millrace_process import ROOT

BUF = baseline.FOLDER / "node_modules/.bin/buf"
BREAKING_STATUS = 100


def record(folder):
    """Returns the compressed descriptors of the files in `folder`, without their comments."""
    command = [BUF, "build", folder, "--exclude-source-info", "--output", "-"]
    return gzip.compress(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout, mtime=0)


@pytest.fixture(scope="module")
def current():
    return record(ROOT / "proto")


@pytest.fixture
def breaking_changes(tmp_path):
    def compare(old, new):
        (tmp_path / "old.binpb").write_bytes(gzip.decompress(old))
        (tmp_path / "new.binpb").write_bytes(gzip.decompress(new))
        command = [BUF, "breaking", "new.binpb", "--against", "old.binpb", "--config", baseline.FOLDER / "buf.yaml"]
        result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
        assert result.returncode in (0, BREAKING_STATUS), result.stderr
        return result.stdout

    return compare


def test_grpc_api_has_no_breaking_change(current, breaking_changes):
    baseline.check("grpc.binpb.gz", current, breaking_changes)


@pytest.mark.parametrize(
    ("file", "old", "new", "reported"),
    [
        ("records", "rpc AppendMany(", "rpc AppendSeveral(", 'RPC "AppendMany"'),
        ("subscriptions", "string member_id = 6;", "string member_id = 60;", 'field "6"'),
        ("position", "uint64 seq_num", "string seq_num", "changed type"),
    ],
)
def test_breaking_change_is_found(current, breaking_changes, tmp_path, file, old, new, reported):
    folder = shutil.copytree(ROOT / "proto/millrace", tmp_path / "proto/millrace")
    path = folder / f"v1/{file}.proto"
    path.write_text(path.read_text().replace(old, new))
    assert reported in breaking_changes(current, record(tmp_path / "proto"))
