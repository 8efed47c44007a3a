"""A well-behaved client that runs during an attack. It appends, reads and checks the tail, and records latencies."""

import http.client
import json
import threading
import time

import raw_http

# The longest that one request may take, even on a busy machine.
SECONDS_MAX = 5
PAUSE_SECONDS = 0.02


class Probe(threading.Thread):
    """Runs inside a `with` block. Afterwards, `statuses` and `p99_ms` describe the service that it received."""

    def __init__(self, stream, headers=None):
        super().__init__(daemon=True)
        self.stream = stream
        self.headers = {"s2-basin": stream.basin.name, "content-type": "application/json", **(headers or {})}
        self.seconds = []
        self.statuses = {}
        self.connection = None
        self.stopped = threading.Event()

    def __enter__(self):
        self.timed_request("POST", "/records", {"records": [{"body": "first"}]})
        self.seconds.clear()
        self.start()
        return self

    def __exit__(self, *_):
        self.stopped.set()
        self.join(60)
        # Close the connection, so that a draining server does not wait for it.
        if self.connection is not None:
            self.connection.close()

    def run(self):
        # Run at least once, because the attack may end before the first pause does.
        stopped = False
        while not stopped:
            self.timed_request("POST", "/records", {"records": [{"body": "x"}]})
            self.timed_request("GET", "/records?seq_num=0&count=1")
            self.timed_request("GET", "/records/tail")
            stopped = self.stopped.wait(PAUSE_SECONDS)

    def timed_request(self, method, subpath, value=None):
        started = time.monotonic()
        try:
            if self.connection is None:
                self.connection = http.client.HTTPConnection(*raw_http.host_and_port(self.stream.target), timeout=20)
            body = None if value is None else json.dumps(value)
            status = raw_http.request_on(
                self.connection, method, "/v1" + self.stream.path + subpath, self.headers, body
            ).status
        except (OSError, http.client.HTTPException) as error:
            self.connection = None
            status = type(error).__name__
        self.seconds.append(time.monotonic() - started)
        self.statuses[status] = self.statuses.get(status, 0) + 1

    @property
    def p99_ms(self):
        ordered = sorted(self.seconds)
        return ordered[int((len(ordered) - 1) * 0.99)] * 1000

    def check(self, p99_ms_max):
        """Asserts that every request succeeded within the latency limits."""
        assert self.statuses and set(self.statuses) <= {200, 201}, self.statuses
        assert max(self.seconds) <= SECONDS_MAX, f"{max(self.seconds):.1f} s for one request"
        assert self.p99_ms <= p99_ms_max, f"p99 {self.p99_ms:.1f} ms over {len(self.seconds)} requests"
