"""Tests leases: a lease has one holder at a time, survives restarts, and fences its previous holder."""

import concurrent.futures
import os
import threading
import time

import pytest

from harness.protocols import raw_http
from harness.servers import millrace_process
from harness.servers.millrace_process import wait_until

pytestmark = pytest.mark.millrace_only


def acquire(stream, holder, duration_ms=5000, **fields):
    return stream.send("POST", "/lease", {"holder": holder, "duration_ms": duration_ms, **fields})


def must_acquire(stream, holder, duration_ms=5000, **fields):
    response = acquire(stream, holder, duration_ms, **fields)
    assert response.status == 200, response
    return response.json()


def renew(stream, token, **fields):
    return stream.send("PUT", "/lease", {"token": token, **fields})


def release(stream, token):
    return stream.send("DELETE", f"/lease?token={token}")


def inspect(stream):
    response = stream.send("GET", "/lease")
    assert response.status == 200, response
    return response.json()["lease"]


def test_acquire_renew_inspect_release(stream):
    assert inspect(stream) is None
    lease = must_acquire(stream, "worker-1")
    assert 20 <= len(lease["token"]) <= 36 and lease["holder"] == "worker-1" and 0 < lease["generation"] < 2**53
    assert 0 < lease["expires_in_ms"] <= 5000 and lease["duration_ms"] == 5000
    current = inspect(stream)
    assert current["holder"] == "worker-1" and "token" not in current
    assert stream.append("x", fencing_token=lease["token"]).status == 200
    response = stream.append("x", fencing_token="stale")
    assert response.status == 412 and "fencing_token_mismatch" in response.json()
    response = acquire(stream, "worker-2")
    assert response.status == 409 and response.code == "lease_held"
    body = response.json()
    assert body["holder"] == "worker-1" and 0 < body["expires_in_ms"] <= 5000 and "token" not in body
    assert lease["token"] not in response.body.decode()
    renewed = renew(stream, lease["token"], duration_ms=60_000)
    assert renewed.status == 200 and renewed.json()["expires_in_ms"] > 5000
    assert renewed.json()["generation"] == lease["generation"]
    assert release(stream, "other").status == 409 and renew(stream, "other").code == "lease_lost"
    assert release(stream, lease["token"]).status == 204
    assert inspect(stream) is None and release(stream, lease["token"]).code == "lease_lost"
    assert stream.append("x", fencing_token=lease["token"]).status == 412
    assert must_acquire(stream, "worker-2")["generation"] > lease["generation"]


def test_acquiring_appends_an_ordinary_fence_record(stream):
    stream.append("before")
    lease = must_acquire(stream, "w")
    records = stream.read(seq_num=0).json()["records"]
    assert records[1]["headers"] == [["", "fence"]] and records[1]["body"] == lease["token"]
    assert stream.tail()["seq_num"] == 2


def test_every_append_path_needs_the_token_while_a_lease_is_held(account, stream):
    writer = {"stream_id": stream.send("POST", "/locate").json()["stream_id"], "records": [{"body": "x"}]}
    first, second = ({**writer, "writer": {"id": "1", "batch_num": n, "known_tail": 0}} for n in range(2))
    stored = stream.send("POST", "/records", first).json()
    token = must_acquire(stream, "worker-1", 60_000)["token"]

    error = stream.append("x")
    assert (error.status, error.code) == (409, "lease_held")
    assert "worker-1" in error.json()["message"] and token not in error.body.decode()
    assert stream.append_records([raw_http.command("fence", "mine"), {"body": "x"}]).code == "lease_held"
    assert stream.send("POST", "/records", first).json()["start"] == stored["start"], "a retry learns its outcome"
    assert stream.send("POST", "/records", second).code == "lease_held"
    entry = {"id": 0, "basin": stream.basin.name, "stream": stream.name, "append": {"records": [{}]}}
    assert b"lease_held" in account.send("POST", "/appends", {"entries": [entry]}).body
    with raw_http.Session.append(stream) as session:
        session.send_frame(raw_http.append_input([b"x"]))
        assert session.read_head() == 200
        assert session.read_terminal()[1]["code"] == "lease_held"
    assert stream.tail()["seq_num"] == 2

    assert stream.trim(1).status == 200, "commands pass"
    assert release(stream, token).status == 204
    assert stream.send("POST", "/records", second).status == 200
    assert stream.fence("plain").status == stream.append("x").status == 200, "a plain token keeps the rule of S2"


