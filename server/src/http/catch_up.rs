//! The rate limit for catch-up reads (`--catch-up-rate`). It applies only while append latency suffers (ADR 0041).
//!
//! Every session reaches the tail all the same, and none is silent for so long that its client gives up.

use std::cell::Cell;
use std::num::NonZeroU64;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;

/// What the sessions of one front share.
pub(crate) struct CatchUpRate {
    bytes_per_second: NonZeroU64,
    /// All that they have got is paid for then.
    paid_at: Cell<Instant>,
}

/// A session that has not been at the tail yet.
pub(super) struct CatchUp {
    rate: Rc<CatchUpRate>,
    begun: Progress,
}

/// Where a session is, and where its stream.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) next_seq_num: u64,
    pub(super) tail_seq_num: u64,
}

impl CatchUpRate {
    /// None for 0, which is no limit.
    #[must_use]
    pub(crate) fn new(bytes_per_second: u64) -> Option<Rc<Self>> {
        let bytes_per_second = NonZeroU64::new(bytes_per_second)?;
        Some(Rc::new(Self { bytes_per_second, paid_at: Cell::new(Instant::now()) }))
    }
}

impl CatchUp {
    pub(super) const fn new(rate: Rc<CatchUpRate>, begun: Progress) -> Self {
        Self { rate, begun }
    }

    /// It has got so many bytes: when it may ask for more. At once while it has read less than twice of what was appended since it began.
    pub(super) fn got(&self, now: Instant, bytes: usize, at: Progress) -> Instant {
        let read = at.next_seq_num.saturating_sub(self.begun.next_seq_num);
        if read / 2 < at.tail_seq_num.saturating_sub(self.begun.tail_seq_num) {
            // Others do not pay for it: nothing might be left for them.
            return now;
        }
        let CatchUpRate { bytes_per_second, paid_at } = &*self.rate;
        let takes = Duration::from_micros(bytes as u64 * 1_000_000 / *bytes_per_second);
        let turn = paid_at.get().max(now);
        paid_at.set((turn + takes).min(now + PAUSE_MAX));
        turn
    }
}

/// Clients give up after 20 s of silence. With more sessions than get a batch in this time, the rate is exceeded.
const PAUSE_MAX: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_share_the_rate_unless_they_would_never_arrive_or_be_given_up() {
        let rate = CatchUpRate::new(1000).expect("a limit");
        let now = Instant::now();
        let pause_ms = |bytes, next_seq_num, tail_seq_num| {
            let session = CatchUp::new(Rc::clone(&rate), Progress { next_seq_num: 0, tail_seq_num: 100 });
            (session.got(now, bytes, Progress { next_seq_num, tail_seq_num }) - now).as_millis()
        };
        assert_eq!([pause_ms(500, 10, 100), pause_ms(200, 10, 100), pause_ms(100, 10, 105)], [0, 500, 700]);
        assert_eq!(pause_ms(1 << 20, 10, 106), 0, "the tail runs away from it");
        assert_eq!([pause_ms(1 << 20, 10, 100), pause_ms(1, 10, 100)], [800, 10_000]);
    }
}
