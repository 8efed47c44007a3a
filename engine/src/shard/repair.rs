//! The repair of corrupt records (docs/contributors/design/recovery.md#corruption).
//!
//! A read that finds a corrupt copy lists its range here. The shard then makes *attempts*, with growing pauses, until
//! the range is readable everywhere that it should be, marked as lost, or deleted. An attempt reads the copies in turn:
//!
//! ```text
//! tier, if uploaded -- intact --> disk -- intact --> repaired
//!   |                              |-- corrupt, but in the tier --> verify the segment's chunks, and evict it
//!   | corrupt                      | corrupt
//!   v                              v
//! all copies -- found --> the cleaner rewrites the segment, or the leader uploads the records
//!            -- holes --> named for the operator
//! ```
//!
//! With a tier, a range counts as repaired only once the tier has it, and its segment is not evicted before. A
//! corrupt or missing chunk is [reported](chunk_reports) and repaired as a whole, however many ranges it has. Records
//! that no chunk names get a supplement.

pub(crate) mod chunk_pass;
pub(crate) mod chunk_reports;
pub(crate) mod inspector;
pub(crate) mod loss;
pub(crate) mod salvage;
pub(crate) mod scrubber;

use std::collections::BTreeSet;
use std::ops::Range;

use model::{BasinId, GroupId, StreamId, StreamName};
use table::Row;
use tiering::ChunkId;

use crate::event::Now;
use crate::format::codec::{Malformed, Reader, Writer};
use crate::log::{Lsn, SegmentNo};
use crate::shard::groups::Groups;
use crate::shard::groups::step::Step;
use crate::shard::log::Log;
use crate::shard::read::search::Hole;
use crate::shard::repair::chunk_pass::ChunkPass;
use crate::shard::repair::chunk_reports::{ChunkKey, ChunkReports, Progress};
use crate::stream::index::IndexEntry;
use crate::stream::span::RecordSpan;

/// Consecutive records of a stream, of which at least one is corrupt or unreadable in the local log or in the tier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptRange {
    /// The basin of the stream.
    pub basin: BasinId,
    /// The name of the stream.
    pub stream: StreamName,
    /// The sequence numbers of the records.
    pub seq_nums: Range<u64>,
    /// The segment that holds them, or `None` if they are only in the tier.
    pub segment: Option<SegmentNo>,
    /// The copy in which the corruption was found.
    pub found_in: FoundIn,
    /// The progress of the repair.
    pub state: RepairState,
    /// Exactly the records of which the latest attempt has found no intact copy.
    pub holes: Vec<Range<u64>>,
}

/// The copy in which a [`CorruptRange`] was found. The other copies may be intact.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FoundIn {
    /// A segment of the local log.
    Disk,
    /// The tier.
    Tier,
    /// An index table, which has lost the rows of the records.
    Index,
    /// The range was found before the last start, and the saved list does not name the copy.
    Unknown,
}

/// The progress of the repair of a [`CorruptRange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepairState {
    /// No attempt has ended yet, or an intact copy is being written.
    Pending,
    /// The tier has the records, and the corrupt segment waits for its eviction.
    InTier,
    /// A replica has the records, but the tier lacks them.
    MissingFromTier,
    /// Some records have no intact copy, unless a replica that has not responded has one.
    Unanswered,
    /// Some records have no intact copy.
    NoCopy,
    /// The records are readable again.
    Repaired,
}

/// Records, and their place in the local log unless they are only in the tier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RecordLocation {
    pub(crate) records: RecordSpan,
    pub(crate) local: Option<LocalCopy>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LocalCopy {
    pub(crate) segment: SegmentNo,
    /// The end of the records in the log.
    end: Lsn,
}

/// The corrupt ranges that a shard has found, oldest first.
///
/// At most [`RANGES_MAX`] are listed. A further one is counted, and its reads use the other copies. It is repaired
/// with its segment, or when a read or the scrubber finds it again.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    ranges: Vec<ListedRange>,
    pub(crate) chunks: ChunkReports,
    pub(crate) passes: Vec<ChunkPass>,
    last_id: u64,
    /// Grows with every change that the operator can see.
    version: u64,
    unrepaired_count: u64,
    /// The time of the next [`Self::review`]. `None` while nothing is listed.
    review_at_us: Option<u64>,
}

