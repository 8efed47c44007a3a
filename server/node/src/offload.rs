//! Runs CPU-heavy work, such as decompression, on a helper thread. A worker shares its thread with a shard, so such
//! work would delay appends.

use std::any::Any;
use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinError};

thread_local! {
    static PERMITS: Arc<Semaphore> = Arc::new(Semaphore::new(JOBS_MAX));
}

/// Runs `work` on a helper thread. If the future is dropped, work that has started still runs to its end.
pub async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let result = offload_boxed(Box::new(move || Box::new(work()))).await;
    *result.downcast().expect("the work returns a `T`")
}

/// Not generic, because Tokio's code for a task is large, and would be compiled for every Kafka request and response.
async fn offload_boxed(work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>) -> Box<dyn Any + Send> {
    let permits = PERMITS.with(Arc::clone);
    // The semaphore assigns a permit to a waiter even if it is not polled, as with the response body of a stalled
    // reader. A separate task is always polled, so it uses the permit and returns it.
    let task = tokio::spawn(async move {
        let permit = permits.acquire_owned().await.expect("the semaphore is never closed");
        let job = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        job.await
    });
    let _guard = AbortOnDrop(task.abort_handle());
    match task.await.and_then(|job| job).map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and is about to drop this task.
        Err(Err(_)) => std::future::pending().await,
    }
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Jobs that one worker runs at a time, which bounds their memory. Further jobs wait in order.
const JOBS_MAX: usize = 2;

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Waker};
    use std::time::Duration;

    use tokio::sync::OwnedSemaphorePermit;

    use super::*;

    fn take_all_permits() -> Vec<OwnedSemaphorePermit> {
        (0..JOBS_MAX).map(|_| PERMITS.with(Arc::clone).try_acquire_owned().unwrap()).collect()
    }

    /// Returns a job that waits for a permit, and is not polled again.
    async fn stalled(work: impl FnOnce() + Send + 'static) -> Pin<Box<impl Future<Output = ()>>> {
        let mut job = Box::pin(offload(work));
        assert!(job.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        tokio::task::yield_now().await;
        job
    }

    #[tokio::test]
    async fn callers_that_are_not_polled_do_not_block_others() {
        let permits = take_all_permits();
        let mut jobs = Vec::new();
        for _ in 0..JOBS_MAX {
            jobs.push(stalled(|| ()).await);
        }
        drop(permits);
        assert_eq!(tokio::time::timeout(Duration::from_secs(30), offload(|| 7)).await, Ok(7));
        drop(jobs);
    }

    #[tokio::test]
    async fn a_job_that_is_dropped_while_it_waits_does_not_run() {
        let (permits, has_run) = (take_all_permits(), Arc::new(AtomicBool::new(false)));
        let flag = Arc::clone(&has_run);
        drop(stalled(move || flag.store(true, Ordering::SeqCst)).await);
        drop(permits);
        while Arc::strong_count(&has_run) > 1 {
            tokio::task::yield_now().await;
        }
        assert!(!has_run.load(Ordering::SeqCst));
    }
}
