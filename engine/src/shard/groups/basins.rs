//! Applies the changes of basins to the metadata group.

use std::sync::Arc;

use model::BasinName;

use crate::event::BasinChange;
use crate::metadata::Basin;
use crate::shard::groups::ApplyEffects;
use crate::shard::groups::group::Group;

impl Group {
    pub(super) fn put_basin(&mut self, basin: Basin, index: u64) -> ApplyEffects {
        let name = basin.info.name.clone();
        let info = Arc::clone(&basin.info);
        let metadata = &mut self.applied.metadata;
        if let Some(leader_state) = &mut self.leader_state {
            let previous = metadata.get(&name);
            // A rewind can replace a basin during its deletion, whose end must not purge the successor.
            if let Some(replaced) = previous.filter(|previous| previous.info.id != info.id) {
                leader_state.basin_deletions.remove(replaced);
            }
            leader_state.basin_deletions.add(&basin);
            leader_state.pending.basins.on_applied(&name, index, isize::from(previous.is_none()));
        }
        metadata.put(basin);
        ApplyEffects { published: Some(BasinChange::Put(info)), ..ApplyEffects::default() }
    }

    pub(super) fn purge_basin(&mut self, name: &BasinName, index: u64) -> ApplyEffects {
        let removed = self.applied.metadata.remove(name);
        if let Some(leader_state) = &mut self.leader_state {
            removed.iter().for_each(|basin| leader_state.basin_deletions.remove(basin));
            leader_state.pending.basins.on_applied(name, index, -isize::from(removed.is_some()));
        }
        ApplyEffects { published: Some(BasinChange::Removed(name.clone())), ..ApplyEffects::default() }
    }
}
