"""Checks the history of each client's appends to thousands of streams, because the simulator does not run the clients.

Each round starts a burst of calls, and disturbs it with a fault, cancellations and deletions. Unknown outcomes are
retried. At the end, the streams must agree with every result.
"""

import collections
import contextlib
import dataclasses
import functools
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.clients.concurrent_calls import Calls
from harness.clients.official_clients import HTTP_LANGUAGES
from harness.faults.client_proxies import Relay
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_process import wait_until

pytestmark = [pytest.mark.millrace_only, pytest.mark.full, pytest.mark.xdist_group("client_histories")]

STREAMS = [f"s{number}" for number in range(2000)]
# These get a quarter of the calls, so that calls of one stream overlap.
BUSY_STREAMS = STREAMS[:60]
BURST_CALLS = 600
FREEZE_SECONDS = 3


@dataclasses.dataclass
class Append:
    """The name of a call is also the body of its record."""

    name: str
    stream: str
    has_new_handle: bool
    # The number of deletions of the stream before the call started.
    generation: int
    result: object = None
    was_retried: bool = False

    def has_outcome(self, outcome):
        return isinstance(self.result, tuple) and self.result[0] == outcome


class History:
    def __init__(self, client, basin, seed):
        self.client, self.basin = client, basin
        self.random = random.Random(seed)
        self.appends = []
        # For each name, the records that its streams had shortly before their deletions.
        self.deleted = collections.defaultdict(list)

    def start(self, streams):
        commands = []
        for stream in streams:
            append = Append(str(len(self.appends)), stream, self.random.random() < 0.5, len(self.deleted[stream]))
            self.appends.append(append)
            commands.append(f"append {append.name} {stream} {append.name}" + " handle=new" * append.has_new_handle)
        self.client.start(*commands)

    def start_burst(self):
        """Returns once some of its calls have ended, and cancels others."""
        ended_count = len(self.client.lines)
        self.start(self.random.choice(STREAMS if number % 4 else BUSY_STREAMS) for number in range(BURST_CALLS))
        self.client.wait_for_lines(ended_count + 1)
        self.client.start(*(f"cancel {each.name}" for each in self.random.sample(self.appends[-BURST_CALLS:], 30)))

    def wait_for_results(self):
        running = [each for each in self.appends if each.result is None]
        for append, result in zip(running, self.client.results(*(each.name for each in running))):
            append.result = result

    def retry_unknown_outcomes(self):
        for append in self.appends:
            if append.has_outcome("unknown"):
                append.result = None
                append.was_retried = True
                self.client.start(f"retry {append.name}")

    def recreate_streams(self):
        for name in self.random.sample(BUSY_STREAMS, 3):
            stream = self.basin.stream(name)
            self.deleted[name].append(self.read(name))
            assert stream.send("DELETE").status in (202, 404)
            wait_until(lambda stream=stream: stream.send("PUT").status < 300, "the name is free", 90)

    def read(self, name):
        bodies = []
        while (response := self.basin.stream(name).read(seq_num=len(bodies))).status == 200:
            bodies += [record["body"] for record in response.json()["records"]]
        assert response.status in (404, 416), response
        return bodies

    def check(self, has_ordered_handles):
        by_stream = collections.defaultdict(list)
        for append in self.appends:
            by_stream[append.stream].append(append)
        with ThreadPoolExecutor(8) as threads:
            for name, bodies in zip(STREAMS, threads.map(self.read, STREAMS)):
                check_stream(by_stream[name], [*self.deleted[name], bodies], has_ordered_handles)


def check_stream(appends, generations, has_ordered_handles):
    """`generations` has the records of each stream of one name. All but the last can lack their final records."""
    places = {body: (at, seq_num) for at, bodies in enumerate(generations) for seq_num, body in enumerate(bodies)}
    assert len(places) == sum(map(len, generations)), f"a record is stored twice: {generations}"
    assert set(places) <= {each.name for each in appends if not each.has_outcome("no_effect")}, (appends, generations)
    acknowledged = [each for each in appends if isinstance(each.result, int)]
    for append in acknowledged:
        if append.name in places:
            assert places[append.name][1] == append.result, (append, generations)
        else:
            was_deleted = any(len(bodies) <= append.result for bodies in generations[append.generation : -1])
            assert was_deleted, f"{append} is lost: {generations}"
    if has_ordered_handles:
        ordered = [each.name for each in acknowledged if not (each.has_new_handle or each.was_retried)]
        found = [places[name] for name in ordered if name in places]
        assert found == sorted(found), (appends, generations)


def kill(history, node):
    node.kill_running()
    history.start_burst()
    node.spawn()


@contextlib.contextmanager
def frozen(*nodes):
    for node in nodes:
        node.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for node in nodes:
            node.process.send_signal(signal.SIGCONT)


def freeze(history, node):
    with frozen(node):
        history.start_burst()
        time.sleep(FREEZE_SECONDS)


def freeze_all(history, nodes):
    """The client gives up. The nodes get its abandoned attempts at the same time as its retries."""
    with frozen(*nodes):
        history.start(history.random.sample(STREAMS, 200))
        history.wait_for_results()
        history.retry_unknown_outcomes()


@pytest.mark.rule("Appends")
def test_streams_agree_with_every_result(program, language, tmp_path, driver, seed, rounds):
    with contextlib.ExitStack() as stack:
        cluster = Cluster(tmp_path, driver)
        cluster.groups_count = 6
        nodes = stack.enter_context(cluster).nodes
        basin = RetryingBasin.create(nodes[0].target, config={"create_stream_on_append": True})
        relays = [stack.enter_context(Relay(node.target)) for node in nodes]
        endpoints = ",".join(relay.target for relay in relays)
        history = History(stack.enter_context(Calls(program, endpoints, basin, "--retry-secs", "2")), basin, seed)
        history.start(STREAMS)
        faults = [functools.partial(fault, history, node) for fault in (kill, freeze) for node in nodes]
        faults += [lambda: freeze_all(history, nodes), lambda: [relay.drop_responses() for relay in relays]]
        for fault in history.random.sample(faults, len(faults)) * rounds():
            history.wait_for_results()
            history.retry_unknown_outcomes()
            history.start_burst()
            fault()
            cluster.wait()
            history.start_burst()
            history.recreate_streams()
        history.wait_for_results()
        history.retry_unknown_outcomes()
        history.wait_for_results()
        assert history.client.finish() == 0
        history.check(has_ordered_handles=language in HTTP_LANGUAGES)
    results = collections.Counter(
        ("ack" if isinstance(each.result, int) else each.result, each.was_retried) for each in history.appends
    )
    print("results, and whether they are those of a retry:", results)
    assert results["ack", False] > len(STREAMS) and results["ack", True] and results["cancelled", False]
