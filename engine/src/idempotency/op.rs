//! The operations with which log entries change a group's idempotency keys.

use crate::format::codec::{Malformed, Reader, Writer};
use crate::idempotency::expiry::Tick;
use crate::idempotency::stored_key::StoredKey;

/// A change to the idempotency keys. It needs feature level 5.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyOp {
    /// Adds the key of the preceding batch.
    Add(StoredKey),
    /// Replaces the ages of the keys, and forgets the expired keys.
    Tick(Tick),
}

impl KeyOp {
    pub(crate) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Add(key) => key.encode(w.u8(1)),
            Self::Tick(tick) => tick.encode(w.u8(2)),
        }
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        match r.u8()? {
            1 => StoredKey::decode(r).map(Self::Add),
            2 => Tick::decode(r).map(Self::Tick),
            _ => Err(Malformed),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::idempotency::expiry::KeyAges;
    use crate::idempotency::stored_key::numbered_key;

    fn encode(op: &KeyOp) -> Vec<u8> {
        let mut w = Writer::new();
        op.encode(&mut w);
        w.finish()
    }

    #[test]
    fn the_operations_have_the_documented_bytes() {
        let numbers = |values: &[u64]| values.iter().flat_map(|value| value.to_le_bytes()).collect::<Vec<_>>();
        let added = [&[1][..], &[0; 16], &numbers(&[0, 2, 3]), &[1, 0, 4, 0, 0, 0, 5, 0, 0, 0]].concat();
        assert_eq!(encode(&KeyOp::Add(numbered_key(0))), added);
        let tick = KeyAges::default().next_tick(7..9, 0, 100).ages.next_tick(7..9, 30, 100);
        assert_eq!(encode(&KeyOp::Tick(tick)), [&[2][..], &numbers(&[7]), &[1], &numbers(&[9, 30])].concat());
    }

    proptest! {
        #[test]
        fn whatever_decodes_is_encoded_to_the_same_bytes(
            kind in 0..4_u8,
            mut bytes in prop::collection::vec(any::<u8>(), 9..90),
        ) {
            // A random count of runs would nearly always exceed the input.
            bytes[8] %= 4;
            bytes.insert(0, kind);
            let mut r = Reader::new(&bytes);
            if let Ok(op) = KeyOp::decode(&mut r) {
                prop_assert_eq!(encode(&op), &bytes[..bytes.len() - r.rest().len()]);
            }
        }
    }
}
