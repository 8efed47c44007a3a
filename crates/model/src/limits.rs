//! Limits of the S2 API. See docs/reference/http-api.md.

/// Maximum number of records in a batch.
pub const BATCH_RECORDS_MAX: usize = 1000;
/// Maximum metered size of a batch: 1 MiB.
pub const BATCH_METERED_BYTES_MAX: u64 = 1 << 20;
/// Maximum metered size of a record: 1 MiB.
pub const RECORD_METERED_BYTES_MAX: u64 = 1 << 20;
/// Maximum payload of an s2s frame that Millrace sends, excluding its flag byte: 2 MiB - 1.
pub const FRAME_PAYLOAD_BYTES_MAX: usize = (2 << 20) - 1;
/// Maximum payload of an s2s frame that Millrace accepts, before and after decompression: 2.5 MiB.
pub const RECEIVED_FRAME_BYTES_MAX: usize = 5 << 19;
/// Maximum size of an encoded `SequencedRecord`, in bytes. It leaves space for the tail in the same s2s frame.
///
/// The metered size counts 2 bytes of overhead per header, but the encoding needs more. A record with very many tiny
/// headers therefore reaches this limit before the metered one.
pub const RECORD_STORED_BYTES_MAX: usize = FRAME_PAYLOAD_BYTES_MAX - 64;
/// Maximum length of a fencing token, in bytes.
pub const FENCING_TOKEN_BYTES_MAX: usize = 36;
/// Maximum length of an idempotency key, in bytes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;
/// Maximum length of a request token, in bytes.
pub const REQUEST_TOKEN_BYTES_MAX: usize = 36;
/// Allowed length of a basin name, in bytes.
pub const BASIN_NAME_BYTES: std::ops::RangeInclusive<usize> = 8..=48;
/// Maximum length of a stream name, in bytes.
pub const STREAM_NAME_BYTES_MAX: usize = 512;
/// Maximum length of an access token ID, in bytes.
pub const TOKEN_ID_BYTES_MAX: usize = 96;
/// Maximum length of a location name, in bytes.
pub const LOCATION_BYTES_MAX: usize = 64;
/// Maximum length of a storage class name, in bytes. S2 sets no limit, but Millrace keeps every configuration in
/// memory. Longer names are rejected with 422 `invalid`.
pub const STORAGE_CLASS_BYTES_MAX: usize = 64;
/// Maximum number of access tokens. Issuing another fails with 403 `quota_exhausted` unless an existing token has
/// expired.
pub const TOKENS_MAX: usize = 10_000;
/// Maximum number of items in one page of a listing. A requested limit of `0` or above the maximum selects this value.
pub const LIST_ITEMS_MAX: usize = 1000;
/// Maximum wait of a unary read, in seconds.
pub const UNARY_WAIT_SECS_MAX: u32 = 60;
