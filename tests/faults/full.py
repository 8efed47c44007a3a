"""Disk-full and resource exhaustion scenarios.

Appends succeed while there is free space, then fail with a clear error, and resume automatically once space is freed.
No acknowledged record is lost.
"""

import time

import raw_http
from lives import expect, server, until

# The server retries every second, but a loaded machine takes longer.
RECOVERY_SECONDS_MAX = 15
BODY_BYTES = 250_000
# Markers of the log lines in which a fault-injection build announces its plan and each injected fault.
OF_PLAN = ("this binary makes faults", "engine::driver::faults:")


def file_system(place, driver):
    is_full = place / "full"
    is_full.touch()
    # Two segments are prepared at startup. After that, the device is full.
    plan = f"prepare:enospc:after=2:while={is_full}"
    with server(place, driver, plan) as one:
        log = Log(one)
        log.append_until_full()
        expect(log.count * BODY_BYTES > 24 << 20, f"full after only {log.count} appends, although two segments were ready")
        warnings = said(one, "No space left on device")
        expect(warnings and ".seg" in warnings[0] and "it is tried again" in warnings[0], one.log_end())
        log.check_others()
        is_full.unlink()
        log.append_after_room()
        time.sleep(2)
        expect(len(said(one, "No space left on device")) < 40, "the log is flooded")
        expect(one.terminate() == 0, "the server did not stop cleanly")
    log.check_all(server(place, driver, ""))
    return f"full after {log.full_at} appends; {warnings[0].split('WARN')[-1].strip()[-110:]}"


def shortage(place, driver, errno, said_errno):
    """Exhausts file descriptors or memory, which a client can cause.

    The server must keep running and must not report a full log. It must resume, including segment recycling, once the
    resource is available again.
    """
    unmakeable, unreadable = place / "unmakeable", place / "unreadable"
    plan = f"create:{errno}:while={unmakeable},open:{errno}:while={unreadable}"
    arguments = ["--log-bytes-max", "128MiB", "--cache-bytes-max", "4MiB"]
    with server(place, driver, plan, arguments) as one:
        log = Log(one)
        deadline = time.monotonic() + 120
        # Append until segments are recycled.
        while log.count < 500:
            expect(time.monotonic() < deadline and log.append(), f"no more than {log.count} appends")
            if log.count % 20 == 0:
                log.trim()
        unmakeable.touch()
        unreadable.touch()
        for _ in range(20):
            append_until_busy(log, errno, deadline)
        first = log.stream.read(seq_num=min(log.kept), count=1)
        expect(first.status in (200, 429), f"a read while {errno}: {first}")
        log.check_others()
        expect(any("it is tried again" in line for line in said(one, said_errno)), one.log_end())
        # Once files are readable, the liveness scan frees segments. Preparing those segments is then what fails.
        unreadable.unlink()
        while not (of_segments := [line for line in said(one, said_errno) if ".seg" in line]):
            append_until_busy(log, errno, deadline)
            time.sleep(0.05)
        expect("it is tried again" in of_segments[0], of_segments[0])
        for _ in range(20):
            append_until_busy(log, errno, deadline)
        warnings = said(one, said_errno)
        expect(len(warnings) < 20, f"the log is flooded with {len(warnings)} lines")
        expect("cannot be written" not in one.log_end(), one.log_end())
        unmakeable.unlink()
        for _ in range(3):
            for _ in range(60):
                while log.stream.append("small").status == 429:
                    expect(time.monotonic() < deadline, "appends are still throttled")
                    time.sleep(0.1)
                expect(log.append(), "the log is full")
            log.trim()
        expect(one.metric("millrace_shard_segments{") <= 8, "more segments than the limit allows")
        until(30, lambda: segments_count(one) == one.metric("millrace_shard_segments{"), "the server has lost a segment")
        expect(one.terminate() == 0, "the server did not stop cleanly")
    log.check_all(server(place, driver, ""))
    return f"{log.count} appends; {of_segments[0].split('WARN')[-1].strip()[-110:]}"


def append_until_busy(log, errno, deadline):
    """Appends until the server returns 429. Little of the log is live, so it must never be full."""
    while True:
        expect(time.monotonic() < deadline, f"no append returned 429 during {errno}")
        body = f"{log.count} " + "f" * BODY_BYTES
        answer = log.stream.append(body)
        if answer.status == 429:
            return
        expect(answer.status == 200, f"an append while {errno}: {answer}")
        log.kept[answer.json()["start"]["seq_num"]] = body[:16]
        log.count += 1
        if log.count % 20 == 0:
            log.trim()


def checkpoint(place, driver, plan):
    """Segments are recycled only after a checkpoint, so the log fills up while checkpoints fail."""
    broken = place / "broken"
    broken.touch()
    plan = f"{plan}:while={broken}"
    with server(place, driver, plan, ["--log-bytes-max", "112MiB"]) as one:
        log = Log(one)
        log.append_until_full(trims=True)
        warnings = said(one, "checkpoint")
        expect(warnings and "it is tried again" in warnings[0], one.log_end())
        log.check_others()
        expect(len(said(one, "checkpoint")) < 40, f"the log is flooded with {len(said(one, 'checkpoint'))} lines")
        broken.unlink()
        # The next write triggers the retry. A full log rejects appends, but always accepts a trim.
        log.trim()
        log.append_after_room()
        expect(one.terminate() == 0, "the server did not stop cleanly")
    log.check_all(server(place, driver, ""))
    return f"full after {log.full_at} appends; {warnings[0].split('WARN')[-1].strip()[-110:]}"


