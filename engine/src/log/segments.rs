//! Segment allocation and recycling for one log.
//!
//! A segment is free when no index entry or table row points into it, and recovery would not replay it. Free segments
//! are recycled under a new number.
//!
//! Row counts are updated by the liveness scan, and are upper bounds between scans. Recovery does not count rows, so a
//! segment whose last row is dead is kept until a checkpoint that omits it has been committed.
//!
//! The log has at most `segments_max` segments. When all are in use, the log is full and appends are rejected.
//! Operations that free space (trims, deletions and expiry) can still use the reserve.
//!
//! The limit follows the shard's [allowance](crate::allowances). It falls only as far as the log keeps its reserves,
//! and free segments beyond it are deleted.
//!
//! Every append queries the free space, so that query takes constant time however many segments there are.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use model::planted_bugs::planted;

use crate::log::{Geometry, Lsn, SegmentNo};

/// Tracks the segments of one log: which exist, which are in use, and which to prepare next.
#[derive(Debug)]
pub struct SegmentManager {
    geometry: Geometry,
    /// The limit on segments. It exceeds `allowed_count` while the log cannot give up the difference.
    segments_max: u64,
    allowed_count: u64,
    /// The segment in which recovery would start. Earlier segments are not replayed.
    replay_from: SegmentNo,
    /// Every written segment that exists, with the number of index entries that point into it.
    live: BTreeMap<SegmentNo, u64>,
    /// Unreferenced segments, other than the current one, that recovery would not replay.
    free: BTreeSet<SegmentNo>,
    /// Unreferenced segments that recovery would replay.
    awaiting_checkpoint: BTreeSet<SegmentNo>,
    /// For each segment that has a table, an upper bound on the live rows that point into it.
    rows: BTreeMap<SegmentNo, u64>,
    /// The segment whose table is being built. Rows will point into it even if its records die meanwhile.
    pinned: Option<SegmentNo>,
    /// Unreferenced segments that have a table, and that the current checkpoint lists or predates.
    emptied: BTreeSet<SegmentNo>,
    /// The subset of `emptied` that the checkpoint in progress omits.
    unlisted: BTreeSet<SegmentNo>,
    /// Segments that were evicted to the tier, with the number of rows that point into each. Their files may no longer
    /// exist.
    evicted: BTreeMap<SegmentNo, u64>,
    /// The segment that is being written.
    current: Option<SegmentNo>,
    /// Prepared, empty segments in order.
    ready: VecDeque<SegmentNo>,
    /// The segment that is being prepared. There is only one at a time, so that numbers are used in order.
    preparing: Option<PrepareRequest>,
    /// A failed preparation whose recycled file still exists. It is retried before any other.
    retry: Option<PrepareRequest>,
    /// The free segment whose file is being deleted.
    removal: Option<Removal>,
    /// The failure of the last attempt to create a file. Until an attempt succeeds, uncreated files do not count as
    /// free space.
    create_failure: Option<PrepareFailure>,
    /// The failure of the last attempt to recycle a file, with the same effect for free segments.
    recycle_failure: Option<PrepareFailure>,
    /// Time of the next attempt after a failure.
    retry_at_us: Option<u64>,
    /// Number of segments to keep prepared. It grows when the log writer has to wait.
    ready_target: usize,
    /// True while the log writer waits for a segment.
    is_awaited: bool,
    /// True while the log may exceed `segments_max` by [`SPARE_SEGMENTS`].
    is_stuck: bool,
    /// Free segments up to this one are recycled even if enough segments are ready.
    recycle_through: SegmentNo,
}

#[derive(Debug, Clone, Copy)]
struct Removal {
    segment: SegmentNo,
    /// The time of the next attempt, or `None` while one is in progress.
    retry_at_us: Option<u64>,
}

/// A request to prepare a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrepareRequest {
    /// The number of the new segment.
    pub segment: SegmentNo,
    /// The free segment whose file is reused, if any.
    pub recycled: Option<SegmentNo>,
}

/// The space usage of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentUsage {
    /// Number of existing segments.
    pub segments_count: u64,
    /// Number of existing segments that are free or prepared.
    pub segments_free_count: u64,
    /// Maximum number of segments.
    pub segments_max: u64,
    /// See [`SegmentManager::free_bytes`].
    pub free_bytes: u64,
}

