//! A member that uses the classic protocol with an eager assignor. It gives up all partitions before it joins.

use std::collections::BTreeSet;

use bytes::BufMut;
use coordinators::consumer_groups::{
    CONSUMER_PROTOCOL_TYPE, GroupOp, GroupResponse, JoinRequest, Joined, Membership, PartitionId, Protocol,
    SyncRequest, encode_assignment, visit_assignment,
};
use model::kafka::ErrorCode;

use super::topics::{FIRST_TOPIC, Subscription, Topics, name_of};
use super::{Change, REBALANCE_TIMEOUT_MS, SESSION_TIMEOUT_MS};
use crate::rng::Rng;

/// The next request of a classic member.
pub(super) enum ClassicStage {
    Join,
    Sync(Box<Joined>),
    Heartbeat { is_leader: bool },
}

impl ClassicStage {
    pub(super) fn request(&self, member: &Membership, topics: &Topics, rng: &mut Rng) -> GroupOp {
        match self {
            Self::Join => GroupOp::Join(join_request(member, rng)),
            Self::Sync(joined) => GroupOp::Sync(sync_request(member, joined, topics)),
            Self::Heartbeat { .. } => GroupOp::Heartbeat(member.clone()),
        }
    }

    /// Handles the response to the latest request. Returns `None` if it does not belong to this protocol.
    pub(super) fn on_response(
        &mut self,
        member: &mut Membership,
        response: GroupResponse,
        rng: &mut Rng,
    ) -> Option<Change> {
        Some(match (std::mem::replace(self, Self::Join), response) {
            (_, GroupResponse::Failed(ErrorCode::UnknownMemberId | ErrorCode::FencedInstanceId)) => {
                member.identity.member_id.clear();
                Change::Lost
            }
            (_, GroupResponse::Failed(_)) => Change::Lost,
            (Self::Join, GroupResponse::MemberIdRequired(id)) => {
                member.identity.member_id = id;
                Change::Lost
            }
            (Self::Join, GroupResponse::Joined(joined)) => {
                member.identity.member_id = joined.member_id.clone();
                member.generation = joined.generation;
                *self = Self::Sync(Box::new(joined));
                Change::Lost
            }
            (Self::Sync(joined), GroupResponse::Synced(synced)) => {
                *self = Self::Heartbeat { is_leader: joined.leader == joined.member_id };
                Change::Assigned(decode_assignment(&synced.assignment))
            }
            // The leader starts a rebalance from time to time, as it would after noticing new partitions.
            (Self::Heartbeat { is_leader: true }, GroupResponse::Done) if rng.one_in(50) => Change::Lost,
            (stage @ Self::Heartbeat { .. }, GroupResponse::Done) => {
                *self = stage;
                Change::Confirmed
            }
            _ => return None,
        })
    }
}

fn join_request(member: &Membership, rng: &mut Rng) -> JoinRequest {
    JoinRequest {
        identity: member.identity.clone(),
        client_id: "member".to_owned(),
        client_host: "simulator".to_owned(),
        session_timeout_ms: SESSION_TIMEOUT_MS,
        rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
        protocol_type: CONSUMER_PROTOCOL_TYPE.to_owned(),
        protocols: vec![Protocol { name: "round-robin".to_owned(), metadata: encode_subscription().into() }],
        random: rng.below(u64::MAX).into(),
        supports_member_id_required: true,
        supports_skip_assignment: true,
        token: None,
    }
}

fn sync_request(member: &Membership, joined: &Joined, topics: &Topics) -> SyncRequest {
    let name = name_of(FIRST_TOPIC);
    let assignments = joined.members.iter().enumerate().map(|(at, (identity, _))| {
        let partitions = topics.partitions_of(Subscription::First).skip(at).step_by(joined.members.len());
        (identity.member_id.clone(), encode_assignment(&[(name.as_str(), partitions.map(|it| it.index).collect())]))
    });
    SyncRequest { member: member.clone(), protocol_type: None, protocol_name: None, assignments: assignments.collect() }
}

/// Encodes a subscription of version 1 to the first topic, without user data and without owned partitions.
fn encode_subscription() -> Vec<u8> {
    let mut out = Vec::new();
    let name = name_of(FIRST_TOPIC);
    out.put_i16(1);
    out.put_i32(1);
    out.put_i16(name.as_str().len().try_into().expect("a short name"));
    out.put_slice(name.as_str().as_bytes());
    out.put_i32(-1);
    out.put_i32(0);
    out
}

/// Returns the partitions of the first topic in an assignment. An empty assignment has none.
fn decode_assignment(assignment: &[u8]) -> BTreeSet<PartitionId> {
    let mut partitions = BTreeSet::new();
    let first = name_of(FIRST_TOPIC);
    visit_assignment(assignment, |name, index| {
        partitions.extend((name == first.as_str()).then_some(PartitionId { topic_id: FIRST_TOPIC, index }));
    });
    partitions
}
