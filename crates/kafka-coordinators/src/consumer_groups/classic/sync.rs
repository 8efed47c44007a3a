//! SyncGroup: stores the leader's assignment, and distributes it to the members.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::kafka::ErrorCode;

use super::{ClassicGroup, Phase};
use crate::consumer_groups::context::Context;
use crate::consumer_groups::limits::{MEMBER_ROWS_BYTES_MAX, MEMBERS_MAX};
use crate::consumer_groups::request::SyncRequest;
use crate::consumer_groups::response::{GroupResponse, Synced};

impl<W: Copy> ClassicGroup<W> {
    /// Handles a sync, after which the group may use at most `bytes_max` bytes. Unless it fails, the group responds.
    pub(in crate::consumer_groups) fn sync(
        &mut self,
        cx: &mut Context<'_, W>,
        waiter: W,
        request: SyncRequest,
        bytes_max: usize,
    ) -> Result<(), ErrorCode> {
        let is_consistent = request.protocol_type.as_ref().is_none_or(|it| *it == self.protocol_type)
            && (request.protocol_name.is_none() || request.protocol_name == self.protocol_name);
        let phase = self.phase;
        let synced = self.synced();
        let member = self.current_member(&request.member)?;
        if !is_consistent {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        if matches!(phase, Phase::Preparing { .. }) {
            return Err(ErrorCode::RebalanceInProgress);
        }
        if request.assignments.len() > MEMBERS_MAX {
            return Err(ErrorCode::InvalidRequest);
        }
        member.must_sync = false;
        if phase == Phase::Stable {
            member.renew_session(cx.now.mono_ms);
            cx.respond(waiter, GroupResponse::Synced(Synced { assignment: member.assignment.clone(), ..synced }));
            return Ok(());
        }
        cx.fail(member.sync_waiter.replace(waiter), ErrorCode::RebalanceInProgress);
        if request.member.identity.member_id == self.leader {
            match self.assign(request.assignments, bytes_max) {
                Ok(()) => self.stabilize(cx),
                Err(error) => {
                    self.fail_syncs(cx, error);
                    self.rebalance(cx);
                }
            }
        }
        Ok(())
    }

    /// Gives each member its assignment, or an empty one if the leader has omitted the member.
    fn assign(&mut self, assignments: Vec<(String, Bytes)>, bytes_max: usize) -> Result<(), ErrorCode> {
        let bytes_max = bytes_max.max(self.bytes());
        let mut assignments: BTreeMap<String, Bytes> = assignments.into_iter().collect();
        for (id, member) in &mut self.members {
            member.assignment = assignments.remove(id).unwrap_or_default();
        }
        let error = if self.member_rows_bytes() > MEMBER_ROWS_BYTES_MAX {
            ErrorCode::UnknownServerError
        } else if self.bytes() > bytes_max {
            ErrorCode::CoordinatorNotAvailable
        } else {
            return Ok(());
        };
        self.members.values_mut().for_each(|member| member.assignment = Bytes::new());
        Err(error)
    }

    fn stabilize(&mut self, cx: &mut Context<'_, W>) {
        self.phase = Phase::Stable;
        self.store_group(cx.store);
        self.store_members(cx.store);
        let synced = self.synced();
        for member in self.members.values_mut() {
            if let Some(waiter) = member.sync_waiter.take() {
                member.renew_session(cx.now.mono_ms);
                let assignment = member.assignment.clone();
                cx.respond(waiter, GroupResponse::Synced(Synced { assignment, ..synced.clone() }));
            }
        }
    }

    /// Returns the response to a sync, without the assignment.
    fn synced(&self) -> Synced {
        Synced {
            protocol_type: self.protocol_type.clone(),
            protocol_name: self.protocol_name.clone().unwrap_or_default(),
            assignment: Bytes::new(),
        }
    }
}
