//! Server metrics: the counters that workers update, and their export at `/metrics`.
//!
//! Each worker is the only writer of its own [`WorkerMetrics`], so updates are plain stores without locked
//! instructions. A scrape adds up the metrics of all workers. [`catalog`] declares every metric, and [`page`] encodes
//! the values with `prometheus-client`.

pub mod appends;
pub mod catalog;
pub mod collect;
pub mod consumer_groups;
pub mod consumers;
pub mod history;
pub mod kafka;
pub mod page;
#[cfg(test)]
mod reference;
pub mod routes;
mod shard_catalog;

use std::sync::atomic::{AtomicU64, Ordering};

use engine::shard::LatencyHistogram;

use self::appends::AppendMetrics;
use self::consumers::LatestConsumers;
use self::kafka::KafkaMetrics;
use crate::limit_exceeded::{KINDS, LimitExceeded, SCOPES};
use crate::memory_category::MemoryCategory;
use crate::metrics::routes::ROUTE_NAMES;

/// A counter with a single writer thread and any number of readers.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `n`. Only the owning worker may call this.
    pub fn add(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(n), Ordering::Relaxed);
    }

    /// Subtracts `n`. Only the owning worker may call this.
    pub fn sub(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_sub(n), Ordering::Relaxed);
    }

    /// Returns the current value.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A [`LatencyHistogram`] with a single writer thread and any number of readers.
#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [Counter; LatencyHistogram::BOUNDED_COUNT + 1],
    sum_us: Counter,
}

impl Histogram {
    /// Records one duration, in microseconds.
    pub fn record(&self, us: u64) {
        self.buckets[LatencyHistogram::bucket_of(us)].add(1);
        self.sum_us.add(us);
    }

    /// Returns the current counts.
    #[must_use]
    pub fn get(&self) -> LatencyHistogram {
        LatencyHistogram { buckets: self.buckets.each_ref().map(Counter::get), sum_us: self.sum_us.get() }
    }
}

/// The HTTP statuses that have a label value of their own. 0 stands for all others.
const STATUSES: [u16; 24] = [
    200, 201, 202, 204, 400, 401, 403, 404, 405, 408, 409, 412, 413, 416, 422, 429, 499, 500, 501, 502, 503, 504, 507,
    0,
];

type ByLimit = [[Counter; KINDS.len()]; SCOPES.len()];

/// The metrics of one worker.
#[derive(Debug)]
pub struct WorkerMetrics {
    requests: Box<[[Counter; STATUSES.len()]]>,
    /// Request latency by route.
    request_times: Box<[Histogram]>,
    /// The latencies of appends.
    pub append_latency: AppendMetrics,
    /// The time by which the worker's timers fire late.
    pub scheduling_delays: Histogram,
    /// The CPU time of each poll of the worker's tasks.
    pub(crate) poll_times: Histogram,
    /// Rate limit counters by scope and kind.
    rate_limited_total: ByLimit,
    rate_limit_waits_total: ByLimit,
    /// Acknowledged appends of all protocols.
    pub appends_total: Counter,
    /// Appends over HTTP or gRPC that were rejected because their epoch was too low or absent.
    pub epoch_mismatches_total: Counter,
    /// Open client connections.
    pub connections: Counter,
    /// Client connections accepted since start-up.
    pub connections_total: Counter,
    /// Connections rejected or replaced because the worker had `connections-max` open.
    pub connections_rejected_total: Counter,
    /// Acknowledgements that advised a client to connect to another worker.
    pub worker_hints_total: Counter,
    /// Failed accepts, caused by a lack of file descriptors or memory.
    pub accept_failures_total: Counter,
    /// Connections closed because the client neither sent nor read data for too long.
    pub connections_stalled_total: Counter,
    /// Connections closed because the client sent a flood of control frames.
    pub connections_flooding_total: Counter,
    /// Open append, read and SSE sessions.
    pub sessions: Counter,
    /// Requests whose response is not complete.
    pub requests_open: Counter,
    /// The open requests without those of Kafka clients. A shutdown waits for them.
    pub http_requests_open: Counter,
    /// Panics caught while serving a connection. Each one closed that connection.
    pub panics_total: Counter,
    /// Connections evicted because a pool of the memory budget was full and they were its largest idle holders.
    pub connections_evicted_total: Counter,
    /// The metrics of Kafka connections and requests.
    pub kafka: KafkaMetrics,
    /// The lag of named consumers.
    pub consumers: LatestConsumers,
    /// Bytes charged to the worker's memory budget, by category.
    buffered_bytes: [Counter; MemoryCategory::ALL.len()],
}

impl Default for WorkerMetrics {
    fn default() -> Self {
        Self {
            requests: ROUTE_NAMES.iter().map(|_| Default::default()).collect(),
            request_times: ROUTE_NAMES.iter().map(|_| Histogram::default()).collect(),
            append_latency: AppendMetrics::default(),
            scheduling_delays: Histogram::default(),
            poll_times: Histogram::default(),
            rate_limited_total: Default::default(),
            rate_limit_waits_total: Default::default(),
            appends_total: Counter::default(),
            epoch_mismatches_total: Counter::default(),
            connections: Counter::default(),
            connections_total: Counter::default(),
            connections_rejected_total: Counter::default(),
            worker_hints_total: Counter::default(),
            accept_failures_total: Counter::default(),
            connections_stalled_total: Counter::default(),
            connections_flooding_total: Counter::default(),
            sessions: Counter::default(),
            requests_open: Counter::default(),
            http_requests_open: Counter::default(),
            panics_total: Counter::default(),
            connections_evicted_total: Counter::default(),
            kafka: KafkaMetrics::default(),
            consumers: LatestConsumers::default(),
            buffered_bytes: Default::default(),
        }
    }
}

impl WorkerMetrics {
    /// Returns the gauge of the bytes that are buffered in a category.
    #[must_use]
    pub const fn buffered_bytes(&self, category: MemoryCategory) -> &Counter {
        &self.buffered_bytes[category as usize]
    }

    /// Records a request by route and response status, with its latency in microseconds.
    pub fn record_request(&self, route: usize, status: u16, us: u64) {
        self.request_times[route].record(us);
        let column = STATUSES.iter().position(|s| *s == status).unwrap_or(STATUSES.len() - 1);
        self.requests[route][column].add(1);
    }

    /// Returns the counter of requests that a rate limit has rejected.
    #[must_use]
    pub const fn rate_limited_total(&self, limited: LimitExceeded) -> &Counter {
        &self.rate_limited_total[limited.scope as usize][limited.kind as usize]
    }

    /// Returns the counter of batches that a rate limit has delayed.
    #[must_use]
    pub const fn rate_limit_waits_total(&self, limited: LimitExceeded) -> &Counter {
        &self.rate_limit_waits_total[limited.scope as usize][limited.kind as usize]
    }
}

#[cfg(test)]
mod tests;
