//! The settings of the control plane, which apply to the whole cluster.

use model::GroupId;
use serde::{Deserialize, Serialize};

/// The settings of the control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The number of voters in each data group: 3 or 5. It starts as 5 in a cluster with five initial members.
    pub replication_factor: u8,
    /// True if no replica or preferred leader moves to balance the load. Moves for other reasons continue.
    pub is_balancing_paused: bool,
    /// The rate at which one node may receive the data of new replicas, in bytes per second. The engine enforces it.
    pub move_bytes_per_sec: u64,
    /// The time for which a node must be down before its replicas are rebuilt elsewhere, in seconds.
    pub repair_delay_secs: u32,
    /// True if a replica may move between the drives of its node even if its group has a voter less during the copy.
    pub allows_in_place_moves: bool,
}

/// A new value for one of the [`Settings`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Setting {
    /// [`Settings::replication_factor`].
    ReplicationFactor(u8),
    /// [`Settings::is_balancing_paused`].
    BalancingPaused(bool),
    /// [`Settings::move_bytes_per_sec`].
    MoveBytesPerSec(u64),
    /// [`Settings::repair_delay_secs`].
    RepairDelaySecs(u32),
    /// [`Settings::allows_in_place_moves`].
    InPlaceMoves(bool),
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            replication_factor: 3,
            is_balancing_paused: false,
            move_bytes_per_sec: 64 << 20,
            repair_delay_secs: 600,
            allows_in_place_moves: false,
        }
    }
}

impl Settings {
    /// Returns the number of voters above which a group shrinks, in a cluster with `nodes_count` active nodes.
    #[must_use]
    pub fn voters_max(&self, group: GroupId, nodes_count: usize) -> usize {
        match (group, nodes_count) {
            (GroupId::METADATA, 5..) => 5,
            (GroupId::METADATA, _) => 3,
            _ => usize::from(self.replication_factor),
        }
    }

    /// Returns the number of voters to which a group grows, in a cluster with `nodes_count` active nodes.
    ///
    /// With two nodes it is 1, because two voters would stop whenever either node fails.
    #[must_use]
    pub fn voters_min(&self, group: GroupId, nodes_count: usize) -> usize {
        if nodes_count < 3 { 1 } else { self.voters_max(group, nodes_count).min(nodes_count) }
    }
}
