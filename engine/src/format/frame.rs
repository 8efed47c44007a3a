//! The frame format. An extent consists of frames, each with a 64-byte header and a payload
//! (docs/contributors/formats.md).
//!
//! ```text
//!  0 kind u8 | 1 payload_kind u8 | 2 flags u16 | 4 payload_bytes u32 | 8 group u32 | 12 payload_crc u32
//! 16 stream u64 | 24 first_seq_num u64 | 32 first_timestamp u64 | 40 last_timestamp u64
//! 48 numbers_count u32 | 52 metered_bytes u32 | 56 arrived_s u32 | 60 header_crc u32 (over bytes 0..60)
//! ```
//!
//! A frame can be read and verified on its own, so a read of one stream skips the payloads of other streams. A frame
//! contains no log position, so every replica stores identical bytes
//! (docs/contributors/design/replication.md#raft-on-the-shared-log). Rarely used fields are in the payload (see
//! `BatchPayload`).

use model::planted_bugs::planted;
use model::stored::PayloadKind;
use model::{GroupId, Position, StreamId};

/// The type of a frame's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameKind {
    /// Records of one stream.
    Batch,
    /// A change to the group's state other than records, such as a stream, basin or token operation.
    Control,
    /// The Raft entry that covers the preceding frames of its group in this extent.
    Entry,
    /// A group's Raft hard state.
    HardState,
    /// Records of one stream that were written earlier, and exist elsewhere in this log with the same sequence numbers.
    Moved,
    /// Like [`Self::Entry`], for the copy of an entry that is not applied yet. See [`FLAG_FIRST_COPY`].
    Relocated,
    /// A kind from a newer version. The frame is intact, so recovery fails instead of truncating it as a torn write.
    /// Kind 6 is reserved for *hosted* frames (docs/contributors/formats.md).
    Unknown(u8),
}

impl FrameKind {
    /// Returns the first byte of the frame header.
    const fn byte(self) -> u8 {
        match self {
            Self::Batch => 1,
            Self::Control => 2,
            Self::Entry => 3,
            Self::HardState => 4,
            Self::Moved => 5,
            Self::Relocated => 7,
            Self::Unknown(byte) => byte,
        }
    }

    const fn from_byte(byte: u8) -> Self {
        match byte {
            1 => Self::Batch,
            2 => Self::Control,
            3 => Self::Entry,
            4 => Self::HardState,
            5 => Self::Moved,
            7 => Self::Relocated,
            _ => Self::Unknown(byte),
        }
    }
}

/// The payload contains fence or trim commands.
pub const FLAG_COMMANDS: u16 = 1;
/// Some sequence numbers have no record. Either compaction removed them, or the frame has no records at
/// all ([`FrameHeader::gap`]).
pub const FLAG_SPARSE: u16 = 2;
/// The tag of an idempotent writer precedes the records in the payload.
pub const FLAG_WRITER: u16 = 4;
/// The batch has raised its stream's epoch, which precedes the records in the payload. Only a restore reads it.
pub const FLAG_EPOCH: u16 = 8;
/// The flags of the fields that precede the records.
pub const PREFIX_FLAGS: u16 = FLAG_WRITER | FLAG_EPOCH;
/// In a [`FrameKind::Relocated`] frame: the copy starts a relocation, and abandons any unfinished one of its group.
pub const FLAG_FIRST_COPY: u16 = 1;
/// In a [`FrameKind::Relocated`] frame: the copy completes its relocation, whose copies now replace their originals.
pub const FLAG_LAST_COPY: u16 = 2;

/// The payload kind of a frame that stands for records without an intact copy. It has no records. It occurs in chunks,
/// in responses to `FetchRecords`, and as a moved frame where erasure has removed a corrupt copy.
pub const LOST: u8 = u8::MAX;

/// The payload kind of a placeholder: a moved frame without records, in the log of a replica that has those records
/// only in the tier.
pub const TIERED: u8 = u8::MAX - 1;

