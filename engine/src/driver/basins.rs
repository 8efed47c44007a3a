//! The node's directory of committed basins, which workers read without a request to a shard.
//!
//! Guarantee: a change is visible here before any reply that the shard sends after the change. The lock is held for one
//! lookup or one page of a listing, and never across a blocking call.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use model::{BasinId, BasinName, NamePrefix};

use crate::event::{BasinChange, BasinInfo};

/// All basins, by name and by ID. Shard 0 bounds their number.
#[derive(Debug, Default)]
pub struct BasinDirectory {
    basins: RwLock<BasinMaps>,
    generation: AtomicU64,
}

#[derive(Debug, Default)]
struct BasinMaps {
    by_name: BTreeMap<BasinName, Arc<BasinInfo>>,
    by_id: BTreeMap<BasinId, Arc<BasinInfo>>,
}

impl BasinDirectory {
    /// Returns a counter that increases with each change, before the change can be read.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Returns the basin with this name. If it is being deleted, `deleted_at_ms` is set.
    #[must_use]
    pub fn get(&self, basin: &BasinName) -> Option<Arc<BasinInfo>> {
        self.read().by_name.get(basin).cloned()
    }

    /// Returns the basin with this ID. If it is being deleted, `deleted_at_ms` is set.
    #[must_use]
    pub fn get_by_id(&self, id: BasinId) -> Option<Arc<BasinInfo>> {
        self.read().by_id.get(&id).cloned()
    }

    /// Returns, in order, up to `limit` basins whose names start with `prefix` and sort after `start_after`. The flag
    /// is true if more basins match.
    #[must_use]
    pub fn list(&self, prefix: &NamePrefix, start_after: &NamePrefix, limit: usize) -> (Vec<Arc<BasinInfo>>, bool) {
        let prefix: &str = prefix.as_ref();
        let start_after: &str = start_after.as_ref();
        let from = if start_after < prefix { Bound::Included(prefix) } else { Bound::Excluded(start_after) };
        let basins = self.read();
        let mut matching = basins
            .by_name
            .range::<str, _>((from, Bound::Unbounded))
            .take_while(|(name, _)| AsRef::<str>::as_ref(*name).starts_with(prefix))
            .map(|(_, info)| Arc::clone(info));
        let page = matching.by_ref().take(limit).collect();
        (page, matching.next().is_some())
    }

    /// Applies a committed change.
    pub(super) fn apply(&self, change: BasinChange) {
        let mut basins = self.basins.write().unwrap_or_else(PoisonError::into_inner);
        self.generation.fetch_add(1, Ordering::Release);
        match change {
            BasinChange::Put(info) => {
                // A snapshot can replace a basin by a later one with the same name.
                basins.remove(&info.name);
                basins.by_id.insert(info.id, Arc::clone(&info));
                basins.by_name.insert(info.name.clone(), info);
            }
            BasinChange::Removed(name) => basins.remove(&name),
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, BasinMaps> {
        self.basins.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BasinMaps {
    fn remove(&mut self, name: &BasinName) {
        if let Some(removed) = self.by_name.remove(name) {
            self.by_id.remove(&removed.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(names: &[&str]) -> BasinDirectory {
        let directory = BasinDirectory::default();
        for (id, name) in (1..).zip(names) {
            let name = BasinName::try_from(*name).unwrap();
            let info = BasinInfo::new(BasinId(id), name, 0);
            directory.apply(BasinChange::Put(Arc::new(info)));
        }
        directory
    }

    fn names(page: &(Vec<Arc<BasinInfo>>, bool)) -> Vec<String> {
        page.0.iter().map(|info| info.name.to_string()).collect()
    }

    #[test]
    fn a_listing_pages_through_one_prefix_in_order() {
        let directory = directory(&["aaaaaaaa", "bbbbbbb1", "bbbbbbb2", "bbbbbbb3", "cccccccc"]);
        let prefix = NamePrefix::of_basin("b").unwrap();
        let first = directory.list(&prefix, &NamePrefix::empty(), 2);
        assert_eq!((names(&first), first.1), (vec!["bbbbbbb1".to_owned(), "bbbbbbb2".to_owned()], true));
        let second = directory.list(&prefix, &NamePrefix::of_basin("bbbbbbb2").unwrap(), 2);
        assert_eq!((names(&second), second.1), (vec!["bbbbbbb3".to_owned()], false));
        assert_eq!(directory.list(&prefix, &NamePrefix::of_basin("c").unwrap(), 2).0.len(), 0);
    }

    #[test]
    fn a_removed_basin_is_gone() {
        let directory = directory(&["aaaaaaaa"]);
        let name = BasinName::try_from("aaaaaaaa").unwrap();
        assert!(directory.get(&name).is_some());
        let generation = directory.generation();
        directory.apply(BasinChange::Removed(name.clone()));
        assert!(directory.get(&name).is_none() && directory.get_by_id(BasinId(1)).is_none());
        assert!(directory.generation() > generation, "the workers drop their copies");
    }

    #[test]
    fn a_basin_that_is_replaced_under_its_name_has_only_the_new_id() {
        let directory = directory(&["aaaaaaaa", "aaaaaaaa"]);
        assert_eq!([1, 2].map(|id| directory.get_by_id(BasinId(id)).is_some()), [false, true]);
    }
}
