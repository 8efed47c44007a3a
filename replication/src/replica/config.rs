//! The settings that all replicas of a node share.

use model::NodeId;

use crate::membership::Store;

/// The settings that all replicas of a node share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaConfig {
    /// This node, and the epoch since which it has lost no state. A replica of an earlier epoch is silent.
    pub store: Store,
    /// Maximum number of applied entries that each group retains for lagging followers. A follower that is further
    /// behind installs a snapshot.
    pub retained_entries_max: usize,
}

impl ReplicaConfig {
    /// Returns the default settings.
    #[must_use]
    pub const fn new(store: Store) -> Self {
        Self { store, retained_entries_max: RETAINED_ENTRIES_MAX }
    }

    /// Returns the settings of a node that never has peers.
    #[must_use]
    pub const fn single_node() -> Self {
        Self { store: Store { node: NodeId(1), epoch: 0 }, retained_entries_max: 0 }
    }
}

/// Default of [`ReplicaConfig::retained_entries_max`]. Each entry takes 32 bytes here, and about 80 with the shard's
/// record of its location. Together with in-flight entries, the count stays below the power of two at which the ring
/// buffer would double.
const RETAINED_ENTRIES_MAX: usize = 16_000;
