//! Record format for client-key encryption.
//!
//! A record's sequence number, timestamp and metered size stay in plaintext, as do command records. The headers and
//! body become a single field that can be decrypted only with the client's key:
//!
//! ```text
//! 2A len  metered_bytes (u32, little endian)  envelope
//! ```
//!
//! The cipher defines the envelope (nonce, ciphertext, tag), and this module treats it as opaque. The plaintext is
//! `(1A len (0A len name) (12 len value))*  (22 len body)`, exactly as in an unencrypted record, so decryption needs no
//! re-encoding. An encrypted record has no other fields except its sequence number and timestamp. Only [`encrypt`]
//! creates this field; clients cannot.

use bytes::Bytes;

use crate::config::Cipher;
pub use crate::fields::encrypted_metered_bytes as metered_bytes;
use crate::fields::{self, BODY, HEADER, NAME, RECORD, SEQ_NUM, TIMESTAMP, VALUE};
use crate::key_check::KeyCheck;
use crate::record::{Batch, RecordSpan, Span};
use crate::stored::StoredRecords;
use crate::varint;

impl Batch {
    /// Returns the check value of the key that has encrypted the records, if the stream needs one.
    #[must_use]
    pub const fn key_check(&self) -> Option<KeyCheck> {
        self.key_check
    }

    /// Sets [`Self::key_check`].
    #[must_use]
    pub fn with_key_check(self, key_check: Option<KeyCheck>) -> Self {
        Self { key_check, ..self }
    }
}

/// Returns a copy of `batch` with all non-command records encrypted under `cipher`.
///
/// The callback receives a record's metered size and plaintext, and appends the envelope to the buffer.
///
/// # Errors
///
/// Returns the callback's error.
///
/// # Panics
///
/// Panics if the batch is already encrypted.
pub fn encrypt<E>(
    batch: &Batch,
    cipher: Cipher,
    envelope_bytes: usize,
    mut encrypt: impl FnMut(u32, &[u8], &mut Vec<u8>) -> Result<(), E>,
) -> Result<Batch, E> {
    assert!(batch.cipher.is_none(), "batch is already encrypted");
    let raw = batch.bytes();
    let overhead = METERED_BYTES + envelope_bytes;
    let mut out = Vec::with_capacity(batch.stored_bytes_max() + batch.records.len() * overhead);
    let mut records = Vec::with_capacity(batch.records.len());
    let mut stored_bytes_max = 0;
    let mut plaintext = Vec::new();
    for record in &batch.records {
        let start = out.len();
        let mut encrypted = *record;
        if record.is_command {
            out.extend_from_slice(record.headers.of(raw));
            encrypted.headers = span(start, out.len());
            let body = out.len();
            out.extend_from_slice(record.body(raw));
            encrypted.body = span(body, out.len());
        } else {
            plaintext.clear();
            let metered_bytes = put_plaintext(&mut plaintext, raw, record);
            out.extend_from_slice(&metered_bytes.to_le_bytes());
            encrypt(metered_bytes, &plaintext, &mut out)?;
            encrypted.headers = Span::default();
            encrypted.body = span(start, out.len());
            encrypted.headers_stored_bytes = 0;
            encrypted.is_encrypted = true;
        }
        stored_bytes_max += encrypted.stored_bytes_max();
        records.push(encrypted);
    }
    Ok(Batch {
        bytes: Bytes::from(out),
        records: records.into(),
        metered_bytes: batch.metered_bytes,
        stored_bytes_max: u32::try_from(stored_bytes_max).expect("metered size bounds it to a few MiB"),
        has_commands: batch.has_commands,
        cipher: Some(cipher),
        key_check: None,
    })
}

/// The reason why a run of records could not be decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecryptError<E> {
    /// The decryption callback failed.
    Cipher(E),
    /// The run is corrupt or contains an unencrypted non-command record.
    Malformed,
}

/// Returns a copy of a run of stored records with the encrypted records decrypted.
///
/// The callback receives a record's metered size and envelope, and appends the plaintext to the buffer.
///
/// # Errors
///
/// Fails at the first record that cannot be decrypted.
pub fn decrypt<E>(
    run: &[u8],
    mut decrypt: impl FnMut(u32, &[u8], &mut Vec<u8>) -> Result<(), E>,
) -> Result<Vec<u8>, DecryptError<E>> {
    let mut out = Vec::with_capacity(run.len());
    let mut plaintext = Vec::new();
    let mut records = StoredRecords::new(run);
    loop {
        let start = records.offset();
        let Some(record) = records.next() else { return Ok(out) };
        let record = record.map_err(|_| DecryptError::Malformed)?;
        let Some(encrypted) = record.encrypted else {
            if record.command().is_none() {
                return Err(DecryptError::Malformed);
            }
            out.extend_from_slice(&run[start..records.offset()]);
            continue;
        };
        let metered_bytes = metered_bytes(encrypted).ok_or(DecryptError::Malformed)?;
        plaintext.clear();
        decrypt(metered_bytes, &encrypted[METERED_BYTES..], &mut plaintext).map_err(DecryptError::Cipher)?;
        let position = record.position;
        let numbers = fields::number_bytes(position.seq_num) + fields::number_bytes(position.timestamp);
        out.push(RECORD);
        varint::push(&mut out, (numbers + plaintext.len()) as u64);
        for (tag, value) in [(SEQ_NUM, position.seq_num), (TIMESTAMP, position.timestamp)] {
            if value != 0 {
                out.push(tag);
                varint::push(&mut out, value);
            }
        }
        out.extend_from_slice(&plaintext);
    }
}

/// Returns a copy of a run of stored records in which the callback has replaced each envelope in place.
///
/// The callback also receives the record's metered size.
///
/// # Errors
///
/// Fails at the first record that the callback rejects.
pub fn replace_envelopes<E>(
    run: &[u8],
    mut replace: impl FnMut(u32, &mut [u8]) -> Result<(), E>,
) -> Result<Vec<u8>, DecryptError<E>> {
    let mut out = run.to_vec();
    let mut end = 0;
    for record in StoredRecords::new(run) {
        let record = record.map_err(|_| DecryptError::Malformed)?;
        end += record.stored_bytes;
        let Some(encrypted) = record.encrypted else { continue };
        let metered_bytes = metered_bytes(encrypted).ok_or(DecryptError::Malformed)?;
        // The encrypted field is the last of its record.
        let start = end - (encrypted.len() - METERED_BYTES);
        replace(metered_bytes, &mut out[start..end]).map_err(DecryptError::Cipher)?;
    }
    Ok(out)
}

/// Appends the record's headers and body to `out`, and returns its metered size.
fn put_plaintext(out: &mut Vec<u8>, raw: &[u8], record: &RecordSpan) -> u32 {
    let mut metered = 8 + record.body_bytes();
    for (name, value) in record.headers(raw) {
        metered += 2 + name.len() + value.len();
        out.push(HEADER);
        varint::push(out, (fields::field_bytes(name.len()) + fields::field_bytes(value.len())) as u64);
        put_bytes(out, NAME, name);
        put_bytes(out, VALUE, value);
    }
    put_bytes(out, BODY, record.body(raw));
    u32::try_from(metered).expect("at most 1 MiB")
}

fn put_bytes(out: &mut Vec<u8>, tag: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        out.push(tag);
        varint::push(out, bytes.len() as u64);
        out.extend_from_slice(bytes);
    }
}

fn span(start: usize, end: usize) -> Span {
    Span::new(start, end - start).expect("a batch is a few MiB")
}

/// Length of the metered-size field that precedes the envelope.
const METERED_BYTES: usize = 4;
