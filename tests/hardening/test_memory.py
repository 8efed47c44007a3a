"""Memory exhaustion attacks.

Each attack must stay within the worker's memory budget, appear in the budget's metrics, and leave other clients served.
"""

import contextlib
import os
import threading
import time

import pytest

from harness.protocols import raw_grpc, raw_h2, raw_http
from harness.protocols.h2_client import Client
from harness.protocols.raw_h2 import DATA, WINDOW_UPDATE, frame, setting
from harness.servers import millrace_process
from probe import Probe

MIB = 1 << 20
WORKER_MIB = 64
CACHE_MIB = 32
SETTINGS = ("--workers", "1", "--worker-bytes-max", f"{WORKER_MIB}MiB", "--cache-bytes-max", f"{CACHE_MIB}MiB")
# The budget may be exceeded briefly. Extents in flight, connections and requests use additional memory.
ALLOWANCE_MIB = WORKER_MIB * 5 // 4 + CACHE_MIB + 48
HOLD_SECONDS = float(os.environ.get("HOLD_SECONDS", "2"))
ZERO_WINDOW = setting(raw_h2.INITIAL_WINDOW_SIZE, 0)
# The largest HTTP/2 window, for a client that permits unlimited data but never reads its socket.
WINDOW_MAX = (1 << 31) - 1


class AttackTarget:
    """A server and the stream under attack. Attacks keep their connections open in `stack`."""

    def __init__(self, server, stack):
        self.server, self.target, self.stack = server, server.target, stack
        self.account = raw_http.Account(server.target)
        self.stream = self.account.create_basin().create_stream()
        self.records = f"/v1{self.stream.path}/records"
        self.basin = {"s2-basin": self.stream.basin.name}

    def raw_connection(self, settings=ZERO_WINDOW):
        return self.stack.enter_context(raw_h2.Connection(self.target, settings=settings))

    def client(self, releases_window=True):
        return self.stack.enter_context(Client(self.target, releases_window))

    def held(self, category):
        return self.server.metric(f'millrace_worker_buffered_bytes{{category="{category}"')

    def total_buffered_bytes(self):
        return self.server.metric("millrace_worker_buffered_bytes")


def push(client, stream_id, data, seconds=2):
    """Sends as much of `data` as flow control allows within `seconds`. Stops if the server disconnects."""
    deadline = time.monotonic() + seconds
    try:
        while data and time.monotonic() < deadline:
            sent = client.send_some(stream_id, data)
            data = data[sent:]
            if not sent:
                client.receive(0.05)
    except OSError, EOFError:
        pass


def declared_but_unsent_bodies(victim):
    connection = victim.raw_connection(settings=b"")
    headers = {**victim.basin, "content-type": "application/json", "content-length": str(8 * MIB)}
    for _ in range(60):
        connection.open("POST", victim.records, headers, ends=False)


def incomplete_bodies(victim):
    for _ in range(25):
        client = victim.client()
        headers = {**victim.basin, "content-type": "application/json"}
        for _ in range(4):
            push(client, client.open("POST", victim.records, headers, ends=False), b" " * 2 * MIB, 0.1)


def send_partial_messages(victim, open_session, partial_message):
    for _ in range(25):
        client = victim.client()
        for _ in range(4):
            with contextlib.suppress(OSError, EOFError):
                push(client, open_session(client), partial_message, 0.5)


def incomplete_frames(victim):
    headers = {**victim.basin, "content-type": "s2s/proto"}
    partial_message = raw_http.frame(raw_http.append_input([b"z" * 1_000_000] * 2))[:1_900_000]
    send_partial_messages(
        victim, lambda client: client.open("POST", victim.records, headers, ends=False), partial_message
    )


def incomplete_grpc_messages(victim):
    headers = {**victim.basin, "content-type": "application/grpc", "te": "trailers", "authorization": "Bearer any"}
    partial_message = raw_grpc.framed(b"z" * 1_900_000)[:1_800_000]
    path = "/millrace.v1.RecordService/AppendSession"
    send_partial_messages(victim, lambda client: client.open("POST", path, headers, ends=False), partial_message)


def unread_responses(victim):
    for _ in range(3):
        assert victim.stream.append("z" * 1_000_000).status == 200
    for _ in range(4):
        connection = victim.raw_connection()
        for _ in range(60):
            connection.open("GET", victim.records + "?seq_num=0&count=1", victim.basin)


