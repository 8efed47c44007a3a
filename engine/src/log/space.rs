//! Which segments exist, which hold something that somebody needs, and where the next one comes from.
//!
//! A segment is free when no index entry and no row of a table points into it and recovery would not replay it; free segments
//! are recycled under a new number. What rows hold is counted when somebody goes through them, and believed until then. A start
//! does not count rows: so a segment whose last row is dead stays until a checkpoint is in force that does not list it. Bounded by `segments_max`: when all of them are needed the log is full, appends are refused, and
//! what makes room (trims, deletes, expiry) still finds the reserve.
//!
//! Nothing here takes longer when there are more segments: an append asks for the room that is left.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use model::mutation::{Mutation, planted};

use crate::log::{Geometry, Lsn, SegmentNo};

/// The segments of one log.
#[derive(Debug)]
pub struct Space {
    geometry: Geometry,
    segments_max: u64,
    /// Recovery would begin in this segment: those before it are not replayed.
    replay_from: SegmentNo,
    /// Index entries that point into each segment that exists and was written.
    live: BTreeMap<SegmentNo, u64>,
    /// Of those without an entry, but for the current one: the ones that recovery would not replay.
    free: BTreeSet<SegmentNo>,
    /// And the ones that it would.
    waiting: BTreeSet<SegmentNo>,
    /// Rows of tables that point into each segment that has a table, as far as known: there are no more.
    rows: BTreeMap<SegmentNo, u64>,
    /// Its table is being made: rows will point into it, whatever dies meanwhile.
    pinned: Option<SegmentNo>,
    /// Segments that have a table and nothing that points into them, which the checkpoint in force lists, or is older than.
    emptied: BTreeSet<SegmentNo>,
    /// Those of them that the checkpoint in the making does not list.
    unlisted: BTreeSet<SegmentNo>,
    /// Segments whose records are in the tier, with the rows that point into them: their files were let go of, and may be gone.
    elsewhere: BTreeMap<SegmentNo, u64>,
    /// The one being written.
    current: Option<SegmentNo>,
    /// Prepared and empty, in order.
    ready: VecDeque<SegmentNo>,
    /// Being prepared. One at a time, so that numbers are used in order.
    preparing: Option<Prepare>,
    /// One that could not be prepared, whose recycled file is still there: it is tried again before any other.
    again: Option<Prepare>,
    /// Why the last attempt to make a new file failed: until one succeeds, no new file counts as room.
    making_failed: Option<PrepareFailure>,
    /// The same of recycled files.
    recycling_failed: Option<PrepareFailure>,
    /// Nothing is tried before this time, after a failure.
    retry_at_us: Option<u64>,
    /// How many to keep ready; grows when the writer had to wait.
    ahead: usize,
    /// The writer waits for a segment.
    is_awaited: bool,
    /// There may be [`SPARE_SEGMENTS`] more than there may.
    is_stuck: bool,
    /// Free segments up to this one are recycled even if enough segments are ready.
    recycle_through: SegmentNo,
}

/// A segment to prepare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prepare {
    /// Its number.
    pub segment: SegmentNo,
    /// The free segment it is made of.
    pub recycled: Option<SegmentNo>,
}

/// How much of the space is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Segments that exist.
    pub segments_count: u64,
    /// Those of them that hold nothing anybody needs.
    pub segments_free_count: u64,
    /// Segments that may exist.
    pub segments_max: u64,
    /// See [`Space::room_bytes`].
    pub room_bytes: u64,
}

/// Why a segment could not be prepared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrepareFailure {
    /// The file system has no room. A recycled file is still there.
    NoSpace,
    /// The system is short of descriptors or memory. A recycled file is still there.
    NotNow,
    /// Its file is of no use, and gone if it could be removed.
    Broken,
}

