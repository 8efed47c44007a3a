//! Flushes: uploads of the applied prefix of the open segment, which bound the data lost if every node is lost.
//!
//! ```text
//! oldest record is `tier_flush_us` old -> each led group freezes its index entries -> rows collected -> upload job
//! ```
//!
//! The segment stays open, so a flush uses no log space. It has no table yet, and the rows come from the in-memory
//! index. All groups of a shard flush together, because their jobs read the same blocks.
//! See docs/contributors/design/tier.md#flushes.

use std::ops::Range;

use table::Row;

use crate::log::{Lsn, SegmentNo};
use crate::shard::config::ShardConfig;
use crate::shard::deadline::earliest;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::log::Log;
use crate::shard::step_budget::FLUSH_COST;
use crate::shard::tier::Tier;

/// The part of the log whose records one upload takes to the tier.
#[derive(Debug, Clone, Copy)]
pub(super) struct LogSlice {
    pub(super) segment: SegmentNo,
    /// The tier has the records before this position.
    from: Lsn,
    to: Lsn,
    /// For a flush, the group's last applied entry at its start. `None` if the slice ends with its segment.
    pub(super) flushed_entry: Option<u64>,
    /// The number of index tables that had been rebuilt when the slice's latest job started.
    pub(super) rebuilt_tables_count: u64,
}

/// The rows of a slice, as far as they have been collected from the in-memory index.
#[derive(Debug, Default)]
pub(super) struct CollectedRows {
    pub(super) pages: Vec<Vec<Row>>,
    /// The next position in the segment's list of streams.
    position: usize,
}

impl LogSlice {
    /// Returns the records of a group in a closed segment that no flush has uploaded.
    pub(super) fn rest_of(log: &Log, group: &Group, segment: SegmentNo) -> Self {
        let Range { start, end } = log.geometry().range(segment);
        let from = group.uploads.pending.oldest().map_or(end, |oldest| oldest.start.clamp(start, end));
        Self { segment, from, to: end, flushed_entry: None, rebuilt_tables_count: 0 }
    }

    /// Starts the flush of a group whose records in the earlier segments are in the tier.
    pub(super) fn begin_flush(log: &Log, group: &mut Group, segment: SegmentNo) -> Self {
        group.uploads.pending.begin_flush(log.applied_end());
        Self { to: log.applied_end(), flushed_entry: Some(group.applied_index), ..Self::rest_of(log, group, segment) }
    }

    pub(super) const fn range(&self) -> Range<Lsn> {
        self.from..self.to
    }
}

impl CollectedRows {
    /// Collects the next page of a group's rows. Returns true after the last one.
    pub(super) fn advance(&mut self, step: &mut Step<'_>, indexer: &Indexer, slot: GroupSlot, slice: LogSlice) -> bool {
        let group = &step.groups[slot];
        let mut streams = indexer.tables().unflushed_streams(slice.segment, self.position).peekable();
        let mut rows = Vec::new();
        let mut work = 0;
        while work < PAGE_WORK * SKIPS_PER_UNIT
            && let Some((group_id, id)) = streams.next()
        {
            self.position += 1;
            work += 1;
            if let Some(stream) = (*group_id == group.id).then(|| group.applied.streams.get(*id)).flatten() {
                let before = rows.len();
                rows.extend(stream.index.rows(group.id, *id, slice.range(), stream.tail, step.log.geometry()));
                work += (FLUSH_COST + (rows.len() - before) as u64 / 2) * SKIPS_PER_UNIT;
            }
        }
        step.cx.work.add(work / SKIPS_PER_UNIT);
        self.pages.push(rows);
        streams.peek().is_none()
    }
}

impl Tier {
    /// Makes sure that the pending records of a group are flushed in time, if this node leads it.
    pub(crate) fn schedule_flush(&mut self, config: &ShardConfig, group: &Group) {
        self.flush_at_us = earliest(&[self.flush_at_us, self.flush_due_us(config, group)]);
    }

    /// Flushes the pending records of a group as soon as possible.
    pub(crate) fn request_flush(&mut self, group: &Group) {
        if group.leader_state.is_some() && group.uploads.pending.oldest_unflushed().is_some() {
            self.per_group[group.slot].is_flush_due = true;
            self.needs_check = true;
        }
    }

    /// Requests a flush of all groups if one of them has a record that is old enough.
    pub(crate) fn poll_flush(&mut self, step: &Step<'_>) {
        let is_due = |at_us: &mut u64| *at_us <= step.now.mono_us;
        if self.flush_at_us.take_if(is_due).is_none() {
            return;
        }
        // Under load, the records have been uploaded with their segment in the meantime.
        self.flush_at_us = step.groups.iter().filter_map(|group| self.flush_due_us(&step.cx.config, group)).min();
        if self.flush_at_us.take_if(is_due).is_some() {
            step.groups.iter().for_each(|group| self.request_flush(group));
        }
    }

    /// Returns true if a storage class closes this segment in place of a flush. Its next owner reads one object for
    /// each commit in the segments, so they must keep turning over.
    pub(crate) fn is_close_due(&self, log: &Log) -> bool {
        self.segment_to_close.is_some() && self.segment_to_close == log.segments().current()
    }

    /// Returns the time of the next flush of a group, if this node leads it and has not requested that flush yet. A
    /// group that cannot upload thus causes no flushes of the others.
    fn flush_due_us(&self, config: &ShardConfig, group: &Group) -> Option<u64> {
        let oldest = group.uploads.pending.oldest_unflushed().filter(|_| group.leader_state.is_some())?;
        (!self.per_group[group.slot].is_flush_due).then_some(oldest.since_us + config.tier_flush_us)
    }
}

/// The work after which a page of rows ends.
const PAGE_WORK: u64 = 2048;
/// The number of streams of other groups that are passed in one unit of work.
const SKIPS_PER_UNIT: u64 = 16;
