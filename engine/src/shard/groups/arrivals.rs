//! The arrival times of a group's records in each local segment.
//!
//! A chunk does not name segments, because they differ between replicas. But it states the arrival times of its frames,
//! so only the chunks that overlap a segment's times can have that segment's records.
//!
//! The times are not stored. A replica notes them as it applies records, and a liveness scan *dates* the segments that
//! were written before the start.

use std::collections::BTreeMap;

use model::GroupId;
use table::Row;

use crate::log::SegmentNo;
use crate::shard::groups::Groups;
use crate::shard::log::Log;
use crate::stream::index::IndexEntry;

/// The first and the last second of a period, since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Arrivals {
    first_s: u32,
    last_s: u32,
}

/// The arrival times of one group, by segment.
#[derive(Debug, Default)]
pub(crate) struct SegmentArrivals(BTreeMap<SegmentNo, Arrivals>);

/// The segments whose arrival times may be incomplete.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct UndatedSegments {
    /// The last segment that a scan has dated.
    after: SegmentNo,
    /// The last segment that was written before the start.
    through: SegmentNo,
}

/// The part of a liveness scan that dates segments.
#[derive(Debug, Default)]
pub(crate) struct DatingScan {
    group: Option<GroupId>,
    local: SegmentArrivals,
    /// The newest arrival among the group's rows that are only in the tier.
    tiered_s: u32,
}

impl Arrivals {
    pub(crate) const ALL: Self = Self { first_s: 0, last_s: u32::MAX };

    const fn at(at_s: u32) -> Self {
        Self { first_s: at_s, last_s: at_s }
    }

    /// Returns true if a chunk with these arrival times can have records of this period.
    pub(crate) const fn overlaps(self, (first_s, last_s): (u32, u32)) -> bool {
        first_s <= self.last_s && self.first_s <= last_s
    }

    fn join(self, other: Self) -> Self {
        Self { first_s: self.first_s.min(other.first_s), last_s: self.last_s.max(other.last_s) }
    }
}

impl SegmentArrivals {
    /// Returns the times of the group's records in a segment, if it has any. See [`Groups::is_dated`].
    pub(crate) fn of(&self, segment: SegmentNo) -> Option<Arrivals> {
        self.0.get(&segment).copied()
    }

    /// Records the arrival of a frame. Nearly all frames are in the last segment, which needs no search.
    pub(super) fn record(&mut self, segment: SegmentNo, at_s: u32) {
        match self.0.last_entry().filter(|last| *last.key() == segment) {
            Some(mut last) => *last.get_mut() = last.get().join(Arrivals::at(at_s)),
            None => self.add(segment, Arrivals::at(at_s)),
        }
    }

    /// Forgets the segments that have left the log, once they are the majority.
    pub(crate) fn prune(&mut self, log: &Log) {
        if self.0.len() as u64 > 2 * log.segments().occupied_count() {
            self.0.retain(|segment, _| log.segments().is_local(*segment));
        }
    }

    fn add(&mut self, segment: SegmentNo, arrivals: Arrivals) {
        self.0.entry(segment).and_modify(|known| *known = known.join(arrivals)).or_insert(arrivals);
    }
}

impl DatingScan {
    /// Notes a live row. The rows are sorted by group.
    pub(crate) fn offer_row(&mut self, log: &Log, groups: &mut Groups, row: &Row) {
        if self.group != Some(row.key.group) {
            self.finish_group(groups);
            self.group = Some(row.key.group);
        }
        let segment = SegmentNo(row.location.file.0);
        let is_local = !row.is_coalesced() && log.segments().is_local(segment);
        if is_local && !IndexEntry::from_row(row, log.geometry()).is_placeholder() {
            self.local.record(segment, row.arrived_s);
        } else {
            self.tiered_s = self.tiered_s.max(row.arrived_s);
        }
    }

    /// Ends a scan that has seen all rows of the segments up to `through`.
    pub(crate) fn finish(mut self, groups: &mut Groups, through: SegmentNo) {
        self.finish_group(groups);
        groups.undated.after = groups.undated.after.max(through);
    }

    fn finish_group(&mut self, groups: &mut Groups) {
        let Self { group, local, tiered_s } = std::mem::take(self);
        let Some(slot) = group.and_then(|group| groups.slot(group)) else { return };
        // A row has only the time of its last frame, so a segment may start as early as its predecessor ends.
        let mut previous_s = tiered_s;
        let through = groups.undated.through;
        for (segment, arrivals) in local.0.into_iter().take_while(|(segment, _)| *segment <= through) {
            let first_s = arrivals.first_s.min(previous_s);
            groups[slot].arrivals.add(segment, Arrivals { first_s, ..arrivals });
            previous_s = arrivals.last_s;
        }
    }
}

impl Groups {
    /// Records that the segments of the log were written before the start.
    pub(crate) fn start_undated(&mut self, log: &Log) {
        self.undated.through = log.segments().current().unwrap_or_default();
    }

    /// Returns true if the groups know the arrival times of all their live records in a segment.
    pub(crate) fn is_dated(&self, segment: SegmentNo) -> bool {
        segment <= self.undated.after || segment > self.undated.through
    }

    /// Returns the state for a new liveness scan, if that has segments to date.
    pub(crate) fn begin_dating(&self) -> Option<DatingScan> {
        (self.tracks_uploads && !self.is_dated(self.undated.through)).then(DatingScan::default)
    }
}
