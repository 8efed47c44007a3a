//! Erasure: tracks which segment files may hold the bytes of deleted data, and since when.
//!
//! A shard does not know which segments name a stream, so a deletion marks all that have been written. Deleted bytes
//! can also outlive their segment, as *leftovers* in a recycled file. The log overwrites those, except in the file's
//! tail, which is therefore zero-filled first. A segment that is closed early keeps its leftovers.
//!
//! Times are in Unix seconds. See docs/contributors/design/log-space.md#erasure.

use std::collections::BTreeMap;

use model::planted_bugs::planted;

use crate::event::{Effect, Effects};
use crate::format::checkpoint::DeletionTimes;
use crate::log::segments::{PrepareRequest, SegmentManager};
use crate::log::{BLOCK_BYTES, SegmentNo, round_up};
use crate::shard::config::ShardConfig;
use crate::shard::log::Log;

/// The segments with deleted data.
#[derive(Debug, Default)]
pub(crate) struct DeletedBytes {
    /// For each segment, the first deletion since it was opened. If a written segment has one, so have all older ones.
    written: BTreeMap<SegmentNo, u32>,
    /// For each segment with leftovers, the first deletion that may concern them, or [`DeletionTimes::NEVER`].
    leftovers: BTreeMap<SegmentNo, u32>,
    /// Segments with a deletion up to this time are due.
    due_through_s: u32,
    /// True if the segment that is being prepared will have no leftovers.
    is_preparing_clean: bool,
}

impl DeletedBytes {
    /// Returns the state of a checkpoint, for the segments that exist now.
    pub(crate) fn recover(saved: DeletionTimes, segments: &SegmentManager) -> Self {
        let DeletionTimes { mut written, mut leftovers, due_through_s, prepared_through } = saved;
        let is_gone = |segment: &SegmentNo, _: &mut u32| !segments.has_file(*segment);
        let gone = written.extract_if(.., is_gone).chain(leftovers.extract_if(.., is_gone));
        // Any of these files may have been recycled as any later segment. Those that were due have been zero-filled.
        let oldest_s = gone.map(|(_, at_s)| at_s).filter(|at_s| *at_s > due_through_s).min();
        for segment in segments.written().chain(segments.to_write()).filter(|segment| *segment > prepared_through) {
            lower(&mut leftovers, segment, oldest_s.unwrap_or(DeletionTimes::NEVER));
        }
        Self { written, leftovers, due_through_s, is_preparing_clean: false }
    }

    /// Returns the state of a log whose history is unknown.
    fn marking_all(segments: &SegmentManager, now_s: u32) -> Self {
        let all = segments.written().chain(segments.to_write()).chain(segments.being_prepared());
        Self { written: all.map(|segment| (segment, now_s)).collect(), ..Self::default() }
    }

    /// Records a deletion that recovery has found in the log. The segments up to `last` existed when it was applied.
    pub(crate) fn record_replayed(&mut self, segments: &SegmentManager, last: SegmentNo, at_s: u32) {
        for segment in segments.written().take_while(|segment| *segment <= last) {
            lower(&mut self.written, segment, at_s);
        }
        self.mark_leftovers(at_s);
    }

    fn record(&mut self, segments: &SegmentManager, now_s: u32) {
        let unmarked = segments.written().rev().take_while(|segment| !self.written.contains_key(segment));
        let unmarked: Vec<_> = unmarked.map(|segment| (segment, now_s)).collect();
        self.written.extend(unmarked);
        self.mark_leftovers(now_s);
    }

    fn mark_leftovers(&mut self, deleted_s: u32) {
        self.leftovers.values_mut().for_each(|at_s| *at_s = deleted_s.min(*at_s));
    }

    /// Returns the segments with a deletion, each with the time of one. A segment may occur twice.
    pub(crate) fn marked(&self) -> impl Iterator<Item = (SegmentNo, u32)> {
        let all = self.written.iter().chain(&self.leftovers).map(|(segment, at_s)| (*segment, *at_s));
        all.filter(|(_, at_s)| *at_s != DeletionTimes::NEVER)
    }

    /// Returns the segments that must be erased. A segment may occur twice.
    pub(crate) fn due(&self) -> impl Iterator<Item = SegmentNo> {
        self.marked().filter(|(_, at_s)| *at_s <= self.due_through_s).map(|(segment, _)| segment)
    }

