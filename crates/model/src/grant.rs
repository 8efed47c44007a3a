//! Grants: operations, and the resources on which they are permitted (docs/contributors/design/access.md).
//!
//! A request is permitted if one grant has both its operation and all of its resources. Grants only allow.

mod index;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3;

pub use self::index::GrantIndex;
use crate::name::InvalidName;
use crate::operation::{Operation, Operations};
pub use crate::principal::Principal;
use crate::resource::OUTSIDE_BASINS;
pub use crate::resource::{AccessTarget, ResourceKind, ResourceSet};

/// Maximum number of stored grants. Adding another fails with 403 `quota_exhausted`.
pub const GRANTS_MAX: u32 = 20_000;
/// Maximum number of grants that one request adds or removes.
pub const GRANTS_PER_CHANGE_MAX: usize = 500;
/// Maximum length of a grant's label, in bytes.
pub const LABEL_BYTES_MAX: usize = 128;

/// Operations, and the resources on which they are permitted. An absent set matches no name.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Grant {
    /// The permitted operations.
    pub operations: Operations,
    /// The basins.
    pub basins: Option<ResourceSet>,
    /// The streams in each of those basins, by full name.
    pub streams: Option<ResourceSet>,
    /// The consumer groups in each of those basins.
    pub groups: Option<ResourceSet>,
    /// The transactional IDs in each of those basins.
    pub transactional_ids: Option<ResourceSet>,
    /// The access tokens and other principals.
    pub principals: Option<ResourceSet>,
    /// The named consumers in each of those basins, by full name.
    pub consumers: Option<ResourceSet>,
}

/// A grant that is stored for a principal. Its value is its identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredGrant {
    /// The holder, which need not have a credential yet.
    pub principal: Principal,
    /// The permissions.
    pub grant: Grant,
    /// Free text, which may be empty.
    pub label: Arc<str>,
}

/// The hash of a [`StoredGrant`], written as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct GrantId(pub u64);

impl Grant {
    /// Returns the grant of every operation on every resource.
    #[must_use]
    pub fn all() -> Self {
        let all = || Some(ResourceSet::all());
        Self {
            operations: Operations::ALL,
            basins: all(),
            streams: all(),
            groups: all(),
            transactional_ids: all(),
            principals: all(),
            consumers: all(),
        }
    }

    /// Returns the smallest grant that permits `operation` on the target.
    #[must_use]
    pub fn of(operation: Operation, on: AccessTarget<'_>) -> Self {
        let (basins, mut names) = on.to_sets();
        let mut take = |wanted| names.take_if(|(kind, _)| *kind == wanted).map(|(_, set)| set);
        Self {
            operations: Operations::of(&[operation]),
            basins,
            streams: take(ResourceKind::Stream),
            groups: take(ResourceKind::Group),
            transactional_ids: take(ResourceKind::TransactionalId),
            principals: take(ResourceKind::Principal),
            consumers: take(ResourceKind::Consumer),
        }
    }

    /// Returns the set for resources of this kind.
    #[must_use]
    pub const fn names(&self, kind: ResourceKind) -> Option<&ResourceSet> {
        match kind {
            ResourceKind::Stream => self.streams.as_ref(),
            ResourceKind::Group => self.groups.as_ref(),
            ResourceKind::TransactionalId => self.transactional_ids.as_ref(),
            ResourceKind::Principal => self.principals.as_ref(),
            ResourceKind::Consumer => self.consumers.as_ref(),
        }
    }

    /// Returns the operations that the grant permits on the target.
    #[must_use]
    pub fn operations_on(&self, on: AccessTarget<'_>) -> Operations {
        let has_basins = on.basins.is_none_or(|names| self.basins.as_ref().is_some_and(|set| set.has_all(names)));
        let has_names = on.names.is_none_or(|(kind, names)| self.names(kind).is_some_and(|set| set.has_all(names)));
        if has_basins && has_names { self.operations.intersection(on.operations()) } else { Operations::NONE }
    }

