//! The feature level of a simulated node. This models the server's `LevelWriter`, `LevelStore` and `LevelAnnouncer`.

use engine::event::Event;
use engine::tasks::finalization::level_to_store;
use model::{FeatureLevel, NodeLevel};

use super::{Cluster, NodeEvent};
use crate::violation::ScenarioViolation;

impl Cluster {
    /// Starts to store the level that a node has applied in group 0, unless the node has it.
    pub(super) fn follow_committed_level(&mut self, node: usize) {
        let stored = self.nodes[node].directory.level;
        if let Some(level) = level_to_store(stored, self.known_level(node), FeatureLevel::LATEST) {
            self.start_storing_level(node, level);
        }
    }

    /// Starts a write of the superblock, which is lost if the process ends first.
    pub(super) fn start_storing_level(&mut self, node: usize, level: NodeLevel) {
        let after_us = self.level_delay_us();
        self.schedule_on(node, after_us, NodeEvent::LevelDurable(level));
    }

    /// Raises the levels in the directory of a running node. Each of its shards follows later.
    pub(super) fn store_level(&mut self, node: usize, level: NodeLevel) {
        let before = self.nodes[node].directory.level;
        let raised = before.raised_to(level);
        if raised == before {
            return;
        }
        self.nodes[node].directory.level = raised;
        self.process(node).worker.routing.level = raised.active;
        self.note(node, format_args!("stores {raised:?}"));
        for shard in 0..self.process(node).shards.len() {
            let after_us = self.level_delay_us();
            self.deliver(node, shard, after_us, Event::FeatureLevel(raised.active));
        }
    }

    /// Starts to store the level that a leader has found in the tier.
    pub(super) fn adopt_level(&mut self, node: usize, level: FeatureLevel) -> Result<(), ScenarioViolation> {
        self.observe_adopted_level(node, level)?;
        self.start_storing_level(node, NodeLevel::at(level));
        Ok(())
    }

    /// Raises a node that does not require the level which a peer has announced ahead of its message.
    pub(super) fn accept_announced_level(&mut self, node: usize, level: FeatureLevel) {
        if level > self.nodes[node].directory.level.required {
            self.counts.raises_by_peers += 1;
            self.store_level(node, NodeLevel::at(level));
        }
    }

    /// Returns the level of the Standard shard, as if the first node owned it.
    pub(super) fn class_level(&self) -> FeatureLevel {
        self.nodes[0].directory.level.active.min(self.upgrade.tier_level)
    }

    /// Returns the level that a node knows its deployment to use.
    pub(super) fn known_level(&self, node: usize) -> FeatureLevel {
        let applied = self.nodes[node].process.as_ref().map_or(0, |process| process.registry.feature_level());
        self.nodes[node].directory.level.active.max(FeatureLevel(applied))
    }

    fn level_delay_us(&mut self) -> u64 {
        let is_slow = self.has_faults && self.upgrade.rng.one_in(4);
        self.upgrade.rng.between(100, if is_slow { 2_000_000 } else { 10_000 })
    }
}
