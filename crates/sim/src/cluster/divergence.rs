//! The halt of a deployment whose bucket has a history that its log lacks, and the operator's order that ends it.

use engine::event::{Abandonment, Event};
use model::Halt;
use model::lineage::{RESTORE_TERM_STEP, SKIPPED_DEFAULT};

use super::Cluster;

impl Cluster {
    /// Returns true if some running node has halted, because its bucket has a history that its log lacks.
    pub(super) fn is_halted(&self) -> bool {
        self.nodes.iter().filter_map(|node| node.process.as_ref()).any(|process| process.is_diverged)
    }

    /// Halts or resumes all shards of a node, as its tier service does.
    pub(super) fn set_diverged(&mut self, node: usize, is_diverged: bool) {
        self.process(node).is_diverged = is_diverged;
        for shard in 0..self.process(node).shards.len() {
            self.deliver(node, shard, HALT_DELAY_US, Event::Halt(is_diverged.then_some(Halt::Diverged)));
        }
    }

    /// Gives or repeats the order of `millrace tier abandon`.
    pub(super) fn abandon_tier_history(&mut self) {
        let first_term = || self.tier.highest_term(self.groups()) + RESTORE_TERM_STEP;
        let term = self.tier.abandonment.map_or_else(first_term, |earlier| earlier.term + 1);
        self.tier.abandonment = Some(Abandonment { term, skipped_count: SKIPPED_COUNT });
    }
}

/// The sequence numbers that each stream of a group skips in a rewind.
pub(super) const SKIPPED_COUNT: u32 = SKIPPED_DEFAULT;
/// The time after which the shards of a node notice its halt.
const HALT_DELAY_US: u64 = 1_000;
