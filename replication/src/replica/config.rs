//! The settings that all replicas of a node share.

use model::NodeId;

use super::TICK_US;
use super::election_timeout::{TICKS_MAX, TICKS_MIN};
use crate::membership::Store;

/// The settings that all replicas of a node share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaConfig {
    /// This node, and the epoch since which it has lost no state. A replica of an earlier epoch is silent.
    pub store: Store,
    /// Maximum number of applied entries that each group retains for lagging followers. A follower that is further
    /// behind installs a snapshot.
    pub retained_entries_max: usize,
    /// The time without a heartbeat after which a follower may start an election, in microseconds. Each replica adds
    /// a random time of up to the same length, and waits longer while messages are late. A value outside
    /// [`Self::ELECTION_TIMEOUT_US_MIN`] to [`Self::ELECTION_TIMEOUT_US_MAX`] counts as the nearest bound.
    pub election_timeout_us: u64,
}

impl ReplicaConfig {
    /// The lowest election timeout, and the default.
    pub const ELECTION_TIMEOUT_US_MIN: u64 = TICKS_MIN as u64 * TICK_US;
    /// The highest election timeout, whether it is configured or raised by late messages.
    pub const ELECTION_TIMEOUT_US_MAX: u64 = TICKS_MAX as u64 * TICK_US;

    /// Returns the default settings.
    #[must_use]
    pub const fn new(store: Store) -> Self {
        Self { store, retained_entries_max: RETAINED_ENTRIES_MAX, election_timeout_us: Self::ELECTION_TIMEOUT_US_MIN }
    }

    /// Returns the settings of a node that never has peers.
    #[must_use]
    pub const fn single_node() -> Self {
        Self { retained_entries_max: 0, ..Self::new(Store { node: NodeId(1), epoch: 0 }) }
    }
}

/// Default of [`ReplicaConfig::retained_entries_max`]. Each entry takes 32 bytes here, and about 80 with the shard's
/// record of its location. Together with in-flight entries, the count stays below the power of two at which the ring
/// buffer would double.
const RETAINED_ENTRIES_MAX: usize = 16_000;
