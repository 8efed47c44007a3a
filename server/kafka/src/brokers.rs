//! Brokers: the brokers and replicas that the clients of one listener receive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::BrokerId;
use model::kafka::ErrorCode;
use model::{GroupId, NodeId};
use node::service::Services;
use registry::{Broker, Topic};
use replication::control::{ClusterMap, Group};
use replication::membership::Member;
use telemetry::clock::now_ms;

use super::context::RequestContext;
use super::topics::{broker_of, group_leader, leader_epoch, partition_group};

/// The brokers and leaders at one moment, so that a response never names a leader without its address.
pub(crate) struct Brokers {
    /// The brokers that clients should use, by ID.
    pub(crate) online: Vec<Arc<Broker>>,
    /// The members that are down, that this node cannot reach, or that lack the client's listener.
    pub(crate) offline: Vec<Arc<Broker>>,
    /// The offline members that became unreachable only seconds ago.
    recently_lost: Vec<Arc<Broker>>,
    /// The broker ID of each of these nodes, and whether it is online.
    by_node: BTreeMap<NodeId, (BrokerId, bool)>,
    /// The leader and the leader epoch of each group.
    leaders: BTreeMap<GroupId, (Option<NodeId>, i32)>,
    map: ClusterMap,
}

/// The brokers that hold one partition.
pub(crate) struct Replicas {
    pub(crate) leader: Option<BrokerId>,
    pub(crate) leader_epoch: i32,
    /// As many replicas as the topic was created with, the leader first.
    pub(crate) all: Vec<BrokerId>,
    pub(crate) in_sync: Vec<BrokerId>,
    pub(crate) offline: Vec<BrokerId>,
}

impl Replicas {
    /// Returns the partition's error code in a Metadata response.
    pub(crate) const fn error_code(&self) -> ErrorCode {
        if self.leader.is_some() { ErrorCode::None } else { ErrorCode::LeaderNotAvailable }
    }
}

impl Brokers {
    /// Returns the registered members of the cluster. Just after a start, it waits briefly for this node to register.
    pub(crate) async fn load(cx: &RequestContext) -> Self {
        let router = &cx.services().router;
        let advertised = &cx.connection.listener.advertised;
        let is_current = |own: Arc<Broker>| own.host == advertised.host && own.port == advertised.port;
        let is_registered =
            || advertised.port == 0 || broker_of(cx, router.leaders().local_id()).is_some_and(is_current);
        let _ = tokio::time::timeout(REGISTRATION_WAIT_MAX, router.await_registry_view(is_registered)).await;
        let classes = router.classes().iter().map(|(group, _)| *group);
        let leaders = router.leaders().groups().chain(classes).map(|group| match group_leader(cx, group) {
            Some(leader) => (group, (Some(NodeId(leader.broker.node)), leader.epoch)),
            None => (group, (None, leader_epoch(router.leaders().term(group)))),
        });
        let (online, offline, recently_lost, by_node) = Default::default();
        let mut brokers =
            Self { online, offline, recently_lost, by_node, leaders: leaders.collect(), map: router.map() };
        let leading: BTreeSet<_> = brokers.leaders.values().filter_map(|(leader, _)| *leader).collect();
        for (node, liveness) in members(cx.services(), &brokers.map) {
            let Some(broker) = broker_of(cx, node) else { continue };
            let is_online = broker.has_listener() && (liveness == Liveness::Up || leading.contains(&node));
            if !is_online && broker.has_listener() && liveness == Liveness::RecentlyLost {
                brokers.recently_lost.push(Arc::clone(&broker));
            }
            brokers.by_node.insert(node, (BrokerId(broker.id), is_online));
            if is_online { &mut brokers.online } else { &mut brokers.offline }.push(broker);
        }
        brokers.online.sort_by_key(|broker| broker.id);
        brokers
    }

    /// Returns the brokers whose addresses a Metadata response lists.
    ///
    /// A lost broker stays for a few seconds in responses that have topics. If one response removes it and also moves
    /// its partitions, librdkafka forgets their new leaders until its next refresh, a second later.
    ///
    /// A response without topics omits it as soon as its groups have new leaders. The Java admin client sends
    /// ListTransactions to every broker in such a response, and waits for an unreachable one until the call times out.
    pub(crate) fn listed(&self, has_topics: bool) -> impl Iterator<Item = &Arc<Broker>> {
        self.online.iter().chain(self.recently_lost.iter().filter(move |_| has_topics))
    }