#[derive(Debug)]
struct ListedRange {
    id: u64,
    location: RecordLocation,
    found_in: FoundIn,
    state: RepairState,
    holes: Vec<Range<u64>>,
    /// See [`AttemptResult::is_tier_settled`].
    is_tier_settled: bool,
    /// The time of the next attempt. A repaired range leaves the list then.
    due_us: u64,
    pause_us: u64,
}

/// The findings of an attempt.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AttemptResult<'a> {
    pub(crate) state: RepairState,
    pub(crate) holes: &'a [Hole],
    /// True if the attempt began after the upload of the range, and found no copy of a record that the tier lacks.
    pub(crate) is_tier_settled: bool,
}

impl AttemptResult<'_> {
    pub(crate) const fn without_holes(state: RepairState) -> Self {
        Self { state, holes: &[], is_tier_settled: matches!(state, RepairState::InTier | RepairState::Repaired) }
    }
}

impl ListedRange {
    fn is_in(&self, segment: SegmentNo) -> bool {
        self.location.local.is_some_and(|local| local.segment == segment)
    }

    /// Returns true if the range's segment has been freed without a tier. Erasure relocates a hole with its row.
    fn has_moved(&self, step: &Step<'_>) -> bool {
        !step.cx.config.has_tier && self.location.local.is_some() && self.location.segment_in(step.log).is_none()
    }

    /// Returns true if the range has holes, and a trim has removed them all.
    fn are_holes_trimmed(&self, groups: &Groups) -> bool {
        let RecordSpan { group, stream, .. } = self.location.records;
        let Some(stream) = groups.applied_stream(group, stream) else { return false };
        self.holes.last().is_some_and(|last| last.end <= stream.trim_point)
    }
}

impl RecordSpan {
    /// Returns true if some of the records are marked as lost.
    pub(crate) fn has_lost_records(&self, groups: &Groups) -> bool {
        let stream = groups.applied_stream(self.group, self.stream);
        stream.is_some_and(|stream| groups.owner_of(self.group, stream).lost.count_in(&self.seq_nums) > 0)
    }

    fn is_retained(&self, groups: &Groups) -> bool {
        groups
            .applied_stream(self.group, self.stream)
            .is_some_and(|stream| stream.trim_point < self.seq_nums.end && self.seq_nums.start < stream.tail.seq_num)
    }
}

impl RecordLocation {
    pub(crate) fn of_row(step: &Step<'_>, row: &Row) -> Self {
        let entry = IndexEntry::from_row(row, step.log.geometry());
        Self { records: RecordSpan::of_row(row), local: LocalCopy::of(step, &entry) }
    }

    /// Returns true if the tier has the records, unless they are corrupt there or an upload has left them out.
    pub(crate) fn is_uploaded(&self, step: &Step<'_>) -> bool {
        let Some(slot) = step.groups.slot(self.records.group).filter(|_| step.cx.config.has_tier) else { return false };
        self.local.is_none_or(|local| step.groups[slot].uploads.pending.is_uploaded_to(local.end))
    }

    /// Returns the segment of the records, unless it has been evicted or freed.
    pub(crate) fn segment_in(&self, log: &Log) -> Option<SegmentNo> {
        self.local.map(|local| local.segment).filter(|segment| log.segments().is_local(*segment))
    }
}

impl LocalCopy {
    pub(crate) fn of(step: &Step<'_>, entry: &IndexEntry) -> Option<Self> {
        let log = &step.log;
        // Without a tier, a row of bare headers is no placeholder. Erasure has put `LOST` frames in its place.
        let is_local = if step.cx.config.has_tier { !log.is_evicted(entry) } else { log.has_frames_at(entry.lsn) };
        is_local.then(|| Self { segment: log.geometry().segment(entry.lsn), end: entry.end() })
    }
}

impl Repairs {
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    pub(crate) const fn unrepaired_count(&self) -> u64 {
        self.unrepaired_count
    }

    pub(crate) const fn review_at_us(&self) -> Option<u64> {
        self.review_at_us
    }

    pub(crate) fn describe(&self, groups: &Groups) -> Vec<CorruptRange> {
        let describe = |ListedRange { location, found_in, state, holes, .. }: &ListedRange| {
            let RecordSpan { group, stream, seq_nums } = location.records.clone();
            let owner = groups.owner_of(group, groups.applied_stream(group, stream)?);
            let segment = location.local.map(|local| local.segment);
            let holes = holes.clone();
            Some(CorruptRange {
                basin: owner.basin,
                stream: owner.name.clone(),
                seq_nums,
                segment,
                found_in: *found_in,
                state: *state,
                holes,
            })
        };
        self.ranges.iter().filter_map(describe).collect()
    }