    /// Returns each operation with the widest target on which the grant permits it. Whoever is permitted all of these
    /// holds the grant.
    pub fn permissions(&self) -> impl Iterator<Item = (Operation, AccessTarget<'_>)> {
        self.operations.iter().map(|operation| {
            let basins = self.basins.as_ref().filter(|_| !OUTSIDE_BASINS.has(operation));
            let on = AccessTarget::default().in_basins(basins);
            (operation, kind_of(operation).map_or(on, |kind| on.with_names(kind, self.names(kind))))
        })
    }

    /// Checks that the names are valid, and that each operation has resources on which it takes effect.
    ///
    /// # Errors
    ///
    /// The reason for the client.
    pub fn validate(&self) -> Result<(), String> {
        type Validate = fn(ResourceSet) -> Result<ResourceSet, InvalidName>;
        let sets: [(_, Validate); 6] = [
            (&self.basins, ResourceSet::validate_basins),
            (&self.streams, ResourceSet::validate_streams),
            (&self.groups, ResourceSet::validate_kafka_ids),
            (&self.transactional_ids, ResourceSet::validate_kafka_ids),
            (&self.principals, ResourceSet::validate_principals),
            (&self.consumers, ResourceSet::validate_consumers),
        ];
        for (set, validate) in sets {
            set.clone().map(validate).transpose().map_err(|error| error.0)?;
        }
        if self.operations.is_empty() {
            return Err("a grant must have at least one operation".to_owned());
        }
        self.check_resources()
    }

    /// Checks that each operation has resources on which it takes effect.
    ///
    /// # Errors
    ///
    /// The reason for the client.
    pub fn check_resources(&self) -> Result<(), String> {
        for (operation, on) in self.permissions() {
            let lacks_basins = on.basins.is_none() && !OUTSIDE_BASINS.has(operation);
            let lacking_kind = kind_of(operation).filter(|_| on.names.is_none());
            let lacking = if lacks_basins { Some("basin") } else { lacking_kind.map(ResourceKind::noun) };
            // The metrics of the server need no basin, and a limit is for either a basin or a principal.
            let is_exempt = operation == Operation::AccountMetrics
                || (operation == Operation::AlterLimits && on != AccessTarget::default());
            if let Some(noun) = lacking.filter(|_| !is_exempt) {
                return Err(format!("`{}` has no effect, because the grant includes no {noun}", operation.as_str()));
            }
        }
        Ok(())
    }

    /// Returns a hash of the value. It is part of stored IDs, so it must never change.
    #[must_use]
    pub fn stable_hash(&self) -> u64 {
        let mut hash = Xxh3::new();
        hash.update(&self.operations.bits().to_le_bytes());
        let sets = [&self.basins, &self.streams, &self.groups, &self.transactional_ids, &self.principals];
        for set in sets.into_iter().chain(self.consumers.is_some().then_some(&self.consumers)) {
            hash.update(&[match set {
                None => 0,
                Some(ResourceSet::Exact(_)) => 1,
                Some(ResourceSet::Prefix(_)) => 2,
            }]);
            hash_text(&mut hash, set.as_ref().map_or("", ResourceSet::text));
        }
        hash.digest()
    }
}

impl StoredGrant {
    /// Returns the grant's ID.
    #[must_use]
    pub fn id(&self) -> GrantId {
        let mut hash = Xxh3::new();
        hash_text(&mut hash, self.principal.as_str());
        hash_text(&mut hash, &self.label);
        hash.update(&self.grant.stable_hash().to_le_bytes());
        GrantId(hash.digest())
    }
}

impl fmt::Display for GrantId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for GrantId {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let id = u64::from_str_radix(text, 16).ok().map(Self).filter(|id| id.to_string() == text);
        id.ok_or(InvalidName("a grant ID must have 16 lowercase hexadecimal digits"))
    }
}

fn kind_of(operation: Operation) -> Option<ResourceKind> {
    ResourceKind::ALL.into_iter().find(|kind| kind.operations().has(operation))
}

fn hash_text(hash: &mut Xxh3, text: &str) {
    hash.update(&(text.len() as u64).to_le_bytes());
    hash.update(text.as_bytes());
}

#[cfg(test)]
mod tests;
