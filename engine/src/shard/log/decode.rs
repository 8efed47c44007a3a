//! Decodes frames into the operations that they hold, for replay and replication.

use bytes::Bytes;
use model::Position;
use model::stored::StoredRecords;

use crate::format::batch::{BatchPayload, producer_event};
use crate::format::frame::{FLAG_COMMANDS, FLAG_SPARSE, FrameHeader, FrameKind, PREFIX_FLAGS};
use crate::shard::log::stage::{BatchReply, StagedOp, StagingTimes};
use crate::stream::op::{BatchOp, ControlOp};

/// Decodes the operation in a frame. Returns `None` if the frame holds no operation or cannot be decoded.
pub(crate) fn decode_op(frame: &FrameHeader, payload: &[u8], offset: usize) -> Option<StagedOp> {
    match frame.kind {
        FrameKind::Batch => {
            Some(StagedOp::Batch(batch_op(frame, payload, offset)?, BatchReply::NoReply, StagingTimes::default()))
        }
        FrameKind::Control => Some(StagedOp::Control(ControlOp::decode(payload).ok()?, None)),
        FrameKind::Entry | FrameKind::HardState | FrameKind::Moved | FrameKind::Relocated | FrameKind::Unknown(_) => {
            None
        }
    }
}

/// Decodes a batch frame. Returns `None` if the header and payload are inconsistent, or if the frame uses a feature of
/// a newer version.
pub(crate) fn batch_op(frame: &FrameHeader, payload: &[u8], offset: usize) -> Option<BatchOp> {
    let has_prefix = frame.flags & PREFIX_FLAGS != 0;
    let prefix = if has_prefix { Some(BatchPayload::parse(frame, payload).ok()?) } else { None };
    let is_plain = FrameHeader { flags: frame.flags & !PREFIX_FLAGS, ..*frame }.is_plain();
    let is_known = is_plain || frame.is_indivisible() || frame.is_tiered() || frame.is_gap();
    let end_seq_num = frame.first_seq_num.checked_add(frame.numbers_count.into()).filter(|_| is_known)?;
    let mut commands = Vec::new();
    if frame.flags & FLAG_COMMANDS != 0 {
        for record in StoredRecords::new(&payload[prefix.map_or(0, |prefix| prefix.records_offset)..]) {
            let record = record.ok()?;
            commands.extend(record.command().map(|command| (record.position.seq_num, command)));
        }
    }
    Some(BatchOp {
        stream: frame.stream,
        first: Position { seq_num: frame.first_seq_num, timestamp: frame.first_timestamp },
        end: Position { seq_num: end_seq_num, timestamp: frame.last_timestamp },
        metered_bytes: frame.metered_bytes,
        arrived_s: frame.arrived_s,
        offset: u32::try_from(offset).ok()?,
        frame_bytes: u32::try_from(frame.frame_bytes()).ok()?,
        commands,
        producer: producer_event(frame, payload),
        writer: prefix.and_then(|prefix| prefix.writer),
        is_gap: frame.kind == FrameKind::Batch && frame.is_gap(),
    })
}

/// Returns true if `frames` are valid sparse frames that follow one another from `next` on.
pub(crate) fn are_contiguous_from(mut next: Position, frames: &[(FrameHeader, Bytes)]) -> bool {
    !frames.is_empty()
        && frames.iter().all(|(header, payload)| {
            let is_sparse = header.kind == FrameKind::Batch && header.flags == FLAG_SPARSE;
            let is_valid = is_sparse && header.payload_bytes as usize == payload.len() && header.numbers_count > 0;
            batch_op(header, payload, 0).filter(|_| is_valid).is_some_and(|op| {
                let before = std::mem::replace(&mut next, op.end);
                op.first.seq_num == before.seq_num
                    && (before.timestamp..=op.end.timestamp).contains(&op.first.timestamp)
            })
        })
}
