//! The `/metrics` page, in the Prometheus text format.
//!
//! Each worker is the only writer of its own [`WorkerMetrics`], so updates are plain stores without locked instructions.
//! A scrape adds up the metrics of all workers.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use engine::event::Appended;
use engine::shard::{LatencyHistogram, LedGroupStatus, ReplicationLatencies, ReplicationStatus, ShardStats, StepKind};
use tiering::bucket::REQUESTS;
use tiering::failures::Operation;

use crate::route::ROUTE_NAMES;
use crate::telemetry::limit_exceeded::{KINDS, LimitExceeded, SCOPES};
use crate::telemetry::memory_category::MemoryCategory;
use crate::telemetry::{log, process};
use crate::version;

/// A counter with a single writer thread and any number of readers.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    /// Adds `n`. Only the owning worker may call this.
    pub(crate) fn add(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(n), Ordering::Relaxed);
    }

    /// Subtracts `n`. Only the owning worker may call this.
    pub(crate) fn sub(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_sub(n), Ordering::Relaxed);
    }

    /// Returns the current value.
    #[must_use]
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A [`Latencies`] histogram with a single writer thread and any number of readers.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    buckets: [Counter; LatencyHistogram::BOUNDED_COUNT + 1],
    sum_us: Counter,
}

impl Histogram {
    /// Records one duration, in microseconds.
    pub(crate) fn record(&self, us: u64) {
        self.buckets[LatencyHistogram::bucket_of(us)].add(1);
        self.sum_us.add(us);
    }

    fn get(&self) -> LatencyHistogram {
        LatencyHistogram { buckets: self.buckets.each_ref().map(Counter::get), sum_us: self.sum_us.get() }
    }
}

/// The stages of a durable append, in order.
const STAGES: [&str; 5] = ["queue", "commit_wait", "device", "reply", "total"];

/// The HTTP statuses that have a label value of their own. 0 stands for all others.
const STATUSES: [u16; 24] = [
    200, 201, 202, 204, 400, 401, 403, 404, 405, 408, 409, 412, 413, 416, 422, 429, 499, 500, 501, 502, 503, 504, 507,
    0,
];

type ByLimit = [[Counter; KINDS.len()]; SCOPES.len()];

/// The metrics of one worker.
#[derive(Debug)]
pub(crate) struct WorkerMetrics {
    requests: Box<[[Counter; STATUSES.len()]]>,
    /// Request latency by route.
    request_times: Box<[Histogram]>,
    append_stages: [Histogram; STAGES.len()],
    /// Rate limit counters by scope and kind.
    rate_limited_total: ByLimit,
    rate_limit_waits_total: ByLimit,
    /// Open client connections.
    pub(crate) connections: Counter,
    /// Client connections accepted since start-up.
    pub(crate) connections_total: Counter,
    /// Connections rejected because the worker had `connections-max` open.
    pub(crate) connections_rejected_total: Counter,
    /// Failed accepts, caused by a lack of file descriptors or memory.
    pub(crate) accept_failures_total: Counter,
    /// Connections closed because the client neither sent nor read data for too long.
    pub(crate) connections_stalled_total: Counter,
    /// Connections closed because the client sent a flood of control frames.
    pub(crate) connections_flooding_total: Counter,
    /// Open append, read and SSE sessions.
    pub(crate) sessions: Counter,
    /// Requests whose response is not complete.
    pub(crate) requests_open: Counter,
    /// Panics caught while serving a connection. Each one closed that connection.
    pub(crate) panics_total: Counter,
    /// Connections evicted because a pool of the memory budget was full and they were its largest idle holders.
    pub(crate) connections_evicted_total: Counter,
    /// Bytes charged to the worker's memory budget, by category.
    buffered_bytes: [Counter; MemoryCategory::ALL.len()],
}

impl Default for WorkerMetrics {
    fn default() -> Self {
        Self {
            requests: ROUTE_NAMES.iter().map(|_| Default::default()).collect(),
            request_times: ROUTE_NAMES.iter().map(|_| Histogram::default()).collect(),
            append_stages: Default::default(),
            rate_limited_total: Default::default(),
            rate_limit_waits_total: Default::default(),
            connections: Counter::default(),
            connections_total: Counter::default(),
            connections_rejected_total: Counter::default(),
            accept_failures_total: Counter::default(),
            connections_stalled_total: Counter::default(),
            connections_flooding_total: Counter::default(),
            sessions: Counter::default(),
            requests_open: Counter::default(),
            panics_total: Counter::default(),
            connections_evicted_total: Counter::default(),
            buffered_bytes: Default::default(),
        }
    }
}

