//! The state that a fetch without records leaves to the next one.
//!
//! An idle consumer repeats the same long poll about twice a second. Its watch stays with the shard in between. While
//! that watch has not ended, the statuses of its partitions are current, so the next fetch only has to wait again.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::task::{Context, Waker};
use std::time::Duration;

use model::Operation;
use node::memory::{Charge, MemoryCategory};
use telemetry::task;
use tokio::time::Instant;

use super::gather::{FetchGoal, PendingWatch, Slot};
use super::reader::PartitionReader;
use super::session::{PartitionDemand, PartitionKey, SessionPartition};
use crate::context::RequestContext;
use crate::permissions::check_stream;
use crate::time_slice::pace;

/// The partitions of one fetch.
pub(super) struct OpenPartitions {
    pub(super) slots: Vec<Slot>,
    /// The watch of all slots that are not stopped, if one has started and not ended.
    pub(super) watch: Option<PendingWatch>,
    pub(super) opened_at: Instant,
    /// The version of the grants at which the client was authorized for the slots.
    pub(super) grants_version: u64,
}

/// The idle partitions of one connection. They expire, so that a paused consumer does not count as a reader forever.
#[derive(Default)]
pub(super) struct IdleWatch {
    kept: RefCell<Option<IdlePartitions>>,
    has_expiry_task: Cell<bool>,
}

/// Partitions that had nothing to read when their fetch ended.
struct IdlePartitions {
    wanted: Vec<(PartitionKey, PartitionDemand)>,
    open: OpenPartitions,
    _charge: Charge,
}

impl OpenPartitions {
    /// Fails the partitions that the client may no longer read, and drops the records that were gathered for them.
    pub(super) async fn authorize_again(&mut self, cx: &RequestContext) {
        let version = cx.grants_version();
        if std::mem::replace(&mut self.grants_version, version) == version {
            return;
        }
        for slot in &mut self.slots {
            pace().await;
            let Ok(reader) = slot else { continue };
            if let Err(code) = check_stream(cx, Operation::Read, &reader.partition.route.target.stream) {
                *slot = Err(code);
            }
        }
    }

    /// Returns whether all partitions are watched, and have neither an error nor records to send. The watch of a
    /// blocked partition does not keep its high watermark current, so the next fetch must not reuse it.
    pub(super) fn is_idle(&self) -> bool {
        let is_idle = |reader: &PartitionReader| {
            !reader.is_behind() && !reader.is_blocked() && !reader.is_stopped && reader.buffer.is_unused()
        };
        self.watch.is_some() && self.slots.iter().all(|slot| slot.as_ref().is_ok_and(is_idle))
    }
}

impl IdleWatch {
    /// Keeps the partitions of a fetch that returned no records, if the budget has memory to spare.
    pub(super) fn keep(self: &Rc<Self>, cx: &RequestContext, wanted: &[SessionPartition], open: OpenPartitions) {
        let bytes = wanted.len() * PARTITION_BYTES;
        let Some(mut charge) = cx.budget.try_charge_optional(MemoryCategory::Requests, bytes) else { return };
        charge.record_progress();
        let wanted = wanted.iter().map(|wanted| (wanted.key.clone(), wanted.demand)).collect();
        self.kept.replace(Some(IdlePartitions { wanted, open, _charge: charge }));
        if !self.has_expiry_task.replace(true) {
            task::spawn("idle fetch expiry", expire(Rc::downgrade(self)));
        }
    }

    /// Returns the partitions if a fetch wants exactly these, and nothing is known to have changed.
    pub(super) fn resume(&self, wanted: &[SessionPartition], goal: &FetchGoal) -> Option<OpenPartitions> {
        let mut idle = self.kept.take()?;
        let kept = idle.wanted.iter().map(|(key, demand)| (key, demand));
        let is_reusable = goal.deadline >= Instant::now() + WAIT_MIN
            && idle.open.opened_at.elapsed() < REUSE_TIME_MAX
            && idle.open.slots.iter().flatten().all(|reader| reader.buffer.isolation() == goal.isolation)
            && kept.eq(wanted.iter().map(|wanted| (&wanted.key, &wanted.demand)));
        let watch = idle.open.watch.as_mut().filter(|_| is_reusable)?;
        watch.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending().then_some(idle.open)
    }
}

/// Drops the kept partitions once they are too old to be reused. Ends when none are kept.
async fn expire(watch: Weak<IdleWatch>) {
    loop {
        tokio::time::sleep(REUSE_TIME_MAX).await;
        let Some(watch) = watch.upgrade() else { return };
        let mut kept = watch.kept.borrow_mut();
        kept.take_if(|idle| idle.open.opened_at.elapsed() >= REUSE_TIME_MAX);
        if kept.is_none() {
            return watch.has_expiry_task.set(false);
        }
    }
}

/// The memory for the reader and the watch of one partition.
const PARTITION_BYTES: usize = 1 << 10;
/// A fetch that waits less queries the shard again, because it could end before the reply to the watch arrives.
const WAIT_MIN: Duration = Duration::from_millis(50);
/// The time after which the partitions are resolved again, even if their watch has not ended.
const REUSE_TIME_MAX: Duration = Duration::from_secs(10);
