//! The chunks that this node has found corrupt or missing (docs/contributors/design/recovery.md#repairing-chunks).
//!
//! A *report* keeps the local segments that may have the chunk's records, until a [pass](super::chunk_pass) has shown
//! that they have none which the tier lacks. It ends when the chunk has left the chunk list, or has proved intact.

use std::collections::{BTreeMap, BTreeSet};

use model::GroupId;
use model::planted_bugs::planted;
use tiering::{Chunk, ChunkId};

use crate::event::Now;
use crate::log::SegmentNo;
use crate::shard::groups::arrivals::Arrivals;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;

/// A chunk of a group.
pub(crate) type ChunkKey = (GroupId, ChunkId);

/// At most [`REPORTS_MAX`]. Garbage collection, or the verification before an eviction, finds a further chunk again.
#[derive(Debug, Default)]
pub(crate) struct ChunkReports {
    reports: BTreeMap<ChunkKey, Report>,
    /// The segments that the reports keep, as of the last [`Self::update_kept`].
    kept: BTreeSet<SegmentNo>,
}

#[derive(Debug, Default)]
struct Report {
    /// The chunk's entry in the chunk list. It is looked up by the first review.
    chunk: Option<Chunk>,
    /// The value of [`repairing_term`] at the last review.
    term: Option<u64>,
    /// The time of the first review.
    since_us: u64,
    progress: Progress,
    /// The end of the last pass, and the pause after it.
    ended_us: u64,
    pause_us: u64,
}

/// The findings of the latest pass over a chunk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Progress {
    /// The tier may lack records that this node can add to it.
    #[default]
    Pending,
    /// This node may have records that the tier lacks, but cannot upload them.
    Keeping,
    /// This node has nothing to add.
    Exhausted,
}

/// A chunk whose next pass is due.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DueChunk {
    pub(crate) group: GroupId,
    pub(crate) chunk: Chunk,
    /// See [`repairing_term`].
    pub(crate) term: Option<u64>,
    /// The time since which the chunk has been known to be corrupt.
    pub(crate) since_us: u64,
}

impl ChunkReports {
    pub(crate) fn reported(&self) -> impl Iterator<Item = ChunkKey> {
        self.reports.keys().copied()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.reports.is_empty()
    }

    pub(crate) fn contains(&self, key: ChunkKey) -> bool {
        self.reports.contains_key(&key)
    }

    /// Returns true if the repair of a chunk may yet make some of its records readable.
    pub(crate) fn is_pending(&self, key: ChunkKey) -> bool {
        self.reports.get(&key).is_some_and(|report| report.progress == Progress::Pending)
    }

    /// Returns the number of chunks whose repair may yet add records to the tier.
    pub(crate) fn repairable_count(&self) -> u64 {
        self.reports.values().filter(|report| report.progress != Progress::Exhausted).count() as u64
    }

    pub(crate) const fn kept(&self) -> &BTreeSet<SegmentNo> {
        &self.kept
    }

    /// Returns false if the chunk is reported already, or there is no room.
    pub(super) fn insert(&mut self, key: ChunkKey) -> bool {
        let is_new = !self.contains(key) && self.reports.len() < REPORTS_MAX;
        if is_new {
            self.reports.insert(key, Report::default());
        }
        is_new
    }

    pub(super) fn remove(&mut self, key: ChunkKey) {
        self.reports.remove(&key);
    }

    /// Drops the reports of chunks that are no longer listed, and returns their groups.
    pub(super) fn review(&mut self, step: &Step<'_>) -> Vec<GroupId> {
        let is_obsolete = |(group, id): &ChunkKey, report: &mut Report| {
            let Some(group) = step.groups.slot(*group).map(|slot| &step.groups[slot]) else { return true };
            let term = repairing_term(group);
            if report.chunk.is_none() {
                report.chunk = group.applied.tiered.chunks.find(*id).copied();
                report.since_us = step.now.mono_us;
            }
            if report.term != term {
                *report = Report { chunk: report.chunk, term, since_us: report.since_us, ..Report::default() };
            }
            group.is_exact() && !group.applied.tiered.chunks.contains(*id)
        };
        self.reports.extract_if(.., is_obsolete).map(|((group, _), _)| group).collect()
    }