def stalled_read_sessions(victim):
    for _ in range(12):
        assert victim.stream.append("z" * 1_000_000).status == 200
    for _ in range(10):
        connection = victim.raw_connection()
        for _ in range(20):
            connection.open("GET", victim.records + "?seq_num=0", {**victim.basin, "content-type": "s2s/proto"})


def stalled_tailing_readers(victim):
    """Each reader pins a different batch, which the cache soon evicts."""
    deadline = time.monotonic() + max(HOLD_SECONDS, 4)
    for _ in range(6):
        connection = victim.raw_connection()
        for _ in range(20):
            with contextlib.suppress(OSError):
                connection.open("GET", victim.records + "?tail_offset=0", {**victim.basin, "content-type": "s2s/proto"})
            assert victim.stream.append("z" * 1_000_000).status == 200
            if time.monotonic() > deadline:
                return


def unread_pages(victim):
    for _ in range(10):
        connection = victim.raw_connection()
        for index in range(500):
            with contextlib.suppress(OSError):
                connection.open(
                    "GET",
                    ("/openapi.json", "/metrics")[index % 2],
                    {"accept-encoding": ("gzip", "identity")[index % 2]},
                )


def lease_waiters(victim):
    acquired = victim.stream.send("POST", "/lease", {"holder": "us", "duration_ms": 60_000})
    assert acquired.status == 200, acquired
    body = b'{"holder":"them","duration_ms":1000,"wait_ms":20000' + b" " * 900_000 + b"}"
    headers = {**victim.basin, "content-type": "application/json"}
    for _ in range(6):
        client = victim.client()
        for _ in range(20):
            stream_id = client.open("POST", f"/v1{victim.stream.path}/lease", headers, ends=False)
            push(client, stream_id, body, 2)
            with contextlib.suppress(OSError, EOFError):
                client.connection.end_stream(stream_id)
                client.flush()


def open_requests(victim):
    """Sends small headers without their bodies, so that only the per-request overhead accumulates."""
    headers = {**victim.basin, "content-type": "application/json"}
    for _ in range(40):
        connection = victim.raw_connection(settings=b"")
        with contextlib.suppress(OSError):
            for _ in range(500):
                connection.open("POST", victim.records, headers, ends=False)


def small_appends(victim, send, seconds):
    """Sends appends of one empty record for `seconds`, and never reads the acks."""
    single, deadline = raw_http.frame(raw_http.append_input([b""])), time.monotonic() + seconds
    with contextlib.suppress(OSError):
        while time.monotonic() < deadline and send(single * 5):
            pass


def unread_acks(victim):
    """Fills the windows of HTTP/2 sessions, a few appends at a time, so that each ack gets its own buffer."""
    for _ in range(6):
        connection = victim.raw_connection(settings=setting(raw_h2.INITIAL_WINDOW_SIZE, WINDOW_MAX))
        connection.socket.settimeout(3)
        connection.send(frame(WINDOW_UPDATE, 0, 0, (WINDOW_MAX - 65535).to_bytes(4, "big")))
        headers = {**victim.basin, "content-type": "s2s/proto"}
        sessions = [connection.open("POST", victim.records, headers, ends=False) for _ in range(40)]
        window_left = [60_000]

        def send(inputs, connection=connection, sessions=sessions, window_left=window_left):
            connection.send(b"".join(frame(DATA, 0, session, inputs) for session in sessions))
            window_left[0] -= len(inputs)
            return window_left[0] > len(inputs)

        small_appends(victim, send, 1.5)


def unread_results(victim):
    """Offers a million entries of multiplexed appends, and never reads their results."""
    append = raw_grpc.field(2, raw_grpc.append_request(victim.stream.basin.name, victim.stream.name, b"z"))
    entries = [raw_grpc.field(1, raw_grpc.field(1, number) + append) for number in range(100_000)]
    messages = b"".join(raw_grpc.framed(b"".join(entries[at : at + 1000])) for at in range(0, len(entries), 1000))
    for _ in range(10):
        client = victim.client(releases_window=False)
        headers = {"content-type": "application/grpc", "te": "trailers"}
        push(client, client.open("POST", "/millrace.v1.RecordService/AppendMany", headers, ends=False), messages, 0.3)


