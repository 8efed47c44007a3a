//! The usage aggregator: one thread that writes completed minutes to disk and serves usage queries.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::{ApiError, Code};
use tokio::sync::oneshot;

use super::file::{Files, day_of, write_line};
use super::meter::{Key, Meter, Scope, minute_now};
use super::query::{Question, Series};

/// Counts that have not been written to disk yet.
#[derive(Debug, Default)]
pub(crate) struct Totals(Mutex<BTreeMap<Key, u64>>);

/// Handle to the aggregator thread.
pub(crate) struct Keeper {
    totals: Arc<Totals>,
    jobs: SyncSender<Job>,
    thread: Option<JoinHandle<()>>,
}

/// Client for usage queries to this node's aggregator.
#[derive(Clone)]
pub(crate) struct Asker(SyncSender<Job>);

enum Job {
    Answer(Question, oneshot::Sender<Result<Series, ApiError>>),
    Stop,
}

impl Totals {
    /// Merges the counts of a worker.
    pub(crate) fn add(&self, deltas: Vec<(Key, u64)>) {
        let mut totals = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for (key, n) in deltas {
            let (_, _, meter) = key;
            let total = totals.entry(key).or_default();
            *total = meter.together(*total, n);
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
    fn asked_for(&self, question: &Question) -> Vec<(Key, u64)> {
        let totals = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_asked_for = |key: &Key| question.minutes().contains(&key.0) && question.is_about(&key.1);
        totals.iter().filter(|(key, _)| is_asked_for(key)).map(|(key, value)| (key.clone(), *value)).collect()
    }

    /// Removes and returns the entries before `minute`.
    fn take_before(&self, minute: u32) -> BTreeMap<Key, u64> {
        let mut totals = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let rest = totals.split_off(&(minute, Scope::Account, Meter::all().next().expect("there are meters")));
        std::mem::replace(&mut totals, rest)
    }
}

impl Keeper {
    /// Starts the aggregator thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(crate) fn start(data: &Path) -> std::io::Result<Self> {
        let totals = Arc::<Totals>::default();
        let (jobs, inbox) = sync_channel(JOBS_MAX);
        let (files, kept) = (Files::new(data), Arc::clone(&totals));
        let thread =
            std::thread::Builder::new().name("meters".to_owned()).spawn(move || keep(&files, &kept, &inbox))?;
        Ok(Self { totals, jobs, thread: Some(thread) })
    }

    /// Returns the totals that workers flush into.
    #[must_use]
    pub(crate) fn totals(&self) -> Arc<Totals> {
        Arc::clone(&self.totals)
    }

    /// Returns a client for usage queries.
    #[must_use]
    pub(crate) fn asker(&self) -> Asker {
        Asker(self.jobs.clone())
    }

    /// Writes all remaining counts and stops the thread.
    pub(crate) fn stop(mut self) {
        if self.jobs.send(Job::Stop).is_ok()
            && let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("usage aggregator thread panicked");
        }
    }
}

impl Asker {
    /// Runs a usage query on this node.
    ///
    /// # Errors
    /// 422 if the result has too many points, 429 if too many queries are waiting, and 500 if the files cannot be read.
    pub(crate) async fn ask(&self, question: Question) -> Result<Series, ApiError> {
        let (to, answer) = oneshot::channel();
        match self.0.try_send(Job::Answer(question, to)) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => {
                let error = ApiError::new(Code::RateLimited, "too many concurrent metrics requests; retry later");
                return Err(ApiError { retry_after_ms: Some(RETRY_AFTER_MS), ..error });
            }
            Err(TrySendError::Disconnected(_)) => return Err(gone()),
        }
        answer.await.map_err(|_| gone())?
    }
}

fn gone() -> ApiError {
    ApiError::new(Code::Other, "usage metering has stopped; see the server log")
}

fn keep(files: &Files, totals: &Totals, inbox: &Receiver<Job>) {
    let mut today = 0;
    let wait = Duration::from_secs(WRITE_SECS);
    let mut due = (Instant::now() + wait, minute_now());
    loop {
        let minute = minute_now();
        if std::mem::replace(&mut today, day_of(minute)) != day_of(minute)
            && let Err(error) = files.forget_before(today, BYTES_MAX)
        {
            tracing::warn!(%error, "cannot delete old usage files");
        }
        // Write with a delay, because workers flush a moment after the minute ends.
        if Instant::now() >= due.0 {
            write(files, totals, due.1);
            due = (Instant::now() + wait, minute);
        }
        match inbox.recv_timeout(due.0.saturating_duration_since(Instant::now())) {
            Ok(Job::Answer(question, to)) => {
                // Ignore the error if the requester has gone.
                let _ = to.send(answer(files, totals, &question));
            }
            Ok(Job::Stop) | Err(RecvTimeoutError::Disconnected) => {
                write(files, totals, u32::MAX);
                return;
            }
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
}

/// Writes the entries before `minute`. Entries that cannot be written stay in memory.
fn write(files: &Files, totals: &Totals, minute: u32) {
    let taken = totals.take_before(minute);
    let mut days: BTreeMap<u32, (String, Vec<(Key, u64)>)> = BTreeMap::new();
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

fn answer(files: &Files, totals: &Totals, question: &Question) -> Result<Series, ApiError> {
    let mut series = Series::default();
    let mut failed = Ok(());
    let read = files.read(question.minutes(), question.scope.as_ref(), |key, value| {
        if failed.is_ok() {
            failed = series.add(question, &key, value);
        }
    });
    failed?;
    read.map_err(|error| {
        tracing::error!(%error, "cannot read usage files");
        ApiError::new(Code::Storage, "cannot read the usage metrics; see the server log")
    })?;
    for (key, value) in totals.asked_for(question) {
        series.add(question, &key, value)?;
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
    use crate::meters::query::Wanted;

    fn totals_of(entries: &[(u32, u64)]) -> Totals {
        let totals = Totals::default();
        totals.add(entries.iter().map(|(minute, n)| ((*minute, Scope::Account, Meter::READ_UNARY), *n)).collect());
        totals
    }

    #[test]
    fn what_was_written_and_what_was_not_add_up_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = Files::new(dir.path());
        let totals = totals_of(&[(10, 1), (11, 2), (11, 3), (12, 4)]);
        let question = Question {
            scope: Some(Scope::Account),
            wanted: Wanted::Meters(vec![Meter::READ_UNARY]),
            start_s: 600,
            end_s: 780,
            step_s: 60.try_into().expect("some"),
        };
        for written_before in [0, 11, 12, 13, 13] {
            write(&files, &totals, written_before);
            let series = answer(&files, &totals, &question).expect("a result");
            assert_eq!(series.points(Meter::READ_UNARY), [(600, 1), (660, 5), (720, 4)], "{written_before}");
        }
        assert!(totals.0.lock().expect("not poisoned").is_empty());
    }

    #[test]
    fn what_cannot_be_written_stays() {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("meters"), "in the way").expect("written");
        let totals = totals_of(&[(10, 1)]);
        write(&Files::new(dir.path()), &totals, 11);
        assert_eq!(totals.0.lock().expect("not poisoned").len(), 1);
    }
}
