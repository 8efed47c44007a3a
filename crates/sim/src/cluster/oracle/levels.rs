//! The rules for feature levels, in a run with an [upgrade](crate::cluster::upgrade):
//!
//! - no shard writes or sends a format before group 0 has committed its level, in the history that the nodes have or in
//!   one that they take over from the tier;
//! - a finalization commits a level only after every member requires it;
//! - no node stores or receives a format whose level it does not require;
//! - the level of the tier never decreases, and a restore has at least that level;
//! - in the end, all nodes and the tier have the latest level.

use engine::event::{Effect, Event, TierDone};
use engine::shard::FormatReport;
use model::{FeatureLevel, NodeLevel};

use crate::cluster::Cluster;
use crate::cluster::formats::{Artifact, scan_checkpoint, scan_message};
use crate::violation::{ScenarioViolation, violation};

impl Cluster {
    /// Verifies the formats in an effect of a shard.
    pub(in crate::cluster) fn check_effect_level(
        &mut self,
        node: usize,
        shard: usize,
        effect: &Effect,
    ) -> Result<(), ScenarioViolation> {
        if !self.scenario.has_upgrade {
            return Ok(());
        }
        let found = self.process(node).shards[shard].formats.scan(effect)?;
        found.map_or(Ok(()), |(artifact, report)| self.check_artifact(node, artifact, report))
    }

    /// Verifies the formats in a message to a shard, and the tier after the shard has written to a catalog.
    pub(in crate::cluster) fn check_event_level(
        &mut self,
        node: usize,
        event: &Event,
    ) -> Result<(), ScenarioViolation> {
        if !self.scenario.has_upgrade {
            Ok(())
        } else if let Event::Peer { message, .. } = event
            && let Some(report) = scan_message(message)?
        {
            self.check_required(node, "receives a snapshot page", report.level)
        } else if matches!(event, Event::Tier(TierDone::CatalogWritten(_))) {
            self.observe_tier_level(node)
        } else {
            Ok(())
        }
    }

    /// Verifies the level that a node has applied in group 0, if it is the first to do so.
    pub(in crate::cluster) fn observe_committed_level(&mut self, node: usize) -> Result<(), ScenarioViolation> {
        let level = FeatureLevel(self.process(node).registry.feature_level());
        if level <= self.oracle.feature_level {
            return Ok(());
        }
        self.oracle.feature_level = level;
        self.note(node, format_args!("applies feature level {level}"));
        self.counts.finalizations += 1;
        self.counts.disturbed_finalizations += u64::from(self.has_faults);
        let members = self.oracle.map.nodes().filter_map(|member| self.find_node(member.facts.id));
        // A joining node has no level yet, and an old backup may have replaced the level that a node had stored.
        let mut fenced = members.filter(|member| {
            let directory = &self.nodes[*member].directory;
            directory.cached_map.is_some() && directory.restored_epoch.is_none()
        });
        fenced.try_for_each(|member| self.check_required(member, "is a member at the commit", level))
    }

    /// Verifies the level that a leader takes from the tier after a rewind.
    pub(in crate::cluster) fn observe_adopted_level(
        &mut self,
        node: usize,
        level: FeatureLevel,
    ) -> Result<(), ScenarioViolation> {
        if level > self.upgrade.initial_level && self.counts.finalizations == 0 {
            return Err(violation!("node {node} adopts feature level {level}, which was never committed"));
        } else if level > self.oracle.feature_level {
            self.note(node, format_args!("adopts feature level {level}"));
            self.oracle.feature_level = level;
            self.counts.levels_regained += 1;
        }
        Ok(())
    }

    /// Verifies the level with which a restore starts a new history.
    pub(in crate::cluster) fn observe_restored_level(&mut self, level: FeatureLevel) -> Result<(), ScenarioViolation> {
        let tier_level = self.upgrade.tier_level;
        if level < tier_level {
            return Err(violation!("a restore has feature level {level}, but the tier has reached level {tier_level}"));
        } else if level > self.upgrade.initial_level && self.counts.finalizations == 0 {
            return Err(violation!("a restore has feature level {level}, which was never committed"));
        }
        self.oracle.feature_level = level;
        self.counts.levels_regained += u64::from(level > self.upgrade.initial_level);
        Ok(())
    }

    /// Verifies a checkpoint that a restore has written for the first node.
    pub(in crate::cluster) fn check_restored_checkpoint(&mut self, file: &[u8]) -> Result<(), ScenarioViolation> {
        self.check_artifact(0, Artifact::Checkpoint, scan_checkpoint(file)?)
    }

    /// Verifies that the running nodes and the tier have the latest level.
    pub(in crate::cluster) fn verify_levels(&self) -> Result<(), ScenarioViolation> {
        for node in self.running_nodes() {
            let level = self.nodes[node].directory.level;
            if level != NodeLevel::at(FeatureLevel::LATEST) {
                return Err(violation!("the deployment is finalized, but node {node} has {level:?}"));
            }
        }
        let tier_level = self.tier.feature_level();
        if self.scenario.has_tier && tier_level != FeatureLevel::LATEST {
            return Err(violation!("the deployment is finalized, but the tier has feature level {tier_level}"));
        }
        Ok(())
    }

    fn check_artifact(
        &mut self,
        node: usize,
        artifact: Artifact,
        report: FormatReport,
    ) -> Result<(), ScenarioViolation> {
        let FormatReport { level, rows_with_skips } = report;
        if level > self.oracle.feature_level {
            return Err(violation!("node {node} encodes a {artifact:?} of feature level {level} before its commit"));
        }
        if self.oracle.feature_level == FeatureLevel::BASE {
            self.counts.old_skip_rows[artifact as usize] += rows_with_skips;
        } else if level > FeatureLevel::BASE {
            self.counts.new_skip_rows[artifact as usize] += rows_with_skips;
        }
        if artifact == Artifact::Checkpoint { self.check_required(node, "stores a checkpoint", level) } else { Ok(()) }
    }

    pub(in crate::cluster) fn check_required(
        &self,
        node: usize,
        action: &str,
        level: FeatureLevel,
    ) -> Result<(), ScenarioViolation> {
        let required = self.nodes[node].directory.level.required;
        if required < level {
            return Err(violation!(
                "node {node} {action} of feature level {level}, but requires only level {required}"
            ));
        }
        Ok(())
    }

    fn observe_tier_level(&mut self, node: usize) -> Result<(), ScenarioViolation> {
        let level = self.tier.feature_level();
        let before = std::mem::replace(&mut self.upgrade.tier_level, level);
        if level < before {
            return Err(violation!("node {node} lowers the feature level of the tier from {before} to {level}"));
        } else if level > before {
            self.note(node, format_args!("marks the tier with feature level {level}"));
        }
        Ok(())
    }
}
