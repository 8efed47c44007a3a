//! The usage aggregator: one thread that writes completed minutes to disk and serves usage queries.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::{ApiError, Code};
use tokio::sync::oneshot;

use super::file::{UsageFiles, day_of, write_line};
use super::meter::{Meter, MeterScope, UsageKey, minute_now};
use super::query::{MeterQuery, UsageSeries};

/// Counts that have not been written to disk yet.
#[derive(Debug, Default)]
pub struct UsageTotals(Mutex<BTreeMap<UsageKey, u64>>);

/// Handle to the aggregator thread.
pub struct UsageAggregator {
    totals: Arc<UsageTotals>,
    client: LocalUsageClient,
    thread: Option<JoinHandle<()>>,
}

/// Client for usage queries to this node's aggregator.
#[derive(Clone)]
pub struct LocalUsageClient {
    jobs: SyncSender<AggregatorJob>,
    files: UsageFiles,
}

enum AggregatorJob {
    Query(MeterQuery, oneshot::Sender<Result<UsageSeries, ApiError>>),
    Seal(String, oneshot::Sender<io::Result<Vec<String>>>),
    Stop,
}

impl UsageTotals {
    /// Merges the counts of a worker.
    pub(crate) fn add(&self, deltas: Vec<(UsageKey, u64)>) {
        let mut totals = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for (key, n) in deltas {
            let (_, _, meter) = key;
            let total = totals.entry(key).or_default();
            *total = meter.combine(*total, n);
        }
        let excess = totals.len().saturating_sub(TOTALS_MAX);
        if excess > 0 {
            tracing::warn!(dropped = excess, "too many unwritten usage counts; dropping the oldest");
            for _ in 0..excess {
                totals.pop_first();
            }
        }
    }

    /// Returns the entries that match a query. Blocks worker flushes while it runs.
    fn matching_entries(&self, query: &MeterQuery) -> Vec<(UsageKey, u64)> {
        let totals = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_match = |key: &UsageKey| query.minutes().contains(&key.0) && query.matches_scope(&key.1);
        totals.iter().filter(|(key, _)| is_match(key)).map(|(key, value)| (key.clone(), *value)).collect()
    }

    /// Removes and returns the entries before `minute`.
    fn take_before(&self, minute: u32) -> BTreeMap<UsageKey, u64> {
        let mut totals = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let rest = totals.split_off(&(minute, MeterScope::Account, Meter::all().next().expect("there are meters")));
        std::mem::replace(&mut totals, rest)
    }
}

impl UsageAggregator {
    /// Starts the aggregator thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(data: &Path) -> io::Result<Self> {
        let totals = Arc::<UsageTotals>::default();
        let (jobs, inbox) = sync_channel(JOBS_MAX);
        let files = UsageFiles::new(data);
        let thread_totals = Arc::clone(&totals);
        let client = LocalUsageClient { jobs, files: files.clone() };
        let thread = std::thread::Builder::new()
            .name("meters".to_owned())
            .spawn(move || run_aggregator(&files, &thread_totals, &inbox))?;
        Ok(Self { totals, client, thread: Some(thread) })
    }

    /// Returns the totals that workers flush into.
    #[must_use]
    pub fn totals(&self) -> Arc<UsageTotals> {
        Arc::clone(&self.totals)
    }

    /// Returns a client for usage queries.
    #[must_use]
    pub fn client(&self) -> LocalUsageClient {
        self.client.clone()
    }

    /// Writes all remaining counts and stops the thread.
    pub fn stop(mut self) {
        if self.client.jobs.send(AggregatorJob::Stop).is_ok()
            && let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("usage aggregator thread panicked");
        }
    }
}

impl LocalUsageClient {
    /// Runs a usage query on this node.
    ///
    /// # Errors
    /// 422 if the result has too many points, 429 if too many queries are waiting, and 500 if the files cannot be read.
    pub(crate) async fn run_query(&self, query: MeterQuery) -> Result<UsageSeries, ApiError> {
        let (sender, receiver) = oneshot::channel();
        match self.jobs.try_send(AggregatorJob::Query(query, sender)) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => {
                let error = ApiError::new(Code::RateLimited, "too many concurrent metrics requests; retry later");
                return Err(ApiError { retry_after_ms: Some(RETRY_AFTER_MS), ..error });
            }
            Err(TrySendError::Disconnected(_)) => return Err(aggregator_stopped_error()),
        }
        receiver.await.map_err(|_| aggregator_stopped_error())?
    }

    /// Writes all counts, and then calls [`UsageFiles::seal`].
    pub(super) async fn seal_files(&self, id: String) -> io::Result<Vec<String>> {
        let (sender, receiver) = oneshot::channel();
        self.jobs.try_send(AggregatorJob::Seal(id, sender)).map_err(|_| io::Error::other("usage metering is busy"))?;
        receiver.await.map_err(io::Error::other)?
    }

    pub(super) const fn files(&self) -> &UsageFiles {
        &self.files
    }
}

