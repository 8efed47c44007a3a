//! The driver of the [`ConsumerReconciler`]. It runs on every node, but works only while the node leads the metadata
//! group. It also publishes the lag metrics.

use std::time::Duration;

use engine::event::{Op, Reply};
use engine::tasks::consumer_reconciler::ConsumerReconciler;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use model::{Failure, GroupId, Unavailable};
use telemetry::metrics::consumers::{ConsumerSample, LatestConsumers};
use tokio::time::{sleep, timeout};

use crate::auth::Access;
use crate::service::Services;

impl Services {
    /// Keeps the consumers in all groups equal to their definitions, and publishes their lag. Never returns.
    pub async fn run_consumer_reconciler(&self, metrics: &LatestConsumers) {
        let mut changes = self.router.cluster_changes();
        loop {
            changes.mark_unchanged();
            // A new leader must first apply the entries of its predecessor.
            if let Some(term) = self.metadata_term()
                && self.refresh_metadata(None).await.is_ok()
            {
                self.reconcile_consumers(term, metrics).await;
                metrics.publish(Vec::new());
            }
            let _ = timeout(CHECK_INTERVAL, changes.changed()).await;
        }
    }

    /// Runs the reconciler until `term` ends.
    async fn reconcile_consumers(&self, term: u64, metrics: &LatestConsumers) {
        let mut reconciler = ConsumerReconciler::new(term);
        let mut changes = self.router.cluster_changes();
        let mut in_flight = FuturesUnordered::new();
        let mut samples = SampleSchedule::default();
        let clock_ms = || self.shard_client.now_us() / 1000;
        while self.metadata_term() == Some(term) {
            changes.mark_unchanged();
            let now_ms = clock_ms();
            let groups = self.subscription_groups();
            let requests = reconciler.poll(now_ms, &self.router.registry_view(), &groups);
            in_flight.extend(requests.into_iter().map(|(lane, op)| self.send_for_lane(lane, op)));
            if samples.take_due(now_ms, reconciler.is_idle()) {
                metrics.publish(self.sample_consumers(&reconciler));
            }
            let pause = reconciler.next_deadline_ms(now_ms).map(|at_ms| Duration::from_millis(at_ms - now_ms));
            let mut reply = tokio::select! {
                Some(reply) = in_flight.next() => Some(reply),
                _ = changes.changed() => None,
                () = sleep(pause.unwrap_or(CHECK_INTERVAL).min(CHECK_INTERVAL)) => None,
            };
            while let Some((lane, result)) = reply {
                reconciler.on_reply(clock_ms(), &self.router.registry_view(), lane, result);
                samples.is_outdated = true;
                reply = in_flight.next().now_or_never().flatten();
            }
        }
    }

    async fn send_for_lane(&self, lane: GroupId, op: Op) -> (GroupId, Result<Reply, Failure>) {
        let reply = timeout(REQUEST_TIME_MAX, self.shard_client.authorized(&Access::INTERNAL).request(op)).await;
        (lane, reply.unwrap_or(Err(Unavailable::LeaderUnreachable.into())))
    }

    fn sample_consumers(&self, reconciler: &ConsumerReconciler) -> Vec<ConsumerSample> {
        let consumers: Vec<_> = self.router.registry_view().all_consumers().cloned().collect();
        let samples = consumers.iter().filter(|consumer| !consumer.is_deleting()).filter_map(|consumer| {
            let basin = self.router.basins().get_by_id(consumer.basin).filter(|it| it.deleted_at_ms.is_none())?;
            Some(ConsumerSample {
                basin: basin.name.clone(),
                name: consumer.name.clone(),
                lag: reconciler.lag(consumer.key()),
            })
        });
        samples.collect()
    }

    fn metadata_term(&self) -> Option<u64> {
        self.router.leaders().term_if_local(GroupId::METADATA)
    }
}

/// Limits how often the lag is summed, which takes time for each pair of a consumer and a group.
#[derive(Default)]
struct SampleSchedule {
    is_outdated: bool,
    /// The time of the latest sample, or of the latest check without anything new.
    current_at_ms: u64,
}

impl SampleSchedule {
    /// Returns true if a sample must be taken now. It briefly waits for the listings in flight.
    const fn take_due(&mut self, now_ms: u64, is_idle: bool) -> bool {
        let delay_ms = if is_idle { SAMPLE_DELAY_MS } else { 5 * SAMPLE_DELAY_MS };
        let is_due = self.is_outdated && now_ms >= self.current_at_ms + delay_ms;
        if is_due || !self.is_outdated {
            self.is_outdated = false;
            self.current_at_ms = now_ms;
        }
        is_due
    }
}

/// Nothing signals a change of leader or a new class shard, so they are checked at this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
/// The least time between two samples of the lag.
const SAMPLE_DELAY_MS: u64 = 1_000;
