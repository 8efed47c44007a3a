"""Memory exhaustion attacks.

Each attack must stay within the worker's memory budget, appear in the budget's metrics, and leave other clients served.
"""

import contextlib
import os
import threading
import time

import pytest

import h2_by_hand
import millrace_process
import raw_grpc
import raw_http
from h2_by_hand import DATA, WINDOW_UPDATE, frame, setting
from h2_client import Client
from probe import Probe

MIB = 1 << 20
FRONT_MIB = 64
CACHE_MIB = 32
SETTINGS = ("--fronts", "1", "--front-bytes-max", f"{FRONT_MIB}MiB", "--cache-bytes-max", f"{CACHE_MIB}MiB")
# The budget may be exceeded briefly. Extents in flight, connections and requests use additional memory.
ALLOWANCE_MIB = FRONT_MIB * 5 // 4 + CACHE_MIB + 48
HOLD_SECONDS = float(os.environ.get("HOLD_SECONDS", "2"))
P99_MS_MAX = 1500
TAKES_NOTHING = setting(h2_by_hand.INITIAL_WINDOW_SIZE, 0)
# The largest HTTP/2 window, for a client that permits unlimited data but never reads its socket.
WINDOW_MAX = (1 << 31) - 1


class Ground:
    """A server and the stream under attack. Attacks keep their connections open in `stack`."""

    def __init__(self, server, stack):
        self.server, self.target, self.stack = server, server.target, stack
        self.account = raw_http.Account(server.target)
        self.stream = self.account.create_basin().create_stream()
        self.records = f"/v1{self.stream.path}/records"
        self.basin = {"s2-basin": self.stream.basin.name}

    def rude(self, settings=TAKES_NOTHING):
        return self.stack.enter_context(h2_by_hand.Connection(self.target, settings=settings))

    def client(self, takes=True):
        return self.stack.enter_context(Client(self.target, takes))

    def held(self, purpose):
        return self.server.metric(f'millrace_front_buffered_bytes{{purpose="{purpose}"')

    def all_held(self):
        return self.server.metric("millrace_front_buffered_bytes")


def push(client, stream_id, data, seconds=2):
    """Sends as much of `data` as flow control allows within `seconds`. Stops if the server disconnects."""
    deadline = time.monotonic() + seconds
    try:
        while data and time.monotonic() < deadline:
            sent = client.send_some(stream_id, data)
            data = data[sent:]
            if not sent:
                client.receive(0.05)
    except (OSError, EOFError):
        pass


def bodies_that_are_only_announced(ground):
    connection = ground.rude(settings=b"")
    headers = {**ground.basin, "content-type": "application/json", "content-length": str(8 * MIB)}
    for _ in range(60):
        connection.open("POST", ground.records, headers, ends=False)


def bodies_that_never_end(ground):
    for _ in range(25):
        client = ground.client()
        headers = {**ground.basin, "content-type": "application/json"}
        for _ in range(4):
            push(client, client.open("POST", ground.records, headers, ends=False), b" " * 2 * MIB, 0.1)


def unfinished(ground, open_session, begun):
    for _ in range(25):
        client = ground.client()
        for _ in range(4):
            with contextlib.suppress(OSError, EOFError):
                push(client, open_session(client), begun, 0.5)


def frames_that_never_end(ground):
    headers = {**ground.basin, "content-type": "s2s/proto"}
    begun = raw_http.frame(raw_http.append_input([b"z" * 1_000_000] * 2))[:1_900_000]
    unfinished(ground, lambda client: client.open("POST", ground.records, headers, ends=False), begun)


def messages_that_never_end(ground):
    headers = {**ground.basin, "content-type": "application/grpc", "te": "trailers", "authorization": "Bearer any"}
    begun = raw_grpc.framed(b"z" * 1_900_000)[:1_800_000]
    path = "/s2.v1alpha.StreamService/AppendSession"
    unfinished(ground, lambda client: client.open("POST", path, headers, ends=False), begun)


def reads_that_nobody_takes(ground):
    for _ in range(3):
        assert ground.stream.append("z" * 1_000_000).status == 200
    for _ in range(4):
        connection = ground.rude()
        for _ in range(60):
            connection.open("GET", ground.records + "?seq_num=0&count=1", ground.basin)


