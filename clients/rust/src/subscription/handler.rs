//! The handler of `run`: its argument, its errors, and the task that calls it.

use std::any::Any;
use std::error::Error;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::event::{EventKind, Receipt, RetryCause};
use super::jobs::Job;
use super::pending::Retry;
use super::shared_member::SharedMember;
use crate::record::SequencedRecord;

/// The next records of one stream, for the handler of [`BasinClient::run`](crate::BasinClient::run).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Batch {
    /// The name of the stream.
    pub stream: String,
    /// The stream's ID. A stream that is deleted and created again has a new ID, and starts at sequence number 0.
    pub stream_id: u64,
    /// At least one record unless `missed` is set, in order. Their bodies share one buffer, so copy a body to keep it
    /// for a long time.
    pub records: Vec<SequencedRecord>,
    /// The number of records that were trimmed or expired before the consumer got them. Such a batch has no records.
    /// The stream then continues, at the latest after that batch has failed three times.
    pub missed: u64,
    /// 1, plus the earlier deliveries of the first record, whatever has ended them. A new leader starts at 1.
    /// From attempt 3 on, a batch has one record.
    pub attempt: u32,
    /// How often this record has failed by itself. If that is not 0, it is the only record. A postponement, the failure
    /// of a larger batch and the crashes of other jobs do not count. A new leader starts at 0.
    pub failures: u32,
    /// Why the previous attempt has failed.
    pub retry_cause: Option<RetryCause>,
}

impl Batch {
    /// Creates the batch of a first attempt with the stream ID 0, for example to test a handler.
    pub fn new(stream: impl Into<String>, records: Vec<SequencedRecord>) -> Self {
        Self { stream: stream.into(), stream_id: 0, records, missed: 0, attempt: 1, failures: 0, retry_cause: None }
    }
}

/// The error of a handler. Operators see the first 256 bytes of its text.
///
/// The stream is delivered again after 1 second. That delay doubles with each attempt, up to 5 minutes. Return a
/// [`RetryLater`] to choose another.
pub type HandlerError = Box<dyn Error + Send + Sync>;

/// An error of a handler that postpones its batch by a delay, and does not raise [`Batch::failures`]. It may be the
/// source of another error.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{reason}")]
pub struct RetryLater {
    delay: Duration,
    reason: String,
}

impl RetryLater {
    /// Creates the error. A delay of more than one hour is shortened to that.
    pub fn new(delay: Duration, reason: impl Into<String>) -> Self {
        Self { delay, reason: reason.into() }
    }
}

/// Handles one job at a time, until the member is stopping.
pub(super) async fn handle_jobs<H, F>(member: Arc<SharedMember>, handler: Arc<H>, job_time_max: Duration)
where
    H: Fn(Batch) -> F,
    F: Future<Output = Result<(), HandlerError>>,
{
    let mut yielded_at = Instant::now();
    while let Some(Job { stream, kind, receipt, .. }) = member.next_job().await {
        let attempt = receipt.delivery.attempt;
        let mut result = Ok(());
        if let Some(batch) = batch_of(&stream, kind, &receipt) {
            result = call(&*handler, batch, job_time_max).await;
        }
        if let Err(retry) = &result {
            warn!(%stream, attempt, reason = %retry.reason, "handler failed; the stream will be delivered again");
        }
        member.update(|member| member.end_job(&receipt, result));
        // A handler that never waits must not keep the reports of a single-threaded runtime from being sent.
        if yielded_at.elapsed() >= YIELD_INTERVAL {
            tokio::task::yield_now().await;
            yielded_at = Instant::now();
        }
    }
}

/// Returns the argument of the handler, or `None` if the event is committed without it.
pub(super) fn batch_of(stream: &str, kind: EventKind, receipt: &Receipt) -> Option<Batch> {
    let Receipt { stream_id, delivery, .. } = receipt;
    let batch = |records, missed| Batch {
        stream: stream.to_owned(),
        stream_id: *stream_id,
        records,
        missed,
        attempt: delivery.attempt,
        failures: delivery.failures,
        retry_cause: RetryCause::of(delivery),
    };
    match kind {
        EventKind::Batch(read) => (!read.records.is_empty()).then(|| batch(read.records, 0)),
        EventKind::Trimmed(range) => {
            warn!(stream, start = range.start, end = range.end, "records were removed before they were handled");
            (delivery.failures < MISSED_FAILURES_MAX).then(|| batch(Vec::new(), range.end.saturating_sub(range.start)))
        }
        EventKind::Unreadable(_) => None,
    }
}

