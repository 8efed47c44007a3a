//! Selection of the records that a restored stream keeps.
//!
//! Only the trim point in a catalog or a note drops records. A gap after the trim point is one of two things:
//!
//! - **A loss**, if the catalog lists later records, or if a missing chunk or catalog could explain the gap. The later
//!   records are kept, and reads inside the gap fail.
//! - **An unfinished upload** otherwise. Chunks are uploaded concurrently, so a crash can leave chunk n+1 without chunk
//!   n. The stream ends at the gap. A trim that no catalog records yet looks the same and is treated the same.
//!
//! Records whose numbers the catalog lists as skipped belong to an abandoned history, even in a chunk that it lists.

use std::cmp::Reverse;

use model::planted_bugs::planted;
use model::{GroupId, Position};
use table::{FileOffset, Row};

use crate::log::SegmentNo;
use crate::read::raw_frames;
use crate::read::raw_frames::row_for_frame;
use crate::stream::index::{ColdSummary, StreamIndex};
use crate::stream::state::Stream;

/// An index row of an intact chunk.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate {
    pub(super) row: Row,
    /// True if the catalog lists the chunk.
    pub(super) is_listed: bool,
    /// The number of restores between the catalog and the upload of the chunk.
    pub(super) restores_count: u64,
}

/// The objects that a group has lost.
#[derive(Debug)]
pub(super) struct Losses {
    /// The arrival times (Unix seconds) and the place of each missing chunk.
    pub(super) chunks: Vec<((u32, u32), FileOffset)>,
    /// True if the newest catalog is missing or corrupt, so that any chunk may have been listed.
    pub(super) has_lost_catalog: bool,
}

/// The outcome for one stream.
#[derive(Debug, Default)]
pub(super) struct AdoptedRows {
    /// The rows of the stream in order, including placeholders for lost records.
    pub(super) rows: Vec<Row>,
    /// The number of lost records.
    pub(super) lost_count: u64,
    /// Rows after an unfinished upload, which are not restored.
    pub(super) abandoned: Vec<Row>,
    /// The places of listed chunks with records that another listed chunk has too. Either copy may be the intact one.
    pub(super) duplicates: Vec<FileOffset>,
}

impl Candidate {
    /// Returns true if an earlier rewind has skipped the records of this row. The frame of that skip may not have
    /// reached the tier. A restore after the catalog may have issued the numbers again.
    fn was_skipped_by(&self, stream: &Stream) -> bool {
        let numbers = self.row.key.first_seq_num..self.row.end_seq_num;
        self.restores_count == 0 && self.row.records_count > 0 && stream.skipped.records_in(numbers) == 0
    }
}

impl Losses {
    /// Returns an arrival time and the place of a missing chunk with records from between two times (Unix seconds).
    fn chunk_between(&self, from_s: u32, to_s: u32) -> Option<(u32, FileOffset)> {
        let since_s = from_s.min(to_s).saturating_sub(CLOCK_SKEW_S);
        let until_s = from_s.max(to_s).saturating_add(CLOCK_SKEW_S);
        let found = self.chunks.iter().find(|((first_s, last_s), _)| *first_s <= until_s && *last_s >= since_s);
        found.map(|((_, last_s), place)| (until_s.min(*last_s), *place))
    }
}

impl AdoptedRows {
    /// Adds placeholder rows for lost records. No intact chunk contains these records, so reading them fails.
    fn add_lost(
        &mut self,
        group: GroupId,
        stream: &Stream,
        from: Position,
        to: u64,
        arrived_s: u32,
        place: FileOffset,
    ) {
        self.lost_count += stream.skipped.records_in(from.seq_num..to);
        let gaps = raw_frames::gap_frames(group, stream.id, from, Position { seq_num: to, ..from });
        self.rows.extend(gaps.map(|gap| Row { location: place, arrived_s, ..row_for_frame(&gap, &[]) }));
    }
}