def sessions_that_take_nothing(ground):
    for _ in range(12):
        assert ground.stream.append("z" * 1_000_000).status == 200
    for _ in range(10):
        connection = ground.rude()
        for _ in range(20):
            connection.open("GET", ground.records + "?seq_num=0", {**ground.basin, "content-type": "s2s/proto"})


def followers_that_take_nothing(ground):
    """Each reader pins a different batch, which the cache soon evicts."""
    deadline = time.monotonic() + max(HOLD_SECONDS, 4)
    for _ in range(6):
        connection = ground.rude()
        for _ in range(20):
            with contextlib.suppress(OSError):
                connection.open("GET", ground.records + "?tail_offset=0", {**ground.basin, "content-type": "s2s/proto"})
            assert ground.stream.append("z" * 1_000_000).status == 200
            if time.monotonic() > deadline:
                return


def pages_that_nobody_takes(ground):
    for _ in range(10):
        connection = ground.rude()
        for index in range(500):
            with contextlib.suppress(OSError):
                connection.open("GET", ("/openapi.json", "/metrics")[index % 2], {"accept-encoding": ("gzip", "identity")[index % 2]})


def waits_for_a_lease(ground):
    taken = ground.stream.send("POST", "/lease", {"holder": "us", "duration_ms": 60_000})
    assert taken.status == 200, taken
    body = b'{"holder":"them","duration_ms":1000,"wait_ms":20000' + b" " * 900_000 + b"}"
    headers = {**ground.basin, "content-type": "application/json"}
    for _ in range(6):
        client = ground.client()
        for _ in range(20):
            stream_id = client.open("POST", f"/v1{ground.stream.path}/lease", headers, ends=False)
            push(client, stream_id, body, 2)
            with contextlib.suppress(OSError, EOFError):
                client.connection.end_stream(stream_id)
                client.flush()


def requests_that_stay_open(ground):
    """Sends small headers without their bodies, so that only the per-request overhead accumulates."""
    headers = {**ground.basin, "content-type": "application/json"}
    for _ in range(40):
        connection = ground.rude(settings=b"")
        with contextlib.suppress(OSError):
            for _ in range(500):
                connection.open("POST", ground.records, headers, ends=False)


def small_appends(ground, send, seconds):
    """Sends appends of one empty record for `seconds`, and never reads the acks."""
    one, deadline = raw_http.frame(raw_http.append_input([b""])), time.monotonic() + seconds
    with contextlib.suppress(OSError):
        while time.monotonic() < deadline and send(one * 5):
            pass


def acks_that_nobody_takes(ground):
    """Fills the windows of HTTP/2 sessions, a few appends at a time, so that each ack gets its own buffer."""
    for _ in range(6):
        connection = ground.rude(settings=setting(h2_by_hand.INITIAL_WINDOW_SIZE, WINDOW_MAX))
        connection.socket.settimeout(3)
        connection.send(frame(WINDOW_UPDATE, 0, 0, (WINDOW_MAX - 65535).to_bytes(4, "big")))
        headers = {**ground.basin, "content-type": "s2s/proto"}
        sessions = [connection.open("POST", ground.records, headers, ends=False) for _ in range(40)]
        left = [60_000]

        def send(inputs, connection=connection, sessions=sessions, left=left):
            connection.send(b"".join(frame(DATA, 0, session, inputs) for session in sessions))
            left[0] -= len(inputs)
            return left[0] > len(inputs)

        small_appends(ground, send, 1.5)


