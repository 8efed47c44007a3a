//! Runs CPU-heavy work, such as compression, on a helper thread. A worker shares its thread with a shard, so such work
//! would delay appends.
//!
//! A worker runs few jobs at a time, which bounds their memory. Each job waits in a [`JobQueue`], and the queues take
//! turns, so a tenant with many jobs delays another tenant by one job of each kind.
//! See docs/contributors/design/runtime.md#helper-threads.

use std::any::Any;
use std::cell::Cell;
use std::rc::Rc;

use model::Holder;
use telemetry::task;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{JoinError, spawn_blocking};

use crate::turns::Turns;

thread_local! {
    static HELPERS: Rc<Helpers> = Rc::default();
}

/// The queue of a job. The jobs of one queue run one at a time, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobQueue {
    /// Decompressing, decoding and encrypting a tenant's requests.
    Requests(Holder),
    /// Converting and compressing the records that a tenant reads.
    Reads(Holder),
    /// Building and compressing a tenant's other responses.
    Responses(Holder),
    /// Validating a tenant's Kafka batches. These jobs have a thread of their own.
    KafkaBatches(Holder),
    /// Verifying JWTs. These jobs and the next share a thread, which no tenant's job can take.
    Jwts,
    /// Verifying client certificates again after a change of the authorities.
    Certificates,
}

/// Runs `work` on a helper thread. If the future is dropped, work that has started still runs to its end.
///
/// The caller must have charged the memory that `work` holds while it waits.
///
/// # Panics
/// If `work` panics.
pub async fn offload<T: Send + 'static>(queue: JobQueue, work: impl FnOnce() -> T + Send + 'static) -> T {
    let result = offload_boxed(queue, Box::new(move || Box::new(work()))).await;
    *result.downcast().expect("the work returns a `T`")
}

/// Like [`offload`] if `is_slow` is true. Otherwise runs `work` at once, which saves two thread switches.
pub async fn offload_if<T: Send + 'static>(
    is_slow: bool,
    queue: JobQueue,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    // Boxed, so that the futures of handlers stay small.
    if is_slow { Box::pin(offload(queue, work)).await } else { work() }
}

type Output = Box<dyn Any + Send>;
type Work = Box<dyn FnOnce() -> Output + Send>;

/// Not generic, because Tokio's code for a task is large, and would be compiled for every Kafka request and response.
async fn offload_boxed(queue: JobQueue, work: Work) -> Output {
    let (sender, receiver) = oneshot::channel();
    // A semaphore assigns a permit to a waiter even if it is not polled, as with the response body of a stalled reader.
    // A separate task is always polled, so it uses the permit and returns it.
    task::spawn("helper job", HELPERS.with(Rc::clone).run(queue, work, sender));
    match receiver.await.map(|joined| joined.map_err(JoinError::try_into_panic)) {
        Ok(Ok(output)) => output,
        Ok(Err(Ok(panic))) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and is about to drop this task.
        Ok(Err(Err(_))) | Err(_) => std::future::pending().await,
    }
}

/// The queues of one worker, and a permit for each helper thread that it may use.
struct Helpers {
    turns: Turns<JobQueue>,
    general: Semaphore,
    kafka_batches: Semaphore,
    credentials: Semaphore,
}

impl Default for Helpers {
    fn default() -> Self {
        Self {
            turns: Turns::default(),
            general: Semaphore::new(GENERAL_JOBS_MAX),
            kafka_batches: Semaphore::new(1),
            credentials: Semaphore::new(1),
        }
    }
}

impl Helpers {
    /// Runs a job in its turn, unless its caller leaves before that.
    async fn run(self: Rc<Self>, queue: JobQueue, work: Work, mut sender: oneshot::Sender<Result<Output, JoinError>>) {
        let has_started = Cell::new(false);
        let job = self.turns.run(queue, async {
            let _permit = self.permits(queue).acquire().await.expect("the semaphore is never closed");
            has_started.set(true);
            spawn_blocking(work).await
        });
        let cancelled = async {
            sender.closed().await;
            if has_started.get() {
                // The job keeps its turn, or a tenant could take every thread by cancelling its requests.
                std::future::pending::<()>().await;
            }
        };
        let joined = tokio::select! {
            biased;
            () = cancelled => return,
            joined = job => joined,
        };
        drop(sender.send(joined));
    }