    /// Returns the broker to which clients should send administrative requests. Any broker would forward them.
    pub(crate) fn controller(&self) -> BrokerId {
        let leader = self.leaders.get(&GroupId::METADATA).and_then(|(leader, _)| *leader);
        let first = || self.online.first().map(|broker| BrokerId(broker.id));
        leader.and_then(|node| self.online_id(node)).or_else(first).unwrap_or(BrokerId(-1))
    }

    /// Returns the member with this broker ID.
    pub(crate) fn get(&self, id: i32) -> Option<&Arc<Broker>> {
        self.online.iter().chain(&self.offline).find(|broker| broker.id == id)
    }

    /// Returns the cluster's replication factor, or the number of brokers if that is less.
    pub(crate) fn replicas_count(&self) -> u32 {
        let brokers_count = u32::try_from(self.by_node.len()).unwrap_or(u32::MAX);
        brokers_count.min(self.map.settings().replication_factor.into()).max(1)
    }

    /// Returns the number of replicas that clients see for a topic whose client has set the factor `requested`.
    pub(crate) fn replication_factor(&self, requested: Option<u32>) -> u32 {
        self.replicas_count().min(requested.unwrap_or(u32::MAX))
    }

    /// Returns the leader and the replicas of a partition.
    pub(crate) fn replicas(&self, cx: &RequestContext, topic: &Topic, partition: u32) -> Replicas {
        let group = partition_group(cx, topic, partition);
        let (leader, leader_epoch) = self.leaders.get(&group).copied().unwrap_or((None, -1));
        let leader = leader.filter(|node| self.online_id(*node).is_some());
        let hosting = self.map.group(cx.services().router.host_of(group));
        let in_sync: Vec<_> = hosting.into_iter().flat_map(|it| self.map.in_sync_voters(it)).collect();
        let nodes = ranked_replicas(leader, &in_sync, hosting);
        let known = nodes.into_iter().filter_map(|node| Some((node, *self.by_node.get(&node)?)));
        let (all, in_sync_ids, offline) = Default::default();
        let leader_id = leader.and_then(|node| self.online_id(node));
        let mut replicas = Replicas { leader: leader_id, leader_epoch, all, in_sync: in_sync_ids, offline };
        for (node, (id, is_online)) in known.take(self.replication_factor(topic.replication_factor) as usize) {
            replicas.all.push(id);
            if !is_online {
                replicas.offline.push(id);
            } else if Some(node) == leader || in_sync.contains(&node) {
                replicas.in_sync.push(id);
            }
        }
        replicas
    }

    fn online_id(&self, node: NodeId) -> Option<BrokerId> {
        self.by_node.get(&node).filter(|(_, is_online)| *is_online).map(|(id, _)| *id)
    }
}

/// Returns the broker ID of `node` if this leader may direct the consumers of a partition in `group` to it.
///
/// The Java client ignores a preferred replica that Metadata does not list for the partition.
pub(crate) fn read_replica(
    cx: &RequestContext,
    map: &ClusterMap,
    topic: &Topic,
    group: GroupId,
    node: NodeId,
) -> Option<BrokerId> {
    let services = cx.services();
    let peers = services.shard_client.peers()?;
    let leader = services.router.leaders().local_id();
    let hosting = map.group(group).filter(|_| node != leader && !peers.connectivity.is_unreachable(node))?;
    let in_sync: Vec<_> = map.in_sync_voters(hosting).collect();
    let listed_count = topic.replication_factor.unwrap_or(u32::MAX).min(map.settings().replication_factor.into());
    let ranked = ranked_replicas(Some(leader), &in_sync, Some(hosting));
    let is_listed = ranked.into_iter().take(listed_count as usize).any(|listed| listed == node);
    broker_of(cx, node).filter(|broker| is_listed && broker.has_listener()).map(|broker| BrokerId(broker.id))
}

