//! The rows for records whose frames a rebuild has not found on this disk.
//!
//! Evicted records get a coalesced row. Any others get a *stand-in*: a row that points into a local segment, where it
//! locates no frames. Its records are thus corrupt like any others. Reads use the other copies, the repair rewrites or
//! uploads them, and those without a copy are named and can be marked as lost.

use std::collections::BTreeSet;

use model::Position;
use table::{FileId, FileOffset, Key, Row, TableId};

use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use crate::log::{BLOCK_BYTES, Geometry, SegmentNo};
use crate::shard::groups::step::Step;
use crate::shard::index::tables::Tables;
use crate::shard::index::tables::rebuild::frames::{frame_row, join};
use crate::shard::index::tables::rebuild::gaps::Gap;

/// The segments to which the rows for a gap can point.
#[derive(Debug, Clone, Copy)]
pub(super) struct Hosts {
    local: Option<SegmentNo>,
    evicted: Option<SegmentNo>,
    geometry: Geometry,
}

impl Hosts {
    /// Chooses among the segments of the `rebuilt` tables. Returns `None` if a lookup would search none of them.
    pub(super) fn choose(step: &Step<'_>, tables: &Tables, rebuilt: &BTreeSet<TableId>, start: Key) -> Option<Self> {
        let geometry = step.log.geometry();
        let segments = step.log.segments();
        let group = &step.groups[step.groups.slot(start.group)?];
        let cold = group.applied.streams.get(start.stream)?.index.cold()?;
        let infos = tables.set.manifest().tables().iter().filter(|info| rebuilt.contains(&info.id));
        let first = geometry.segment(group.created_at);
        let ranges = infos
            .filter(|info| info.last_file.0 >= cold.first.0.max(first.0))
            .map(|info| SegmentNo(info.first_file.0).max(first)..=SegmentNo(info.last_file.0));
        let local = || ranges.clone().flat_map(|range| segments.indexed_in(range)).filter(|it| segments.has_rows(*it));
        // The group's next upload must include the records, because they may be from that segment.
        let local = local().find(|segment| group.uploads.is_pending(*segment)).or_else(|| local().next());
        let evicted = ranges.filter_map(|range| segments.evicted().range(range).next_back()).next();
        let hosts = Self { local, evicted: evicted.map(|(it, _)| *it), geometry };
        hosts.local.or(hosts.evicted).map(|_| hosts)
    }

    /// Returns the row for the records of a row of a chunk.
    pub(super) fn tiered_row(&self, row: &Row) -> Row {
        self.evicted.map_or_else(|| self.stand_in(row), |anchor| coalesced(row, anchor))
    }

    /// Returns the rows for consecutive frames of other copies. Each is small enough for the cleaner.
    pub(super) fn salvaged_rows(&self, frames: impl Iterator<Item = FrameHeader>, window_bytes: u32) -> Vec<Row> {
        let mut rows = Vec::<Row>::new();
        for header in frames {
            let row = frame_row(&header, NOWHERE);
            let joined = rows.last().and_then(|last| join(last, &row, last.span_bytes + row.span_bytes));
            let joined = joined.filter(|joined| joined.span_bytes <= window_bytes);
            rows.pop_if(|_| joined.is_some());
            rows.push(joined.unwrap_or(row));
        }
        rows.iter().map(|row| self.stand_in(row)).collect()
    }

    /// Returns the row for the first records of a gap, of which no copy was found.
    pub(super) fn hole_row(&self, start: Key, gap: &Gap) -> Row {
        let first = Position { seq_num: start.first_seq_num, timestamp: gap.first_timestamp };
        let end = Position { seq_num: gap.end.seq_num.min(first.seq_num.saturating_add(u32::MAX.into())), ..gap.end };
        // The later time keeps the records from expiring early.
        let arrived_s = gap.arrived_s.0.max(gap.arrived_s.1);
        let header = FrameHeader { arrived_s, ..FrameHeader::new(FrameKind::Moved, start.group) };
        self.stand_in(&frame_row(&header.gap(start.stream, first, end), NOWHERE))
    }

    fn stand_in(&self, row: &Row) -> Row {
        let Some(segment) = self.local else { return coalesced(row, self.evicted.expect("there is a host")) };
        let location = FileOffset { file: FileId(segment.0), offset: stand_in_offset(self.geometry) };
        Row { location, span_bytes: STAND_IN_BYTES, frames_bytes: STAND_IN_BYTES, frames_count: 1, ..*row }
    }
}

pub(super) const fn is_stand_in(row: &Row, geometry: Geometry) -> bool {
    row.span_bytes == STAND_IN_BYTES && row.location.offset == stand_in_offset(geometry)
}

const fn coalesced(row: &Row, anchor: SegmentNo) -> Row {
    Row { location: FileOffset { file: FileId(anchor.0), offset: 0 }, span_bytes: row.frames_bytes, ..*row }
}

/// A stand-in is near the end of its segment, so that it counts as uploaded only with the whole segment.
const fn stand_in_offset(geometry: Geometry) -> u64 {
    geometry.segment_bytes - BLOCK_BYTES as u64 - STAND_IN_BYTES as u64
}

/// The span of a stand-in. No record fits into it, and it is not that of a placeholder.
const STAND_IN_BYTES: u32 = 65;
const _: () = assert!(STAND_IN_BYTES as usize == FRAME_HEADER_BYTES + 1);
const NOWHERE: FileOffset = FileOffset { file: FileId(0), offset: 0 };
