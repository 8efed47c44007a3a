//! Coalescing of the index rows of tiered records into about one row for each stream and chunk
//! (docs/contributors/design/log.md#dead-and-tiered-rows).
//!
//! Such a row locates no frames, because each chunk has its own index. It only records that the records exist, with
//! their size, timestamps and arrival time. All coalesced rows of a table point to one evicted segment, the *anchor*,
//! so that the shard can forget the others.

use std::collections::BTreeMap;

use model::GroupId;
use model::planted_bugs::planted;
use table::{FileId, FileOffset, Row};
use tiering::ChunkList;

/// Describes the rows that a merge coalesces.
#[derive(Debug, Clone)]
pub struct TieredRows {
    /// The segments whose records are only in the tier, in order. There is at least one.
    pub segments: Vec<FileId>,
    /// The chunk list of each group.
    pub chunks: BTreeMap<GroupId, ChunkList>,
    /// The current time in seconds since the Unix epoch.
    pub now_s: u32,
}

/// Coalesces rows that arrive in key order.
pub(super) struct Coalescer<'a> {
    tiered: &'a TieredRows,
    /// The last row, which later rows may extend.
    open: Option<Row>,
    /// The group of the latest rows, and the sorted times at which the last record of each of its chunks arrived.
    chunk_ends_s: Option<(GroupId, Vec<u32>)>,
}

impl TieredRows {
    /// Returns the segment that the coalesced rows point to.
    #[must_use]
    pub fn anchor(&self) -> FileId {
        *self.segments.last().expect("there is at least one segment")
    }

    pub(super) fn contains(&self, file: FileId) -> bool {
        self.segments.binary_search(&file).is_ok()
    }
}

impl<'a> Coalescer<'a> {
    pub(super) const fn new(tiered: &'a TieredRows) -> Self {
        Self { tiered, open: None, chunk_ends_s: None }
    }

    /// Takes the next row. Returns the previous row once it is complete.
    pub(super) fn push(&mut self, mut row: Row) -> Option<Row> {
        let anchor = FileOffset { file: self.tiered.anchor(), offset: 0 };
        if self.tiered.contains(row.location.file) {
            row.location = anchor;
            row.span_bytes = row.frames_bytes;
        }
        let is_extensible = |open: &Row| {
            open.location == anchor && open.records_count > 0 && open.key.belongs_to(row.key.group, row.key.stream)
        };
        if let Some(open) = self.open.filter(is_extensible) {
            if row.end_seq_num <= open.end_seq_num {
                // A copy of records that the open row covers would hide that row from lookups.
                return None;
            }
            if row.location == anchor
                && let Some(joined) = join_rows(&open, &row, self.tiered.now_s)
                && !self.ends_chunk_between(&open, &row)
            {
                self.open = Some(joined);
                return None;
            }
        }
        self.open.replace(row)
    }

    /// Returns the last row.
    pub(super) fn finish(self) -> Option<Row> {
        self.open
    }

    /// Returns true if a chunk of the group ends between the arrival times of two rows.
    ///
    /// A read finds a record's chunk by the arrival time of its row, and gives up after a few hundred chunks. A joined
    /// row has the later time, which must therefore select all chunks that the earlier time does.
    fn ends_chunk_between(&mut self, first: &Row, second: &Row) -> bool {
        let group = first.key.group;
        self.chunk_ends_s.take_if(|(other, _)| *other != group);
        let (_, ends_s) = self.chunk_ends_s.get_or_insert_with(|| {
            let chunks = self.tiered.chunks.get(&group).into_iter().flat_map(|chunks| chunks.iter());
            let mut ends_s: Vec<_> = chunks.map(|chunk| chunk.arrived_s.1).collect();
            ends_s.sort_unstable();
            (group, ends_s)
        });
        let ended_count = |row: &Row| ends_s.partition_point(|end_s| *end_s < row.arrived_s);
        ended_count(first) != ended_count(second)
    }
}

/// Returns one row for the tiered records of two rows of a stream, if `next` continues `row` and they are close enough
/// in time and small enough. A row without records stays apart, because it may stand for lost records.
pub(crate) fn join_rows(row: &Row, next: &Row, now_s: u32) -> Option<Row> {
    let arrived_s = row.arrived_s.max(next.arrived_s);
    // A row expires with its newest record. It stores no other arrival time, so its records must lie in one aligned
    // period. Such periods nest, which keeps that true when a row is joined again.
    let period_s = (now_s.saturating_sub(arrived_s) / AGE_DIVISOR).clamp(PERIOD_S_MIN, PERIOD_S_MAX);
    let is_same_period = row.arrived_s >> period_s.ilog2() == next.arrived_s >> period_s.ilog2();
    let joined = row.join(next)?;
    let fits = joined.frames_bytes.max(joined.metered_bytes) <= ROW_BYTES_MAX;
    let have_records = row.records_count > 0 && next.records_count > 0;
    let arrived_s = planted!(arrived_s, JoinedRowExpiresEarly => row.arrived_s);
    (have_records && is_same_period && fits).then_some(Row { arrived_s, ..joined })
}

