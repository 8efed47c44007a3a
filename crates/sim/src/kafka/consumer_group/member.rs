//! One member of the group, and the partitions that it owns. Each time that it restarts, it can change its protocol.

use std::collections::{BTreeMap, BTreeSet};

use coordinators::consumer_groups::{
    ConsumerHeartbeat, GroupOp, GroupResponse, MemberIdentity, Membership, PartitionId,
};

use super::classic::ClassicStage;
use super::heartbeat::Heartbeats;
use super::topics::{Subscription, Topics};
use super::{Change, GroupProtocol};
use crate::rng::Rng;

pub(super) struct Member {
    membership: Membership,
    client: Client,
    /// The partitions that the member consumes. The value is the number of the group's latest request at the time at
    /// which the member received the partition. It is `None` if a late request may still report the partition as free.
    pub(super) owned: BTreeMap<PartitionId, Option<u64>>,
    /// The latest assignment. The member takes some time to give up its other partitions.
    assigned: BTreeSet<PartitionId>,
}

enum Client {
    Classic(ClassicStage),
    Consumer(Heartbeats),
}

impl Member {
    pub(super) fn new(protocol: GroupProtocol, instance_id: Option<String>, topics: &Topics, rng: &mut Rng) -> Self {
        let (client, member_id) = match protocol {
            GroupProtocol::Classic => (Client::Classic(ClassicStage::Join), String::new()),
            GroupProtocol::Consumer => {
                (Client::Consumer(Heartbeats::new(topics, rng)), format!("member-{:x}", rng.below(u64::MAX)))
            }
        };
        let membership = Membership { identity: MemberIdentity { member_id, instance_id }, generation: 0 };
        Self { membership, client, owned: BTreeMap::new(), assigned: BTreeSet::new() }
    }

    pub(super) const fn subscription(&self) -> Subscription {
        match &self.client {
            Client::Classic(_) => Subscription::First,
            Client::Consumer(heartbeats) => heartbeats.subscription(),
        }
    }

    /// Changes the subscription of a member that uses the `consumer` protocol.
    pub(super) fn resubscribe(&mut self, topics: &Topics, rng: &mut Rng) {
        if let Client::Consumer(heartbeats) = &mut self.client {
            heartbeats.subscribe(topics.random_subscription(rng));
        }
    }

    pub(super) fn request(&mut self, topics: &Topics, rng: &mut Rng) -> GroupOp {
        if rng.one_in(3) {
            self.owned.retain(|partition, _| self.assigned.contains(partition));
        }
        match &mut self.client {
            Client::Classic(stage) => stage.request(&self.membership, topics, rng),
            Client::Consumer(heartbeats) => {
                heartbeats.request(&self.membership, self.owned.keys().copied().collect(), topics)
            }
        }
    }

    /// Returns the request with which the member leaves. A static member keeps its place in the group.
    pub(super) fn leave_request(&self) -> GroupOp {
        let identity = self.membership.identity.clone();
        match self.client {
            Client::Classic(_) => GroupOp::Leave(vec![identity]),
            Client::Consumer(_) => {
                let member = Membership { generation: if identity.instance_id.is_some() { -2 } else { -1 }, identity };
                GroupOp::ConsumerHeartbeat(Box::new(ConsumerHeartbeat { member, ..ConsumerHeartbeat::default() }))
            }
        }
    }

    /// Handles the response to the latest request. New partitions get `received` as their value in `owned`. Returns
    /// `None` if the response is invalid for the request.
    pub(super) fn on_response(
        &mut self,
        response: GroupResponse,
        received: Option<u64>,
        rng: &mut Rng,
    ) -> Option<Change> {
        let change = match &mut self.client {
            Client::Classic(stage) => stage.on_response(&mut self.membership, response, rng)?,
            Client::Consumer(heartbeats) => heartbeats.on_response(&mut self.membership, response)?,
        };
        match &change {
            Change::None | Change::Confirmed => {}
            Change::Assigned(assigned) => {
                for partition in assigned {
                    self.owned.entry(*partition).or_insert(received);
                }
                self.assigned.clone_from(assigned);
            }
            Change::Lost => (self.owned, self.assigned) = Default::default(),
        }
        Some(change)
    }
}