/// The reason why a segment could not be prepared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrepareFailure {
    /// The file system is full. A recycled file still exists.
    NoSpace,
    /// The system is out of file descriptors or memory. A recycled file still exists.
    Transient,
    /// The file is unusable, and has been removed if possible.
    Broken,
}

impl SegmentManager {
    /// Returns the manager of a log that has the segments `written`, of which the last is current, followed by the
    /// prepared segments `ready`. Recovery would start in `replay_from`.
    #[must_use]
    pub fn new(
        geometry: Geometry,
        segments_max: u64,
        replay_from: SegmentNo,
        written: impl IntoIterator<Item = SegmentNo>,
        ready: Vec<SegmentNo>,
    ) -> Self {
        let live: BTreeMap<_, _> = written.into_iter().map(|segment| (segment, 0)).collect();
        let current = live.last_key_value().map(|(segment, _)| *segment);
        let mut manager = Self {
            geometry,
            segments_max,
            allowed_count: segments_max,
            replay_from,
            free: BTreeSet::new(),
            awaiting_checkpoint: BTreeSet::new(),
            rows: BTreeMap::new(),
            pinned: None,
            emptied: BTreeSet::new(),
            unlisted: BTreeSet::new(),
            evicted: BTreeMap::new(),
            current,
            ready: ready.into(),
            preparing: None,
            retry: None,
            removal: None,
            create_failure: None,
            recycle_failure: None,
            retry_at_us: None,
            ready_target: READY_MIN,
            is_awaited: false,
            is_stuck: false,
            recycle_through: SegmentNo(0),
            live,
        };
        for segment in manager.live.keys().copied().collect::<Vec<_>>() {
            manager.reclassify(segment);
        }
        manager
    }

    /// Moves a segment to the appropriate unreferenced set, unless it is current, pinned or still referenced.
    fn reclassify(&mut self, segment: SegmentNo) {
        let is_in_use = Some(segment) == self.current || Some(segment) == self.pinned;
        if is_in_use || self.live.get(&segment) != Some(&0) {
            return;
        }
        match self.rows.get(&segment) {
            Some(0) => {
                self.emptied.insert(segment);
                return;
            }
            Some(_) => return,
            None => {}
        }
        let is_replayed = segment >= self.replay_from;
        if is_replayed { &mut self.awaiting_checkpoint } else { &mut self.free }.insert(segment);
    }

    /// Records that an index entry points at `lsn`.
    pub fn retain(&mut self, lsn: Lsn) {
        let segment = self.geometry.segment(lsn);
        let live = self.live.get_mut(&segment).expect("an indexed segment has been written");
        *live += 1;
        if *live == 1 {
            self.free.remove(&segment);
            self.awaiting_checkpoint.remove(&segment);
        }
    }

    /// Records that an index entry that pointed at `lsn` was removed.
    pub fn release(&mut self, lsn: Lsn) {
        let segment = self.geometry.segment(lsn);
        let live = self.live.get_mut(&segment).expect("a segment is not recycled while retained");
        *live = live.checked_sub(1).expect("every release has a matching retain");
        self.reclassify(segment);
    }

    /// Records that recovery now starts in `segment`, after a checkpoint was committed.
    pub fn set_replay_start(&mut self, segment: SegmentNo) {
        self.replay_from = segment;
        let still_replayed = self.awaiting_checkpoint.split_off(&segment);
        self.free.append(&mut std::mem::replace(&mut self.awaiting_checkpoint, still_replayed));
    }

    /// Pins a segment while its table is being built.
    pub fn pin(&mut self, segment: SegmentNo) {
        assert!(self.pinned.is_none(), "only one table is built at a time");
        self.pinned = Some(segment);
        self.free.remove(&segment);
        self.awaiting_checkpoint.remove(&segment);
    }

    /// Returns whether the table of this segment is being built.
    #[must_use]
    pub fn is_pinned(&self, segment: SegmentNo) -> bool {
        self.pinned == Some(segment)
    }

    /// Unpins the segment whose table was being built.
    pub fn unpin(&mut self) {
        if let Some(segment) = self.pinned.take() {
            self.reclassify(segment);
        }
    }

