//! The rows of stored grants, one for each grant, and a node's decoded copy of them
//! (docs/contributors/design/access.md).
//!
//! The worker has already checked that the client may make the change. Counter rows enforce the limits without a scan.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use model::grant::{AccessTarget, GRANTS_MAX, GrantId, GrantIndex, ResourceSet, StoredGrant};
use model::pool::Occupancy;
use model::{Grant, Holder, Operation, Operations, Pool, Principal};
use prost::Message;

use super::refusal::{RefusalReason, RegistryRefusal};
use super::rows::{key, read, split_key};
use crate::store::{NO_BASIN, RowKind, RowStore};

/// The stored grants that a node has applied.
#[derive(Debug, Clone, Default)]
pub struct GrantsView {
    by_id: BTreeMap<GrantId, Arc<StoredGrant>>,
    by_principal: BTreeMap<Principal, Arc<PrincipalGrants>>,
    version: u64,
}

/// The stored grants of one principal at one time.
#[derive(Debug, Clone, Default)]
pub struct PrincipalGrants {
    grants: BTreeMap<GrantId, Arc<StoredGrant>>,
    digest: u64,
    /// Built by the first worker that needs it, so that the shard does not build it for every row.
    index: OnceLock<Arc<GrantIndex>>,
}

impl GrantsView {
    /// Returns a number that increases whenever a grant changes. It has no meaning on another node.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// Returns the grant with this ID.
    #[must_use]
    pub fn get(&self, id: GrantId) -> Option<&Arc<StoredGrant>> {
        self.by_id.get(&id)
    }

    /// Returns all grants in the order of their IDs.
    pub fn all(&self) -> impl Iterator<Item = &Arc<StoredGrant>> {
        self.by_id.values()
    }

    /// Returns the grants of a principal, if it has any.
    #[must_use]
    pub fn of(&self, principal: &Principal) -> Option<&Arc<PrincipalGrants>> {
        self.by_principal.get(principal)
    }

    /// Applies the new value of a row of the metadata group, or its removal. Other rows than grants are ignored.
    pub fn apply(&mut self, key: &[u8], value: Option<&[u8]>) {
        let suffix = split_key(key).filter(|(kind, ..)| *kind == RowKind::Grant as u8).map(|(.., suffix)| suffix);
        let Some(id) = suffix.and_then(|suffix| suffix.strip_prefix(&[GRANT_ROW])?.try_into().ok()) else { return };
        let id = GrantId(u64::from_be_bytes(id));
        self.version += 1;
        if let Some(before) = self.by_id.remove(&id) {
            let held = self.change(&before.principal, id);
            held.remove(&id);
            if held.is_empty() {
                self.by_principal.remove(&before.principal);
            }
        }
        if let Some(stored) = value.and_then(decode).map(Arc::new) {
            self.change(&stored.principal, id).insert(id, Arc::clone(&stored));
            self.by_id.insert(id, stored);
        }
    }

    /// Returns the grants of a principal, to which the caller must add `id`, or from which it must remove it.
    fn change(&mut self, principal: &Principal, id: GrantId) -> &mut BTreeMap<GrantId, Arc<StoredGrant>> {
        let held = Arc::make_mut(self.by_principal.entry(principal.clone()).or_default());
        held.index = OnceLock::new();
        held.digest ^= id.0;
        &mut held.grants
    }
}

impl PrincipalGrants {
    /// Returns the grants in the order of their IDs.
    pub fn grants(&self) -> impl Iterator<Item = &Grant> {
        self.grants.values().map(|stored| &stored.grant)
    }

    /// Returns the first grant that permits `operation` on the target.
    pub fn find(&self, operation: Operation, on: AccessTarget<'_>) -> Option<&Arc<StoredGrant>> {
        self.grants.values().find(|stored| stored.grant.operations_on(on).has(operation))
    }

    /// Returns the index of the grants.
    pub fn index(&self) -> &GrantIndex {
        self.index.get_or_init(|| Arc::new(GrantIndex::new(self.grants())))
    }

    /// Returns a hash of the grants, which is the same on every node.
    pub const fn digest(&self) -> u64 {
        self.digest
    }
}

