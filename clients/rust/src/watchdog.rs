//! The timeout of an attempt, which counts the progress of large messages.
//!
//! A frozen node and a slow link both delay the response, but on a slow link the connection keeps carrying bytes. The
//! timeout is extended while it does. The bytes may belong to other calls, so they count only until the awaited message
//! would have passed with a fair share of the connection. Otherwise a busy proxy could hide a frozen node behind it.

use std::pin::pin;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::connection::OpenConnection;
use crate::error::{Error, IntoError, Result};
use crate::liveness;

/// The message that must cross the link before a response is complete.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Transfer {
    /// A request of this many bytes.
    Upload(usize),
    /// A response with records.
    Download,
}

impl Transfer {
    /// The request and the response are both small.
    pub(crate) const SMALL: Self = Self::Upload(0);
}

/// Limits the wait for one response.
///
/// The time is counted in steps. A period in which the application blocks the runtime or does not poll the watchdog
/// uses only one step, so it is not mistaken for a silent server.
#[derive(Debug)]
pub(crate) struct Watchdog {
    connection: Weak<OpenConnection>,
    transfer: Transfer,
    countdown: Countdown,
    /// The connection's counter at the start of the current step.
    counter: usize,
    step_started_at: Instant,
    /// True if the wait also ends when the node is [suspected](liveness).
    may_leave: bool,
}

impl Watchdog {
    pub(crate) fn start(
        connection: Weak<OpenConnection>,
        transfer: Transfer,
        limit: Duration,
        may_leave: bool,
    ) -> Self {
        let counter = read_counter(&connection, transfer).unwrap_or_default();
        let countdown = Countdown::new(limit);
        Self { connection, transfer, countdown, counter, step_started_at: Instant::now(), may_leave }
    }

    /// Waits for `future`, unless the time runs out first.
    pub(crate) async fn guard<T, E: IntoError>(mut self, future: impl Future<Output = Result<T, E>>) -> Result<T> {
        let future = pin!(future);
        tokio::select! {
            biased;
            result = future => result.map_err(E::into_error),
            error = self.expired() => Err(error),
        }
    }

    /// Waits until the time has run out, or the node is suspected. This method is cancel-safe.
    pub(crate) async fn expired(&mut self) -> Error {
        while !self.countdown.remaining.is_zero() {
            tokio::select! {
                biased;
                error = liveness::suspicion(&self.connection), if self.may_leave => return error,
                () = sleep_until(self.step_started_at + self.countdown.step_time) => {}
            }
            self.step_started_at = Instant::now();
            let counter = read_counter(&self.connection, self.transfer).unwrap_or(self.counter);
            self.countdown.step(counter.wrapping_sub(self.counter), self.expected_bytes());
            self.counter = counter;
        }
        Error::timeout(self.countdown.elapsed)
    }

    /// Like [`Self::expired`], but the time does not run out while `is_extended` returns true.
    pub(crate) async fn expired_unless(&mut self, is_extended: impl Fn() -> bool) -> Error {
        loop {
            let error = self.expired().await;
            if !self.countdown.remaining.is_zero() || !is_extended() {
                return error;
            }
            self.countdown.remaining = self.countdown.step_time;
        }
    }

    /// Returns the most that the connection carries until the message has passed.
    fn expected_bytes(&self) -> usize {
        let message_bytes = match self.transfer {
            Transfer::Upload(bytes) => bytes,
            Transfer::Download => BATCH_RESPONSE_BYTES_MAX,
        };
        message_bytes.saturating_mul(self.connection.strong_count())
    }
}

fn read_counter(connection: &Weak<OpenConnection>, transfer: Transfer) -> Option<usize> {
    let connection = connection.upgrade()?;
    let counter = match transfer {
        Transfer::Upload(_) => &connection.traffic.sent_bytes,
        Transfer::Download => &connection.traffic.received_bytes,
    };
    Some(counter.load(Ordering::Relaxed))
}

/// The arithmetic of a watchdog, without a clock.
#[derive(Debug)]
struct Countdown {
    step_time: Duration,
    elapsed: Duration,
    remaining: Duration,
    carried_bytes: usize,
}

impl Countdown {
    fn new(limit: Duration) -> Self {
        let step_time = limit / STEPS;
        Self { step_time, elapsed: Duration::ZERO, remaining: step_time * STEPS, carried_bytes: 0 }
    }

    /// Ends a step in which the connection has carried `bytes`.
    fn step(&mut self, bytes: usize, expected_bytes: usize) {
        // In the first step, even a frozen node accepts bytes into its buffers.
        let is_progress = !self.elapsed.is_zero() && bytes >= STEP_BYTES_MIN && self.carried_bytes < expected_bytes;
        self.carried_bytes = self.carried_bytes.saturating_add(bytes);
        self.elapsed += self.step_time;
        self.remaining = self.remaining.saturating_sub(self.step_time);
        if is_progress && self.elapsed < TRANSFER_TIME_MAX {
            self.remaining = self.remaining.max(TIME_AFTER_PROGRESS);
        }
    }
}

const STEPS: u32 = 4;
/// Fewer bytes in a step are heartbeats and acknowledgements.
const STEP_BYTES_MIN: usize = 4 << 10;
/// Covers the bytes that are still in buffers along the link.
const TIME_AFTER_PROGRESS: Duration = Duration::from_secs(10);
/// Later progress does not extend a timeout.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(300);
const BATCH_RESPONSE_BYTES_MAX: usize = 2 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns the seconds until a timeout of 4 s expires, if the connection carries these bytes in each second.
    fn seconds_until_expiry(expected_bytes: usize, carried: impl IntoIterator<Item = usize>) -> u64 {
        let mut countdown = Countdown::new(Duration::from_secs(4));
        let mut carried = carried.into_iter();
        while !countdown.remaining.is_zero() {
            countdown.step(carried.next().unwrap_or(0), expected_bytes);
        }
        countdown.elapsed.as_secs()
    }

    #[test]
    fn filling_the_buffers_of_a_frozen_node_is_not_progress() {
        assert_eq!(seconds_until_expiry(8 * MIB, [MIB, 100, 100]), 4);
    }

    #[test]
    fn steady_bytes_extend_the_timeout_until_the_message_must_have_passed() {
        assert_eq!(seconds_until_expiry(MIB, std::iter::repeat(MIB / 32)), 32 + 10);
        assert_eq!(seconds_until_expiry(100, std::iter::repeat(MIB / 32)), 4);
    }

    #[test]
    fn extensions_end_after_five_minutes() {
        assert_eq!(seconds_until_expiry(usize::MAX, std::iter::repeat(MIB)), 299 + 10);
    }
}