    /// Sets the number of table rows that point into a segment, after its table was installed or its rows were
    /// recounted.
    pub fn set_rows(&mut self, segment: SegmentNo, rows_count: u64) {
        if let Some(rows) = self.evicted.get_mut(&segment) {
            *rows = rows_count;
            if rows_count == 0 {
                self.evicted.remove(&segment);
            }
            return;
        }
        let is_still_empty = rows_count == 0 && self.rows.get(&segment) == Some(&0);
        self.rows.insert(segment, rows_count);
        // A segment with a table becomes free only after a checkpoint omits it, even if it has no live rows.
        self.free.remove(&segment);
        self.awaiting_checkpoint.remove(&segment);
        // A count can rise again: streams that were lost to corruption return, and their dead rows then appear live.
        // But a segment that is still empty keeps its state, because a checkpoint may be about to free it.
        if !is_still_empty {
            self.emptied.remove(&segment);
            self.unlisted.remove(&segment);
        }
        self.reclassify(segment);
    }

    /// Returns the segments and row counts that a new checkpoint must list, and remembers which empty segments it
    /// omits.
    pub fn begin_checkpoint(&mut self) -> impl Iterator<Item = (SegmentNo, u64)> + '_ {
        self.unlisted = self.emptied.clone();
        self.rows.iter().map(|(segment, rows)| (*segment, *rows)).filter(|(_, rows)| *rows > 0)
    }

    /// Records that the checkpoint has been committed, and that recovery now starts in `segment`.
    pub fn on_checkpoint_committed(&mut self, segment: SegmentNo) {
        for empty in std::mem::take(&mut self.unlisted) {
            self.emptied.remove(&empty);
            self.rows.remove(&empty);
            self.reclassify(empty);
        }
        self.set_replay_start(segment);
    }

    /// Returns the segments that have a table, oldest first, each with its row count.
    pub fn rows(&self) -> impl Iterator<Item = (SegmentNo, u64)> + '_ {
        self.rows.iter().map(|(segment, rows)| (*segment, *rows))
    }

    /// Returns the segments in a range that have a table.
    pub fn indexed_in(&self, range: RangeInclusive<SegmentNo>) -> impl Iterator<Item = SegmentNo> + '_ {
        self.rows.range(range).map(|(segment, _)| *segment)
    }

    /// Returns the segments that rows may point into, both local and evicted, oldest first.
    #[must_use]
    pub fn files(&self) -> Vec<SegmentNo> {
        let mut files: Vec<_> = self.rows.keys().chain(self.evicted.keys()).copied().collect();
        if !self.evicted.is_empty() {
            // This sort merges the two sorted runs in linear time.
            files.sort();
            files.dedup();
        }
        files
    }

    /// Returns the first local segment after `after` that rows point into.
    #[must_use]
    pub fn next_in_use(&self, after: SegmentNo) -> Option<SegmentNo> {
        self.rows.range(SegmentNo(after.0 + 1)..).find(|(_, rows)| **rows > 0).map(|(segment, _)| *segment)
    }

    /// Evicts a segment whose records are in the tier, although rows still point into it. Returns false if it is still
    /// needed locally.
    pub fn evict(&mut self, segment: SegmentNo) -> bool {
        let can_evict = self.can_evict(segment);
        let Some(rows) = self.rows.get_mut(&segment).filter(|_| can_evict) else { return false };
        self.evicted.insert(segment, std::mem::take(rows));
        self.reclassify(segment);
        true
    }

    /// Returns true if only the rows of tables keep a segment.
    #[must_use]
    pub fn can_evict(&self, segment: SegmentNo) -> bool {
        let is_in_use = Some(segment) == self.current || Some(segment) == self.pinned;
        !is_in_use && self.rows.contains_key(&segment) && self.live.get(&segment) == Some(&0)
    }

    /// Returns the evicted segments, each with its row count.
    #[must_use]
    pub const fn evicted(&self) -> &BTreeMap<SegmentNo, u64> {
        &self.evicted
    }

    /// Returns false for a segment that is recycled or evicted. It has no live records that the tier lacks.
    #[must_use]
    pub fn is_local(&self, segment: SegmentNo) -> bool {
        self.contains(segment) && !self.evicted.contains_key(&segment)
    }

    /// Returns whether a segment is evicted and its file has been reused or removed.
    #[must_use]
    pub fn is_only_in_tier(&self, segment: SegmentNo) -> bool {
        let is_being_recycled = self.preparing.iter().chain(&self.retry).any(|it| it.recycled == Some(segment));
        let is_being_removed = self.removal.is_some_and(|removal| removal.segment == segment);
        self.evicted.contains_key(&segment) && !self.contains(segment) && !is_being_recycled && !is_being_removed
    }

    /// Restores the evicted segments from a checkpoint.
    pub fn restore_evicted(&mut self, evicted: BTreeMap<SegmentNo, u64>) {
        self.evicted = evicted;
    }

    /// Returns whether rows that point into a segment are usable, because the segment is local or evicted.
    #[must_use]
    pub fn is_local_or_evicted(&self, segment: SegmentNo) -> bool {
        self.contains(segment) || self.evicted.contains_key(&segment)
    }

    /// Describes the state for the simulator's diagnostics.
    #[must_use]
    pub fn debug_state(&self) -> String {
        let Self {
            live,
            rows,
            current,
            ready,
            awaiting_checkpoint: waiting,
            emptied,
            evicted,
            replay_from,
            segments_max,
            ..
        } = self;
        format!(
            "entries {live:?}, rows {rows:?}, current {current:?}, ready {ready:?}, awaiting checkpoint \
             {waiting:?}, emptied {emptied:?}, evicted {evicted:?}, replay from {replay_from:?}, limit \
             {segments_max}"
        )
    }

    /// Returns whether the segment exists and has been written.
    #[must_use]
    pub fn contains(&self, segment: SegmentNo) -> bool {
        self.live.contains_key(&segment)
    }

    /// Returns whether a segment has been written or prepared, and still has its file.
    #[must_use]
    pub fn has_file(&self, segment: SegmentNo) -> bool {
        self.contains(segment) || self.ready.contains(&segment)
    }

    /// Returns whether an in-memory index entry, or a relocated row without a table, points into a segment.
    #[must_use]
    pub fn is_referenced(&self, segment: SegmentNo) -> bool {
        self.live.get(&segment).is_some_and(|references_count| *references_count > 0)
    }

    /// Returns whether table rows may point into the file of a segment.
    #[must_use]
    pub fn has_rows(&self, segment: SegmentNo) -> bool {
        self.rows.get(&segment).is_some_and(|rows_count| *rows_count > 0)
    }

    /// Returns whether only a checkpoint keeps a segment from being free.
    #[must_use]
    pub fn awaits_checkpoint(&self, segment: SegmentNo) -> bool {
        self.emptied.contains(&segment) || self.awaiting_checkpoint.contains(&segment)
    }

    /// Returns whether the file of a segment may be recycled or deleted.
    #[must_use]
    pub fn is_free(&self, segment: SegmentNo) -> bool {
        self.free.contains(&segment)
    }

    /// Returns the written segments that exist, oldest first.
    pub fn written(&self) -> impl DoubleEndedIterator<Item = SegmentNo> + '_ {
        self.live.keys().copied()
    }

    /// Returns the written segments that exist from `first` on, oldest first.
    pub fn written_from(&self, first: SegmentNo) -> impl Iterator<Item = SegmentNo> + '_ {
        self.live.range(first..).map(|(segment, _)| *segment)
    }

    /// Returns the segment whose preparation is in progress or will be retried.
    #[must_use]
    pub fn being_prepared(&self) -> Option<SegmentNo> {
        self.preparing.or(self.retry).map(|request| request.segment)
    }

    /// Returns the segments that will be written next: the current segment and the prepared ones.
    pub fn to_write(&self) -> impl Iterator<Item = SegmentNo> + '_ {
        self.current.into_iter().chain(self.ready.iter().copied())
    }

    /// Returns whether a prepared segment is available.
    #[must_use]
    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns whether the log writer is waiting for a segment.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        self.is_awaited && !self.has_ready()
    }

    /// Makes the next prepared segment current, and returns it. Returns `None` if none is prepared.
    pub fn advance(&mut self) -> Option<SegmentNo> {
        let Some(next) = self.ready.pop_front() else {
            // The writer has to wait, so keep more segments prepared. Waiting for the very first segment does not
            // count.
            if self.current.is_some() && !std::mem::replace(&mut self.is_awaited, true) {
                self.ready_target = (self.ready_target + 1).min(READY_MAX);
            }
            return None;
        };
        assert!(self.current.is_none_or(|c| c < next), "segments are used in the order of their numbers");
        self.is_awaited = false;
        self.live.insert(next, 0);
        if let Some(before) = self.current.replace(next) {
            self.reclassify(before);
        }
        Some(next)
    }

    /// Returns the oldest segment that exists and was written.
    #[must_use]
    pub fn oldest(&self) -> Option<SegmentNo> {
        self.live.keys().next().copied()
    }

    /// Requests that segments up to `last` be recycled as soon as they are free, whether or not the space is needed.
    pub const fn recycle_through(&mut self, last: SegmentNo) {
        self.recycle_through = last;
    }

    /// Returns the segment that is being written.
    #[must_use]
    pub const fn current(&self) -> Option<SegmentNo> {
        self.current
    }

    /// Returns the number of files that exist or are being created.
    fn segments_count(&self) -> u64 {
        self.kept_count() + u64::from(self.removal.is_some())
    }

    /// Like [`Self::segments_count`], without the file that is being deleted.
    fn kept_count(&self) -> u64 {
        self.live.len() as u64 + self.unwritten_count()
    }

    fn unwritten_count(&self) -> u64 {
        self.ready.len() as u64 + u64::from(self.preparing.is_some()) + u64::from(self.retry.is_some())
    }

    /// Returns the number of written segments that are not free.
    #[must_use]
    pub fn occupied_count(&self) -> u64 {
        (self.live.len() - self.free.len()) as u64
    }

    /// Returns the current limit on segments.
    #[must_use]
    pub const fn segments_max(&self) -> u64 {
        self.segments_max
    }

    /// Returns the lowest limit that leaves `reserve_count` segments to write after the current one. Prepared segments
    /// already have their numbers, so they cannot be given up.
    #[must_use]
    pub fn needed_count(&self, reserve_count: u64) -> u64 {
        self.occupied_count().max(1) + self.unwritten_count().max(reserve_count)
    }

    /// Returns the number of files that the log may have at most after an allowance of nothing, without new spare
    /// segments.
    #[must_use]
    pub fn held_count(&self, reserve_count: u64) -> u64 {
        self.segments_count().max(self.lowest_limit(reserve_count))
    }

    fn lowest_limit(&self, reserve_count: u64) -> u64 {
        self.segments_max.min(self.needed_count(reserve_count))
    }

    /// Moves the limit to `allowed_count`, as far as that takes nothing of the next `reserve_count` segments.
    pub fn set_allowance(&mut self, allowed_count: u64, reserve_count: u64) {
        self.segments_max = allowed_count.max(self.lowest_limit(reserve_count));
        self.allowed_count = allowed_count;
    }

    /// Returns the bytes that the log has or may use beyond its allowance.
    #[must_use]
    pub fn excess_bytes(&self) -> u64 {
        (self.segments_max.max(self.kept_count()) - self.allowed_count) * self.geometry.segment_bytes
    }

    /// Returns the next segment to delete. That is a free one beyond the limit, unless the reserve needs it.
    pub fn remove_surplus(&mut self, now_us: u64, reserve_count: u64) -> Option<SegmentNo> {
        if let Some(removal) = &mut self.removal {
            return removal.retry_at_us.take_if(|at_us| *at_us <= now_us).map(|_| removal.segment);
        }
        if self.kept_count() <= self.segments_max.max(self.needed_count(reserve_count)) {
            return None;
        }
        let segment = self.take_free()?;
        self.removal = Some(Removal { segment, retry_at_us: None });
        Some(segment)
    }

    /// Starts to delete a free segment. Returns false if another deletion is in progress.
    ///
    /// # Panics
    ///
    /// If the segment is not free.
    pub fn begin_removal(&mut self, segment: SegmentNo) -> bool {
        if self.removal.is_some() {
            return false;
        }
        assert!(self.is_free(segment), "only a free segment is deleted");
        self.release_file(segment);
        self.removal = Some(Removal { segment, retry_at_us: None });
        true
    }

    /// Records the end of an attempt to delete a segment. After a failure the file may exist, so it still counts.
    /// Returns the segment.
    pub fn on_removal_ended(&mut self, is_removed: bool, now_us: u64) -> SegmentNo {
        let removal = self.removal.take().expect("a removal was requested");
        self.removal = (!is_removed).then_some(Removal { retry_at_us: Some(now_us + RETRY_US), ..removal });
        removal.segment
    }

    /// Returns the space usage, given that the log ends at `end`.
    #[must_use]
    pub fn usage(&self, end: Lsn) -> SegmentUsage {
        SegmentUsage {
            segments_count: self.segments_count(),
            segments_free_count: (self.free.len() + self.ready.len()) as u64,
            segments_max: self.segments_max,
            free_bytes: self.free_bytes(end),
        }
    }

    /// Returns whether a checkpoint would free any segment. When space is low, that is a reason to write one.
    #[must_use]
    pub fn waits_for_checkpoint(&self) -> bool {
        self.freeable_by_checkpoint(true) > 0
    }

    /// Returns the number of segments that a checkpoint would free. `moves_replay` is true if it would advance the
    /// start of replay.
    #[must_use]
    pub fn freeable_by_checkpoint(&self, moves_replay: bool) -> u64 {
        let waiting = if moves_replay { self.awaiting_checkpoint.len() } else { 0 };
        (waiting + self.emptied.len()) as u64
    }

    /// Sets whether the log is stuck: full of dead data, with no space to relocate the live data. A stuck log may use
    /// the spare segments.
    pub const fn set_stuck(&mut self, is_stuck: bool) {
        self.is_stuck = is_stuck;
    }

    /// Returns the bytes of spare segments that exist because the log was once stuck. They are reserved for the
    /// cleaner.
    #[must_use]
    pub fn spare_bytes(&self) -> u64 {
        self.kept_count().saturating_sub(self.segments_max).min(SPARE_SEGMENTS) * self.geometry.segment_bytes
    }

    /// Returns the bytes of spare segments that could still be created.
    #[must_use]
    pub fn uncreated_spare_bytes(&self) -> u64 {
        if self.cannot_create() { 0 } else { SPARE_SEGMENTS * self.geometry.segment_bytes - self.spare_bytes() }
    }

    /// Returns the next segment to prepare, if one is needed and available.
    pub fn prepare(&mut self, now_us: u64) -> Option<PrepareRequest> {
        self.retry_at_us = self.retry_at_us.filter(|at| now_us < *at);
        if self.preparing.is_some() {
            return None;
        }
        let is_retry_due = self.retry_at_us.is_none();
        let (may_recycle, should_create) = if self.ready.len() < self.ready_target {
            // Even after a failure to create a file, a segment that has become free can be recycled at once.
            (is_retry_due || self.recycle_failure.is_none(), is_retry_due)
        } else {
            // Enough segments are prepared, but after a failure the space counts as free only once an attempt succeeds.
            // If the prepared segments are too few for an append, no write would trigger that attempt, and appends
            // would be rejected forever.
            let is_overdue = self.free.first().is_some_and(|oldest| *oldest <= self.recycle_through);
            (
                is_retry_due && (self.recycle_failure.is_some() || is_overdue),
                is_retry_due && self.create_failure.is_some(),
            )
        };
        let recycled = if may_recycle { self.retry.take().or_else(|| self.recycle()) } else { None };
        self.preparing = recycled.or_else(|| {
            let segments_max = self.segments_max + if self.is_stuck { SPARE_SEGMENTS } else { 0 };
            let may_create = planted!(self.segments_count() < segments_max, SegmentsUnbounded => true);
            (should_create && may_create).then(|| PrepareRequest { segment: self.next_segment_no(), recycled: None })
        });
        self.preparing
    }

    fn recycle(&mut self) -> Option<PrepareRequest> {
        let old = self.take_free()?;
        Some(PrepareRequest { segment: self.next_segment_no(), recycled: Some(old) })
    }

    /// Takes the oldest free segment, whose file is about to be recycled or deleted.
    fn take_free(&mut self) -> Option<SegmentNo> {
        let old = planted!(self.free.first().copied(), RecycledIndexed =>
            self.live.keys().copied().find(|s| *s < self.replay_from && Some(*s) != self.current))?;
        self.release_file(old);
        Some(old)
    }

    fn release_file(&mut self, old: SegmentNo) {
        if self.free.remove(&old) {
            assert!(self.live[&old] == 0 && !self.rows.contains_key(&old), "nothing points into a recycled segment");
            assert!(![self.current, self.pinned].contains(&Some(old)), "a recycled segment is not in use");
            assert!(old < self.replay_from, "recovery does not replay a recycled segment");
        }
        self.live.remove(&old);
    }

    fn next_segment_no(&self) -> SegmentNo {
        let last = self.ready.back().copied().or(self.current);
        SegmentNo(last.map_or(1, |s| s.0 + 1))
    }

    fn take_prepared(&mut self, segment: SegmentNo) -> PrepareRequest {
        let prepare = self.preparing.take().expect("the segment was requested");
        assert_eq!(prepare.segment, segment, "one segment is prepared at a time");
        prepare
    }

    /// Records that a segment has been prepared.
    pub fn on_prepared(&mut self, segment: SegmentNo) {
        let prepare = self.take_prepared(segment);
        *self.failure_slot(prepare) = None;
        self.ready.push_back(segment);
    }

    /// Records that a segment could not be prepared. A recycled file that still exists is retried. Any other request is
    /// dropped.
    pub fn on_prepare_failed(&mut self, segment: SegmentNo, failure: PrepareFailure, now_us: u64) {
        let prepare = self.take_prepared(segment);
        *self.failure_slot(prepare) = Some(failure);
        let file_exists = match failure {
            PrepareFailure::NoSpace | PrepareFailure::Transient => planted!(true, FailedSegmentForgotten => false),
            PrepareFailure::Broken => false,
        };
        self.retry = prepare.recycled.filter(|_| file_exists).map(|_| prepare);
        self.retry_at_us = Some(now_us + RETRY_US);
    }

    const fn failure_slot(&mut self, prepare: PrepareRequest) -> &mut Option<PrepareFailure> {
        match prepare.recycled {
            Some(_) => &mut self.recycle_failure,
            None => &mut self.create_failure,
        }
    }

    /// Returns whether the log is below its limit but cannot create a segment at present.
    #[must_use]
    pub fn cannot_create(&self) -> bool {
        self.is_creation_blocked() && self.segments_count() < self.segments_max
    }

    /// Returns whether the last attempt to create a segment failed, or a recycled file is being retried. That file has
    /// taken the next segment number, so no other segment can be created before it.
    fn is_creation_blocked(&self) -> bool {
        let is_retrying = self.recycle_failure.is_some_and(|failure| failure != PrepareFailure::Broken);
        self.create_failure.is_some() || is_retrying
    }

    /// Returns the time of the next attempt after a failure.
    #[must_use]
    pub fn retry_at_us(&self) -> Option<u64> {
        self.retry_at_us.into_iter().chain(self.removal.and_then(|removal| removal.retry_at_us)).min()
    }

    /// Returns whether preparation is failing for lack of file descriptors or memory. In that case, a lack of free
    /// space does not mean that the log is full.
    #[must_use]
    pub fn is_resource_exhausted(&self) -> bool {
        let may_recycle = self.retry.is_some() || !self.free.is_empty();
        let may_create = self.segments_count() < self.segments_max;
        (may_recycle && self.recycle_failure == Some(PrepareFailure::Transient))
            || (may_create && self.create_failure == Some(PrepareFailure::Transient))
    }

    /// Returns the bytes that can still be written after `end`. This includes segments that can be created or recycled,
    /// unless the last such attempt failed.
    #[must_use]
    pub fn free_bytes(&self, end: Lsn) -> u64 {
        let in_current = match self.current {
            Some(current) => self.geometry.end(current).0.saturating_sub(end.0),
            None => 0,
        };
        let creation_fails = self.create_failure.is_some();
        let recycling_fails = self.recycle_failure.is_some();
        let is_preparing_counted =
            self.preparing.is_some_and(|p| if p.recycled.is_some() { !recycling_fails } else { !creation_fails });
        let recyclable = if recycling_fails { 0 } else { self.free.len() as u64 };
        let creatable =
            if self.is_creation_blocked() { 0 } else { self.segments_max.saturating_sub(self.segments_count()) };
        let segments = self.ready.len() as u64 + u64::from(is_preparing_counted) + recyclable + creatable;
        in_current + segments * self.geometry.segment_bytes
    }
}

/// Number of segments by which a stuck log may exceed its limit.
pub const SPARE_SEGMENTS: u64 = 2;
/// Bounds on the number of segments that are kept prepared.
const READY_MIN: usize = 2;
const READY_MAX: usize = 8;
/// Delay after a failed preparation or removal, in microseconds.
const RETRY_US: u64 = 1_000_000;

#[cfg(test)]
#[path = "segments_tests.rs"]
mod tests;
