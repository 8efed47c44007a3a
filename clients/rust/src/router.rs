//! Leader routing and failover: the choice of a node for each attempt.
//!
//! Any node accepts any call, so advertised addresses are only hints. A hint is used after a background probe without
//! credentials has confirmed that it belongs to the same cluster. An unreachable hint therefore never delays a call.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::HeaderMap;
use tokio::time::{Instant, timeout};
use tokio_rustls::rustls::ClientConfig;

use crate::channel::Channel;
use crate::config::{Address, Token};
use crate::connection::{Connection, Pool};
use crate::error::{Error, Result};
use crate::node::Node;
use crate::proto::record_service_client::RecordServiceClient;
use crate::proto::{LocateResponse, PingRequest, PingResponse, WorkerHint};
use crate::runtime::lock;

/// The nodes that a client knows.
#[derive(Debug)]
pub(crate) struct Router {
    /// Invariant: there is at least one.
    pub(crate) endpoints: Vec<Arc<Node>>,
    pub(crate) is_routing: bool,
    pub(crate) silence_time: Duration,
    /// True while the task of [`discovery`](crate::discovery) runs.
    pub(crate) is_discovering: AtomicBool,
    /// True once a node has reported [feature level](crate::feature_level) 5. A lower level can rise at any time.
    pub(crate) has_level_5: AtomicBool,
    /// Held during a check of the level, so that a burst of first calls sends one `Ping`.
    pub(crate) level_check: tokio::sync::Mutex<()>,
    tls: Option<Arc<ClientConfig>>,
    advertised: Mutex<BTreeMap<String, Arc<Node>>>,
    /// The advertised nodes that the cluster has listed last. They are probed only when they are needed.
    members: Mutex<Vec<Arc<Node>>>,
    /// The witness of the last [suspicion](crate::liveness), and the time of that.
    witness: Mutex<Option<(Arc<Node>, Instant)>>,
}

/// The nodes of one stream, or of all streams of a Raft group.
#[derive(Debug, Default)]
pub(crate) struct Route {
    /// `None` until the stream has been located.
    pub(crate) cluster_id: Option<String>,
    pub(crate) leader: Option<Arc<Node>>,
    /// The worker that ran the stream's shard at the last hint.
    pub(crate) worker: Option<WorkerHint>,
    replicas: Vec<Arc<Node>>,
}

impl Route {
    pub(crate) fn replace_nodes(&mut self, located: Self) {
        *self = Self { worker: self.worker, ..located };
    }

    pub(crate) fn is_led_by(&self, node: &Arc<Node>) -> bool {
        self.leader.as_ref().is_some_and(|leader| Arc::ptr_eq(leader, node))
    }
}

impl Router {
    pub(crate) fn new(
        addresses: Vec<Address>,
        tls: Option<Arc<ClientConfig>>,
        is_routing: bool,
        silence_time: Duration,
    ) -> Self {
        let endpoint = |address| Arc::new(Node::new(Pool::new(address, tls.clone()), None));
        let endpoints = addresses.into_iter().map(endpoint).collect();
        Self {
            endpoints,
            is_routing,
            silence_time,
            is_discovering: AtomicBool::new(false),
            has_level_5: AtomicBool::new(false),
            level_check: tokio::sync::Mutex::default(),
            tls,
            advertised: Mutex::default(),
            members: Mutex::default(),
            witness: Mutex::default(),
        }
    }

    /// Returns the route that `location` describes, and probes its nodes.
    pub(crate) fn route(&self, location: &LocateResponse) -> Route {
        let node = |address: &String| self.node(address, &location.cluster_id);
        let replicas = location.replicas.iter().take(REPLICAS_MAX).filter_map(node).collect();
        Route { cluster_id: Some(location.cluster_id.clone()), leader: node(&location.leader), worker: None, replicas }
    }

    /// Replaces the leader of `route` with the one at `address`.
    pub(crate) fn set_leader(&self, route: &mut Route, address: &str) {
        if let Some(leader) = route.cluster_id.as_ref().and_then(|cluster_id| self.node(address, cluster_id)) {
            route.leader = Some(leader);
        }
    }