impl WorkerMetrics {
    /// Returns the gauge of the bytes that are buffered in a category.
    #[must_use]
    pub(crate) const fn buffered_bytes(&self, category: MemoryCategory) -> &Counter {
        &self.buffered_bytes[category as usize]
    }

    /// Records a request by route and response status, with its latency in microseconds.
    pub(crate) fn record_request(&self, route: usize, status: u16, us: u64) {
        self.request_times[route].record(us);
        let column = STATUSES.iter().position(|s| *s == status).unwrap_or(STATUSES.len() - 1);
        self.requests[route][column].add(1);
    }

    /// Returns the counter of requests that a rate limit has rejected.
    #[must_use]
    pub(crate) const fn rate_limited_total(&self, limited: LimitExceeded) -> &Counter {
        &self.rate_limited_total[limited.scope as usize][limited.kind as usize]
    }

    /// Returns the counter of batches that a rate limit has delayed.
    #[must_use]
    pub(crate) const fn rate_limit_waits_total(&self, limited: LimitExceeded) -> &Counter {
        &self.rate_limit_waits_total[limited.scope as usize][limited.kind as usize]
    }

    /// Records the stage latencies of an append that is acknowledged at `now_us`.
    pub(crate) fn record_append(&self, record_append: &Appended, now_us: u64) {
        let t = record_append.times;
        let stages = [
            t.admitted_us.saturating_sub(t.arrived_us),
            t.submitted_us.saturating_sub(t.admitted_us),
            t.durable_us.saturating_sub(t.submitted_us),
            now_us.saturating_sub(t.durable_us),
            now_us.saturating_sub(t.arrived_us),
        ];
        for (histogram, us) in self.append_stages.iter().zip(stages) {
            histogram.record(us);
        }
    }
}

/// Renders the metrics of the process, the workers and the shards.
#[must_use]
pub(crate) fn render(
    workers: &[&WorkerMetrics],
    (shards, classes): (&[ShardStats], &[(&str, ShardStats)]),
    recovery_time: Duration,
) -> String {
    let mut page = MetricsPage(String::with_capacity(16 << 10));
    page.0 += &render_build_info();
    let name = "millrace_log_lines_dropped_total";
    page.header(name, "counter", "Server log lines dropped because stderr was blocked or not writable.");
    page.sample(name, "", log::dropped_total());
    process::render(&mut page.0);
    let name = "millrace_tier_writes_total";
    page.header(name, "counter", "Object storage requests that create or list objects.");
    page.sample(name, "", REQUESTS.writes.load(Ordering::Relaxed));
    let name = "millrace_tier_reads_total";
    page.header(name, "counter", "Object storage requests that read objects.");
    page.sample(name, "", REQUESTS.reads.load(Ordering::Relaxed));
    let name = "millrace_tier_failures_total";
    page.header(
        name,
        "counter",
        "Object storage requests that failed after retries or could not be sent, by operation.",
    );
    for operation in Operation::ALL {
        page.sample(name, &format!("{{operation=\"{}\"}}", operation.label()), operation.failures_total());
    }
    let name = "millrace_tier_disk_cache_hits_total";
    page.header(name, "counter", "Tier reads served from the local disk cache instead of object storage.");
    page.sample(name, "", REQUESTS.cache_hits.load(Ordering::Relaxed));
    let name = "millrace_recovery_seconds";
    page.header(name, "gauge", "Time that the last start-up took to recover the logs of all shards, in seconds.");
    let _ = writeln!(page.0, "{name} {:.3}", recovery_time.as_secs_f64());
    page.requests(workers);
    page.request_times(workers);
    page.stages(workers);
    page.workers(workers);
    page.limits(workers);
    page.shards(shards, classes);
    page.0
}

/// Returns the metric that names the running version.
#[must_use]
pub(crate) fn render_build_info() -> String {
    let mut page = MetricsPage(String::new());
    page.header(
        "millrace_build_info",
        "gauge",
        "Always 1. The labels give the version and commit of the running binary.",
    );
    let labels = format!("{{version=\"{}\",commit=\"{}\"}}", version::VERSION, version::COMMIT);
    page.sample("millrace_build_info", &labels, 1);
    page.0
}