    const fn permits(&self, queue: JobQueue) -> &Semaphore {
        match queue {
            JobQueue::Requests(_) | JobQueue::Reads(_) | JobQueue::Responses(_) => &self.general,
            JobQueue::KafkaBatches(_) => &self.kafka_batches,
            JobQueue::Jwts | JobQueue::Certificates => &self.credentials,
        }
    }
}

/// The jobs for requests, reads and responses that one worker runs at a time.
const GENERAL_JOBS_MAX: usize = 2;

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::{Arc, Mutex, mpsc};
    use std::task::{Context, Waker};

    use tokio::task::yield_now;

    use super::*;

    type Job = Pin<Box<dyn Future<Output = ()>>>;

    const fn reads(tenant: u32) -> JobQueue {
        JobQueue::Reads(Holder(tenant))
    }

    /// Returns a job that is in its queue, and is not polled again.
    async fn queued(queue: JobQueue, work: impl FnOnce() + Send + 'static) -> Job {
        let mut job = Box::pin(offload(queue, work));
        assert!(job.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        yield_now().await;
        job
    }

    /// Returns a job that runs until the sender is dropped.
    async fn blocked(queue: JobQueue) -> (Job, mpsc::Sender<()>) {
        let (release, released) = mpsc::channel();
        (queued(queue, move || released.recv().unwrap_or_default()).await, release)
    }

    #[tokio::test(flavor = "local")]
    async fn callers_that_are_not_polled_do_not_block_others() {
        let (_running, release) = blocked(reads(1)).await;
        let _stalled = [queued(reads(1), || ()).await, queued(reads(1), || ()).await];
        drop(release);
        assert_eq!(offload(reads(1), || 7).await, 7);
    }

    #[tokio::test(flavor = "local")]
    async fn a_job_that_is_dropped_while_it_waits_does_not_run() {
        let _running = blocked(reads(1)).await;
        let has_run = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&has_run);
        drop(queued(reads(1), move || flag.store(true, Ordering::SeqCst)).await);
        while Arc::strong_count(&has_run) > 1 {
            yield_now().await;
        }
        assert!(!has_run.load(Ordering::SeqCst));
    }

    #[tokio::test(flavor = "local")]
    async fn one_queue_takes_one_thread_even_if_its_callers_leave() {
        let (cancelled, _release) = blocked(reads(1)).await;
        drop(cancelled);
        let _waiting = [blocked(reads(1)).await, blocked(reads(1)).await];
        assert_eq!(offload(reads(2), || 7).await, 7);
    }

    #[tokio::test(flavor = "local")]
    async fn credentials_and_kafka_batches_do_not_wait_for_other_jobs() {
        let _running = [blocked(reads(1)).await, blocked(reads(2)).await];
        assert_eq!(offload(JobQueue::KafkaBatches(Holder(1)), || 7).await, 7);
        let _validating = blocked(JobQueue::KafkaBatches(Holder(1))).await;
        assert_eq!(offload(JobQueue::Jwts, || 7).await, 7);
    }

    #[tokio::test(flavor = "local")]
    async fn tenants_take_turns() {
        let (_running, release) = blocked(JobQueue::KafkaBatches(Holder(1))).await;
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut jobs = Vec::new();
        for tenant in [1, 1, 1, 2, 2] {
            let order = Arc::clone(&order);
            jobs.push(queued(JobQueue::KafkaBatches(Holder(tenant)), move || order.lock().unwrap().push(tenant)).await);
        }
        drop(release);
        futures_util::future::join_all(jobs).await;
        assert_eq!(*order.lock().unwrap(), [2, 1, 2, 1, 1]);
    }
}