    /// Remembers the nodes that `response` lists.
    pub(crate) fn set_members(&self, response: &PingResponse) {
        let addresses = response.nodes.iter().take(MEMBERS_MAX).filter(|address| self.endpoint(address).is_none());
        let members = addresses.filter_map(|address| self.advertised_node(address, &response.cluster_id)).collect();
        *lock(&self.members) = members;
    }

    /// Chooses a node that is up and not in `tried`, which is cleared once it has all of them.
    ///
    /// The order of preference is the leader, a recent witness, the configured endpoints, the stream's replicas, the
    /// listed members, and the other advertised nodes. If all are down, the result is the configured endpoint whose
    /// failure is oldest.
    pub(crate) fn choose(&self, route: &Route, tried: &mut Vec<Arc<Node>>) -> Arc<Node> {
        if let Some(leader) = route.leader.as_ref().filter(|leader| tried.is_empty() && leader.is_up()) {
            return Arc::clone(leader);
        }
        let witness = lock(&self.witness).clone().filter(|(_, at)| at.elapsed() < WITNESS_TIME).map(|(node, _)| node);
        let preferred = route.leader.iter().chain(&witness).chain(&self.endpoints).chain(&route.replicas);
        preferred.clone().for_each(probe_if_due);
        let members = lock(&self.members);
        if !tried.is_empty() || !preferred.clone().any(|node| node.is_up()) {
            members.iter().for_each(probe_if_due);
        }
        let advertised = lock(&self.advertised);
        let mut up = preferred.chain(members.iter()).chain(advertised.values()).filter(|node| node.is_up());
        let untried = up.clone().find(|node| !tried.iter().any(|tried| Arc::ptr_eq(tried, node)));
        let chosen = untried.or_else(|| {
            tried.clear();
            up.next().or_else(|| self.endpoints.iter().min_by_key(|node| node.down_since()))
        });
        Arc::clone(chosen.unwrap_or(&self.endpoints[0]))
    }

    /// Returns a few nodes other than `suspect`.
    pub(crate) fn witness_candidates(&self, suspect: &Arc<Node>) -> Vec<Arc<Node>> {
        let members = lock(&self.members);
        let is_other = |node: &&Arc<Node>| !Arc::ptr_eq(node, suspect);
        let endpoints = self.endpoints.iter().filter(is_other).take(CANDIDATES_MAX);
        endpoints.chain(members.iter().filter(is_other).take(CANDIDATES_MAX)).cloned().collect()
    }

    /// Returns the first node other than `suspect` that passes a probe within the silence time.
    pub(crate) async fn find_witness(&self, suspect: &Arc<Node>) -> Option<Arc<Node>> {
        let mut probes = FuturesUnordered::new();
        for node in self.witness_candidates(suspect) {
            probes.push(async move { probe(&node, self.silence_time).await.then_some(node) });
        }
        loop {
            if let Some(witness) = probes.next().await? {
                return Some(witness);
            }
        }
    }

    /// Prefers `witness` to the endpoints for a while, because one of them may be another name of the suspected node.
    pub(crate) fn prefer(&self, witness: Arc<Node>) {
        witness.confirm();
        *lock(&self.witness) = Some((witness, Instant::now()));
    }

    /// Returns the node at an advertised address, and probes it if necessary. Returns `None` to ignore the hint.
    fn node(&self, address: &str, cluster_id: &str) -> Option<Arc<Node>> {
        if !self.is_routing || address.is_empty() || cluster_id.is_empty() {
            return None;
        }
        let node = self.endpoint(address).cloned().or_else(|| self.advertised_node(address, cluster_id))?;
        probe_if_due(&node);
        Some(node)
    }

    fn endpoint(&self, address: &str) -> Option<&Arc<Node>> {
        self.endpoints.iter().find(|node| node.pool.address.authority == *address)
    }

    fn advertised_node(&self, address: &str, cluster_id: &str) -> Option<Arc<Node>> {
        let mut advertised = lock(&self.advertised);
        if let Some(node) = advertised.get(address).filter(|node| node.cluster_id.as_deref() == Some(cluster_id)) {
            return Some(Arc::clone(node));
        }
        if advertised.len() >= ADVERTISED_MAX {
            advertised.retain(|_, node| Arc::strong_count(node) > 1);
        }
        let parsed = Address::parse(address, self.tls.is_some()).filter(|_| advertised.len() < ADVERTISED_MAX)?;
        let node = Arc::new(Node::new(Pool::new(parsed, self.tls.clone()), Some(cluster_id.to_owned())));
        advertised.insert(address.to_owned(), Arc::clone(&node));
        Some(node)
    }
}

