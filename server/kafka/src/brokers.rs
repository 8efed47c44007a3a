//! Brokers: the registration of this node's listener, and the list of brokers that clients receive.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coordinators::registry::{Broker, RegistryRequest, RegistryResponse, Topic};
use kafka_protocol::messages::BrokerId;
use model::kafka::ErrorCode;
use model::{Failure, GroupId, Rejected};
use node::service::Services;
use peers::feature_level::FeatureLevel;
use replication::ReplicaId;

use super::context::{KafkaWorker, RequestContext};
use super::topics::{group_leader, leader_epoch, partition_group};

/// The brokers and leaders at one moment, so that a response never names a leader without its address.
pub(crate) struct Brokers {
    /// The brokers that clients should use, by ID.
    pub(crate) online: Vec<Arc<Broker>>,
    /// The members that this node cannot reach, or that no longer have a Kafka listener.
    pub(crate) offline: Vec<Arc<Broker>>,
    /// The offline members that became unreachable only seconds ago.
    recently_lost: Vec<Arc<Broker>>,
    /// The leader and the leader epoch of each group.
    leaders: BTreeMap<GroupId, (Option<i32>, i32)>,
}

/// The brokers that hold one partition. Every node has a replica of every group.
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
        let registered = router.await_registry_view(|| is_registered(&cx.kafka));
        let _ = tokio::time::timeout(REGISTRATION_WAIT_MAX, registered).await;
        let classes = router.classes().iter().map(|(group, _)| *group);
        let leaders = router.leaders().groups().chain(classes).map(|group| match group_leader(router, group) {
            Some(leader) => (group, (Some(leader.broker.id), leader.epoch)),
            None => (group, (None, leader_epoch(router.leaders().term(group)))),
        });
        let (online, offline, recently_lost) = Default::default();
        let mut brokers = Self { online, offline, recently_lost, leaders: leaders.collect() };
        for (node, is_reachable) in members(cx.services()) {
            let Some(broker) = router.registry_view().broker(node.0).cloned() else { continue };
            let leads = brokers.leaders.values().any(|(leader, _)| *leader == Some(broker.id));
            let is_online = broker.has_listener() && (is_reachable || leads);
            if !is_online && broker.has_listener() && is_recently_lost(cx.services(), node) {
                brokers.recently_lost.push(Arc::clone(&broker));
            }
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
        BrokerId(leader.or_else(|| Some(self.online.first()?.id)).unwrap_or(-1))
    }

    /// Returns the member with this broker ID.
    pub(crate) fn get(&self, id: i32) -> Option<&Arc<Broker>> {
        self.online.iter().chain(&self.offline).find(|broker| broker.id == id)
    }

    /// Returns the number of replicas that every partition really has.
    pub(crate) fn replicas_count(&self) -> u32 {
        u32::try_from(self.online.len() + self.offline.len()).unwrap_or(u32::MAX).max(1)
    }

    /// Returns the number of replicas that clients see for a topic that was created with the factor `requested`.
    pub(crate) fn replication_factor(&self, requested: Option<u32>) -> u32 {
        self.replicas_count().min(requested.unwrap_or(u32::MAX))
    }

    /// Returns the leader and the replicas of a partition.
    pub(crate) fn replicas(&self, cx: &RequestContext, topic: &Topic, partition: u32) -> Replicas {
        let group = partition_group(cx, topic, partition);
        let (leader, leader_epoch) = self.leaders.get(&group).copied().unwrap_or((None, -1));
        let ids = |brokers: &[Arc<Broker>]| brokers.iter().map(|broker| BrokerId(broker.id)).collect::<Vec<_>>();
        let (mut in_sync, mut offline) = (ids(&self.online), ids(&self.offline));
        let position = in_sync.iter().position(|id| Some(id.0) == leader);
        in_sync.rotate_left(position.unwrap_or(0));
        let count = self.replication_factor(topic.replication_factor) as usize;
        in_sync.truncate(count);
        offline.truncate(count - in_sync.len());
        let all = [&in_sync[..], &offline].concat();
        Replicas { leader: position.map(|_| all[0]), leader_epoch, all, in_sync, offline }
    }
}

/// Keeps this node's address registered, which also raises the feature level. Never returns.
pub(crate) async fn run_registration(kafka: &KafkaWorker) {
    let services = &kafka.worker.services;
    let mut last_reason = None;
    loop {
        services.router.await_registry_view(|| !is_registered(kafka)).await;
        match register(kafka).await {
            Ok(()) => last_reason = None,
            Err(Failure::Rejected(reason)) if last_reason.as_ref() != Some(&reason) => {
                tracing::warn!(error = %reason, "cannot serve Kafka clients yet; will retry");
                last_reason = Some(reason);
            }
            Err(error) => tracing::debug!(%error, "cannot register as a Kafka broker; will retry"),
        }
        tokio::time::sleep(REGISTRATION_RETRY_INTERVAL).await;
    }
}

async fn register(kafka: &KafkaWorker) -> Result<(), Failure> {
    let services = &kafka.worker.services;
    services.require_feature_level(FeatureLevel::Kafka).await?;
    let (node, address) = (services.router.leaders().local_id().0, &kafka.advertised);
    let rack = rack(kafka).map(str::to_owned);
    let request = RegistryRequest::RegisterBroker { node, host: address.host.clone(), port: address.port, rack };
    if let RegistryResponse::Refused(refusal) = services.registry_request(request).await? {
        return Err(Rejected::Invalid(refusal.message).into());
    }
    Ok(())
}

fn is_registered(kafka: &KafkaWorker) -> bool {
    let (router, address) = (&kafka.worker.services.router, &kafka.advertised);
    router.registry_view().broker(router.leaders().local_id().0).is_some_and(|broker| {
        broker.host == address.host && broker.port == address.port && broker.rack.as_deref() == rack(kafka)
    })
}

fn rack(kafka: &KafkaWorker) -> Option<&str> {
    Some(kafka.settings.zone.as_str()).filter(|zone| !zone.is_empty())
}

/// Returns the members of the cluster, and whether each counts as reachable.
fn members(services: &Services) -> Vec<(ReplicaId, bool)> {
    let Some(peers) = services.shard_client.peers() else { return vec![(services.router.leaders().local_id(), true)] };
    let unreachable = peers.connectivity.unreachable();
    // A node without a majority is probably the one that is cut off. Its clients must learn of the other nodes.
    let is_isolated = 2 * unreachable.len() >= peers.membership.nodes.len();
    peers.membership.nodes.iter().map(|node| (node.id.into(), is_isolated || !unreachable.contains(&node.id))).collect()
}

fn is_recently_lost(services: &Services, node: ReplicaId) -> bool {
    let lost = services.shard_client.peers().map(|peers| peers.connectivity.unreachable_secs()).unwrap_or_default();
    lost.into_iter().any(|(id, secs)| ReplicaId::from(id) == node && secs < LOST_BROKER_LISTED_SECS)
}

/// The time for which an unreachable broker stays in Metadata responses.
const LOST_BROKER_LISTED_SECS: u64 = 5;
/// The time for which a request waits for this node's registration.
const REGISTRATION_WAIT_MAX: Duration = Duration::from_secs(1);
const REGISTRATION_RETRY_INTERVAL: Duration = Duration::from_millis(200);
