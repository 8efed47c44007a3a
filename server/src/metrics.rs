//! What `/metrics` shows, in the Prometheus text format.
//!
//! Each front counts for itself: it alone writes its [`FrontMetrics`] (plain stores, no locked instruction); whoever
//! scrapes reads those of all fronts.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use engine::event::Appended;
use engine::shard::{GroupLed, Latencies, ReplicationShown, ShardStats, StepKind, Waits};
use tiering::bucket::REQUESTS;
use tiering::failures::Operation;

use crate::limited::{KINDS, Limited, SCOPES};
use crate::purpose::Purpose;
use crate::route::ROUTE_NAMES;
use crate::{log, process, version};

/// A number that one thread writes and any thread reads.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    /// Adds; only the owning front may.
    pub(crate) fn add(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(n), Ordering::Relaxed);
    }

    /// Subtracts; only the owning front may.
    pub(crate) fn sub(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_sub(n), Ordering::Relaxed);
    }

    /// The value of now.
    #[must_use]
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// [`Latencies`] that one thread counts and any thread reads.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    buckets: [Counter; Latencies::BOUNDED_COUNT + 1],
    sum_us: Counter,
}

impl Histogram {
    /// Counts one value.
    pub(crate) fn record(&self, us: u64) {
        self.buckets[Latencies::bucket_of(us)].add(1);
        self.sum_us.add(us);
    }

    fn get(&self) -> Latencies {
        Latencies { buckets: self.buckets.each_ref().map(Counter::get), sum_us: self.sum_us.get() }
    }
}

/// The stages of a durable append, in order.
const STAGES: [&str; 5] = ["queue", "commit_wait", "device", "reply", "total"];

/// The statuses that are told apart.
const STATUSES: [u16; 24] = [
    200, 201, 202, 204, 400, 401, 403, 404, 405, 408, 409, 412, 413, 416, 422, 429, 499, 500, 501, 502, 503, 504, 507,
    0,
];

type ByLimit = [[Counter; KINDS.len()]; SCOPES.len()];

/// What one front counts.
#[derive(Debug)]
pub(crate) struct FrontMetrics {
    requests: Box<[[Counter; STATUSES.len()]]>,
    /// By route.
    request_times: Box<[Histogram]>,
    append_stages: [Histogram; STAGES.len()],
    /// By scope and kind.
    limited_total: ByLimit,
    limit_waits_total: ByLimit,
    /// Connections that are open.
    pub(crate) connections: Counter,
    /// Connections accepted since the start.
    pub(crate) connections_total: Counter,
    /// Connections that were turned away because there were too many.
    pub(crate) connections_refused_total: Counter,
    /// Times that no connection could be accepted for want of a descriptor or memory.
    pub(crate) accept_failures_total: Counter,
    /// Connections that were cut because the client sent or took nothing for too long.
    pub(crate) connections_stalled_total: Counter,
    /// Connections that were cut because they sent control frames without end.
    pub(crate) connections_flooding_total: Counter,
    /// Append, read and SSE sessions that are open.
    pub(crate) sessions: Counter,
    /// Requests whose answer is not finished.
    pub(crate) requests_open: Counter,
    /// Panics that were caught; each cost its connection.
    pub(crate) panics_total: Counter,
    /// Connections that were cut because a pool of the ledger was full and they were its largest idle holders.
    pub(crate) connections_cut_for_memory_total: Counter,
    /// What the ledger of the front says, by purpose.
    held_bytes: [Counter; Purpose::ALL.len()],
}

impl Default for FrontMetrics {
    fn default() -> Self {
        Self {
            requests: ROUTE_NAMES.iter().map(|_| Default::default()).collect(),
            request_times: ROUTE_NAMES.iter().map(|_| Histogram::default()).collect(),
            append_stages: Default::default(),
            limited_total: Default::default(),
            limit_waits_total: Default::default(),
            connections: Counter::default(),
            connections_total: Counter::default(),
            connections_refused_total: Counter::default(),
            accept_failures_total: Counter::default(),
            connections_stalled_total: Counter::default(),
            connections_flooding_total: Counter::default(),
            sessions: Counter::default(),
            requests_open: Counter::default(),
            panics_total: Counter::default(),
            connections_cut_for_memory_total: Counter::default(),
            held_bytes: Default::default(),
        }
    }
}