fn aggregator_stopped_error() -> ApiError {
    ApiError::new(Code::Other, "usage metering has stopped; see the server log")
}

fn run_aggregator(files: &UsageFiles, totals: &UsageTotals, inbox: &Receiver<AggregatorJob>) {
    let mut today = 0;
    let wait = Duration::from_secs(WRITE_SECS);
    let mut due = (Instant::now() + wait, minute_now());
    loop {
        let minute = minute_now();
        if std::mem::replace(&mut today, day_of(minute)) != day_of(minute)
            && let Err(error) = files.prune(today, BYTES_MAX)
        {
            tracing::warn!(%error, "cannot delete old usage files");
        }
        // Write with a delay, because workers flush a moment after the minute ends.
        if Instant::now() >= due.0 {
            write_totals(files, totals, due.1);
            due = (Instant::now() + wait, minute);
        }
        match inbox.recv_timeout(due.0.saturating_duration_since(Instant::now())) {
            Ok(AggregatorJob::Query(query, sender)) => {
                // Ignore the error if the requester has gone.
                let _ = sender.send(execute_query(files, totals, &query));
            }
            Ok(AggregatorJob::Seal(id, sender)) => {
                write_totals(files, totals, u32::MAX);
                let _ = sender.send(files.seal(&id));
            }
            Ok(AggregatorJob::Stop) | Err(RecvTimeoutError::Disconnected) => {
                write_totals(files, totals, u32::MAX);
                return;
            }
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
}

/// Writes the entries before `minute`. Entries that cannot be written stay in memory.
fn write_totals(files: &UsageFiles, totals: &UsageTotals, minute: u32) {
    let taken = totals.take_before(minute);
    let mut days: BTreeMap<u32, (String, Vec<(UsageKey, u64)>)> = BTreeMap::new();
    for (key, value) in taken {
        let (lines, entries) = days.entry(day_of(key.0)).or_default();
        write_line(lines, &key, value);
        entries.push((key, value));
    }
    for (day, (lines, entries)) in days {
        if let Err(error) = files.append(day, &lines) {
            tracing::warn!(%error, "cannot write usage counts; will retry");
            totals.add(entries);
        }
    }
}

fn execute_query(files: &UsageFiles, totals: &UsageTotals, query: &MeterQuery) -> Result<UsageSeries, ApiError> {
    let mut series = UsageSeries::default();
    let mut result = Ok(());
    let read = files.read(query.minutes(), query.scope.as_ref(), |key, value| {
        if result.is_ok() {
            result = series.add(query, &key, value);
        }
    });
    result?;
    read.map_err(|error| {
        tracing::error!(%error, "cannot read usage files");
        ApiError::new(Code::Storage, "cannot read the usage metrics; see the server log")
    })?;
    for (key, value) in totals.matching_entries(query) {
        series.add(query, &key, value)?;
    }
    Ok(series)
}

/// Maximum unwritten entries. Beyond this, the oldest are dropped.
const TOTALS_MAX: usize = 500_000;
/// Maximum queued queries. Further queries get a 429.
const JOBS_MAX: usize = 64;
const RETRY_AFTER_MS: u32 = 1000;
/// Size limit of all usage files. Ten thousand busy basins reach it in ten days.
const BYTES_MAX: u64 = 16 << 30;
/// Interval between writes of completed minutes, in seconds.
const WRITE_SECS: u64 = 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::usage::query::MeterSelection;

    fn totals_of(entries: &[(u32, u64)]) -> UsageTotals {
        let totals = UsageTotals::default();
        totals.add(entries.iter().map(|(minute, n)| ((*minute, MeterScope::Account, Meter::READ_UNARY), *n)).collect());
        totals
    }

    #[test]
    fn written_and_unwritten_counts_are_summed_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = UsageFiles::new(dir.path());
        let totals = totals_of(&[(10, 1), (11, 2), (11, 3), (12, 4)]);
        let query = MeterQuery {
            scope: Some(MeterScope::Account),
            selection: MeterSelection::Meters(vec![Meter::READ_UNARY]),
            start_s: 600,
            end_s: 780,
            step_s: 60.try_into().expect("some"),
        };
        for written_before in [0, 11, 12, 13, 13] {
            write_totals(&files, &totals, written_before);
            let series = execute_query(&files, &totals, &query).expect("a result");
            assert_eq!(series.points(Meter::READ_UNARY), [(600, 1), (660, 5), (720, 4)], "{written_before}");
        }
        assert!(totals.0.lock().expect("not poisoned").is_empty());
    }

    #[test]
    fn counts_stay_in_memory_if_the_write_fails() {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("meters"), "in the way").expect("written");
        let totals = totals_of(&[(10, 1)]);
        write_totals(&UsageFiles::new(dir.path()), &totals, 11);
        assert_eq!(totals.0.lock().expect("not poisoned").len(), 1);
    }
}
