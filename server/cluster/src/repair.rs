//! The server's half of `millrace cluster scrub` and `millrace cluster mark-lost`. A single server accepts both.

use model::{BasinName, Failure, NodeId, Principal, StreamName};
use node::audit::Change;
use node::auth::Access;
use node::worker::Worker;
use peers::call::{CallError, CallResult, Done, Scrub, ScrubProgress};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::finalization::call_member;

/// Requests the progress of a node's scrubber.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ScrubNode {
    /// The member, or `None` for the receiving node, which may be a single server.
    pub node: Option<NodeId>,
    /// If true, the node first starts a pass.
    pub starts: bool,
}

/// Gives up records that have no intact copy. A single server accepts it too.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MarkRecordsLost {
    /// The name of the basin.
    pub basin: String,
    /// The name of the stream.
    pub stream: String,
    /// The first record.
    pub first_seq_num: u64,
    /// The last record.
    pub last_seq_num: u64,
    /// The members that need not confirm that they lack the records.
    pub gone: Vec<NodeId>,
}

/// Passes the request to its node, and records the start of a pass in the audit log.
pub(crate) async fn scrub(worker: &Worker, access: &Access, request: &ScrubNode) -> CallResult<ScrubProgress> {
    let ScrubNode { node, starts } = *request;
    let member = worker.services.shard_client.peers().zip(node);
    let name = member.map(|(peers, node)| peers.map().node_name(node));
    let record = starts.then(|| {
        let record = Change::new("start-scrub", vec![json!({ "details": { "node": name } })]);
        record.by(access.principal().map(Principal::as_str), access.source()).admit(access.holder())
    });
    let record = record.transpose().map_err(call_error)?;
    let progress = match member.filter(|(peers, node)| *node != peers.me) {
        Some((peers, node)) => call_member(peers, node, Scrub { starts })
            .await
            .map_err(|error| CallError::Rejected(format!("it is down ({error:#})"))),
        None => scrub_locally(worker, starts).await,
    };
    record.into_iter().for_each(|record| record.finish(progress.is_ok()));
    progress
}

pub(crate) async fn scrub_locally(worker: &Worker, starts: bool) -> CallResult<ScrubProgress> {
    let shards = || worker.services.router.online_shards().into_iter().map(|shard| worker.health.shard(shard));
    let last_started_ms = shards().map(|stats| stats.scrub.started_ms.max(stats.scrub.verified_ms)).max().unwrap_or(0);
    if starts {
        worker.services.start_scrub().await.map_err(call_error)?;
    }
    // The shard of a storage class has no time of its last pass after a change of its owner.
    let all = || shards().chain(worker.health.classes().into_iter().map(|(_, stats)| stats));
    Ok(ScrubProgress {
        last_started_ms,
        verified_ms: shards().map(|stats| stats.scrub.verified_ms).min().unwrap_or(0),
        is_running: all().any(|stats| stats.scrub.started_ms != 0),
        remaining_bytes: all().map(|stats| stats.scrub.remaining_bytes).sum(),
        unrepaired_count: all()
            .map(|it| it.unrepaired_ranges_count + it.unrepaired_chunks_count + it.tables_corrupt_count)
            .sum(),
    })
}

pub(crate) async fn mark_lost(worker: &Worker, access: &Access, request: &MarkRecordsLost) -> CallResult<Done> {
    let MarkRecordsLost { basin, stream, first_seq_num, last_seq_num, gone } = request;
    let basin = BasinName::try_from(basin.as_str()).map_err(|error| CallError::rejected(error.into()))?;
    let stream = StreamName::try_from(stream.as_str()).map_err(|error| CallError::rejected(error.into()))?;
    let seq_nums = *first_seq_num..last_seq_num.saturating_add(1);
    worker.services.mark_lost(access, &basin, stream, seq_nums, gone.clone()).await.map_err(call_error)?;
    Ok(Done {})
}

fn call_error(failure: Failure) -> CallError {
    if let Failure::Unavailable(reason) = failure {
        CallError::Unavailable(reason.to_string())
    } else {
        CallError::Rejected(failure.to_string())
    }
}
