"""Fixtures for pytest. To use them, put `pytest_plugins = ["millrace.pytest_plugin"]` into `conftest.py`.

The plugin has no entry point, because pytest would then import the client before the application's own setup. That is
too early for gevent's patches, and for generated code in `millrace.v1`.
"""

from collections.abc import Iterator

import pytest

from . import blocking
from .testing import Server


@pytest.fixture(scope="session")
def millrace_server() -> Iterator[Server]:
    """The `millrace.testing.Server` that all tests share. Override this fixture to pass flags to it."""
    with Server() as server:
        yield server


@pytest.fixture
def millrace_basin_name(millrace_server: Server, monkeypatch: pytest.MonkeyPatch) -> str:
    """A name for a basin that does not exist yet. During the test, a client without arguments uses the test server."""
    for name, value in millrace_server.environment.items():
        monkeypatch.setenv(name, value)
    return millrace_server.new_basin_name()


@pytest.fixture
def millrace_basin(millrace_server: Server, millrace_basin_name: str) -> Iterator[blocking.Basin]:
    """An empty basin with the name `millrace_basin_name`, in which the first append creates a stream."""
    with blocking.Client(millrace_server.endpoint, token=millrace_server.token) as client:
        basin = client.basin(millrace_basin_name)
        basin.ensure({"create_stream_on_append": True})
        yield basin
