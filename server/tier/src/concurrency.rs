//! Adaptive concurrency limit for uploads.
//!
//! Each failure lowers the limit by one, and a full window of successes doubles it. On a slow network the uploads
//! therefore run one at a time, instead of all timing out together.

use std::sync::{Mutex, PoisonError};

use tokio::sync::Semaphore;

/// A semaphore whose number of permits shrinks on failures and grows on successes.
pub(crate) struct ConcurrencyLimiter {
    permits: Semaphore,
    limit_max: usize,
    state: Mutex<LimiterState>,
}

/// The adaptive state of the limiter.
struct LimiterState {
    /// The current concurrency limit.
    limit: usize,
    /// Successes since the last failure or change of the limit.
    success_count: usize,
}

impl ConcurrencyLimiter {
    /// Creates a limiter that starts at its maximum.
    #[must_use]
    pub(crate) fn new(limit_max: usize) -> Self {
        let state = Mutex::new(LimiterState { limit: limit_max, success_count: 0 });
        Self { permits: Semaphore::new(limit_max), limit_max, state }
    }

    /// Runs `work` once a permit is available, and adjusts the limit according to the result.
    ///
    /// # Errors
    ///
    /// Returns the error of `work`.
    pub(crate) async fn run<T, E>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let result = work.await;
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if result.is_ok() {
            state.success_count += 1;
            if state.success_count >= state.limit && state.limit < self.limit_max {
                let added = state.limit.min(self.limit_max - state.limit);
                self.permits.add_permits(added);
                *state = LimiterState { limit: state.limit + added, success_count: 0 };
            }
        } else {
            state.success_count = 0;
            if state.limit > 1 {
                state.limit -= 1;
                permit.forget();
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failures_lower_the_limit_to_one_and_successes_restore_it() {
        let limiter = ConcurrencyLimiter::new(6);
        for expected in [5, 4, 3, 2, 1, 1, 1] {
            limiter.run(async { Err::<(), ()>(()) }).await.expect_err("the work fails");
            assert_eq!(limiter.permits.available_permits(), expected);
        }
        for grown_limit in [2, 2, 4, 4, 4, 4, 6, 6] {
            limiter.run(async { Ok::<_, ()>(()) }).await.expect("the work succeeds");
            assert_eq!(limiter.permits.available_permits(), grown_limit);
        }
    }
}
