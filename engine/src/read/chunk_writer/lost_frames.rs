//! Keeps the `LOST` frames of a merge from hiding the records that a later upload has found.
//!
//! A chunk cannot have a row within another one, and a read takes the first row that covers its record.

use std::collections::BTreeMap;

use bytes::Bytes;
use table::{Key, Row};

use crate::format::frame::FrameHeader;
use crate::read::raw_frames::encode_frame;
use crate::stream::holes::{Holes, seq_nums_of};

/// Replaces each `LOST` frame with those of its parts that no other run has records for.
pub(super) fn cut_lost_frames(mut runs: Vec<(Row, Bytes)>) -> Vec<(Row, Bytes)> {
    let lost: Vec<_> = runs
        .extract_if(.., |run| lost_frame(run).is_some())
        .filter_map(|run| Some((lost_frame(&run)?, run.0)))
        .collect();
    if lost.is_empty() {
        return runs;
    }
    let mut holes = Holes::default();
    for (frame, _) in &lost {
        holes.widen(frame.stream, 0..u64::MAX);
    }
    let mut first_timestamps = BTreeMap::new();
    for (row, _) in runs.iter().filter(|(row, _)| row.records_count > 0) {
        holes.fill(row.key.stream, &seq_nums_of(row));
        first_timestamps.insert(row.key, row.first_timestamp);
    }
    for (frame, row) in lost {
        for seq_nums in holes.within(frame.stream, seq_nums_of(&row)) {
            // Timestamps never decrease within a stream.
            let next = first_timestamps.get(&Key { first_seq_num: seq_nums.end, ..row.key });
            let timestamp_max = next.copied().unwrap_or(u64::MAX);
            let part = FrameHeader {
                first_seq_num: seq_nums.start,
                numbers_count: u32::try_from(seq_nums.end - seq_nums.start).expect("the part is within one frame"),
                first_timestamp: frame.first_timestamp.min(timestamp_max),
                last_timestamp: frame.last_timestamp.min(timestamp_max),
                ..frame
            };
            let (part_row, bytes) = encode_frame(&part, &[]);
            runs.push((Row { arrived_s: row.arrived_s, ..part_row }, bytes));
        }
    }
    runs
}

/// Returns the frame of a run that is a `LOST` frame. Such a frame always has a row of its own.
fn lost_frame((row, bytes): &(Row, Bytes)) -> Option<FrameHeader> {
    if row.records_count > 0 {
        return None;
    }
    FrameHeader::decode(bytes).ok().filter(|frame| frame.is_lost() && frame.frame_bytes() == bytes.len())
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use model::{GroupId, StreamId};
    use tiering::{ChunkId, Compression, PurgeMark};

    use super::*;
    use crate::format::frame::{FrameKind, LOST};
    use crate::log::tier_job::{ChunkMergeJob, ChunkPatch};
    use crate::read::chunk_pieces::ChunkPieces;

    const GROUP: GroupId = GroupId(1);

    /// Returns a frame whose timestamps are its first sequence number, or its end if it is `LOST`.
    fn run(seq_nums: Range<u64>, is_lost: bool) -> (Row, Bytes) {
        let timestamp = if is_lost { seq_nums.end } else { seq_nums.start };
        let mut frame = FrameHeader {
            stream: StreamId(1),
            first_seq_num: seq_nums.start,
            numbers_count: u32::try_from(seq_nums.end - seq_nums.start).unwrap(),
            first_timestamp: timestamp,
            last_timestamp: timestamp,
            ..FrameHeader::new(FrameKind::Batch, GROUP)
        };
        if is_lost {
            frame.payload_kind = LOST;
        }
        encode_frame(&frame, &[])
    }

    #[test]
    fn a_merge_keeps_the_records_within_a_lost_frame() {
        let runs = vec![run(10..20, true), run(12..15, false), run(18..25, false)].into();
        let patch = ChunkPatch { source: None, replaces: false, runs, mark: PurgeMark { at_s: 0, live_records: 0 } };
        let id = ChunkId { term: 1, number: 1 };
        let job =
            ChunkMergeJob { group: GROUP, id, applied_index: 1, chunks: Vec::new(), purge: None, patch: Some(patch) };
        let (chunk, object) = job.perform(Compression::None, []).unwrap();
        let pieces = ChunkPieces::read(GROUP, &chunk, &object.into()).pieces;
        let rows: Vec<_> =
            pieces.iter().map(|it| (it.seq_nums(), it.row.records_count, it.row.last_timestamp)).collect();
        assert_eq!(rows, [(10..12, 0, 12), (12..15, 3, 12), (15..18, 0, 18), (18..25, 7, 18)]);
    }
}
