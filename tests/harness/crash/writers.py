"""The clients of the crash test. Each is a thread that runs until the server exits and reports to an oracle.

An error status below 500 is definite, so the batch must stay absent. After a 5xx status or a broken connection, the
outcome is unknown.
"""

import collections
import http.client
import json
import threading

from harness.crash import stream_oracle
from harness.crash.stream_oracle import Batch
from harness.protocols import raw_http

CONNECTION_ERRORS = (OSError, EOFError, http.client.HTTPException)


class StopClient(Exception):
    """Ends a client for this round, because the server failed a request and the client cannot continue."""


class Writer(threading.Thread):
    """Calls `work` until it raises `StopClient`, a connection error or a violation, or until `stop` is set."""

    def __init__(self, basin, oracles, name, rng, stop):
        super().__init__(name=name, daemon=True)
        self.basin = basin
        self.oracles = oracles
        self.rng = rng
        self.stop = stop
        self.count = 0
        self.acked = 0
        self.problem = None

    def run(self):
        try:
            while not self.stop.is_set():
                self.work()
        except TimeoutError as problem:  # A dead server breaks the connection, so a timeout means that it hangs.
            self.problem = problem
        except (StopClient, *CONNECTION_ERRORS):
            pass
        except Exception as problem:  # The main thread raises it again.
            self.problem = problem

    def new_batch(self, records_max=20, bytes_max=3000):
        self.count += 1
        count = self.rng.choice([1, 1, 1, self.rng.randint(1, records_max)])
        largest = self.rng.choice([10, 200, bytes_max])
        if self.rng.random() < 0.02:
            count, largest = 1, 700_000
        return Batch(f"{self.name}-{self.count}", [self.rng.randint(0, largest) for _ in range(count)])

    def post(self, connection, oracle, batch, **conditions):
        """Sends one unary protobuf append. Returns None on success, or else the error response."""
        path = "/v1/streams/" + raw_http.segment(oracle.name) + "/records"
        kind = {"content-type": "application/protobuf", "accept": "application/protobuf"}
        oracle.begin(batch)
        data = raw_http.append_input(records_of(batch), **conditions)
        response = raw_http.request_on(connection, "POST", path, {"s2-basin": self.basin.name, **kind}, data)
        if response.status == 200:
            oracle.acked(batch, raw_http.append_ack(response.body))
            self.acked += 1
            return None
        if response.status < 500:
            oracle.rejected(batch)
        return response

    def connect(self):
        host, port = raw_http.host_and_port(self.basin.target)
        return http.client.HTTPConnection(host, port, timeout=60)


def records_of(batch):
    if batch.command is None:
        return batch.bodies()
    name, argument = batch.command
    body = argument.encode() if name == "fence" else argument.to_bytes(8, "big")
    return [raw_http.Encoded(raw_http.append_record(body, [(b"", name.encode())]))]


class Unary(Writer):
    """Sends sequential appends to streams that other clients also write."""

    def run(self):
        self.connection = self.connect()
        super().run()

    def work(self):
        rejected = self.post(self.connection, self.rng.choice(self.oracles), self.new_batch())
        if rejected and rejected.status not in (429, 500, 502, 503, 504):
            raise stream_oracle.Violation(f"{self.name}: an unconditional append failed with {rejected}")


class Session(Writer):
    """Pipelined appends on one connection; the first stream is used most."""

    def work(self):
        oracle = self.oracles[0] if self.rng.random() < 0.6 else self.rng.choice(self.oracles)
        unacked = collections.deque()
        with raw_http.Session.append(self.basin.stream(oracle.name), timeout=60) as session:
            if (status := session.read_head()) != 200:
                assert status == 503, f"{self.name}: a session failed with {status}"
                return
            for _ in range(self.rng.randint(1, 200)):
                batch = self.new_batch()
                oracle.begin(batch)
                unacked.append(batch)
                session.send_frame(raw_http.append_input(records_of(batch)))
                while len(unacked) > self.rng.choice([0, 4, 16]):
                    if not self.read_ack_frame(session, oracle, unacked):
                        return
            session.finish_body()
            while unacked and self.read_ack_frame(session, oracle, unacked):
                pass

    def read_ack_frame(self, session, oracle, unacked):
        """Reads one ack. Returns False if the session ended; a definite error rejects all unacknowledged batches."""
        frame = session.read_frame()
        if frame is None:
            raise EOFError("the session ended early")
        flag, payload = frame
        if flag & raw_http.TERMINAL:
            status, body = raw_http.terminal(payload)
            if status < 500 or body.get("code") == "server_draining":
                for batch in unacked:
                    oracle.rejected(batch)
            return False
        oracle.acked(unacked.popleft(), raw_http.append_ack(payload))
        self.acked += 1
        return True


