"""The allocator disables transparent huge pages for the whole process, but the read buffers need them."""

import pathlib

import pytest

from harness.servers.millrace_process import Millrace

MODE = pathlib.Path("/sys/kernel/mm/transparent_hugepage/enabled")


def test_a_mapping_that_requests_huge_pages_can_have_them(tmp_path, driver):
    if not MODE.exists() or "[madvise]" not in MODE.read_text():
        pytest.skip("the machine does not provide huge pages on request")
    with Millrace(tmp_path / "data", driver) as server:
        assert "THP_enabled:\t1" in pathlib.Path(f"/proc/{server.pid}/status").read_text()
