//! The applied state of the metadata group: the basins, ordered by name, and their configurations.

pub(crate) mod basin_deletion;
pub(crate) mod pending;
pub(crate) mod skipped_ids;
pub mod token_lease;
pub mod tokens;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use model::pool::Usage;
use model::{BasinId, BasinName};

use crate::event::BasinInfo;
use crate::stream::state::seconds;

/// A basin.
#[derive(Debug, Clone)]
pub struct Basin {
    /// The basin's public description.
    pub info: Arc<BasinInfo>,
    /// Idempotency key of the request that created the basin.
    pub request_key: Option<u64>,
}

impl Basin {
    /// If the basin is being deleted, returns the time at which the groups must drop its streams, in seconds since the
    /// Unix epoch. The delay lets clients observe the deletion.
    #[must_use]
    pub(crate) fn drop_at_s(&self) -> Option<u32> {
        self.info.deleted_at_ms.map(|at_ms| seconds(at_ms).saturating_add(DROP_DELAY_S))
    }
}

/// All basins. This state belongs to the metadata group, and changes only when an entry is applied.
#[derive(Debug, Default)]
pub struct Metadata {
    basins: BTreeMap<BasinName, Basin>,
    names: BTreeMap<BasinId, BasinName>,
    /// The number of basins of each holder.
    counts: Usage,
    last_id: u64,
}

impl Metadata {
    /// Returns the basin with this name.
    #[must_use]
    pub fn get(&self, name: &BasinName) -> Option<&Basin> {
        self.basins.get(name)
    }

    /// Returns the name of the basin with this ID.
    #[must_use]
    pub fn name_of(&self, id: BasinId) -> Option<&BasinName> {
        self.names.get(&id)
    }

    /// Returns the number of basins, including those that are being deleted.
    #[must_use]
    pub fn len(&self) -> usize {
        self.basins.len()
    }

    /// Returns the number of basins of each holder.
    pub(crate) const fn counts(&self) -> &Usage {
        &self.counts
    }

    /// Returns whether there are no basins.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.basins.is_empty()
    }

    /// Returns the highest basin ID that has been allocated.
    #[must_use]
    pub const fn last_id(&self) -> u64 {
        self.last_id
    }

    /// Ensures that future basin IDs are greater than `last_id`.
    pub fn skip_ids(&mut self, last_id: u64) {
        self.last_id = self.last_id.max(last_id);
    }

    /// Adds or replaces a basin.
    pub fn put(&mut self, basin: Basin) {
        self.last_id = self.last_id.max(basin.info.id.0);
        self.remove(&basin.info.name);
        self.counts.take(basin.info.holder, 1);
        self.names.insert(basin.info.id, basin.info.name.clone());
        self.basins.insert(basin.info.name.clone(), basin);
    }

    /// Removes and returns a basin.
    pub fn remove(&mut self, name: &BasinName) -> Option<Basin> {
        let removed = self.basins.remove(name)?;
        self.names.remove(&removed.info.id);
        self.counts.release(removed.info.holder, 1);
        Some(removed)
    }

    /// Returns the basins after `name`, in name order.
    pub fn after(&self, name: Option<&BasinName>) -> impl Iterator<Item = &Basin> {
        let from = name.map_or(Bound::Unbounded, Bound::Excluded);
        self.basins.range::<BasinName, _>((from, Bound::Unbounded)).map(|(_, basin)| basin)
    }

    /// Returns all basins in name order.
    pub fn iter(&self) -> impl Iterator<Item = &Basin> {
        self.basins.values()
    }

    /// Checks the invariants, for tests and the simulator.
    ///
    /// # Panics
    ///
    /// If an invariant is violated.
    pub(crate) fn check(&self) {
        let ids: std::collections::BTreeSet<BasinId> = self.iter().map(|basin| basin.info.id).collect();
        assert_eq!(ids.len(), self.len(), "basin IDs are unique");
        assert!(ids.iter().eq(self.names.keys()), "every basin is found by its ID");
        assert!(ids.last().is_none_or(|last| last.0 <= self.last_id), "no basin ID exceeds the last allocated ID");
        assert!(self.basins.iter().all(|(name, basin)| *name == basin.info.name), "a basin is stored under its name");
    }
}

/// Seconds for which a deleted basin keeps its streams, so that clients can observe the deletion.
const DROP_DELAY_S: u32 = 1;
