//! The copy of a chunk that has only the records which a rewound group needs, under the IDs of the group's streams.

use std::cmp::Reverse;
use std::ops::Range;

use model::stored::StoredRecords;
use model::{GroupId, Position, StreamId};
use tiering::{Chunk, ChunkBuilder, ChunkId, Compression, TierError};

use crate::format::batch::BatchPayload;
use crate::format::extent::verify_frames_from;
use crate::format::frame::FrameHeader;
use crate::read::raw_frames::row_for_frame;
use crate::stream::holes::Holes;

/// The stream that gets a copy of a frame, and the sequence number at which that copy ends.
#[derive(Debug, Clone, Copy)]
pub(super) struct FrameCopy {
    stream: StreamId,
    end_seq_num: u64,
}

impl FrameCopy {
    /// Returns the copy of a frame with these sequence numbers that fills holes of `stream`, if it has any there.
    pub(super) fn into_holes(holes: &Holes, stream: StreamId, seq_nums: Range<u64>) -> Option<Self> {
        holes.within(stream, seq_nums).last().map(|hole| Self { stream, end_seq_num: hole.end })
    }

    /// Returns the whole copy of a frame, unless it ends within a hole.
    pub(super) fn outside_holes(holes: &Holes, stream: StreamId, seq_nums: Range<u64>) -> Option<Self> {
        let is_replaced = holes.within(stream, seq_nums.clone()).any(|hole| hole.end == seq_nums.end);
        (!is_replaced).then_some(Self { stream, end_seq_num: seq_nums.end })
    }
}

/// Builds the chunk `id` from the frames of another one. `select` returns the copies of a frame, given its stream and
/// its sequence numbers. Returns `None` if there are none at all.
pub(super) fn copy_chunk<C: IntoIterator<Item = FrameCopy>>(
    group: GroupId,
    id: ChunkId,
    compression: Compression,
    frames: &[u8],
    select: impl Fn(StreamId, Range<u64>) -> C,
) -> Result<Option<(Chunk, Vec<u8>)>, TierError> {
    let corrupt =
        || TierError::Lost(format!("a chunk of Raft group {} is corrupt; run `millrace tier verify`", group.0));
    let (frames, _) = verify_frames_from(frames, 0).map_err(|_| corrupt())?;
    let mut copies = Vec::new();
    for (header, payload, _) in frames {
        for target in select(header.stream, header.first_seq_num..header.end_seq_num()) {
            let header = FrameHeader { stream: target.stream, ..header };
            copies.push(cut_frame(header, payload, target.end_seq_num).ok_or_else(corrupt)?);
        }
    }
    copies.sort_unstable_by_key(|(header, _)| (header.stream, header.first_seq_num, Reverse(header.end_seq_num())));
    // The table of a chunk cannot hold a row that ends before its predecessor.
    copies.dedup_by(|(next, _), (kept, _)| next.stream == kept.stream && next.end_seq_num() <= kept.end_seq_num());
    let mut chunk = ChunkBuilder::new(group, id, compression);
    for (header, payload) in copies {
        chunk.push(&row_for_frame(&header, payload), &[&header.encode(), payload])?;
    }
    Ok(chunk.finish()?)
}

/// Removes the sequence numbers from `end_seq_num` on from a frame that starts before it. Returns `None` if the frame
/// is malformed.
fn cut_frame(header: FrameHeader, payload: &[u8], end_seq_num: u64) -> Option<(FrameHeader, &[u8])> {
    if header.end_seq_num() <= end_seq_num {
        return Some((header, payload));
    }
    let numbers_count = u32::try_from(end_seq_num - header.first_seq_num).ok()?;
    if payload.is_empty() {
        return Some((FrameHeader { numbers_count, ..header }, payload));
    }
    let mut cut = FrameHeader { numbers_count, metered_bytes: 0, ..header };
    let mut kept_bytes = 0;
    // A stream never ends inside a Kafka batch. Only the compacted numbers before the batch can be below the end.
    if !header.is_kafka() {
        let records_offset = BatchPayload::parse(&header, payload).ok()?.records_offset;
        for record in StoredRecords::new(&payload[records_offset..]) {
            let record = record.ok()?;
            if record.position.seq_num >= end_seq_num {
                break;
            }
            kept_bytes = kept_bytes.max(records_offset) + record.stored_bytes;
            cut.metered_bytes += u32::try_from(record.metered_bytes).ok()?;
            cut.last_timestamp = record.position.timestamp;
        }
    }
    if kept_bytes == 0 {
        let first = Position { seq_num: header.first_seq_num, timestamp: header.first_timestamp };
        let empty = FrameHeader { arrived_s: header.arrived_s, ..FrameHeader::new(header.kind, header.group) };
        return Some((empty.gap(header.stream, first, Position { seq_num: end_seq_num, ..first }), &[]));
    }
    let payload = &payload[..kept_bytes];
    cut.payload_bytes = u32::try_from(kept_bytes).ok()?;
    cut.payload_crc = crc32c::crc32c(payload);
    Some((cut, payload))
}
