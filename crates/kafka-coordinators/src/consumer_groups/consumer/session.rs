//! The end of a membership by a request or a timeout, and the checks of a member's access to offsets.

use std::cmp::Ordering;

use model::kafka::ErrorCode;
use registry::store::RowStore;

use super::ConsumerGroup;
use super::member::Member;
use crate::consumer_groups::context::Context;
use crate::consumer_groups::limits::MEMBERS_MAX;
use crate::consumer_groups::request::{
    CommitRequest, CommittedOffset, MemberAuthority, MemberIdentity, Membership, STATIC_LEAVE_EPOCH,
};
use crate::consumer_groups::topics::PartitionId;

impl ConsumerGroup {
    /// Handles a heartbeat with a negative epoch. A static member can keep its partitions until its session ends.
    pub(in crate::consumer_groups) fn leave<W>(
        &mut self,
        cx: &mut Context<'_, W>,
        claim: &Membership,
    ) -> Result<(), ErrorCode> {
        let id = &claim.identity.member_id;
        let epoch = self.member(&claim.identity)?.epoch;
        if claim.generation != STATIC_LEAVE_EPOCH {
            self.remove_member(cx.store, id);
            self.finish_removals(cx);
        } else if epoch != STATIC_LEAVE_EPOCH {
            let member = self.members.get_mut(id).expect("just found");
            member.finish_revocation(&mut self.held);
            member.restart(STATIC_LEAVE_EPOCH);
            self.store_member(cx.store, id);
            self.store_group(cx);
        }
        Ok(())
    }

    /// Handles LeaveGroup, with which an administrator can remove members of either protocol.
    pub(in crate::consumer_groups) fn remove_members<W>(
        &mut self,
        cx: &mut Context<'_, W>,
        members: &[MemberIdentity],
    ) -> Result<Vec<ErrorCode>, ErrorCode> {
        if members.len() > MEMBERS_MAX {
            return Err(ErrorCode::InvalidRequest);
        }
        let remove = |identity: &MemberIdentity| {
            let by_instance = identity.instance_id.as_ref().filter(|_| identity.member_id.is_empty());
            let id = match by_instance {
                Some(instance_id) => self.instances.get(instance_id).cloned().ok_or(ErrorCode::UnknownMemberId),
                None => self.member(identity).map(|_| identity.member_id.clone()),
            };
            id.map(|id| self.remove_member(cx.store, &id)).err().unwrap_or(ErrorCode::None)
        };
        let results: Vec<_> = members.iter().map(remove).collect();
        if results.contains(&ErrorCode::None) {
            self.finish_removals(cx);
        }
        Ok(results)
    }

    /// Returns the ID and the authority of each member that has one.
    pub(in crate::consumer_groups) fn member_tokens(&self) -> Vec<(String, MemberAuthority)> {
        self.members.iter().filter_map(|(id, member)| member.settings.token.map(|token| (id.clone(), token))).collect()
    }

    /// Returns the monotonic time of the next timeout.
    pub(in crate::consumer_groups) fn deadline_ms(&self) -> Option<u64> {
        self.members.values().map(Member::deadline_ms).min()
    }

    /// Removes the members whose session or rebalance timeout has passed.
    pub(in crate::consumer_groups) fn expire<W>(&mut self, cx: &mut Context<'_, W>) {
        let expired = self.members.iter().filter(|(_, member)| member.deadline_ms() <= cx.now.mono_ms);
        let ids: Vec<_> = expired.map(|(id, _)| id.clone()).collect();
        for id in &ids {
            self.remove_member(cx.store, id);
        }
        if !ids.is_empty() {
            self.finish_removals(cx);
        }
    }

    /// Checks that the sender may commit these offsets.
    pub(in crate::consumer_groups) fn admit_commit(&self, request: &CommitRequest) -> Result<(), ErrorCode> {
        let Some(member) = self.committer(&request.member)? else { return Ok(()) };
        if !member.is_classic() && !request.supports_member_epoch {
            return Err(ErrorCode::UnsupportedVersion);
        }
        if member.may_commit(request.member.generation, &request.offsets) { Ok(()) } else { Err(member.epoch_error()) }
    }

    /// Checks that a producer may commit these offsets in a transaction. Old producers name no member (KIP-447).
    pub(in crate::consumer_groups) fn admit_transactional_commit(
        &self,
        claim: &Membership,
        offsets: &[CommittedOffset],
    ) -> Result<(), ErrorCode> {
        if *claim == Membership::NONE
            || self.committer(claim)?.is_none_or(|it| it.may_commit(claim.generation, offsets))
        {
            Ok(())
        } else {
            Err(ErrorCode::IllegalGeneration)
        }
    }

    /// Checks that `claim` names a member and its current epoch.
    pub(in crate::consumer_groups) fn check_member(&self, claim: &Membership) -> Result<(), ErrorCode> {
        let member = self.members.get(&claim.identity.member_id).ok_or(ErrorCode::UnknownMemberId)?;
        if claim.generation == member.epoch { Ok(()) } else { Err(member.epoch_error()) }
    }

    /// Removes a member and its row, and releases its partitions. [`Self::finish_removals`] must follow.
    pub(super) fn remove_member(&mut self, store: &mut dyn RowStore, id: &str) {
        let Some(member) = self.members.remove(id) else { return };
        if let Some(instance_id) = &member.settings.instance_id {
            self.instances.remove(instance_id);
        }
        for partition in member.assigned.keys().chain(member.revoking.keys()) {
            self.held.remove(partition);
        }
        store.remove(self.key.member_row(id));
    }

    /// Starts an epoch without the removed members. The next heartbeat computes its targets.
    pub(super) fn finish_removals<W>(&mut self, cx: &mut Context<'_, W>) {
        self.update_topics();
        self.start_epoch();
        self.store_group(cx);
    }

    /// Returns the member that commits, or `None` for a tool, which may commit while the group is empty.
    fn committer(&self, claim: &Membership) -> Result<Option<&Member>, ErrorCode> {
        if claim.generation < 0 && self.members.is_empty() {
            return Ok(None);
        }
        self.members.get(&claim.identity.member_id).map(Some).ok_or(ErrorCode::UnknownMemberId)
    }
}

impl Member {
    /// Accepts the member's epoch, and an earlier one for partitions that the member has held ever since (KIP-1251). A
    /// commit that races with a heartbeat then succeeds, but never moves back the offsets of another owner.
    fn may_commit(&self, epoch: i32, offsets: &[CommittedOffset]) -> bool {
        let was_held = |offset: &CommittedOffset| {
            let partition = PartitionId { topic_id: offset.topic_id, index: offset.partition.index };
            self.assigned.get(&partition).or_else(|| self.revoking.get(&partition)).is_some_and(|since| *since <= epoch)
        };
        match epoch.cmp(&self.epoch) {
            Ordering::Less => offsets.iter().all(was_held),
            Ordering::Equal => true,
            Ordering::Greater => false,
        }
    }

    const fn epoch_error(&self) -> ErrorCode {
        if self.is_classic() { ErrorCode::IllegalGeneration } else { ErrorCode::StaleMemberEpoch }
    }
}
