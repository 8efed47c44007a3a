//! Limits on record batches. See docs/contributors/limits.md.

use model::limits::RECORD_STORED_BYTES_MAX;

/// The maximum number of records in a batch. A batch with more is refused as too large.
pub const BATCH_RECORDS_MAX: u32 = 1 << 18;
/// The maximum size of a batch's records after decompression, in bytes. A larger batch is refused as too large.
pub const DECOMPRESSED_BYTES_MAX: usize = 64 << 20;
/// The maximum length of the name of the S2 header that holds a record's key, in bytes.
pub const KEY_HEADER_BYTES_MAX: usize = 256;
/// The maximum number of records that a refusal lists individually. Further invalid records are not listed.
pub const RECORD_ERRORS_MAX: usize = 1000;
/// The maximum memory that reading one compressed batch needs besides the batch, in bytes.
pub const READER_BYTES_MAX: usize = WINDOW_BYTES_MAX + RECORD_BYTES_MAX + (1 << 20);

/// The maximum amount of output that a decompressor may keep, in bytes. A batch that needs more is refused as too
/// large.
pub(crate) const WINDOW_BYTES_MAX: usize = 8 << 20;
/// The maximum size of a decompressed record, in bytes.
pub(crate) const RECORD_BYTES_MAX: usize = RECORD_STORED_BYTES_MAX;
