//! Leader side of the readiness probe.
//!
//! A leader keeps its role while a quorum responds to heartbeats. A follower that is installing a snapshot responds to
//! heartbeats but cannot acknowledge entries, so leadership alone does not show that appends succeed. This module
//! checks the commit quorum without writing an entry. See ADR 0039.

use model::GroupId;
use replication::ReplicaId;

use crate::event::{Now, Reply};
use crate::shard::config::ShardConfig;
use crate::shard::groups::group::{Group, not_leader_reply};
use crate::shard::groups::step::Step;
use crate::shard::raft::Replicator;

impl Replicator {
    /// Returns the reply to [`Op::Probe`](crate::event::Op::Probe).
    pub(crate) fn probe(&self, step: &Step<'_>, group: GroupId, needs_all: bool) -> Reply {
        if needs_all
            && !step.cx.config.voters.members.iter().all(|id| self.is_reachable(&step.cx.config, step.now, *id))
        {
            return not_leader_reply();
        }
        let group = step.groups.slot(group).map(|slot| &step.groups[slot]);
        let group =
            group.filter(|group| group.leader_state.is_some() && self.can_commit(&step.cx.config, step.now, group));
        group.map_or_else(not_leader_reply, |group| Reply::Applied(group.committed))
    }

    /// Returns true if a quorum of reachable voters holds every committed entry, and no entry is stuck uncommitted.
    ///
    /// Some quorum holds the commit index at all times, so ordinary replication lag never makes this false.
    fn can_commit(&self, config: &ShardConfig, now: Now, group: &Group) -> bool {
        let voters = &config.voters;
        let uncommitted_count = group.replica.last_index().saturating_sub(group.committed);
        let current_count = voters
            .voter_ids()
            .filter(|id| self.is_reachable(config, now, *id))
            .filter(|id| group.replica.lag(*id).is_some_and(|lag| lag <= uncommitted_count))
            .count();
        let pending_since_us = group.log.submitted_us(group.committed + 1).filter(|_| uncommitted_count > 0);
        let is_stalled = pending_since_us.is_some_and(|since_us| now.mono_us.saturating_sub(since_us) > STALL_US);
        2 * current_count > voters.voter_ids().count() && !is_stalled
    }

    fn is_reachable(&self, config: &ShardConfig, now: Now, replica: ReplicaId) -> bool {
        replica == config.voters.local_id || self.health.links.is_responsive(now.mono_us, replica)
    }
}

/// An entry that stays uncommitted for longer indicates that a quorum cannot write, for example to a hung disk.
const STALL_US: u64 = 2_000_000;
