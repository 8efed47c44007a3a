//! The recovery of groups that have lost their quorum for good (`millrace-sim --operator recover`).
//!
//! Most voters of a group die at once, often after another one has fallen behind. Their groups may then lose
//! acknowledged appends, but only those that no surviving voter had applied. All clients stay active.
//!
//! If group 0 loses its quorum too, the operator [recovers it](super::lost_metadata) first.

use model::{GroupId, NodeId};
use replication::control::{ClusterRequest, Group, Recovery, RecoveryMode};
use replication::membership::Role;

use super::clients::LONG_STREAM;
use super::divergence::SKIPPED_COUNT;
use super::oracle::is_quorum;
use super::stalled_group::Isolation;
use super::{Cluster, NodeEvent};
use crate::kafka::KafkaWorkload;

/// The progress of one loss. The lists of numbers are the lost machines.
#[derive(Debug)]
pub(super) enum LossStep {
    Serving,
    /// The other operators pause, so that the cluster can become healthy by this time.
    Preparing {
        until_us: u64,
    },
    /// Compaction pauses until this time, so that the compacted partition collects enough aborted transactions for
    /// pages. Its group is doomed next.
    Aborting {
        group: GroupId,
        until_us: u64,
    },
    /// A group loses its quorum once the cluster is healthy after this time. Until then, one voter may be isolated.
    Doomed {
        group: GroupId,
        from_us: u64,
    },
    /// Replies of the lost machines may still be on their way. Each affected group keeps the entries up to its index.
    Lost(Vec<usize>, Vec<(GroupId, u64)>),
    /// Group 0 has no leader.
    RecoveringMetadata(Vec<usize>),
    /// Some group still has a member on these machines.
    Recovering(Vec<usize>),
    /// One of them runs again, with its old directory, at least until the open transactions have been ended.
    Returned(Vec<usize>),
}

impl Cluster {
    /// Performs one step. Returns the delay before the next one, in microseconds.
    pub(super) fn continue_loss(&mut self) -> u64 {
        if let Err(problem) = self.check_deleted_stream() {
            self.violation = Some(problem);
        }
        let (next, after_us) = match std::mem::replace(&mut self.loss, LossStep::Serving) {
            LossStep::Serving if self.has_faults && self.are_copies_at_rest() => {
                self.restore_all_nodes();
                self.mount_drives();
                self.create_streams_to_delete();
                (LossStep::Preparing { until_us: self.now_us + PATIENCE_US }, POLL_US)
            }
            LossStep::Preparing { until_us } if self.has_faults && self.now_us < until_us => {
                (if self.is_ready_for_loss() { self.doom_group() } else { LossStep::Preparing { until_us } }, POLL_US)
            }
            LossStep::Aborting { group, until_us } if self.has_faults => {
                let is_due = self.now_us >= until_us;
                (if is_due { self.isolate_member(group) } else { LossStep::Aborting { group, until_us } }, POLL_US)
            }
            LossStep::Doomed { group, from_us } if self.has_faults && self.now_us < from_us + PATIENCE_US => {
                self.delete_stream_in(group);
                let lost = (self.now_us >= from_us).then(|| self.lose_quorum(group)).flatten();
                lost.map_or((LossStep::Doomed { group, from_us }, POLL_US), |lost| (lost, LAST_REPLY_US))
            }
            LossStep::Serving => (LossStep::Serving, POLL_US),
            LossStep::Preparing { .. } | LossStep::Aborting { .. } | LossStep::Doomed { .. } => {
                self.isolation = None;
                (LossStep::Serving, self.rng.between(3_000_000, 10_000_000))
            }
            LossStep::Lost(lost, kept) => {
                let has_controller = kept.iter().all(|(group, _)| *group != GroupId::METADATA);
                kept.into_iter().for_each(|(group, index)| self.forget_entries_after(group, index));
                self.isolation = None;
                self.observe_deleted_stream();
                (if has_controller { LossStep::Recovering(lost) } else { LossStep::RecoveringMetadata(lost) }, POLL_US)
            }
            LossStep::RecoveringMetadata(lost) if self.recover_metadata() => (LossStep::Recovering(lost), POLL_US),
            LossStep::Recovering(lost) if self.recover(&lost) => {
                self.power_on(lost[0]);
                (LossStep::Returned(lost), self.rng.between(1_000_000, 5_000_000))
            }
            LossStep::Returned(lost) if self.are_rewinds_handled() => {
                lost.into_iter().for_each(|node| self.wipe(node));
                self.kafka.iter_mut().for_each(KafkaWorkload::on_rewinds_handled);
                self.close_consumer_sessions();
                (LossStep::Serving, self.rng.between(3_000_000, 10_000_000))
            }
            step @ (LossStep::RecoveringMetadata(_) | LossStep::Recovering(_) | LossStep::Returned(_)) => {
                (step, POLL_US)
            }
        };
        self.loss = next;
        after_us
    }

