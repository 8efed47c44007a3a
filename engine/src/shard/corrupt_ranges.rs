//! The corrupt records that a shard has found in its log, for the operator.
//!
//! The list is volatile, and no repair depends on it. After a restart, a range appears again when it is read again.

use std::ops::Range;

use model::{BasinId, GroupId, StreamId, StreamName};

use crate::log::{Lsn, SegmentNo};
use crate::shard::config::ShardConfig;
use crate::shard::groups::Groups;
use crate::shard::groups::step::Step;
use crate::shard::log::Log;
use crate::stream::state::Stream;

/// Consecutive records of a stream, of which at least one is corrupt or unreadable in the local log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptRange {
    /// The basin of the stream.
    pub basin: BasinId,
    /// The name of the stream.
    pub stream: StreamName,
    /// The sequence numbers of the records.
    pub seq_nums: Range<u64>,
    /// The segment that holds them.
    pub segment: SegmentNo,
    /// The copy that replaces the corrupt one, if there is any.
    pub replacement: Option<Replacement>,
}

/// The copy that serves the records of a [`CorruptRange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replacement {
    /// The log cleaner has written the copy of another replica to the log.
    Replica,
    /// The records have been uploaded to the tier.
    Tier,
}

/// The location of records that a read or a rewrite has found corrupt.
#[derive(Debug, Clone)]
pub(crate) struct CorruptLocation {
    pub(crate) group: GroupId,
    pub(crate) stream: StreamId,
    pub(crate) seq_nums: Range<u64>,
    pub(crate) segment: SegmentNo,
    /// A position in the log that is not before the end of the records.
    pub(crate) end: Lsn,
}

/// The result of the latest attempt to get the records from another copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RepairState {
    Pending,
    /// The tier lacks them, or no replica had them, so that an upload may have left them out.
    Failed,
    Rewritten,
}

/// The ranges that a shard has found, oldest first.
///
/// At most [`RANGES_MAX`] are listed. Further ones are counted and repaired, but not named.
#[derive(Debug, Default)]
pub(crate) struct CorruptRanges(Vec<(CorruptLocation, RepairState)>);

impl CorruptRanges {
    /// Returns the ranges whose records and segments are still in use.
    pub(crate) fn describe(&self, config: &ShardConfig, log: &Log, groups: &Groups) -> Vec<CorruptRange> {
        let describe = |(location, state): &(CorruptLocation, RepairState)| {
            let stream = location.retained_stream(log, groups)?;
            Some(CorruptRange {
                basin: stream.basin,
                stream: stream.name.clone(),
                seq_nums: location.seq_nums.clone(),
                segment: location.segment,
                replacement: location.replacement(*state, config.has_tier, groups),
            })
        };
        self.0.iter().filter_map(describe).collect()
    }

    /// Adds a range, unless it is listed.
    pub(crate) fn record(&mut self, step: &Step<'_>, found: &CorruptLocation) {
        self.0.retain(|(listed, _)| listed.retained_stream(step.log, step.groups).is_some());
        if self.0.iter().any(|(listed, _)| listed.overlaps(found)) {
            return;
        }
        let has_tier = step.cx.config.has_tier;
        let replaced = self.0.iter().position(|(it, state)| it.replacement(*state, has_tier, step.groups).is_some());
        if let Some(position) = replaced.filter(|_| self.0.len() == RANGES_MAX) {
            self.0.remove(position);
        }
        if self.0.len() < RANGES_MAX {
            self.0.push((found.clone(), RepairState::Pending));
        }
    }

    /// Records that the tier has no intact copy of a record.
    pub(crate) fn on_missing_from_tier(&mut self, group: GroupId, stream: StreamId, seq_num: u64) {
        for (listed, state) in &mut self.0 {
            if (listed.group, listed.stream) == (group, stream) && listed.seq_nums.contains(&seq_num) {
                *state = RepairState::Failed;
            }
        }
    }

    /// Records the result of an attempt to repair a range.
    pub(crate) fn set_state(&mut self, location: &CorruptLocation, state: RepairState) {
        self.0.iter_mut().filter(|(listed, _)| listed.overlaps(location)).for_each(|(_, listed)| *listed = state);
    }
}

impl CorruptLocation {
    /// Returns true if the tier has the records, unless an upload has left them out.
    pub(crate) fn is_uploaded(&self, groups: &Groups) -> bool {
        groups.slot(self.group).is_some_and(|slot| groups[slot].uploads.pending.is_uploaded_to(self.end))
    }

    /// Returns the stream, unless the records have been deleted or their segment has been freed.
    fn retained_stream<'a>(&self, log: &Log, groups: &'a Groups) -> Option<&'a Stream> {
        let stream = groups.applied_stream(self.group, self.stream)?;
        (stream.trim_point < self.seq_nums.end && log.segments().contains(self.segment)).then_some(stream)
    }

    fn replacement(&self, state: RepairState, has_tier: bool, groups: &Groups) -> Option<Replacement> {
        match state {
            RepairState::Pending => (has_tier && self.is_uploaded(groups)).then_some(Replacement::Tier),
            RepairState::Failed => None,
            RepairState::Rewritten => Some(Replacement::Replica),
        }
    }

    fn overlaps(&self, other: &Self) -> bool {
        (self.group, self.stream, self.segment) == (other.group, other.stream, other.segment)
            && self.seq_nums.start < other.seq_nums.end
            && other.seq_nums.start < self.seq_nums.end
    }
}

/// The number of ranges that a shard lists.
const RANGES_MAX: usize = 64;
