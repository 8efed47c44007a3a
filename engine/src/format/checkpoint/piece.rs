//! The framing of a checkpoint: a sequence of pieces, each with a kind, a length and a CRC.
//!
//! Catalogs, snapshots and backups consist of the same pieces.

use bytes::Bytes;
use model::{Feature, FeatureLevel};

use crate::format::codec::{Malformed, Reader, Writer};

/// The kinds of piece that this version writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum PieceKind {
    /// The identity of the log, and the position at which replay starts.
    Header = 1,
    /// The Raft and applied state of a group.
    Group = 2,
    /// Stream rows.
    Rows = 9,
    /// The segments that are indexed in tables.
    Cold = 8,
    /// Basins.
    Basins = 4,
    /// Marks the checkpoint as complete.
    End = 5,
    /// Access tokens.
    Tokens = 6,
    /// A group's chunks in the tier.
    Tiered = 10,
    /// The segments that are in the tier.
    TieredSegments = 11,
    /// Keyed rows of a group.
    KeyedRows = 20,
    /// The replicas that have been removed.
    Tombstones = 21,
    /// The positions of the records that the tier may lack.
    PendingUploads = 22,
    /// The segments that may hold deleted data.
    DeletionTimes = 23,
    /// Idempotency keys of a group.
    IdempotencyKeys = 46,
    /// The feature level of a catalog. No checkpoint has this piece.
    FeatureLevel = 30,
    /// Marks a catalog as a delta. Only a delta has this and the following kinds.
    Delta = 31,
    /// Changes to a group's chunk list.
    ChunkChanges = 32,
    /// Slots of the stream table whose streams have been removed.
    VacantSlots = 33,
}

impl PieceKind {
    /// Returns the kind that is stored as `code`, or `None` if this version does not know it.
    #[must_use]
    pub const fn from_code(code: u8) -> Option<Self> {
        Some(match code {
            1 => Self::Header,
            2 => Self::Group,
            4 => Self::Basins,
            5 => Self::End,
            6 => Self::Tokens,
            8 => Self::Cold,
            9 => Self::Rows,
            10 => Self::Tiered,
            11 => Self::TieredSegments,
            20 => Self::KeyedRows,
            21 => Self::Tombstones,
            22 => Self::PendingUploads,
            23 => Self::DeletionTimes,
            30 => Self::FeatureLevel,
            31 => Self::Delta,
            32 => Self::ChunkChanges,
            33 => Self::VacantSlots,
            46 => Self::IdempotencyKeys,
            _ => return None,
        })
    }
}

/// The bytes that the CRC of a piece covers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PieceChecksum {
    /// The form of all catalogs, snapshots and backups. Version 0.8.0 verifies the pieces of a catalog before it checks
    /// the level. It would consider one with the other form corrupt, and restore an older catalog.
    #[default]
    Payload,
    /// The payload, followed by the kind.
    PayloadAndKind,
}

impl PieceChecksum {
    /// Returns the form that checkpoints have at `level`.
    #[must_use]
    pub const fn of_checkpoint(level: FeatureLevel) -> Self {
        if level.enables(Feature::PieceKindChecksums) { Self::PayloadAndKind } else { Self::Payload }
    }

    /// Returns the CRC of a piece whose payload alone has `payload_crc`.
    #[must_use]
    pub fn crc(self, kind: u8, payload_crc: u32) -> u32 {
        match self {
            Self::Payload => payload_crc,
            Self::PayloadAndKind => crc32c::crc32c_append(payload_crc, &[kind]),
        }
    }
}

/// An encoder for a sequence of pieces. The default is for catalogs, snapshots and backups.
#[derive(Debug, Default)]
pub struct PieceWriter {
    bytes: Vec<u8>,
    checksum: PieceChecksum,
}

impl PieceWriter {
    /// Returns an encoder for the start of a checkpoint, which begins with the magic number.
    #[must_use]
    pub fn begin_checkpoint(level: FeatureLevel) -> Self {
        Self { bytes: MAGIC.to_vec(), ..Self::continue_checkpoint(level) }
    }

    /// Returns an encoder for further pieces of a checkpoint. The level may have risen since the earlier ones.
    #[must_use]
    pub fn continue_checkpoint(level: FeatureLevel) -> Self {
        Self { bytes: Vec::new(), checksum: PieceChecksum::of_checkpoint(level) }
    }

    /// Appends a piece.
    pub fn push(&mut self, kind: PieceKind, payload: Writer) {
        let payload = payload.finish();
        let crc = self.checksum.crc(kind as u8, crc32c::crc32c(&payload));
        let mut w = Writer::new();
        w.u8(kind as u8).u32(u32::try_from(payload.len()).expect("a piece is far below 4 GiB"));
        w.u32(crc).raw(&payload);
        self.bytes.extend_from_slice(&w.finish());
    }

    /// Returns the encoded bytes.
    #[must_use]
    pub fn finish(self) -> Bytes {
        Bytes::from(self.bytes)
    }
}

/// A piece whose checksum has been verified.
#[derive(Debug, Clone, Copy)]
pub struct Piece<'a> {
    /// The code of a [`PieceKind`], or of a kind that this version does not know.
    pub kind: u8,
    /// The contents.
    pub payload: &'a [u8],
    /// The form of the checksum that has matched.
    pub checksum: PieceChecksum,
}

impl<'a> Piece<'a> {
    /// Reads the next piece, with either form of the checksum. A corrupt kind in the later form matches neither.
    ///
    /// # Errors
    ///
    /// If the piece is truncated or corrupt.
    pub fn read(r: &mut Reader<'a>) -> Result<Self, Malformed> {
        let kind = r.u8()?;
        let payload_bytes = r.u32()?;
        let crc = r.u32()?;
        let payload = r.take(payload_bytes as usize)?;
        let payload_crc = crc32c::crc32c(payload);
        let mut forms = [PieceChecksum::Payload, PieceChecksum::PayloadAndKind].into_iter();
        let checksum = forms.find(|form| form.crc(kind, payload_crc) == crc).ok_or(Malformed)?;
        Ok(Self { kind, payload, checksum })
    }
}

/// Returns a reader for the pieces after the magic number, or `None` if the file is not a checkpoint that this version
/// supports.
#[must_use]
pub fn open(file: &[u8]) -> Option<Reader<'_>> {
    file.strip_prefix(MAGIC).map(Reader::new)
}

/// Returns true if a file has the magic number of a checkpoint, but with a higher version.
#[must_use]
pub fn has_later_version(file: &[u8]) -> bool {
    let (name, own_version) = MAGIC.split_at(MAGIC.len() - 2);
    let version = file.strip_prefix(name).and_then(|rest| rest.get(..own_version.len()));
    version.is_some_and(|version| version.iter().all(u8::is_ascii_digit) && version > own_version)
}

/// Reads the next piece, and returns its kind and its verified payload.
///
/// # Errors
///
/// If the piece is truncated or corrupt.
pub fn next_piece<'a>(r: &mut Reader<'a>) -> Result<(u8, &'a [u8]), Malformed> {
    Piece::read(r).map(|piece| (piece.kind, piece.payload))
}

const MAGIC: &[u8; 8] = b"MRCKPT01";