    /// Returns true from the preparation of a loss until the lost machines have been replaced.
    pub(super) const fn is_loss_in_progress(&self) -> bool {
        !matches!(self.loss, LossStep::Serving)
    }

    /// Returns true from the loss of a quorum until no group has a member on a lost machine.
    pub(super) const fn has_lost_nodes(&self) -> bool {
        matches!(self.loss, LossStep::Lost(..) | LossStep::RecoveringMetadata(_) | LossStep::Recovering(_))
    }

    pub(super) const fn is_compaction_paused(&self) -> bool {
        matches!(self.loss, LossStep::Aborting { .. })
    }

    /// Returns true if all nodes run, all groups are redundant, and group 0 can lose two voters.
    fn is_ready_for_loss(&self) -> bool {
        self.oracle.configuration(GroupId::METADATA).voters().count() == 5
            && self.oracle.map.group(GroupId::METADATA).is_some_and(Group::is_settled)
            && (0..self.nodes.len()).all(|node| self.is_running(node) || self.is_removed(node))
            && self.groups().all(|group| self.is_redundant(group))
    }

    /// Chooses the group that will lose its quorum, and usually lets one of its members fall behind first.
    fn doom_group(&mut self) -> LossStep {
        if self.rng.one_in(4) {
            return self.doom_metadata();
        }
        if let Some(group) = self.kafka.as_ref().map(KafkaWorkload::compacted_group).filter(|_| self.rng.one_in(2)) {
            return LossStep::Aborting { group, until_us: self.now_us + ABORTING_US };
        }
        let any = self.rng.pick(self.routes.data_groups());
        let group = self.rng.pick(&[any, self.target(LONG_STREAM).group]);
        if self.rng.one_in(3) {
            return LossStep::Doomed { group, from_us: self.now_us };
        }
        self.isolate_member(group)
    }

    /// Cuts off the nodes that will survive, so that they miss the last entries of group 0.
    fn doom_metadata(&mut self) -> LossStep {
        let lost = self.metadata_majority();
        for node in (0..self.nodes.len()).filter(|node| !lost.contains(node)) {
            self.partition(node, 2 * POLL_US);
        }
        LossStep::Doomed { group: GroupId::METADATA, from_us: self.now_us }
    }

    fn metadata_majority(&self) -> Vec<usize> {
        let voters = self.oracle.configuration(GroupId::METADATA).voters();
        voters.filter_map(|id| self.find_node(id)).take(3).collect()
    }

    /// Lets one member of a group fall behind, for long enough that the others compact, merge and delete chunks.
    fn isolate_member(&mut self, group: GroupId) -> LossStep {
        let node = self.rng.pick(&self.member_nodes(group));
        self.note(node, format_args!("falls behind in {group:?}"));
        self.isolation = Some(Isolation { group, recipient: Some(node) });
        LossStep::Doomed { group, from_us: self.now_us + self.rng.between(15_000_000, 25_000_000) }
    }

