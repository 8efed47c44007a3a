//! The state of the commands that create, remove and force replicas. `dispatch::replication::replicas` executes them.

use std::collections::BTreeMap;

use model::GroupId;
use replication::control::Recovery;
use replication::membership::MemberState;

use crate::log::Lsn;
use crate::shard::groups::Groups;

/// The unfinished commands of a shard.
#[derive(Debug, Default)]
pub(super) struct ReplicaChanges {
    /// At most one for each group. Further commands for that group are ignored, and the agent repeats them.
    pub(super) pending: BTreeMap<GroupId, Change>,
    /// Removed replicas have no frames from this LSN on.
    pub(super) removed_to: Lsn,
}

/// The progress of one command. The group's replica is paused, if it exists.
#[derive(Debug)]
pub(super) enum Change {
    /// The replica gets this state when the next checkpoint starts.
    Create(MemberState),
    /// The replica applies its log, and executes this order when a checkpoint starts after that. Its streams will then
    /// skip this many sequence numbers.
    Force(Recovery, u32),
    /// The replica gets its tombstone when the next checkpoint starts.
    Remove,
    /// The change has been made in memory, and waits until a checkpoint is committed.
    Saving,
    /// The tombstone is durable. The streams from this table slot on have yet to release their space.
    Purging(usize),
}

impl ReplicaChanges {
    /// Returns true if a checkpoint that starts now would complete a command.
    pub(super) fn wants_checkpoint(&self, groups: &Groups) -> bool {
        self.pending.iter().any(|(id, change)| !change.has_work(*id, groups))
    }

    /// Returns true while a survivor of group 0 applies its log. No checkpoint may record that under its old ID,
    /// because a restart can cancel its order. The order of a data group is in the map, and is never cancelled.
    pub(super) fn is_forcing_metadata(&self, groups: &Groups) -> bool {
        self.pending.get(&GroupId::METADATA).is_some_and(|change| change.has_work(GroupId::METADATA, groups))
    }

    /// Returns a group whose command needs another step.
    pub(super) fn next_with_work(&self, groups: &Groups) -> Option<GroupId> {
        self.pending.iter().find(|(id, change)| change.has_work(**id, groups)).map(|(id, _)| *id)
    }
}

impl Change {
    /// Returns true if the command needs another step, and false if it waits for a checkpoint.
    pub(super) fn has_work(&self, id: GroupId, groups: &Groups) -> bool {
        match self {
            Self::Force(..) => groups.slot(id).is_some_and(|slot| !groups[slot].log.is_empty()),
            Self::Purging(_) => true,
            Self::Create(_) | Self::Remove | Self::Saving => false,
        }
    }
}