def test_expired_lease_can_be_taken_and_the_old_holder_is_fenced(stream):
    old = must_acquire(stream, "old", 1000)
    wait_until(lambda: inspect(stream) is None, "the lease expires")
    assert stream.append("without a token").status == 200
    # The lease has expired but has no new holder, so the old fencing token is still valid.
    assert stream.append("x", fencing_token=old["token"]).status == 200
    new = must_acquire(stream, "new")
    assert new["generation"] > old["generation"] and new["token"] != old["token"]
    response = stream.append("x", fencing_token=old["token"])
    assert response.status == 412 and response.json() == {"fencing_token_mismatch": new["token"]}
    assert renew(stream, old["token"]).code == "lease_lost" and release(stream, old["token"]).code == "lease_lost"
    assert stream.append("x", fencing_token=new["token"]).status == 200


def test_a_renewal_restarts_the_timer(stream):
    lease = must_acquire(stream, "w", 60_000)
    remaining_ms = lambda: inspect(stream)["expires_in_ms"]
    wait_until(lambda: remaining_ms() < 59_000, "a second of the lease has passed")
    before_ms = remaining_ms()
    assert renew(stream, lease["token"]).json()["expires_in_ms"] > before_ms
    assert acquire(stream, "other").status == 409


def test_only_one_concurrent_acquire_succeeds(stream):
    responses = []
    threads = [threading.Thread(target=lambda i=i: responses.append(acquire(stream, f"w{i}"))) for i in range(16)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    won = [a.json() for a in responses if a.status == 200]
    assert len(won) == 1 and sorted(a.status for a in responses) == [200] + [409] * 15
    assert {a.json()["holder"] for a in responses} == {won[0]["holder"]}


def test_waiters_acquire_the_lease_one_at_a_time(stream):
    held, overlaps, errors = [], [], []
    critical_section = threading.Semaphore(1)

    def work(i):
        response = acquire(stream, f"w{i}", 10_000, wait_ms=20_000)
        if response.status != 200:
            errors.append(response)
            return
        if not critical_section.acquire(blocking=False):
            overlaps.append(i)
        lease = response.json()
        if stream.append(str(i), fencing_token=lease["token"]).status != 200:
            errors.append(i)
        held.append(lease["generation"])
        critical_section.release()
        if release(stream, lease["token"]).status != 204:
            errors.append(i)

    threads = [threading.Thread(target=work, args=(i,)) for i in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not errors and not overlaps and len(held) == 6 and held == sorted(set(held))


def test_wait_ends_when_the_lease_expires_or_times_out(stream):
    started_at = time.monotonic()
    first = must_acquire(stream, "first", 1000)
    assert must_acquire(stream, "second", 60_000, wait_ms=60_000)["generation"] > first["generation"]
    assert time.monotonic() - started_at > 0.7
    started_at = time.monotonic()
    assert acquire(stream, "third", wait_ms=300).code == "lease_held"
    assert time.monotonic() - started_at > 0.25


@pytest.mark.ci
def test_a_repeated_attempt_returns_its_lease_and_no_other(stream):
    attempt = {"duration_ms": 600_000, "attempt_id": "x" * 128}
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        lease, *repeats = pool.map(lambda _: must_acquire(stream, "w", **attempt), range(8))
    assert repeats == [lease] * 7 and stream.tail()["seq_num"] == 1
    assert must_acquire(stream, "w", 1000, attempt_id=attempt["attempt_id"]) == lease, "a repeat keeps the duration"
    assert acquire(stream, "other", **attempt).code == "lease_held"
    assert [acquire(stream, "w", attempt_id=other).code for other in ("y", "", None)] == ["lease_held"] * 3

    assert release(stream, lease["token"]).status == 204
    late = must_acquire(stream, "w", **attempt)
    assert late["generation"] > lease["generation"]
    assert stream.append("x", fencing_token=lease["token"]).status == 412
    assert stream.append("x", fencing_token=late["token"]).status == 200


@pytest.mark.ci
def test_generations_rise_across_new_streams_basins_and_storage_classes(tmp_path, driver):
    buckets = ["--tier", f"file:{tmp_path}/bucket", "--tier-express", f"file:{tmp_path}/zone"]
    with millrace_process.Millrace(tmp_path / "data", driver, ["--shards", "1", *buckets]) as server:
        account = raw_http.Account(server.target)
        guarded = account.create_basin().create_stream()
        basin = account.create_basin()
        generations = []

        def take_over(storage_class):
            stream = basin.create_stream({"storage_class": storage_class}, "lease")
            generations.append(must_acquire(stream, "w", 600_000)["generation"])
            assert guarded.append("x", epoch=generations[-1]).status == 200
            return stream

        for storage_class in ("native", "standard", "express", "native"):
            stream = take_over(storage_class)
            assert stream.send("DELETE").status == 202
            wait_until(lambda: stream.send("GET").status == 404, "the name is free")
        take_over("standard")
        assert account.send("DELETE", f"/basins/{basin.name}").status == 202
        wait_until(lambda: account.send("POST", "/basins", {"basin": basin.name}).status == 201, "the name is free", 60)
        server.kill()
        server.start()
        basin = raw_http.Basin(server.target, basin.name)
        guarded = raw_http.Basin(server.target, guarded.basin.name).stream(guarded.name)
        take_over("native")
        assert generations == sorted(set(generations))
        assert guarded.append("x", epoch=generations[-2]).code == "epoch_mismatch"


@pytest.mark.ci
def test_match_seq_num_closes_the_gap_before_the_new_holder_has_appended(basin):
    leased, account = basin.create_stream(), basin.create_stream()
    old = must_acquire(leased, "old", 600_000)
    assert account.append("opened", epoch=old["generation"]).status == 200
    assert release(leased, old["token"]).status == 204
    new = must_acquire(leased, "new")
    assert account.append("late", epoch=old["generation"]).status == 200
    assert account.append("x", epoch=new["generation"], match_seq_num=1).json() == {"seq_num_mismatch": 2}
    assert account.append("x", epoch=new["generation"], match_seq_num=2).status == 200
    assert account.append("later", epoch=old["generation"]).json()["epoch"] == new["generation"]


def test_fence_by_another_client_ends_the_lease(stream):
    lease = must_acquire(stream, "w", 60_000)
    assert stream.fence("mine").status == 200
    assert inspect(stream) is None and renew(stream, lease["token"]).code == "lease_lost"
    assert stream.append("x", fencing_token=lease["token"]).status == 412
    assert must_acquire(stream, "other")["generation"] > lease["generation"]
    assert stream.append("x", fencing_token="mine").status == 412


@pytest.mark.parametrize(
    "method, subpath, value, status, code",
    [
        ("POST", "", {"holder": "w", "duration_ms": 999}, 422, "invalid"),
        ("POST", "", {"holder": "w", "duration_ms": 3_600_001}, 422, "invalid"),
        ("POST", "", {"holder": "", "duration_ms": 5000}, 422, "invalid"),
        ("POST", "", {"holder": "x" * 65, "duration_ms": 5000}, 422, "invalid"),
        ("POST", "", {"holder": "a\nb", "duration_ms": 5000}, 422, "invalid"),
        ("POST", "", {"holder": "w", "duration_ms": 5000, "wait_ms": 60_001}, 422, "invalid"),
        ("POST", "", {"holder": "w", "duration_ms": 5000, "attempt_id": "é" * 65}, 422, "invalid"),
        ("POST", "", {"holder": "w"}, 400, "bad_json"),
        ("POST", "", {"holder": "w", "duration_ms": -1}, 400, "bad_json"),
        ("POST", "", {"holder": "w", "duration_ms": 5000, "until": 1}, 400, "bad_json"),
        ("POST", "", None, 400, "bad_json"),
        ("PUT", "", {"token": ""}, 422, "invalid"),
        ("PUT", "", {"token": "x" * 37}, 422, "invalid"),
        ("PUT", "", {"token": "x", "duration_ms": 1}, 422, "invalid"),
        ("DELETE", "", None, 400, "bad_query"),
        ("DELETE", "?token=", None, 422, "invalid"),
        ("PATCH", "", {}, 405, "method_not_allowed"),
    ],
)
def test_malformed_request_is_rejected(stream, method, subpath, value, status, code):
    response = stream.send(method, "/lease" + subpath, value)
    assert response.status == status and response.code == code, response
    assert inspect(stream) is None and stream.tail()["seq_num"] == 0


def test_lease_request_does_not_auto_create_a_stream(account):
    basin = account.create_basin({"create_stream_on_append": True, "create_stream_on_read": True})
    stream = basin.stream("never-created")
    for response in [acquire(stream, "w"), renew(stream, "t"), release(stream, "t"), stream.send("GET", "/lease")]:
        assert response.status == 404 and response.code == "stream_not_found", response


def test_encrypted_stream_supports_leases(account):
    stream = account.create_basin({"stream_cipher": "aegis-256"}).create_stream()
    lease = must_acquire(stream, "w")
    assert stream.read({"s2-encryption-key": "A" * 43 + "="}, seq_num=0).json()["records"][0]["body"] == lease["token"]


@pytest.mark.parametrize("stop_method", ["kill", "terminate"])
def test_lease_survives_a_restart_and_its_timer_resets(tmp_path, stop_method):
    with millrace_process.Millrace(tmp_path / "data", os.environ.get("MILLRACE_DRIVER", "auto")) as server:
        basin = raw_http.Account(server.target).create_basin()
        stream, other, free = basin.create_stream(), basin.create_stream(), basin.create_stream()
        lease = must_acquire(stream, "w", 60_000)
        released = must_acquire(other, "w", 60_000)
        assert release(other, released["token"]).status == 204
        expired = must_acquire(free, "w", 1000)
        wait_until(lambda: free.append("x").status == 200, "the short lease expires")
        wait_until(lambda: inspect(stream)["expires_in_ms"] < 59_000, "a second of the lease has passed")
        getattr(server, stop_method)()
        restarted_at = time.monotonic()
        server.start()
        stream, other, free = (raw_http.Basin(server.target, basin.name).stream(s.name) for s in (stream, other, free))
        current = inspect(stream)
        assert current["holder"] == "w" and current["generation"] == lease["generation"]
        assert current["expires_in_ms"] >= 60_000 - (time.monotonic() - restarted_at) * 1000
        assert inspect(other) is None and inspect(free) is None
        assert renew(free, expired["token"]).code == "lease_lost" and free.append("x").status == 200
        assert acquire(stream, "new").code == stream.append("x").code == "lease_held"
        assert stream.append("x", fencing_token=lease["token"]).status == 200
        assert renew(stream, lease["token"], duration_ms=1000).status == 200
        new = must_acquire(stream, "new", 5000, wait_ms=10_000)
        assert new["generation"] > lease["generation"]
        assert stream.append("x", fencing_token=lease["token"]).status == 412
        assert must_acquire(other, "w")["generation"] > released["generation"]


def test_acknowledged_lease_survives_a_kill(tmp_path):
    with millrace_process.Millrace(tmp_path / "data", os.environ.get("MILLRACE_DRIVER", "auto")) as server:
        basin = raw_http.Account(server.target).create_basin()
        names = [basin.create_stream().name for _ in range(4)]
        for round_index in range(3):
            acknowledged, turns = {}, []
            stop = threading.Event()

            def work(name):
                stream = raw_http.Basin(server.target, basin.name).stream(name)
                while not stop.is_set():
                    try:
                        if name in acknowledged:
                            token = acknowledged.pop(name)["token"]
                            release(stream, token)
                        response = acquire(stream, f"turn-{round_index}", 60_000)
                        if response.status == 200:
                            acknowledged[name] = response.json()
                            turns.append(name)
                    except OSError, raw_http.http.client.HTTPException:
                        return

            threads = [threading.Thread(target=work, args=(name,)) for name in names]
            for thread in threads:
                thread.start()
            wait_until(lambda: len(turns) > 100, "the lease has changed hands often")
            server.kill()
            stop.set()
            for thread in threads:
                thread.join()
            server.start()
            for name in names:
                stream = raw_http.Basin(server.target, basin.name).stream(name)
                current = inspect(stream)
                if name in acknowledged:
                    assert (current["holder"], current["generation"]) == (
                        acknowledged[name]["holder"],
                        acknowledged[name]["generation"],
                    )
                    assert stream.append("x", fencing_token=acknowledged[name]["token"]).status == 200
                if current is not None:
                    # The kill may have lost the response that held the token, so set a new fencing token to end the
                    # lease.
                    assert stream.fence("reset").status == 200 and inspect(stream) is None
