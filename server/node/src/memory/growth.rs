//! Deadlock avoidance for requests that take their memory in steps, as in the banker's algorithm.
//!
//! A request body is charged as it arrives, so that a declared size takes nothing from other clients. If each step only
//! had to fit by itself, partial requests could fill a pool or a share, and none of them could complete.
//!
//! A request therefore states its peak, and takes a step only while the whole peak fits. The request that has taken the
//! last step can then complete, and the one before it can once that memory is released. The wait queue serves them in
//! this order, and ahead of new requests.

use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use api::ApiError;

use super::eviction::bytes_freed_by_eviction;
use super::wait_queue::FrontPlace;
use super::{Charge, Demand, MEMORY_WAIT_MAX, MemoryPool, MemoryWaiter, SMALL_BYTES, memory_busy_error};

/// Decides when the charge of one request may grow. Leaves the wait queue on drop.
#[derive(Default)]
pub struct GrowthWaiter {
    waiter: MemoryWaiter,
    /// The place in the queue that the last step has earned.
    place: Option<FrontPlace>,
    /// The peak for which the last step has found room, in bytes.
    checked_bytes: usize,
}

impl GrowthWaiter {
    /// Polls for permission to resize `charge` to at most `bytes`, for a request that may later need `peak_bytes`. The
    /// permission ends when the task yields.
    ///
    /// A peak counts only up to what eviction frees, because stalled clients could otherwise block the queue.
    pub fn poll(&mut self, charge: &Charge, bytes: usize, peak_bytes: usize, cx: &Context<'_>) -> Poll<()> {
        let pool = MemoryPool::of(charge.category());
        let pool_state = charge.budget_client().budget.pool_state(pool);
        let spare_bytes = if peak_bytes > SMALL_BYTES { peak_bytes.min(SPARE_BYTES_MAX) } else { 0 };
        let limit = |peak_bytes: usize| peak_bytes.min(bytes_freed_by_eviction(pool_state.bytes_max)).max(bytes);
        let total_bytes = limit(peak_bytes + spare_bytes);
        let demand = Demand { bytes: total_bytes.saturating_sub(charge.bytes()), own_bytes: charge.bytes() };
        ready!(self.waiter.poll_turn(charge.budget_client(), pool, demand, self.place, cx));
        self.waiter.leave();
        self.place = Some(pool_state.wait_queue.borrow_mut().issue_front_place());
        self.checked_bytes = limit(peak_bytes);
        Poll::Ready(())
    }

    /// Adds `more_bytes` to `charge`, waiting briefly if necessary. During a wait, the charge waits for the server.
    ///
    /// # Errors
    /// 429 if the memory does not become available in time.
    pub async fn grow_or_wait(
        &mut self,
        charge: &mut Charge,
        more_bytes: usize,
        peak_bytes: usize,
    ) -> Result<(), ApiError> {
        let bytes = charge.bytes() + more_bytes;
        if poll_fn(|cx| Poll::Ready(self.poll(charge, bytes, peak_bytes, cx).is_pending())).await {
            charge.mark_waiting_for_server();
            let room = poll_fn(|cx| self.poll(charge, bytes, peak_bytes, cx));
            tokio::time::timeout(MEMORY_WAIT_MAX, room).await.map_err(|_| memory_busy_error())?;
        }
        charge.resize(bytes);
        Ok(())
    }

    /// Returns true if the earlier steps have allowed for a total of `bytes`. A wait for more can deadlock, so it needs
    /// a short timeout, or a charge that can be evicted.
    #[must_use]
    pub const fn has_allowed_for(&self, bytes: usize) -> bool {
        bytes <= self.checked_bytes
    }
}

/// A large request leaves its own size free, up to this many bytes. Small requests would otherwise exceed the pool,
/// which evicts clients that are still sending.
const SPARE_BYTES_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use std::rc::Rc;
    use std::sync::Arc;
    use std::time::Duration;

    use futures_util::future::join_all;
    use model::BasinId;
    use tokio::task::yield_now;

    use super::*;
    use crate::auth::Access;
    use crate::memory::{BudgetClient, MemoryCategory, WorkerMemoryBudget};

    const STEP_BYTES: usize = 16 << 10;

    /// Runs 200 interleaved requests of up to 1 MiB in a pool of 8 MiB. Returns the highest use of the pool.
    async fn run_burst(client_of: impl Fn(&Rc<WorkerMemoryBudget>) -> Rc<BudgetClient>) -> usize {
        let budget = WorkerMemoryBudget::new(16 << 20, Arc::default());
        let request = async |steps_count: usize| {
            let mut charge = Charge::new(&client_of(&budget), MemoryCategory::Bodies);
            let mut growth = GrowthWaiter::default();
            for _ in 0..steps_count {
                let grown = growth.grow_or_wait(&mut charge, STEP_BYTES, steps_count * STEP_BYTES).await;
                assert!(grown.is_ok(), "the paused clock advances only if all requests wait");
                yield_now().await;
            }
            budget.usage(MemoryPool::Inbound).0
        };
        join_all((0..200).map(|number| request(8 + number * 7 % 57))).await.into_iter().max().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_exceed_the_pool_all_complete() {
        assert!(run_burst(WorkerMemoryBudget::connect).await <= 8 << 20);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_exceed_the_share_of_their_connection_all_complete_within_it() {
        let connection = std::cell::OnceCell::new();
        assert!(run_burst(|budget| Rc::clone(connection.get_or_init(|| budget.connect()))).await <= 5 << 20);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_exceed_the_share_of_their_holder_all_complete() {
        assert!(run_burst(|budget| budget.connect().for_request(&Access::Open, Some(BasinId(1)))).await <= 8 << 20);
    }

    #[tokio::test(start_paused = true)]
    async fn partial_request_continues_ahead_of_a_new_one_that_blocks_the_queue() {
        let budget = WorkerMemoryBudget::new(16 << 20, Arc::default());
        let mut charge = Charge::new(&budget.connect(), MemoryCategory::Bodies);
        let mut growth = GrowthWaiter::default();
        growth.grow_or_wait(&mut charge, 1 << 20, 2 << 20).await.unwrap();
        let mut others = budget.connect().force_charge(MemoryCategory::Bodies, 7 << 20);
        let newcomer = budget.connect();
        tokio::select! {
            biased;
            _ = newcomer.charge(MemoryCategory::Bodies, 3 << 20) => panic!("only 2 MiB become free"),
            () = async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                others.resize(5 << 20);
                std::future::pending().await
            } => {}
            grown = growth.grow_or_wait(&mut charge, 1 << 20, 2 << 20) => grown.unwrap(),
        }
    }
}
