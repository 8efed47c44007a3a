//! The reconciler, which brings the streams of partitions up to date with their topics.
//!
//! It runs on every node, but works only while the node leads the metadata group. It executes the [`SyncPlan`] of each
//! changed topic with ordinary routed requests, and keeps no state that a successor would need.
//!
//! Each partition is stored as one stream. Syncing a topic creates, reconfigures or deletes those streams.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use coordinators::transactions::{Participant, TransactionState};
use engine::call::{self, Call};
use engine::event::{BasinInfo, Op, ProducersAction};
use futures_util::future::join_all;
use model::kafka::{ErrorCode, ProducerEpoch, TopicId};
use model::lineage::{needs_renewal, restores_between};
use model::{Failure, GroupId, Rejected, Unavailable};
use node::auth::Access;
use node::service::Services;
use node::worker::Worker;
use registry::{PartitionAction, SyncPlan, Topic};
use telemetry::task;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::resync::resync_topics;
use super::transactions::coordinator::find_unfinished;

/// Runs the reconciler. Never returns.
pub(crate) async fn run_reconciler(worker: Rc<Worker>) {
    let services = &worker.services;
    let schedule = Rc::new(Schedule::default());
    let mut changes = services.router.cluster_changes();
    let mut prepared_term = None;
    loop {
        changes.mark_unchanged();
        let has_work = services.router.registry_view().unsynced_topics().next().is_some();
        if let Some(term) = leader_term(services) {
            if prepared_term != Some(term) && prepare_term(services, term).await {
                prepared_term = Some(term);
            }
            if prepared_term == Some(term) {
                schedule.start_topics(&worker, term);
            }
        }
        // Nothing signals a change of leader or the end of a pause.
        tokio::select! {
            _ = changes.changed() => {}
            () = schedule.finished.notified() => {}
            () = tokio::time::sleep(if has_work { RETRY_INTERVAL } else { IDLE_INTERVAL }) => {}
        }
    }
}

/// The topics that are in progress, or that wait after a failure.
#[derive(Default)]
struct Schedule {
    running: RefCell<BTreeSet<TopicId>>,
    /// The sum of [`concurrency`] over the running topics.
    requests_count: Cell<u32>,
    /// The revisions that failed, each with the time of its next attempt.
    paused: RefCell<BTreeMap<(TopicId, u64), Instant>>,
    finished: Notify,
}

impl Schedule {
    /// Starts work on the oldest changes, as far as the limit on requests allows.
    fn start_topics(self: &Rc<Self>, worker: &Rc<Worker>, term: u64) {
        let now = Instant::now();
        self.paused.borrow_mut().retain(|_, until| *until > now);
        for topic in worker.services.router.registry_view().unsynced_topics() {
            if self.requests_count.get() >= REQUESTS_MAX {
                break;
            }
            if !self.paused.borrow().contains_key(&(topic.id, topic.revision))
                && self.running.borrow_mut().insert(topic.id)
            {
                self.requests_count.set(self.requests_count.get() + concurrency(topic));
                task::spawn(
                    "topic reconciliation",
                    Rc::clone(self).run_topic(Rc::clone(worker), Arc::clone(topic), term),
                );
            }
        }
    }

    async fn run_topic(self: Rc<Self>, worker: Rc<Worker>, topic: Arc<Topic>, term: u64) {
        if let Err(failure) = sync_topic(&worker.services, &topic, term).await {
            tracing::debug!(topic = %topic.name, error = %failure, "cannot update a topic; will retry");
            let pause = if is_transient(&failure) { TRANSIENT_PAUSE } else { REFUSED_PAUSE };
            self.paused.borrow_mut().insert((topic.id, topic.revision), Instant::now() + pause);
        }
        self.running.borrow_mut().remove(&topic.id);
        self.requests_count.set(self.requests_count.get() - concurrency(&topic));
        self.finished.notify_one();
    }
}

/// Catches up with the previous leader, and schedules the topics that were last synced before a restore from the tier.
/// A restore can recover a topic's metadata and its streams from different points in time, so they may disagree.
///
/// Returns false if the call must be repeated.
async fn prepare_term(services: &Services, term: u64) -> bool {
    if services.refresh_metadata(None).await.is_err() {
        return false;
    }
    let is_stale = |topic: &Topic| {
        let synced = topic.synced_term;
        synced > 0 && (restores_between(synced, term) > 0 || needs_renewal(synced, term))
    };
    resync_topics(services, is_stale).await
}

/// Applies one revision to all partitions, and reports the result to the registry.
async fn sync_topic(services: &Services, topic: &Arc<Topic>, term: u64) -> Result<(), Failure> {
    let basin = services.router.basins().get_by_id(topic.basin).ok_or(Unavailable::Conflict)?;
    let plan = RefCell::new(SyncPlan::new(Arc::clone(topic)));
    let next = Cell::new(0);
    let sync_remaining = || async {
        while next.get() < topic.partitions_count {
            let partition = next.replace(next.get() + 1);
            let action = plan.borrow().action(partition);
            let result = sync_partition(services, &basin, topic, partition, &action, term).await;
            let group = result.inspect_err(|_| next.set(topic.partitions_count)).map_err(|error| (partition, error))?;
            plan.borrow_mut().record_partition_group(partition, group);
        }
        Ok::<_, (u32, Failure)>(())
    };
    let results = join_all((0..concurrency(topic)).map(|_| sync_remaining())).await;
    let Some((partition, failure)) = results.into_iter().find_map(Result::err) else {
        return services.registry_request(plan.into_inner().finish(term)).await.map(drop);
    };
    if !is_transient(&failure) && topic.failure.is_none() {
        let basin = &basin.name;
        let stream = topic.stream(partition);
        tracing::warn!(%basin, topic = %topic.name, %stream, error = %failure, "cannot update a partition");
        services.registry_request(plan.into_inner().fail(format!("stream `{stream}`: {failure}"))).await?;
    }
    Err(failure)
}

