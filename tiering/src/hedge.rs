//! Hedged requests.
//!
//! A small fraction of bucket reads stall. Sending a second request is then faster than waiting for the first. See Dean
//! and Barroso, *The Tail at Scale*, 2013.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use tokio::time::timeout;

/// An exponentially weighted moving average of a bucket's response time, in microseconds.
#[derive(Debug, Default)]
pub(crate) struct Usual(AtomicU64);

impl Usual {
    /// Sends a request, and sends a second one if the first takes far longer than average. Returns the first response.
    pub(crate) async fn hedged<T, E, F: Future<Output = Result<T, E>>>(&self, ask: impl Fn() -> F) -> Result<T, E> {
        let (begun, usual_us) = (Instant::now(), self.0.load(Ordering::Relaxed));
        let mut first = pin!(ask());
        let late = Duration::from_micros(usual_us * LATE).max(LATE_MIN);
        let answer = match timeout(late, &mut first).await {
            Ok(answer) => answer,
            Err(_) => {
                let mut second = pin!(ask());
                poll_fn(|cx| match first.as_mut().poll(cx) {
                    Poll::Ready(answer) => Poll::Ready(answer),
                    Poll::Pending => second.as_mut().poll(cx),
                })
                .await
            }
        };
        if answer.is_ok() {
            let took_us = u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX);
            // Concurrent updates may overwrite each other. The estimate need not be exact.
            self.0.store((usual_us * (WEIGHT - 1) + took_us) / WEIGHT, Ordering::Relaxed);
        }
        answer
    }
}

/// A request is hedged after this multiple of the average latency.
const LATE: u64 = 5;
/// Minimum delay before a request is hedged.
const LATE_MIN: Duration = Duration::from_millis(200);
/// The newest sample has a weight of 1/`WEIGHT` in the average.
const WEIGHT: u64 = 16;

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn an_answer_that_never_comes_is_asked_for_again() {
        let (usual, asked) = (Usual::default(), AtomicU64::new(0));
        let ask = || async {
            match asked.fetch_add(1, Ordering::Relaxed) {
                0 => pending().await,
                number => Ok::<_, ()>(number),
            }
        };
        assert_eq!(usual.hedged(ask).await, Ok(1));
        assert_eq!(usual.hedged(ask).await, Ok(2), "a fast request is not hedged");
        assert_eq!(asked.into_inner(), 3);
    }
}
