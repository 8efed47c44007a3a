//! Idempotency keys: names that clients give their batches (docs/contributors/design/keys-and-epochs.md).
//!
//! Within a window, a stream stores one batch for each key. Unlike a [writer](crate::writer), a key belongs to no
//! process, so a standby can repeat the appends of a writer that has died.

use ring::digest::{SHA256, digest};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use crate::record::{Batch, InvalidBatch};

/// The first 128 bits of the SHA-256 of a client's key. It is stored, so it must be the same in every version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IdempotencyKey(pub [u8; 16]);

impl IdempotencyKey {
    /// Validates and hashes a key.
    ///
    /// # Errors
    ///
    /// Fails if the key is empty, or longer than [`IDEMPOTENCY_KEY_BYTES_MAX`].
    pub fn new(key: &[u8]) -> Result<Self, InvalidBatch> {
        if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) {
            let bytes = key.len();
            return Err(InvalidBatch(format!(
                "an idempotency key must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes, but this one has {bytes}"
            )));
        }
        Ok(Self(*digest(&SHA256, key).as_ref().first_chunk().expect("a SHA-256 has 32 bytes")))
    }
}

/// The key of a batch, with the fingerprint that distinguishes a repeat from other records with the same key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyedBatch {
    /// The client's key.
    pub key: IdempotencyKey,
    /// A hash of the plaintext records. For an encrypted stream, the worker replaces it with a keyed hash.
    pub fingerprint: u32,
}

impl KeyedBatch {
    /// Computes the fingerprint of a batch that is not encrypted yet.
    ///
    /// It covers timestamps, headers and bodies. Unlike [`Batch::fingerprint`], it does not depend on how the client
    /// has encoded the headers, because a repeat may come from another library. It is stored, so it must be the same in
    /// every version.
    #[must_use]
    pub fn new(key: IdempotencyKey, batch: &Batch) -> Self {
        let mut state = 0;
        for record in batch.records() {
            for (name, value) in record.headers(batch.bytes()) {
                state = xxh3_64_with_seed(value, xxh3_64_with_seed(name, state));
            }
            // The timestamp also separates the headers from the body.
            let timestamp = record.timestamp.map_or(0, |timestamp| u128::from(timestamp) + 1);
            state = xxh3_64_with_seed(&timestamp.to_le_bytes(), !state);
            state = xxh3_64_with_seed(record.body(batch.bytes()), state);
        }
        Self { key, fingerprint: (state >> 32) as u32 }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;

    use super::*;
    use crate::record::{BatchBuilder, Span};

    /// Returns the fingerprint of records that have the same timestamp and encoded headers.
    fn fingerprint(timestamp: Option<u64>, headers: &[u8], bodies: &[&str]) -> u32 {
        let mut builder = BatchBuilder::new(Bytes::from([headers, bodies.concat().as_bytes()].concat()));
        let mut start = headers.len();
        for body in bodies {
            let body_span = Span::new(start, body.len()).expect("small");
            builder.push(timestamp, Span::new(0, headers.len()).expect("small"), body_span).expect("valid");
            start += body.len();
        }
        KeyedBatch::new(IdempotencyKey([0; 16]), &builder.finish().expect("valid")).fingerprint
    }

    #[test]
    fn a_key_is_the_start_of_its_sha_256() {
        let key = IdempotencyKey::new(b"abc").expect("valid");
        assert_eq!(u128::from_be_bytes(key.0), 0xba78_16bf_8f01_cfea_4141_40de_5dae_2223);
    }

    #[test]
    fn a_key_has_1_to_128_bytes() {
        assert_eq!(
            [0, 1, 128, 129].map(|bytes| IdempotencyKey::new(&vec![7; bytes]).is_ok()),
            [false, true, true, false]
        );
    }

    #[test]
    fn a_fingerprint_is_the_same_in_every_version() {
        assert_eq!(fingerprint(Some(7), b"\x12\x06\x0a\x01a\x12\x01b", &["x", "yz"]), 0x64de_73cc);
    }

    #[test]
    fn a_fingerprint_depends_on_timestamps_headers_and_bodies() {
        let mut fingerprints = BTreeSet::new();
        for timestamp in [None, Some(0), Some(1)] {
            for headers in [&b""[..], b"\x12\x03\x0a\x01a", b"\x12\x06\x0a\x01a\x12\x01b", b"\x12\x04\x0a\x02ab"] {
                for bodies in [&["a", "b"][..], &["b", "a"], &["ab"], &["ab", ""]] {
                    fingerprints.insert(fingerprint(timestamp, headers, bodies));
                }
            }
        }
        assert_eq!(fingerprints.len(), 3 * 4 * 4);
    }

    #[test]
    fn a_fingerprint_does_not_depend_on_the_encoding_of_an_empty_header_value() {
        let omitted = fingerprint(None, b"\x12\x03\x0a\x01a", &["x"]);
        assert_eq!(omitted, fingerprint(None, b"\x12\x05\x0a\x01a\x12\x00", &["x"]));
    }
}
