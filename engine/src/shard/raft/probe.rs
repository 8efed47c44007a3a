//! Leader side of the readiness probe.
//!
//! A leader keeps its role while a quorum responds to heartbeats. A follower that is installing a snapshot responds to
//! heartbeats but cannot acknowledge entries, so leadership alone does not show that appends succeed. This module
//! checks the commit quorum without writing an entry. See docs/contributors/design/operations.md#health-checks.

use model::{GroupId, NodeId};

use crate::event::{Now, Reply};
use crate::shard::config::ShardConfig;
use crate::shard::groups::group::{Group, not_leader_reply};
use crate::shard::groups::step::Step;
use crate::shard::raft::Replicator;

impl Replicator {
    /// Returns the reply to [`Op::Probe`](crate::event::Op::Probe).
    pub(crate) fn probe(&self, step: &Step<'_>, group: GroupId, needs_all: bool) -> Reply {
        let reaches_all = |group: &Group| {
            group
                .replica
                .configuration()
                .voters()
                .all(|node| self.is_reachable(&step.cx.config, step.now.mono_us, node))
        };
        let group = step.groups.slot(group).map(|slot| &step.groups[slot]).filter(|group| {
            group.leader_state.is_some()
                && self.can_commit(&step.cx.config, step.now, group)
                && (!needs_all || reaches_all(group))
        });
        group.map_or_else(not_leader_reply, |group| Reply::Applied(group.committed))
    }

    /// Returns true if a quorum of reachable voters holds every committed entry, and no entry is stuck uncommitted.
    ///
    /// Some quorum holds the commit index at all times, so ordinary replication lag never makes this false.
    fn can_commit(&self, config: &ShardConfig, now: Now, group: &Group) -> bool {
        let uncommitted_count = group.replica.last_index().saturating_sub(group.committed);
        let is_current = |node| {
            self.is_reachable(config, now.mono_us, node)
                && group.replica.lag(node).is_some_and(|lag| lag <= uncommitted_count)
        };
        let pending_since_us = group.oldest_uncommitted_us();
        let is_stalled = pending_since_us.is_some_and(|since_us| now.mono_us.saturating_sub(since_us) > STALL_US);
        group.replica.configuration().has_quorum(is_current) && !is_stalled
    }

    /// Returns true if `node` is this node, or can be expected to respond right now.
    pub(crate) fn is_reachable(&self, config: &ShardConfig, now_us: u64, node: NodeId) -> bool {
        node == config.membership.node() || self.health.links.is_responsive(now_us, node)
    }
}

/// An entry that stays uncommitted for longer indicates that a quorum cannot write, for example to a hung disk.
const STALL_US: u64 = 2_000_000;