/// The header of a frame. Fields that a kind does not use are 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHeader {
    /// The type of the payload.
    pub kind: FrameKind,
    /// The encoding of a batch's records (`model::stored::PayloadKind`), or [`LOST`] or [`TIERED`].
    pub payload_kind: u8,
    /// A combination of [`FLAG_COMMANDS`], [`FLAG_SPARSE`] and [`PREFIX_FLAGS`], or the flags of a relocated entry.
    pub flags: u16,
    /// Size of the payload in bytes.
    pub payload_bytes: u32,
    /// The group to which the frame belongs.
    pub group: GroupId,
    /// CRC-32C of the payload.
    pub payload_crc: u32,
    /// Batch: the stream.
    pub stream: StreamId,
    /// Batch: the sequence number of the first record.
    pub first_seq_num: u64,
    /// Batch: the first record's timestamp.
    pub first_timestamp: u64,
    /// Batch: the last record's timestamp.
    pub last_timestamp: u64,
    /// Batch: the count of sequence numbers covered. It equals the number of records unless [`FLAG_SPARSE`] is set.
    pub numbers_count: u32,
    /// Batch: the metered size of the records in bytes.
    pub metered_bytes: u32,
    /// Batch: the arrival time, in seconds since the Unix epoch.
    pub arrived_s: u32,
}

/// The reason why bytes do not decode as a frame header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameDecodeError {
    /// There are no more frames. The bytes are padding or the next extent.
    End,
    /// The header is corrupt or truncated.
    Corrupt,
}

impl FrameHeader {
    /// Returns a header with the given kind and group, and all other fields zero.
    #[must_use]
    pub const fn new(kind: FrameKind, group: GroupId) -> Self {
        Self {
            kind,
            payload_kind: 0,
            flags: 0,
            payload_bytes: 0,
            group,
            payload_crc: 0,
            stream: StreamId(0),
            first_seq_num: 0,
            first_timestamp: 0,
            last_timestamp: 0,
            numbers_count: 0,
            metered_bytes: 0,
            arrived_s: 0,
        }
    }

    /// Returns a header that covers a stream's sequence numbers from `first` to `end` without records. `payload_kind`
    /// gives the reason.
    ///
    /// # Panics
    ///
    /// If the range has more than `u32::MAX` sequence numbers.
    #[must_use]
    pub fn without_records(self, payload_kind: u8, stream: StreamId, first: Position, end: Position) -> Self {
        Self {
            payload_kind,
            stream,
            first_seq_num: first.seq_num,
            first_timestamp: first.timestamp,
            last_timestamp: end.timestamp,
            numbers_count: u32::try_from(end.seq_num - first.seq_num)
                .expect("the range of an index row fits in 32 bits"),
            ..self
        }
    }

    /// Returns the header of a gap: sequence numbers that will never have records. Readers skip them.
    #[must_use]
    pub fn gap(self, stream: StreamId, first: Position, end: Position) -> Self {
        Self { flags: FLAG_SPARSE, ..self.without_records(PayloadKind::Sequenced as u8, stream, first, end) }
    }

    /// Returns whether the frame is a gap.
    #[must_use]
    pub const fn is_gap(&self) -> bool {
        self.payload_kind == PayloadKind::Sequenced as u8 && self.flags == FLAG_SPARSE && self.payload_bytes == 0
    }

    /// Returns the sequence number at which the stream's next frame starts.
    #[must_use]
    pub fn end_seq_num(&self) -> u64 {
        self.first_seq_num + u64::from(self.numbers_count)
    }

    /// Returns whether the batch has one record per sequence number, in the default encoding and without optional
    /// fields.
    #[must_use]
    pub const fn is_plain(&self) -> bool {
        self.payload_kind == PayloadKind::Sequenced as u8 && self.flags & !FLAG_COMMANDS == 0
    }

    /// Returns whether the payload is a Kafka record batch.
    #[must_use]
    pub const fn is_kafka(&self) -> bool {
        self.payload_kind == PayloadKind::Kafka as u8
    }

