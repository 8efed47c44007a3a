//! The mapping between the fields of a Kafka record and those of an S2 record.
//!
//! An S2 record has no key, no nulls, no empty header names and only increasing timestamps. Reserved headers carry this
//! information, so that a record keeps it when it is copied through the other protocol.
//!
//! | Kafka | S2 |
//! |---|---|
//! | Key | The first header with the stream's key header name |
//! | Null value | An empty body and the header `millrace.tombstone` |
//! | Timestamp below an earlier one, or negative | The header `millrace.timestamp`, in decimal |
//! | Header `NAME` with a null value | `millrace.null-header.NAME` |
//! | Header `NAME` that is empty, reserved, the key header's name or not UTF-8 | `millrace.header.NAME` |
//! | Header `millrace.hex.HEX` | A header whose name is not UTF-8 |

use std::borrow::Cow;

use model::stored::{StoredRecord, field_bytes, header_bytes};

use crate::limits::KEY_HEADER_BYTES_MAX;
use crate::record::Record;

/// The name of the S2 header that holds the key, unless the stream's compaction settings name another.
pub const DEFAULT_KEY_HEADER: &[u8] = b"key";
/// The prefix of all other reserved header names.
pub const RESERVED_PREFIX: &[u8] = b"millrace.";
/// The name of the S2 header that turns an empty body into a null value. The header's value is ignored.
pub const TOMBSTONE_HEADER: &[u8] = b"millrace.tombstone";

/// Returns the timestamp that Kafka consumers see for an S2 record, in Unix milliseconds.
#[must_use]
pub fn kafka_timestamp(record: &StoredRecord<'_>) -> i64 {
    let raw = record.headers().find_map(|(name, value)| parse_timestamp(name, value));
    raw.unwrap_or_else(|| saturating_timestamp(record.position.timestamp))
}

/// Converts an S2 timestamp to Kafka's signed type.
pub(crate) fn saturating_timestamp(timestamp: u64) -> i64 {
    i64::try_from(timestamp).unwrap_or(i64::MAX)
}

/// Returns the S2 timestamp of a Kafka record, given that of the record before it.
pub(crate) fn running_max(previous: u64, timestamp: i64) -> u64 {
    previous.max(u64::try_from(timestamp).unwrap_or(0))
}

/// Calls `visit` for each S2 header of a Kafka record, with the two parts of its name and its value.
pub(crate) fn visit_s2_headers(
    record: &Record<'_>,
    s2_timestamp: u64,
    key_header: &[u8],
    mut visit: impl FnMut(&[u8], &[u8], &[u8]),
) {
    visit_content_headers(record.key, record.headers(), record.value.is_none(), key_header, &mut visit);
    if u64::try_from(record.timestamp) != Ok(s2_timestamp) {
        visit(b"", TIMESTAMP_HEADER, record.timestamp.to_string().as_bytes());
    }
}

/// Calls `visit` for each S2 header that a Kafka record has regardless of its timestamp, with the two parts of the
/// header's name and its value. `key_header` is the name of the header that holds the key in the record's stream.
pub fn visit_content_headers<'a>(
    key: Option<&[u8]>,
    headers: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    is_tombstone: bool,
    key_header: &[u8],
    mut visit: impl FnMut(&[u8], &[u8], &[u8]),
) {
    if let Some(key) = key {
        visit(b"", key_header, key);
    }
    for (name, value) in headers {
        let is_plain = || !name.is_empty() && name != key_header && !name.starts_with(RESERVED_PREFIX) && is_utf8(name);
        match value {
            None => visit(NULL_PREFIX, name, b""),
            Some(value) if is_plain() => visit(b"", name, value),
            Some(value) => match decode_binary_name(name).filter(|binary| binary != key_header) {
                Some(binary) => visit(b"", &binary, value),
                None => visit(ESCAPE_PREFIX, name, value),
            },
        }
    }
    if is_tombstone {
        visit(b"", TOMBSTONE_HEADER, b"true");
    }
}

/// Returns the metered size of a Kafka record in bytes. It counts the key as a header, but no other reserved headers.
pub(crate) fn metered_bytes(record: &Record<'_>) -> usize {
    let headers = record.key.map(|key| (DEFAULT_KEY_HEADER, Some(key))).into_iter().chain(record.headers());
    let headers_bytes: usize = headers.map(|(name, value)| 2 + name.len() + value.map_or(0, <[u8]>::len)).sum();
    8 + headers_bytes + record.value.map_or(0, <[u8]>::len)
}

