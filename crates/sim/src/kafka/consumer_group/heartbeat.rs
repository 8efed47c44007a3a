//! A member that uses the `consumer` protocol, together with the worker that resolves its topics.

use std::collections::BTreeSet;

use coordinators::consumer_groups::{
    Assignor, ConsumerHeartbeat, GroupOp, GroupResponse, Membership, PartitionId, TopicQuery,
};
use model::kafka::ErrorCode;

use super::topics::{Subscription, Topics};
use super::{Change, REBALANCE_TIMEOUT_MS};
use crate::rng::Rng;

/// The state from which a member builds its next heartbeat.
pub(super) struct Heartbeats {
    subscription: Subscription,
    assignor: Assignor,
    /// The partitions that the previous heartbeat reported, if it succeeded. Otherwise the next one has all fields.
    reported: Option<BTreeSet<PartitionId>>,
    /// The partitions that the member owned when it sent its latest heartbeat.
    sent: BTreeSet<PartitionId>,
    query: Option<TopicQuery>,
}

impl Heartbeats {
    pub(super) fn new(topics: &Topics, rng: &mut Rng) -> Self {
        let subscription = topics.random_subscription(rng);
        let assignor = rng.pick(&[Assignor::Uniform, Assignor::Range]);
        Self { subscription, assignor, reported: None, sent: BTreeSet::new(), query: None }
    }

    pub(super) const fn subscription(&self) -> Subscription {
        self.subscription
    }

    pub(super) fn subscribe(&mut self, subscription: Subscription) {
        self.subscription = subscription;
        self.reported = None;
        self.query = None;
    }

    pub(super) fn request(&mut self, member: &Membership, owned: BTreeSet<PartitionId>, topics: &Topics) -> GroupOp {
        let reported = self.reported.take();
        let is_full = reported.is_none();
        self.sent.clone_from(&owned);
        GroupOp::ConsumerHeartbeat(Box::new(ConsumerHeartbeat {
            member: member.clone(),
            client_id: "member".to_owned(),
            client_host: "simulator".to_owned(),
            rack_id: None,
            rebalance_timeout_ms: is_full.then_some(REBALANCE_TIMEOUT_MS),
            topic_names: is_full.then(|| self.subscription.names()),
            regex: is_full.then(|| self.subscription.regex()),
            assignor: is_full.then_some(self.assignor),
            owned: Some(owned).filter(|owned| reported.as_ref() != Some(owned)),
            token_hash: 0,
            token: None,
            topics_version: topics.version,
            topics: self.query.take().map(|query| topics.resolve(query)),
        }))
    }

    /// Handles the response to the latest heartbeat. Returns `None` if it does not belong to this protocol.
    pub(super) fn on_response(&mut self, member: &mut Membership, response: GroupResponse) -> Option<Change> {
        if let GroupResponse::Reconciled(reconciled) = response {
            member.generation = reconciled.member_epoch;
            self.reported = Some(std::mem::take(&mut self.sent));
            return Some(reconciled.assignment.map_or(Change::Confirmed, Change::Assigned));
        }
        if let GroupResponse::TopicsRequired(query) = response {
            self.query = Some(query);
            return Some(Change::None);
        }
        let GroupResponse::Failed(code) = response else { return None };
        if code == ErrorCode::CoordinatorNotAvailable {
            return Some(Change::None);
        }
        member.generation = 0;
        MEMBERSHIP_ERRORS.contains(&code).then_some(Change::Lost)
    }
}

/// The errors after which a member joins again.
const MEMBERSHIP_ERRORS: [ErrorCode; 5] = [
    ErrorCode::UnknownMemberId,
    ErrorCode::FencedMemberEpoch,
    ErrorCode::FencedInstanceId,
    ErrorCode::UnreleasedInstanceId,
    ErrorCode::GroupIdNotFound,
];
