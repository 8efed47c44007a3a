//! Members of the classic protocol in a group of the `consumer` protocol, during a migration.
//!
//! The coordinator computes their assignments, so none of them is the leader, and their requests never wait. JoinGroup
//! reports the owned partitions and reconciles the member, SyncGroup returns its assignment, and Heartbeat fails when
//! it must join again. The member epoch serves as the generation.

use std::collections::BTreeSet;

use model::kafka::{ErrorCode, TopicName};

use super::ConsumerGroup;
use super::heartbeat::Admission;
use super::member::{ClassicSettings, Member, Settings};
use super::topic_table::{Subscription, TopicTable};
use crate::consumer_groups::classic::{check_join, new_member_id};
use crate::consumer_groups::context::Context;
use crate::consumer_groups::limits::{MEMBER_ID_BYTES_MAX, MEMBER_SETTINGS_BYTES_MAX, truncate_name};
use crate::consumer_groups::request::{JoinRequest, MemberIdentity, Membership, Protocol, SyncRequest};
use crate::consumer_groups::response::{GroupResponse, Joined, Synced};
use crate::consumer_groups::subscription::{self, CONSUMER_PROTOCOL_TYPE};
use crate::consumer_groups::topics::{PartitionId, indexes_by_topic};

impl ConsumerGroup {
    /// Handles JoinGroup, after which the group may use at most `bytes_max` bytes.
    pub(in crate::consumer_groups) fn join_classic<W>(
        &mut self,
        cx: &mut Context<'_, W>,
        request: JoinRequest,
        bytes_max: usize,
    ) -> Result<GroupResponse, ErrorCode> {
        check_join(&request, &cx.config)?;
        if request.protocol_type != CONSUMER_PROTOCOL_TYPE || !request.protocols.iter().any(|it| self.supports(it)) {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        let protocols_bytes = request.protocols.iter().map(Protocol::bytes).sum::<usize>();
        if protocols_bytes > MEMBER_SETTINGS_BYTES_MAX {
            return Err(ErrorCode::GroupMaxSizeReached);
        }
        cx.work += self.items_count() + subscription::items_count_max(protocols_bytes);
        let has_id = !request.identity.member_id.is_empty();
        let id = if has_id { request.identity.member_id.clone() } else { new_member_id(&request) };
        match &request.identity.instance_id {
            None if !has_id && request.supports_member_id_required => return Ok(GroupResponse::MemberIdRequired(id)),
            Some(_) if has_id => request.identity.check_instance(&self.instances)?,
            None | Some(_) => {}
        }
        let Protocol { name: protocol_name, metadata } = request.protocols[0].clone();
        let owned = owned_partitions(&metadata, &self.topics).ok_or(ErrorCode::InconsistentGroupProtocol)?;
        let admission = self.admit_classic(&id, settings_of(request)?, bytes_max)?;
        self.advance(cx, &id, admission, Some(&owned));
        let member = self.members.get_mut(&id).expect("just admitted");
        member.start_rebalance_timeout(cx.now.mono_ms);
        Ok(GroupResponse::Joined(Joined {
            member_id: id,
            generation: member.epoch,
            protocol_type: CONSUMER_PROTOCOL_TYPE.to_owned(),
            protocol_name,
            leader: String::new(),
            members: Vec::new(),
            skip_assignment: false,
        }))
    }

    /// Handles SyncGroup.
    pub(in crate::consumer_groups) fn sync_classic<W>(
        &mut self,
        cx: &Context<'_, W>,
        request: &SyncRequest,
    ) -> Result<Synced, ErrorCode> {
        let protocol_name = self.classic_member(&request.member)?.protocols[0].name.clone();
        if request.protocol_type.as_ref().is_some_and(|it| it != CONSUMER_PROTOCOL_TYPE)
            || request.protocol_name.as_ref().is_some_and(|it| *it != protocol_name)
        {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        let member = self.members.get_mut(&request.member.identity.member_id).expect("just found");
        member.renew_session(cx.now.mono_ms, &cx.config);
        let is_outdated = member.epoch != self.assignment_epoch && member.revoking.is_empty();
        if is_outdated || !has_names(member, &self.topics) {
            return Err(ErrorCode::RebalanceInProgress);
        }
        member.rebalance_deadline_ms = None;
        let mut indexes = indexes_by_topic(member.assigned.keys());
        let topics = self.topics.existing().filter_map(|(name, it)| Some((name.as_str(), indexes.remove(&it.id)?)));
        let assignment = subscription::encode_assignment(&topics.collect::<Vec<_>>());
        Ok(Synced { protocol_type: CONSUMER_PROTOCOL_TYPE.to_owned(), protocol_name, assignment })
    }

    /// Handles Heartbeat. The member must join again if it can take a step towards its target.
    pub(in crate::consumer_groups) fn heartbeat_classic<W>(
        &mut self,
        cx: &mut Context<'_, W>,
        claim: &Membership,
    ) -> Result<(), ErrorCode> {
        self.classic_member(claim)?;
        self.assign_if_due(cx);
        let member = self.members.get_mut(&claim.identity.member_id).expect("just found");
        member.renew_session(cx.now.mono_ms, &cx.config);
        // An eager member stops consuming when it joins, so it joins once, when all of its new partitions are free.
        let is_waiting = member.epoch == self.assignment_epoch
            && member.revoking.is_empty()
            && member.target.iter().any(|it| !member.assigned.contains_key(it) && self.held.contains(it));
        if is_waiting || member.is_reconciled(self.assignment_epoch) {
            return Ok(());
        }
        if member.rebalance_deadline_ms.is_none() {
            member.start_rebalance_timeout(cx.now.mono_ms);
            self.has_changed = true;
        }
        Err(ErrorCode::RebalanceInProgress)
    }

    /// Checks a join. JoinGroup has no topic IDs or partition counts, so the next heartbeat of another member resolves
    /// the new topics.
    fn admit_classic(&self, id: &str, settings: Settings, bytes_max: usize) -> Result<Admission, ErrorCode> {
        if id.len() > MEMBER_ID_BYTES_MAX {
            return Err(ErrorCode::UnknownMemberId);
        }
        let identity = MemberIdentity { member_id: id.to_owned(), instance_id: settings.instance_id.clone() };
        let old_id = self.predecessor(&identity)?.map(String::as_str);
        if old_id.is_some_and(|old_id| !has_names(&self.members[old_id], &self.topics)) {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }
        let topics = self.topics.rebuilt(self.settings_with(old_id, &settings).map(|it| &it.subscription), None);
        self.check_capacity(id, &settings, old_id, &topics, bytes_max)?;
        Ok(Admission { old_id: old_id.map(str::to_owned), settings: Some(settings), topics: Some(topics) })
    }

    /// Returns the settings of the classic member that `claim` names, if the claim is for the member's epoch.
    fn classic_member(&mut self, claim: &Membership) -> Result<&ClassicSettings, ErrorCode> {
        let member = self.member(&claim.identity)?;
        let classic = member.settings.classic.as_ref().ok_or(ErrorCode::UnknownMemberId)?;
        if claim.generation == member.epoch { Ok(classic) } else { Err(ErrorCode::IllegalGeneration) }
    }

    /// Returns true if all classic members support a protocol. They need a common one if the group becomes classic.
    fn supports(&self, protocol: &Protocol) -> bool {
        let mut members = self.members.values().filter_map(|member| member.settings.classic.as_ref());
        members.all(|member| member.protocols.iter().any(|it| it.name == protocol.name))
    }
}

/// Reads the subscription of a classic member. Invalid names are ignored, because no topic has them.
pub(super) fn subscription_of(classic: &ClassicSettings) -> Option<Subscription> {
    let mut names = BTreeSet::new();
    subscription::visit_topics(&classic.protocols.first()?.metadata, |name| names.extend(TopicName::try_from(name)))?;
    Some(Subscription { names, pattern: None })
}

/// Returns the partitions of the group's topics that a classic member reports as its own.
fn owned_partitions(metadata: &[u8], topics: &TopicTable) -> Option<BTreeSet<PartitionId>> {
    let mut owned = BTreeSet::new();
    subscription::visit_owned(metadata, |name, index| owned.extend(topics.partition(name, index)))?;
    Some(owned)
}

/// Returns false if a member may hold partitions whose topic names are unknown, as they are just after a failover.
fn has_names(member: &Member, topics: &TopicTable) -> bool {
    (member.assigned.is_empty() && member.revoking.is_empty()) || topics.has_resolved(&member.settings.subscription)
}

fn settings_of(request: JoinRequest) -> Result<Settings, ErrorCode> {
    let classic = ClassicSettings { session_timeout_ms: request.session_timeout_ms, protocols: request.protocols };
    Ok(Settings {
        instance_id: request.identity.instance_id,
        rack_id: None,
        token: request.token,
        client_id: truncate_name(&request.client_id).to_owned(),
        client_host: truncate_name(&request.client_host).to_owned(),
        rebalance_timeout_ms: request.rebalance_timeout_ms,
        assignor: None,
        subscription: subscription_of(&classic).ok_or(ErrorCode::InconsistentGroupProtocol)?,
        classic: Some(classic),
    })
}
