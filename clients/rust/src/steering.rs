//! Connection steering: opens a connection to the worker that runs a stream's shard, which saves two thread switches.
//!
//! The source port selects the worker. The connection is opened in the background, and is used only after it has
//! responded to a `Ping`. If it cannot be opened, calls continue on the node's other connections.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::node::Node;
use crate::proto::WorkerHint;
use crate::router::ping;

/// Starts to connect to a worker of `node`, unless that was done recently or the node has enough connections.
pub(crate) fn connect_if_due(node: &Arc<Node>, worker: WorkerHint) {
    if node.pool.start_steering(worker) {
        tokio::spawn(timeout(TIMEOUT, connect(Arc::clone(node), worker)));
    }
}

async fn connect(node: Arc<Node>, worker: WorkerHint) {
    let Ok(connection) = node.pool.open_new(Some(worker)).await else { return };
    if ping(&node, Some(&connection)).await.is_ok() {
        node.pool.finish_steering(worker, connection);
    }
}

const TIMEOUT: Duration = Duration::from_secs(5);