    /// Forgets a segment whose file is removed or recycled. Returns its first deletion.
    pub(super) fn forget(&mut self, segment: SegmentNo) -> u32 {
        let times = [self.written.remove(&segment), self.leftovers.remove(&segment)];
        times.into_iter().flatten().min().unwrap_or(DeletionTimes::NEVER)
    }

    /// Records the start of a preparation. Returns the offset from which a recycled file must be zero-filled.
    pub(super) fn begin_preparation(&mut self, request: PrepareRequest, config: &ShardConfig) -> u64 {
        self.is_preparing_clean = true;
        let Some(recycled) = request.recycled else { return 0 };
        let deleted_s = self.forget(recycled);
        // The segment already has a time if an earlier attempt has failed.
        let deleted_s = lower(&mut self.leftovers, request.segment, deleted_s);
        self.is_preparing_clean = deleted_s <= self.due_through_s;
        // This much may stay unwritten because the next extent does not fit.
        let tail_bytes = (round_up(config.extent_bytes_max) + BLOCK_BYTES) as u64;
        if self.is_preparing_clean { 0 } else { config.segment_bytes.saturating_sub(tail_bytes) }
    }

    pub(super) fn on_prepared(&mut self, segment: SegmentNo) {
        if planted!(self.is_preparing_clean, LeftoversForgotten => true) {
            self.leftovers.remove(&segment);
        }
    }

    /// Records that the log has written a segment up to its tail.
    pub(super) fn on_filled(&mut self, segment: SegmentNo) {
        self.leftovers.remove(&segment);
    }
}

impl Log {
    /// Returns the segments with deleted data, or `None` while the deadline does not cover this log.
    pub(crate) const fn deleted_bytes(&self) -> Option<&DeletedBytes> {
        self.deleted_bytes.as_ref()
    }

    /// Extends the deadline to this log, any part of which may have been deleted.
    pub(crate) fn start_erasure(&mut self, now_s: u32) {
        self.deleted_bytes = Some(DeletedBytes::marking_all(&self.space, now_s));
    }

    /// Records that some of the data that has been written so far is deleted.
    pub(crate) fn record_deletion(&mut self, now_s: u32) {
        self.deleted_bytes.iter_mut().for_each(|deleted| deleted.record(&self.space, now_s));
    }

    /// Makes the segments with a deletion up to `due_through_s` due. A deletion after `now_s` shows that the clock was
    /// set back, which must not postpone it.
    pub(crate) fn set_erasure_time(&mut self, due_through_s: u32, now_s: u32) {
        let Some(DeletedBytes { written, leftovers, due_through_s: due_s, .. }) = &mut self.deleted_bytes else {
            return;
        };
        *due_s = due_through_s;
        let times = written.values_mut().chain(leftovers.values_mut()).filter(|at_s| **at_s != DeletionTimes::NEVER);
        times.for_each(|at_s| *at_s = now_s.min(*at_s));
    }

    /// Zero-fills the file of a due segment that is free, if there is one.
    pub(crate) fn erase_free_segment(&mut self, effects: &mut Effects) {
        let due = self.deleted_bytes.iter().flat_map(DeletedBytes::due);
        let Some(segment) = due.filter(|segment| self.space.is_free(*segment)).min() else { return };
        if self.is_space_low() {
            // A file that is being removed does not count as free space, but one that is being recycled does.
            self.space.recycle_through(segment);
        } else if self.space.begin_removal(segment) {
            self.assert_released(segment);
            effects.push(Effect::EraseSegment(segment));
        }
    }

    /// Returns what a checkpoint stores about deleted data.
    pub(crate) fn deletion_times(&self) -> Option<DeletionTimes> {
        let DeletedBytes { written, leftovers, due_through_s, .. } = self.deleted_bytes.as_ref()?;
        Some(DeletionTimes {
            written: written.clone(),
            leftovers: leftovers.clone(),
            due_through_s: *due_through_s,
            prepared_through: self.space.to_write().last().unwrap_or(SegmentNo(0)),
        })
    }
}

/// Lowers the time of a segment to `at_s`, or adds it. Returns the result.
fn lower(times: &mut BTreeMap<SegmentNo, u32>, segment: SegmentNo, at_s: u32) -> u32 {
    *times.entry(segment).and_modify(|before_s| *before_s = at_s.min(*before_s)).or_insert(at_s)
}
