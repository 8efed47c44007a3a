//! The check that Kafka clients can reach every node that leads a group.
//!
//! Kafka clients send their requests only to leaders. A node without a Kafka listener therefore withdraws its address,
//! and avoids leadership while any other node has a listener. Nodes that advertise the same address report that as a
//! condition, because clients would reach only one of them. See ADR 0057.

use std::sync::Arc;
use std::time::Duration;

use coordinators::registry::{Broker, RegistryRequest, RegistryResponse};
use engine::event::{LeadershipCommand, Op};
use model::NodeId;
use node::service::Services;
use node::shard_client::router::Router;
use peers::Peers;
use replication::control::Lifecycle;

/// Follows the registered brokers, and reacts to a missing listener or a shared address. Never returns.
pub(crate) async fn watch_kafka_listeners(services: &Services, peers: &Peers) {
    let router = &services.router;
    let (mut changes, mut was_lacking, mut last_conflict) = (router.cluster_changes(), false, None);
    loop {
        changes.mark_unchanged();
        let (own, others) = listeners(peers, router);
        let is_lacking = !services.has_kafka_listener && !others.is_empty();
        if is_lacking != was_lacking {
            set_lacking(services, is_lacking).await;
            was_lacking = is_lacking;
        }
        let conflict = address_conflict(peers, router);
        if let Some(reason) = conflict.as_ref().filter(|_| conflict != last_conflict) {
            tracing::warn!(%reason, "Kafka clients cannot reach every broker");
        }
        last_conflict = conflict;
        if let Some(own) = own.filter(|_| !services.has_kafka_listener)
            && !withdraw(services, &own).await
        {
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else {
            changes.changed().await.expect("the directory owns the sender");
        }
    }
}

/// Returns a line for the operator if another member advertises the same Kafka address as this node.
pub(crate) fn address_conflict(peers: &Peers, router: &Router) -> Option<String> {
    let (own, others) = listeners(peers, router);
    let own = own?;
    let other = others.iter().find(|other| other.port == own.port && other.host.eq_ignore_ascii_case(&own.host))?;
    Some(format!(
        "node {} advertises the same Kafka address, {}:{}. Give each node its own --kafka-advertise",
        NodeId(other.node),
        own.host,
        own.port
    ))
}

/// Returns the registered listener of this node, and those of the other members.
fn listeners(peers: &Peers, router: &Router) -> (Option<Arc<Broker>>, Vec<Arc<Broker>>) {
    let map = peers.map();
    let view = router.registry_view();
    let listener = |node: u64| view.broker(node).filter(|broker| broker.has_listener()).cloned();
    // A node that has replaced a lost one has its address too.
    let members = map.nodes().filter(|node| node.facts.id != peers.me && node.lifecycle != Lifecycle::Superseded);
    let others = members.filter_map(|node| listener(node.facts.id.0)).collect();
    (listener(peers.me.0), others)
}

async fn set_lacking(services: &Services, is_lacking: bool) {
    if is_lacking {
        tracing::warn!("other nodes have a Kafka listener, so this node avoids leadership; set --kafka-listen");
    }
    for shard in services.router.shards() {
        let op = Op::Leadership(LeadershipCommand::LackKafkaListener(is_lacking));
        let reply = services.shard_client.send_local_when_ready(None, shard, op).await;
        reply.await;
    }
}

/// Removes the port from this node's registration. Returns false if the call must be repeated.
async fn withdraw(services: &Services, own: &Broker) -> bool {
    let request =
        RegistryRequest::RegisterBroker { node: own.node, host: own.host.clone(), port: 0, rack: own.rack.clone() };
    matches!(services.registry_request(request).await, Ok(RegistryResponse::Done))
}

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
