//! The pace of retention in a Kafka partition (docs/contributors/design/kafka.md#topic-settings).
//!
//! Batch jobs look up the earliest offset and read it later, so the start of a partition must rarely move. Like Kafka's
//! `log.retention.check.interval.ms`, retention therefore acts in *rounds* that are five minutes apart. A round lasts a
//! few seconds, because the limits on age and on size can each need a search of the index tables.

/// The time of a stream's latest round. It is neither stored nor replicated, so a new leader can start a round at once.
#[derive(Debug, Clone, Copy, Default)]
pub struct RetentionPace {
    /// Seconds since the Unix epoch, or 0 for never.
    round_s: u32,
}

impl RetentionPace {
    /// Records that retention has acted at `now_s`. This starts a round, unless the latest one is recent.
    pub(crate) fn record(&mut self, now_s: u32) {
        if self.elapsed_s(now_s).is_none() {
            self.round_s = now_s;
        }
    }

    /// Returns true if `now_s` is between two rounds.
    pub(crate) fn is_paused(self, now_s: u32) -> bool {
        self.elapsed_s(now_s).is_some_and(|elapsed_s| elapsed_s >= ROUND_S)
    }

    /// Returns the seconds since the latest round began, or `None` if the next is due or the clock was set back.
    fn elapsed_s(self, now_s: u32) -> Option<u32> {
        now_s.checked_sub(self.round_s).filter(|elapsed_s| self.round_s != 0 && *elapsed_s < INTERVAL_S)
    }
}

/// Seconds from the start of one round to the next.
const INTERVAL_S: u32 = 300;
/// Seconds for which a round lasts.
const ROUND_S: u32 = 4;
