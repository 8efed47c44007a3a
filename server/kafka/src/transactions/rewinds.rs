//! The driver of the [`RewindTask`], which ends the transactions that a restore or a recovery has left open
//! (docs/contributors/design/recovery.md#rewinds).
//!
//! A recovered group can also have lost changes to its partitions, so all topics are synced again first.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::event::Reply;
use engine::tasks::rewinds::{
    BasinPartitions, CHECK_INTERVAL_MS, Partition, RETRY_INTERVAL_MS, RewindRequest, RewindTask, RewindTicket,
};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use model::kafka::ErrorCode;
use model::{Failure, GroupId, Unavailable};
use node::auth::Access;
use node::service::Services;
use node::worker::Worker;
use registry::{AbortedPart, RewindReport};
use telemetry::clock::now_ms;

use crate::resync::resync_topics;

/// Ends the leftover transactions after each rewind, while this node leads group 0. Never returns.
pub(crate) async fn end_after_each_rewind(worker: Rc<Worker>) {
    let services = &worker.services;
    let mut task = RewindTask::new(services.router.routes().clone());
    let mut resynced_after = None;
    let mut pause_ms = CHECK_INTERVAL_MS;
    loop {
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        let term = services.router.leaders().term_if_local(GroupId::METADATA);
        let Some(rewinds) = task.observe(now_ms(), term, &services.router.map(), &handled_rewinds(services)) else {
            pause_ms = CHECK_INTERVAL_MS;
            continue;
        };
        pause_ms = RETRY_INTERVAL_MS;
        if resynced_after.as_ref() != Some(&rewinds) && !resync_after_recovery(services, &rewinds).await {
            continue;
        }
        resynced_after = Some(rewinds);
        match end_all(services, &mut task).await {
            Ok(()) => pause_ms = CHECK_INTERVAL_MS,
            Err(error) => tracing::warn!(?error, "cannot end all transactions after a restore or recovery; retrying"),
        }
    }
}

fn handled_rewinds(services: &Services) -> Arc<RewindReport> {
    Arc::clone(services.router.registry_view().rewind_report())
}

/// Syncs all topics again if a data group has been recovered. The reconciler itself notices a rewind of group 0.
///
/// Returns false if the call must be repeated.
async fn resync_after_recovery(services: &Services, rewinds: &[u64]) -> bool {
    if services.refresh_metadata(None).await.is_err() {
        return false;
    }
    let handled = handled_rewinds(services);
    let is_recovered = (0..).zip(rewinds).skip(1).any(|(group, rewind)| *rewind != handled.rewind_of(group));
    !is_recovered || resync_topics(services, |_| true).await
}

/// Makes one attempt for all basins.
async fn end_all(services: &Services, task: &mut RewindTask) -> Result<(), ErrorCode> {
    services.refresh_metadata(None).await.map_err(|_| ErrorCode::CoordinatorNotAvailable)?;
    task.begin(&handled_rewinds(services), partitions_by_basin(services));
    let mut in_flight = FuturesUnordered::new();
    loop {
        while let Some(request) = task.next_request() {
            in_flight.push(send(services, request));
        }
        let Some((ticket, result)) = in_flight.next().await else { return task.failure().map_or(Ok(()), Err) };
        task.on_reply(ticket, result).iter().for_each(log_abort);
    }
}

async fn send(services: &Services, request: RewindRequest) -> (RewindTicket, Result<Reply, Failure>) {
    let RewindRequest { ticket, op, is_local } = request;
    let reply = async move {
        let client = services.shard_client.authorized(&Access::INTERNAL);
        if is_local { client.request_here(op).await } else { client.request(op).await }
    };
    let result = tokio::time::timeout(REQUEST_TIME_MAX, reply).await;
    (ticket, result.unwrap_or(Err(Unavailable::LeaderUnreachable.into())))
}

fn partitions_by_basin(services: &Services) -> Vec<BasinPartitions> {
    let router = &services.router;
    let topics: Vec<_> = router.registry_view().all_topics().cloned().collect();
    let mut by_basin = BTreeMap::new();
    for topic in topics {
        let Some(basin) = router.basins().get_by_id(topic.basin) else { continue };
        let empty = || BasinPartitions { id: basin.id, name: basin.name.clone(), partitions: BTreeMap::new() };
        let partitions = &mut by_basin.entry(basin.id).or_insert_with(empty).partitions;
        for index in 0..topic.partitions_count {
            let target = router.target(&basin, topic.stream(index));
            let is_in_class = topic.class_group(index).is_some();
            partitions.insert((topic.id, index), Partition { topic: topic.name.clone(), target, is_in_class });
        }
    }
    by_basin.into_values().collect()
}

fn log_abort(part: &AbortedPart) {
    tracing::warn!(
        basin = part.basin,
        transactional_id = part.transactional_id,
        producer_id = part.producer_id,
        participant = part.participant,
        first_offset = part.first_offset,
        reason = "restore or recovery",
        "aborted a transaction in one partition or consumer group"
    );
}

const REQUEST_TIME_MAX: Duration = Duration::from_secs(20);
