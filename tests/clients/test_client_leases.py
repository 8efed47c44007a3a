"""Millrace's clients acquire, keep and release leases alike.

The marker `rule` names the row of docs/contributors/client-rules.md that a test checks. No test limits the time of a
takeover. `benches/scripts/measure client-pauses` measures it.
"""

import contextlib
import time

import pytest

from harness.clients.management_commands import Manager
from harness.clients.official_clients import ANY_STREAM, GRPC_LANGUAGES, PATIENT
from harness.faults.client_proxies import Relay, lost_response, refusal, scripted_proxy
from harness.servers.millrace_cluster import RetryingBasin
from harness.servers.millrace_process import wait_until

pytestmark = [
    pytest.mark.ci,
    pytest.mark.millrace_only,
    pytest.mark.standalone,
    pytest.mark.xdist_group("client_faults"),
]

# No test outlasts it.
LONG_MS = 600_000


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def stream(account):
    """The stream `s` of a new basin."""
    return account.create_basin().create_stream(name="s")


@pytest.fixture
def connect_through(stack, language, program, stream):
    """A function that starts a scripted proxy and its client."""

    def connect_through(**scripts):
        proxy = stack.enter_context(scripted_proxy(language, stream.target, **scripts))
        return proxy, stack.enter_context(Manager(program, proxy.target, stream.basin, *PATIENT))

    return connect_through


def take_lease(stream):
    """Acquires the lease without a client, so that nothing renews it."""
    response = stream.send("POST", "/lease", {"holder": "other", "duration_ms": LONG_MS, "wait_ms": 20_000})
    assert response.status == 200, response


def current_lease(stream):
    return stream.send("GET", "/lease").json().get("lease")


@pytest.mark.rule("Acquisitions")
def test_repeat_returns_the_lease_that_a_lost_attempt_has_acquired(connect_through, stream):
    _, client = connect_through(AcquireLease=[refusal("hot_server", retryable=True), lost_response])
    result, generation, token = client.run(f"acquire s holder {LONG_MS} 0").split()
    assert (result, int(generation)) == ("ok", current_lease(stream)["generation"])
    # The stream has only one fence record.
    assert stream.append("record", fencing_token=token).json()["start"]["seq_num"] == 1
    assert client.run(f"acquire s holder {LONG_MS} 100") == "failed no_effect lease_held"


@pytest.mark.full
@pytest.mark.rule("Acquisitions")
def test_long_wait_is_a_series_of_requests(connect_through, stream):
    take_lease(stream)
    proxy, client = connect_through()
    client.start(f"acquire s standby {LONG_MS} {LONG_MS}")
    wait_until(lambda: len(proxy.calls_of("AcquireLease")) >= 2, "a second request")
    stream.fence("")
    assert client.result().startswith("ok") and current_lease(stream)["holder"] == "standby"


@pytest.mark.rule("Expiry of leases")
def test_lease_that_has_expired_before_its_response_arrives_is_not_returned(connect_through, stream):
    def late_response(_, forward):
        responses = list(forward())
        take_lease(stream)
        return responses

    _, client = connect_through(AcquireLease=[late_response])
    assert client.run("acquire s holder 1000 0").startswith("failed")


@pytest.mark.rule("Leases")
def test_release_succeeds_although_its_response_is_lost(connect_through, stream):
    proxy, client = connect_through(ReleaseLease=[lost_response])
    assert client.run(f"acquire s holder {LONG_MS} 0").startswith("ok")
    assert client.run("release") == "ok"
    assert len(proxy.calls_of("ReleaseLease")) == 2 and current_lease(stream) is None


@pytest.mark.rule("Leases")
def test_holder_learns_that_its_lease_is_lost(connect_through, stream):
    _, client = connect_through()
    wait_until(lambda: client.run("acquire s holder 3000 10000").startswith("ok"), "the lease")
    stream.fence("another")
    assert client.run("await-loss") == "ok"


@pytest.mark.rule("Silent nodes")
def test_standby_leaves_an_unreachable_node_while_it_waits(stack, program, language, account):
    def leaves_early():
        """A stall of the machine can let the timeout come first, so the test may need several rounds."""
        stream = account.create_basin().create_stream(name="s")
        take_lease(stream)
        relays = [stack.enter_context(Relay(account.target)) for _ in range(2)]
        endpoints = ",".join(relay.target for relay in relays)
        standby = stack.enter_context(Manager(program, endpoints, stream.basin, "--silence-ms", "600"))
        assert standby.run("streams ") == "ok s"
        standby.start(f"acquire s standby {LONG_MS} {LONG_MS}")
        time.sleep(0.3)
        with relays[0].stalled():
            stream.fence("")
            token = standby.result().split()[2]
        # The node now gets the abandoned requests, and finds their connections closed.
        time.sleep(0.2)
        assert stream.send("PUT", "/lease", {"token": token}).status == 200
        assert standby.finish() == 0
        return language not in GRPC_LANGUAGES or "but another one does" in "".join(standby.log)

    assert any(leaves_early() for _ in range(5))


@pytest.mark.full
@pytest.mark.rule("Silent nodes")
@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_standbys_take_over_although_their_node_fails(stack, programs, cluster, fault):
    leader, other, _ = cluster.nodes
    cluster.move_leader(ANY_STREAM, leader)
    basin = RetryingBasin.create(other.target)
    endpoints = ",".join(node.target for node in cluster.nodes)
    standbys = {}
    for language, program in programs.items():
        take_lease(basin.create_stream(name=language))
        standby = standbys[language] = stack.enter_context(Manager(program, endpoints, basin))
        assert standby.run(f"describe {language}").startswith("ok")
        standby.start(f"acquire {language} standby {LONG_MS} {LONG_MS}")
    time.sleep(0.5)
    if fault == "kill":
        leader.kill()
    else:
        stack.enter_context(leader.frozen())
    for language, standby in standbys.items():
        stream = basin.stream(language)
        stream.fence("")
        result, generation, _ = standby.result().split()
        assert (result, int(generation)) == ("ok", current_lease(stream)["generation"])
