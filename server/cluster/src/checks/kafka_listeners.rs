//! The check that Kafka clients can reach every node that leads a group.
//!
//! Kafka clients send their requests only to leaders. A node without a Kafka listener therefore withdraws its address,
//! and avoids leadership while any other node has a listener. A node that lacks only some listeners avoids leadership
//! once most members have one of them, so that a rolling change never sends all groups to a few nodes.
//!
//! Nodes that advertise the same address report that as a condition, because clients would reach only one of them. A
//! missing listener is only logged, because a condition would stop a rolling change.
//! See docs/contributors/design/kafka.md#listeners.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use engine::event::{LeadershipCommand, Op};
use model::NodeId;
use node::service::Services;
use node::shard_client::router::Router;
use peers::Peers;
use registry::{Broker, DEFAULT_LISTENER, ListenerAddress, RegistryRequest, RegistryResponse};
use replication::control::Lifecycle;

/// Follows the registered brokers, and reacts to a missing listener or a shared address. Never returns.
pub(crate) async fn watch_kafka_listeners(services: &Services, peers: &Peers) {
    let router = &services.router;
    let mut changes = router.cluster_changes();
    let mut was_lacking = false;
    let mut last_warnings = Vec::new();
    loop {
        changes.mark_unchanged();
        let registered = Registered::load(peers, router);
        let is_lacking = if services.has_kafka_listener {
            registered.lacks_common_listener()
        } else {
            !registered.others.is_empty()
        };
        if is_lacking != was_lacking {
            set_lacking(services, is_lacking).await;
            was_lacking = is_lacking;
        }
        let warnings = registered.warnings();
        for reason in warnings.iter().filter(|reason| !last_warnings.contains(*reason)) {
            let reason = peers.map().with_node_names(reason);
            tracing::warn!(%reason, "Kafka clients cannot reach every broker");
        }
        last_warnings = warnings;
        if let Some(own) = registered.own.filter(|_| !services.has_kafka_listener)
            && !withdraw(services, &own).await
        {
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else {
            changes.changed().await.expect("the directory owns the sender");
        }
    }
}

/// Returns a line for the operator for each of this node's Kafka addresses that another member advertises too.
pub(crate) fn address_conflicts(peers: &Peers, router: &Router) -> Vec<String> {
    Registered::load(peers, router).conflicts()
}

/// The members that have registered at least one listener.
struct Registered {
    own: Option<Arc<Broker>>,
    others: Vec<Arc<Broker>>,
}

impl Registered {
    fn load(peers: &Peers, router: &Router) -> Self {
        let map = peers.map();
        let view = router.registry_view();
        let broker = |node: u64| view.broker(node).filter(|broker| !broker.listeners().is_empty()).cloned();
        // A node that has replaced a lost one has its address too.
        let members = map.nodes().filter(|node| node.facts.id != peers.me && node.lifecycle != Lifecycle::Superseded);
        let others = members.filter_map(|node| broker(node.facts.id.0)).collect();
        Self { own: broker(peers.me.0), others }
    }

    /// Returns true if this node lacks a listener that most members have.
    fn lacks_common_listener(&self) -> bool {
        self.missing().into_values().any(|count| 2 * count > self.others.len() + 1)
    }

    /// Returns the listeners that this node has not registered, each with the number of members that have it.
    fn missing(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        let Some(own) = &self.own else { return counts };
        for listener in self.others.iter().flat_map(|other| other.listeners()) {
            *counts.entry(listener.name).or_default() += 1;
        }
        for listener in own.listeners() {
            counts.remove(&listener.name);
        }
        counts
    }

    fn warnings(&self) -> Vec<String> {
        let missing = self.missing().into_keys().map(|name| {
            format!(
                "other nodes have the Kafka listener `{name}`, whose clients cannot use the partitions that this node \
                 leads. Give all nodes the same listeners"
            )
        });
        missing.chain(self.conflicts()).collect()
    }

    fn conflicts(&self) -> Vec<String> {
        self.own.iter().flat_map(|own| own.listeners()).filter_map(|listener| self.conflict(&listener)).collect()
    }

    fn conflict(&self, ListenerAddress { name, host, port }: &ListenerAddress) -> Option<String> {
        let is_same = |other: &ListenerAddress| other.port == *port && other.host.eq_ignore_ascii_case(host);
        let other = NodeId(self.others.iter().find(|other| other.listeners().iter().any(is_same))?.node);
        let setting =
            if name == DEFAULT_LISTENER { "--kafka-advertise".to_owned() } else { format!("`advertise` for `{name}`") };
        Some(format!("node {other} advertises the same Kafka address, {host}:{port}. Give each node its own {setting}"))
    }
}

async fn set_lacking(services: &Services, is_lacking: bool) {
    if is_lacking {
        tracing::warn!(
            "other nodes have a Kafka listener, so this node avoids leadership; set --kafka-listen or --kafka-listeners"
        );
    }
    for shard in services.router.shards() {
        let op = Op::Leadership(LeadershipCommand::LackKafkaListener(is_lacking));
        let reply = services.shard_client.send_local_when_ready(None, shard, op).await;
        reply.await;
    }
}

/// Removes all listeners from this node's registration. Returns false if the call must be repeated.
async fn withdraw(services: &Services, own: &Broker) -> bool {
    let request = RegistryRequest::RegisterListeners {
        node: own.node,
        host: own.host.clone(),
        port: 0,
        rack: own.rack.clone(),
        named_listeners: Vec::new(),
    };
    matches!(services.registry_request(request).await, Ok(RegistryResponse::Done))
}

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cluster in which this node has only the default listener, and `count` of four others have one more.
    fn with_further_listeners(count: u16) -> Registered {
        let broker = |port: u16| {
            let external = ListenerAddress { name: "external".to_owned(), host: "e".to_owned(), port };
            let named_listeners = (port <= count).then_some(external).into_iter().collect();
            Arc::new(Broker { node: port.into(), id: 0, host: "h".to_owned(), port, rack: None, named_listeners })
        };
        Registered { own: Some(broker(5)), others: (1..=4).map(broker).collect() }
    }

    #[test]
    fn a_missing_listener_is_logged_at_once_but_moves_leadership_only_when_most_members_have_it() {
        let clusters = [0, 1, 2, 3].map(with_further_listeners);
        assert_eq!(clusters.each_ref().map(|cluster| cluster.warnings().len()), [0, 1, 1, 1]);
        assert_eq!(clusters.each_ref().map(Registered::lacks_common_listener), [false, false, false, true]);
    }
}
