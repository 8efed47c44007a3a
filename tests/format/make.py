"""Creates a golden data directory that uses every feature: `make.py BINARY OUT.tar.xz`.

`format-2.tar.xz` was created this way with version 0.4.0 (commit 5ee32a24), which was killed at the end. Never
regenerate it: it verifies that this version refuses what that version wrote.

`format-2-upgraded.tar.xz` is the same directory after the steps in CHANGELOG.md: version 0.5.0 (commit
475e487f) ran on it, `millrace append` stored one record in `golden-data/upgraded`, and the server was stopped.
"""

import base64
import json
import pathlib
import sys
import tarfile
import tempfile
import time

from harness.protocols import raw_http
from harness.servers import millrace_process

KEY = {"s2-encryption-key": base64.b64encode(bytes(range(32))).decode()}
# Infinite retention, because the fixture is read long after any finite retention has expired.
FOREVER = {"retention_policy": {"infinite": {}}}
ARGUMENTS = ["--shards", "2", "--segment-bytes", "16MiB", "--log-bytes-max", "320MiB"]


def main(binary, out):
    with tempfile.TemporaryDirectory() as work_dir:
        work_dir = pathlib.Path(work_dir)
        server = millrace_process.Millrace(work_dir / "data", arguments=ARGUMENTS)
        server.binary = binary
        server.start()
        expected = fill(raw_http.Account(server.target))
        time.sleep(1.5)
        server.kill()
        (work_dir / "wanted.json").write_text(json.dumps(expected))
        with tarfile.open(out, "w:xz") as tar:
            tar.add(work_dir / "data", "data")
            tar.add(work_dir / "wanted.json", "wanted.json")


def fill(account):
    basin = account.create_basin(
        {"create_stream_on_append": True, "default_stream_config": FOREVER}, name="golden-data"
    )
    deleted = account.create_basin(name="golden-data-gone")
    deleted.create_stream(name="lost").append("x")
    expect_success(account.send("DELETE", "/basins/golden-data-gone"))
    encrypted = account.create_basin(
        {"stream_cipher": "aegis-256", "default_stream_config": FOREVER}, name="golden-data-sealed"
    )
    for n in range(12):
        arrival = {"storage_class": "standard", "timestamping": {"mode": "arrival"}}
        stream = basin.create_stream(arrival if n % 3 == 0 else {}, name=f"stream-{n}")
        for m in range(n + 1):
            expect_success(
                stream.append_records(
                    [{"headers": [["h", f"{n}"]], "body": f"record {n}.{m}"}, {"body": "y" * (m * 50)}]
                )
            )
    expect_success(basin.stream("stream-3").fence("a-token"))
    expect_success(basin.stream("stream-4").trim(3))
    expect_success(basin.stream("stream-5").send("DELETE"))
    secret = encrypted.create_stream(name="secret")
    expect_success(secret.append("one", "two", headers=KEY))
    expect_success(basin.stream("stream-6").send("POST", "/lease", {"holder": "somebody", "duration_ms": 3600000}))
    bulk = write_bulk(basin)
    # These records follow the last checkpoint.
    expect_success(basin.stream("stream-7").append("after the checkpoint"))
    expect_success(basin.stream("created-late").append("late"))
    names = [*(f"stream-{n}" for n in range(12) if n != 5), "created-late"]
    expected = {name: read(basin.stream(name), 3 if name == "stream-4" else 0) for name in names}
    return {**expected, "bulk": {"tail": bulk.tail()}, "secret": read(secret, 0, KEY)}


def write_bulk(basin):
    """Writes enough data to cause checkpoints and segment recycling, and trims most of it."""
    bulk = basin.create_stream(name="bulk")
    for n in range(900):
        expect_success(bulk.append("z" * 60000 + str(n), *["z" * 60000] * 9))
        if n % 20 == 19:
            expect_success(bulk.trim((n - 2) * 10 + n // 20))
    expect_success(bulk.trim(bulk.tail()["seq_num"] - 2))
    return bulk


def read(stream, seq_num, headers=()):
    response = stream.read({"s2-format": "base64", **dict(headers)}, seq_num=seq_num, count=1000)
    return {"tail": stream.tail(), "records": expect_success(response).json()["records"]}


def expect_success(response):
    assert response.status < 300, response
    return response


if __name__ == "__main__":
    main(*sys.argv[1:])
