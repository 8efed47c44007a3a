//! An index of many grants, in which a lookup costs about as much as checking one.
//!
//! The index maps a set of basins and a set of names to the operations of the grants that have both. A lookup probes
//! the exact name, and one prefix for each length that the grants use.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Grant;
use crate::operation::Operations;
use crate::resource::{AccessTarget, Names, ResourceKind, ResourceSet};

/// The union of some grants.
#[derive(Debug, Default)]
pub struct GrantIndex {
    by_basins: SetMap<Resources>,
    /// All grants, for targets without a basin.
    anywhere: Resources,
}

/// The grants with the same basins.
#[derive(Debug, Default)]
struct Resources {
    /// Their operations, for targets without a name.
    operations: Operations,
    by_kind: [SetMap<Operations>; ResourceKind::ALL.len()],
}

/// A map whose keys are sets of names.
#[derive(Debug, Default)]
struct SetMap<V> {
    exact: BTreeMap<Arc<str>, V>,
    /// The prefixes of each length, shortest first.
    prefixes: Vec<(usize, BTreeMap<Arc<str>, V>)>,
}

impl GrantIndex {
    /// Builds the index.
    pub fn new<'a>(grants: impl IntoIterator<Item = &'a Grant>) -> Self {
        let mut index = Self::default();
        for grant in grants {
            index.anywhere.insert(grant);
            if let Some(basins) = grant.basins.as_ref().filter(|basins| !basins.is_empty()) {
                index.by_basins.entry(basins).insert(grant);
            }
        }
        index
    }

    /// Returns the operations that any of the grants permits on the target.
    #[must_use]
    pub fn operations_on(&self, on: AccessTarget<'_>) -> Operations {
        let operations = match on.basins {
            None => self.anywhere.operations_on(on),
            Some(basins) => self.by_basins.union(basins, |resources| resources.operations_on(on)),
        };
        operations.intersection(on.operations())
    }

    /// Returns true if the grants permit everything that `grant` does.
    #[must_use]
    pub fn holds(&self, grant: &Grant) -> bool {
        grant.permissions().all(|(operation, on)| self.operations_on(on).has(operation))
    }
}

impl Resources {
    fn insert(&mut self, grant: &Grant) {
        self.operations = self.operations.union(grant.operations);
        for kind in ResourceKind::ALL {
            if let Some(names) = grant.names(kind).filter(|names| !names.is_empty()) {
                let operations = self.by_kind[kind as usize].entry(names);
                *operations = operations.union(grant.operations);
            }
        }
    }

    fn operations_on(&self, on: AccessTarget<'_>) -> Operations {
        on.names.map_or(self.operations, |(kind, names)| self.by_kind[kind as usize].union(names, |found| *found))
    }
}

impl<V: Default> SetMap<V> {
    fn entry(&mut self, set: &ResourceSet) -> &mut V {
        match set {
            ResourceSet::Exact(name) => self.exact.entry(Arc::clone(name)).or_default(),
            ResourceSet::Prefix(prefix) => {
                let at = self.prefixes.partition_point(|(bytes, _)| *bytes < prefix.len());
                if self.prefixes.get(at).is_none_or(|(bytes, _)| *bytes != prefix.len()) {
                    self.prefixes.insert(at, (prefix.len(), BTreeMap::new()));
                }
                self.prefixes[at].1.entry(Arc::clone(prefix)).or_default()
            }
        }
    }

    /// Returns the union of the operations of all sets that contain `names`.
    fn union(&self, names: Names<'_>, operations_of: impl Fn(&V) -> Operations) -> Operations {
        let (text, exact) = match names {
            Names::Exact(name) => (name, self.exact.get(name)),
            Names::Prefix(prefix) => (prefix, None),
        };
        let lengths = self.prefixes.iter().take_while(|(bytes, _)| *bytes <= text.len());
        let prefixes = lengths.filter_map(|(bytes, prefixes)| prefixes.get(text.get(..*bytes)?));
        exact.into_iter().chain(prefixes).map(operations_of).fold(Operations::NONE, Operations::union)
    }
}