async fn call<H, F>(handler: &H, batch: Batch, job_time_max: Duration) -> Result<(), Retry>
where
    H: Fn(Batch) -> F,
    F: Future<Output = Result<(), HandlerError>>,
{
    // This block contains all of the application's code, including its destructors.
    let handled = async move {
        let result = timeout(job_time_max, handler(batch)).await;
        match result {
            Ok(result) => result.map_err(|error| retry_for_error(&*error)),
            Err(_) => Err(Retry::new(&format!("the handler did not finish within {job_time_max:?}"), None)),
        }
    };
    AssertUnwindSafe(handled).catch_unwind().await.unwrap_or_else(|payload| Err(retry_for_panic(&*payload)))
}

fn retry_for_error(error: &(dyn Error + 'static)) -> Retry {
    let mut causes = std::iter::successors(Some(error), |&cause| cause.source());
    let delay = causes.find_map(|cause| cause.downcast_ref::<RetryLater>()).map(|retry| retry.delay);
    Retry::new(&error.to_string(), delay)
}

fn retry_for_panic(payload: &(dyn Any + Send)) -> Retry {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    let text = formatted.or_else(|| payload.downcast_ref::<&str>().copied());
    Retry::new(text.unwrap_or("the handler panicked"), None)
}

const YIELD_INTERVAL: Duration = Duration::from_millis(1);
/// After this many failures, a batch that only reports missed records no longer holds up its stream.
const MISSED_FAILURES_MAX: u32 = 3;

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::sync::{Semaphore, mpsc};

    use super::*;
    use crate::subscription::jobs::Jobs;
    use crate::subscription::member::Member;
    use crate::subscription::test_events::{batch, cursors, deliver, failures, finished, joined};

    const HOUR: Duration = Duration::from_secs(3600);

    /// Returns a member with one queued record in each of these streams.
    fn member_with(stream_ids: &[u64]) -> Arc<SharedMember> {
        let mut member = joined(Some(Jobs::new(4)));
        for &stream_id in stream_ids {
            deliver(&mut member, batch(stream_id, 0..1));
        }
        Arc::new(SharedMember::new(member))
    }

    async fn wait_for_finished(member: &SharedMember, weight: u64) {
        while member.update(|member| finished(member)) < weight {
            tokio::task::yield_now().await;
        }
    }

    async fn scripted(batch: Batch) -> Result<(), HandlerError> {
        match batch.stream_id {
            1 => Err("plain error".into()),
            2 => Err(RetryLater::new(Duration::from_secs(7), "busy").into()),
            3 => panic!("literal panic"),
            4 => panic!("panic in stream {}", batch.stream_id),
            5 => pending().await,
            _ => Ok(()),
        }
    }

    #[tokio::test]
    async fn errors_panics_and_the_time_limit_fail_only_their_own_streams() {
        let member = member_with(&[1, 2, 3, 4, 5, 6]);
        tokio::spawn(handle_jobs(Arc::clone(&member), Arc::new(scripted), Duration::from_millis(5)));
        wait_for_finished(&member, 6).await;
        let failures = member.update(|member| failures(member));
        let reasons: Vec<_> = failures.iter().map(|failure| (failure.reason.as_str(), failure.delay_ms)).collect();
        let expected = [
            ("plain error", None),
            ("busy", Some(7000)),
            ("literal panic", None),
            ("panic in stream 4", None),
            ("the handler did not finish within 5ms", None),
        ];
        assert_eq!(reasons, expected);
        assert_eq!(member.update(|member| cursors(member)), ["6:1"]);
    }

    #[tokio::test]
    async fn stop_lets_running_handlers_finish_and_starts_no_others() {
        let member = member_with(&[]);
        let (on_start, mut started) = mpsc::unbounded_channel();
        let gate = Arc::new(Semaphore::new(0));
        let handler_gate = Arc::clone(&gate);
        let handler = Arc::new(move |batch: Batch| {
            on_start.send(batch.stream_id).unwrap();
            let gate = Arc::clone(&handler_gate);
            async move {
                drop(gate.acquire().await);
                Ok::<(), HandlerError>(())
            }
        });
        let spawn = |_| tokio::spawn(handle_jobs(Arc::clone(&member), Arc::clone(&handler), HOUR));
        let tasks: Vec<_> = (0..4).map(spawn).collect();
        tokio::task::yield_now().await;
        member.update(|member| {
            deliver(member, batch(1, 0..1));
            deliver(member, batch(1, 1..2));
            deliver(member, batch(2, 0..1));
        });
        assert_eq!([started.recv().await, started.recv().await], [Some(1), Some(2)]);
        member.update(Member::stop);
        gate.add_permits(1);
        for task in tasks {
            task.await.unwrap();
        }
        assert_eq!(member.update(|member| cursors(member)), ["1:1", "2:1"]);
    }
}
