//! Sessions of members: heartbeats and commits extend them, and LeaveGroup and timeouts end them.

use model::kafka::ErrorCode;
use model::planted_bugs::planted;

use super::member::Member;
use super::{ClassicGroup, Phase};
use crate::consumer_groups::context::Context;
use crate::consumer_groups::limits::MEMBERS_MAX;
use crate::consumer_groups::request::{MemberAuthority, MemberIdentity, Membership};

impl<W: Copy> ClassicGroup<W> {
    /// Extends a session. This never makes [`Self::deadline_ms`] earlier.
    pub(in crate::consumer_groups) fn heartbeat(&mut self, now_ms: u64, claim: &Membership) -> Result<(), ErrorCode> {
        self.current_member(claim)?.renew_session(now_ms);
        if matches!(self.phase, Phase::Preparing { .. }) { Err(ErrorCode::RebalanceInProgress) } else { Ok(()) }
    }

    /// Checks that the sender may commit offsets. A valid commit also counts as a heartbeat.
    pub(in crate::consumer_groups) fn admit_commit(
        &mut self,
        now_ms: u64,
        claim: &Membership,
    ) -> Result<(), ErrorCode> {
        match self.phase {
            Phase::Dead => Err(ErrorCode::CoordinatorNotAvailable),
            // The sender is a tool, or a consumer that assigns partitions to itself.
            Phase::Empty if claim.generation < 0 => Ok(()),
            Phase::Empty if !self.is_stored => Err(ErrorCode::GroupIdNotFound),
            Phase::Completing => self.current_member(claim).and(Err(ErrorCode::RebalanceInProgress)),
            // During the join phase, members commit the partitions that they are about to give up.
            Phase::Empty | Phase::Preparing { .. } | Phase::Stable => {
                planted!(
                    self.current_member(claim).map(|member| member.renew_session(now_ms)),
                    CommittedOffsetRegresses => Ok(())
                )
            }
        }
    }

    /// Checks that a producer may commit offsets in a transaction. Old producers name no member (KIP-447).
    pub(in crate::consumer_groups) fn admit_transactional_commit(
        &mut self,
        claim: &Membership,
    ) -> Result<(), ErrorCode> {
        match self.phase {
            Phase::Dead => Err(ErrorCode::CoordinatorNotAvailable),
            Phase::Empty if claim.generation < 0 => Ok(()),
            Phase::Empty if !self.is_stored => Err(ErrorCode::IllegalGeneration),
            Phase::Preparing { .. } | Phase::Completing | Phase::Stable if *claim == Membership::NONE => Ok(()),
            Phase::Empty | Phase::Preparing { .. } | Phase::Completing | Phase::Stable => {
                self.current_member(claim).map(drop)
            }
        }
    }

    /// Removes members, and returns the result for each.
    pub(in crate::consumer_groups) fn leave(
        &mut self,
        cx: &mut Context<'_, W>,
        members: &[MemberIdentity],
    ) -> Result<Vec<ErrorCode>, ErrorCode> {
        if members.len() > MEMBERS_MAX {
            return Err(ErrorCode::InvalidRequest);
        }
        let results: Vec<_> =
            members.iter().map(|it| self.leave_one(cx, it).err().unwrap_or(ErrorCode::None)).collect();
        if self.phase != Phase::Empty && results.contains(&ErrorCode::None) {
            self.rebalance(cx);
        }
        Ok(results)
    }

    /// Returns the ID and the authority of each member that has one.
    pub(in crate::consumer_groups) fn member_tokens(&self) -> Vec<(String, MemberAuthority)> {
        self.members.iter().filter_map(|(id, member)| member.token.map(|token| (id.clone(), token))).collect()
    }

    /// Returns the monotonic time of the next timeout.
    pub(in crate::consumer_groups) fn deadline_ms(&self) -> Option<u64> {
        let phase = match self.phase {
            Phase::Preparing { deadline_ms, .. } => Some(deadline_ms),
            Phase::Completing | Phase::Stable => {
                self.members.values().any(|member| member.must_sync).then_some(self.sync_deadline_ms)
            }
            Phase::Empty | Phase::Dead => None,
        };
        let members = self.members.values().filter_map(Member::deadline_ms);
        members.chain(self.pending.values().copied()).chain(phase).min()
    }

    /// Handles all timeouts that are due.
    pub(in crate::consumer_groups) fn expire(&mut self, cx: &mut Context<'_, W>) {
        let now_ms = cx.now.mono_ms;
        self.pending.retain(|_, deadline_ms| *deadline_ms > now_ms);
        let is_sync_due = self.sync_deadline_ms <= now_ms;
        let has_expired = |member: &Member<W>| {
            (member.must_sync && is_sync_due) || member.deadline_ms().is_some_and(|deadline_ms| deadline_ms <= now_ms)
        };
        if self.remove_members_if(cx, has_expired) > 0 {
            self.rebalance(cx);
        } else {
            self.complete_join_if_ready(cx);
        }
        self.expire_join_phase(cx);
    }

    /// Removes the members that match `condition`, and returns their number.
    pub(super) fn remove_members_if(
        &mut self,
        cx: &mut Context<'_, W>,
        condition: impl Fn(&Member<W>) -> bool,
    ) -> usize {
        let ids: Vec<_> = self.members.iter().filter(|(_, it)| condition(it)).map(|(id, _)| id.clone()).collect();
        for id in &ids {
            self.remove_member(cx, id);
        }
        ids.len()
    }

    fn leave_one(&mut self, cx: &mut Context<'_, W>, identity: &MemberIdentity) -> Result<(), ErrorCode> {
        if identity.member_id.is_empty() {
            // An administrator removes a static member by its instance ID alone.
            let id = identity.instance_id.as_ref().and_then(|it| self.instances.get(it)).cloned();
            self.remove_member(cx, &id.ok_or(ErrorCode::UnknownMemberId)?);
        } else if self.pending.remove(&identity.member_id).is_none() {
            self.member(identity)?;
            self.remove_member(cx, &identity.member_id);
        }
        Ok(())
    }

    /// Removes a member and its row, so that a failover does not bring the member back.
    fn remove_member(&mut self, cx: &mut Context<'_, W>, id: &str) {
        let Some(member) = self.members.remove(id) else { return };
        if let Some(instance_id) = &member.instance_id {
            self.instances.remove(instance_id);
        }
        cx.fail(member.join_waiter, ErrorCode::UnknownMemberId);
        cx.fail(member.sync_waiter, ErrorCode::UnknownMemberId);
        self.take_member_row(cx.store, id);
    }
}