def now_and_then(place, driver):
    """Fails background file operations at random. Appends may be rejected, but acknowledged records survive."""
    plan = "prepare:eio:p=50:seed=3,checkpoint:eio:p=10:seed=4,rename:eio:p=50:seed=5"
    refused = 0
    with server(place, driver, plan, ["--log-bytes-max", "112MiB"]) as one:
        log = Log(one)
        deadline = time.monotonic() + 120
        while log.count < 500:
            expect(time.monotonic() < deadline, f"{log.count} appends in two minutes")
            if not log.append():
                refused += 1
                time.sleep(0.1)
            if log.count % 20 == 0:
                log.trim()
        expect(one.terminate() == 0, "the server did not stop cleanly")
    log.check_all(server(place, driver, ""))
    return f"{log.count} appends through an 80 MiB log, {refused} rejected"


def segments_count(one):
    return len(list((one.data / "log").glob("00/*.seg*")))


def said(one, what):
    """Returns the server's warnings that contain `text`, except those of fault injection itself."""
    lines = one.log_path.read_text(errors="replace").splitlines()
    return [line for line in lines if "WARN" in line and what in line and not any(of_plan in line for of_plan in OF_PLAN)]


def is_full(answer):
    return answer.status == 502 and answer.code == "hot_server" and "the log is full" in answer.json()["message"]


def when_there_is_room(make):
    """Returns the result of `make`, retrying while the log is full. The first segment may be prepared late."""
    deadline = time.monotonic() + RECOVERY_SECONDS_MAX
    while True:
        try:
            return make()
        except AssertionError as refused:
            if not is_full(refused.args[0]) or time.monotonic() > deadline:
                raise
            time.sleep(0.1)


class Log:
    """A stream that receives numbered records, one at a time."""

    def __init__(self, one):
        self.one = one
        self.basin = when_there_is_room(raw_http.Account(one.target).create_basin)
        self.stream = when_there_is_room(lambda: self.basin.create_stream(name="s"))
        # The number of the next body. Its sequence number may be larger, because trims are also records.
        self.count = 0
        self.kept = {}
        self.trim_point = 0
        self.full_at = 0

    def append(self):
        """Returns True if the append succeeded, or False if the log is full. Retries on 429 and fails otherwise."""
        body = f"{self.count} " + "f" * BODY_BYTES
        deadline = time.monotonic() + RECOVERY_SECONDS_MAX
        answer = self.stream.append(body)
        while answer.status == 429 and time.monotonic() < deadline:
            time.sleep(0.05)
            answer = self.stream.append(body)
        if is_full(answer):
            return False
        expect(answer.status == 200, f"append {self.count}: {answer}")
        self.kept[answer.json()["start"]["seq_num"]] = body[:16]
        self.count += 1
        return True

    def trim(self):
        point = max(self.kept, default=0)
        answer = self.stream.trim(point)
        expect(answer.status == 200, f"a trim was rejected: {answer}")
        self.trim_point = point
        self.kept = {seq_num: body for seq_num, body in self.kept.items() if seq_num >= point}

    def append_until_full(self, trims=False):
        deadline = time.monotonic() + 120
        while self.append():
            expect(time.monotonic() < deadline and self.count < 4000, f"never full, after {self.count} appends")
            if trims and self.count % 20 == 0:
                self.trim()
        self.full_at = self.count
        for _ in range(5):
            started = time.monotonic()
            self.append()
            expect(time.monotonic() - started < 5, "a rejection took too long")

    def check_others(self):
        answer = self.stream.read(tail_offset=1, count=1)
        expect(answer.status == 200 and answer.json()["records"], f"a read failed: {answer}")

    def append_after_room(self):
        deadline = time.monotonic() + RECOVERY_SECONDS_MAX
        while not self.append():
            expect(time.monotonic() < deadline, f"still full {RECOVERY_SECONDS_MAX} s after space was freed")
            time.sleep(0.1)
        for _ in range(20):
            while not self.append():
                expect(time.monotonic() < deadline, "full again")
                time.sleep(0.1)

    def check_all(self, again):
        with again:
            stream = raw_http.Basin(again.target, self.basin.name).stream("s")
            tail, at, found = stream.tail()["seq_num"], self.trim_point, {}
            while at < tail:
                answer = stream.read(seq_num=at, count=1000)
                expect(answer.status == 200, f"{answer}")
                records = answer.json()["records"]
                expect(records, f"no records from {at}, although the tail is {tail}")
                found |= {record["seq_num"]: record.get("body", "")[:16] for record in records}
                at = records[-1]["seq_num"] + 1
        lost = [seq_num for seq_num, body in self.kept.items() if found.get(seq_num) != body]
        expect(not lost, f"{len(lost)} acknowledged records lost, the first at {min(lost, default=0)}")
