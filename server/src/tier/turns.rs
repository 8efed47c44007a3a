//! Adaptive concurrency limit for uploads.
//!
//! Each failure lowers the limit by one, and a full window of successes doubles it. On a slow network the uploads
//! therefore run one at a time, instead of all timing out together.

use std::sync::{Mutex, PoisonError};

use tokio::sync::Semaphore;

/// A semaphore whose number of permits shrinks on failures and grows on successes.
pub(crate) struct Turns {
    free: Semaphore,
    count_max: usize,
    known: Mutex<Known>,
}

/// The adaptive state of the limiter.
struct Known {
    /// The current concurrency limit.
    count: usize,
    /// Successes since the last failure or change of the limit.
    well_count: usize,
}

impl Turns {
    /// Creates a limiter that starts at its maximum.
    #[must_use]
    pub(crate) fn new(count_max: usize) -> Self {
        let known = Mutex::new(Known { count: count_max, well_count: 0 });
        Self { free: Semaphore::new(count_max), count_max, known }
    }

    /// Runs `work` once a permit is available, and adjusts the limit according to the result.
    ///
    /// # Errors
    ///
    /// Returns the error of `work`.
    pub(crate) async fn take<T, E>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let turn = self.free.acquire().await.expect("the semaphore is never closed");
        let done = work.await;
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if done.is_ok() {
            known.well_count += 1;
            if known.well_count >= known.count && known.count < self.count_max {
                let more = known.count.min(self.count_max - known.count);
                self.free.add_permits(more);
                *known = Known { count: known.count + more, well_count: 0 };
            }
        } else {
            known.well_count = 0;
            if known.count > 1 {
                known.count -= 1;
                turn.forget();
            }
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failures_take_turns_away_but_for_the_last_and_success_gives_them_back() {
        let turns = Turns::new(6);
        for left in [5, 4, 3, 2, 1, 1, 1] {
            turns.take(async { Err::<(), ()>(()) }).await.expect_err("the work fails");
            assert_eq!(turns.free.available_permits(), left);
        }
        for there in [2, 2, 4, 4, 4, 4, 6, 6] {
            turns.take(async { Ok::<_, ()>(()) }).await.expect("the work succeeds");
            assert_eq!(turns.free.available_permits(), there);
        }
    }
}
