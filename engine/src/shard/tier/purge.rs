//! The schedule on which chunks in the tier are rewritten to remove trimmed, expired and deleted records.
//!
//! A chunk is checked after ten minutes, then at doubling intervals of up to a day. It is rewritten at once if less
//! than half of it is live. A chunk with fewer deleted records is rewritten when it is a day old, and at most once a
//! day after that. A deleted batch therefore leaves its chunk within about a day, and the cost stays bounded.
//!
//! The schedule is kept in memory. After a restart, every chunk is checked again after ten minutes.

use model::StreamId;
use tiering::{Chunk, StreamRange};

use crate::event::Now;

/// The live part of a chunk.
#[derive(Debug, Default)]
pub(super) struct ChunkUsage {
    /// The first live sequence number of each stream that has one. The size of a chunk bounds the length.
    live_starts: Vec<(StreamId, u64)>,
    /// An estimate that assumes records of equal size within a stream.
    live_bytes: u64,
    live_records: u64,
    has_deleted: bool,
}

/// The purge state of one chunk. Times are on the monotonic clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct PurgeSchedule {
    check_at_us: u64,
    interval_us: u64,
    /// The number of live records at the last check.
    live_records: u64,
    /// If the chunk is the result of a rewrite: the time, and the number of live records then.
    rewrite: Option<(u64, u64)>,
}

impl ChunkUsage {
    /// Adds the records of one stream, which are live from `live_from` on, or not at all.
    pub(super) fn add(&mut self, slice: &StreamRange, live_from: Option<u64>) {
        let all = slice.end_seq_num - slice.first_seq_num;
        let live = live_from.map_or(0, |live_from| slice.end_seq_num - live_from.max(slice.first_seq_num));
        self.live_starts.extend(live_from.map(|live_from| (slice.stream, live_from)));
        self.live_bytes += slice.bytes.saturating_mul(live) / all.max(1);
        self.live_records += live;
        self.has_deleted |= live < all;
    }

    /// Returns the first live sequence number of each stream, ordered by stream.
    pub(super) fn into_live_starts(self) -> Vec<(StreamId, u64)> {
        self.live_starts
    }
}

impl PurgeSchedule {
    pub(super) const fn new(now: Now) -> Self {
        Self { check_at_us: now.mono_us + FIRST_CHECK_US, interval_us: FIRST_CHECK_US, live_records: 0, rewrite: None }
    }

    /// Returns the schedule of the chunk that replaces this one.
    pub(super) const fn after_rewrite(self, now: Now) -> Self {
        Self { rewrite: Some((now.mono_us, self.live_records)), ..Self::new(now) }
    }

    pub(super) const fn is_due(&self, now: Now) -> bool {
        now.mono_us >= self.check_at_us
    }

    /// Records the result of a check and schedules the next one. Returns true if the chunk must be rewritten now.
    pub(super) fn decide_rewrite(&mut self, now: Now, chunk: &Chunk, usage: &ChunkUsage) -> bool {
        self.live_records = usage.live_records;
        self.interval_us = (2 * self.interval_us).min(DAY_US);
        self.check_at_us = now.mono_us + self.interval_us;
        // A partly trimmed batch survives a rewrite, and must not cause another one.
        let is_unchanged = self.rewrite.is_some_and(|(_, live_records)| usage.live_records >= live_records);
        // A chunk without live records is dropped as a whole.
        if !usage.has_deleted || is_unchanged || usage.live_starts.is_empty() {
            return false;
        }
        let age_us = match self.rewrite {
            Some((at_us, _)) => now.mono_us - at_us,
            None => (now.wall_ms / 1000).saturating_sub(chunk.arrived_s.0.into()) * 1_000_000,
        };
        let is_due = age_us >= DAY_US || 2 * usage.live_bytes < chunk.frames_bytes.into();
        self.check_at_us = self.check_at_us.min(now.mono_us + if is_due { RETRY_US } else { DAY_US - age_us });
        is_due
    }
}

const FIRST_CHECK_US: u64 = 600_000_000;
/// The longest wait before a failed rewrite is repeated.
const RETRY_US: u64 = 3_600_000_000;
const DAY_US: u64 = 86_400_000_000;
