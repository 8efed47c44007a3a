//! The frames that a restore appends to a stream: a gap in its sequence numbers, and the markers that abort its open
//! Kafka transactions.
//!
//! Skipped numbers may have been assigned to records that were lost with the old log, and clients may have seen them.
//! The frames are in ordinary entries of the stream's group, so they need no special handling afterwards.

use model::stored::PayloadKind;
use model::{GroupId, Position};

use crate::format::frame::{FrameHeader, FrameKind};
use crate::stream::state::{Lifecycle, Stream};

/// The maximum number of sequence numbers that a stream skips at once. The gap and the following records in the same
/// row must fit a frame's count.
pub const SKIPPED_MAX: u32 = 1 << 31;

/// The frames for the streams of one group, each with its payload.
pub(crate) struct FinalFrames {
    pub(super) group: GroupId,
    pub(super) frames: Vec<(FrameHeader, Vec<u8>)>,
}

impl FinalFrames {
    pub(crate) const fn new(group: GroupId) -> Self {
        Self { group, frames: Vec::new() }
    }

    /// Advances a stream `skipped` sequence numbers past the last one that it is known to have used. A stream without
    /// records needs no frame for that.
    pub(crate) fn skip_seq_nums(&mut self, stream: &mut Stream, catalog_tail: u64, skipped: u32) {
        if stream.config.is_restoring {
            // Its restore must not continue after the gap, as if it had copied those records.
            stream.request_key = None;
        }
        let first = stream.tail;
        let end = catalog_tail.max(first.seq_num).saturating_add(skipped.into());
        let end = end.min(first.seq_num.saturating_add(SKIPPED_MAX.into()));
        if stream.trim_point < first.seq_num || stream.base.is_some() {
            let gap = self.header().gap(stream.id, first, Position { seq_num: end, ..first });
            self.frames.push((gap, Vec::new()));
        } else {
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
