//! The rate limit for catch-up reads (`--catch-up-rate`). It applies only while append latency suffers (ADR 0041).
//!
//! Every session still reaches the tail eventually, and no session pauses long enough for its client to time out.

use std::cell::Cell;
use std::num::NonZeroU64;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;

/// The rate limiter that the sessions of one worker share.
pub struct CatchUpRate {
    bytes_per_second: NonZeroU64,
    /// The time at which the bytes delivered so far are within the rate.
    next_free_at: Cell<Instant>,
}

/// The limiter state of a session that has not reached the tail yet.
pub struct CatchUp {
    rate: Rc<CatchUpRate>,
    start: CatchUpProgress,
}

/// The position of a session and the tail of its stream.
#[derive(Clone, Copy)]
pub struct CatchUpProgress {
    /// The next record that the session will read.
    pub next_seq_num: u64,
    /// The next record that the stream will store.
    pub tail_seq_num: u64,
}

impl CatchUpRate {
    /// Creates a limiter. Returns `None` for 0, which means unlimited.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Option<Rc<Self>> {
        let bytes_per_second = NonZeroU64::new(bytes_per_second)?;
        Some(Rc::new(Self { bytes_per_second, next_free_at: Cell::new(Instant::now()) }))
    }
}

impl CatchUp {
    /// Starts limiting a session that is at `start`.
    pub const fn new(rate: Rc<CatchUpRate>, start: CatchUpProgress) -> Self {
        Self { rate, start }
    }

    /// Records a read of `bytes` and returns the time at which the session may read again.
    ///
    /// A session is not delayed while it has read fewer than twice as many records as were appended since it started.
    pub fn record_read(&self, now: Instant, bytes: usize, progress: CatchUpProgress) -> Instant {
        let read = progress.next_seq_num.saturating_sub(self.start.next_seq_num);
        if read / 2 < progress.tail_seq_num.saturating_sub(self.start.tail_seq_num) {
            // Do not charge the shared limiter either, or this session could starve the others.
            return now;
        }
        let CatchUpRate { bytes_per_second, next_free_at } = &*self.rate;
        let duration = Duration::from_micros(bytes as u64 * 1_000_000 / *bytes_per_second);
        let resume_at = next_free_at.get().max(now);
        next_free_at.set((resume_at + duration).min(now + PAUSE_MAX));
        resume_at
    }
}

/// Maximum pause. Clients time out after 20 s without data. If more sessions wait than can get a batch in this time,
/// the rate is exceeded.
const PAUSE_MAX: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_share_the_rate_unless_they_would_fall_behind_or_time_out() {
        let rate = CatchUpRate::new(1000).expect("a limit");
        let now = Instant::now();
        let pause_ms = |bytes, next_seq_num, tail_seq_num| {
            let session = CatchUp::new(Rc::clone(&rate), CatchUpProgress { next_seq_num: 0, tail_seq_num: 100 });
            (session.record_read(now, bytes, CatchUpProgress { next_seq_num, tail_seq_num }) - now).as_millis()
        };
        assert_eq!([pause_ms(500, 10, 100), pause_ms(200, 10, 100), pause_ms(100, 10, 105)], [0, 500, 700]);
        assert_eq!(pause_ms(1 << 20, 10, 106), 0, "the tail advances too fast for throttling");
        assert_eq!([pause_ms(1 << 20, 10, 100), pause_ms(1, 10, 100)], [800, 10_000]);
    }
}
