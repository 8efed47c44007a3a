//! The load of one group, derived from its leaders' samples.
//!
//! The controller averages the rates, and not the leaders, so that all averages cover the same period. Otherwise a
//! group with a new leader would look hotter than the others whenever the load rises.

use crate::control::shard::LoadSample;

/// The bytes of a group, and an exponential moving average of its write rate. Until the average covers
/// [`WINDOW_MS`], all samples have the same weight.
#[derive(Debug, Clone, Copy)]
pub(super) struct Meter {
    pub(super) sample: LoadSample,
    pub(super) sampled_ms: u64,
    pub(super) write_bytes_per_sec: u64,
    covered_ms: u64,
}

impl Meter {
    pub(super) const fn new(now_ms: u64, sample: LoadSample) -> Self {
        Self { sample, sampled_ms: now_ms, write_bytes_per_sec: 0, covered_ms: 0 }
    }

    /// Returns the meter after another sample, or `None` if the sample is too early or out of order.
    pub(super) fn advance(self, now_ms: u64, sample: LoadSample) -> Option<Self> {
        if sample.term > self.sample.term {
            return Some(Self { sample, sampled_ms: now_ms, ..self });
        }
        let elapsed_ms = now_ms.checked_sub(self.sampled_ms).filter(|elapsed_ms| *elapsed_ms >= INTERVAL_MS_MIN)?;
        let new_bytes = sample.written_bytes.checked_sub(self.sample.written_bytes)?;
        let covered_ms = (self.covered_ms + elapsed_ms).min(WINDOW_MS.max(elapsed_ms));
        let old = self.write_bytes_per_sec.saturating_mul(covered_ms - elapsed_ms);
        let write_bytes_per_sec = old.saturating_add(new_bytes.saturating_mul(1000)) / covered_ms;
        Some(Self { sample, sampled_ms: now_ms, write_bytes_per_sec, covered_ms })
    }
}

const INTERVAL_MS_MIN: u64 = 500;
/// The period over which write rates are averaged. A shorter burst is not worth a move.
const WINDOW_MS: u64 = 300_000;
