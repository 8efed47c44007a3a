//! The tail of a table: fences, per-file statistics and footer (docs/contributors/formats.md).
//!
//! ```text
//! blocks | fence* | stats* | zeros up to 128 bytes before a multiple of 4096 | footer
//!
//! key     group u32 | stream u64 | first_seq_num u64
//! fence   key | max_timestamp u64 | max_arrived_s u32                               one per block: 32 bytes
//! stats   file u64 | rows u64 | frames u64 | frames_bytes u64                       one per file: 32 bytes
//! footer  0 magic "MRTABLE1" | 8 crc u32 (over bytes 12..128) | 12 version u32 | 16 table id u64 | 24 level u32
//!         28 blocks u32 | 32 rows u64 | 40 image_bytes u64 | 48 files u32 | 52 index_crc u32 (fences up to the footer)
//!         56 first key | 76 last key | 96 min_timestamp u64 | 104 max_timestamp u64 | 112 min_arrived_s u32
//!         116 max_arrived_s u32 | 120 metered_bytes u64
//! ```

use std::error::Error;
use std::fmt;

use model::{GroupId, StreamId};

use crate::row::{FileId, Key, Row};

/// Identifies a table. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TableId(pub u64);

/// The reason why a table, block or manifest cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableDecodeError {
    /// The bytes are corrupt or of a different kind.
    Corrupt(&'static str),
    /// The format version is not supported by this build.
    UnsupportedVersion(u32),
}

impl fmt::Display for TableDecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Corrupt(reason) => f.write_str(reason),
            Self::UnsupportedVersion(version) => {
                write!(
                    f,
                    "table format version {version} is not supported: this build reads version {VERSION}; upgrade \
                 Millrace"
                )
            }
        }
    }
}

impl Error for TableDecodeError {}

/// A fence pointer: the 32-byte in-memory index entry of one block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fence {
    group: GroupId,
    /// The latest arrival time of the block's rows, in seconds since the Unix epoch.
    pub(crate) max_arrived_s: u32,
    stream: StreamId,
    first_seq_num: u64,
    /// The greatest last timestamp of the block's rows.
    pub(crate) max_timestamp: u64,
}

impl Fence {
    pub(crate) const fn new(first: Key) -> Self {
        let Key { group, stream, first_seq_num } = first;
        Self { group, max_arrived_s: 0, stream, first_seq_num, max_timestamp: 0 }
    }

    /// Returns the key of the block's first row.
    pub(crate) const fn first_key(&self) -> Key {
        Key { group: self.group, stream: self.stream, first_seq_num: self.first_seq_num }
    }

    pub(crate) fn include(&mut self, row: &Row) {
        self.max_timestamp = self.max_timestamp.max(row.last_timestamp);
        self.max_arrived_s = self.max_arrived_s.max(row.arrived_s);
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_key(out, &self.first_key());
        put_u64(out, self.max_timestamp);
        put_u32(out, self.max_arrived_s);
    }

    /// Decodes a fence from 32 bytes.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let max_timestamp = u64_at(bytes, 20);
        let max_arrived_s = u32_at(bytes, 28);
        Self { max_timestamp, max_arrived_s, ..Self::new(key_at(bytes, 0)) }
    }
}

/// Totals over the rows of a table that point into one file. They give the cost of relocating that file's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileStats {
    /// The file.
    pub file: FileId,
    /// Number of rows that point into the file.
    pub rows_count: u64,
    /// Number of frames in those rows.
    pub frames_count: u64,
    /// Size of those frames in bytes.
    pub frames_bytes: u64,
}

impl FileStats {
    pub(crate) const fn new(file: FileId) -> Self {
        Self { file, rows_count: 0, frames_count: 0, frames_bytes: 0 }
    }

    pub(crate) fn include(&mut self, row: &Row) {
        self.rows_count += 1;
        self.frames_count += u64::from(row.frames_count);
        self.frames_bytes += u64::from(row.frames_bytes);
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for field in [self.file.0, self.rows_count, self.frames_count, self.frames_bytes] {
            put_u64(out, field);
        }
    }

    /// Decodes the statistics from 32 bytes.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        Self {
            file: FileId(u64_at(bytes, 0)),
            rows_count: u64_at(bytes, 8),
            frames_count: u64_at(bytes, 16),
            frames_bytes: u64_at(bytes, 24),
        }
    }
}

/// Statistics over all rows of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableSummary {
    /// The smallest first timestamp.
    pub min_timestamp: u64,
    /// The greatest last timestamp.
    pub max_timestamp: u64,
    /// The earliest arrival time, in seconds since the Unix epoch.
    pub min_arrived_s: u32,
    /// The latest arrival time, in seconds since the Unix epoch.
    pub max_arrived_s: u32,
    /// Total metered bytes.
    pub metered_bytes: u64,
}

impl TableSummary {
    pub(crate) const EMPTY: Self =
        Self { min_timestamp: u64::MAX, max_timestamp: 0, min_arrived_s: u32::MAX, max_arrived_s: 0, metered_bytes: 0 };

    pub(crate) fn include(&mut self, row: &Row) {
        self.min_timestamp = self.min_timestamp.min(row.first_timestamp);
        self.max_timestamp = self.max_timestamp.max(row.last_timestamp);
        self.min_arrived_s = self.min_arrived_s.min(row.arrived_s);
        self.max_arrived_s = self.max_arrived_s.max(row.arrived_s);
        self.metered_bytes = self.metered_bytes.saturating_add(u64::from(row.metered_bytes));
    }
}

