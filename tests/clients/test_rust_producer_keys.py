"""The batches of a Rust producer can have idempotency keys. No other client's producer takes a caller's batch."""

import contextlib

import pytest

from harness.clients.client_workload import stored_bodies
from harness.clients.concurrent_calls import Calls
from harness.clients.official_clients import PATIENT, rust_example
from harness.faults.client_proxies import ScriptedProxy, lost_response, refusal

pytestmark = [pytest.mark.ci, pytest.mark.millrace_only, pytest.mark.standalone]


@pytest.fixture
def stream(account):
    return account.create_basin().create_stream(name="s")


@contextlib.contextmanager
def client_behind(stream, *steps):
    with (
        ScriptedProxy(stream.target, Append=steps) as proxy,
        Calls([rust_example("scenario")], proxy.target, stream.basin, *PATIENT) as client,
    ):
        yield client


def test_producer_continues_after_a_repeat(stream):
    with client_behind(stream) as client:
        assert client.run("append a s order once=k") == [0]
        assert client.run("produce b s order,next once=k") == [1]
        assert client.run("produce c s other,never once=k") == [("no_effect", "idempotency_key_conflict")]
    assert stored_bodies(stream) == ["order", "next"]


def test_keyed_batch_keeps_a_forgotten_writer(stream):
    with client_behind(stream, lost_response, refusal("outcome_unknown")) as client:
        assert client.run("produce a s order,next once=k") == [("unknown", "outcome_unknown")]
        assert client.run("retry a") == [1]
    assert stored_bodies(stream) == ["order", "next"]
