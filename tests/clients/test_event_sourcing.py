"""Runs the order service of docs/guides/event-sourcing.md in Go and in Java, also through kills and freezes."""

import collections
import contextlib
import re
import shlex
import time

import pytest

import java_example
from harness.clients.official_clients import ANY_STREAM, GO_ENVIRONMENT
from harness.commands import guides
from harness.commands.external import run
from harness.servers.millrace_cluster import RetryingBasin
from harness.servers.millrace_process import ROOT, free_port, wait_until
from order_service import ACCOUNTS, BASIN, WAIT_SECONDS_MAX, Callers, Order, Process, Writer, outcome, place
from process_faults import frozen, killed

PAGE = "guides/event-sourcing.md"
WINDOW_SECONDS = 5


def follow_the_guide(script, server, folder, tmp_path, environment):
    replacements = {"$(mktemp -d)": tmp_path, ":8081": f":{free_port()}", ":8082": f":{free_port()}"}
    # The guide's loops wait for ever if the service is broken.
    script = f"timeout --foreground 500 bash -euo pipefail -c {shlex.quote(script)}"
    output = guides.shell(script, folder, replacements, environment | {"S2_ACCOUNT_ENDPOINT": server.target})
    (shown,) = [each.text for each in guides.code_blocks(PAGE) if each.heading == "Place orders" and not each.script]
    assert re.findall(r"^(?:accepted|declined|accounts/.*)$", output, re.M) == shown.splitlines()


@pytest.mark.xdist_group("client_faults")
@pytest.mark.guide("guides/event-sourcing.md", "Create the resources", "Build in Go", "Place orders")
def test_the_go_service_prints_what_the_guide_shows(guide, server, tmp_path):
    follow_the_guide(guide.script(), server, ROOT, tmp_path, GO_ENVIRONMENT)


@pytest.mark.guide("guides/event-sourcing.md", "Create the resources", "Build in Java", "Place orders")
def test_the_java_service_builds_without_warnings_and_prints_what_the_guide_shows(guide, server, tmp_path):
    """The project's compiler options make every warning an error."""
    java_example.copy_sources(tmp_path / "checkout")
    environment = java_example.MAVEN_ENVIRONMENT | {"JDK_JAVA_OPTIONS": " ".join(java_example.SHORT_RUN)}
    follow_the_guide(guide.script(), server, tmp_path / "checkout", tmp_path, environment)


@pytest.fixture(params=["go", "java"])
def language(request):
    return request.param


@pytest.fixture
def cluster(tmp_path, driver):
    with java_example.cluster_on_one_port(tmp_path, driver, "--idempotency-window", f"{WINDOW_SECONDS}s") as cluster:
        yield cluster


@pytest.fixture
def basin(cluster):
    basin = RetryingBasin.create(cluster.nodes[0].target, BASIN, {"create_stream_on_append": True})
    basin.create_stream(name="writer")
    assert basin.send("POST", "/consumers", {"consumer": "balances", "prefix": "accounts/"}).status in (200, 201)
    return basin


@pytest.fixture
def program(language, cluster, tmp_path, tmp_path_factory):
    if language == "java":
        jar = java_example.build(tmp_path_factory.getbasetemp())
        return [*java_example.java(tmp_path, cluster.nodes), "-jar", jar]
    run("go", "build", "-o", tmp_path, "./examples/orders", cwd=ROOT / "clients/go", environment=GO_ENVIRONMENT)
    return [tmp_path / "orders"]


@pytest.fixture
def endpoint(language, cluster):
    if language == "java":
        return f"http://millrace:{cluster.nodes[0].port}"
    return ",".join(node.target for node in cluster.nodes)


def lease(basin):
    def held():
        response = basin.stream("writer").send("GET", "/lease")
        return response.status == 200 and response.json()["lease"]

    return wait_until(held, "a writer has the lease", WAIT_SECONDS_MAX)


def bodies(basin, account):
    stream = basin.stream(f"accounts/{account}")
    tail = stream.tail()["seq_num"]
    found = []
    while len(found) < tail:
        found += [record["body"] for record in stream.read(seq_num=len(found)).json()["records"]]
    return found


