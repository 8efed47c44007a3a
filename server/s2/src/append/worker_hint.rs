//! Connection steering: the hint with which a gRPC client finds the worker of its shard
//! (docs/contributors/design/runtime.md#connection-steering).
//!
//! Only the leader knows that worker, and it changes when the leader or the replica moves. The hint is therefore part
//! of each acknowledgement that came from another worker.

use api::grpc::v1::WorkerHint;
use model::GroupId;
use node::worker::Worker;
use peers::steering::{ConnectionLoad, WorkerId};

/// Returns the worker on which an append to `group` would have been faster, if there is one.
pub(crate) fn worker_hint(worker: &Worker, group: GroupId, metered_bytes: u64) -> Option<WorkerHint> {
    let router = &worker.services.router;
    let shard_client = &worker.services.shard_client;
    if !worker.runs_shards || group.class_shard().is_some() || metered_bytes > METERED_BYTES_MAX {
        return None;
    }
    let WorkerId { index, workers_count } = worker.id;
    let host = router.try_shard(group)?.0 % workers_count;
    let is_leader = shard_client.peers().is_none_or(|peers| peers.leaders.leader_of(group) == Some(peers.me));
    // A hint costs another connection. Workers have similar numbers of them, so this one stands for all.
    let load =
        ConnectionLoad { count: worker.connections.open_count(), count_max: worker.connection_permits.capacity() };
    if host == index || !is_leader || !load.allows_steering() {
        return None;
    }
    worker.metrics.worker_hints_total.add(1);
    Some(WorkerHint { worker: host.into(), workers_count: workers_count.into() })
}

/// A larger append gains more from a second core, which receives it while the shard stores the previous one.
const METERED_BYTES_MAX: u64 = 16 << 10;