/// Sends the action to one partition, retrying for a while. Returns the group that holds its stream.
async fn sync_partition(
    services: &Services,
    basin: &BasinInfo,
    topic: &Topic,
    partition: u32,
    action: &PartitionAction,
    term: u64,
) -> Result<GroupId, Failure> {
    let mut target = services.router.target(basin, topic.stream(partition));
    target.holder = topic.holder;
    let deadline = Instant::now() + PARTITION_RETRY_TIME;
    while leader_term(services) == Some(term) {
        let op = Op::SyncPartition { target: target.clone(), action: Box::new(action.clone()) };
        let reply = services.shard_client.authorized(&Access::INTERNAL).request_and_locate(op);
        match tokio::time::timeout(REQUEST_TIME_MAX, reply).await.unwrap_or(Err(Unavailable::LeaderUnreachable.into()))
        {
            Ok((_, location)) => return Ok(location.redirect(target).group),
            Err(Failure::Rejected(Rejected::StreamNotFound(..) | Rejected::StreamDeleting(..)))
                if topic.is_deleting =>
            {
                return Ok(target.group);
            }
            Err(Failure::Rejected(Rejected::Kafka(ErrorCode::ConcurrentTransactions))) => {
                if Instant::now() >= deadline {
                    return Err(Unavailable::Conflict.into());
                }
                // The next attempt shows whether a transaction remains.
                _ = abort_transactions(services, basin, topic, partition).await;
            }
            Err(failure) if is_transient(&failure) && Instant::now() < deadline => {}
            Err(failure) => return Err(failure),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Err(Unavailable::NotLeader.into())
}

/// Aborts the open transactions of one partition.
///
/// If the topic is being deleted, the producers and their coordinators can still be active. A committed transaction is
/// then left to its coordinator. The others are aborted with a higher epoch, so that a producer cannot write the rest
/// of its transaction to the partition and commit only that part.
async fn abort_transactions(
    services: &Services,
    basin: &BasinInfo,
    topic: &Topic,
    partition: u32,
) -> Result<(), Failure> {
    let target = services.router.target(basin, topic.stream(partition));
    let producers = request(services, call::DescribeProducers { target: target.clone(), topic_id: topic.id }).await?;
    let participant = Participant::Partition { topic_id: topic.id, index: partition };
    for mut producer in producers.iter().filter(|status| status.open_offset.is_some()).map(|status| status.producer) {
        if topic.is_deleting {
            if may_be_committed(services, basin, producer, &participant).await {
                continue;
            }
            producer = producer.bumped();
        }
        let abort = ProducersAction::Abort { producer, opened_before: u64::MAX };
        request(services, Op::producers(target.clone(), topic.id, abort)).await?;
        let reason = if topic.is_deleting { "topic deleted" } else { "restore" };
        tracing::info!(basin = %basin.name, topic = %topic.name, partition, producer_id = producer.id, reason,
            "aborted a transaction in one partition");
    }
    Ok(())
}

/// Sends a request with the server's own permissions, and waits for at most [`REQUEST_TIME_MAX`].
async fn request<C: Call>(services: &Services, call: C) -> Result<C::Output, Failure> {
    let reply = services.shard_client.authorized(&Access::INTERNAL).request(call);
    tokio::time::timeout(REQUEST_TIME_MAX, reply).await.unwrap_or(Err(Unavailable::LeaderUnreachable.into()))
}

/// Returns true if the producer's transaction is committed and its marker for the partition is still pending.
///
/// It also returns true if a coordinator is unavailable, because the outcome of the transaction is then unknown.
async fn may_be_committed(
    services: &Services,
    basin: &BasinInfo,
    producer: ProducerEpoch,
    partition: &Participant,
) -> bool {
    let found = find_unfinished(services, &Access::INTERNAL, basin.id, producer, partition).await;
    found.map_or(true, |found| found.is_some_and(|found| found.state == TransactionState::PrepareCommit))
}

fn leader_term(services: &Services) -> Option<u64> {
    services.router.leaders().term_if_local(GroupId::METADATA)
}

/// Returns true if a failure can end without an operator. The name of a deleted stream is free after about a second.
const fn is_transient(failure: &Failure) -> bool {
    matches!(failure, Failure::Unavailable(_) | Failure::Rejected(Rejected::StreamDeleting(..)))
}

/// Returns the number of requests that a topic keeps in flight.
fn concurrency(topic: &Topic) -> u32 {
    topic.partitions_count.min(TOPIC_REQUESTS_MAX)
}

/// The number of requests in flight at which no further topic starts, and the maximum for one topic.
const REQUESTS_MAX: u32 = 256;
const TOPIC_REQUESTS_MAX: u32 = 128;
const REQUEST_TIME_MAX: Duration = Duration::from_secs(20);
/// The time after which a failing partition ends the attempt, so that other topics get a turn.
const PARTITION_RETRY_TIME: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The pauses of a topic after a transient failure and after a refusal.
const TRANSIENT_PAUSE: Duration = Duration::from_millis(250);
const REFUSED_PAUSE: Duration = Duration::from_secs(10);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