    /// Adds a range that is corrupt in the local log, unless it is listed.
    pub(crate) fn list(&mut self, step: &Step<'_>, found: RecordLocation) {
        self.list_found_in(step, found, FoundIn::Disk);
    }

    /// Adds a range that is corrupt or missing in the tier, unless it is listed.
    pub(crate) fn list_in_tier(&mut self, step: &Step<'_>, found: RecordLocation) {
        self.list_found_in(step, found, FoundIn::Tier);
    }

    fn list_found_in(&mut self, step: &Step<'_>, found: RecordLocation, found_in: FoundIn) {
        // A hole in the tier can span several segments, and each is kept only for a range of its own.
        let is_same = |listed: &ListedRange| {
            listed.location.records.overlaps(&found.records)
                && found.segment_in(step.log).is_none_or(|segment| listed.is_in(segment) || listed.has_moved(step))
        };
        if let Some(at) = self.ranges.iter().position(is_same) {
            if found.segment_in(step.log).is_some() && self.ranges[at].has_moved(step) {
                self.ranges[at].location.local = found.local;
            }
            if found_in == FoundIn::Disk && self.ranges[at].found_in == FoundIn::Tier {
                // Both copies are corrupt, and the operator must learn of the disk too.
                self.ranges[at].found_in = found_in;
                self.version += 1;
            }
            // Reads still use an evicted segment until it is recycled.
            let is_evicted = found.local.is_some() && found.segment_in(step.log).is_none();
            if self.ranges[at].state != RepairState::Repaired || is_evicted {
                return;
            }
            self.ranges.remove(at);
        }
        self.add(found, found_in);
    }

    fn add(&mut self, location: RecordLocation, found_in: FoundIn) {
        if self.ranges.len() == RANGES_MAX {
            self.ranges.retain(|range| range.state != RepairState::Repaired);
        }
        if self.ranges.len() < RANGES_MAX {
            self.last_id += 1;
            let state = RepairState::Pending;
            self.ranges.push(ListedRange {
                id: self.last_id,
                location,
                found_in,
                state,
                holes: Vec::new(),
                is_tier_settled: false,
                due_us: 0,
                pause_us: 0,
            });
            self.on_changed();
        }
    }

    /// Adds the report of a corrupt chunk. Returns false if that has changed nothing.
    pub(crate) fn report_chunk(&mut self, key: ChunkKey) -> bool {
        let is_new = self.chunks.insert(key);
        if is_new {
            self.on_changed();
        }
        is_new
    }

    /// Drops the report of a chunk that has proved intact.
    pub(crate) fn withdraw_report(&mut self, key: ChunkKey) {
        self.chunks.remove(key);
        self.on_changed();
    }

    /// Records the findings of a pass over a chunk.
    pub(crate) fn end_pass(&mut self, now: Now, pass: &ChunkPass, progress: Option<Progress>) {
        let was_pending = self.chunks.is_pending(pass.key());
        self.chunks.end_pass(now, pass.key(), pass.due.term, progress);
        if was_pending && !self.chunks.is_pending(pass.key()) {
            self.retry_ranges(pass.due.group);
        }
        self.review_at_us = Some(0);
    }

    /// Returns true if a range waits for its repair and includes some of `records`.
    pub(crate) fn is_listed(&self, records: &RecordSpan) -> bool {
        self.unrepaired().any(|range| range.location.records.overlaps(records))
    }

    /// Drops the ranges that need no more attention, if a review is due. Returns false if none is due.
    pub(crate) fn review(&mut self, step: &Step<'_>) -> bool {
        if self.review_at_us.is_none_or(|at_us| step.now.mono_us < at_us) {
            return false;
        }
        for group in self.chunks.review(step) {
            self.retry(group);
            self.on_changed();
        }
        let before = self.unrepaired_count;
        let listed_count = self.ranges.len();
        self.ranges.retain(|range| {
            range.location.records.is_retained(step.groups)
                && (range.state != RepairState::Repaired || step.now.mono_us < range.due_us)
        });
        let mut has_changed = self.ranges.len() < listed_count;
        for range in self.ranges.iter_mut().filter(|range| range.are_holes_trimmed(step.groups)) {
            range.state = RepairState::Pending;
            range.holes.clear();
            range.is_tier_settled = false;
            range.due_us = 0;
            has_changed = true;
            self.chunks.hurry(|(group, _)| group == range.location.records.group);
        }
        if has_changed {
            self.on_changed();
        }
        if self.unrepaired_count < before {
            // The deleted records may have been the last holes of a chunk.
            self.chunks.hurry(|_| true);
        }
        let is_idle = self.ranges.is_empty() && self.chunks.is_empty() && self.passes.is_empty();
        self.review_at_us = (!is_idle).then_some(step.now.mono_us + REVIEW_US);
        true
    }

