//! The idempotency keys that a leader has staged, and not applied yet.

use std::collections::BTreeMap;

use crate::idempotency::stored_key::{KeyHash, StoredKey};

/// The staged keys of one group. The limit on pending entries bounds their number.
#[derive(Debug, Default)]
pub(crate) struct PendingKeys {
    keys: BTreeMap<KeyHash, StoredKey>,
}

impl PendingKeys {
    pub(crate) fn get(&self, hash: KeyHash) -> Option<StoredKey> {
        self.keys.get(&hash).copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(crate) fn stage(&mut self, key: StoredKey) {
        let earlier = self.keys.insert(key.hash(), key);
        assert!(earlier.is_none(), "a key is staged only once");
    }

    pub(crate) fn on_applied(&mut self, hash: KeyHash) {
        self.keys.remove(&hash);
    }
}
