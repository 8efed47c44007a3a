//! Leader routing, as the official clients do it: `Locate` names a stream's leader, and `Ping` confirms its address.
//!
//! A stream is located when its load starts. If its leader changes after that, the former leader forwards the
//! requests. An address that is not confirmed gets neither requests nor credentials, and the endpoint forwards instead.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::connection::SharedConnection;
use super::endpoint::{ClusterNodes, Endpoint};
use super::error::{ClientError, Result};
use super::rpc::RpcConnection;
use super::target::Target;

impl ClusterNodes {
    /// Probes the nodes that `endpoint` lists. Returns `None` for a single server.
    pub(crate) async fn discover(endpoint: &Endpoint) -> Result<Option<Arc<Self>>> {
        let seed = RpcConnection::new(endpoint);
        let cluster_id = with_timeout(seed.ping(false)).await?.cluster_id;
        if cluster_id.is_empty() {
            return Ok(None);
        }
        let nodes = Self { cluster_id, seed: endpoint.clone(), probed: Mutex::default() };
        // The list only keeps the probes out of the measurements. The first scenario reports invalid credentials.
        let listed = with_timeout(seed.ping(true)).await.unwrap_or_default().nodes;
        join_all(listed.iter().take(NODES_MAX).map(|address| nodes.find(address))).await;
        Ok(Some(Arc::new(nodes)))
    }

    /// Returns the addresses that are not used, each with the reason.
    pub(crate) fn unreachable(&self) -> Vec<String> {
        let probed = self.probed();
        probed.iter().filter_map(|(address, node)| Some(format!("{address} ({})", node.as_ref().err()?))).collect()
    }

    /// Returns the node at an advertised address, which is empty if the node advertises none.
    async fn find(&self, address: &str) -> Option<Endpoint> {
        if let Some(known) = self.probed().get(address) {
            return known.as_ref().ok().cloned();
        }
        if address.is_empty() || self.probed().len() >= NODES_MAX {
            return None;
        }
        let node = self.probe(address).await.map_err(|error| format!("{error:#}"));
        self.probed().insert(address.to_owned(), node.clone());
        node.ok()
    }

    async fn probe(&self, address: &str) -> anyhow::Result<Endpoint> {
        let anonymous = self.seed.of_leader(address)?;
        let response = with_timeout(RpcConnection::new(&anonymous).ping(false)).await?;
        anyhow::ensure!(response.cluster_id == self.cluster_id, "it belongs to another cluster");
        anonymous.with_token(self.seed.token())
    }

    fn probed(&self) -> MutexGuard<'_, BTreeMap<String, Result<Endpoint, String>>> {
        self.probed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Connections to the leaders of streams. Each node gets at most one for gRPC, and one for s2s.
#[derive(Debug)]
pub(crate) struct LeaderConnections {
    endpoint: Endpoint,
    seed: RpcConnection,
    /// The keys are the addresses of the nodes.
    rpc: RefCell<HashMap<String, RpcConnection>>,
    s2s: RefCell<HashMap<String, SharedConnection>>,
}

impl LeaderConnections {
    /// Creates the set. Each connection is opened when it is first needed.
    pub(crate) fn new(endpoint: &Endpoint) -> Self {
        let seed = RpcConnection::new(endpoint);
        Self { endpoint: endpoint.clone(), seed, rpc: RefCell::default(), s2s: RefCell::default() }
    }

    /// Returns an open gRPC connection to the leader of `target`.
    pub(crate) async fn rpc(&self, target: &Target) -> Result<RpcConnection> {
        let connection = match self.find_leader(target).await? {
            Some(leader) => {
                let mut open = self.rpc.borrow_mut();
                open.entry(leader.authority.clone()).or_insert_with(|| RpcConnection::new(&leader)).clone()
            }
            None => self.seed.clone(),
        };
        connection.connect().await?;
        Ok(connection)
    }

    /// Returns the leader of `target`, and an HTTP/2 connection to it.
    pub(crate) async fn s2s(&self, target: &Target) -> Result<(Endpoint, SharedConnection)> {
        let leader = self.find_leader(target).await?.unwrap_or_else(|| self.endpoint.clone());
        if let Some(connection) = self.s2s.borrow().get(&leader.authority) {
            return Ok((leader.clone(), connection.clone()));
        }
        let connection = SharedConnection::open(&leader).await?;
        self.s2s.borrow_mut().insert(leader.authority.clone(), connection.clone());
        Ok((leader, connection))
    }

    /// Returns `None` if requests must go to the endpoint. In a cluster, this creates a missing stream.
    async fn find_leader(&self, target: &Target) -> Result<Option<Endpoint>> {
        let Some(nodes) = &self.endpoint.cluster else { return Ok(None) };
        let location = self.seed.locate(target).await?;
        Ok(nodes.find(&location.leader).await)
    }
}

async fn with_timeout<T>(call: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(PING_TIMEOUT, call).await.unwrap_or(Err(ClientError::TimedOut))
}

const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Advertised addresses beyond this number are ignored.
const NODES_MAX: usize = 1024;