/// Returns the nodes that have or will have a replica of a group, the most useful first.
///
/// A group has more replicas than its replication factor during a move, and fewer voters while one is replaced. Clients
/// see the first of these nodes, so that the factor stays the same. The leader may be newer than the group's report.
fn ranked_replicas(leader: Option<NodeId>, in_sync: &[NodeId], group: Option<&Group>) -> Vec<NodeId> {
    let mut members: Vec<&Member> = group.into_iter().flat_map(|it| &it.configuration().members).collect();
    members.sort_by_key(|member| (!in_sync.contains(&member.store.node), !member.role.is_new_voter()));
    let targets = group.into_iter().flat_map(|it| &it.target().voters);
    let others = members.into_iter().map(|member| &member.store).chain(targets).map(|store| store.node);
    let mut seen = BTreeSet::new();
    leader.into_iter().chain(others).filter(|node| seen.insert(*node)).collect()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Liveness {
    Up,
    RecentlyLost,
    Lost,
}

/// Returns the members of the cluster. One is lost if it is marked as down, or if this node cannot reach it.
fn members(services: &Services, map: &ClusterMap) -> Vec<(NodeId, Liveness)> {
    let Some(peers) = services.shard_client.peers() else {
        return vec![(services.router.leaders().local_id(), Liveness::Up)];
    };
    let unreachable = peers.connectivity.unreachable();
    let lost_secs = peers.connectivity.unreachable_secs();
    // A node without a majority is probably the one that is cut off. Its clients must learn of the other nodes.
    let reaches_quorum = |group: &Group| group.configuration().has_quorum(|node| !unreachable.contains(&node));
    let is_isolated = !map.group(GroupId::METADATA).is_some_and(reaches_quorum);
    let members = map.nodes().map(|node| {
        let id = node.facts.id;
        let down_secs = node.down_since_ms.map(|since_ms| now_ms().saturating_sub(since_ms) / 1000);
        let secs = lost_secs.iter().find(|(lost, _)| *lost == id).map(|(_, secs)| *secs).max(down_secs);
        if is_isolated || !(node.is_down() || unreachable.contains(&id)) {
            (id, Liveness::Up)
        } else if secs.is_some_and(|secs| secs < LOST_BROKER_LISTED_SECS) {
            (id, Liveness::RecentlyLost)
        } else {
            (id, Liveness::Lost)
        }
    });
    members.collect()
}

/// The time for which an unreachable broker stays in Metadata responses.
const LOST_BROKER_LISTED_SECS: u64 = 5;
/// The time for which a request waits for this node's registration.
const REGISTRATION_WAIT_MAX: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use replication::control::InitialMember;
    use replication::membership::Role::{self, Incoming, Learner, Outgoing, Voter};
    use replication::membership::{MemberId, Store};

    use super::*;

    /// Returns the three replicas that clients see, for a group whose target is the nodes 1, 2 and 4.
    fn listed(leader: u64, members: &[(u64, Role)], in_sync: &[u64]) -> Vec<u64> {
        let initial_members =
            [1, 2, 4].map(|id| InitialMember { id: NodeId(id), key: [0; 32], address: String::new() });
        let mut group = ClusterMap::initial(&initial_members, 1).group(GroupId(1)).cloned().expect("a data group");
        let member =
            |&(id, role): &(u64, Role)| Member { id: MemberId(id), store: Store { node: NodeId(id), epoch: 0 }, role };
        group.report.configuration.members = members.iter().map(member).collect();
        let in_sync: Vec<_> = in_sync.iter().copied().map(NodeId).collect();
        ranked_replicas(Some(NodeId(leader)), &in_sync, Some(&group)).iter().take(3).map(|node| node.0).collect()
    }

    #[test]
    fn every_phase_of_a_move_lists_three_replicas_that_are_in_sync() {
        let with = |third, fourth| [(1, Voter), (2, Voter), (3, third), (4, fourth)];
        assert_eq!(listed(2, &with(Voter, Learner), &[1, 2, 3]), [2, 1, 3]);
        assert_eq!(listed(2, &with(Outgoing, Incoming), &[1, 2, 3, 4]), [2, 1, 4]);
        assert_eq!(listed(3, &with(Outgoing, Incoming), &[1, 2, 3, 4]), [3, 1, 2]);
        assert_eq!(listed(2, &with(Learner, Voter), &[1, 2, 4]), [2, 1, 4]);
    }

    #[test]
    fn the_target_fills_in_for_a_member_that_is_being_replaced() {
        assert_eq!(listed(1, &[(1, Voter), (2, Voter)], &[1, 2]), [1, 2, 4]);
    }

    #[test]
    fn a_leader_that_the_report_lacks_is_listed() {
        assert_eq!(listed(4, &[(1, Voter), (2, Voter), (3, Voter)], &[1, 2, 3]), [4, 1, 2]);
    }
}
