"""The background work of a log: key compaction, cleaning, scrubbing, tier uploads and backups."""

import itertools
import shutil
import subprocess
import time

from harness.commands import backups
from harness.protocols import raw_http
from harness.servers.millrace_process import binary
from measurements.common import MIB
from measurements.under_load.deployment import RECORD_BYTES, batches, text

from .activity import Activity

STREAMS_COUNT = 8


class Compaction(Activity):
    """Every key is unique, and every new record starts a pass. Each stream is therefore rewritten again and again."""

    name = "compaction"
    label = "Key compaction"
    unit = "MiB/s"

    def prepare(self):
        self.streams = self.deployment.create_streams("compacted", STREAMS_COUNT)
        keys = [b"BATCH---/%d" % number for number in range(500)]
        records = [raw_http.append_record(text(RECORD_BYTES), [(b"key", key)]) for key in keys]
        template = raw_http.append_input(map(raw_http.Encoded, records))
        appends = (template.replace(b"BATCH---", b"%08d" % number) for number in itertools.count())
        self.deployment.store(self.streams, self.stored_bytes // 2, appends)

    def start(self):
        for stream in self.streams:
            response = stream.send("PATCH", value={"compaction": {"max_lag_ms": 1000}})
            assert response.status == 200, response
        self.clients.repeat(self.update_keys)

    def update_keys(self):
        for stream in self.streams:
            response = stream.append_records([{"headers": [["key", "updated"]], "body": "x"}])
            assert response.status == 200, response
        time.sleep(0.5)

    def progress(self):
        return self.deployment.metric("millrace_shard_compaction_written_bytes_total") / MIB


class Cleaning(Activity):
    """The cleaner is faster in a fuller log. This log is three quarters full, and a third of each segment is live."""

    name = "cleaning"
    label = "Log cleaning"
    unit = "MiB/s"

    def flags(self):
        # A smaller log would consist mostly of reserves.
        self.stored_bytes = max(self.stored_bytes, 256 * MIB)
        usable_mib = self.stored_bytes // MIB * 4 // 3
        return {"--shards": "2", "--segment-bytes": "16MiB", "--log-bytes-max": f"{usable_mib + 6 * 16}MiB"}

    def prepare(self):
        streams = self.deployment.create_streams("cleaned", 48)
        self.deployment.store(streams, self.stored_bytes, itertools.cycle(batches(128)))
        self.trimmed = [stream for number, stream in enumerate(streams) if number % 3]

    def start(self):
        for stream in self.trimmed:
            response = stream.trim(stream.tail()["seq_num"])
            assert response.status == 200, response

    def progress(self):
        """Every replica cleans its own log, so this is the mean of the nodes."""
        moved_bytes = self.deployment.metric("millrace_shard_cleaner_moved_bytes_total")
        return moved_bytes / self.deployment.nodes_count / MIB

    def is_done(self):
        return True


class Scrubbing(Activity):
    """Each node makes one pass at the default pace."""

    name = "scrub"
    label = "Scrubbing"
    unit = "MiB/s"

    def prepare(self):
        self.deployment.store(self.deployment.create_streams("scrubbed", STREAMS_COUNT), self.stored_bytes)

    def start(self):
        command = [binary(), "cluster", "scrub", "--endpoint", self.deployment.nodes[0].target]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr

    def progress(self):
        """Returns the mean of the nodes."""
        return self.deployment.metric("millrace_shard_scrubbed_bytes_total") / self.deployment.nodes_count / MIB

    def is_done(self):
        return True


class TierUploads(Activity):
    """The bucket returns after an outage, so the nodes upload a backlog as fast as they can."""

    name = "tier"
    label = "Tier uploads"
    unit = "MiB/s"
    runs_to_completion = True
    poll_seconds = 0.25

    def flags(self):
        return {"--tier": f"file:{self.deployment.bucket}"}

    def prepare(self):
        streams = self.deployment.create_streams("tiered", STREAMS_COUNT)
        bucket = self.deployment.bucket
        self.hidden = bucket.rename(bucket.with_name("hidden"))
        bucket.touch()
        self.deployment.store(streams, 2 * self.stored_bytes)

    def start(self):
        self.backlog_bytes = self.pending_bytes()
        self.deployment.bucket.unlink()
        self.hidden.rename(self.deployment.bucket)

    def progress(self):
        """Returns the compressed size, in whole MiB. The small objects are not uploads of records."""
        return self.deployment.bucket_bytes() // MIB

    def is_done(self):
        """A follower's last segments stay pending until the leaders have flushed the same records."""
        return self.pending_bytes() <= max(self.backlog_bytes / 4, self.deployment.nodes_count * 64 * MIB)

    def pending_bytes(self):
        return self.deployment.metric("millrace_shard_tier_pending_upload_bytes")


class Backup(Activity):
    name = "backup"
    label = "Full backups"
    unit = "MiB/s"

    def prepare(self):
        self.deployment.store(self.deployment.create_streams("saved", STREAMS_COUNT), self.stored_bytes)
        self.deleted_bytes = 0
        self.highest_mib = 0

    def start(self):
        self.clients.repeat(self.back_up)

    def back_up(self):
        command = backups.spawn_backup(self.deployment.nodes[0], self.deployment.bucket)
        # Otherwise the last one would create the bucket again after its removal.
        self.deployment.cleanup.callback(command.wait)
        self.deployment.cleanup.callback(command.kill)
        backups.succeeded(backups.finish(command))
        size_bytes = self.deployment.bucket_bytes()
        shutil.rmtree(self.deployment.bucket)
        self.deleted_bytes += size_bytes

    def progress(self):
        """Returns the compressed size, in whole MiB. While a backup is being deleted, the sum is too low."""
        self.highest_mib = max(self.highest_mib, (self.deleted_bytes + self.deployment.bucket_bytes()) // MIB)
        return self.highest_mib