/// The last bytes of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Footer {
    pub(crate) id: TableId,
    pub(crate) level: u32,
    pub(crate) blocks_count: u32,
    pub(crate) rows_count: u64,
    pub(crate) image_bytes: u64,
    pub(crate) files_count: u32,
    pub(crate) index_crc: u32,
    pub(crate) first_key: Key,
    pub(crate) last_key: Key,
    pub(crate) summary: TableSummary,
}

impl Footer {
    /// Returns the encoded footer and its checksum.
    pub(crate) fn encode(&self) -> (Vec<u8>, u32) {
        let mut out = Vec::with_capacity(FOOTER_BYTES);
        out.extend_from_slice(MAGIC);
        put_u32(&mut out, 0);
        put_u32(&mut out, VERSION);
        put_u64(&mut out, self.id.0);
        put_u32(&mut out, self.level);
        put_u32(&mut out, self.blocks_count);
        put_u64(&mut out, self.rows_count);
        put_u64(&mut out, self.image_bytes);
        put_u32(&mut out, self.files_count);
        put_u32(&mut out, self.index_crc);
        put_key(&mut out, &self.first_key);
        put_key(&mut out, &self.last_key);
        put_u64(&mut out, self.summary.min_timestamp);
        put_u64(&mut out, self.summary.max_timestamp);
        put_u32(&mut out, self.summary.min_arrived_s);
        put_u32(&mut out, self.summary.max_arrived_s);
        put_u64(&mut out, self.summary.metered_bytes);
        assert_eq!(out.len(), FOOTER_BYTES, "the fields fill the footer exactly");
        let crc = crc32c::crc32c(&out[12..]);
        out[8..12].copy_from_slice(&crc.to_le_bytes());
        (out, crc)
    }

    /// Decodes the footer at the end of `tail`, and returns it with its checksum.
    pub(crate) fn decode(tail: &[u8]) -> Result<(Self, u32), TableDecodeError> {
        let bytes = tail.last_chunk::<FOOTER_BYTES>().ok_or(TableDecodeError::Corrupt("table is truncated"))?;
        let crc = u32_at(bytes, 8);
        if bytes[..8] != *MAGIC || crc != crc32c::crc32c(&bytes[12..]) {
            return Err(TableDecodeError::Corrupt("table footer checksum mismatch"));
        }
        if u32_at(bytes, 12) != VERSION {
            return Err(TableDecodeError::UnsupportedVersion(u32_at(bytes, 12)));
        }
        let footer = Self {
            id: TableId(u64_at(bytes, 16)),
            level: u32_at(bytes, 24),
            blocks_count: u32_at(bytes, 28),
            rows_count: u64_at(bytes, 32),
            image_bytes: u64_at(bytes, 40),
            files_count: u32_at(bytes, 48),
            index_crc: u32_at(bytes, 52),
            first_key: key_at(bytes, 56),
            last_key: key_at(bytes, 76),
            summary: TableSummary {
                min_timestamp: u64_at(bytes, 96),
                max_timestamp: u64_at(bytes, 104),
                min_arrived_s: u32_at(bytes, 112),
                max_arrived_s: u32_at(bytes, 116),
                metered_bytes: u64_at(bytes, 120),
            },
        };
        Ok((footer, crc))
    }
}

/// Returns the size in bytes of the tail, which follows the blocks.
pub(crate) const fn tail_bytes(blocks_count: u32, files_count: u32) -> u64 {
    let index = (blocks_count as u64 + files_count as u64) * INDEX_ENTRY_BYTES as u64;
    (index + FOOTER_BYTES as u64).next_multiple_of(BLOCK_BYTES as u64)
}

pub(crate) fn put_u32(out: &mut Vec<u8>, value: u32) {
    out.extend_from_slice(&value.to_le_bytes());
}

pub(crate) fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}

pub(crate) fn put_key(out: &mut Vec<u8>, key: &Key) {
    put_u32(out, key.group.0);
    put_u64(out, key.stream.0);
    put_u64(out, key.first_seq_num);
}

/// Reads a little-endian integer. Like the functions below, it panics if `bytes` is too short.
pub(crate) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(bytes[at..at + 2].try_into().expect("two bytes"))
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

pub(crate) fn key_at(bytes: &[u8], at: usize) -> Key {
    let group = GroupId(u32_at(bytes, at));
    let stream = StreamId(u64_at(bytes, at + 4));
    Key { group, stream, first_seq_num: u64_at(bytes, at + 12) }
}

/// Format version of tables and manifests. Every layout change increments it.
pub(crate) const VERSION: u32 = 1;
/// Size of a block in bytes. It is the minimum device read, so each block takes one aligned read.
pub const BLOCK_BYTES: usize = 4096;
/// Maximum number of blocks in a table (64 GiB). A merge that exceeds it fails.
pub(crate) const BLOCKS_MAX: usize = 1 << 24;
/// Maximum number of files that a table references (128 TiB of log in 128 MiB segments).
pub(crate) const FILES_MAX: usize = 1 << 20;
pub(crate) const FOOTER_BYTES: usize = 128;
/// Encoded size of a `Fence` or `FileStats`.
pub(crate) const INDEX_ENTRY_BYTES: usize = 32;
/// Encoded size of a key.
pub(crate) const KEY_BYTES: usize = 20;
const _: () = assert!(size_of::<Fence>() == INDEX_ENTRY_BYTES && size_of::<FileStats>() == INDEX_ENTRY_BYTES);
const MAGIC: &[u8; 8] = b"MRTABLE1";