/// Calls `Ping` without credentials, on `connection` if that is given and open.
pub(crate) async fn ping(node: &Arc<Node>, connection: Option<&Connection>) -> Result<PingResponse> {
    let mut channel = Channel::new(vec![Arc::clone(node)], Arc::new(Token::NONE), HeaderMap::new());
    if let Some(connection) = connection {
        channel = channel.preferring(connection);
    }
    let response = Box::pin(RecordServiceClient::new(channel).ping(PingRequest::default())).await;
    response.map(tonic::Response::into_inner).map_err(|status| Error::from_status(&status))
}

fn probe_if_due(node: &Arc<Node>) {
    if !node.start_probe() {
        return;
    }
    let node = Arc::clone(node);
    tokio::spawn(async move { node.finish_probe(probe(&node, PROBE_TIMEOUT).await) });
}

/// Returns true if `node` responds in time, and belongs to the expected cluster.
async fn probe(node: &Arc<Node>, limit: Duration) -> bool {
    let Ok(Ok(response)) = timeout(limit, ping(node, None)).await else { return false };
    node.cluster_id.as_ref().is_none_or(|expected| *expected == response.cluster_id)
}

/// The number of endpoints, and of listed members, among which a witness is sought.
const CANDIDATES_MAX: usize = 3;
/// The time for which a witness is preferred.
const WITNESS_TIME: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// While streams refer to this many advertised addresses, further hints are ignored.
const ADVERTISED_MAX: usize = 1024;
const REPLICAS_MAX: usize = 8;
const MEMBERS_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    /// The tests never yield, so their probes are not sent.
    fn locate(endpoints: &[&str], is_routing: bool) -> (Router, Route) {
        let addresses = endpoints.iter().map(|address| Address::parse(address, false).unwrap()).collect();
        let router = Router::new(addresses, None, is_routing, Duration::from_secs(1));
        let leader = "leader:1".into();
        let replicas = vec!["replica:1".into()];
        let route = router.route(&LocateResponse { leader, replicas, cluster_id: "c".into(), ..<_>::default() });
        (router, route)
    }

    fn host(router: &Router, route: &Route) -> String {
        router.choose(route, &mut Vec::new()).pool.address.host().to_owned()
    }

    #[tokio::test]
    async fn hint_is_used_only_between_its_confirmation_and_its_failure() {
        let (router, route) = locate(&["a:1"], true);
        let leader = route.leader.clone().unwrap();
        assert_eq!(host(&router, &route), "a");
        leader.finish_probe(true);
        assert_eq!(host(&router, &route), "leader");
        leader.record_failure();
        leader.record_success();
        assert_eq!(host(&router, &route), "a");
    }

    #[tokio::test]
    async fn confirmed_replica_replaces_the_only_endpoint_for_all_calls() {
        let (router, route) = locate(&["a:1"], true);
        router.endpoints[0].record_failure();
        assert_eq!(host(&router, &route), "a");
        route.replicas[0].finish_probe(true);
        assert_eq!([host(&router, &route), host(&router, &Route::default())], ["replica", "replica"]);
    }

    #[tokio::test]
    async fn witness_precedes_the_endpoints_until_it_fails() {
        let (router, route) = locate(&["a:1"], true);
        router.prefer(Arc::clone(&route.replicas[0]));
        assert_eq!(host(&router, &route), "replica");
        route.replicas[0].record_failure();
        assert_eq!(host(&router, &route), "a");
    }

    #[tokio::test]
    async fn attempts_rotate_over_the_nodes_that_are_up() {
        let (router, route) = locate(&["a:1", "b:1", "c:1"], false);
        assert!(route.leader.is_none() && route.replicas.is_empty());
        router.endpoints[1].record_failure();
        let mut tried = Vec::new();
        for expected in ["a", "c", "a", "c"] {
            let node = router.choose(&route, &mut tried);
            assert_eq!(node.pool.address.host(), expected);
            tried.push(node);
        }
    }
}