/// Selects the rows of `stream`, and sets its tail and index accordingly.
pub(super) fn adopt(
    group: GroupId,
    stream: &mut Stream,
    mut candidates: Vec<Candidate>,
    losses: &Losses,
) -> AdoptedRows {
    sort_by_preference(&mut candidates);
    let abandoned = candidates.extract_if(.., |it| it.was_skipped_by(stream)).map(|it| it.row).collect();
    let mut adopted = AdoptedRows { abandoned, ..AdoptedRows::default() };
    let listed_end = candidates.iter().filter(|it| it.is_listed).map(|it| it.row.end_seq_num).max().unwrap_or(0);
    let mut end = Position { seq_num: stream.trim_point, timestamp: 0 };
    let mut arrived_s = 0;
    let mut is_last_listed = false;
    for Candidate { row, is_listed, .. } in candidates {
        let first = row.key.first_seq_num;
        if row.end_seq_num <= end.seq_num {
            if is_listed && is_last_listed && row.end_seq_num > stream.trim_point {
                adopted.duplicates.push(row.location);
            }
            continue;
        }
        if planted!(first > end.seq_num, UploadGapIgnored => first > end.seq_num && first < listed_end) {
            let is_loss = first < listed_end || losses.has_lost_catalog;
            let missing = losses.chunk_between(arrived_s, row.arrived_s);
            if let Some((lost_s, place)) = missing.or_else(|| is_loss.then_some((row.arrived_s, row.location))) {
                adopted.add_lost(group, stream, end, first, lost_s, place);
            } else {
                adopted.abandoned.push(row);
                continue;
            }
        }
        // A chunk that was compacted after a restore can have one row in place of several earlier ones.
        adopted.rows.truncate(adopted.rows.partition_point(|earlier| earlier.key < row.key));
        adopted.rows.push(row);
        is_last_listed = is_listed;
        end = Position { seq_num: row.end_seq_num, timestamp: row.last_timestamp };
        arrived_s = row.arrived_s;
    }
    adopted.abandoned.retain(|row| row.end_seq_num > end.seq_num);
    if !adopted.rows.is_empty() {
        stream.tail = end;
    } else if stream.records_from(stream.trim_point) == 0 {
        // At most a gap is missing, and the caller writes it again.
        stream.tail.seq_num = stream.trim_point;
    } else if let Some((lost_s, place)) = losses.chunk_between(0, u32::MAX) {
        adopted.add_lost(group, stream, end, stream.tail.seq_num, lost_s, place);
    } else if stream.base.is_some() {
        // The stream's own records must continue where its base ends, so the caller fills the rest with a gap.
        stream.tail.seq_num = stream.trim_point;
    } else {
        // No record was uploaded. The stream is empty and does not reissue the sequence numbers that it had.
        stream.trim_point = stream.tail.seq_num;
    }
    stream.index = index_of(&adopted.rows);
    adopted
}

/// Sorts rows by their position. Of several rows that start at the same position, the first is adopted.
///
/// Uploads of a restored server that has not written a catalog yet continue from where its restore ended. Of equal
/// rows, the one in a listed chunk wins, because the previous owner may be about to delete an unlisted chunk.
fn sort_by_preference(candidates: &mut [Candidate]) {
    candidates.sort_unstable_by_key(|Candidate { row, restores_count, is_listed }| {
        (*restores_count, row.key, Reverse((row.end_seq_num, row.records_count)), !*is_listed, row.location)
    });
}

fn index_of(rows: &[Row]) -> StreamIndex {
    let segments = rows.iter().map(|row| SegmentNo(row.location.file.0));
    let cold = segments.clone().min().zip(segments.max()).map(|(first, last)| ColdSummary {
        first,
        last,
        metered_bytes: rows.iter().map(|row| u64::from(row.metered_bytes)).sum(),
        arrived_s: rows.iter().map(|row| row.arrived_s).min().unwrap_or(0),
    });
    StreamIndex::try_from_parts([], cold).expect("the first segment is not after the last")
}

/// The amount by which the clocks of two nodes may differ, or a clock may be set back.
const CLOCK_SKEW_S: u32 = 60;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listed_chunk_wins_over_an_unlisted_one_with_the_same_row() {
        let [first, end] = [0, 5].map(|seq_num| Position { seq_num, timestamp: 1 });
        let frame = raw_frames::gap_frames(GroupId(1), model::StreamId(7), first, end).next().expect("one frame");
        let row = row_for_frame(&frame, &[]);
        let candidate = |offset, is_listed| Candidate {
            row: Row { location: FileOffset { offset, ..row.location }, ..row },
            is_listed,
            restores_count: 0,
        };
        let mut candidates = [candidate(0, false), candidate(1, true), candidate(2, false)];
        sort_by_preference(&mut candidates);
        assert!(candidates[0].is_listed);
    }
}
