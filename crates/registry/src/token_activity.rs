//! The rows with the latest use of each access token, one for each token ID (docs/contributors/formats.md).
//!
//! An ID can be issued again, so a row names its token by the creation time too.

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::rows::key;
use crate::store::{NO_BASIN, RowKind, RowStore};

/// One use of an access token.
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
pub struct TokenUse {
    /// The token's creation time in Unix milliseconds.
    #[prost(uint64, tag = "1")]
    pub created_at_ms: u64,
    /// The time of the use in Unix milliseconds.
    #[prost(uint64, tag = "2")]
    pub used_at_ms: u64,
    /// The client's IP address, or the empty string if it is unknown.
    #[prost(string, tag = "3")]
    pub address: String,
}

/// Stores the `used` entries unless a row is newer, and removes the rows that still equal an `ended` entry.
pub(super) fn record(store: &mut dyn RowStore, used: &[(String, TokenUse)], ended: &[(String, TokenUse)]) {
    for (id, last) in ended {
        if stored_use(store, id).as_ref() == Some(last) {
            store.remove(activity_key(id));
        }
    }
    for (id, next) in used {
        let is_newer = |last: TokenUse| last.used_at_ms < next.used_at_ms || last.created_at_ms < next.created_at_ms;
        if stored_use(store, id).is_none_or(is_newer) {
            store.put(activity_key(id), next.encode_to_vec().into());
        }
    }
}

fn stored_use(store: &dyn RowStore, id: &str) -> Option<TokenUse> {
    TokenUse::decode(store.get(&activity_key(id))?).ok()
}

fn activity_key(id: &str) -> Bytes {
    key(RowKind::TokenActivity, NO_BASIN, id.as_bytes())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn entry(created_at_ms: u64, used_at_ms: u64) -> [(String, TokenUse); 1] {
        [("app".to_owned(), TokenUse { created_at_ms, used_at_ms, address: String::new() })]
    }

    #[test]
    fn a_late_report_neither_replaces_nor_removes_a_newer_use() {
        let mut rows = BTreeMap::<Bytes, Bytes>::new();
        record(&mut rows, &entry(5, 20), &[]);
        record(&mut rows, &entry(5, 10), &entry(1, 4));
        assert_eq!(stored_use(&rows, "app").map(|last| last.used_at_ms), Some(20));
        record(&mut rows, &[], &entry(5, 20));
        assert!(rows.is_empty());
    }
}
