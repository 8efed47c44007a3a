//! The per-stream index from sequence numbers and timestamps to log positions.
//!
//! The newest segments have a sparse in-memory index, with one *hot* entry per window of the log. All of the stream's
//! frames between one entry and the next lie within the entry's span, so a read fetches one range and filters it. A
//! busy stream has one entry per window, and a quiet stream one per frame.
//!
//! Once a segment's table has been built, its entries are evicted from memory. For these *cold* records, a stream keeps
//! only their range of segments and their size.

use std::ops::Range;

use model::planted_bugs::planted;
use model::{GroupId, Position, StreamId};
use smallvec::SmallVec;
use table::{FileId, FileOffset, Key, Row};

use crate::format::frame::FRAME_HEADER_BYTES;
use crate::log::{Geometry, Lsn, SegmentNo};
use crate::stream::op::BatchOp;

/// A run of one stream's frames that are close together in one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexEntry {
    /// The sequence number of the first record.
    pub first_seq_num: u64,
    /// The timestamp of the first record.
    pub first_timestamp: u64,
    /// The position of the first frame.
    pub lsn: Lsn,
    /// Bytes of log from the first frame to the end of the last.
    pub span_bytes: u32,
    /// Total bytes of the frames.
    pub frames_bytes: u32,
    /// Number of frames.
    pub frames_count: u32,
    /// Arrival time of the newest frame, in seconds since the Unix epoch.
    pub last_arrived_s: u32,
    /// Metered bytes of the records.
    pub metered_bytes: u32,
}

impl IndexEntry {
    /// Returns the position just after the last frame.
    #[must_use]
    pub const fn end(&self) -> Lsn {
        self.lsn.plus(self.span_bytes as u64)
    }

    /// Returns true if the frames are only headers, which a snapshot writes for records that are in the tier.
    #[must_use]
    pub const fn is_placeholder(&self) -> bool {
        self.metered_bytes > 0 && self.frames_bytes as usize == self.frames_count as usize * FRAME_HEADER_BYTES
    }

    /// Returns the arrival time of the newest frame, unless the entry is a placeholder.
    #[must_use]
    pub fn local_arrival_s(&self) -> Option<u32> {
        (!self.is_placeholder()).then_some(self.last_arrived_s)
    }

    /// Returns true if some of the entry's span lies within `range`.
    #[must_use]
    pub fn overlaps(&self, range: &Range<Lsn>) -> bool {
        self.lsn < range.end && self.end() > range.start
    }

    /// Converts a table row back into an index entry.
    #[must_use]
    pub const fn from_row(row: &Row, geometry: Geometry) -> Self {
        Self {
            first_seq_num: row.key.first_seq_num,
            first_timestamp: row.first_timestamp,
            lsn: Lsn(row.location.file.0 * geometry.segment_bytes + row.location.offset),
            span_bytes: row.span_bytes,
            frames_bytes: row.frames_bytes,
            frames_count: row.frames_count,
            last_arrived_s: row.arrived_s,
            metered_bytes: row.metered_bytes,
        }
    }

    /// Converts the entry into a table row. `next` is the start of the following entry, or the stream's tail.
    pub(crate) fn to_row(self, group: GroupId, stream: StreamId, next: Position, geometry: Geometry) -> Row {
        Row {
            key: Key { group, stream, first_seq_num: self.first_seq_num },
            end_seq_num: next.seq_num,
            first_timestamp: self.first_timestamp,
            last_timestamp: next.timestamp,
            location: FileOffset { file: FileId(geometry.segment(self.lsn).0), offset: geometry.offset(self.lsn) },
            span_bytes: self.span_bytes,
            frames_bytes: self.frames_bytes,
            frames_count: self.frames_count,
            // An upper bound if the entry has sparse frames. Only the rows of chunks need the exact count.
            records_count: u32::try_from(next.seq_num - self.first_seq_num).unwrap_or(u32::MAX),
            metered_bytes: self.metered_bytes,
            arrived_s: self.last_arrived_s,
        }
    }
}

/// A summary of a stream's records in cold segments, which are indexed only in tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ColdSummary {
    /// The first segment that may hold such records.
    pub first: SegmentNo,
    /// The last segment that may hold such records.
    pub last: SegmentNo,
    /// Metered bytes of the records that are not known to be trimmed.
    pub metered_bytes: u64,
    /// A lower bound on their arrival times, in seconds since the Unix epoch.
    pub arrived_s: u32,
}