impl FrontMetrics {
    /// Bytes that are held for a purpose.
    #[must_use]
    pub(crate) const fn held_bytes(&self, purpose: Purpose) -> &Counter {
        &self.held_bytes[purpose as usize]
    }

    /// Counts a request by its route and the status of its answer, which was there after `us`.
    pub(crate) fn request(&self, route: usize, status: u16, us: u64) {
        self.request_times[route].record(us);
        let column = STATUSES.iter().position(|s| *s == status).unwrap_or(STATUSES.len() - 1);
        self.requests[route][column].add(1);
    }

    /// What a limit has refused.
    #[must_use]
    pub(crate) const fn limited_total(&self, limited: Limited) -> &Counter {
        &self.limited_total[limited.scope as usize][limited.kind as usize]
    }

    /// What a limit has made wait.
    #[must_use]
    pub(crate) const fn limit_waits_total(&self, limited: Limited) -> &Counter {
        &self.limit_waits_total[limited.scope as usize][limited.kind as usize]
    }

    /// Counts the times of a durable append that is answered at `now_us`.
    pub(crate) fn appended(&self, appended: &Appended, now_us: u64) {
        let t = appended.times;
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

/// The page that a scraper gets.
#[must_use]
pub(crate) fn render(
    fronts: &[&FrontMetrics],
    (shards, classes): (&[ShardStats], &[(&str, ShardStats)]),
    recovery_took: Duration,
) -> String {
    let mut page = Page(String::with_capacity(16 << 10));
    page.0 += &render_build_info();
    let name = "millrace_log_lines_dropped_total";
    page.head(name, "counter", "Lines of the log that were dropped: they could not be written, or nobody read them.");
    page.line(name, "", log::dropped_total());
    process::render(&mut page.0);
    let name = "millrace_tier_writes_total";
    page.head(name, "counter", "Requests to buckets that create or list objects.");
    page.line(name, "", REQUESTS.writes.load(Ordering::Relaxed));
    let name = "millrace_tier_reads_total";
    page.head(name, "counter", "Requests to buckets that read objects.");
    page.line(name, "", REQUESTS.reads.load(Ordering::Relaxed));
    let name = "millrace_tier_failures_total";
    page.head(name, "counter", "Bucket requests that failed after retries or could not be sent, by operation.");
    for operation in Operation::ALL {
        page.line(name, &format!("{{operation=\"{}\"}}", operation.label()), operation.failures_total());
    }
    let name = "millrace_tier_disk_cache_hits_total";
    page.head(name, "counter", "Reads of the tier that took the disk instead of a request.");
    page.line(name, "", REQUESTS.spared.load(Ordering::Relaxed));
    let name = "millrace_recovery_seconds";
    page.head(name, "gauge", "How long the last start took to read the logs of all shards, in seconds.");
    let _ = writeln!(page.0, "{name} {:.3}", recovery_took.as_secs_f64());
    page.requests(fronts);
    page.request_times(fronts);
    page.stages(fronts);
    page.fronts(fronts);
    page.limits(fronts);
    page.shards(shards, classes);
    page.0
}

/// Returns the metric that names the running version.
#[must_use]
pub(crate) fn render_build_info() -> String {
    let mut page = Page(String::new());
    page.head("millrace_build_info", "gauge", "Always 1; the labels say what runs.");
    let labels = format!("{{version=\"{}\",commit=\"{}\"}}", version::VERSION, version::COMMIT);
    page.line("millrace_build_info", &labels, 1);
    page.0
}

/// What a node of a cluster has on that page as well.
#[must_use]
pub(crate) fn render_replication(shards: &[ReplicationShown]) -> String {
    type Wait = fn(&Waits) -> &Latencies;
    type Get = fn(&GroupLed) -> String;
    let mut page = Page(String::new());
    let name = "millrace_replication_seconds";
    let help = "What leaders wait for in seconds, by stage: own_disk and quorum (from when an entry is sent and written until it is \
        durable there), barrier (until a quorum has said that they still lead, before reads).";
    page.head(name, "histogram", help);
    let stages: [(&str, Wait); 3] =
        [("own_disk", |w| &w.own_disk), ("quorum", |w| &w.quorum), ("barrier", |w| &w.barrier)];
    for (stage, get) in stages {
        page.histogram(name, &format!("stage=\"{stage}\""), shards.iter().map(|shard| get(&shard.waits).clone()));
    }
    let rows: [(&str, &str, Get); 4] = [
        ("millrace_group_term", "Term of a group that this node leads.", |g| g.term.to_string()),
        (
            "millrace_group_lag_entries",
            "Entries that its replica furthest behind lacks, of those that are heard.",
            |g| g.lag_entries.to_string(),
        ),
        ("millrace_group_lag_seconds", "How old the first of those entries is, at least.", |g| seconds(g.lag_us)),
        ("millrace_group_disks", "Its replicas that are heard, and lack nothing older than 2 s.", |g| {
            g.disks_count.to_string()
        }),
    ];
    for (name, help, get) in rows {
        page.head(name, "gauge", help);
        for group in shards.iter().flat_map(|shard| &shard.led) {
            let _ = writeln!(page.0, "{name}{{group=\"{}\"}} {}", group.id.0, get(group));
        }
    }
    let name = "millrace_groups_copying";
    page.head(name, "gauge", "Groups that this node copies from another one just now.");
    page.line(name, "", shards.iter().filter_map(|shard| shard.copied).count() as u64);
    page.0
}

struct Page(String);

impl Page {
    fn head(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    fn line(&mut self, name: &str, labels: &str, value: u64) {
        let _ = writeln!(self.0, "{name}{labels} {value}");
    }

    fn requests(&mut self, fronts: &[&FrontMetrics]) {
        let name = "millrace_requests_total";
        self.head(name, "counter", "HTTP requests answered, by route and status (0: any other).");
        for (row, route) in ROUTE_NAMES.iter().enumerate() {
            for (column, status) in STATUSES.iter().enumerate() {
                let sum = fronts.iter().map(|f| f.requests[row][column].get()).sum();
                if sum > 0 {
                    self.line(name, &format!("{{route=\"{route}\",status=\"{status}\"}}"), sum);
                }
            }
        }
    }

    fn stages(&mut self, fronts: &[&FrontMetrics]) {
        let name = "millrace_append_seconds";
        let help = "Time of durable appends in seconds, by stage: queue (front to shard), commit_wait (until its write is given to \
            the disk), device (until it is durable), reply (back to the front), total.";
        self.head(name, "histogram", help);
        for (index, stage) in STAGES.iter().enumerate() {
            self.histogram(
                name,
                &format!("stage=\"{stage}\""),
                fronts.iter().map(|front| front.append_stages[index].get()),
            );
        }
    }

    fn request_times(&mut self, fronts: &[&FrontMetrics]) {
        let name = "millrace_request_seconds";
        let help = "Time from the head of a request to the beginning of its answer in seconds, by route: of a read with all that it \
            waited for records, of a session until it was open.";
        self.head(name, "histogram", help);
        for (row, route) in ROUTE_NAMES.iter().enumerate() {
            let of_row = |front: &FrontMetrics| front.requests[row].iter().map(Counter::get).sum::<u64>();
            if fronts.iter().any(|front| of_row(front) > 0) {
                self.histogram(
                    name,
                    &format!("route=\"{route}\""),
                    fronts.iter().map(|front| front.request_times[row].get()),
                );
            }
        }
    }

    /// Adds up one histogram of all fronts, or shards.
    fn histogram(&mut self, name: &str, label: &str, parts: impl Iterator<Item = Latencies>) {
        let parts: Vec<_> = parts.collect();
        let mut below = 0u64;
        for bucket in 0..=Latencies::BOUNDED_COUNT {
            below += parts.iter().map(|part| part.buckets[bucket]).sum::<u64>();
            let bound = if bucket == Latencies::BOUNDED_COUNT { "+Inf".to_owned() } else { seconds(10 << bucket) };
            self.line(&format!("{name}_bucket"), &format!("{{{label},le=\"{bound}\"}}"), below);
        }
        let sum_us: u64 = parts.iter().map(|part| part.sum_us).sum();
        let _ = writeln!(self.0, "{name}_sum{{{label}}} {}", seconds(sum_us));
        self.line(&format!("{name}_count"), &format!("{{{label}}}"), below);
    }

    fn fronts(&mut self, fronts: &[&FrontMetrics]) {
        type Get = fn(&FrontMetrics) -> u64;
        let rows: [(&str, &str, &str, Get); 10] = [
            ("connections", "gauge", "Connections that are open.", |f| f.connections.get()),
            ("connections_total", "counter", "Connections accepted since the start.", |f| f.connections_total.get()),
            (
                "connections_refused_total",
                "counter",
                "Connections turned away because there were connections-max.",
                |f| f.connections_refused_total.get(),
            ),
            ("accept_failures_total", "counter", "Connections that could not be accepted at once.", |f| {
                f.accept_failures_total.get()
            }),
            (
                "connections_stalled_total",
                "counter",
                "Connections cut because their client sent or took nothing for too long.",
                |f| f.connections_stalled_total.get(),
            ),
            ("connections_flooding_total", "counter", "Connections cut for floods of control frames.", |f| {
                f.connections_flooding_total.get()
            }),
            ("sessions", "gauge", "Append, read and SSE sessions that are open.", |f| f.sessions.get()),
            ("requests_open", "gauge", "Requests whose answer is not finished.", |f| f.requests_open.get()),
            ("panics_total", "counter", "Panics caught in a front; each cost its connection. Should be 0.", |f| {
                f.panics_total.get()
            }),
            (
                "connections_cut_for_memory_total",
                "counter",
                "Connections cut because memory was full of theirs.",
                |f| f.connections_cut_for_memory_total.get(),
            ),
        ];
        for (name, kind, help, get) in rows {
            let name = format!("millrace_{name}");
            self.head(&name, kind, help);
            self.line(&name, "", fronts.iter().map(|f| get(f)).sum());
        }
        let name = "millrace_front_buffered_bytes";
        self.head(name, "gauge", "Bytes that clients make the fronts keep, by purpose.");
        for purpose in Purpose::ALL {
            let sum = fronts.iter().map(|f| f.held_bytes(purpose).get()).sum();
            self.line(name, &format!("{{purpose=\"{}\"}}", purpose.as_str()), sum);
        }
    }

    fn limits(&mut self, fronts: &[&FrontMetrics]) {
        type Get = fn(&FrontMetrics) -> &ByLimit;
        let rows: [(&str, &str, Get); 2] = [
            ("millrace_limited_total", "Appends and sessions refused by a limit of the settings.", |f| {
                &f.limited_total
            }),
            ("millrace_limit_waits_total", "Batches of append sessions that such a limit made wait.", |f| {
                &f.limit_waits_total
            }),
        ];
        for (name, help, get) in rows {
            self.head(name, "counter", help);
            for (row, scope) in SCOPES.into_iter().enumerate() {
                for (column, kind) in KINDS.into_iter().enumerate() {
                    let sum = fronts.iter().map(|f| get(f)[row][column].get()).sum();
                    if sum > 0 {
                        let labels = format!("{{scope=\"{}\",kind=\"{}\"}}", scope.as_str(), kind.as_str());
                        self.line(name, &labels, sum);
                    }
                }
            }
        }
    }

    /// The shard of a storage class has its name for a number.
    fn shards(&mut self, shards: &[ShardStats], classes: &[(&str, ShardStats)]) {
        for (name, kind, help, get) in SHARD_ROWS {
            let name = format!("millrace_shard_{name}");
            self.head(&name, kind, help);
            for (shard, stats) in shards.iter().enumerate() {
                self.line(&name, &format!("{{shard=\"{shard}\"}}"), get(stats));
            }
            for (class, stats) in classes {
                self.line(&name, &format!("{{shard=\"{class}\"}}"), get(stats));
            }
        }
        self.longest_steps(shards);
    }

    fn longest_steps(&mut self, shards: &[ShardStats]) {
        let kinds =
            || StepKind::ALL.into_iter().flat_map(|kind| shards.iter().enumerate().map(move |shard| (kind, shard)));
        let labels = |kind: StepKind, shard: usize| format!("{{shard=\"{shard}\",kind=\"{}\"}}", kind.name());
        let name = "millrace_shard_longest_step_work";
        self.head(name, "gauge", "Units of work, of about 100 ns, of the longest step since the start, by kind.");
        for (kind, (shard, stats)) in kinds() {
            self.line(name, &labels(kind, shard), stats.longest_steps.work[kind as usize]);
        }
        let name = "millrace_shard_longest_step_cpu_seconds";
        self.head(name, "gauge", "Processor time of the longest step that was measured since the start, by kind.");
        for (kind, (shard, stats)) in kinds() {
            let us = stats.longest_steps.cpu_ns[kind as usize] / 1000;
            let _ = writeln!(self.0, "{name}{} {}", labels(kind, shard), seconds(us));
        }
    }
}

type ShardRow = (&'static str, &'static str, &'static str, fn(&ShardStats) -> u64);

/// What a shard shows: name, type, help.
const SHARD_ROWS: [ShardRow; 57] = [
    ("streams", "gauge", "Streams that exist.", |s| s.streams_count),
    ("readers", "gauge", "Readers that wait at the tail of a stream for records.", |s| s.readers_count),
    ("appends_total", "counter", "Batches acknowledged.", |s| s.appends_total),
    ("records_total", "counter", "Records acknowledged.", |s| s.records_total),
    ("append_metered_bytes_total", "counter", "Metered bytes of the records acknowledged.", |s| {
        s.append_metered_bytes_total
    }),
    ("read_metered_bytes_total", "counter", "Metered bytes handed to readers.", |s| s.read_metered_bytes_total),
    ("extents_total", "counter", "Writes to the log that became durable; each carries what waited for it.", |s| {
        s.extents_total
    }),
    ("extent_bytes_total", "counter", "Bytes of these writes.", |s| s.extent_bytes_total),
    ("log_reads_total", "counter", "Reads that went to the disk because the cache had not what was wanted.", |s| {
        s.log_reads_total
    }),
    (
        "read_looks_total",
        "counter",
        "Frames of the log that reads looked at, of any stream, and searches for them: the work that reads are.",
        |s| s.read_looks_total,
    ),
    ("cache_bytes", "gauge", "Memory of recent writes, for readers, in bytes.", |s| s.cache_bytes),
    ("index_bytes", "gauge", "Memory of the index that finds records in the log, in bytes.", |s| s.index_bytes),
    (
        "index_bytes_max",
        "gauge",
        "Memory that the index may have, in bytes; then appends are refused, if tables cannot be written as well.",
        |s| s.index_bytes_max,
    ),
    ("index_full", "gauge", "1 while appends are refused for that, else 0.", |s| s.index_full),
    ("tables", "gauge", "Tables of index entries that have left memory.", |s| s.tables_count),
    ("tables_damaged", "gauge", "Those that are damaged: the segments that they speak for do not come free.", |s| {
        s.tables_damaged_count
    }),
    ("tables_bytes", "gauge", "Memory that tables take, in bytes, without their blocks.", |s| s.tables_bytes),
    ("table_cache_bytes", "gauge", "Memory of tables' blocks, in bytes.", |s| s.table_cache_bytes),
    ("table_reads_total", "counter", "Reads of tables that went to the disk.", |s| s.table_reads_total),
    ("table_merges_total", "counter", "Tables made of others.", |s| s.table_merges_total),
    ("moved_bytes_total", "counter", "Bytes written again so that their segments come free.", |s| s.moved_bytes_total),
    ("unmovable_rows_total", "counter", "Index entries whose records could not be.", |s| s.unmovable_rows_total),
    ("pending_bytes", "gauge", "Bytes admitted and not yet durable.", |s| s.pending_bytes),
    ("deferred_requests", "gauge", "Requests that wait for room in the write that is being filled.", |s| {
        s.deferred_count
    }),
    ("segments", "gauge", "Segment files that exist.", |s| s.segments_count),
    ("segments_free", "gauge", "Segment files that hold nothing anybody needs.", |s| s.segments_free_count),
    ("segments_max", "gauge", "Segment files that may exist.", |s| s.segments_max),
    ("log_bytes_used", "gauge", "Bytes of the log that are needed, or that the file system has no room for.", |s| {
        s.log_bytes_used
    }),
    ("log_bytes_max", "gauge", "Bytes that the log may have. Appends are refused a few MiB before.", |s| {
        s.log_bytes_max
    }),
    ("log_full", "gauge", "1 while appends are refused because the log or its index is full, else 0.", |s| s.log_full),
    ("bucket_unavailable", "gauge", "1 while this cluster node cannot write to the tier's bucket, else 0.", |s| {
        u64::from(s.health.contains(engine::event::Condition::BucketUnavailable))
    }),
    (
        "rejected_full_total",
        "counter",
        "Requests refused because the log or its index was full, or too many readers waited.",
        |s| s.rejected_full_total,
    ),
    (
        "trims_hastened_total",
        "counter",
        "Trims that took records from attached readers before their 10 s were over, for want of room.",
        |s| s.trims_hastened_total,
    ),
    ("tier_chunks_total", "counter", "Objects of records stored in the tier.", |s| s.tier_chunks_total),
    ("tier_bytes_total", "counter", "Bytes of the objects stored in the tier.", |s| s.tier_bytes_total),
    ("tier_merged_total", "counter", "Objects there that were made part of larger ones.", |s| s.tier_merged_total),
    ("tier_through_total", "counter", "Objects of records stored so that they could be acknowledged.", |s| {
        s.tier_through_total
    }),
    ("tier_deleted_total", "counter", "Objects deleted there, since nobody needs them.", |s| s.tier_deleted_total),
    ("tier_reads_total", "counter", "Reads of records that only the tier has.", |s| s.tier_reads_total),
    ("tier_waiting_bytes", "gauge", "Bytes of the log that are to be stored in the tier, and are not yet.", |s| {
        s.tier_waiting_bytes
    }),
    (
        "tier_only_bytes",
        "gauge",
        "Bytes of segments whose records only the tier has. At 0 it may be switched off.",
        |s| s.tier_only_bytes,
    ),
    ("tier_lag_seconds", "gauge", "Age of the oldest records that the tier may lack: what a restore loses.", |s| {
        s.tier_lag_seconds
    }),
    ("tier_lost_rows_total", "counter", "Parts of streams that the tier lacks: all replicas had them damaged.", |s| {
        s.tier_lost_rows_total
    }),
    ("tier_slowed_total", "counter", "Appends that were acknowledged later, since the tier does not keep up.", |s| {
        s.tier_slowed_total
    }),
    ("checkpoints_total", "counter", "Checkpoints written; about one for each 256 MiB of log.", |s| {
        s.checkpoints_total
    }),
    ("groups_leading", "gauge", "Groups of streams that this node leads: all, where there is no other.", |s| {
        s.groups.leading_count
    }),
    (
        "replicas_unheard",
        "gauge",
        "Replicas of those groups on nodes that have said nothing lately: each is a disk less that has what is acknowledged.",
        |s| s.groups.unheard_count,
    ),
    (
        "replica_lag_entries",
        "gauge",
        "Entries that the replica furthest behind, of those that are heard, is not known to have on disk.",
        |s| s.groups.lag_entries_max,
    ),
    ("leaders_changed_total", "counter", "Times that a group got another leader, or lost its own.", |s| {
        s.leaders_changed_total
    }),
    (
        "groups_copied_total",
        "counter",
        "Groups that were copied from another node, since this one lacked too much.",
        |s| s.groups_copied_total,
    ),
    (
        "damaged_reads_total",
        "counter",
        "Reads that met records which the disk does not give back as they were written.",
        |s| s.damaged_reads_total,
    ),
    ("borrowed_reads_total", "counter", "Those of them that got their records from another node.", |s| {
        s.borrowed_reads_total
    }),
    (
        "mended_rows_total",
        "counter",
        "Pieces of streams that were damaged and were written again, as another node has them.",
        |s| s.mended_rows_total,
    ),
    ("peers_refused_total", "counter", "Messages of other nodes that make no sense, and were not followed.", |s| {
        s.peers_refused_total
    }),
    ("steps_total", "counter", "Steps of the shard: during one it hears of nothing else.", |s| s.steps_total),
    ("steps_over_1ms_total", "counter", "Steps that took more than a millisecond of processor time.", |s| {
        s.longest_steps.over_1ms_total
    }),
    ("steps_over_5ms_total", "counter", "Steps that took more than five milliseconds of processor time.", |s| {
        s.longest_steps.over_5ms_total
    }),
];

/// Microseconds as seconds, without rounding.
fn seconds(us: u64) -> String {
    format!("{}.{:06}", us / 1_000_000, us % 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_double_from_ten_microseconds() {
        for (us, bucket) in [(0, 0), (10, 0), (11, 1), (20, 1), (21, 2), (40, 2), (u64::MAX, Latencies::BOUNDED_COUNT)]
        {
            assert_eq!(Latencies::bucket_of(us), bucket, "{us}");
        }
    }

    #[test]
    fn every_metric_says_what_it_is() {
        let page = render(&[&FrontMetrics::default()], (&[ShardStats::default()], &[]), Duration::ZERO);
        let mut seen = std::collections::BTreeSet::new();
        for line in page.lines().filter_map(|line| line.strip_prefix("# HELP ")) {
            let (name, help) = line.split_once(' ').expect("a help text");
            assert!(help.len() > 15 && help.ends_with('.'), "{line}");
            assert!(seen.insert(help), "two metrics have the same help text: {line}");
            assert!(page.contains(&format!("# TYPE {name} ")), "{name} has no type");
        }
    }

    #[test]
    fn the_page_adds_up_the_fronts() {
        let (a, b) = (FrontMetrics::default(), FrontMetrics::default());
        a.request(0, 200, 15);
        b.request(0, 200, 25);
        b.append_stages[0].record(15);
        let page = render(&[&a, &b], (&[ShardStats::default()], &[]), Duration::from_millis(1234));
        assert!(
            page.contains(&format!("millrace_requests_total{{route=\"{}\",status=\"200\"}} 2\n", ROUTE_NAMES[0])),
            "{page}"
        );
        assert!(page.contains("millrace_append_seconds_bucket{stage=\"queue\",le=\"0.000010\"} 0\n"), "{page}");
        assert!(page.contains("millrace_append_seconds_bucket{stage=\"queue\",le=\"0.000020\"} 1\n"), "{page}");
        let of_route = format!("{{route=\"{}\",le=\"0.000020\"}} 1\n", ROUTE_NAMES[0]);
        assert!(page.contains(&format!("millrace_request_seconds_bucket{of_route}")), "{page}");
        assert!(page.contains(&format!("millrace_request_seconds_sum{{route=\"{}\"}} 0.000040\n", ROUTE_NAMES[0])));
        assert!(page.contains("\nmillrace_recovery_seconds 1.234\n"), "{page}");
    }
}