@pytest.mark.full
@pytest.mark.xdist_group("java_example")
def test_a_writer_notices_the_records_of_a_former_holder(basin, program, endpoint):
    """The new writer starts with empty accounts. The appends have no epoch, so they stand for the gap of the guide."""

    def store(account, body, **fields):
        assert basin.stream(f"accounts/{account}").append(body, **fields).status == 200

    with Writer(program, endpoint) as writer:
        lease(basin)
        # The same record is a repeat.
        store("same", "accepted a 100", idempotency_key="a")
        assert outcome([writer], Order("same", "a", 100)) == "accepted"
        assert outcome([writer], Order("same", "b", -101)) == "declined"
        # The writer's balance gives another record for the same key.
        store("other", "accepted a 100")
        store("other", "accepted b -100", idempotency_key="b")
        assert outcome([writer], Order("other", "b", -100)) == "accepted"
        # The key is unknown, as after its window, and the balance no longer covers the order.
        store("late", "accepted a 100")
        store("late", "accepted b -100")
        assert outcome([writer], Order("late", "b", -100)) == "accepted"
        assert outcome([writer], Order("late", "c", -1)) == "declined"
        assert outcome([writer], Order("late", "d", 50)) == "accepted"
        assert outcome([writer], Order("late", "c", -1)) == "declined"
        assert place([writer], Order("late", "b", -99)).status == 422
        assert place([writer], Order("late", "e%20f", 1)).status == 400
    assert bodies(basin, "same") == ["accepted a 100", "declined b -101"]
    assert bodies(basin, "other") == ["accepted a 100", "accepted b -100"]
    assert bodies(basin, "late") == ["accepted a 100", "accepted b -100", "declined c -1", "accepted d 50"]
    assert basin.stream("accounts/late").append("accepted g 1", epoch=1).code == "epoch_mismatch"


# Each round applies its faults at once. The Go client uses the leader, and the Java stubs use every node.
ROUNDS = [
    {"writer": killed},
    {"writer": frozen},
    {"leader": killed},
    {"leader": frozen, "projection": killed},
    {"writer": killed, "follower": frozen},
    {"writer": killed, "leader": frozen},
    {"writer": frozen, "leader": killed, "projection": frozen},
]


def run_round(faults, cluster, basin, writers, projection, callers):
    """Returns a line with the time that the standby has needed to take over."""
    cluster.move_leader(ANY_STREAM, cluster.nodes[0])
    callers.wait_for_progress()
    holder = lease(basin)["holder"]
    active, standby = sorted(writers, key=lambda writer: writer.address != holder)
    victims = {"writer": active, "projection": projection, "leader": cluster.nodes[0], "follower": cluster.nodes[1]}
    started = time.monotonic()
    with contextlib.ExitStack() as stack:
        for role, fault in faults.items():
            stack.enter_context(fault(victims[role]))
        callers.wait_for_progress()
        takeovers = [f"{at - started:.1f} s" for each in (active, standby) for at in each.activations if at > started]
    cluster.wait()
    active.wait_until_listening()
    return f"{', '.join(f'{role} {fault.__name__}' for role, fault in faults.items())}: takeovers after {takeovers}"


def projected_rows(folder):
    return {path.read_text() for path in folder.glob("[0-9]*")}


def replay(basin):
    """Returns the stored outcomes, and the rows that the projection must have. Checks the decision of every order."""
    outcomes = {}
    rows = set()
    for account in ACCOUNTS:
        balance = 0
        records = bodies(basin, account)
        for decision, order_id, amount in map(str.split, records):
            order = Order(account, order_id, int(amount))
            assert order not in outcomes, f"{order} is stored twice"
            assert decision == ("declined" if balance + order.amount < 0 else "accepted"), (order, balance)
            outcomes[order] = decision
            balance += order.amount if decision == "accepted" else 0
        rows.add(f"accounts/{account} {balance} {len(records)}\n")
    return outcomes, rows


@pytest.mark.full
@pytest.mark.exclusive
def test_every_order_is_stored_once_through_kills_and_freezes(language, cluster, basin, program, endpoint, tmp_path):
    """Prints the times that the guide reports."""
    balances = tmp_path / "balances"
    with contextlib.ExitStack() as stack:
        writers = [stack.enter_context(Writer(program, endpoint)) for _ in range(2)]
        projection = stack.enter_context(Process([*program, "project", balances], endpoint))
        for writer in writers:
            writer.wait_until_listening()
        callers = stack.enter_context(Callers(writers))
        for faults in ROUNDS:
            print(f"{language}: {run_round(faults, cluster, basin, writers, projection, callers)}")
        callers.wait_for_progress()
        outcomes = callers.finish()
        print(f"{language}: {collections.Counter(outcomes.values())}")

        # New processes get every order again, after the server has forgotten the keys.
        for writer in writers:
            writer.kill()
        time.sleep(2 * WINDOW_SECONDS)
        writers[0].spawn()
        assert {order: outcome(writers[:1], order) for order in outcomes} == outcomes

        stored, rows = replay(basin)
        assert stored == outcomes and set(stored.values()) == {"accepted", "declined"}
        wait_until(lambda: projected_rows(balances) == rows, "the projection has every order", WAIT_SECONDS_MAX)
