//! Each holder's fixed share of a worker's requests to groups, for named consumers and expensive reports.
//!
//! One commit or query of the lag becomes a request to each of many groups, so a few clients could take all of the
//! worker's slots. Each pair of a holder and a group therefore has a semaphore. A holder waits only for itself, and an
//! unavailable group holds only its own permits.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use engine::call::Call;
use engine::event::{ConsumerAction, Op};
use model::{BasinId, Failure, GroupId, Holder, Unavailable};
use telemetry::task;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

use super::{AuthorizedClient, ShardClient};

/// The semaphores of one worker. Each exists while a request holds or awaits one of its permits.
#[derive(Default)]
pub(super) struct HolderPermits(RefCell<HashMap<(Holder, Queue), Weak<Semaphore>>>);

/// The requests of one holder that wait for each other.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Queue {
    /// The commits, seeks and queries for a group.
    Requests(GroupId),
    /// The heartbeats for a group. Behind slow commits, they would be late, and their members would expire.
    Heartbeats(GroupId),
    /// The starts of subscriptions.
    Starts,
    Shared(SharedQueue),
}

/// A queue for expensive reports, in which all clients wait in the order of their arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SharedQueue {
    /// The large responses of the Kafka protocol.
    KafkaResponses,
    /// The listings and descriptions of Kafka resources in the admin API.
    KafkaInspections,
    /// The lookups in the schema registry.
    Schemas,
    /// The queries for usage metrics.
    Usage,
}

impl AuthorizedClient<'_> {
    /// Like [`AuthorizedClient::request`], within the client's share of the requests to `group` for `basin`.
    /// The caller must have a timeout.
    pub(crate) async fn request_in_share<C: Call>(
        self,
        basin: BasinId,
        group: GroupId,
        call: C,
    ) -> Result<C::Output, Failure> {
        let op = call.into_op();
        let state = &self.client.0;
        let permits_count = if group.is_class_group() {
            CLASS_REQUESTS_MAX
        } else {
            (DATA_REQUESTS_MAX / state.router.data_groups().count().max(1)).max(GROUP_REQUESTS_MIN)
        };
        let holder = self.access.holder().principal_or_basin(basin);
        let queue = if is_heartbeat(&op) { Queue::Heartbeats(group) } else { Queue::Requests(group) };
        let permit = state.permits.acquire(holder, queue, permits_count).await;
        let client = self.client.clone();
        let access = self.access.clone();
        run_with_permit(permit, async move { client.authorized(&access).request_op(op).await }).await.map(C::output_of)
    }
}

impl ShardClient {
    /// Waits for the one place that `holder` has in `queue` on this worker. The holders thus take turns.
    pub async fn place_in(&self, queue: SharedQueue, holder: Holder) -> OwnedSemaphorePermit {
        self.0.permits.acquire(holder, Queue::Shared(queue), 1).await
    }

    /// Waits until `holder` may start a subscription, which sends requests to every group.
    ///
    /// # Errors
    /// `Busy` after a timeout.
    pub async fn admit_subscription(&self, holder: Holder) -> Result<(), Failure> {
        self.0.permits.admit_subscription(holder).await
    }
}

impl HolderPermits {
    async fn admit_subscription(&self, holder: Holder) -> Result<(), Failure> {
        let acquired = timeout(START_WAIT_MAX, self.acquire(holder, Queue::Starts, STARTS_PER_INTERVAL_MAX)).await;
        let permit = acquired.map_err(|_| Unavailable::Busy { retry_after_ms: START_RETRY_AFTER_MS })?;
        task::spawn("subscription permit", async move {
            sleep(START_INTERVAL).await;
            drop(permit);
        });
        Ok(())
    }

    /// Waits for one of `permits_count` permits, in the order of arrival.
    async fn acquire(&self, holder: Holder, queue: Queue, permits_count: usize) -> OwnedSemaphorePermit {
        let semaphore = self.semaphore(holder, queue, permits_count);
        semaphore.acquire_owned().await.expect("the semaphore is never closed")
    }