/// The index of one stream.
///
/// Invariant: sequence numbers and LSNs increase from entry to entry, and timestamps never decrease. Cold records
/// precede all entries.
#[derive(Debug, Clone, Default)]
pub struct StreamIndex {
    hot: Option<Box<HotEntries>>,
    cold: Option<ColdSummary>,
}

#[derive(Debug, Clone, Default)]
struct HotEntries {
    entries: SmallVec<IndexEntry, 1>,
    newest: NewestFrame,
}

/// The offset of the newest frame within the last entry, so that a tailing reader can skip the earlier frames. After a
/// restart it points to the entry's first frame, which is correct but slower.
#[derive(Debug, Clone, Copy, Default)]
struct NewestFrame {
    records: u32,
    bytes: u32,
}

impl StreamIndex {
    /// Returns an index with these entries, or `None` if they are out of order.
    #[must_use]
    pub fn try_from_parts(entries: impl IntoIterator<Item = IndexEntry>, cold: Option<ColdSummary>) -> Option<Self> {
        let entries: SmallVec<IndexEntry, 1> = entries.into_iter().collect();
        let is_sorted = entries.is_sorted_by_key(|e| (e.first_seq_num, e.lsn));
        let has_segments = cold.is_none_or(|cold| cold.first <= cold.last);
        let hot = (!entries.is_empty()).then(|| Box::new(HotEntries { entries, newest: NewestFrame::default() }));
        (is_sorted && has_segments).then_some(Self { hot, cold })
    }

    /// Returns the in-memory entries.
    #[must_use]
    pub fn entries(&self) -> &[IndexEntry] {
        self.hot.as_ref().map_or(&[], |hot| &hot.entries)
    }

    /// Returns the summary of the cold records, if there are any.
    #[must_use]
    pub const fn cold(&self) -> Option<&ColdSummary> {
        self.cold.as_ref()
    }

    /// Returns the first sequence number that is indexed in memory. All readable records below it are cold.
    #[must_use]
    pub fn first_hot(&self, tail: u64) -> u64 {
        self.entries().first().map_or(tail, |entry| entry.first_seq_num)
    }

    /// Returns whether the frame would need a new entry.
    #[must_use]
    pub fn needs_entry(&self, op: &BatchOp, lsn: Lsn, window_bytes: u32, geometry: Geometry) -> bool {
        let Some(last) = self.entries().last() else { return true };
        let near = lsn.0 - last.lsn.0 + u64::from(op.frame_bytes) <= u64::from(window_bytes);
        // A read fetches whole spans, and a further request costs less than a large gap.
        let is_dense = lsn <= last.end().plus(u64::from(window_bytes / 4));
        let same_age = op.arrived_s.saturating_sub(last.last_arrived_s) <= ENTRY_GAP_S_MAX;
        let few_numbers = op.end.seq_num - last.first_seq_num <= Row::NUMBERS_MAX;
        // Compressed batches can have far more metered bytes than a window has bytes.
        let size_fits = last.metered_bytes.checked_add(op.metered_bytes).is_some();
        !(near
            && is_dense
            && same_age
            && few_numbers
            && size_fits
            && geometry.segment(last.lsn) == geometry.segment(lsn))
    }

    /// Adds a frame. Returns true if it got a new entry.
    pub fn push(&mut self, op: &BatchOp, lsn: Lsn, window_bytes: u32, geometry: Geometry) -> bool {
        let needs_entry = self.needs_entry(op, lsn, window_bytes, geometry);
        let hot = self.hot.get_or_insert_default();
        if planted!(needs_entry, IndexEntryLost => hot.entries.is_empty()) {
            hot.newest = NewestFrame::default();
            hot.entries.push(IndexEntry {
                first_seq_num: op.first.seq_num,
                first_timestamp: op.first.timestamp,
                lsn,
                span_bytes: op.frame_bytes,
                frames_bytes: op.frame_bytes,
                frames_count: 1,
                last_arrived_s: op.arrived_s,
                metered_bytes: op.metered_bytes,
            });
            return true;
        }
        let last = hot.entries.last_mut().expect("a frame that needs no new entry extends the last one");
        assert!(lsn >= last.end(), "frames are added in the order of the log");
        let span = lsn.0 - last.lsn.0 + u64::from(op.frame_bytes);
        last.span_bytes = u32::try_from(span).expect("a window is far below 4 GiB");
        last.frames_bytes += op.frame_bytes;
        last.frames_count += 1;
        if let Ok(records) = u32::try_from(op.first.seq_num - last.first_seq_num) {
            hot.newest = NewestFrame { records, bytes: last.span_bytes - op.frame_bytes };
        }
        // A backward jump of the wall clock must not make earlier frames expire early.
        last.last_arrived_s = planted!(last.last_arrived_s.max(op.arrived_s), ClockBackExpires => op.arrived_s);
        last.metered_bytes += op.metered_bytes;
        false
    }

