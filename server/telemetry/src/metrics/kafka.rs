//! The metrics of a worker's Kafka connections, and their collection at scrape time.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use kafka_protocol::messages::ApiKey;
use model::kafka::ErrorCode;

use super::consumer_groups::{self, LatestSample};
use super::page::{MetricsPage, Sample, seconds};
use super::{Counter, Histogram, catalog};

/// The Kafka metrics of one worker.
#[derive(Debug)]
pub struct KafkaMetrics {
    /// Request latency by API key.
    request_times: Box<[Histogram]>,
    /// Errors by API key and error code. Few combinations occur, and a request without errors takes no lock.
    errors: Mutex<BTreeMap<(i16, i16), u64>>,
    /// Open connections, which the worker also counts among its own.
    pub connections: Counter,
    /// The most CPU time that a connection has used without yielding, in microseconds.
    longest_poll_us: Counter,
    /// Connections closed because of a request that was malformed, too large or not supported.
    pub invalid_requests_total: Counter,
    /// Connections closed because the client failed to authenticate, or did not try.
    pub authentication_failures_total: Counter,
    /// Transactions that the coordinators on this node aborted after their timeout.
    pub transaction_timeouts_total: Counter,
    /// The consumer groups that this node coordinates.
    pub consumer_groups: LatestSample,
}

impl Default for KafkaMetrics {
    fn default() -> Self {
        let key_max = ApiKey::iter().map(|api| api as usize).max().unwrap_or(0);
        Self {
            request_times: (0..=key_max).map(|_| Histogram::default()).collect(),
            errors: Mutex::default(),
            connections: Counter::default(),
            longest_poll_us: Counter::default(),
            invalid_requests_total: Counter::default(),
            authentication_failures_total: Counter::default(),
            transaction_timeouts_total: Counter::default(),
            consumer_groups: LatestSample::default(),
        }
    }
}

impl KafkaMetrics {
    /// Counts a connection as open until the returned guard is dropped.
    pub fn open_connection(&self) -> impl Drop {
        self.connections.add(1);
        OpenConnection(&self.connections)
    }

    /// Records a completed request.
    pub fn record_request(&self, api: ApiKey, latency: Duration) {
        self.request_times[api as usize].record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
    }

    /// Records the CPU time that a connection has used without yielding, in microseconds.
    pub(crate) fn record_poll(&self, us: u64) {
        self.longest_poll_us.add(us.saturating_sub(self.longest_poll_us.get()));
    }

    /// Returns the number of completed requests.
    pub(super) fn requests_total(&self) -> u64 {
        self.request_times.iter().flat_map(|histogram| histogram.get().buckets).sum()
    }

    /// Records one error code in a response.
    pub fn record_error(&self, api: ApiKey, code: i16) {
        *self.errors.lock().unwrap_or_else(PoisonError::into_inner).entry((api as i16, code)).or_default() += 1;
    }
}

struct OpenConnection<'a>(&'a Counter);

impl Drop for OpenConnection<'_> {
    fn drop(&mut self) {
        self.0.sub(1);
    }
}

/// Writes the sums over all workers.
pub(super) fn collect(page: &mut MetricsPage<'_>, workers: &[&KafkaMetrics]) -> fmt::Result {
    let sum = |get: fn(&KafkaMetrics) -> &Counter| workers.iter().map(|worker| get(worker).get()).sum::<u64>();
    page.single(&catalog::KAFKA_CONNECTIONS, sum(|worker| &worker.connections))?;
    page.single(&catalog::KAFKA_INVALID_REQUESTS_TOTAL, sum(|worker| &worker.invalid_requests_total))?;
    page.single(&catalog::KAFKA_AUTHENTICATION_FAILURES_TOTAL, sum(|worker| &worker.authentication_failures_total))?;
    page.single(&catalog::KAFKA_TRANSACTION_TIMEOUTS_TOTAL, sum(|worker| &worker.transaction_timeouts_total))?;
    let longest_poll_us = workers.iter().map(|worker| worker.longest_poll_us.get()).max().unwrap_or(0);
    page.single(&catalog::KAFKA_LONGEST_POLL_CPU_SECONDS, seconds(longest_poll_us))?;
    let mut counts = Vec::new();
    let mut latencies = Vec::new();
    for api in ApiKey::iter() {
        let histograms = || workers.iter().map(|worker| worker.request_times[api as usize].get());
        let count: u64 = histograms().flat_map(|histogram| histogram.buckets).sum();
        if count > 0 {
            counts.push(([format!("{api:?}")], count));
            latencies.push(([format!("{api:?}")], histograms().collect::<Sample>()));
        }
    }
    page.family(&catalog::KAFKA_REQUESTS_TOTAL, counts)?;
    page.family(&catalog::KAFKA_REQUEST_SECONDS, latencies)?;
    page.family(&catalog::KAFKA_ERRORS_TOTAL, errors(workers))?;
    consumer_groups::collect(page, &workers.iter().find_map(|it| it.consumer_groups.get()).unwrap_or_default())
}

/// Returns the error counts by the names of the API and the error.
fn errors(workers: &[&KafkaMetrics]) -> BTreeMap<[String; 2], u64> {
    let mut totals = BTreeMap::new();
    for worker in workers {
        let errors = worker.errors.lock().unwrap_or_else(PoisonError::into_inner).clone();
        for ((key, code), count) in errors {
            let api = ApiKey::try_from(key).map_or_else(|()| key.to_string(), |api| format!("{api:?}"));
            let error = ErrorCode::from_code(code).map_or_else(|| code.to_string(), |error| error.to_string());
            *totals.entry([api, error]).or_default() += count;
        }
    }
    totals
}