class Match(Writer):
    """The only writer of its stream, including trims. Every append uses `match_seq_num`."""

    def run(self):
        self.connection = self.connect()
        self.next_seq_num = self.oracles[0].verified_tail
        super().run()

    def work(self):
        oracle, batch = self.oracles[0], self.new_batch()
        if self.rng.random() < 0.05:
            wrong = self.next_seq_num + self.rng.choice([1, 5, 1000])
            rejected = self.post(self.connection, oracle, batch, match_seq_num=wrong)
            if (
                rejected is None
                or rejected.status == 412
                and rejected.json() != {"seq_num_mismatch": self.next_seq_num}
            ):
                raise stream_oracle.Violation(
                    f"{self.name}: match_seq_num {wrong} instead of {self.next_seq_num} returned {rejected}"
                )
            if rejected.status >= 500:
                raise StopClient
            return
        trimmable = oracle.verified_tail - oracle.trim_tried
        if trimmable > 0 and self.rng.random() < 0.05:
            point = oracle.trim_tried + self.rng.randint(1, trimmable)
            batch = Batch(f"trim-{point}", [0], ("trim", point))
        rejected = self.post(self.connection, oracle, batch, match_seq_num=self.next_seq_num)
        if rejected is None:
            if batch.ack["start"]["seq_num"] != self.next_seq_num:
                raise stream_oracle.Violation(f"{self.name}: wanted {self.next_seq_num}, got {batch.ack}")
            self.next_seq_num = batch.ack["end"]["seq_num"]
        elif rejected.status >= 500:
            # The outcome is unknown, and so is the next sequence number. Stop until the next round.
            raise StopClient
        else:
            raise stream_oracle.Violation(
                f"{self.name}: {self.next_seq_num} is the next sequence number, but the append returned {rejected}"
            )


class Fence(Writer):
    """The only writer of its stream. Appends with a fencing token, and occasionally sets a new one."""

    def run(self):
        self.connection = self.connect()
        self.token = self.oracles[0].fencing_token
        super().run()

    def work(self):
        oracle = self.oracles[0]
        if self.rng.random() < 0.15:
            self.count += 1
            batch = Batch(f"{self.name}-{self.count}"[:36], [0], ("fence", f"{self.name}-{self.count}"[:36]))
        else:
            batch = self.new_batch()
        rejected = self.post(self.connection, oracle, batch, fencing_token=self.token)
        if rejected is None:
            if batch.command:
                self.token = batch.command[1]
        elif rejected.status >= 500:
            raise StopClient
        else:
            raise stream_oracle.Violation(
                f"{self.name}: {self.token!r} is the active token, but the append returned {rejected}"
            )


class Trim(Writer):
    """Periodically trims records that earlier rounds wrote."""

    def run(self):
        self.connection = self.connect()
        super().run()

    def work(self):
        oracle = self.rng.choice(self.oracles)
        if self.stop.wait(0.05):
            return
        trimmable = oracle.verified_tail - oracle.trim_tried
        if trimmable <= 0:
            return
        point = oracle.trim_tried + self.rng.randint(1, trimmable)
        self.post(self.connection, oracle, Batch(f"trim-{point}", [0], ("trim", point)))


class Follow(Writer):
    """A tailing reader. Every record that it receives must survive a crash."""

    def work(self):
        oracle = self.oracles[0]
        start = max(oracle.verified_tail, 0)
        with raw_http.Session.read(self.basin.stream(oracle.name), timeout=60, seq_num=start, wait=1) as session:
            if session.read_head() != 200:
                raise StopClient
            while not self.stop.is_set() and (frame := session.read_frame()) is not None:
                flag, payload = frame
                if flag & raw_http.TERMINAL:
                    raise StopClient
                for record in raw_http.read_batch(payload)["records"]:
                    oracle.seen(record)


class Create(Writer):
    """Creates streams. Here `oracles` is the set of names whose creation was acknowledged."""

    def work(self):
        self.stop.wait(0.02 + self.rng.random() * 0.3)
        self.count += 1
        name = f"{self.name}-{self.count}"
        response = self.basin.send("POST", "/streams", {"stream": name})
        if response.status == 201:
            assert json.loads(response.body)["name"] == name
            self.oracles.add(name)
