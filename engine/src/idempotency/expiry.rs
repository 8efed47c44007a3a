//! The ages of idempotency keys, by which they expire.
//!
//! No wall clock is involved. A *tick* is an operation that states a lower bound on the age of each key. Every replica
//! notes when it has applied the latest tick, on its own monotonic clock. The leader adds the time since then to the
//! ages, and logs the next tick.
//!
//! A failover therefore loses no time. A restart of all replicas loses the time since the last tick, so it keeps the
//! keys longer, but frequent restarts do not keep them for ever.
//!
//! ```text
//! tick  expired_below u64 | ages
//! ages  count u8 | (end u64 | age_us u64)*, oldest first
//! ```

use std::ops::Range;

use model::planted_bugs::planted;

use crate::format::codec::{Malformed, Reader, Writer};

/// The operation that replaces the ages of a group's keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tick {
    /// The keys with lower numbers have expired.
    pub(super) expired_below: u64,
    pub(super) ages: KeyAges,
}

/// Lower bounds on the times since keys were committed. The keys after the last run have no age yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct KeyAges {
    /// Oldest first.
    runs: Vec<Run>,
}

/// The keys that were applied between two ticks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Run {
    /// The number after that of the last key.
    end: u64,
    age_us: u64,
}

/// Returns the time between two ticks.
pub(crate) fn tick_interval_us(window_us: u64) -> u64 {
    (window_us / TICKS_PER_WINDOW).max(INTERVAL_US_MIN)
}

impl Tick {
    pub(super) fn encode(&self, w: &mut Writer) {
        self.ages.encode(w.u64(self.expired_below));
    }

    pub(super) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(Self { expired_below: r.u64()?, ages: KeyAges::decode(r)? })
    }
}

impl KeyAges {
    /// Returns the tick for the keys with these `numbers`, `elapsed_us` after these ages were applied.
    pub(super) fn next_tick(&self, numbers: Range<u64>, elapsed_us: u64, window_us: u64) -> Tick {
        // The margin covers the delay of the acknowledgement, and clocks that run at slightly different rates.
        let margin_us = tick_interval_us(window_us) / 2;
        let age_us_max = planted!(window_us.saturating_add(margin_us), KeyExpiresEarly => window_us / 2);
        let mut expired_below = numbers.start;
        let mut runs = Vec::new();
        for run in &self.runs {
            let age_us = run.age_us.saturating_add(elapsed_us);
            if age_us >= age_us_max {
                expired_below = expired_below.max(run.end);
            } else if run.end > expired_below {
                runs.push(Run { end: run.end, age_us });
            }
        }
        if numbers.end > self.end().max(expired_below) {
            // At the limit, the newest run becomes a part of the new one, and starts again with the age 0.
            runs.truncate(RUNS_MAX - 1);
            runs.push(Run { end: numbers.end, age_us: 0 });
        }
        Tick { expired_below, ages: Self { runs } }
    }

    /// Returns the number after that of the last key with an age, or 0 if no key has one.
    pub(super) fn end(&self) -> u64 {
        self.runs.last().map_or(0, |run| run.end)
    }

    /// Returns the ages of the keys whose numbers are below `end`.
    pub(super) fn below(&self, end: u64) -> Self {
        Self { runs: self.runs.iter().map(|run| Run { end: run.end.min(end), ..*run }).collect() }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        w.u8(u8::try_from(self.runs.len()).expect("the runs are limited"));
        for run in &self.runs {
            w.u64(run.end).u64(run.age_us);
        }
    }

    pub(super) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let runs = (0..r.u8()?).map(|_| Ok(Run { end: r.u64()?, age_us: r.u64()? }));
        Ok(Self { runs: runs.collect::<Result<_, Malformed>>()? })
    }
}

/// A key outlasts its window by one to two ticks.
const TICKS_PER_WINDOW: u64 = 16;
const INTERVAL_US_MIN: u64 = 50_000;
/// The runs of one tick. Only frequent changes of the leader reach this limit, and keys then expire later.
const RUNS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const WINDOW_US: u64 = 1_600_000;

    #[test]
    fn the_largest_tick_fits_in_a_control_frame() {
        let mut tick = KeyAges::default().next_tick(0..1, 0, WINDOW_US);
        for end in 2..100 {
            tick = tick.ages.next_tick(0..end, 1, WINDOW_US);
        }
        let mut w = Writer::new();
        tick.encode(&mut w);
        assert_eq!(w.len(), 9 + 16 * RUNS_MAX);
        assert!(w.len() + 200 < crate::shard::CONTROL_BYTES_MAX);
    }

    proptest! {
        #[test]
        fn a_key_outlasts_its_window_and_then_expires(
            steps in prop::collection::vec((0..3_usize, prop_oneof![0..1000_u64, 0..WINDOW_US]), 1..100),
        ) {
            let mut added_us = Vec::new();
            let mut now_us = 0;
            let mut tick = Tick { expired_below: 0, ages: KeyAges::default() };
            for (added_count, elapsed_us) in steps.into_iter().chain([(0, 2 * WINDOW_US)]) {
                now_us += elapsed_us;
                added_us.extend(std::iter::repeat_n(now_us, added_count));
                tick = tick.ages.next_tick(tick.expired_below..added_us.len() as u64, elapsed_us, WINDOW_US);
                let expired = &added_us[..usize::try_from(tick.expired_below).expect("small")];
                prop_assert!(expired.iter().all(|added_us| added_us + WINDOW_US < now_us));
            }
            prop_assert_eq!(tick.expired_below, added_us.len() as u64);
        }
    }
}
