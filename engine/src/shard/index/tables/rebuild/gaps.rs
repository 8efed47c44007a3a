//! The *gaps* of an index: the live records that no row covers.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use model::Position;
use table::{Key, Row};

use crate::shard::groups::Groups;
use crate::stream::StreamKey;
use crate::stream::span::RecordSpan;

/// Disjoint ranges of records, by their first record.
#[derive(Debug, Default)]
pub(super) struct Gaps(BTreeMap<Key, Gap>);

/// The end of a gap, and what its neighbours show about its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Gap {
    /// The timestamp is an upper bound.
    pub(super) end: Position,
    /// A lower bound.
    pub(super) first_timestamp: u64,
    /// The arrival times of the records before and after the gap, in Unix seconds.
    pub(super) arrived_s: (u32, u32),
}

impl Gaps {
    pub(super) fn insert(&mut self, start: Key, gap: Gap) {
        if start.first_seq_num < gap.end.seq_num {
            self.0.insert(start, gap);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has_stream(&self, (group, stream): StreamKey) -> bool {
        let start = Key { group, stream, first_seq_num: 0 };
        self.0.range(start..).next().is_some_and(|(key, _)| key.belongs_to(group, stream))
    }

    pub(super) fn spans(&self) -> impl Iterator<Item = RecordSpan> {
        self.0.iter().map(|(start, gap)| span(*start, gap))
    }

    /// Returns the first gap that has a record of the stream of `start`, from there up to `end_seq_num`.
    pub(super) fn first_in(&self, start: Key, end_seq_num: u64) -> Option<(Key, Gap)> {
        let overlaps = |(key, gap): &(&Key, &Gap)| {
            key.belongs_to(start.group, start.stream)
                && key.first_seq_num.max(start.first_seq_num) < gap.end.seq_num.min(end_seq_num)
        };
        let earlier = self.0.range(..=start).next_back().filter(overlaps);
        earlier.or_else(|| self.0.range(start..).next().filter(overlaps)).map(|(key, gap)| (*key, *gap))
    }

    /// Removes the records of a row.
    pub(super) fn cover(&mut self, row: &Row) {
        while let Some((start, gap)) = self.first_in(row.key, row.end_seq_num) {
            self.0.remove(&start);
            let end = Position { seq_num: row.key.first_seq_num, timestamp: row.first_timestamp };
            self.insert(start, Gap { end, arrived_s: (gap.arrived_s.0, row.arrived_s), ..gap });
            let rest = Gap { first_timestamp: row.last_timestamp, arrived_s: (row.arrived_s, gap.arrived_s.1), ..gap };
            self.insert(Key { first_seq_num: row.end_seq_num, ..start }, rest);
        }
    }

    /// Divides a gap in two, if `at` is inside it.
    pub(super) fn split(&mut self, start: Key, gap: Gap, at: Position) {
        if start.first_seq_num < at.seq_num && at.seq_num < gap.end.seq_num {
            self.insert(start, Gap { end: at, ..gap });
            self.insert(Key { first_seq_num: at.seq_num, ..start }, Gap { first_timestamp: at.timestamp, ..gap });
        }
    }

    /// Returns the start of the first gap after `after`.
    pub(super) fn next_start(&self, after: Option<Key>) -> Option<Key> {
        let after = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.0.range((after, Bound::Unbounded)).next().map(|(start, _)| *start)
    }

    pub(super) fn remove(&mut self, start: Key) {
        self.0.remove(&start);
    }

    /// Removes the records of a gap that are no longer live. Returns the rest.
    pub(super) fn keep_live(&mut self, groups: &Groups, start: Key) -> Option<(Key, Gap)> {
        let gap = self.0.remove(&start)?;
        let stream = groups.applied_stream(start.group, start.stream)?;
        let start = Key { first_seq_num: start.first_seq_num.max(stream.trim_point), ..start };
        self.insert(start, gap);
        (start.first_seq_num < gap.end.seq_num).then_some((start, gap))
    }
}

pub(super) const fn span(start: Key, gap: &Gap) -> RecordSpan {
    RecordSpan { group: start.group, stream: start.stream, seq_nums: start.first_seq_num..gap.end.seq_num }
}

/// Returns a row for only those of its records that are in `seq_nums`. There must be some.
pub(super) fn clip(row: &Row, seq_nums: &Range<u64>) -> Row {
    let first_seq_num = row.key.first_seq_num.max(seq_nums.start);
    let end_seq_num = row.end_seq_num.min(seq_nums.end);
    let records_count = row.records_count.min(u32::try_from(end_seq_num - first_seq_num).unwrap_or(u32::MAX));
    Row { key: Key { first_seq_num, ..row.key }, end_seq_num, records_count, ..*row }
}