/// Renders the replication metrics, which only cluster members have.
#[must_use]
pub(crate) fn render_replication(shards: &[ReplicationStatus]) -> String {
    type Wait = fn(&ReplicationLatencies) -> &LatencyHistogram;
    type Get = fn(&LedGroupStatus) -> String;
    let mut page = MetricsPage(String::new());
    let name = "millrace_replication_seconds";
    let help = "Replication latency on the leader in seconds, by stage: local_sync (until an entry is durable on the \
     leader's disk), quorum (until it is durable on a quorum), read_index (until a quorum has confirmed \
     leadership for a read).";
    page.header(name, "histogram", help);
    let stages: [(&str, Wait); 3] =
        [("local_sync", |w| &w.local_sync), ("quorum", |w| &w.quorum), ("read_index", |w| &w.read_index)];
    for (stage, get) in stages {
        page.histogram(name, &format!("stage=\"{stage}\""), shards.iter().map(|shard| get(&shard.latencies).clone()));
    }
    let rows: [(&str, &str, Get); 4] = [
        ("millrace_group_term", "Current Raft term of each group that this node leads.", |g| g.term.to_string()),
        (
            "millrace_group_lag_entries",
            "Lag of the slowest reachable replica in each group that this node leads, in entries.",
            |g| g.lag_entries.to_string(),
        ),
        (
            "millrace_group_lag_seconds",
            "Lower bound on the age of the oldest entry that a reachable replica is missing, in seconds, for each \
             group that this node leads.",
            |g| seconds(g.lag_us),
        ),
        (
            "millrace_group_in_sync_replicas",
            "Replicas that are reachable and at most 2 s behind, for each group that this node leads.",
            |g| g.in_sync_count.to_string(),
        ),
    ];
    for (name, help, get) in rows {
        page.header(name, "gauge", help);
        for group in shards.iter().flat_map(|shard| &shard.led) {
            let _ = writeln!(page.0, "{name}{{group=\"{}\"}} {}", group.id.0, get(group));
        }
    }
    let name = "millrace_snapshots_installing";
    page.header(name, "gauge", "Groups for which this node is currently installing a snapshot.");
    page.sample(name, "", shards.iter().filter_map(|shard| shard.installing).count() as u64);
    page.0
}

struct MetricsPage(String);

