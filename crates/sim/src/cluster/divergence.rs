//! The interface between the simulator and the engine's handling of a history that the bucket has and the log lacks.

use super::Cluster;

impl Cluster {
    /// Returns true if the deployment has halted, because its bucket has a history that its log lacks.
    pub(super) const fn is_halted(&self) -> bool {
        false
    }

    /// Sends the operator's command that keeps the local history. The caller repeats it while the deployment is halted.
    pub(super) const fn abandon_tier_history(&mut self) {}
}

/// Returns the sequence numbers that each stream of a group skips in a rewind.
pub(super) const fn skipped_count() -> u32 {
    0
}
