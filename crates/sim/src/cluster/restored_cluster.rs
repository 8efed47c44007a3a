//! The loss of all nodes. The operator restores one from the tier with the production code, and the others join it.
//!
//! The restore may lose any recent record. Each record that it has must be where a history has acknowledged it, and the
//! new cluster must then keep it.

use std::collections::BTreeMap;

use engine::log::Geometry;
use engine::shard::{noted_basins, restore, restored_level};
use model::lineage::restores_between;
use model::{GroupId, NodeLevel};
use replication::control::{ClusterMap, InitialMember, NodeFacts};

use super::divergence::SKIPPED_COUNT;
use super::durable_log::DurableLog;
use super::node::{ShardFiles, shard_id};
use super::oracle::ClusterOracle;
use super::{Cluster, SEGMENT_BYTES};
use crate::bucket::Bucket;
use crate::disk::Disk;
use crate::payload::Attempt;
use crate::violation::{ScenarioViolation, violation};

/// The acknowledged attempts of each stream, by first sequence number.
pub(super) type Acknowledged = Vec<BTreeMap<u64, Attempt>>;

impl Cluster {
    /// Returns true if every group has a leader, and a catalog from after its latest rewind.
    pub(super) fn is_tier_current(&self) -> bool {
        let has_catalog = |group: GroupId| {
            let leader = self.leader_of(group).and_then(|node| self.replica(node, group));
            let is_current = |term| restores_between(self.tier.catalog_term(group), term) == 0;
            self.tier.has_catalog(group) && leader.is_some_and(|leader| is_current(leader.term))
        };
        self.groups().all(has_catalog)
    }

    /// Replaces all directories. No node may run. `abandoned` is another history that the bucket may have.
    pub(super) fn restore_cluster(&mut self, abandoned: &Acknowledged) -> Result<(), ScenarioViolation> {
        let restored = self.read_restored_history(abandoned)?;
        let standalone_id = self.is_standalone.then(|| self.nodes[0].id());
        (0..self.nodes.len()).for_each(|node| self.wipe(node));
        if let Some(id) = standalone_id {
            self.nodes[0].directory.store.node = id;
        }
        let NodeFacts { id, key, address, .. } = self.facts(0);
        let map = ClusterMap::initial(&[InitialMember { id, key, address }], self.scenario.groups_count());
        self.initial_members = vec![id];
        self.nodes.iter_mut().for_each(|node| node.config.membership.initial_members = vec![id]);
        self.nodes[0].directory.cached_map = Some(map.clone());
        self.oracle = ClusterOracle::new(&[id], map, self.upgrade.initial_level);
        self.restore_logs()?;
        self.note(0, format_args!("is restored from the tier"));
        self.counts.restores += 1;
        self.groups().for_each(|group| self.forget_entries_after(group, 0));
        for (history, acked) in self.streams.iter_mut().zip(restored) {
            history.acked_end = acked.last_key_value().map_or(0, |(first, _)| first + 1);
            history.acked = acked;
        }
        self.groups().for_each(|group| self.expect_skips(group));
        Ok(())
    }

    /// Returns the attempts that a restore finds, after comparing them with those that were acknowledged.
    fn read_restored_history(&mut self, abandoned: &Acknowledged) -> Result<Acknowledged, ScenarioViolation> {
        let (mut scratch, disk) = self.restore_scratch_shard()?;
        let mut restored = Vec::new();
        for stream in 0..self.streams.len() {
            let current = std::mem::take(&mut self.streams[stream].acked);
            let send =
                |_: &mut Self, op| scratch.execute(&disk, op).ok_or_else(|| violation!("a read is blocked on a write"));
            let found = self.read_all(stream, send).map_err(|problem| violation!("in a restore: {problem}"))?;
            let found: BTreeMap<_, _> = found.into_iter().flatten().map(|(attempt, first)| (first, attempt)).collect();
            if let Some(conflict) = find_conflict(&found, &current)
                && abandoned.get(stream).is_none_or(|other| find_conflict(&found, other).is_some())
            {
                return Err(violation!("a restore of s{stream} follows no history that was acknowledged: {conflict}"));
            }
            restored.push(found);
        }
        Ok(restored)
    }

    /// Writes the logs of the first node, as `millrace restore` does.
    fn restore_logs(&mut self) -> Result<(), ScenarioViolation> {
        let mut groups: Vec<_> = self.groups().map(|id| self.tier.group(id)).collect();
        let basins = noted_basins(&groups).map_err(ScenarioViolation)?;
        let level = restored_level(&groups);
        self.nodes[0].directory.level = NodeLevel::at(level);
        self.observe_restored_level(level)?;
        let at_s = u32::try_from(self.now(0).wall_ms / 1000).expect("the simulated time fits");
        let skip = engine::shard::Skip { count: SKIPPED_COUNT, at_s };
        for shard in 0..self.nodes[0].directory.shards.len() {
            let config = self.shard_config(0, shard);
            let own = groups.extract_if(.., |group| config.routes.initial_shard(group.id) == Some(shard_id(shard)));
            let (log, _) = restore(&config, own.collect(), &basins, skip).map_err(ScenarioViolation)?;
            self.check_restored_checkpoint(&log.checkpoint)?;
            let first = log.segments.first().expect("a restored log continues in a segment").0;
            let disk = Disk::restored(SEGMENT_BYTES, Bucket::default(), log);
            let mut durable_log = DurableLog::starting_at(Geometry { segment_bytes: SEGMENT_BYTES }, first);
            durable_log.on_crash(&disk);
            self.nodes[0].directory.shards[shard] = ShardFiles { disk, durable_log, ..ShardFiles::empty() };
        }
        Ok(())
    }
}

/// Describes the first sequence number at which a restore has another attempt than the acknowledged one.
fn find_conflict(found: &BTreeMap<u64, Attempt>, acked: &BTreeMap<u64, Attempt>) -> Option<String> {
    found.iter().find_map(|(first, attempt)| {
        let other = acked.get(first).filter(|other| *other != attempt)?;
        Some(format!("it has attempt {attempt} at {first}, where attempt {other} was acknowledged"))
    })
}
