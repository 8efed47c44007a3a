//! Node discovery: a background task that keeps the client's list of nodes current.
//!
//! A session learns nothing about the cluster while it works. Without this task, a client would know only removed nodes
//! after all nodes have been exchanged.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::HeaderMap;

use crate::caller::{Caller, Idempotency};
use crate::config::Token;
use crate::proto::PingRequest;
use crate::proto::record_service_client::RecordServiceClient;
use crate::router::Router;

/// Starts the task, unless it is running. It ends with the client, or when it finds a single server.
pub(crate) fn start(caller: &Caller) {
    if caller.router.is_routing && !caller.router.is_discovering.swap(true, Ordering::Relaxed) {
        tokio::spawn(run(Arc::downgrade(&caller.router), Arc::clone(&caller.token)));
    }
}

async fn run(router: Weak<Router>, token: Arc<Token>) {
    while let Some(router) = router.upgrade() {
        if !refresh(router, Arc::clone(&token)).await {
            return;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Requests the list of nodes from one node, without retries. Returns false if it is a single server.
async fn refresh(router: Arc<Router>, token: Arc<Token>) -> bool {
    let caller = Caller {
        router,
        token,
        retry_time: Duration::ZERO,
        route: Arc::default(),
        streams: Arc::default(),
        multiplexer: Arc::default(),
        admission: Arc::default(),
        headers: HeaderMap::new(),
        on_retry: None,
        observer: None,
    };
    let mut attempts = caller.attempts(Idempotency::ReadOnly).with_timeout(TIMEOUT);
    let rpc = |channel, request| async move { RecordServiceClient::new(channel).ping(request).await };
    match attempts.call(PingRequest { list_nodes: true }, rpc).await {
        Ok(response) if response.cluster_id.is_empty() => {
            caller.router.is_discovering.store(false, Ordering::Relaxed);
            return false;
        }
        Ok(response) => caller.router.set_members(&response),
        Err(error) => tracing::debug!(%error, "cannot list the nodes"),
    }
    true
}

const INTERVAL: Duration = Duration::from_secs(5);
/// Generous, because a timeout also makes other calls avoid the node.
const TIMEOUT: Duration = Duration::from_secs(10);
