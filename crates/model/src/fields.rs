//! Protobuf fields of a stored record: tags, encoded sizes and header parsing. The `stored` module shows the full
//! layout.

use crate::varint::{self, Fields, Value};

/// Tag of each record in a run.
pub const RECORD: u8 = 0x0a;
/// Tag of a record's sequence number.
pub const SEQ_NUM: u8 = 0x08;
/// Tag of a record's timestamp.
pub const TIMESTAMP: u8 = 0x10;
/// Tag of each header.
pub const HEADER: u8 = 0x1a;
/// Tag of a record's body.
pub const BODY: u8 = 0x22;
/// Tag of a header's name.
pub const NAME: u8 = 0x0a;
/// Tag of a header's value.
pub const VALUE: u8 = 0x12;

/// Returns the encoded size of a bytes field with a one-byte tag. Empty fields are omitted.
#[must_use]
pub const fn field_bytes(len: usize) -> usize {
    if len == 0 { 0 } else { 1 + varint::len(len as u64) + len }
}

/// Returns the encoded size of a varint field. Zero values are omitted.
#[must_use]
pub const fn number_bytes(value: u64) -> usize {
    if value == 0 { 0 } else { 1 + varint::len(value) }
}

/// Returns the encoded size of a header, including its tag and length.
#[must_use]
pub const fn header_bytes(name_bytes: usize, value_bytes: usize) -> usize {
    let inner = field_bytes(name_bytes) + field_bytes(value_bytes);
    1 + varint::len(inner as u64) + inner
}

/// Parses an encoded `Header` into (name, value), skipping unknown fields.
#[must_use]
#[inline]
pub fn parse_header(header: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut name: &[u8] = &[];
    let mut value: &[u8] = &[];
    for field in Fields::new(header) {
        match field.ok()? {
            (1, Value::Bytes(raw, _)) => name = raw,
            (2, Value::Bytes(raw, _)) => value = raw,
            (1 | 2, _) => return None,
            _ => {}
        }
    }
    Some((name, value))
}

/// Returns the metered plaintext size that precedes the envelope of an encrypted record, or `None` if `encrypted` is
/// truncated.
#[must_use]
pub fn encrypted_metered_bytes(encrypted: &[u8]) -> Option<u32> {
    encrypted.first_chunk().map(|raw| u32::from_le_bytes(*raw))
}
