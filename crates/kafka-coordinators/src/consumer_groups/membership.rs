//! Dispatches the requests of members to the kind of group that they address, and converts a group when necessary.

use model::kafka::ErrorCode;

use super::consumer::{ConsumerGroup, HeartbeatRefusal, check_heartbeat};
use super::context::Context;
use super::group::AnyGroup;
use super::request::{ConsumerHeartbeat, JOIN_EPOCH, JoinRequest, MemberIdentity, Membership, SyncRequest};
use super::response::{GroupResponse, Reconciled};

impl<W: Copy> AnyGroup<W> {
    /// Handles JoinGroup. Returns the response, or `None` if the group has taken over the waiter.
    pub(super) fn join(
        &mut self,
        cx: &mut Context<'_, W>,
        waiter: W,
        request: JoinRequest,
        bytes_max: usize,
    ) -> Result<Option<GroupResponse>, ErrorCode> {
        self.make_classic_if_empty();
        match self {
            Self::Classic(group) => group.join(cx, waiter, request, bytes_max).map(|()| None),
            Self::Consumer(group) => group.join_classic(cx, request, bytes_max).map(Some),
        }
    }

    /// Handles SyncGroup. Returns the response, or `None` if the group has taken over the waiter.
    pub(super) fn sync(
        &mut self,
        cx: &mut Context<'_, W>,
        waiter: W,
        request: SyncRequest,
        bytes_max: usize,
    ) -> Result<Option<GroupResponse>, ErrorCode> {
        match self {
            Self::Classic(group) => group.sync(cx, waiter, request, bytes_max).map(|()| None),
            Self::Consumer(group) => group.sync_classic(cx, &request).map(|synced| Some(GroupResponse::Synced(synced))),
        }
    }

    /// Handles Heartbeat.
    pub(super) fn heartbeat(&mut self, cx: &mut Context<'_, W>, claim: &Membership) -> Result<(), ErrorCode> {
        match self {
            Self::Classic(group) => group.heartbeat(cx.now.mono_ms, claim),
            Self::Consumer(group) => group.heartbeat_classic(cx, claim),
        }
    }

    /// Handles LeaveGroup, and returns the result for each member.
    pub(super) fn leave(
        &mut self,
        cx: &mut Context<'_, W>,
        members: &[MemberIdentity],
    ) -> Result<Vec<ErrorCode>, ErrorCode> {
        match self {
            Self::Classic(group) => group.leave(cx, members),
            Self::Consumer(group) => group.remove_members(cx, members),
        }
    }

    /// Handles ConsumerGroupHeartbeat, after which the group may use at most `bytes_max` bytes.
    pub(super) fn consumer_heartbeat(
        &mut self,
        cx: &mut Context<'_, W>,
        request: &ConsumerHeartbeat,
        bytes_max: usize,
    ) -> Result<GroupResponse, ErrorCode> {
        check_heartbeat(request)?;
        match self.reconcile(cx, request, bytes_max) {
            Ok(reconciled) => Ok(GroupResponse::Reconciled(reconciled)),
            Err(HeartbeatRefusal::TopicsRequired(query)) => Ok(GroupResponse::TopicsRequired(query)),
            Err(HeartbeatRefusal::Failed(error)) => Err(error),
        }
    }

    /// Checks the member that an OffsetFetch names. A classic group ignores it.
    pub(super) fn check_member(&self, claim: &Membership) -> Result<(), ErrorCode> {
        match self {
            Self::Classic(_) => Ok(()),
            Self::Consumer(group) => group.check_member(claim),
        }
    }

    fn reconcile(
        &mut self,
        cx: &mut Context<'_, W>,
        request: &ConsumerHeartbeat,
        bytes_max: usize,
    ) -> Result<Reconciled, HeartbeatRefusal> {
        let epoch = request.member.generation;
        match self {
            Self::Consumer(group) if epoch < JOIN_EPOCH => {
                group.leave(cx, &request.member)?;
                Ok(Reconciled { member_epoch: epoch, heartbeat_interval_ms: 0, assignment: None })
            }
            Self::Consumer(group) => {
                let admission = group.admit(cx, request, bytes_max)?;
                Ok(group.heartbeat(cx, request, admission))
            }
            Self::Classic(classic) if epoch == JOIN_EPOCH => {
                let (group, reconciled) = ConsumerGroup::from_classic(cx, classic, request, bytes_max)?;
                for waiter in std::mem::replace(self, Self::Consumer(group)).into_waiters() {
                    cx.fail(Some(waiter), ErrorCode::RebalanceInProgress);
                }
                Ok(reconciled)
            }
            Self::Classic(_) => Err(ErrorCode::GroupIdNotFound.into()),
        }
    }
}