    /// Adds a frame from a segment that already has a table.
    pub fn push_cold(&mut self, op: &BatchOp, segment: SegmentNo) {
        self.add_cold(segment, u64::from(op.metered_bytes), op.arrived_s);
    }

    fn add_cold(&mut self, segment: SegmentNo, metered_bytes: u64, arrived_s: u32) {
        let cold = self.cold.get_or_insert(ColdSummary { first: segment, last: segment, metered_bytes: 0, arrived_s });
        cold.last = cold.last.max(segment);
        cold.metered_bytes += metered_bytes;
        // After a backward clock jump, a later frame can have an earlier arrival time.
        cold.arrived_s = cold.arrived_s.min(arrived_s);
    }

    /// Evicts the entries that point into `segment` or an earlier segment, and returns them.
    pub fn evict_through(&mut self, segment: SegmentNo, geometry: Geometry) -> EvictedEntries {
        let mut evicted = EvictedEntries::new();
        let Some(hot) = &mut self.hot else { return evicted };
        let count = hot.entries.iter().take_while(|entry| geometry.segment(entry.lsn) <= segment).count();
        evicted.extend(hot.entries.drain(..count));
        if hot.entries.is_empty() {
            self.hot = None;
        }
        for entry in &evicted {
            self.add_cold(geometry.segment(entry.lsn), u64::from(entry.metered_bytes), entry.last_arrived_s);
        }
        evicted
    }

    /// Returns the entries that overlap `range` as table rows.
    pub fn rows(
        &self,
        group: GroupId,
        stream: StreamId,
        range: Range<Lsn>,
        tail: Position,
        geometry: Geometry,
    ) -> impl Iterator<Item = Row> {
        let entries = &self.entries()[self.entries().partition_point(|entry| entry.end() <= range.start)..];
        let ends = entries.iter().skip(1).map(|e| Position { seq_num: e.first_seq_num, timestamp: e.first_timestamp });
        let pairs = entries.iter().zip(ends.chain([tail]));
        pairs
            .take_while(move |(entry, _)| entry.lsn < range.end)
            .map(move |(entry, next)| entry.to_row(group, stream, next, geometry))
    }

    /// Removes the entries that have no record at or above `trim_point`. `tail` is the sequence number after the last
    /// record.
    pub fn trim(&mut self, trim_point: u64, tail: u64) -> TrimmedEntries {
        let mut dropped = TrimmedEntries::default();
        if let Some(cold) = self.cold {
            dropped.reaches_cold = true;
            if trim_point >= self.first_hot(tail) {
                dropped.metered_bytes += cold.metered_bytes;
                self.cold = None;
            }
        }
        let Some(hot) = &mut self.hot else { return dropped };
        let ends = hot.entries.iter().skip(1).map(|e| e.first_seq_num).chain([tail]);
        let dead = ends.take_while(|end| *end <= trim_point).count().min(hot.entries.len());
        for entry in hot.entries.drain(..dead) {
            dropped.metered_bytes += u64::from(entry.metered_bytes);
            dropped.entries.push(entry);
        }
        let indexed_from = hot.entries.first().map_or(tail, |entry| entry.first_seq_num);
        assert!(dead == 0 || indexed_from <= trim_point, "a trim releases no record at or above the trim point");
        if hot.entries.is_empty() {
            self.hot = None;
        }
        dropped
    }

    /// Returns the metered bytes that the index covers. They include trimmed records that share an entry with readable
    /// ones.
    #[must_use]
    pub fn metered_bytes(&self) -> u64 {
        let hot: u64 = self.entries().iter().map(|e| u64::from(e.metered_bytes)).sum();
        hot + self.cold.map_or(0, |cold| cold.metered_bytes)
    }