    /// Returns the range whose attempt has been due for the longest time, with its ID.
    pub(crate) fn next_due(&self, now: Now) -> Option<(u64, RecordLocation)> {
        let range = self.unrepaired().filter(|range| range.due_us <= now.mono_us).min_by_key(|range| range.due_us)?;
        Some((range.id, range.location.clone()))
    }

    /// Makes the repairs of a group due, because records have been marked as lost or a chunk has
    /// been replaced.
    pub(crate) fn retry(&mut self, group: GroupId) {
        self.chunks.hurry(|(other, _)| other == group);
        self.retry_ranges(group);
    }

    fn retry_ranges(&mut self, group: GroupId) {
        for range in self.ranges.iter_mut().filter(|range| range.state != RepairState::Repaired) {
            if range.location.records.group == group {
                range.due_us = 0;
                self.review_at_us = Some(0);
            }
        }
    }

    /// Extends a range to `seq_nums`, which an attempt has found corrupt, and drops the ranges that it then covers.
    pub(crate) fn widen(&mut self, id: u64, seq_nums: Range<u64>) {
        let Some(range) = self.ranges.iter_mut().find(|range| range.id == id) else { return };
        range.location.records.seq_nums = seq_nums;
        let wide = range.location.records.clone();
        let is_covered = |other: &RecordLocation| {
            let Range { start, end } = other.records.seq_nums;
            other.local.is_none()
                && other.records.overlaps(&wide)
                && wide.seq_nums.start <= start
                && end <= wide.seq_nums.end
        };
        self.ranges.retain(|range| range.id == id || !is_covered(&range.location));
    }

    /// Records the result of an attempt, and schedules the next one.
    pub(crate) fn end_attempt(&mut self, step: &Step<'_>, id: u64, result: AttemptResult<'_>) {
        let AttemptResult { state, holes, is_tier_settled } = result;
        let Some(at) = self.ranges.iter().position(|range| range.id == id) else { return };
        let range = &mut self.ranges[at];
        let holes = merged(holes.iter().map(|hole| hole.seq_nums.clone()));
        let has_changed = (range.state, &range.holes) != (state, &holes);
        let has_lost_records = range.location.records.has_lost_records(step.groups);
        // A full log may be waiting for the next attempt (see `Self::may_give_up`), or a mark has overtaken this one.
        let may_pause_long = (is_tier_settled || !step.cx.config.has_tier) && !has_lost_records;
        range.pause_us = match state {
            RepairState::Repaired => REPAIRED_US,
            RepairState::NoCopy if may_pause_long => (2 * range.pause_us).clamp(PAUSE_US_MIN, NO_COPY_PAUSE_US_MAX),
            RepairState::Pending
            | RepairState::InTier
            | RepairState::MissingFromTier
            | RepairState::Unanswered
            | RepairState::NoCopy => {
                if has_changed {
                    PAUSE_US_MIN
                } else {
                    (2 * range.pause_us).clamp(PAUSE_US_MIN, PAUSE_US_MAX)
                }
            }
        };
        range.due_us = step.now.mono_us + range.pause_us;
        range.state = state;
        range.holes = holes;
        range.is_tier_settled = is_tier_settled;
        if state == RepairState::Repaired && has_lost_records {
            self.ranges.remove(at);
        }
        if has_changed {
            self.on_changed();
        }
        self.review_at_us = Some(0);
    }

    /// Returns true if a replica has records of a group that the tier should have, but lacks.
    pub(crate) fn is_missing_from_tier(&self, group: GroupId) -> bool {
        self.unrepaired().any(|it| it.state == RepairState::MissingFromTier && it.location.records.group == group)
    }

    /// Returns true if a segment has a range that the tier does not serve.
    pub(crate) fn needs_segment(&self, segment: SegmentNo) -> bool {
        self.chunks.kept().contains(&segment)
            || self.unrepaired().any(|range| range.is_in(segment) && range.state != RepairState::InTier)
    }

