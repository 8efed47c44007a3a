"""The memory limit in the startup banner holds under all attacks at once, and no token can take the whole budget."""

import contextlib
import threading
import time

import pytest

import millrace_process
import raw_http
import test_memory
import test_received
from h2_client import Client
from test_memory import MIB, Ground
from test_permission import ROOT, issue

ATTACKS = [
    test_memory.bodies_that_are_only_announced,
    test_memory.bodies_that_never_end,
    test_memory.frames_that_never_end,
    test_memory.reads_that_nobody_takes,
    test_memory.sessions_that_take_nothing,
    test_memory.pages_that_nobody_takes,
    test_memory.requests_that_stay_open,
    test_memory.acks_that_nobody_takes,
]
RECEIVED = [test_received.heads_that_wait_for_bodies, test_received.heads_of_http1_without_end, test_received.crumbs]
FRONT_MIB = 32


def test_all_attacks_at_once_stay_within_what_the_banner_says(serve):
    server = serve("--fronts", "1", "--front-bytes-max", f"{FRONT_MIB}MiB", "--cache-bytes-max", "16MiB")
    peak, connections = 0, []

    def run(attack, *arguments):
        with contextlib.suppress(OSError, EOFError, AssertionError):  # Disconnected, or rejected for lack of memory.
            attack(*arguments)

    with contextlib.ExitStack() as stack:
        ground = Ground(server, stack)
        threads = [threading.Thread(target=run, args=(attack, ground), daemon=True) for attack in ATTACKS]
        threads += [threading.Thread(target=run, args=(attack, ground.stream, connections), daemon=True) for attack in RECEIVED]
        for thread in threads:
            thread.start()
        deadline = time.monotonic() + 12
        while time.monotonic() < deadline and any(thread.is_alive() for thread in threads):
            peak = max(peak, server.resident_bytes())
            time.sleep(0.02)
        for connection in connections:
            connection.close()
    served = [status for _ in range(50) if (status := ask(server, ground)) == 200 or time.sleep(0.2)]
    assert served, "the server should recover after the attacks end"
    bound = millrace_process.memory_bound(server)
    print(f"{peak / MIB:.0f} MiB of {bound / MIB:.0f}")
    assert peak <= bound, f"{peak // MIB} MiB are resident, but the banner's limit is {bound // MIB}"
    assert server.alive()


def ask(server, ground):
    with contextlib.suppress(OSError, raw_http.http.client.HTTPException):
        return raw_http.request(server.target, "GET", ground.records + "?seq_num=0&count=1", ground.basin).status
    return 0


@pytest.mark.parametrize("kind", ["bodies", "frames"])
def test_one_token_leaves_room_for_another_however_many_connections_it_has(serve, kind):
    """A token may hold four times what it leaves free, which is four fifths of the memory that others do not use."""
    server = serve("--auth", "required", "--root-token", ROOT, "--fronts", "1", "--front-bytes-max", "64MiB")
    pool = 32 * MIB
    greedy, modest = issue(server, ROOT, "greedy"), issue(server, ROOT, "modest")
    basin = {token: raw_http.unique("basin") for token in (greedy, modest)}
    for token, name in basin.items():
        value = b'{"basin":"%s","config":{"create_stream_on_append":true}}' % name.encode()
        made = raw_http.request(server.target, "POST", "/v1/basins", headers_of(token, None, "application/json"), value)
        assert made.status == 201, made
    path = "/v1/streams/some-stream/records"
    purpose, content_type = {"bodies": ("bodies", "application/json"), "frames": ("inputs", "s2s/proto")}[kind]
    begun = b" " * 2 * MIB if kind == "bodies" else raw_http.frame(raw_http.append_input([b"z" * 1_000_000] * 2))[:1_900_000]
    with contextlib.ExitStack() as stack:
        for _ in range(30):
            client = stack.enter_context(Client(server.target))
            for _ in range(2):
                with contextlib.suppress(OSError, EOFError):
                    headers = headers_of(greedy, basin[greedy], content_type)
                    test_memory.push(client, client.open("POST", path, headers, ends=False), begun, 0.05)
        held = server.metric(f'millrace_front_buffered_bytes{{purpose="{purpose}"')
        assert held > pool / 4, f"{held / MIB:.1f} MiB of {pool // MIB}"
        started = time.monotonic()
        body = b'{"records":[{"body":"%s"}]}' % (b"y" * 900_000)
        headers = headers_of(modest, basin[modest], "application/json")
        statuses = [raw_http.request(server.target, "POST", path, headers, body).status]
        if kind == "bodies":
            assert held <= pool * 4 / 5 + 2 * MIB, f"{held / MIB:.1f} MiB of {pool // MIB}"
            assert statuses == [200] and time.monotonic() - started < 2, statuses
        # Unfinished inputs already hold the memory. A connection that stalls for four seconds is evicted.
        while statuses[-1] == 429 and time.monotonic() - started < 8:
            time.sleep(0.1)
            statuses.append(raw_http.request(server.target, "POST", path, headers, body).status)
        assert statuses[-1] == 200 and time.monotonic() - started < 8, statuses


def headers_of(token, basin, content_type):
    return {"authorization": f"Bearer {token}", "content-type": content_type, **({"s2-basin": basin} if basin else {})}