def acks_of_http1_that_nobody_takes(ground):
    head = f"POST {ground.records} HTTP/1.1\r\nhost: localhost\r\ns2-basin: {ground.stream.basin.name}\r\n"
    head += "content-type: s2s/proto\r\ntransfer-encoding: chunked\r\n\r\n"

    def one():
        conversation = ground.stack.enter_context(raw_http.Conversation(ground.target))
        conversation.socket.settimeout(1)
        conversation.socket.sendall(head.encode())

        def send(inputs):
            inputs *= 40
            conversation.socket.sendall(f"{len(inputs):x}\r\n".encode() + inputs + b"\r\n")
            return True

        small_appends(ground, send, max(HOLD_SECONDS, 3))

    threads = [threading.Thread(target=one, daemon=True) for _ in range(30)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


@pytest.mark.parametrize(
    "attack,purpose",
    [
        (bodies_that_are_only_announced, None),
        (bodies_that_never_end, "bodies"),
        (frames_that_never_end, "inputs"),
        (messages_that_never_end, "inputs"),
        (reads_that_nobody_takes, "reads"),
        (sessions_that_take_nothing, "sessions"),
        (followers_that_take_nothing, "sessions"),
        (pages_that_nobody_takes, "answers"),
        (waits_for_a_lease, None),
        (requests_that_stay_open, "requests"),
        (acks_that_nobody_takes, "acks"),
        (acks_of_http1_that_nobody_takes, "appends"),
    ],
)
def test_memory_is_bounded_counted_and_left_to_others(serve, attack, purpose):
    server = serve(*SETTINGS)
    with contextlib.ExitStack() as stack:
        ground = Ground(server, stack)
        probe_stream = ground.account.create_basin().create_stream()
        ground.stream.append("first")
        before, peak, held = server.resident_bytes(), 0, 0
        with Probe(probe_stream) as probe:
            attacking = threading.Thread(target=attack, args=(ground,), daemon=True)
            attacking.start()
            deadline = time.monotonic() + HOLD_SECONDS
            while attacking.is_alive() or time.monotonic() < deadline:
                peak = max(peak, server.resident_bytes())
                if purpose:
                    # The metrics response also needs memory, so it may be rejected briefly.
                    with contextlib.suppress(AssertionError):
                        held = max(held, ground.held(purpose))
                time.sleep(0.05)
        grown = (peak - before) / MIB
        print(f"{attack.__name__}: grew by {grown:.0f} MiB, held {held / MIB:.1f} MiB, p99 {probe.p99_ms:.0f} ms")
        probe.check(P99_MS_MAX)
        assert grown <= ALLOWANCE_MIB, f"grew by {grown:.0f} MiB"
        assert peak <= millrace_process.memory_bound(server), f"{peak // MIB} MiB exceeds the limit in the banner"
        if purpose:
            assert held > 0, f"the memory budget shows no usage for {purpose}"
    give_back(ground)


def give_back(ground):
    deadline = time.monotonic() + 20
    while (held := ground.all_held()) > MIB:
        assert time.monotonic() < deadline, f"{held} bytes are still held after all clients disconnected"
        time.sleep(0.2)


def test_whoever_takes_what_it_asks_for_is_not_cut_beside_those_who_do_not(serve):
    """The server evicts the largest stalled connection, and keeps a reader that makes progress."""
    server = serve(*SETTINGS)
    with contextlib.ExitStack() as stack:
        ground = Ground(server, stack)
        for _ in range(12):
            assert ground.stream.append("z" * 1_000_000).status == 200
        reader = ground.client()
        deadline = time.monotonic() + HOLD_SECONDS
        attacking = threading.Thread(target=sessions_that_take_nothing, args=(ground,), daemon=True)
        attacking.start()
        while time.monotonic() < deadline:
            stream_id = reader.open("GET", ground.records + "?seq_num=0&count=1", ground.basin)
            while stream_id not in reader.ended:
                reader.receive(5)
            assert reader.heads[stream_id][":status"] == "200"
            del reader.bodies[stream_id]
        attacking.join(30)


def test_who_stands_still_makes_room_for_a_reader_of_the_same_stream_and_the_log_says_so(serve):
    server = serve(*SETTINGS)
    with contextlib.ExitStack() as stack:
        ground = Ground(server, stack)
        sessions_that_take_nothing(ground)
        deadline = time.monotonic() + 20
        while not server.metric("millrace_connections_cut_for_memory_total"):
            assert time.monotonic() < deadline, "no connection was evicted"
            with ground.client() as reader, contextlib.suppress(EOFError):
                path = ground.records + "?seq_num=0&count=12"
                stream_id = reader.open("GET", path, {**ground.basin, "content-type": "s2s/proto"})
                while stream_id not in reader.ended and time.monotonic() < deadline:
                    reader.receive(5)
        while "the memory of its front is full" not in server.log_end(1 << 20):
            assert time.monotonic() < deadline, server.log_end()
            time.sleep(0.02)
