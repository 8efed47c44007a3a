"""Fixtures for the tests of Millrace's clients."""

import functools

import pytest

from millrace_process import Millrace
from official_clients import LANGUAGES, build_scenario, one_group_cluster


@pytest.fixture(scope="session")
def build(tmp_path_factory):
    """A function that returns the `scenario` program of a language, and builds it only once."""
    return functools.cache(lambda language: build_scenario(language, tmp_path_factory.mktemp(language)))


@pytest.fixture
def programs(build):
    return {language: build(language) for language in LANGUAGES}


@pytest.fixture(params=LANGUAGES)
def language(request):
    """The markers `grpc_clients` and `http_clients` select fewer languages."""
    return request.param


@pytest.fixture
def program(build, language):
    return build(language)


@pytest.fixture
def server(tmp_path, driver):
    with Millrace(tmp_path / "data", driver, ["--segment-bytes", "16MiB"]) as server:
        yield server


@pytest.fixture
def cluster(tmp_path, driver):
    with one_group_cluster(tmp_path, driver) as cluster:
        yield cluster