/// Stores the grants that do not exist yet, or none of them.
pub(super) fn add(
    store: &mut dyn RowStore,
    grants: &[StoredGrant],
    grantor: Option<&Principal>,
) -> Result<(), RegistryRefusal> {
    let mut new = BTreeMap::new();
    for stored in grants {
        let existing = store.get(&grant_key(stored.id())).map(|value| decode(&value));
        let is_collision = match existing {
            Some(existing) => existing.as_ref() != Some(stored),
            None => new.insert(stored.id(), stored).is_some_and(|other| other != stored),
        };
        if is_collision {
            let message = format!("another grant has the ID {}; choose a different label", stored.id());
            return Err(RegistryRefusal::new(RefusalReason::InvalidRequest, message));
        }
    }
    if new.is_empty() {
        return Ok(());
    }
    let added = u32::try_from(new.len()).unwrap_or(u32::MAX);
    let total = count_of(store, ALL_GRANTORS)?;
    let own = grantor.map_or(Ok(0), |grantor| count_of(store, grantor.as_str()))?;
    check_room(grantor, own, total, added)?;
    if let Some(grantor) = grantor {
        set_count(store, grantor.as_str(), own + added);
    }
    set_count(store, ALL_GRANTORS, total + added);
    for (id, stored) in new {
        let row = GrantRow { grantor: grantor.map(ToString::to_string), ..GrantRow::from(stored) };
        store.put(grant_key(id), row.encode_to_vec().into());
    }
    Ok(())
}

/// Removes those of the grants that exist.
pub(super) fn remove(store: &mut dyn RowStore, grants: &[StoredGrant]) {
    for stored in grants {
        let key = grant_key(stored.id());
        let Ok(Some(row)) = read::<GrantRow>(store, &key) else { continue };
        if row.to_stored().as_ref() != Some(stored) {
            continue;
        }
        store.remove(key);
        for grantor in row.grantor.as_deref().into_iter().chain([ALL_GRANTORS]) {
            let count = read::<u32>(store, &count_key(grantor)).ok().flatten().unwrap_or(0);
            set_count(store, grantor, count.saturating_sub(1));
        }
    }
}

fn count_of(store: &dyn RowStore, grantor: &str) -> Result<u32, RegistryRefusal> {
    Ok(read::<u32>(store, &count_key(grantor))?.unwrap_or(0))
}

/// Checks that a grantor that has `own` of the `total` grants may add more. No grantor stands for an administrator.
fn check_room(grantor: Option<&Principal>, own: u32, total: u32, added: u32) -> Result<(), RegistryRefusal> {
    let occupancy = Occupancy { capacity: GRANTS_MAX as usize, used: total as usize, held: own as usize };
    let room = Pool::Grants.room(grantor.map_or(Holder::ROOT, Holder::of_principal), occupancy);
    if added as usize <= room {
        return Ok(());
    }
    let limit = match grantor {
        Some(grantor) => format!("{} grants added by `{grantor}`", occupancy.held + room),
        None => format!("{GRANTS_MAX} grants"),
    };
    let message = format!("limit of {limit} reached; remove unused grants, or use prefixes");
    Err(RegistryRefusal::new(RefusalReason::NotAllowed, message))
}

fn set_count(store: &mut dyn RowStore, grantor: &str, count: u32) {
    match count {
        0 => store.remove(count_key(grantor)),
        count => store.put(count_key(grantor), count.encode_to_vec().into()),
    }
}

fn grant_key(id: GrantId) -> Bytes {
    key(RowKind::Grant, NO_BASIN, &[&[GRANT_ROW][..], &id.0.to_be_bytes()].concat())
}

fn count_key(grantor: &str) -> Bytes {
    key(RowKind::Grant, NO_BASIN, &[&[COUNT_ROW][..], grantor.as_bytes()].concat())
}

/// The first byte of a key's suffix.
const GRANT_ROW: u8 = 1;
const COUNT_ROW: u8 = 2;
/// The name under which all grants are counted. No principal has it.
const ALL_GRANTORS: &str = "";

#[derive(Message)]
struct GrantRow {
    #[prost(string, tag = "1")]
    principal: String,
    #[prost(string, tag = "2")]
    label: String,
    #[prost(uint64, tag = "3")]
    operations: u64,
    /// Basins, streams, groups, transactional IDs, principals and consumers: empty, or `=` and a name, or `*` and a
    /// prefix.
    #[prost(string, repeated, tag = "4")]
    sets: Vec<String>,
    #[prost(string, optional, tag = "5")]
    grantor: Option<String>,
}

impl From<&StoredGrant> for GrantRow {
    fn from(stored: &StoredGrant) -> Self {
        let Grant { operations, basins, streams, groups, transactional_ids, principals, consumers } = &stored.grant;
        let sets = [basins, streams, groups, transactional_ids, principals, consumers].map(|set| match set {
            None => String::new(),
            Some(ResourceSet::Exact(name)) => format!("={name}"),
            Some(ResourceSet::Prefix(prefix)) => format!("*{prefix}"),
        });
        let principal = stored.principal.to_string();
        let label = stored.label.to_string();
        Self { principal, label, operations: operations.bits(), sets: sets.into(), grantor: None }
    }
}