impl MetricsPage {
    fn header(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    fn sample(&mut self, name: &str, labels: &str, value: u64) {
        let _ = writeln!(self.0, "{name}{labels} {value}");
    }

    fn requests(&mut self, workers: &[&WorkerMetrics]) {
        let name = "millrace_requests_total";
        self.header(
            name,
            "counter",
            "HTTP requests completed, by route and response status (0 stands for any other status).",
        );
        for (row, route) in ROUTE_NAMES.iter().enumerate() {
            for (column, status) in STATUSES.iter().enumerate() {
                let sum = workers.iter().map(|f| f.requests[row][column].get()).sum();
                if sum > 0 {
                    self.sample(name, &format!("{{route=\"{route}\",status=\"{status}\"}}"), sum);
                }
            }
        }
    }

    fn stages(&mut self, workers: &[&WorkerMetrics]) {
        let name = "millrace_append_seconds";
        let help = "Append latency in seconds, by stage: queue (from the worker to the shard), commit_wait (until the \
         write is submitted to the disk), device (until it is durable), reply (back to the worker), total.";
        self.header(name, "histogram", help);
        for (index, stage) in STAGES.iter().enumerate() {
            self.histogram(
                name,
                &format!("stage=\"{stage}\""),
                workers.iter().map(|worker| worker.append_stages[index].get()),
            );
        }
    }

    fn request_times(&mut self, workers: &[&WorkerMetrics]) {
        let name = "millrace_request_seconds";
        let help = "Time from the request headers to the start of the response in seconds, by route. A read includes its \
         wait for records. A session counts until it is open.";
        self.header(name, "histogram", help);
        for (row, route) in ROUTE_NAMES.iter().enumerate() {
            let request_count = |worker: &WorkerMetrics| worker.requests[row].iter().map(Counter::get).sum::<u64>();
            if workers.iter().any(|worker| request_count(worker) > 0) {
                self.histogram(
                    name,
                    &format!("route=\"{route}\""),
                    workers.iter().map(|worker| worker.request_times[row].get()),
                );
            }
        }
    }

    /// Writes the sum of the per-worker or per-shard parts of one histogram.
    fn histogram(&mut self, name: &str, label: &str, parts: impl Iterator<Item = LatencyHistogram>) {
        let parts: Vec<_> = parts.collect();
        let mut cumulative = 0u64;
        for bucket in 0..=LatencyHistogram::BOUNDED_COUNT {
            cumulative += parts.iter().map(|part| part.buckets[bucket]).sum::<u64>();
            let bound =
                if bucket == LatencyHistogram::BOUNDED_COUNT { "+Inf".to_owned() } else { seconds(10 << bucket) };
            self.sample(&format!("{name}_bucket"), &format!("{{{label},le=\"{bound}\"}}"), cumulative);
        }
        let sum_us: u64 = parts.iter().map(|part| part.sum_us).sum();
        let _ = writeln!(self.0, "{name}_sum{{{label}}} {}", seconds(sum_us));
        self.sample(&format!("{name}_count"), &format!("{{{label}}}"), cumulative);
    }

    fn workers(&mut self, workers: &[&WorkerMetrics]) {
        type Get = fn(&WorkerMetrics) -> u64;
        let rows: [(&str, &str, &str, Get); 10] = [
            ("connections", "gauge", "Open client connections.", |f| f.connections.get()),
            ("connections_total", "counter", "Client connections accepted since start-up.", |f| {
                f.connections_total.get()
            }),
            (
                "connections_rejected_total",
                "counter",
                "Client connections rejected because the worker had reached connections-max.",
                |f| f.connections_rejected_total.get(),
            ),
            (
                "accept_failures_total",
                "counter",
                "Failed attempts to accept a connection, such as for lack of file descriptors.",
                |f| f.accept_failures_total.get(),
            ),
            (
                "connections_stalled_total",
                "counter",
                "Client connections closed because the client neither sent nor read data for too long.",
                |f| f.connections_stalled_total.get(),
            ),
            (
                "connections_flooding_total",
                "counter",
                "Client connections closed for sending a flood of HTTP/2 control frames.",
                |f| f.connections_flooding_total.get(),
            ),
            ("sessions", "gauge", "Open append, read and SSE sessions.", |f| f.sessions.get()),
            ("requests_open", "gauge", "Requests whose response is not complete.", |f| f.requests_open.get()),
            (
                "panics_total",
                "counter",
                "Panics caught in a worker, each of which closed one connection. Should be 0.",
                |f| f.panics_total.get(),
            ),
            (
                "connections_evicted_total",
                "counter",
                "Idle client connections evicted because they held the most memory while the memory budget was \
                 full.",
                |f| f.connections_evicted_total.get(),
            ),
        ];
        for (name, kind, help, get) in rows {
            let name = format!("millrace_{name}");
            self.header(&name, kind, help);
            self.sample(&name, "", workers.iter().map(|f| get(f)).sum());
        }
        let name = "millrace_worker_buffered_bytes";
        self.header(name, "gauge", "Memory that the workers use to buffer client data, in bytes, by category.");
        for category in MemoryCategory::ALL {
            let sum = workers.iter().map(|f| f.buffered_bytes(category).get()).sum();
            self.sample(name, &format!("{{category=\"{}\"}}", category.as_str()), sum);
        }
    }

    fn limits(&mut self, workers: &[&WorkerMetrics]) {
        type Get = fn(&WorkerMetrics) -> &ByLimit;
        let rows: [(&str, &str, Get); 2] = [
            (
                "millrace_rate_limited_total",
                "Appends and sessions rejected by a token, basin or stream limit, by scope and kind.",
                |f| &f.rate_limited_total,
            ),
            (
                "millrace_rate_limit_waits_total",
                "Append session batches delayed by a token, basin or stream limit, by scope and kind.",
                |f| &f.rate_limit_waits_total,
            ),
        ];
        for (name, help, get) in rows {
            self.header(name, "counter", help);
            for (row, scope) in SCOPES.into_iter().enumerate() {
                for (column, kind) in KINDS.into_iter().enumerate() {
                    let sum = workers.iter().map(|f| get(f)[row][column].get()).sum();
                    if sum > 0 {
                        let labels = format!("{{scope=\"{}\",kind=\"{}\"}}", scope.as_str(), kind.as_str());
                        self.sample(name, &labels, sum);
                    }
                }
            }
        }
    }

    /// Writes the per-shard metrics. A storage-class shard is labelled with its name instead of a number.
    fn shards(&mut self, shards: &[ShardStats], classes: &[(&str, ShardStats)]) {
        for (name, kind, help, get) in SHARD_ROWS {
            let name = format!("millrace_shard_{name}");
            self.header(&name, kind, help);
            for (shard, stats) in shards.iter().enumerate() {
                self.sample(&name, &format!("{{shard=\"{shard}\"}}"), get(stats));
            }
            for (class, stats) in classes {
                self.sample(&name, &format!("{{shard=\"{class}\"}}"), get(stats));
            }
        }
        self.longest_steps(shards);
    }

    fn longest_steps(&mut self, shards: &[ShardStats]) {
        let kinds =
            || StepKind::ALL.into_iter().flat_map(|kind| shards.iter().enumerate().map(move |shard| (kind, shard)));
        let labels = |kind: StepKind, shard: usize| format!("{{shard=\"{shard}\",kind=\"{}\"}}", kind.name());
        let name = "millrace_shard_longest_step_work";
        self.header(
            name,
            "gauge",
            "Work of the shard's longest step since start-up, in units of about 100 ns, by kind of step.",
        );
        for (kind, (shard, stats)) in kinds() {
            self.sample(name, &labels(kind, shard), stats.longest_steps.work[kind as usize]);
        }
        let name = "millrace_shard_longest_step_cpu_seconds";
        self.header(
            name,
            "gauge",
            "CPU time of the shard's longest measured step since start-up, in seconds, by kind of step.",
        );
        for (kind, (shard, stats)) in kinds() {
            let us = stats.longest_steps.cpu_ns[kind as usize] / 1000;
            let _ = writeln!(self.0, "{name}{} {}", labels(kind, shard), seconds(us));
        }
    }
}

type ShardRow = (&'static str, &'static str, &'static str, fn(&ShardStats) -> u64);

/// The per-shard metrics: name, type, help and value.
const SHARD_ROWS: [ShardRow; 57] = [
    ("streams", "gauge", "Streams on the shard.", |s| s.streams_count),
    ("readers", "gauge", "Readers waiting for new records at the tail of a stream.", |s| s.readers_count),
    ("appends_total", "counter", "Append batches acknowledged.", |s| s.appends_total),
    ("records_total", "counter", "Appended records acknowledged.", |s| s.records_total),
    ("append_metered_bytes_total", "counter", "Metered size of the acknowledged records, in bytes.", |s| {
        s.append_metered_bytes_total
    }),
    ("read_metered_bytes_total", "counter", "Metered size of the records returned to readers, in bytes.", |s| {
        s.read_metered_bytes_total
    }),
    ("extents_total", "counter", "Extents (group commits) durably written to the log.", |s| s.extents_total),
    ("extent_bytes_total", "counter", "Size of the extents durably written to the log, in bytes.", |s| {
        s.extent_bytes_total
    }),
    ("log_reads_total", "counter", "Log reads that missed the tail cache and went to the disk.", |s| s.log_reads_total),
    (
        "read_frames_scanned_total",
        "counter",
        "Log frames of any stream that reads have scanned, plus the searches for them. A measure of read work.",
        |s| s.read_frames_scanned_total,
    ),
    ("cache_bytes", "gauge", "Memory used by the cache of recently written records, in bytes.", |s| s.cache_bytes),
    ("index_bytes", "gauge", "Memory used by the in-memory index of the log, in bytes.", |s| s.index_bytes),
    (
        "index_bytes_max",
        "gauge",
        "Memory limit of the in-memory index, in bytes. At the limit, appends are rejected if index tables \
         cannot be written.",
        |s| s.index_bytes_max,
    ),
    ("index_full", "gauge", "1 while appends are rejected because the in-memory index is full, else 0.", |s| {
        s.index_full
    }),
    ("tables", "gauge", "Index tables on disk, which hold the index entries flushed from memory.", |s| s.tables_count),
    ("tables_corrupt", "gauge", "Corrupt index tables. The log segments that they cover cannot be reclaimed.", |s| {
        s.tables_corrupt_count
    }),
    ("tables_bytes", "gauge", "Memory used by index tables, excluding cached blocks, in bytes.", |s| s.tables_bytes),
    ("table_cache_bytes", "gauge", "Memory used by cached blocks of index tables, in bytes.", |s| s.table_cache_bytes),
    ("table_reads_total", "counter", "Index table reads that went to the disk.", |s| s.table_reads_total),
    ("table_merges_total", "counter", "Index tables created by merging other tables (compactions).", |s| {
        s.table_merges_total
    }),
    (
        "cleaner_moved_bytes_total",
        "counter",
        "Live data that the log cleaner relocated to reclaim segments, in bytes.",
        |s| s.cleaner_moved_bytes_total,
    ),
    ("cleaner_failed_rows_total", "counter", "Index entries whose records the log cleaner failed to relocate.", |s| {
        s.cleaner_failed_rows_total
    }),
    ("pending_bytes", "gauge", "Appended data that is admitted but not yet durable, in bytes.", |s| s.pending_bytes),
    ("deferred_requests", "gauge", "Requests waiting for space in the extent that is being filled.", |s| {
        s.deferred_count
    }),
    ("segments", "gauge", "Log segment files on disk.", |s| s.segments_count),
    ("segments_free", "gauge", "Log segment files that hold no live data and can be reused.", |s| {
        s.segments_free_count
    }),
    ("segments_max", "gauge", "Maximum number of log segment files.", |s| s.segments_max),
    ("log_bytes_used", "gauge", "Log space that is in use or that the file system cannot provide, in bytes.", |s| {
        s.log_bytes_used
    }),
    ("log_bytes_max", "gauge", "Maximum size of the log, in bytes. Appends are rejected a few MiB below it.", |s| {
        s.log_bytes_max
    }),
    ("log_full", "gauge", "1 while appends are rejected because the log or its index is full, else 0.", |s| s.log_full),
    ("bucket_unavailable", "gauge", "1 while this cluster node cannot write to the tier's bucket, else 0.", |s| {
        u64::from(s.health.contains(engine::event::Condition::BucketUnavailable))
    }),
    (
        "rejected_full_total",
        "counter",
        "Requests rejected because the log or its index was full, or because readers-max was reached.",
        |s| s.rejected_full_total,
    ),
    (
        "trim_grace_aborts_total",
        "counter",
        "Trims whose 10 s grace period for active readers ended early because the log was short of space.",
        |s| s.trim_grace_aborts_total,
    ),
    ("tier_chunks_total", "counter", "Chunks (objects of records) uploaded to the tier.", |s| s.tier_chunks_total),
    ("tier_bytes_total", "counter", "Size of the objects uploaded to the tier, in bytes.", |s| s.tier_bytes_total),
    ("tier_merged_total", "counter", "Small chunks in the tier that compaction merged into larger ones.", |s| {
        s.tier_merged_total
    }),
    (
        "tier_write_through_total",
        "counter",
        "Chunks uploaded to the tier while an acknowledgement waited for them (write-through).",
        |s| s.tier_write_through_total,
    ),
    ("tier_deleted_total", "counter", "Objects deleted from the tier by garbage collection.", |s| s.tier_deleted_total),
    ("tier_reads_total", "counter", "Reads of records that exist only in the tier.", |s| s.tier_reads_total),
    ("tier_pending_upload_bytes", "gauge", "Log data that has not been uploaded to the tier yet, in bytes.", |s| {
        s.tier_pending_upload_bytes
    }),
    (
        "tier_only_bytes",
        "gauge",
        "Size of the evicted segments whose records exist only in the tier, in bytes. The tier can be disabled \
         while this is 0.",
        |s| s.tier_only_bytes,
    ),
    (
        "tier_lag_seconds",
        "gauge",
        "Age of the oldest record that may not be in the tier yet, in seconds. A restore would lose the newer \
     records (the current RPO).",
        |s| s.tier_lag_seconds,
    ),
    (
        "tier_lost_rows_total",
        "counter",
        "Record ranges missing from the tier because they were corrupt on all replicas.",
        |s| s.tier_lost_rows_total,
    ),
    (
        "tier_throttled_appends_total",
        "counter",
        "Appends whose acknowledgement was delayed because tier uploads were behind (backpressure).",
        |s| s.tier_throttled_appends_total,
    ),
    ("checkpoints_total", "counter", "Checkpoints written, about one for every 256 MiB of log.", |s| {
        s.checkpoints_total
    }),
    (
        "groups_leading",
        "gauge",
        "Raft groups of the shard that this node leads. A standalone node leads all groups.",
        |s| s.groups.leading_count,
    ),
    (
        "replicas_unreachable",
        "gauge",
        "Unreachable replicas of groups that this node leads. Each means one copy fewer of newly acknowledged \
         records.",
        |s| s.groups.unreachable_count,
    ),
    (
        "replica_lag_entries",
        "gauge",
        "Largest lag of a reachable replica in the groups that this node leads, in entries not yet confirmed as \
         durable.",
        |s| s.groups.lag_entries_max,
    ),
    ("leaders_changed_total", "counter", "Times that a group's leader changed or was lost.", |s| {
        s.leaders_changed_total
    }),
    (
        "snapshots_installed_total",
        "counter",
        "Snapshots installed from another node because this replica was behind the retained log.",
        |s| s.snapshots_installed_total,
    ),
    ("corrupt_reads_total", "counter", "Reads that found corrupt records on the local disk.", |s| {
        s.corrupt_reads_total
    }),
    ("peer_served_reads_total", "counter", "Reads of corrupt records that were served by another replica.", |s| {
        s.peer_served_reads_total
    }),
    (
        "repaired_rows_total",
        "counter",
        "Corrupt record ranges rewritten with data from another replica (read repair).",
        |s| s.repaired_rows_total,
    ),
    ("invalid_peer_messages_total", "counter", "Peer messages that were invalid and were ignored.", |s| {
        s.invalid_peer_messages_total
    }),
    (
        "steps_total",
        "counter",
        "Steps of the shard's event loop. The shard handles no other event during a step.",
        |s| s.steps_total,
    ),
    ("steps_over_1ms_total", "counter", "Shard steps that took more than 1 ms of CPU time.", |s| {
        s.longest_steps.over_1ms_total
    }),
    ("steps_over_5ms_total", "counter", "Shard steps that took more than 5 ms of CPU time.", |s| {
        s.longest_steps.over_5ms_total
    }),
];

/// Formats microseconds as seconds, without rounding.
fn seconds(us: u64) -> String {
    format!("{}.{:06}", us / 1_000_000, us % 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_double_from_ten_microseconds() {
        for (us, bucket) in
            [(0, 0), (10, 0), (11, 1), (20, 1), (21, 2), (40, 2), (u64::MAX, LatencyHistogram::BOUNDED_COUNT)]
        {
            assert_eq!(LatencyHistogram::bucket_of(us), bucket, "{us}");
        }
    }

    #[test]
    fn every_metric_has_a_unique_help_text_and_a_type() {
        let page = render(&[&WorkerMetrics::default()], (&[ShardStats::default()], &[]), Duration::ZERO);
        let mut seen = std::collections::BTreeSet::new();
        for line in page.lines().filter_map(|line| line.strip_prefix("# HELP ")) {
            let (name, help) = line.split_once(' ').expect("a help text");
            assert!(help.len() > 15 && help.ends_with('.'), "{line}");
            assert!(seen.insert(help), "two metrics have the same help text: {line}");
            assert!(page.contains(&format!("# TYPE {name} ")), "{name} has no type");
        }
    }

    #[test]
    fn page_sums_the_metrics_of_all_workers() {
        let (a, b) = (WorkerMetrics::default(), WorkerMetrics::default());
        a.record_request(0, 200, 15);
        b.record_request(0, 200, 25);
        b.append_stages[0].record(15);
        let page = render(&[&a, &b], (&[ShardStats::default()], &[]), Duration::from_millis(1234));
        assert!(
            page.contains(&format!("millrace_requests_total{{route=\"{}\",status=\"200\"}} 2\n", ROUTE_NAMES[0])),
            "{page}"
        );
        assert!(page.contains("millrace_append_seconds_bucket{stage=\"queue\",le=\"0.000010\"} 0\n"), "{page}");
        assert!(page.contains("millrace_append_seconds_bucket{stage=\"queue\",le=\"0.000020\"} 1\n"), "{page}");
        let route_bucket = format!("{{route=\"{}\",le=\"0.000020\"}} 1\n", ROUTE_NAMES[0]);
        assert!(page.contains(&format!("millrace_request_seconds_bucket{route_bucket}")), "{page}");
        assert!(page.contains(&format!("millrace_request_seconds_sum{{route=\"{}\"}} 0.000040\n", ROUTE_NAMES[0])));
        assert!(page.contains("\nmillrace_recovery_seconds 1.234\n"), "{page}");
    }
}
