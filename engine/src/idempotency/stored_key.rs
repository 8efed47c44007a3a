//! An idempotency key with the positions of its batch.
//!
//! ```text
//! key  hash u128 | first seq_num u64 | first timestamp u64 | last timestamp u64 | records u16 | fingerprint u32
//!      | holder u32
//! ```

use std::ops::Range;

use model::{Holder, IdempotencyKey, KeyedBatch, Position, StreamId};

use crate::format::codec::{Malformed, Reader, Writer};

/// Identifies a key of one stream among the keys of its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyHash(pub(super) u128);

impl KeyHash {
    /// Combines a key with the ID of its stream. No later stream has that ID, so none inherits the key.
    pub(crate) fn new(stream: StreamId, key: IdempotencyKey) -> Self {
        Self(u128::from_le_bytes(key.0) ^ u128::from(stream.0).wrapping_mul(MULTIPLIER))
    }

    /// Returns the 32 bits by which the index finds the key.
    pub(super) const fn prefix(self) -> u32 {
        (self.0 >> 96) as u32
    }
}

/// A key and its batch. It is packed, because a group can have millions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C, packed(2))]
pub struct StoredKey {
    hash: KeyHash,
    first: Position,
    last_timestamp: u64,
    records_count: u16,
    fingerprint: u32,
    holder: Holder,
}

impl StoredKey {
    /// Returns the key of an admitted batch. The end of `positions` has the timestamp of the last record.
    pub(crate) fn new(stream: StreamId, keyed: KeyedBatch, positions: Range<Position>, holder: Holder) -> Self {
        let Range { start, end } = positions;
        Self {
            hash: KeyHash::new(stream, keyed.key),
            first: start,
            last_timestamp: end.timestamp,
            records_count: u16::try_from(end.seq_num - start.seq_num).expect("a batch has at most 1000 records"),
            fingerprint: keyed.fingerprint,
            holder,
        }
    }

    pub(crate) const fn hash(self) -> KeyHash {
        self.hash
    }

    pub(crate) const fn fingerprint(self) -> u32 {
        self.fingerprint
    }

    /// Returns the holder towards whose share the key counts.
    pub(super) const fn holder(self) -> Holder {
        self.holder
    }

    /// Returns the positions that were passed to [`Self::new`].
    pub(crate) fn positions(self) -> Range<Position> {
        let first = self.first;
        first..Position { seq_num: first.seq_num + u64::from(self.records_count), timestamp: self.last_timestamp }
    }

    pub(super) fn encode(self, w: &mut Writer) {
        let Self { hash, first, last_timestamp, records_count, fingerprint, holder } = self;
        w.u128(hash.0).u64(first.seq_num).u64(first.timestamp).u64(last_timestamp);
        w.u16(records_count).u32(fingerprint).u32(holder.0);
    }

    pub(super) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let hash = KeyHash(r.u128()?);
        let first = Position { seq_num: r.u64()?, timestamp: r.u64()? };
        let last_timestamp = r.u64()?;
        let records_count = r.u16()?;
        first.seq_num.checked_add(records_count.into()).ok_or(Malformed)?;
        Ok(Self { hash, first, last_timestamp, records_count, fingerprint: r.u32()?, holder: Holder(r.u32()?) })
    }
}

/// 2^128 divided by the golden ratio. It is odd, so each stream changes a key differently, also in its prefix.
const MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// Returns a key whose batch has one record, with this sequence number.
#[cfg(test)]
pub(crate) fn numbered_key(number: u64) -> StoredKey {
    let key = IdempotencyKey(u128::from(number).wrapping_mul(MULTIPLIER).to_le_bytes());
    let positions = Position { seq_num: number, timestamp: 2 }..Position { seq_num: number + 1, timestamp: 3 };
    StoredKey::new(StreamId(0), KeyedBatch { key, fingerprint: 4 }, positions, Holder(5))
}
