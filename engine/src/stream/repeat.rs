//! The operation with which a repeat of an idempotency key uses up its writer's batch number.
//!
//! The writer's next batch must follow that number, and a retry with it must return the same positions.

use std::ops::Range;

use model::writer::{WRITER_TAG_BYTES, WriterTag};
use model::{Position, StreamId};

use crate::format::codec::{Malformed, Reader, Writer};

/// A batch of a writer that an earlier append has stored. It needs feature level 5.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repeat {
    /// The stream.
    pub stream: StreamId,
    /// The tag of the repeat.
    pub tag: WriterTag,
    /// The positions of the original. Their end has the timestamp of the last record.
    pub positions: Range<Position>,
    /// Arrival time of the repeat, in seconds since the Unix epoch.
    pub arrived_s: u32,
}

impl Repeat {
    pub(crate) fn encode(&self, w: &mut Writer) {
        let Range { start, end } = self.positions;
        w.u64(self.stream.0).raw(&self.tag.encode());
        w.u64(start.seq_num).u64(start.timestamp).u64(end.seq_num).u64(end.timestamp).u32(self.arrived_s);
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let stream = StreamId(r.u64()?);
        let tag = WriterTag::decode(r.take(WRITER_TAG_BYTES)?).ok_or(Malformed)?;
        let start = Position { seq_num: r.u64()?, timestamp: r.u64()? };
        let end = Position { seq_num: r.u64()?, timestamp: r.u64()? };
        end.seq_num.checked_sub(start.seq_num).filter(|count| u32::try_from(*count).is_ok()).ok_or(Malformed)?;
        Ok(Self { stream, tag, positions: start..end, arrived_s: r.u32()? })
    }
}