    /// Returns true if a corrupt segment may be evicted for lack of space, although its ranges are not repaired.
    ///
    /// A read error may be transient, so the records that an upload has left out are read once more before that. If
    /// a replica can then read any of them, it keeps the segment until the tier has them, even if the log stays full.
    pub(crate) fn may_give_up(&self, segment: SegmentNo) -> bool {
        !self.chunks.kept().contains(&segment)
            && self.unrepaired().filter(|range| range.is_in(segment)).all(|range| range.is_tier_settled)
    }

    /// Records that a segment has been evicted after the verification of its chunks.
    pub(crate) fn on_segment_evicted(&mut self, now: Now, segment: SegmentNo) {
        for range in self.ranges.iter_mut().filter(|range| range.state == RepairState::InTier && range.is_in(segment)) {
            range.state = RepairState::Repaired;
            range.due_us = now.mono_us + REPAIRED_US;
        }
        self.on_changed();
    }

    /// Returns the local segments with unrepaired ranges.
    pub(crate) fn corrupt_segments(&self, log: &Log) -> BTreeSet<SegmentNo> {
        self.unrepaired().filter_map(|range| range.location.segment_in(log)).collect()
    }

    /// Returns true if a replay from `start` would read a range that is or was corrupt.
    pub(crate) fn is_any_after(&self, start: Lsn) -> bool {
        self.ranges.iter().filter_map(|range| range.location.local).any(|local| local.end > start)
    }

    /// Encodes the reported chunks and the unrepaired ranges, for the next start.
    pub(crate) fn encode(&self, w: &mut Writer) {
        for (group, ChunkId { term, number }) in self.chunks.reported() {
            w.u32(group.0).u64(CHUNK_TAG.0).u64(term).u64(number.into()).u64(0).u64(0);
        }
        for RecordLocation { records, local } in self.unrepaired().map(|range| &range.location) {
            w.u32(records.group.0).u64(records.stream.0).u64(records.seq_nums.start).u64(records.seq_nums.end);
            w.u64(local.map_or(0, |local| local.segment.0)).u64(local.map_or(0, |local| local.end.0));
        }
    }

    /// Decodes the rest of `r`, which is the output of [`Self::encode`].
    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut repairs = Self::default();
        while !r.is_empty() {
            let records =
                RecordSpan { group: GroupId(r.u32()?), stream: StreamId(r.u64()?), seq_nums: r.u64()?..r.u64()? };
            let local = LocalCopy { segment: SegmentNo(r.u64()?), end: Lsn(r.u64()?) };
            if records.stream == CHUNK_TAG {
                let number = u32::try_from(records.seq_nums.end).map_err(|_| Malformed)?;
                repairs.report_chunk((records.group, ChunkId { term: records.seq_nums.start, number }));
            } else {
                let local = (local.segment.0 > 0).then_some(local);
                repairs.add(RecordLocation { records, local }, FoundIn::Unknown);
            }
        }
        Ok(repairs)
    }

    fn unrepaired(&self) -> impl Iterator<Item = &ListedRange> {
        self.ranges.iter().filter(|range| range.state != RepairState::Repaired)
    }

    fn on_changed(&mut self) {
        self.version += 1;
        self.unrepaired_count = self.unrepaired().count() as u64;
        self.review_at_us = Some(0);
    }
}

/// Joins the adjacent and overlapping ones among ranges that are sorted by their starts.
pub fn merged(ranges: impl IntoIterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    let mut merged = Vec::<Range<u64>>::new();
    for range in ranges {
        match merged.last_mut().filter(|last| range.start <= last.end) {
            Some(last) => last.end = last.end.max(range.end),
            None => merged.push(range),
        }
    }
    merged
}

/// A reported chunk is saved like a range of this stream. No stream has the ID, so version 0.8.0 drops the entry.
const CHUNK_TAG: StreamId = StreamId(u64::MAX);
/// The number of ranges that a shard lists.
const RANGES_MAX: usize = 1024;
/// The interval at which the list is checked for deleted records and due attempts.
const REVIEW_US: u64 = 1_000_000;
/// The pause between two attempts doubles between these bounds.
const PAUSE_US_MIN: u64 = 2_000_000;
const PAUSE_US_MAX: u64 = 10_000_000;
/// The same bound if every copy has been tried. An operator may still restore an object of the tier.
const NO_COPY_PAUSE_US_MAX: u64 = 600_000_000;
/// The time for which a repaired range stays listed.
const REPAIRED_US: u64 = 60_000_000;
