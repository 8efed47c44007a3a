"""Measures what the tier costs a server with many small streams: log space, requests and bytes.

  log          the share of a log of 512 MiB that holds written extents when a trickle first causes an eviction
  scattered    a read of one stream that has 200 bytes in each of 30 chunks, between the records of 500 other streams
  consumer-16  a new consumer's download of 32,000 appends of 8 KiB to 4,000 streams, which is 16 times the cache
  consumer-64  the same with four times the appends. Needs 2 GiB of memory
  upload       the bytes that the upload of one segment reads, with small appends to 500 streams in 60 Raft groups
  catalogs     the uploads for ten new streams, one at a time, beside 20,000 idle ones
  erasure      the chunks that are rewritten in 28 days, if one of 500 streams is deleted each day. Needs a C compiler
  bulk         the size of 256 MiB of JSON events in the tier, and the rate of reading them
  trickle      the requests in one minute, with four small appends per second and a flush in each second

Each part starts a server with one shard and segments of 16 MiB. Its single Raft group stands for one of the 120 groups
of a cluster. The bucket is an S3 emulator in this process, which delays each request by 30 ms. Before a read, other
records evict the measured ones from the log, and a restart empties the caches.

Only the time of `scattered` and the rates of `bulk` need an idle machine, and `--repeat` applies only to them.
MILLRACE_BIN may name any version from 0.8.0 on.
"""

import functools

from measurements.common import Parser, positive, prepare_server, print_table
from measurements.tier_costs import erasure, reads, writes

PARTS = {
    "log": writes.log_share,
    "scattered": reads.scattered_stream,
    "consumer-16": functools.partial(reads.consumer_backlog, caches_count=16),
    "consumer-64": functools.partial(reads.consumer_backlog, caches_count=64),
    "upload": writes.upload_reads,
    "catalogs": writes.catalog_bytes,
    "erasure": erasure.daily_deletions,
    "bulk": reads.bulk,
    "trickle": writes.trickle_requests,
}


def main(arguments):
    parser = Parser("tier-costs", __doc__, parts=PARTS)
    parser.add_argument("--groups", type=positive(int), default=1, help="Raft groups, except in `upload` (default: 1)")
    settings = parser.parse(arguments)
    prepare_server()
    print_table(["Measurement", "Result"], (row for part in settings.only for row in PARTS[part](settings)))
