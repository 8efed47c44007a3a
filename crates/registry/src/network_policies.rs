//! The rows of network policies, one for each slug (docs/contributors/formats.md).
//!
//! Access tokens are not rows, so the shard that hosts the coordinator enforces the rules that involve both.

use bytes::Bytes;
use model::Pool;
use model::network_policy::{Cidrs, NetworkPolicy, POLICIES_MAX, PolicyId, PolicySlug};
use prost::Message;

use super::message::PolicyOutcome;
use super::rows::key;
use crate::store::{NO_BASIN, RowKind, RowStore, has_room};

#[derive(Message)]
struct PolicyRow {
    #[prost(fixed64, tag = "1")]
    nonce: u64,
    #[prost(uint64, tag = "2")]
    created_at_ms: u64,
    #[prost(string, tag = "3")]
    cidrs: String,
}

/// Returns true if the rows have exactly this policy.
#[must_use]
pub fn has_policy(store: &dyn RowStore, id: &PolicyId) -> bool {
    let row = store.get(&policy_key(&id.slug)).and_then(|value| PolicyRow::decode(value).ok());
    row.is_some_and(|row| row.nonce == id.nonce)
}

pub(super) fn create(store: &mut dyn RowStore, wall_ms: u64, id: &PolicyId, cidrs: &Cidrs) -> PolicyOutcome {
    let key = policy_key(&id.slug);
    if store.get(&key).is_some() {
        return PolicyOutcome::SlugTaken;
    }
    if !has_room(store, Pool::NetworkPolicies, RowKind::NetworkPolicy, POLICIES_MAX) {
        return PolicyOutcome::TooMany;
    }
    let row = PolicyRow { nonce: id.nonce, created_at_ms: wall_ms, cidrs: cidrs.to_string() };
    store.put(key, row.encode_to_vec().into());
    PolicyOutcome::Created { created_at_ms: wall_ms }
}

pub(super) fn delete(store: &mut dyn RowStore, id: &PolicyId) -> PolicyOutcome {
    if !has_policy(store, id) {
        return PolicyOutcome::NotFound;
    }
    store.remove(policy_key(&id.slug));
    PolicyOutcome::Deleted
}

/// Decodes the value of a row.
pub(super) fn decode(slug: PolicySlug, value: &[u8]) -> Option<NetworkPolicy> {
    let PolicyRow { nonce, created_at_ms, cidrs } = PolicyRow::decode(value).ok()?;
    Some(NetworkPolicy { id: PolicyId { slug, nonce }, cidrs: cidrs.parse().ok()?, created_at_ms })
}

fn policy_key(slug: &PolicySlug) -> Bytes {
    key(RowKind::NetworkPolicy, NO_BASIN, slug.as_str().as_bytes())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn id(slug: &str, nonce: u64) -> PolicyId {
        PolicyId { slug: slug.parse().expect("valid"), nonce }
    }

    #[test]
    fn a_deletion_for_an_earlier_policy_of_the_same_slug_changes_nothing() {
        let mut rows = BTreeMap::<Bytes, Bytes>::new();
        create(&mut rows, 1, &id("office", 2), &Cidrs::default());
        assert_eq!(create(&mut rows, 1, &id("office", 3), &Cidrs::default()), PolicyOutcome::SlugTaken);
        assert_eq!(delete(&mut rows, &id("office", 1)), PolicyOutcome::NotFound);
        assert_eq!(delete(&mut rows, &id("office", 2)), PolicyOutcome::Deleted);
        assert!(rows.is_empty());
    }

    #[test]
    fn the_number_of_policies_is_bounded() {
        let mut rows = BTreeMap::<Bytes, Bytes>::new();
        let outcomes = (0..=POLICIES_MAX).map(|n| create(&mut rows, 1, &id(&format!("p{n}"), 1), &Cidrs::default()));
        assert_eq!(outcomes.collect::<Vec<_>>().pop(), Some(PolicyOutcome::TooMany));
        assert_eq!(rows.len(), POLICIES_MAX);
    }
}