    /// Extends the range of cold segments to include `segment`. Does nothing if the stream has no cold records.
    pub fn widen_cold(&mut self, segment: SegmentNo) {
        if let Some(cold) = &mut self.cold {
            cold.last = cold.last.max(segment);
        }
    }

    /// Lowers the cold size to a recounted value, and returns the reduction.
    pub fn recount_cold(&mut self, metered_bytes: u64) -> u64 {
        let Some(cold) = &mut self.cold else { return 0 };
        let before = cold.metered_bytes;
        cold.metered_bytes = metered_bytes.min(before);
        before - cold.metered_bytes
    }

    /// Sets the lower bound on the arrival times of the untrimmed cold records.
    pub const fn set_cold_arrival(&mut self, arrived_s: u32) {
        if let Some(cold) = &mut self.cold {
            cold.arrived_s = arrived_s;
        }
    }

    /// Returns the arrival time of the oldest data, which may already have been trimmed.
    #[must_use]
    pub fn arrived_s(&self) -> Option<u32> {
        let hot = || self.entries().first().map(|oldest| oldest.last_arrived_s);
        self.cold.map(|cold| cold.arrived_s).or_else(hot)
    }

    /// Returns the first sequence number of the first in-memory entry with a frame newer than `cutoff_s`, or `tail` if
    /// there is none.
    #[must_use]
    pub fn first_since(&self, cutoff_s: u32, tail: u64) -> u64 {
        self.entries().iter().find(|e| e.last_arrived_s > cutoff_s).map_or(tail, |e| e.first_seq_num)
    }

    /// Returns the position of the entry that would contain `seq_num`, or `None` if it precedes all entries.
    #[must_use]
    pub fn entry_of(&self, seq_num: u64) -> Option<usize> {
        self.entries().partition_point(|e| e.first_seq_num <= seq_num).checked_sub(1)
    }

    /// Returns the LSN within `entry` at which to start scanning for `seq_num`.
    #[must_use]
    pub fn scan_start(&self, entry: &IndexEntry, seq_num: u64) -> Lsn {
        if let Some(hot) = &self.hot
            && hot.entries.last().is_some_and(|last| last.lsn == entry.lsn)
            && seq_num >= entry.first_seq_num + u64::from(hot.newest.records)
        {
            return entry.lsn.plus(u64::from(hot.newest.bytes));
        }
        entry.lsn
    }

    /// Returns the position of the entry at which to start scanning for the first record with at least this timestamp.
    #[must_use]
    pub fn entry_of_timestamp(&self, timestamp: u64) -> usize {
        // The previous entry may also contain records that reach the timestamp.
        let reaching = self.entries().partition_point(|e| e.first_timestamp < timestamp);
        planted!(reaching.saturating_sub(1), TimestampEntryLate => reaching)
    }
}

/// Index entries that were evicted from memory.
pub type EvictedEntries = SmallVec<IndexEntry, 4>;

/// The part of an index that a trim removed.
#[derive(Debug, Default)]
pub struct TrimmedEntries {
    /// The removed in-memory entries.
    pub entries: SmallVec<IndexEntry, 1>,
    /// Metered bytes of the removed records.
    pub metered_bytes: u64,
    /// True if cold records may also have been trimmed.
    pub reaches_cold: bool,
}

/// Bytes of memory per entry, including its element in its segment's list.
pub const ENTRY_BYTES: usize = size_of::<IndexEntry>() + size_of::<(GroupId, StreamId)>();
/// Maximum gap in seconds between the arrival times of frames in one entry. It bounds the imprecision of expiry, which
/// removes whole entries.
pub(crate) const ENTRY_GAP_S_MAX: u32 = 30;

#[cfg(test)]
mod tests {
    use model::{Position, StreamId};

    use super::*;

    const GEOMETRY: Geometry = Geometry { segment_bytes: 1 << 20 };
    const WINDOW: u32 = 10_000;

    fn op(first: u64, count: u64, arrived_s: u32) -> BatchOp {
        BatchOp {
            stream: StreamId(1),
            first: Position { seq_num: first, timestamp: first * 10 },
            end: Position { seq_num: first + count, timestamp: (first + count - 1) * 10 },
            metered_bytes: 100,
            arrived_s,
            offset: 0,
            frame_bytes: 1000,
            commands: vec![],
            producer: None,
            writer: None,
            is_gap: false,
        }
    }

