//! The payload of a batch frame or moved frame: optional fields, selected by the header's flags, followed by the
//! records.
//!
//! Rarely used fields are in the payload, which has its own CRC, so that the frame header stays small.
//!
//! ```text
//! writer      0 id u64 | 8 batch_num u32 | 12 (fingerprint * 64 + unacknowledged) u32       only with `FLAG_WRITER`
//! epoch       u64                                                                           only with `FLAG_EPOCH`
//! records     encoded according to the payload kind (`model::stored`)
//! ```

use std::fmt;

use coordinators::producers::{AbortedPage, AbortedRange, IndexChange, ProducedBatch, ProducerEvent, WrittenMarker};
use model::Epoch;
use model::kafka::BatchHeader;
use model::stored::{PayloadKind, StoredRecords};
use model::writer::{WRITER_TAG_BYTES, WriterTag};

use crate::format::frame::{
    FLAG_COMMANDS, FLAG_EPOCH, FLAG_SPARSE, FLAG_WRITER, FrameHeader, LOST, PREFIX_FLAGS, TIERED,
};

const EPOCH_BYTES: usize = 8;

/// The parsed prefix of a batch payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchPayload {
    /// The encoding of the records.
    pub kind: PayloadKind,
    /// The tag of the writer, if the append was idempotent.
    pub writer: Option<WriterTag>,
    /// The epoch to which the batch has raised that of its stream.
    pub epoch: Option<Epoch>,
    /// Offset of the records in the payload, in bytes.
    pub records_offset: usize,
}

/// The reason why this version cannot read a batch whose checksums are valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnsupportedBatch {
    /// The payload kind is unknown to this version, or marks a frame without records.
    PayloadKind(u8),
    /// The frame has flags that are unknown to this version.
    Flags(u16),
    /// The payload does not contain the fields that its flags declare.
    Malformed,
}

impl fmt::Display for UnsupportedBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PayloadKind(LOST) => f.write_str("no records, because they had no intact copy when it was written"),
            Self::PayloadKind(TIERED) => {
                f.write_str("no local records, because they are in the tier and this server has no tier configured")
            }
            Self::PayloadKind(kind) => write!(f, "records of kind {kind}, which this version does not support"),
            Self::Flags(flags) => write!(f, "flags {flags:#x}, which this version does not support"),
            Self::Malformed => f.write_str("a payload that does not match its flags"),
        }
    }
}

impl BatchPayload {
    /// Parses the payload of `frame`. This is the only place that interprets a batch's kind and flags.
    ///
    /// # Errors
    ///
    /// [`UnsupportedBatch`] if the batch uses an unknown feature, which the caller would misread.
    pub fn parse(frame: &FrameHeader, payload: &[u8]) -> Result<Self, UnsupportedBatch> {
        let kind = PayloadKind::try_from(frame.payload_kind).map_err(UnsupportedBatch::PayloadKind)?;
        let unknown = frame.flags & !(FLAG_COMMANDS | FLAG_SPARSE | PREFIX_FLAGS);
        if unknown != 0 {
            return Err(UnsupportedBatch::Flags(unknown));
        }
        let mut prefix = Self { kind, writer: None, epoch: None, records_offset: 0 };
        if frame.flags & FLAG_WRITER != 0 {
            prefix.writer = Some(WriterTag::decode(payload).ok_or(UnsupportedBatch::Malformed)?);
            prefix.records_offset = WRITER_TAG_BYTES;
        }
        if frame.flags & FLAG_EPOCH != 0 {
            let bytes = payload.get(prefix.records_offset..).and_then(<[u8]>::first_chunk::<EPOCH_BYTES>);
            let epoch = bytes.and_then(|bytes| Epoch::new(u64::from_le_bytes(*bytes)));
            prefix.epoch = Some(epoch.ok_or(UnsupportedBatch::Malformed)?);
            prefix.records_offset += EPOCH_BYTES;
        }
        Ok(prefix)
    }

    /// Returns the prefix for a new batch of S2 records.
    pub(crate) fn new(writer: Option<WriterTag>, epoch: Option<Epoch>) -> Self {
        let records_offset = writer.map_or(0, |_| WRITER_TAG_BYTES) + epoch.map_or(0, |_| EPOCH_BYTES);
        Self { kind: PayloadKind::Sequenced, writer, epoch, records_offset }
    }

    /// Returns the flags that declare the fields of this prefix.
    pub(crate) fn flags(&self) -> u16 {
        self.writer.map_or(0, |_| FLAG_WRITER) | self.epoch.map_or(0, |_| FLAG_EPOCH)
    }

    /// Writes the prefix to the start of a payload.
    pub(crate) fn write_to(&self, payload: &mut [u8]) {
        if let Some(tag) = self.writer {
            payload[..WRITER_TAG_BYTES].copy_from_slice(&tag.encode());
        }
        if let Some(epoch) = self.epoch {
            payload[self.records_offset - EPOCH_BYTES..self.records_offset].copy_from_slice(&epoch.get().to_le_bytes());
        }
    }
}

/// Returns the change that a frame makes to the producer state. A compacted batch makes none, because it is a copy.
///
/// `payload` may end after the header of a batch, unless the batch is a marker.
#[must_use]
pub fn producer_event(frame: &FrameHeader, payload: &[u8]) -> Option<ProducerEvent> {
    if !frame.is_kafka() || frame.flags != 0 {
        return None;
    }
    let header = BatchHeader::parse(payload).ok()?;
    let offset = frame.first_seq_num;
    if !header.is_control() {
        return ProducedBatch::of(&header, offset).map(ProducerEvent::Batch);
    }
    let (marker, attachment) = records::parse_marker(payload)?;
    Some(ProducerEvent::Marker(WrittenMarker { marker, offset, index_change: IndexChange::decode(attachment, offset) }))
}

/// Returns the page of aborted ranges in the payload of a marker's frame, if it has one.
#[must_use]
pub fn aborted_page(payload: &[u8]) -> Option<Vec<AbortedRange>> {
    AbortedPage::decode_ranges(records::parse_marker(payload)?.1)
}

/// Returns the number of records in a frame. This walks the payload only if it is a sparse run of S2 records.
#[must_use]
pub fn records_count(frame: &FrameHeader, payload: &[u8]) -> u32 {
    let count = if frame.payload_kind == LOST {
        0
    } else if frame.flags & FLAG_SPARSE == 0 {
        frame.numbers_count
    } else if frame.is_kafka() {
        BatchHeader::parse(payload).map_or(0, |batch| batch.records_count)
    } else {
        u32::try_from(StoredRecords::new(payload).count()).unwrap_or(u32::MAX)
    };
    count.min(frame.numbers_count)
}
