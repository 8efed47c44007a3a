//! Collects the shard's renewals and its health report into one heartbeat for each peer
//! (docs/contributors/design/replication.md#idle-groups).

use model::{GroupId, NodeId};
use replication::Renewal;

use crate::event::{Effect, ShardHeartbeat};
use crate::shard::groups::step::Step;
use crate::shard::raft::Replicator;

impl Replicator {
    /// Sends the heartbeats that this step has collected.
    pub(crate) fn flush_heartbeats(&mut self, step: &mut Step<'_>) {
        while let Some((to, heartbeat)) = self.heartbeats.pop_first() {
            let heartbeat = ShardHeartbeat { disk_pressure: self.space_report(step), ..heartbeat };
            step.effects.push(Effect::SendHeartbeat { to, heartbeat });
        }
    }

    pub(super) fn queue_renewal(&mut self, to: NodeId, group: GroupId, renewal: Renewal) {
        self.heartbeats.entry(to).or_default().renewals.push((group, renewal));
    }

    /// Reports to the other voters of each group.
    pub(super) fn queue_health_reports(&mut self, step: &Step<'_>) {
        for group in step.groups.iter() {
            for to in self.per_group[group.slot].health.peers() {
                let health = &mut self.heartbeats.entry(to).or_default().health;
                health.get_or_insert_with(|| (self.health.report(step.now.mono_us, to), Vec::new())).1.push(group.id);
            }
        }
    }
}
