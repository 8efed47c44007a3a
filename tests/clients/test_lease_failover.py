"""The shortest leases that survive a failover, as docs/guides/leases.md states them."""

import contextlib
import time

import pytest

from harness.clients.management_commands import Manager
from harness.clients.official_clients import ANY_STREAM
from harness.servers.millrace_cluster import RetryingBasin

pytestmark = [pytest.mark.full, pytest.mark.exclusive, pytest.mark.millrace_only, pytest.mark.standalone]

# A stall of the machine can outlast any short lease, so each client needs to succeed in only one round.
ROUNDS_MAX = 5


@pytest.mark.parametrize("fault, seconds", [("kill", 2), ("freeze", 3)])
def test_holders_keep_the_shortest_recommended_lease_through_a_failover(programs, cluster, fault, seconds):
    leader, other, _ = cluster.nodes
    endpoints = ",".join(node.target for node in cluster.nodes)

    def losers_among(languages):
        cluster.move_leader(ANY_STREAM, leader)
        basin = RetryingBasin.create(other.target)
        with contextlib.ExitStack() as stack:
            holders = {}
            for language in languages:
                basin.create_stream(name=language)
                holders[language] = stack.enter_context(Manager(programs[language], endpoints, basin))
                assert holders[language].run(f"describe {language}").startswith("ok")
            for language, holder in holders.items():
                holder.start(f"acquire {language} holder {seconds * 1000} 0")
            generations = {language: int(holder.result().split()[1]) for language, holder in holders.items()}
            # The worst time is just before a renewal.
            time.sleep(0.85 * seconds / 3)
            if fault == "kill":
                leader.kill()
            else:
                stack.enter_context(leader.frozen())
            # A client that gives up stops renewing, and the new leader then lets its lease expire.
            time.sleep(2 * seconds + 3)
            leases = {language: basin.stream(language).send("GET", "/lease").json()["lease"] for language in languages}
        if fault == "kill":
            leader.spawn()
        cluster.wait()
        return [name for name, lease in leases.items() if not lease or lease["generation"] != generations[name]]

    remaining = list(programs)
    for _ in range(ROUNDS_MAX):
        remaining = remaining and losers_among(remaining)
    assert not remaining
