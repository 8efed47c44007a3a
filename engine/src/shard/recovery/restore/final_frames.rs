//! The frames that a restore appends to a stream: a gap in its sequence numbers, and the markers that abort its open
//! Kafka transactions.
//!
//! Skipped numbers may have been assigned to records that were lost with the old log, and clients may have seen them.
//! The frames are in ordinary entries of the stream's group, so they need no special handling afterwards.

use model::GroupId;
use model::stored::PayloadKind;

use crate::format::frame::{FrameHeader, FrameKind};
use crate::read::raw_frames::skip_frames;
use crate::stream::skipped::SkipTime;
use crate::stream::state::{Lifecycle, Stream};

/// The sequence numbers that a restore skips in each stream.
#[derive(Debug, Clone, Copy)]
pub struct Skip {
    /// The count of numbers after the last one that a stream is known to have used.
    pub count: u32,
    /// The time of the restore in Unix seconds. A gap expires like a record of that time.
    pub at_s: u32,
}

impl Skip {
    /// Keeps the sequence numbers dense.
    pub const NONE: Self = Self { count: 0, at_s: 0 };
}

/// The frames for the streams of one group, each with its payload.
pub(crate) struct FinalFrames {
    pub(super) group: GroupId,
    pub(super) frames: Vec<(FrameHeader, Vec<u8>)>,
}

impl FinalFrames {
    pub(crate) const fn new(group: GroupId) -> Self {
        Self { group, frames: Vec::new() }
    }

    /// Advances a stream past `known_tail`, the end of the numbers that it is known to have used.
    ///
    /// A stream without records moves its trim point, and needs no frame. A partition does not, because a Kafka
    /// consumer below the trim point resets its offset, and could miss new records.
    pub(crate) fn skip_seq_nums(&mut self, stream: &mut Stream, known_tail: u64, skip: Skip) {
        if stream.config.is_restoring {
            // Its restore must not continue after the gap, as if it had copied those records.
            stream.request_key = None;
        }
        let tail = stream.tail;
        let end = known_tail.max(tail.seq_num).saturating_add(skip.count.into());
        let keeps_offsets_valid = stream.config.partition.is_some() && skip.count > 0;
        if stream.has_own_records() || stream.base.is_some() || keeps_offsets_valid {
            let gaps = skip_frames(self.group, stream.id, tail, end - tail.seq_num, skip.at_s);
            self.frames.extend(gaps.map(|gap| (gap, Vec::new())));
        } else {
            stream.skipped.push(tail.seq_num..end, SkipTime { timestamp: tail.timestamp, arrived_s: skip.at_s });
            stream.trim_point = end;
            stream.tail.seq_num = end;
        }
    }

    /// Aborts the open transactions of a stream, after its gap if it has one. `arrived_s` is the arrival time of its
    /// newest record in Unix seconds, so that the markers do not expire before it.
    pub(crate) fn abort_transactions(&mut self, stream: &Stream, arrived_s: u32) {
        if stream.lifecycle != Lifecycle::Active {
            return;
        }
        let gap = self.frames.last().filter(|(last, _)| last.stream == stream.id);
        let next = gap.map_or(stream.tail.seq_num, |(gap, _)| gap.end_seq_num());
        for (marker, offset) in stream.producers().restore_markers().into_iter().zip(next..) {
            let batch = records::build_marker(marker, i64::from(arrived_s) * 1000, &[]);
            let header = FrameHeader {
                payload_kind: PayloadKind::Kafka as u8,
                stream: stream.id,
                first_seq_num: offset,
                first_timestamp: stream.tail.timestamp,
                last_timestamp: stream.tail.timestamp,
                numbers_count: 1,
                metered_bytes: batch.metered_bytes(),
                arrived_s,
                ..self.header()
            };
            self.frames.push((header, batch.to_bytes(offset, UNKNOWN_LEADER_EPOCH).into()));
        }
    }

    const fn header(&self) -> FrameHeader {
        FrameHeader::new(FrameKind::Batch, self.group)
    }
}

const UNKNOWN_LEADER_EPOCH: i32 = -1;
