//! The oracle for the sequence numbers that a stream skips in the rewinds of its group. The rules:
//!
//! - a stream has at most one gap for each rewind, which starts at the end of the records that the rewind has kept;
//! - if rewinds skip numbers, no number that a client has seen is issued again under the same stream ID.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use model::StreamId;

use crate::payload::Attempt;

#[derive(Debug, Default)]
pub(super) struct Skips {
    /// The end of the sequence numbers that clients had seen at the latest rewind, in any history.
    seen_end: u64,
    /// For each rewind, the numbers at which its gap may start.
    starts: Vec<RangeInclusive<u64>>,
    /// The lowest sequence number for the attempts from after the latest rewind.
    seen: Option<SeenEnd>,
    /// The end of the acknowledged numbers of each stream that has had this name, in any history.
    acked_ends: BTreeMap<StreamId, u64>,
}

#[derive(Debug)]
struct SeenEnd {
    seq_num: u64,
    /// The ends of the streams that are shorter than another one of this name. A rewind may return to any of them.
    shorter_ends: BTreeMap<StreamId, u64>,
    /// The simulator's latest token at the rewind.
    last_token: u64,
}

impl Skips {
    pub(super) fn on_ack(&mut self, stream: StreamId, end: u64) {
        let acked_end = self.acked_ends.entry(stream).or_default();
        *acked_end = end.max(*acked_end);
    }

    /// Records that clients have seen the numbers below `end`. Until [`Self::expect`], those may be issued again.
    pub(super) fn on_rewind(&mut self, end: u64) {
        self.seen_end = self.seen_end.max(end);
        self.seen = None;
    }

    /// Records that the stream skips `count` numbers now. It has records up to at least `kept_end`.
    pub(super) fn expect(&mut self, kept_end: u64, count: u64, last_token: u64) {
        self.on_rewind(kept_end);
        let after_earlier_gap = self.starts.last().map_or(0, |earlier| earlier.end() + count);
        self.starts.push(kept_end..=self.seen_end.max(after_earlier_gap) + UNSEEN_MAX);
        if kept_end == 0 {
            // The stream may be lost entirely, and then starts at 0 with a new ID.
            self.seen_end = 0;
        } else if count > 0 {
            let mut shorter_ends = self.acked_ends.clone();
            shorter_ends.retain(|_, end| self.acked_ends.values().any(|other| *other > *end));
            self.seen = Some(SeenEnd { seq_num: self.seen_end, shorter_ends, last_token });
        }
    }

    pub(super) const fn may_have_gaps(&self) -> bool {
        !self.starts.is_empty()
    }

    /// Returns true if the rewinds explain all the gaps of a stream. Each skips at least `count` numbers.
    pub(super) fn explain(&self, gaps: &[Range<u64>], count: u64) -> bool {
        let is_skip = |gap: &Range<u64>| {
            gap.end > gap.start && gap.end - gap.start >= count && self.starts.iter().any(|it| it.contains(&gap.start))
        };
        gaps.len() <= self.starts.len() && gaps.iter().all(is_skip)
    }

    /// Returns the end of the numbers that clients had seen before the latest rewind, if `attempt` repeats one.
    pub(super) fn find_reissue(&self, attempt: Attempt, stream: StreamId, first_seq_num: u64) -> Option<u64> {
        let seen = self.seen.as_ref().filter(|seen| (attempt & TOKEN_COUNTER_MASK) > seen.last_token)?;
        let end = seen.shorter_ends.get(&stream).copied().unwrap_or(seen.seq_num);
        (first_seq_num < end).then_some(end)
    }
}

/// More records than a stream can have beyond those that clients have seen.
const UNSEEN_MAX: u64 = 2_000;
/// The other bits of a token name a node.
const TOKEN_COUNTER_MASK: u64 = (1 << 48) - 1;
