//! Reconciliation: computes the targets of a group epoch, and moves each member to its target.
//!
//! A member first revokes the partitions outside its target, and stays in its epoch until it has confirmed that. It
//! then enters the new epoch, and receives each new partition as soon as the previous owner has released it.

use std::collections::BTreeSet;

use model::planted_bugs::planted;

use super::ConsumerGroup;
use super::heartbeat::Admission;
use super::member::{HeldPartitions, Member};
use crate::consumer_groups::assignors::{Subscriber, TopicSizes};
use crate::consumer_groups::context::Context;
use crate::consumer_groups::topics::PartitionId;

/// The number of partitions and subscriptions from which the assignor pauses after a run. Without the pause, the start
/// of a large group would keep the shard busy with one run for each member.
const PAUSE_ITEMS_MIN: usize = 4_096;
/// The pause grows by 1 ms for this many partitions and subscriptions above `PAUSE_ITEMS_MIN`.
const PAUSE_ITEMS_PER_MS: usize = 64;

impl ConsumerGroup {
    /// Applies an admitted request, and moves its member towards the target. `owned` has the partitions that the member
    /// reports. Returns true if the member's epoch or partitions have changed.
    pub(super) fn advance<W>(
        &mut self,
        cx: &mut Context<'_, W>,
        id: &str,
        admission: Admission,
        owned: Option<&BTreeSet<PartitionId>>,
    ) -> bool {
        let has_new_settings = self.apply(cx.store, id, admission);
        self.assign_if_due(cx);
        let member = self.members.get_mut(id).expect("the member was admitted");
        member.renew_session(cx.now.mono_ms, &cx.config);
        let has_moved = member.reconcile(&mut self.held, self.assignment_epoch, owned, cx.now.mono_ms);
        if has_new_settings || has_moved {
            self.store_member(cx.store, id);
            self.store_group(cx);
        }
        has_moved
    }

    /// Runs the assignor if its inputs may have changed and are complete. Different targets always get a new epoch.
    pub(super) fn assign_if_due<W>(&mut self, cx: &mut Context<'_, W>) {
        if !self.needs_assignment || cx.now.mono_ms < self.next_assignment_ms || !self.topics.is_resolved() {
            return;
        }
        let assignor = self.assignor();
        let table = &self.topics;
        let sizes: TopicSizes = table.existing().map(|(_, topic)| (topic.id, topic.partitions_count)).collect();
        // A static member keeps its position, and so its ranges, when it returns with another member ID.
        let mut members: Vec<&mut Member> = self.members.values_mut().collect();
        members.sort_by(|a, b| position(a).cmp(&position(b)));
        let topics_of = |member: &Member| table.subscribed(&member.settings.subscription).map(|it| it.id).collect();
        let subscribers: Vec<_> =
            members.iter().map(|member| Subscriber { topics: topics_of(member), previous: &member.target }).collect();
        let items_count = table.partitions_count() + subscribers.iter().map(|it| it.topics.len()).sum::<usize>();
        cx.work += items_count;
        let targets = assignor.assign(&sizes, &subscribers);
        let mut has_new_target = false;
        for (member, target) in members.into_iter().zip(targets) {
            has_new_target |= member.target != target;
            member.target = target;
        }
        if has_new_target && self.epoch == self.assignment_epoch {
            self.start_epoch();
        }
        self.assignment_epoch = self.epoch;
        self.needs_assignment = false;
        self.next_assignment_ms = cx.after((items_count.saturating_sub(PAUSE_ITEMS_MIN) / PAUSE_ITEMS_PER_MS) as u64);
        self.store_group(cx);
    }
}

impl Member {
    /// Forgets the epochs of a static member's process, and keeps its partitions for the next process.
    pub(super) fn restart(&mut self, epoch: i32) {
        self.epoch = epoch;
        self.previous_epoch = 0;
        self.assigned.values_mut().for_each(|since| *since = 0);
    }

    /// Releases the partitions that the member had to revoke. Returns true if there were any.
    pub(super) fn finish_revocation(&mut self, held: &mut BTreeSet<PartitionId>) -> bool {
        let revoked = std::mem::take(&mut self.revoking);
        for partition in revoked.keys() {
            held.remove(partition);
        }
        self.rebalance_deadline_ms = None;
        !revoked.is_empty()
    }

    /// Takes all steps towards the target that are possible now. Returns true if there was one.
    fn reconcile(
        &mut self,
        held: &mut BTreeSet<PartitionId>,
        assignment_epoch: i32,
        owned: Option<&BTreeSet<PartitionId>>,
        now_ms: u64,
    ) -> bool {
        // A member omits its partitions if they have not changed since its last heartbeat.
        let may_own = |partitions: &HeldPartitions| {
            partitions.keys().any(|partition| owned.is_none_or(|owned| owned.contains(partition)))
        };
        if self.is_reconciled(assignment_epoch) || may_own(&self.revoking) {
            return false;
        }
        let epoch = self.epoch;
        let mut has_moved = self.finish_revocation(held);
        self.revoking = self.assigned.extract_if(.., |partition, _| !self.target.contains(partition)).collect();
        has_moved |= !self.revoking.is_empty();
        if may_own(&self.revoking) {
            self.start_rebalance_timeout(now_ms);
        } else {
            self.finish_revocation(held);
            has_moved |= self.acquire(held, assignment_epoch) || epoch != assignment_epoch;
            self.epoch = assignment_epoch;
        }
        if has_moved {
            self.previous_epoch = epoch;
        }
        has_moved
    }

    /// Takes the partitions of the target that no member holds. Returns true if there were any.
    fn acquire(&mut self, held: &mut BTreeSet<PartitionId>, epoch: i32) -> bool {
        let count = self.assigned.len();
        for partition in &self.target {
            if planted!(held.insert(*partition), PartitionAssignedBeforeRevocation => true) {
                self.assigned.entry(*partition).or_insert(epoch);
            }
        }
        self.assigned.len() > count
    }
}

/// Returns the key by which members are ordered for the assignor: the static ones first, by instance ID.
const fn position(member: &Member) -> (bool, Option<&String>) {
    (member.settings.instance_id.is_none(), member.settings.instance_id.as_ref())
}
