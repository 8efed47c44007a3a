//! Key compaction: the map from each key to the sequence number of its last record.
//!
//! It is an open-addressing table of fixed size that stores a 128-bit SipHash of each key instead of the key. The hash
//! is keyed with a secret, so clients cannot construct collisions. With a billion keys in a stream, the chance of an
//! accidental one is below 10^-20.

use std::fmt;

use siphasher::sip128::SipHasher13;

/// The last sequence number of each key.
pub(super) struct KeyMap {
    hasher: SipHasher13,
    /// Each slot is the two halves of a hash and the sequence number plus one, or all zeros if it is free. Zeroed pages
    /// take no memory until they are written.
    slots: Vec<Slot>,
    free_count: usize,
}

type Slot = [u64; 3];

/// The error for a new key that does not fit.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct MapFull;

impl KeyMap {
    /// Returns a map for up to `keys_max` keys, or for as many as fit in `bytes_max`. At least one key fits.
    pub(super) fn new(hash_key: [u8; 16], keys_max: u64, bytes_max: usize) -> Self {
        let slots_count = (Self::bytes(keys_max, bytes_max) / size_of::<Slot>()).max(2);
        // Some slots always stay free, so that every search ends, and ends soon.
        let free_count = slots_count - slots_count.div_ceil(8);
        Self { hasher: SipHasher13::new_with_key(&hash_key), slots: vec![[0; 3]; slots_count], free_count }
    }

    /// Returns the size of the map that [`Self::new`] creates, in bytes.
    pub(super) fn bytes(keys_max: u64, bytes_max: usize) -> usize {
        usize::try_from(keys_max).unwrap_or(usize::MAX).saturating_mul(2 * size_of::<Slot>()).min(bytes_max)
    }

    /// Removes all keys.
    pub(super) fn clear(&mut self) {
        for slot in self.slots.iter_mut().filter(|slot| slot[2] != 0) {
            *slot = [0; 3];
            self.free_count += 1;
        }
    }

    /// Records that `key` occurs at `seq_num`. A full map still updates the keys that it has.
    pub(super) fn insert(&mut self, key: &[u8], seq_num: u64) -> Result<(), MapFull> {
        let (at, (low, high)) = self.find(key);
        if self.slots[at][2] == 0 {
            self.free_count = self.free_count.checked_sub(1).ok_or(MapFull)?;
        }
        self.slots[at] = [low, high, seq_num + 1];
        Ok(())
    }

    /// Returns the sequence number that was last recorded for `key`.
    pub(super) fn get(&self, key: &[u8]) -> Option<u64> {
        self.slots[self.find(key).0][2].checked_sub(1)
    }

    /// Returns the slot that has the key or would get it, and the key's hash.
    fn find(&self, key: &[u8]) -> (usize, (u64, u64)) {
        let (low, high) = self.hasher.hash(key).as_u64();
        let scaled = (u128::from(low) * self.slots.len() as u128) >> 64;
        let mut at = usize::try_from(scaled).expect("less than the number of slots");
        while self.slots[at][2] != 0 && (self.slots[at][0], self.slots[at][1]) != (low, high) {
            at = if at + 1 == self.slots.len() { 0 } else { at + 1 };
        }
        (at, (low, high))
    }
}

impl fmt::Debug for KeyMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The hash key is secret.
        f.debug_struct("KeyMap").field("free_count", &self.free_count).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_map_rejects_new_keys_and_still_updates_known_ones() {
        let mut map = KeyMap::new([7; 16], u64::MAX, 24 * 800);
        for n in 0..700u64 {
            assert_eq!(map.insert(&n.to_le_bytes(), n), Ok(()));
        }
        assert_eq!(map.insert(b"another", 700), Err(MapFull));
        assert_eq!(map.insert(&5u64.to_le_bytes(), 701), Ok(()));

        assert_eq!(map.get(b"another"), None);
        assert!((0..700u64).all(|n| map.get(&n.to_le_bytes()) == Some(if n == 5 { 701 } else { n })));
    }

    #[test]
    fn the_smallest_map_holds_the_empty_key_at_sequence_number_zero() {
        let mut map = KeyMap::new([7; 16], 0, 0);
        assert_eq!(map.get(b""), None);
        assert_eq!(map.insert(b"", 0), Ok(()));
        assert_eq!((map.get(b""), map.get(b"a")), (Some(0), None));
    }
}