    fn index() -> StreamIndex {
        let mut index = StreamIndex::default();
        let at = |offset: u64| Lsn((1 << 20) + offset);
        assert!(index.push(&op(0, 5, 100), at(5000), WINDOW, GEOMETRY));
        assert!(!index.push(&op(5, 5, 110), at(8000), WINDOW, GEOMETRY), "near");
        assert!(index.push(&op(10, 5, 110), at(15_000), WINDOW, GEOMETRY), "beyond the window");
        assert!(index.push(&op(15, 5, 200), at(17_000), WINDOW, GEOMETRY), "much later");
        assert!(index.push(&op(20, 5, 200), Lsn((2 << 20) + 4096), WINDOW, GEOMETRY), "another segment");
        index
    }

    #[test]
    fn metered_bytes_that_overflow_an_entry_start_a_new_one() {
        let mut index = StreamIndex::default();
        for n in 0..5 {
            let op = BatchOp { metered_bytes: 1 << 30, ..op(n, 1, 100) };
            assert_eq!(index.push(&op, Lsn((1 << 20) + 1000 * n), WINDOW, GEOMETRY), n % 3 == 0);
        }
        assert_eq!(index.metered_bytes(), 5 << 30);
    }

    #[test]
    fn records_are_found_by_number_and_timestamp() {
        let index = index();
        assert_eq!([0, 9, 10, 14, 19, 20, 99].map(|seq| index.entry_of(seq)), [0, 0, 1, 1, 2, 3, 3].map(Some));
        assert_eq!([0, 1, 90, 100, 101, 200, 999].map(|ts| index.entry_of_timestamp(ts)), [0, 0, 0, 0, 1, 2, 3]);
    }

    #[test]
    fn a_read_of_the_newest_frame_starts_at_that_frame() {
        let mut index = index();
        let start_offset = |index: &StreamIndex, at: usize, seq_num| {
            let entry = &index.entries()[at];
            index.scan_start(entry, seq_num).0 - entry.lsn.0
        };
        assert_eq!((start_offset(&index, 3, 20), start_offset(&index, 3, 25)), (0, 0));
        assert!(!index.push(&op(25, 5, 201), Lsn((2 << 20) + 6096), WINDOW, GEOMETRY));
        assert!(!index.push(&op(30, 5, 201), Lsn((2 << 20) + 9000), WINDOW, GEOMETRY));
        assert_eq!([20, 25, 29, 30, 99].map(|seq| start_offset(&index, 3, seq)), [0, 0, 0, 4904, 4904]);
        assert_eq!(start_offset(&index, 0, 30), 0, "another entry");
        let reloaded = StreamIndex::try_from_parts(index.entries().to_vec(), None).expect("the entries are in order");
        assert_eq!(start_offset(&reloaded, 3, 30), 0, "after a restart");
    }

    #[test]
    fn trimming_drops_only_fully_trimmed_entries() {
        let mut index = index();
        assert_eq!(index.metered_bytes(), 500);
        let mut trim = |trim_point| {
            let dropped = index.trim(trim_point, 25);
            (dropped.entries.len(), dropped.metered_bytes, index.metered_bytes())
        };
        assert_eq!(trim(9), (0, 0, 500), "record 9 is in the first entry");
        assert_eq!(trim(10), (1, 200, 300));
        assert_eq!(trim(24), (2, 200, 100));
        assert_eq!(trim(25), (1, 100, 0));
        assert!(index.entries().is_empty());
    }

    #[test]
    fn expiry_keeps_entries_that_are_partly_young() {
        let index = index();
        assert_eq!(index.first_since(99, 25), 0);
        assert_eq!(index.first_since(109, 25), 0, "its last frame arrived at 110");
        assert_eq!(index.first_since(110, 25), 15);
        assert_eq!(index.first_since(200, 25), 25);
    }

    #[test]
    fn entries_out_of_order_are_rejected() {
        let index = index();
        let mut entries = index.entries().to_vec();
        let reloaded = StreamIndex::try_from_parts(entries.clone(), None).expect("the entries are in order");
        assert_eq!(reloaded.entries(), index.entries());
        entries.swap(0, 1);
        assert!(StreamIndex::try_from_parts(entries, None).is_none());
    }

    #[test]
    fn an_entry_takes_48_bytes_and_16_in_the_list_of_its_segment() {
        assert_eq!(ENTRY_BYTES, 48 + 16);
    }
}