impl Space {
    /// The space of a log of which `written` segments exist, the last of them current, and `ready` ones behind them.
    /// Recovery would begin in `replay_from`.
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
        let mut space = Self {
            geometry,
            segments_max,
            replay_from,
            free: BTreeSet::new(),
            waiting: BTreeSet::new(),
            rows: BTreeMap::new(),
            pinned: None,
            emptied: BTreeSet::new(),
            unlisted: BTreeSet::new(),
            elsewhere: BTreeMap::new(),
            current,
            ready: ready.into(),
            preparing: None,
            again: None,
            making_failed: None,
            recycling_failed: None,
            retry_at_us: None,
            ahead: AHEAD_MIN,
            is_awaited: false,
            is_stuck: false,
            recycle_through: SegmentNo(0),
            live,
        };
        for segment in space.live.keys().copied().collect::<Vec<_>>() {
            space.note_empty(segment);
        }
        space
    }

    /// Nothing points into this segment any more, or it is no longer the current one.
    fn note_empty(&mut self, segment: SegmentNo) {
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
        if is_replayed { &mut self.waiting } else { &mut self.free }.insert(segment);
    }

    /// An index entry points at `lsn` now.
    pub fn retain(&mut self, lsn: Lsn) {
        let segment = self.geometry.segment(lsn);
        let live = self.live.get_mut(&segment).expect("what is indexed was written");
        *live += 1;
        if *live == 1 {
            self.free.remove(&segment);
            self.waiting.remove(&segment);
        }
    }

    /// An index entry that pointed at `lsn` is gone.
    pub fn release(&mut self, lsn: Lsn) {
        let segment = self.geometry.segment(lsn);
        let live = self.live.get_mut(&segment).expect("a segment is not recycled while retained");
        *live = live.checked_sub(1).expect("every release has its retain");
        self.note_empty(segment);
    }

    /// A checkpoint is in force: recovery would begin in `segment`.
    pub fn replay_from(&mut self, segment: SegmentNo) {
        self.replay_from = segment;
        let still = self.waiting.split_off(&segment);
        self.free.append(&mut std::mem::replace(&mut self.waiting, still));
    }

    /// The table of a segment is being made.
    pub fn pin(&mut self, segment: SegmentNo) {
        assert!(self.pinned.is_none(), "one table is made at a time");
        self.pinned = Some(segment);
        self.free.remove(&segment);
        self.waiting.remove(&segment);
    }

    /// Whether the table of this segment is being made.
    #[must_use]
    pub fn is_pinned(&self, segment: SegmentNo) -> bool {
        self.pinned == Some(segment)
    }

    /// No table is being made any more.
    pub fn unpin(&mut self) {
        if let Some(segment) = self.pinned.take() {
            self.note_empty(segment);
        }
    }

    /// So many rows of tables point into a segment: its table is in force, or they were counted again.
    pub fn set_rows(&mut self, segment: SegmentNo, rows_count: u64) {
        if let Some(rows) = self.elsewhere.get_mut(&segment) {
            *rows = rows_count;
            if rows_count == 0 {
                self.elsewhere.remove(&segment);
            }
            return;
        }
        let is_still_empty = rows_count == 0 && self.rows.get(&segment) == Some(&0);
        self.rows.insert(segment, rows_count);
        // With a table it is free only once a checkpoint does not list it, though nothing of it be left.
        self.free.remove(&segment);
        self.waiting.remove(&segment);
        // Streams that were lost to damage come back, and rows that nobody needs any more look as if they did. But a checkpoint may be about to free
        // what was counted again and is as empty as before.
        if !is_still_empty {
            self.emptied.remove(&segment);
            self.unlisted.remove(&segment);
        }
        self.note_empty(segment);
    }

    /// Begins the list of a checkpoint: segments with rows that point into them, and how many.
    pub fn list_rows(&mut self) -> impl Iterator<Item = (SegmentNo, u64)> + '_ {
        self.unlisted = self.emptied.clone();
        self.rows.iter().map(|(segment, rows)| (*segment, *rows)).filter(|(_, rows)| *rows > 0)
    }

    /// The checkpoint whose list was begun is in force, and says that recovery would begin in `segment`.
    pub fn listed(&mut self, segment: SegmentNo) {
        for empty in std::mem::take(&mut self.unlisted) {
            self.emptied.remove(&empty);
            self.rows.remove(&empty);
            self.note_empty(empty);
        }
        self.replay_from(segment);
    }

    /// Segments with rows that point into them, but for those that are written, oldest first, and how many.
    pub fn rows(&self) -> impl Iterator<Item = (SegmentNo, u64)> + '_ {
        self.rows.iter().map(|(segment, rows)| (*segment, *rows))
    }

    /// Segments that rows may point into, oldest first: those that are there, and those whose records are elsewhere.
    #[must_use]
    pub fn files(&self) -> Vec<SegmentNo> {
        let mut files: Vec<_> = self.rows.keys().chain(self.elsewhere.keys()).copied().collect();
        if !self.elsewhere.is_empty() {
            files.sort_unstable();
            files.dedup();
        }
        files
    }

    /// The next segment behind this one that rows point into, and that is there for them.
    #[must_use]
    pub fn next_in_use(&self, behind: SegmentNo) -> Option<SegmentNo> {
        self.rows.range(SegmentNo(behind.0 + 1)..).find(|(_, rows)| **rows > 0).map(|(segment, _)| *segment)
    }

    /// Lets go of a segment whose records are elsewhere, too, though rows point into it; false when something else needs it.
    pub fn let_go(&mut self, segment: SegmentNo) -> bool {
        let is_in_use = Some(segment) == self.current || Some(segment) == self.pinned;
        let Some(rows) = self.rows.get_mut(&segment).filter(|_| !is_in_use && self.live.get(&segment) == Some(&0))
        else {
            return false;
        };
        self.elsewhere.insert(segment, std::mem::take(rows));
        self.note_empty(segment);
        true
    }

    /// Segments whose records are elsewhere, with the rows that point into them.
    #[must_use]
    pub const fn elsewhere(&self) -> &BTreeMap<SegmentNo, u64> {
        &self.elsewhere
    }

    /// The same, as a checkpoint has it.
    pub fn hold_elsewhere(&mut self, elsewhere: BTreeMap<SegmentNo, u64>) {
        self.elsewhere = elsewhere;
    }

    /// Whether rows that point into a segment are good for something: it is there, or elsewhere.
    #[must_use]
    pub fn knows(&self, segment: SegmentNo) -> bool {
        self.has(segment) || self.elsewhere.contains_key(&segment)
    }

    /// What it holds, in words for the simulator.
    #[must_use]
    pub fn doing(&self) -> String {
        let Self { live, rows, current, ready, waiting, emptied, elsewhere, replay_from, segments_max, .. } = self;
        format!(
            "entries {live:?}, rows {rows:?}, current {current:?}, ready {ready:?}, waiting {waiting:?}, emptied {emptied:?}, \
             elsewhere {elsewhere:?}, replay from {replay_from:?}, {segments_max} at most"
        )
    }

    /// Whether the segment exists and was written.
    #[must_use]
    pub fn has(&self, segment: SegmentNo) -> bool {
        self.live.contains_key(&segment)
    }

    /// The segments that will be written next: the current one, and those that are ready.
    pub fn to_write(&self) -> impl Iterator<Item = SegmentNo> + '_ {
        self.current.into_iter().chain(self.ready.iter().copied())
    }

    /// Whether a segment is prepared and empty.
    #[must_use]
    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Whether the writer waits for a segment.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        self.is_awaited && !self.has_ready()
    }

    /// Takes the next ready segment into use; `None` when none is ready.
    pub fn advance(&mut self) -> Option<SegmentNo> {
        let Some(next) = self.ready.pop_front() else {
            // The writer waits: keep more ready from now on. That the first one has to be made says nothing.
            if self.current.is_some() && !std::mem::replace(&mut self.is_awaited, true) {
                self.ahead = (self.ahead + 1).min(AHEAD_MAX);
            }
            return None;
        };
        assert!(self.current.is_none_or(|c| c < next), "segments are used in the order of their numbers");
        self.is_awaited = false;
        self.live.insert(next, 0);
        if let Some(before) = self.current.replace(next) {
            self.note_empty(before);
        }
        Some(next)
    }

    /// Returns the oldest segment that exists and was written.
    #[must_use]
    pub fn oldest(&self) -> Option<SegmentNo> {
        self.live.keys().next().copied()
    }

    /// Has the segments up to `last` recycled as soon as they are free, whether or not the space is needed.
    pub const fn recycle_through(&mut self, last: SegmentNo) {
        self.recycle_through = last;
    }

    /// The segment being written.
    #[must_use]
    pub const fn current(&self) -> Option<SegmentNo> {
        self.current
    }

    fn exist_count(&self) -> u64 {
        let in_hand = u64::from(self.preparing.is_some()) + u64::from(self.again.is_some());
        (self.live.len() + self.ready.len()) as u64 + in_hand
    }

    /// How much of it is used, with the log's end at `end`.
    #[must_use]
    pub fn usage(&self, end: Lsn) -> Usage {
        Usage {
            segments_count: self.exist_count(),
            segments_free_count: (self.free.len() + self.ready.len()) as u64,
            segments_max: self.segments_max,
            room_bytes: self.room_bytes(end),
        }
    }

    /// Whether some segments would be free if recovery began later: reason enough for a checkpoint when space is tight.
    #[must_use]
    pub fn waits_for_checkpoint(&self) -> bool {
        self.frees_by_checkpoint(true) > 0
    }

    /// How many segments a checkpoint would free; `moves_replay` when recovery would begin later with it.
    #[must_use]
    pub fn frees_by_checkpoint(&self, moves_replay: bool) -> u64 {
        let waiting = if moves_replay { self.waiting.len() } else { 0 };
        (waiting + self.emptied.len()) as u64
    }

    /// Whether the log is full of what is dead, and has no room to move away what lives among it: then it may have some more.
    pub const fn stuck(&mut self, is_stuck: bool) {
        self.is_stuck = is_stuck;
    }

    /// Bytes of segments that it has beyond its maximum since it was stuck once: they are there for moving, not for data.
    #[must_use]
    pub fn spare_bytes(&self) -> u64 {
        self.exist_count().saturating_sub(self.segments_max).min(SPARE_SEGMENTS) * self.geometry.segment_bytes
    }

    /// Bytes of those that it has not, and would get.
    #[must_use]
    pub fn unmade_spare_bytes(&self) -> u64 {
        if self.cannot_make() { 0 } else { SPARE_SEGMENTS * self.geometry.segment_bytes - self.spare_bytes() }
    }

    /// The next segment to prepare, if one is wanted and can be had.
    pub fn prepare(&mut self, now_us: u64) -> Option<Prepare> {
        self.retry_at_us = self.retry_at_us.filter(|at| now_us < *at);
        if self.preparing.is_some() {
            return None;
        }
        let is_time = self.retry_at_us.is_none();
        let (recycles, makes) = if self.ready.len() < self.ahead {
            // What failed to be made anew may still be had from a segment that has come free meanwhile.
            (is_time || self.recycling_failed.is_none(), is_time)
        } else {
            // Enough are ready, but what failed is no room until an attempt succeeds. Where those are too few for an append,
            // nothing is written that would want more: without an attempt, appends would be refused for ever.
            let is_overdue = self.free.first().is_some_and(|oldest| *oldest <= self.recycle_through);
            (is_time && (self.recycling_failed.is_some() || is_overdue), is_time && self.making_failed.is_some())
        };
        let recycled = if recycles { self.again.take().or_else(|| self.recycle()) } else { None };
        self.preparing = recycled.or_else(|| {
            let segments_max = self.segments_max + if self.is_stuck { SPARE_SEGMENTS } else { 0 };
            let may_make = planted!(self.exist_count() < segments_max, SegmentsUnbounded => true);
            (makes && may_make).then(|| Prepare { segment: self.next(), recycled: None })
        });
        self.preparing
    }

    fn recycle(&mut self) -> Option<Prepare> {
        let indexed = || self.live.keys().copied().find(|s| *s < self.replay_from && Some(*s) != self.current);
        let old = planted!(self.free.first().copied(), RecycledIndexed => indexed())?;
        self.free.remove(&old);
        self.live.remove(&old);
        Some(Prepare { segment: self.next(), recycled: Some(old) })
    }

    fn next(&self) -> SegmentNo {
        let last = self.ready.back().copied().or(self.current);
        SegmentNo(last.map_or(1, |s| s.0 + 1))
    }

    fn take_prepared(&mut self, segment: SegmentNo) -> Prepare {
        let prepare = self.preparing.take().expect("what is prepared was asked for");
        assert_eq!(prepare.segment, segment, "one segment is prepared at a time");
        prepare
    }

    /// A segment was prepared.
    pub fn prepared(&mut self, segment: SegmentNo) {
        let prepare = self.take_prepared(segment);
        *self.failed(prepare) = None;
        self.ready.push_back(segment);
    }

    /// A segment could not be prepared. A recycled one that is still there is tried again, another is forgotten.
    pub fn prepare_failed(&mut self, segment: SegmentNo, why: PrepareFailure, now_us: u64) {
        let prepare = self.take_prepared(segment);
        if Mutation::FailedSegmentUsed.is_on() {
            self.ready.push_back(segment);
        }
        *self.failed(prepare) = Some(why);
        let is_there = match why {
            PrepareFailure::NoSpace | PrepareFailure::NotNow => !Mutation::FailedSegmentForgotten.is_on(),
            PrepareFailure::Broken => false,
        };
        self.again = prepare.recycled.filter(|_| is_there).map(|_| prepare);
        self.retry_at_us = Some(now_us + RETRY_US);
    }

    const fn failed(&mut self, prepare: Prepare) -> &mut Option<PrepareFailure> {
        match prepare.recycled {
            Some(_) => &mut self.recycling_failed,
            None => &mut self.making_failed,
        }
    }

    /// Whether the log may have more segments, but the last attempt to make one failed.
    #[must_use]
    pub fn cannot_make(&self) -> bool {
        self.making_failed.is_some() && self.exist_count() < self.segments_max
    }

    /// When to try to prepare again, after a failure.
    #[must_use]
    pub const fn retry_at_us(&self) -> Option<u64> {
        self.retry_at_us
    }

    /// Whether segments that could be had fail for want of descriptors or memory: then a lack of room says nothing about the
    /// log.
    #[must_use]
    pub fn is_short_of_means(&self) -> bool {
        let may_recycle = self.again.is_some() || !self.free.is_empty();
        let may_make = self.exist_count() < self.segments_max;
        (may_recycle && self.recycling_failed == Some(PrepareFailure::NotNow))
            || (may_make && self.making_failed == Some(PrepareFailure::NotNow))
    }

    /// Bytes that can still be written behind `end`, those that need a new or recycled segment included, unless the last
    /// attempt to have one failed: then only what is ready is there for sure.
    #[must_use]
    pub fn room_bytes(&self, end: Lsn) -> u64 {
        let in_current = match self.current {
            Some(current) => self.geometry.end(current).0.saturating_sub(end.0),
            None => 0,
        };
        let (making_fails, recycling_fails) = (self.making_failed.is_some(), self.recycling_failed.is_some());
        let coming =
            self.preparing.is_some_and(|p| if p.recycled.is_some() { !recycling_fails } else { !making_fails });
        let recyclable = if recycling_fails { 0 } else { self.free.len() as u64 };
        let makeable = if making_fails { 0 } else { self.segments_max.saturating_sub(self.exist_count()) };
        let segments = self.ready.len() as u64 + u64::from(coming) + recyclable + makeable;
        in_current + segments * self.geometry.segment_bytes
    }
}

/// Segments that a log may have beyond its maximum when it is stuck.
pub const SPARE_SEGMENTS: u64 = 2;
/// How many segments are kept ready at least and at most.
const AHEAD_MIN: usize = 2;
const AHEAD_MAX: usize = 8;
/// Pause after a segment could not be prepared.
const RETRY_US: u64 = 1_000_000;

#[cfg(test)]
#[path = "space_tests.rs"]
mod tests;
