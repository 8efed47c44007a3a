//! The identity of a batch in an idempotent append (docs/contributors/design/clients.md#idempotent-appends).
//!
//! A *writer* is a client that numbers its batches. The stream remembers where it stored the latest ones, so that a
//! retry returns their positions instead of storing them again.

use xxhash_rust::xxh3::xxh3_64;

use crate::record::{Batch, InvalidBatch};

/// Maximum number of a writer's earlier batches that may be unacknowledged when it sends a batch.
pub const UNACKNOWLEDGED_MAX: u32 = (1 << UNACKNOWLEDGED_BITS) - 1;
/// Size of an encoded [`WriterTag`] in bytes.
pub const WRITER_TAG_BYTES: usize = 16;
const UNACKNOWLEDGED_BITS: u32 = 6;

/// The writer of an idempotent append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppendWriter {
    /// The part that is stored with the batch.
    pub tag: WriterTag,
    /// The sequence number of a tail that the client saw before any attempt that may have stored the batch.
    pub known_tail: u64,
}

/// Identifies one batch of a writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriterTag {
    id: u64,
    batch_num: u32,
    /// The count of unacknowledged batches in the low bits, and the fingerprint in the others.
    packed: u32,
}

impl WriterTag {
    /// Returns the tag of a batch that follows `unacknowledged` batches without an acknowledgement. It keeps the low 26
    /// bits of the [fingerprint](Batch::fingerprint).
    ///
    /// # Errors
    ///
    /// Fails if `id` is 0, or if `unacknowledged` exceeds [`UNACKNOWLEDGED_MAX`] or `batch_num`.
    pub fn new(id: u64, batch_num: u32, unacknowledged: u32, fingerprint: u32) -> Result<Self, InvalidBatch> {
        let reason = if id == 0 {
            "`writer.id` must not be 0; choose a random number"
        } else if unacknowledged > UNACKNOWLEDGED_MAX {
            "`writer.unacknowledged` must not exceed 63; wait for an acknowledgement before sending more batches"
        } else if unacknowledged > batch_num {
            "`writer.unacknowledged` must not exceed `writer.batch_num`, which is the number of earlier batches"
        } else {
            return Ok(Self { id, batch_num, packed: (fingerprint << UNACKNOWLEDGED_BITS) | unacknowledged });
        };
        Err(InvalidBatch(reason.to_owned()))
    }

    /// Returns the ID of the writer.
    #[must_use]
    pub const fn id(self) -> u64 {
        self.id
    }

    /// Returns the number of the batch.
    #[must_use]
    pub const fn batch_num(self) -> u32 {
        self.batch_num
    }

    /// Returns the number of the writer's oldest batch without an acknowledgement, which may be this one.
    #[must_use]
    pub const fn first_unacknowledged(self) -> u32 {
        self.batch_num - (self.packed & UNACKNOWLEDGED_MAX)
    }

    /// Returns the stored bits of the fingerprint.
    #[must_use]
    pub const fn fingerprint(self) -> u32 {
        self.packed >> UNACKNOWLEDGED_BITS
    }

    /// Encodes the tag for the log and for peers (docs/contributors/formats.md).
    #[must_use]
    pub fn encode(self) -> [u8; WRITER_TAG_BYTES] {
        let mut out = [0; WRITER_TAG_BYTES];
        out[..8].copy_from_slice(&self.id.to_le_bytes());
        out[8..12].copy_from_slice(&self.batch_num.to_le_bytes());
        out[12..].copy_from_slice(&self.packed.to_le_bytes());
        out
    }

    /// Decodes the tag at the start of `bytes`. Returns `None` if it is truncated or invalid.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (id, rest) = bytes.split_first_chunk::<8>()?;
        let (batch_num, rest) = rest.split_first_chunk::<4>()?;
        let packed = u32::from_le_bytes(*rest.first_chunk::<4>()?);
        let id = u64::from_le_bytes(*id);
        let batch_num = u32::from_le_bytes(*batch_num);
        Self::new(id, batch_num, packed & UNACKNOWLEDGED_MAX, packed >> UNACKNOWLEDGED_BITS).ok()
    }
}

impl Batch {
    /// Returns a hash of the records, to distinguish a retry from another batch with the same writer ID and number.
    ///
    /// It covers timestamps, headers and bodies, and no other field of the request. Compute it before encryption, whose
    /// nonces differ for each attempt. It is stored, so it must be the same in every version.
    #[must_use]
    pub fn fingerprint(&self) -> u32 {
        let mix = |state: u64, value: u64| (state ^ value).wrapping_mul(MULTIPLIER).rotate_left(32);
        let state = self.records.iter().fold(MULTIPLIER, |state, record| {
            let state = mix(state, record.timestamp.map_or(0, |timestamp| !timestamp));
            let state = mix(state, xxh3_64(record.headers.of(&self.bytes)));
            mix(state, xxh3_64(record.body(&self.bytes)))
        });
        (state.wrapping_mul(MULTIPLIER) >> 32) as u32
    }
}

/// 2^64 divided by the golden ratio, the multiplier of Fibonacci hashing.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;

    use super::*;
    use crate::record::{BatchBuilder, Span};

    /// Returns the fingerprint of records with these bodies, in a request that starts with `other_fields`.
    fn fingerprint(other_fields: &str, timestamp: Option<u64>, bodies: &[&str]) -> u32 {
        let mut builder = BatchBuilder::new(Bytes::from(format!("{other_fields}{}", bodies.concat())));
        let mut start = other_fields.len();
        for body in bodies {
            builder.push(timestamp, Span::default(), Span::new(start, body.len()).expect("small")).expect("valid");
            start += body.len();
        }
        builder.finish().expect("valid").fingerprint()
    }

    #[test]
    fn a_fingerprint_depends_on_the_records_and_on_nothing_else() {
        assert_eq!(fingerprint("", None, &["a", "b"]), fingerprint("basin", None, &["a", "b"]));
        let bodies: [&[&str]; 5] = [&["a", "b"], &["b", "a"], &["ab"], &["ab", ""], &["a", "c"]];
        let all = bodies.iter().flat_map(|bodies| [None, Some(0), Some(1)].map(|time| fingerprint("", time, bodies)));
        let stored: BTreeSet<_> = all.map(|hash| WriterTag::new(1, 0, 0, hash).expect("valid").fingerprint()).collect();
        assert_eq!(stored.len(), 15);
    }

    #[test]
    fn a_tag_round_trips_and_an_invalid_one_is_rejected() {
        let tag = WriterTag::new(u64::MAX, 70, 63, u32::MAX).expect("valid");
        assert_eq!((tag.first_unacknowledged(), tag.fingerprint()), (7, (1 << 26) - 1));
        assert_eq!(WriterTag::decode(&tag.encode()), Some(tag));
        assert_eq!(WriterTag::decode(&tag.encode()[1..]), None);
        for (id, batch_num, unacknowledged) in [(0, 0, 0), (1, 70, 64), (1, 2, 3)] {
            assert!(WriterTag::new(id, batch_num, unacknowledged, 0).is_err());
        }
    }
}