/// Returns an upper bound on the size of a Kafka record as a stored S2 record, for any position and key header name.
pub(crate) fn s2_stored_bytes_max(record: &Record<'_>) -> usize {
    let key_bytes = record.key.map_or(0, |key| header_bytes(KEY_HEADER_BYTES_MAX, key.len()));
    let escaped_bytes = |(name, value): (&[u8], Option<&[u8]>)| {
        header_bytes(NULL_PREFIX.len() + name.len(), value.map_or(0, <[u8]>::len))
    };
    let headers_bytes: usize = record.headers().map(escaped_bytes).sum();
    FIXED_BYTES_MAX + key_bytes + headers_bytes + field_bytes(record.value.map_or(0, <[u8]>::len))
}

/// Returns the key of an S2 record, and whether the record is a tombstone.
pub(crate) fn key_of<'a>(record: &StoredRecord<'a>, key_header: &[u8]) -> (Option<&'a [u8]>, bool) {
    let key = record.headers().find(|(name, _)| *name == key_header).map(|(_, key)| key);
    (key, record.body.is_empty() && record.headers().any(|(name, _)| name == TOMBSTONE_HEADER))
}

/// The name and the value of a Kafka header.
type KafkaHeader<'a> = (Cow<'a, [u8]>, Option<&'a [u8]>);

/// The fields of the Kafka record that corresponds to an S2 record.
#[derive(Debug)]
pub struct KafkaFields<'a> {
    /// The timestamp, in Unix milliseconds.
    pub timestamp: i64,
    /// The key.
    pub key: Option<&'a [u8]>,
    /// The value. `None` marks a tombstone.
    pub value: Option<&'a [u8]>,
    /// The name and the value of each header, in order.
    pub headers: Vec<KafkaHeader<'a>>,
}

impl<'a> KafkaFields<'a> {
    /// Maps a record that is neither a command nor encrypted. A repeated reserved header is an ordinary header.
    #[must_use]
    pub fn of(record: &StoredRecord<'a>, key_header: &[u8]) -> Self {
        let mut timestamp = None;
        let mut key = None;
        let mut value = Some(record.body);
        let mut headers = Vec::new();
        for (name, header_value) in record.headers() {
            if key.is_none() && name == key_header {
                key = Some(header_value);
            } else if name == TOMBSTONE_HEADER && value.is_some_and(<[u8]>::is_empty) {
                value = None;
            } else if let (None, Some(raw)) = (timestamp, parse_timestamp(name, header_value)) {
                timestamp = Some(raw);
            } else {
                headers.push(kafka_header(name, header_value));
            }
        }
        let timestamp = timestamp.unwrap_or_else(|| saturating_timestamp(record.position.timestamp));
        Self { timestamp, key, value, headers }
    }
}

fn kafka_header<'a>(name: &'a [u8], value: &'a [u8]) -> KafkaHeader<'a> {
    if let Some(name) = name.strip_prefix(ESCAPE_PREFIX) {
        (name.into(), Some(value))
    } else if let Some(name) = name.strip_prefix(NULL_PREFIX).filter(|_| value.is_empty()) {
        (name.into(), None)
    } else if is_utf8(name) {
        (name.into(), Some(value))
    } else {
        let digits = name.iter().flat_map(|byte| [byte >> 4, byte & 0xf]).map(|digit| HEX_DIGITS[usize::from(digit)]);
        (HEX_PREFIX.iter().copied().chain(digits).collect(), Some(value))
    }
}

/// Returns the S2 name that [`kafka_header`] would encode as `name`, if there is one.
fn decode_binary_name(name: &[u8]) -> Option<Vec<u8>> {
    let digit = |digit: u8| HEX_DIGITS.iter().zip(0_u8..).find_map(|(known, value)| (*known == digit).then_some(value));
    let (pairs, []) = name.strip_prefix(HEX_PREFIX)?.as_chunks::<2>() else { return None };
    let binary: Vec<u8> =
        pairs.iter().map(|&[high, low]| Some(digit(high)? << 4 | digit(low)?)).collect::<Option<_>>()?;
    (!is_utf8(&binary) && !binary.starts_with(RESERVED_PREFIX)).then_some(binary)
}

fn parse_timestamp(name: &[u8], value: &[u8]) -> Option<i64> {
    if name == TIMESTAMP_HEADER { str::from_utf8(value).ok()?.parse().ok() } else { None }
}

const fn is_utf8(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok()
}

const TIMESTAMP_HEADER: &[u8] = b"millrace.timestamp";
const ESCAPE_PREFIX: &[u8] = b"millrace.header.";
/// The longest prefix that a header name can gain.
const NULL_PREFIX: &[u8] = b"millrace.null-header.";
const HEX_PREFIX: &[u8] = b"millrace.hex.";
const HEX_DIGITS: &[u8; 16] = b"0123456789abcdef";
/// The record's tag and length, its position, and the headers for a tombstone and for a timestamp of 20 characters.
const FIXED_BYTES_MAX: usize =
    5 + 2 * 11 + header_bytes(TOMBSTONE_HEADER.len(), 4) + header_bytes(TIMESTAMP_HEADER.len(), 20);