    /// Returns whether the frame is a Kafka batch, or is sparse and has records. A shard never merges such a frame, and
    /// cuts only trimmed S2 records from it, so it has the same end on every replica and in the tier.
    #[must_use]
    pub const fn is_indivisible(&self) -> bool {
        let is_sparse_run = self.payload_kind == PayloadKind::Sequenced as u8 && self.flags == FLAG_SPARSE;
        self.payload_bytes > 0 && (is_sparse_run || (self.is_kafka() && self.flags & !FLAG_SPARSE == 0))
    }

    /// Returns whether the frame is a placeholder for records in the tier.
    #[must_use]
    pub const fn is_tiered(&self) -> bool {
        matches!(self.kind, FrameKind::Moved) && self.payload_kind == TIERED && self.payload_bytes == 0
    }

    /// Returns whether the frame stands for records without an intact copy.
    #[must_use]
    pub const fn is_lost(&self) -> bool {
        self.payload_kind == LOST
    }

    /// Returns the size of the header and payload in bytes.
    #[must_use]
    pub const fn frame_bytes(&self) -> usize {
        FRAME_HEADER_BYTES + self.payload_bytes as usize
    }

    /// Encodes the header.
    #[must_use]
    pub fn encode(&self) -> [u8; FRAME_HEADER_BYTES] {
        let mut out = [0; FRAME_HEADER_BYTES];
        out[0] = self.kind.byte();
        out[1] = self.payload_kind;
        out[2..4].copy_from_slice(&self.flags.to_le_bytes());
        out[4..8].copy_from_slice(&self.payload_bytes.to_le_bytes());
        out[8..12].copy_from_slice(&self.group.0.to_le_bytes());
        out[12..16].copy_from_slice(&self.payload_crc.to_le_bytes());
        out[16..24].copy_from_slice(&self.stream.0.to_le_bytes());
        out[24..32].copy_from_slice(&self.first_seq_num.to_le_bytes());
        out[32..40].copy_from_slice(&self.first_timestamp.to_le_bytes());
        out[40..48].copy_from_slice(&self.last_timestamp.to_le_bytes());
        out[48..52].copy_from_slice(&self.numbers_count.to_le_bytes());
        out[52..56].copy_from_slice(&self.metered_bytes.to_le_bytes());
        out[56..60].copy_from_slice(&self.arrived_s.to_le_bytes());
        let crc = crc32c::crc32c(&out[..60]);
        out[60..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes the header at the start of `bytes`.
    ///
    /// # Errors
    ///
    /// [`FrameDecodeError`], which distinguishes the end of the frames from corruption.
    pub fn decode(bytes: &[u8]) -> Result<Self, FrameDecodeError> {
        // Extents end on a block boundary, so padding can be shorter than a header.
        let Some(kind) = bytes.first() else { return Err(FrameDecodeError::End) };
        let kind = match *kind {
            0 | EXTENT_MAGIC_FIRST => return Err(FrameDecodeError::End),
            byte => FrameKind::from_byte(byte),
        };
        let Some(bytes) = bytes.first_chunk::<FRAME_HEADER_BYTES>() else { return Err(FrameDecodeError::Corrupt) };
        let u16_at = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
        let u32_at = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let u64_at = |at: usize| u64::from(u32_at(at)) | u64::from(u32_at(at + 4)) << 32;
        if planted!(crc32c::crc32c(&bytes[..60]) != u32_at(60), FrameHeaderCrcSkipped => false) {
            return Err(FrameDecodeError::Corrupt);
        }
        Ok(Self {
            kind,
            payload_kind: bytes[1],
            flags: u16_at(2),
            payload_bytes: u32_at(4),
            group: GroupId(u32_at(8)),
            payload_crc: u32_at(12),
            stream: StreamId(u64_at(16)),
            first_seq_num: u64_at(24),
            first_timestamp: u64_at(32),
            last_timestamp: u64_at(40),
            numbers_count: u32_at(48),
            metered_bytes: u32_at(52),
            arrived_s: u32_at(56),
        })
    }
}

/// Size of a frame header in bytes.
pub const FRAME_HEADER_BYTES: usize = 64;
/// The first byte of an extent header, which no frame kind uses.
pub(crate) const EXTENT_MAGIC_FIRST: u8 = b'M';