/// The size limit of a joined row. It bounds the records that a search by timestamp reads in vain, and those that
/// retention by size keeps in excess.
const ROW_BYTES_MAX: u32 = 8 << 20;
/// The records of a joined row arrived within their age divided by this, which bounds how late they expire.
const AGE_DIVISOR: u32 = 32;
/// The limits of that period in seconds.
const PERIOD_S_MIN: u32 = 32;
const PERIOD_S_MAX: u32 = 1 << 16;

#[cfg(test)]
mod tests {
    use model::StreamId;
    use table::{Key, MergingCursor, Table, TableId};
    use tiering::{Chunk, ChunkId, IndexedChunkList};

    use super::*;
    use crate::log::index_job::build;

    const GROUP: GroupId = GroupId(1);
    const DAY_S: u32 = 86_400;

    /// Returns a row in segment 1, which is tiered.
    fn row(first_seq_num: u64, end_seq_num: u64, arrived_s: u32) -> Row {
        Row {
            key: Key { group: GROUP, stream: StreamId(1), first_seq_num },
            end_seq_num,
            first_timestamp: 0,
            last_timestamp: 0,
            location: FileOffset { file: FileId(1), offset: 4096 },
            span_bytes: 200,
            frames_bytes: 100,
            frames_count: 1,
            records_count: 1,
            metered_bytes: 10,
            arrived_s,
        }
    }

    fn coalesce(rows: impl IntoIterator<Item = Row>, chunk_ends_s: &[u32], now_s: u32) -> Vec<Row> {
        let chunk = |(number, end_s): (u32, &u32)| Chunk {
            id: ChunkId { term: 1, number },
            bytes: 0,
            frames_bytes: 0,
            tail_bytes: 0,
            arrived_s: (0, *end_s),
        };
        let chunks: IndexedChunkList = (0..).zip(chunk_ends_s).map(chunk).collect();
        let tiered = TieredRows { segments: vec![FileId(1)], chunks: [(GROUP, chunks.snapshot())].into(), now_s };
        let mut coalescer = Coalescer::new(&tiered);
        let complete: Vec<_> = rows.into_iter().filter_map(|row| coalescer.push(row)).collect();
        complete.into_iter().chain(coalescer.finish()).collect()
    }

    fn ranges(rows: &[Row]) -> Vec<(u64, u64)> {
        rows.iter().map(|row| (row.key.first_seq_num, row.end_seq_num)).collect()
    }

    /// Returns one row for each of these arrival times.
    fn arriving(times_s: impl Iterator<Item = u32>) -> impl Iterator<Item = Row> {
        (0..).zip(times_s).map(|(seq_num, arrived_s)| row(seq_num, seq_num + 1, arrived_s))
    }

    #[test]
    fn a_row_ends_where_a_chunk_ends() {
        assert_eq!(ranges(&coalesce(arriving(0..30), &[29, 9, 19], DAY_S)), [(0, 10), (10, 20), (20, 30)]);
    }

    #[test]
    fn records_expire_late_by_a_fraction_of_their_age_however_often_they_are_joined() {
        let mut rows: Vec<_> = arriving((0..DAY_S).step_by(10)).collect();
        for now_s in [DAY_S, 2 * DAY_S, 7 * DAY_S] {
            rows = coalesce(rows, &[], now_s);
            for row in &rows {
                let oldest_s = 10 * u32::try_from(row.key.first_seq_num).unwrap();
                assert!(row.arrived_s - oldest_s <= ((now_s - oldest_s) / 32).max(32), "{row:?} at {now_s}");
            }
        }
        assert_eq!((rows.len(), rows.iter().map(|row| row.metered_bytes).sum::<u32>()), (6, DAY_S));
    }

    #[test]
    fn holes_lost_records_local_rows_and_large_rows_are_not_joined() {
        let local = Row { location: FileOffset { file: FileId(2), offset: 4096 }, ..row(1, 2, 0) };
        let lost = Row { records_count: 0, ..row(1, 2, 0) };
        let large = Row { metered_bytes: ROW_BYTES_MAX, ..row(1, 2, 0) };
        for second in [row(2, 3, 0), local, lost, large, row(1, Row::NUMBERS_MAX + 1, 0)] {
            assert_eq!(coalesce([row(0, 1, 0), second], &[], 0).len(), 2, "{second:?}");
        }
    }

    #[test]
    fn a_relocated_copy_neither_hides_nor_supersedes_a_coalesced_row() {
        let copy = |first, end| Row { location: FileOffset { file: FileId(2), offset: 4096 }, ..row(first, end, 0) };
        let coalesced = coalesce([row(0, 10, 0), row(10, 20, 0), copy(12, 15), row(20, 30, 0)], &[], 0);
        assert_eq!(ranges(&coalesced), [(0, 30)]);

        let files = [(0, coalesced), (1, vec![copy(0, 10)])].map(|(id, rows)| build(TableId(id), rows).unwrap().bytes);
        let tables = files.each_ref().map(|file| std::sync::Arc::new(Table::open(file).unwrap()));
        let block = |at: table::BlockId| {
            let number = usize::try_from(at.table.0).unwrap();
            tables[number].block(0, &files[number][..table::BLOCK_BYTES]).ok()
        };
        let found = MergingCursor::new(tables.clone()).step(block, |_| true, &mut 100);
        assert!(matches!(found, table::CursorStep::Found(Row { end_seq_num: 30, .. })), "{found:?}");
    }
}
