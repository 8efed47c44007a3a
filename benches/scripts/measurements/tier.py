"""Measures the throughput of one and of eight readers of 3 GiB: from the tier, from the log and from the cache.

The tier is a directory on the log's disk, and is kept out of the page cache. The newest records are still in the log,
which has 512 MiB, so a small `--scale` does not measure the tier. Needs 6 GiB of memory and of disk space.
"""

import contextlib
import os
import threading

from measurements.common import Parser, bench, new_folder, new_server, prepare_server, print_table, quantity

# Small enough that nearly all reads miss the cache.
SMALL_CACHE = ["--cache-bytes-max", "64MiB"]
SMALL_LOG = [*SMALL_CACHE, "--log-bytes-max", "512MiB", "--segment-bytes", "32MiB", "--tier-flush", "5s"]
LARGE_LOG = ["--log-bytes-max", "6GiB"]


def main(arguments):
    settings = Parser("tier", __doc__).parse(arguments)
    prepare_server()
    print_table(["Readers", "From the tier", "From the log", "From the cache"], rows(settings))


def rows(settings):
    for readers_count in (1, 8):
        with new_folder(settings.dir) as bucket, periodically(lambda: evict_chunks(bucket)):
            from_tier = read_rate(readers_count, [*SMALL_LOG, "--tier", f"file:{bucket}"], settings)
        from_log = read_rate(readers_count, [*LARGE_LOG, *SMALL_CACHE], settings)
        from_cache = read_rate(readers_count, [*LARGE_LOG, "--cache-bytes-max", "5GiB"], settings)
        yield str(readers_count), from_tier, from_log, from_cache


def read_rate(readers_count, flags, settings):
    load = ["--http", "--concurrency", readers_count, "--catch-up-bytes", f"{settings.scaled(3072)}MiB"]
    # The stream is on one shard, which must have the whole log and the whole cache.
    with new_server(settings.dir, "--shards", "1", *flags) as server:
        row = bench("catch-up", "--endpoint", server.target, *load, seconds=2, repeat=settings.repeat)[0]
    return quantity(row["value"]["median"], "MiB/s")


@contextlib.contextmanager
def periodically(action):
    """Calls `action` twice per second in the background."""
    stop = threading.Event()

    def repeat_action():
        while not stop.wait(0.5):
            action()

    thread = threading.Thread(target=repeat_action)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def evict_chunks(folder):
    """Evicts the chunk files in `folder` from the page cache."""
    for path in folder.rglob("*.chunk"):
        with contextlib.suppress(FileNotFoundError), open(path) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
