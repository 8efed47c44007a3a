//! Oracle for basins, derived from the metadata group's log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use engine::event::BasinInfo;
use model::{BasinId, BasinName};

use crate::oracle::tokens::TokenOracle;
use crate::violation::{Rule, Violation, violated};

/// The oracle for one basin.
#[derive(Debug, Clone)]
pub(crate) struct BasinOracle {
    /// Current state according to the log.
    pub info: Arc<BasinInfo>,
    /// Earlier states, oldest first.
    former: VecDeque<Arc<BasinInfo>>,
}

impl BasinOracle {
    /// Returns true if `info` is the current state or a recent one.
    #[must_use]
    pub(crate) fn had_state(&self, info: &Arc<BasinInfo>) -> bool {
        self.info == *info || self.former.contains(info)
    }
}

/// The oracle for the metadata group: all basins and access tokens.
#[derive(Debug, Default)]
pub(crate) struct MetadataOracle {
    by_name: BTreeMap<BasinName, BasinOracle>,
    /// Last simulated time at which each name was free. `deleting_us` likewise holds the last time it was being
    /// deleted.
    absent_us: BTreeMap<BasinName, u64>,
    deleting_us: BTreeMap<BasinName, u64>,
    last_id: u64,
    /// For each basin count that preceded a removal, the last time at which it held.
    count_held_us: BTreeMap<usize, u64>,
    /// Access tokens, which the metadata group also holds.
    pub(crate) tokens: TokenOracle,
}

impl MetadataOracle {
    pub(super) fn put(&mut self, info: &Arc<BasinInfo>, now_us: u64) -> Result<(), Violation> {
        match self.by_name.get(&info.name) {
            None if info.id.0 <= self.last_id => {
                return violated(Rule::Basins, format!("basin ID {} was reused", info.id.0));
            }
            None => {
                self.absent_us.insert(info.name.clone(), now_us);
            }
            Some(before) if before.info.id != info.id => {
                return violated(Rule::Basins, format!("basin `{}` was replaced while it existed", info.name));
            }
            Some(before) if before.info.deleted_at_ms.is_some() && info.deleted_at_ms.is_none() => {
                return violated(Rule::Basins, format!("the deletion of basin `{}` was undone", info.name));
            }
            Some(_) => {}
        }
        self.last_id = self.last_id.max(info.id.0);
        let before = self.by_name.remove(&info.name);
        let mut former = before.map_or_else(VecDeque::new, |mut before| {
            before.former.push_back(before.info);
            before.former
        });
        if former.len() > FORMER_MAX {
            former.pop_front();
        }
        self.by_name.insert(info.name.clone(), BasinOracle { info: Arc::clone(info), former });
        Ok(())
    }

    pub(super) fn purge(&mut self, name: &BasinName, now_us: u64) -> Result<(), Violation> {
        self.count_held_us.insert(self.by_name.len(), now_us);
        match self.by_name.remove(name) {
            Some(basin) if basin.info.deleted_at_ms.is_some() => {
                self.deleting_us.insert(name.clone(), now_us);
                Ok(())
            }
            Some(_) => violated(Rule::DeleteLawful, format!("basin `{name}` was purged without being deleted")),
            None => violated(Rule::DeleteLawful, format!("basin `{name}` was purged twice")),
        }
    }

    /// Returns an existing basin.
    #[must_use]
    pub(crate) fn get(&self, name: &BasinName) -> Option<&BasinOracle> {
        self.by_name.get(name)
    }

    /// Returns all existing basins.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &BasinOracle> {
        self.by_name.values()
    }

    /// Returns true if at least `count` basins existed at some time since `since_us`.
    #[must_use]
    pub(crate) fn reached_count(&self, count: usize, since_us: u64) -> bool {
        self.by_name.len() >= count || self.count_held_us.range(count..).any(|(_, at)| *at >= since_us)
    }

    /// Returns true if the basin with this ID is being deleted or is gone.
    #[must_use]
    pub(crate) fn is_deleted(&self, id: BasinId) -> bool {
        self.by_name.values().find(|b| b.info.id == id).is_none_or(|b| b.info.deleted_at_ms.is_some())
    }

    /// Returns true if the name was free at some time since `since_us`.
    #[must_use]
    pub(crate) fn was_absent(&self, name: &BasinName, since_us: u64) -> bool {
        !self.by_name.contains_key(name) || self.absent_us.get(name).is_some_and(|at| *at >= since_us)
    }

    /// Returns true if the basin was being deleted at some time since `since_us`.
    #[must_use]
    pub(crate) fn was_deleting(&self, name: &BasinName, since_us: u64) -> bool {
        self.by_name.get(name).is_some_and(|b| b.info.deleted_at_ms.is_some())
            || self.deleting_us.get(name).is_some_and(|at| *at >= since_us)
    }
}

/// Number of earlier states kept per basin.
const FORMER_MAX: usize = 16;
