"""Fixtures for the tests of the Rust and Go clients."""

import pytest

from millrace_process import Millrace
from official_clients import LANGUAGES, build_scenario, one_group_cluster


@pytest.fixture(scope="session")
def programs(tmp_path_factory):
    return {language: build_scenario(language, tmp_path_factory.mktemp(language)) for language in LANGUAGES}


@pytest.fixture(params=LANGUAGES)
def program(request, programs):
    return programs[request.param]


@pytest.fixture
def server(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ["--segment-bytes", "16MiB"]) as server:
        yield server


@pytest.fixture
def cluster(tmp_path, driver):
    with one_group_cluster(tmp_path, driver) as cluster:
        yield cluster