impl GrantRow {
    fn to_stored(&self) -> Option<StoredGrant> {
        let sets: &[String; 6] = self.sets.as_slice().try_into().ok()?;
        let [basins, streams, groups, transactional_ids, principals, consumers] = sets.each_ref().map(|set| {
            let exact = set.strip_prefix('=').map(|name| ResourceSet::Exact(name.into()));
            exact.or_else(|| set.strip_prefix('*').map(|prefix| ResourceSet::Prefix(prefix.into())))
        });
        let operations = Operations::from_bits(self.operations)?;
        let grant = Grant { operations, basins, streams, groups, transactional_ids, principals, consumers };
        Some(StoredGrant { principal: self.principal.parse().ok()?, grant, label: self.label.as_str().into() })
    }
}

fn decode(value: &[u8]) -> Option<StoredGrant> {
    GrantRow::decode(value).ok()?.to_stored()
}

/// Serializes the grants of a request as rows.
pub(super) mod as_rows {
    use model::grant::StoredGrant;
    use prost::Message as _;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use super::{GrantRow, decode};

    pub(crate) fn serialize<S: Serializer>(grants: &[StoredGrant], to: S) -> Result<S::Ok, S::Error> {
        grants.iter().map(|stored| GrantRow::from(stored).encode_to_vec()).collect::<Vec<_>>().serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<StoredGrant>, D::Error> {
        let rows = Vec::<Vec<u8>>::deserialize(from)?;
        rows.iter().map(|row| decode(row).ok_or_else(|| D::Error::custom("invalid grant"))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::message::RegistryRequest;
    use super::*;

    fn grants(numbers: std::ops::Range<u32>) -> Vec<StoredGrant> {
        let grant = |number: u32| Grant::of(Operation::ListGrants, AccessTarget::principal(&number.to_string()));
        numbers.map(|number| StoredGrant { principal: name("alice"), grant: grant(number), label: "".into() }).collect()
    }

    fn name(principal: &str) -> Principal {
        principal.parse().expect("valid")
    }

    #[test]
    fn changes_are_idempotent_and_leave_no_rows() {
        let mut rows = BTreeMap::<Bytes, Bytes>::new();
        for _ in 0..2 {
            assert_eq!(add(&mut rows, &[grants(0..2), grants(1..3)].concat(), Some(&name("team"))), Ok(()));
            assert_eq!(rows.len(), 3 + 2, "the grants and two counters");
        }
        remove(&mut rows, &[grants(0..5), grants(0..1)].concat());
        assert!(rows.is_empty());
    }

    #[test]
    fn grantors_at_their_limit_leave_room_for_others() {
        let mut rows = BTreeMap::<Bytes, Bytes>::new();
        let mut count = 0;
        let extra = grants(GRANTS_MAX..GRANTS_MAX + 1);
        for team in 0..20 {
            let grantor = name(&format!("team-{team}"));
            let before = count;
            while add(&mut rows, &grants(count..count + 100), Some(&grantor)).is_ok() {
                count += 100;
            }
            assert!((100..=2000).contains(&(count - before)), "team {team}");
        }
        assert_eq!(add(&mut rows, &grants(count..GRANTS_MAX), None), Ok(()));
        assert!(add(&mut rows, &extra, None).is_err());
    }

    #[test]
    fn the_view_rebuilds_a_principals_index_after_a_removal() {
        let mut rows = BTreeMap::<Bytes, Bytes>::new();
        let mut view = GrantsView::default();
        let stored = grants(0..2);
        let alice = name("alice");
        assert_eq!(add(&mut rows, &stored, None), Ok(()));
        rows.iter().for_each(|(key, value)| view.apply(key, Some(value)));
        let holds_first = |view: &GrantsView| view.of(&alice).map(|held| held.index().holds(&stored[0].grant));
        assert_eq!(holds_first(&view), Some(true));
        for (removed, expected) in stored.iter().zip([Some(false), None]) {
            view.apply(&grant_key(removed.id()), None);
            assert_eq!(holds_first(&view), expected);
        }
    }

    #[test]
    fn a_request_survives_forwarding() {
        let all = StoredGrant { principal: name("bob"), grant: Grant::all(), label: "ops".into() };
        let grants = [grants(0..1), vec![all]].concat();
        let request = RegistryRequest::AddGrants { grants, grantor: Some(name("team")) };
        assert_eq!(RegistryRequest::decode(&request.encode()), Some(request));
    }
}
