"""Runs the order service of docs/guides/event-sourcing.md, and calls it as that guide demands."""

import collections
import http.client
import itertools
import os
import random
import subprocess
import sys
import threading
import time

from harness.protocols import raw_http
from harness.servers.millrace_process import free_port, wait_until

BASIN = "orders-basin"
ACCOUNTS = [f"account-{number}" for number in range(6)]
CALLERS_COUNT = 4
# Shorter than the service's own deadline, so that abandoned requests are still running when their retries arrive.
CALL_SECONDS_MAX = 1
WAIT_SECONDS_MAX = 120

Order = collections.namedtuple("Order", "account id amount")


class Process:
    """One process of the service. `activations` has the times at which it has logged that it holds the lease."""

    def __init__(self, command, endpoint):
        self.command = command
        self.environment = os.environ | {"S2_ACCOUNT_ENDPOINT": endpoint, "no_proxy": "*"}
        self.activations = []

    def spawn(self):
        self.process = subprocess.Popen(self.command, env=self.environment, stderr=subprocess.PIPE, text=True)
        threading.Thread(target=self._read_log, args=[self.process.stderr], daemon=True).start()

    def _read_log(self, log):
        for line in log:
            if "active in epoch" in line:
                self.activations.append(time.monotonic())
            sys.stderr.write(f"{time.strftime('%T')} {self.command[-1]}: {line}")

    def kill(self):
        assert self.process.poll() is None, f"{self.command} has exited"
        self.process.kill()
        self.process.wait()

    def __enter__(self):
        self.spawn()
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()


class Writer(Process):
    def __init__(self, program, endpoint):
        self.address = f"127.0.0.1:{free_port()}"
        super().__init__([*program, "serve", self.address], endpoint)

    def send(self, order):
        """Returns the response, or None if there is none in time."""
        path = f"/accounts/{order.account}/orders/{order.id}?amount={order.amount}"
        try:
            return raw_http.request(f"http://{self.address}", "PUT", path, timeout=CALL_SECONDS_MAX)
        except OSError, http.client.HTTPException:
            return None

    def wait_until_listening(self):
        wait_until(lambda: self.send(Order("-", "-", "none")), "the writer listens", WAIT_SECONDS_MAX, 0.2)


def place(writers, order):
    """Tries the writers in turn until one gives a final response. Moves that writer to the start of the list."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while (response := writers[0].send(order)) is None or response.status == 503:
        assert time.monotonic() < deadline, (order, response)
        writers.append(writers.pop(0))
        time.sleep(0.05)
    return response


def outcome(writers, order):
    response = place(writers, order)
    assert response.status == 200, (order, response)
    return response.body.decode().strip()


class Callers:
    """Threads that place orders for shared accounts. Balances stay low, so that many purchases are declined."""

    def __init__(self, writers):
        self.outcomes = {}
        self._counts = [0] * CALLERS_COUNT
        self._failures = []
        self._is_stopping = False
        self._threads = [
            threading.Thread(target=self._call, args=[number, list(writers)], daemon=True)
            for number in range(CALLERS_COUNT)
        ]

    def _call(self, number, writers):
        choices = random.Random(number)
        try:
            for count in itertools.takewhile(lambda _: not self._is_stopping, itertools.count(1)):
                order = Order(choices.choice(ACCOUNTS), f"order-{number}-{count}", choices.randint(-100, 70))
                self.outcomes[order] = outcome(writers, order)
                self._counts[number] = count
                time.sleep(0.05)
        except AssertionError as failure:
            self._failures.append(failure)

    def wait_for_progress(self):
        """Waits until every caller has placed further orders."""
        goals = [count + 5 for count in self._counts]

        def has_progressed():
            assert not self._failures, self._failures
            return all(count >= goal for count, goal in zip(self._counts, goals, strict=True))

        wait_until(has_progressed, "every caller places orders", WAIT_SECONDS_MAX)

    def finish(self):
        """Returns the outcome of every order that was ever sent."""
        self._is_stopping = True
        for thread in self._threads:
            thread.join()
        assert not self._failures, self._failures
        return self.outcomes

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self._is_stopping = True