    fn semaphore(&self, holder: Holder, queue: Queue, permits_count: usize) -> Arc<Semaphore> {
        let mut semaphores = self.0.borrow_mut();
        if let Some(semaphore) = semaphores.get(&(holder, queue)).and_then(Weak::upgrade) {
            return semaphore;
        }
        if semaphores.len() == semaphores.capacity() {
            // The reserve makes the cost of this scan constant for each insertion.
            semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
            let live_count = semaphores.len();
            semaphores.reserve(live_count);
        }
        let semaphore = Arc::new(Semaphore::new(permits_count));
        semaphores.insert((holder, queue), Arc::downgrade(&semaphore));
        semaphore
    }
}

fn is_heartbeat(op: &Op) -> bool {
    let Op::Consumer(request) = op else { return false };
    matches!(request.action, ConsumerAction::Heartbeat { .. } | ConsumerAction::Leave(_))
}

/// Runs `request` to its end even if the caller stops waiting, because its slot also stays taken until the reply.
async fn run_with_permit<T: 'static>(permit: OwnedSemaphorePermit, request: impl Future<Output = T> + 'static) -> T {
    let task = task::spawn("request with a permit", async move {
        let _permit = permit;
        request.await
    });
    task.await.expect("a request does not panic")
}

/// The outstanding requests of a holder, which are divided equally among the data groups.
const DATA_REQUESTS_MAX: usize = 1024;
const GROUP_REQUESTS_MIN: usize = 2;
/// The outstanding requests of a holder to one class shard, where each commit waits for a write to the bucket.
const CLASS_REQUESTS_MAX: usize = 128;
/// The subscriptions that a holder can start in any [`START_INTERVAL`].
const STARTS_PER_INTERVAL_MAX: usize = 10;
const START_INTERVAL: Duration = Duration::from_millis(200);
/// Together with the 5 s for which a session waits for its groups, this stays below the 10 s that clients allow.
const START_WAIT_MAX: Duration = Duration::from_millis(1900);
const START_RETRY_AFTER_MS: u32 = 1000;

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::join_all;
    use tokio::task::LocalSet;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_request_delays_only_its_own_holder_and_group_until_its_reply() {
        let shares = HolderPermits::default();
        let is_free =
            |holder, group| shares.acquire(Holder(holder), Queue::Requests(GroupId(group)), 1).now_or_never().is_some();
        let test = async {
            let permit = shares.acquire(Holder(1), Queue::Requests(GroupId(1)), 1).await;
            let request = run_with_permit(permit, sleep(Duration::from_secs(10)));
            assert!(timeout(Duration::from_secs(2), request).await.is_err());
            assert_eq!([is_free(1, 1), is_free(1, 2), is_free(2, 1)], [false, true, true]);
            sleep(Duration::from_secs(9)).await;
            assert!(is_free(1, 1));
        };
        LocalSet::new().run_until(test).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_subscriptions_starts_slowly_and_does_not_delay_another_holder() {
        let shares = HolderPermits::default();
        let started = Instant::now();
        let flood = join_all((0..200).map(|_| shares.admit_subscription(Holder(1))));
        let other = shares.admit_subscription(Holder(2)).map(|result| (result.is_ok(), started.elapsed()));
        let (flood, other) = LocalSet::new().run_until(async { tokio::join!(flood, other) }).await;
        assert_eq!(flood.into_iter().flatten().count(), 100);
        assert_eq!(other, (true, Duration::ZERO));
    }

    #[test]
    fn only_unused_semaphores_are_forgotten() {
        let shares = HolderPermits::default();
        let used = shares.semaphore(Holder(0), Queue::Requests(GroupId(1)), 1);
        for holder in 1..1000 {
            shares.semaphore(Holder(holder), Queue::Requests(GroupId(1)), 1);
        }
        assert!(shares.0.borrow().len() < 16);
        assert!(Arc::ptr_eq(&used, &shares.semaphore(Holder(0), Queue::Requests(GroupId(1)), 1)));
    }
}