    /// Finds the local segments that may have records of a chunk which the tier lacks.
    pub(crate) fn update_kept(&mut self, step: &Step<'_>) {
        self.kept.clear();
        let keeps = |report: &Report| planted!(report.progress != Progress::Exhausted, ReportedChunkEvicted => false);
        let mut periods_s = BTreeMap::<GroupId, Vec<(u32, u32)>>::new();
        for ((group, _), report) in self.reports.iter().filter(|(_, report)| keeps(report)) {
            periods_s.entry(*group).or_default().push(report.chunk.map_or((0, u32::MAX), |chunk| chunk.arrived_s));
        }
        for (group, periods_s) in periods_s {
            let Some(slot) = step.groups.slot(group) else { continue };
            let overlaps = |arrivals: Arrivals| periods_s.iter().any(|period_s| arrivals.overlaps(*period_s));
            let may_have_records = |segment: &SegmentNo| {
                !step.groups.is_dated(*segment) || step.groups[slot].arrivals.of(*segment).is_some_and(overlaps)
            };
            let segments = step.log.segments();
            self.kept.extend(segments.written().filter(may_have_records).filter(|it| segments.is_local(*it)));
        }
    }

    /// Returns the chunk whose pass has been due for the longest time, among those that `may_start` accepts.
    pub(crate) fn next_due(&self, now: Now, may_start: impl Fn(ChunkKey) -> bool) -> Option<DueChunk> {
        let due_us = |report: &Report| report.ended_us + report.pause_us;
        let due = self.reports.iter().filter(|(_, report)| report.chunk.is_some() && due_us(report) <= now.mono_us);
        let ((group, _), report) = due.filter(|(key, _)| may_start(**key)).min_by_key(|(_, report)| due_us(report))?;
        Some(DueChunk { group: *group, chunk: report.chunk?, term: report.term, since_us: report.since_us })
    }

    /// Records the findings of a pass that started in `term`, and schedules the next one.
    pub(crate) fn end_pass(&mut self, now: Now, key: ChunkKey, term: Option<u64>, progress: Option<Progress>) {
        let Some(report) = self.reports.get_mut(&key).filter(|report| report.term == term) else { return };
        report.progress = progress.unwrap_or(report.progress);
        let pause_us_max = if report.progress == Progress::Pending { PENDING_PAUSE_US_MAX } else { PAUSE_US_MAX };
        report.pause_us = (2 * report.pause_us).clamp(PAUSE_US_MIN, pause_us_max);
        report.ended_us = now.mono_us;
    }

    /// Ends the long pauses of these chunks, because their records have been found, marked as lost or deleted.
    pub(crate) fn hurry(&mut self, is_affected: impl Fn(ChunkKey) -> bool) {
        for (_, report) in self.reports.iter_mut().filter(|(key, _)| is_affected(**key)) {
            report.pause_us = report.pause_us.min(PAUSE_US_MIN);
        }
    }
}

/// Returns the term of a group, if this node leads it and may change its chunks.
pub(crate) fn repairing_term(group: &Group) -> Option<u64> {
    let term = group.replica.term();
    // The term must be durable before it is used in chunk IDs.
    (group.may_maintain_tier() && group.applied_term == term).then_some(term)
}

const REPORTS_MAX: usize = 1024;
/// The pause between two passes doubles between these bounds. An operator may restore the object at any time.
const PAUSE_US_MIN: u64 = 1_000_000;
const PAUSE_US_MAX: u64 = 600_000_000;
/// The upper bound while the bucket fails, or an upload is to be confirmed.
const PENDING_PAUSE_US_MAX: u64 = 10_000_000;
