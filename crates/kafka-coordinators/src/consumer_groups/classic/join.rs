//! JoinGroup: admits new members, replaces restarted static members, and decides which joins cause a rebalance.

use model::kafka::ErrorCode;

use super::member::{Member, new_member_id};
use super::{ClassicGroup, PENDING_OVERHEAD_BYTES, Phase};
use crate::consumer_groups::context::{Context, GroupConfig};
use crate::consumer_groups::limits::{
    GROUP_BYTES_MAX, MEMBER_ROWS_BYTES_MAX, MEMBERS_MAX, NAME_BYTES_MAX, PENDING_MEMBERS_MAX, PROTOCOLS_MAX,
    SESSION_TIMEOUT_MS_MAX,
};
use crate::consumer_groups::request::JoinRequest;
use crate::consumer_groups::response::{GroupResponse, Joined};

impl<W: Copy> ClassicGroup<W> {
    /// Handles a join, after which the group may use at most `bytes_max` bytes. Unless it fails, the group responds.
    pub(in crate::consumer_groups) fn join(
        &mut self,
        cx: &mut Context<'_, W>,
        waiter: W,
        request: JoinRequest,
        bytes_max: usize,
    ) -> Result<(), ErrorCode> {
        check_join(&request, &cx.config)?;
        let has_id = !request.identity.member_id.is_empty();
        if has_id && !self.is_stored {
            return Err(ErrorCode::UnknownMemberId);
        }
        if self.phase == Phase::Dead || (!self.is_stored && cx.store.is_full()) {
            return Err(ErrorCode::CoordinatorNotAvailable);
        }
        if !self.is_compatible(&request) {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        let id = if has_id { request.identity.member_id.clone() } else { new_member_id(&request) };
        let is_dynamic = request.identity.instance_id.is_none();
        if has_id && !(is_dynamic && self.pending.contains_key(&id)) {
            self.member(&request.identity)?;
            self.check_capacity(&id, Some(&id), &request, bytes_max)?;
            return self.rejoin(cx, waiter, request);
        }
        if !has_id && (self.members.contains_key(&id) || self.pending.contains_key(&id)) {
            // The random bits repeat. The client's next attempt has other bits.
            return Err(ErrorCode::CoordinatorNotAvailable);
        }
        let old_id = request.identity.instance_id.as_ref().and_then(|it| self.instances.get(it)).cloned();
        self.check_capacity(&id, old_id.as_deref(), &request, bytes_max)?;
        match old_id {
            Some(old_id) => self.replace_static_member(cx, waiter, &old_id, id, request),
            None if !has_id && is_dynamic && request.supports_member_id_required => {
                self.add_pending_member(cx, waiter, id, request.session_timeout_ms)?;
            }
            None => self.add_member(cx, waiter, id, request),
        }
        Ok(())
    }

    /// Returns the response to the join of a member of the current generation.
    pub(super) fn joined(&self, id: &str) -> Joined {
        let protocol_name = self.protocol_name.clone().unwrap_or_default();
        let entry = |(id, member): (&String, &Member<W>)| {
            (member.identity(id), member.metadata(&protocol_name).cloned().unwrap_or_default())
        };
        let members = if id == self.leader { self.members.iter().map(entry).collect() } else { Vec::new() };
        Joined {
            member_id: id.to_owned(),
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol_name,
            leader: self.leader.clone(),
            members,
            skip_assignment: false,
        }
    }

    fn is_compatible(&self, request: &JoinRequest) -> bool {
        let is_same_type = self.members.is_empty() || request.protocol_type == self.protocol_type;
        !request.protocol_type.is_empty()
            && is_same_type
            && request.protocols.iter().any(|protocol| self.is_supported_by_all(&protocol.name))
    }

    /// Checks the bounds for a member that is new, or takes the place of the member `old_id`.
    fn check_capacity(
        &self,
        id: &str,
        old_id: Option<&str>,
        request: &JoinRequest,
        bytes_max: usize,
    ) -> Result<(), ErrorCode> {
        let old = old_id.and_then(|old_id| self.members.get_key_value(old_id));
        if old.is_none() && self.members.len() >= MEMBERS_MAX {
            return Err(ErrorCode::GroupMaxSizeReached);
        }
        let pending_bytes = if self.pending.contains_key(id) { PENDING_OVERHEAD_BYTES + id.len() } else { 0 };
        let freed = old.map_or(pending_bytes, |(id, member)| member.bytes(id) - member.assignment.len());
        let growth = Member::<W>::bytes_of_request(id, request).saturating_sub(freed);
        match self.bytes() + growth {
            _ if growth == 0 => Ok(()),
            bytes if bytes > GROUP_BYTES_MAX => Err(ErrorCode::GroupMaxSizeReached),
            bytes if bytes > bytes_max => Err(ErrorCode::CoordinatorNotAvailable),
            _ => Ok(()),
        }
    }

    /// Issues an ID that the client must confirm, so that a client that retries its join does not add many members.
    fn add_pending_member(
        &mut self,
        cx: &mut Context<'_, W>,
        waiter: W,
        id: String,
        timeout_ms: u32,
    ) -> Result<(), ErrorCode> {
        if self.pending.len() >= PENDING_MEMBERS_MAX {
            return Err(ErrorCode::CoordinatorNotAvailable);
        }
        self.pending.insert(id.clone(), cx.after(timeout_ms));
        self.create(cx.store);
        cx.respond(waiter, GroupResponse::MemberIdRequired(id));
        Ok(())
    }

    fn add_member(&mut self, cx: &mut Context<'_, W>, waiter: W, id: String, request: JoinRequest) {
        if self.members.is_empty() {
            self.remove_stale_member_rows(cx.store);
            self.protocol_type.clone_from(&request.protocol_type);
            self.leader.clone_from(&id);
        }
        if let Phase::Preparing { initial_delay: Some(delay), .. } = &mut self.phase {
            delay.has_new_member = true;
        }
        self.pending.remove(&id);
        let mut member = Member::new(request, cx.now.mono_ms);
        member.join_waiter = Some(waiter);
        self.insert_member(id, member);
        self.rebalance(cx);
    }

    /// Handles the join of an existing member.
    fn rejoin(&mut self, cx: &mut Context<'_, W>, waiter: W, request: JoinRequest) -> Result<(), ErrorCode> {
        let id = request.identity.member_id.clone();
        // An unchanged member has probably lost its last response. But the leader of a stable group joins in order to
        // change the assignment, for example because a topic has more partitions.
        let may_stay = self.phase == Phase::Completing || (self.phase == Phase::Stable && id != self.leader);
        let member = self.member(&request.identity)?;
        if may_stay && member.protocols == request.protocols {
            cx.respond(waiter, GroupResponse::Joined(self.joined(&id)));
            return Ok(());
        }
        member.update(request);
        cx.fail(member.join_waiter.replace(waiter), ErrorCode::RebalanceInProgress);
        self.rebalance(cx);
        Ok(())
    }

    /// Gives a restarted static member a new ID, which fences the old process. A stable group does not rebalance,
    /// unless the member changes the choice of protocol.
    fn replace_static_member(
        &mut self,
        cx: &mut Context<'_, W>,
        waiter: W,
        old_id: &str,
        id: String,
        request: JoinRequest,
    ) {
        let mut member = self.members.remove(old_id).expect("every instance is a member");
        cx.fail(member.join_waiter.take(), ErrorCode::FencedInstanceId);
        cx.fail(member.sync_waiter.take(), ErrorCode::FencedInstanceId);
        let can_skip = request.supports_skip_assignment;
        member.update(request);
        member.renew_session(cx.now.mono_ms);
        self.insert_member(id.clone(), member);
        let old_leader = self.leader.clone();
        if old_leader == old_id {
            self.leader.clone_from(&id);
        }
        let stays_stable = self.phase == Phase::Stable
            && self.select_protocol() == self.protocol_name
            && self.member_rows_bytes() <= MEMBER_ROWS_BYTES_MAX;
        self.store_replacement(cx.store, old_id, &id, stays_stable);
        if stays_stable {
            let joined = self.joined(&id);
            let joined = if can_skip {
                Joined { skip_assignment: id == self.leader, ..joined }
            } else {
                // An older client must not learn that it leads, or it would compute an assignment that is ignored.
                Joined { leader: old_leader, members: Vec::new(), ..joined }
            };
            cx.respond(waiter, GroupResponse::Joined(joined));
        } else {
            self.members.get_mut(&id).expect("just inserted").join_waiter = Some(waiter);
            self.rebalance(cx);
        }
    }
}

/// Checks the rules for a join that do not depend on its group.
pub(in crate::consumer_groups) fn check_join(request: &JoinRequest, config: &GroupConfig) -> Result<(), ErrorCode> {
    if !(config.session_timeout_ms_min..=SESSION_TIMEOUT_MS_MAX).contains(&request.session_timeout_ms) {
        return Err(ErrorCode::InvalidSessionTimeout);
    }
    let protocols = request.protocols.iter().map(|protocol| &protocol.name);
    let mut names = protocols.chain(&request.identity.instance_id).chain([&request.protocol_type]);
    if request.protocols.len() > PROTOCOLS_MAX || names.any(|name| name.len() > NAME_BYTES_MAX) {
        return Err(ErrorCode::InvalidRequest);
    }
    Ok(())
}