    /// Kills most voters of a group, or all of them, if the cluster is ready for that.
    fn lose_quorum(&mut self, group: GroupId) -> Option<LossStep> {
        let mut lost = self.member_nodes(group);
        let majority_count = lost.len() / 2 + 1;
        lost.retain(|node| self.isolation.is_none_or(|isolation| !isolation.drops(group, *node)));
        lost.truncate(majority_count + usize::from(self.rng.one_in(4)));
        let is_metadata = group == GroupId::METADATA;
        if is_metadata {
            lost = self.metadata_majority();
        }
        let ids: Vec<_> = lost.iter().map(|node| self.nodes[*node].id()).collect();
        let affected = self.groups().skip(usize::from(!is_metadata));
        let kept: Vec<_> = affected.filter_map(|it| Some((it, self.kept_index(it, &ids)?))).collect();
        let keeps_controller = is_quorum(self.oracle.configuration(GroupId::METADATA), |id| !ids.contains(&id));
        if !self.is_ready_for_loss() || keeps_controller == is_metadata {
            return None;
        }
        lost.iter().for_each(|node| self.power_off(*node));
        kept.iter().for_each(|(group, index)| self.forget_entries_after(*group, *index));
        Some(LossStep::Lost(lost, kept))
    }

    /// Returns the last entry that a group is certain to keep without some nodes, or `None` if it keeps its quorum.
    fn kept_index(&self, group: GroupId, lost: &[NodeId]) -> Option<u64> {
        let members = &self.oracle.configuration(group).members;
        let lost_count = members.iter().filter(|member| lost.contains(&member.store.node)).count();
        // The roles may be about to change, unless all members are voters.
        let tolerated_count = if members.iter().all(|it| it.role == Role::Voter) { (members.len() - 1) / 2 } else { 1 };
        let voters = members.iter().filter(|it| it.role == Role::Voter && !lost.contains(&it.store.node));
        let replicas = voters.filter_map(|voter| self.replica(self.find_node(voter.store.node)?, group));
        (lost_count > tolerated_count).then(|| replicas.map(|replica| replica.applied_index).max().unwrap_or(0))
    }

    /// Repeats the command for as long as it is needed. Returns true once only new nodes can replace lost members.
    ///
    /// An order becomes void if its node moves to a new epoch before executing it. `millrace cluster recover` then
    /// fails, and the operator must repeat it.
    fn recover(&mut self, lost: &[usize]) -> bool {
        let ids: Vec<NodeId> = lost.iter().map(|node| self.nodes[*node].id()).collect();
        let lacks_quorum = |group| !is_quorum(self.oracle.configuration(group), |id| !ids.contains(&id));
        let has_orders = self.oracle.map.groups().any(|group| group.pending_recovery().is_some());
        if has_orders || self.groups().any(lacks_quorum) || !lost.iter().all(|node| self.is_removed(*node)) {
            self.command(ClusterRequest::Recover {
                lost: ids,
                mode: RecoveryMode::ExecuteWithEmptyGroups,
                skipped_count: SKIPPED_COUNT,
            });
            return false;
        }
        self.groups().all(|group| {
            let members = self.member_nodes(group);
            // With fewer nodes than its replication factor, a group keeps a lost voter until the operator adds a node.
            let mut remaining = self.oracle.map.nodes().filter_map(|node| self.find_node(node.facts.id));
            members.iter().all(|node| !lost.contains(node)) || remaining.all(|node| members.contains(&node))
        })
    }

    /// Sometimes kills a node before it can restart a group without a survivor. With drives, the order is then void.
    pub(super) fn threaten_recovery(&mut self, recovery: &Recovery) {
        let node = self.find_node(recovery.store.node).filter(|_| self.has_faults && recovery.survivor.is_none());
        if let Some(node) = node.filter(|_| self.rng.one_in(2)) {
            self.schedule_on(node, 0, NodeEvent::Stop);
        }
    }
}

const POLL_US: u64 = 500_000;
/// The time after which the operator gives up waiting for a healthy cluster.
const PATIENCE_US: u64 = 30_000_000;
/// The time for about twice as many aborted transactions as a page needs.
const ABORTING_US: u64 = 16_000_000;
/// The time in which all replies of a dead node have arrived, even through a paused one.
const LAST_REPLY_US: u64 = 4_000_000;
