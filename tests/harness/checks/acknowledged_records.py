"""Appends records as a retrying client does, and later checks that every acknowledged record is still stored."""

import contextlib
import http.client
import itertools
import threading

from harness.protocols import raw_http
from harness.servers.millrace_process import wait_until

RETRYABLE = (429, 500, 502, 503)
TIMEOUT_SECONDS = 15


def attempt(request):
    """Returns the response if it is 200, or None after a failure that a client would retry."""
    try:
        response = request()
    except OSError, http.client.HTTPException:
        return None
    assert response.status == 200 or response.status in RETRYABLE, response
    return response if response.status == 200 else None


class Acknowledged:
    """Streams of a new basin, and the records that were acknowledged in them. `configs` maps names to configs."""

    def __init__(self, node, configs):
        self.basin = raw_http.unique("acknowledged")
        self.records = {}
        self._numbers = itertools.count()
        self._create(raw_http.Account(node.target), "/basins", {"basin": self.basin})
        for name, config in configs.items():
            self.create(node, name, config)

    def create(self, node, name, config=None):
        self._create(raw_http.Basin(node.target, self.basin), "/streams", {"stream": name, "config": config or {}})
        self.records[name] = {}

    @staticmethod
    def _create(client, path, value):
        def exists():
            response = client.send("POST", path, value)
            assert response.status in (201, 409, *RETRYABLE), response
            return response.status in (201, 409)

        wait_until(exists, f"{value} is created", 60)

    def stream(self, node, name):
        return raw_http.Basin(node.target, self.basin).stream(name)

    def try_append(self, node, name, padding="", timeout=TIMEOUT_SECONDS):
        """Sends one append through `node`. Returns whether it was acknowledged."""
        body = f"record {next(self._numbers)}{padding}"
        stream = self.stream(node, name)
        response = attempt(lambda: stream.send("POST", "/records", {"records": [{"body": body}]}, timeout=timeout))
        if response:
            seq_num = response.json()["start"]["seq_num"]
            assert self.records[name].setdefault(seq_num, body) == body, f"{name} issued {seq_num} twice"
        return bool(response)

    def append(self, node, name, padding=""):
        wait_until(lambda: self.try_append(node, name, padding), f"an append to {name} is acknowledged", 60)

    def append_to_all(self, node):
        for name in self.records:
            self.append(node, name)

    @contextlib.contextmanager
    def appending(self, nodes):
        """Appends to all streams through each of `nodes` in the background."""
        stopped, failures = threading.Event(), []

        def run(node):
            try:
                for name in itertools.takewhile(lambda _: not stopped.wait(0.02), itertools.cycle(self.records)):
                    self.try_append(node, name)
            except AssertionError as failure:
                failures.append(failure)

        threads = [threading.Thread(target=run, args=(node,), daemon=True) for node in nodes]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stopped.set()
            for thread in threads:
                thread.join()
        assert not failures, failures

    def read(self, node, name):
        """Returns the bodies of all records of a stream, and checks that their sequence numbers have no gap."""
        stream, bodies = self.stream(node, name), []
        tail = wait_until(lambda: attempt(lambda: stream.send("GET", "/records/tail")), f"the tail of {name}", 60)
        while len(bodies) < tail.json()["tail"]["seq_num"]:
            batch = wait_until(lambda: attempt(lambda: stream.read(seq_num=len(bodies))), f"a read of {name}", 60)
            assert batch.json()["records"], f"{name} has no record {len(bodies)}"
            for record in batch.json()["records"]:
                assert record["seq_num"] == len(bodies), f"{name} has no record {len(bodies)}"
                bodies.append(record["body"])
        return bodies

    def read_across_gaps(self, node, name):
        """Returns the bodies of all records of a stream by sequence number, as a reader gets them after a skip."""
        stream, bodies = self.stream(node, name), {}
        tail = wait_until(lambda: attempt(lambda: stream.send("GET", "/records/tail")), f"the tail of {name}", 60)
        while (start := max(bodies, default=-1) + 1) < tail.json()["tail"]["seq_num"]:
            batch = wait_until(lambda: attempt(lambda: stream.read(seq_num=start)), f"a read of {name}", 60)
            assert batch.json()["records"], f"{name} has no record from {start}"
            bodies |= {record["seq_num"]: record["body"] for record in batch.json()["records"]}
        return bodies

    def check_exactly(self, node):
        """Checks that each stream has the acknowledged records and no others. Each must end with a record."""
        assert {name: self.read_across_gaps(node, name) for name in self.records} == self.records

    def check(self, node):
        """Checks through `node` that each acknowledged record is stored once, at its sequence number."""
        for name, records in self.records.items():
            expected, bodies = dict(records), self.read(node, name)
            assert len(set(bodies)) == len(bodies), f"{name} has a duplicate record"
            lost = [seq_num for seq_num, body in expected.items() if bodies[seq_num : seq_num + 1] != [body]]
            assert not lost, f"{name} lost {len(lost)} acknowledged records, the first at {min(lost)}"