def unread_http1_acks(victim):
    head = f"POST {victim.records} HTTP/1.1\r\nhost: localhost\r\ns2-basin: {victim.stream.basin.name}\r\n"
    head += "content-type: s2s/proto\r\ntransfer-encoding: chunked\r\n\r\n"

    def single():
        conversation = victim.stack.enter_context(raw_http.Conversation(victim.target))
        conversation.socket.settimeout(1)
        conversation.socket.sendall(head.encode())

        def send(inputs):
            inputs *= 40
            conversation.socket.sendall(f"{len(inputs):x}\r\n".encode() + inputs + b"\r\n")
            return True

        small_appends(victim, send, max(HOLD_SECONDS, 3))

    threads = [threading.Thread(target=single, daemon=True) for _ in range(30)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


@pytest.mark.parametrize(
    "attack,category",
    [
        (declared_but_unsent_bodies, None),
        (incomplete_bodies, "bodies"),
        (incomplete_frames, "inputs"),
        (incomplete_grpc_messages, "inputs"),
        pytest.param(unread_responses, "reads", marks=pytest.mark.full),
        pytest.param(stalled_read_sessions, "sessions", marks=pytest.mark.full),
        (stalled_tailing_readers, "sessions"),
        pytest.param(unread_pages, "responses", marks=pytest.mark.full),
        (lease_waiters, None),
        pytest.param(open_requests, "requests", marks=pytest.mark.full),
        (unread_acks, "acks"),
        (unread_results, "acks"),
        (unread_http1_acks, "appends"),
    ],
)
def test_memory_is_bounded_and_accounted_and_other_clients_are_served(serve, attack, category):
    server = serve(*SETTINGS)
    with contextlib.ExitStack() as stack:
        victim = AttackTarget(server, stack)
        probe_stream = victim.account.create_basin().create_stream()
        victim.stream.append("first")
        before, peak, held = server.resident_bytes(), 0, 0
        with Probe(probe_stream) as probe:
            attacker = threading.Thread(target=attack, args=(victim,), daemon=True)
            attacker.start()
            deadline = time.monotonic() + HOLD_SECONDS
            while attacker.is_alive() or time.monotonic() < deadline:
                peak = max(peak, server.resident_bytes())
                if category:
                    # The metrics response also needs memory, so it may be rejected briefly.
                    with contextlib.suppress(AssertionError):
                        held = max(held, victim.held(category))
                time.sleep(0.05)
        grown = (peak - before) / MIB
        print(f"{attack.__name__}: grew by {grown:.0f} MiB, held {held / MIB:.1f} MiB")
        probe.check()
        assert grown <= ALLOWANCE_MIB, f"grew by {grown:.0f} MiB"
        assert peak <= millrace_process.memory_bound(server), f"{peak // MIB} MiB exceeds the limit in the banner"
        if category:
            assert held > 0, f"the memory budget shows no usage for {category}"
    wait_until_memory_is_released(victim)


def wait_until_memory_is_released(victim):
    deadline = time.monotonic() + 20
    while (held := victim.total_buffered_bytes()) > MIB:
        assert time.monotonic() < deadline, f"{held} bytes are still held after all clients disconnected"
        time.sleep(0.2)


def test_active_reader_is_not_evicted_among_stalled_clients(serve):
    """The server evicts the largest stalled connection, and keeps a reader that makes progress."""
    server = serve(*SETTINGS)
    with contextlib.ExitStack() as stack:
        victim = AttackTarget(server, stack)
        for _ in range(12):
            assert victim.stream.append("z" * 1_000_000).status == 200
        reader = victim.client()
        deadline = time.monotonic() + HOLD_SECONDS
        attacker = threading.Thread(target=stalled_read_sessions, args=(victim,), daemon=True)
        attacker.start()
        while time.monotonic() < deadline:
            stream_id = reader.open("GET", victim.records + "?seq_num=0&count=1", victim.basin)
            while stream_id not in reader.ended:
                reader.receive(5)
            assert reader.heads[stream_id][":status"] == "200"
            del reader.bodies[stream_id]
        attacker.join(30)


def test_stalled_client_is_evicted_for_a_reader_and_the_eviction_is_logged(serve):
    server = serve(*SETTINGS)
    with contextlib.ExitStack() as stack:
        victim = AttackTarget(server, stack)
        stalled_read_sessions(victim)
        deadline = time.monotonic() + 20
        while not server.metric("millrace_connections_evicted_total"):
            assert time.monotonic() < deadline, "no connection was evicted"
            with victim.client() as reader, contextlib.suppress(EOFError):
                path = victim.records + "?seq_num=0&count=12"
                stream_id = reader.open("GET", path, {**victim.basin, "content-type": "s2s/proto"})
                while stream_id not in reader.ended and time.monotonic() < deadline:
                    reader.receive(5)
        while "worker memory is full" not in server.log_end(1 << 20):
            assert time.monotonic() < deadline, server.log_end()
            time.sleep(0.02)
