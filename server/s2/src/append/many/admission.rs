//! Admission control for the entries of one multiplexed append.
//!
//! If a call stopped reading at a limit, one stalled Raft group would block all entries behind its own. An entry beyond
//! a limit is therefore rejected without effect. The limits are dynamic thresholds: a call or a group may hold only as
//! much as remains free, so some always remains for the others.

use std::collections::BTreeMap;

use api::append_many::EntryRequest;
use api::{ApiError, Code};
use model::GroupId;
use node::auth::Access;
use node::memory::{Charge, MemoryCategory, memory_busy_error};
use node::running_entries::{Queue, RunningEntry};
use node::worker::Worker;

use super::entry::CallContext;

/// The running entries of one call.
#[derive(Default)]
pub(super) struct Admission {
    count: usize,
    /// Only the groups that have running entries.
    groups: BTreeMap<GroupId, GroupLoad>,
    queue_counts: BTreeMap<Queue, usize>,
}

/// The resources of one running entry.
pub(super) struct Permit {
    pub(super) charge: Charge,
    entry: RunningEntry,
    bytes: usize,
}

#[derive(Default, Clone, Copy)]
struct GroupLoad {
    count: usize,
    bytes: usize,
}

impl Admission {
    /// Admits an entry.
    ///
    /// # Errors
    /// 429 `rate_limited`.
    pub(super) fn admit(
        &mut self,
        call: &CallContext,
        request: &EntryRequest,
        access: &Access,
    ) -> Result<Permit, ApiError> {
        let worker = &call.worker;
        let group = call.group_of(request, access);
        let queue = queue_of(worker, group);
        let bytes = ENTRY_OVERHEAD_BYTES + request.bytes();
        let load = self.groups.get(&group).copied().unwrap_or_default();
        let queue_count = self.queue_counts.entry(queue).or_default();
        let free_slots = free_slots(worker, queue).saturating_sub(RESERVED_SLOTS);
        // The call's own entries count twice for their group, so a busy call is rejected before a quiet one.
        if load.count >= GROUP_ENTRIES_MAX.min(CALL_ENTRIES_MAX - self.count)
            || *queue_count >= free_slots
            || load.count + worker.running_entries.in_group(group) >= free_slots
        {
            return Err(too_many_entries());
        }
        // As much as the group holds must still be free. A failure also requests the eviction of stalled clients.
        let charge = call.budget_client_of(request, access).try_charge(MemoryCategory::Appends, load.bytes + bytes);
        let mut charge = charge.ok_or_else(memory_busy_error)?;
        charge.resize(bytes);
        self.count += 1;
        *queue_count += 1;
        self.groups.insert(group, GroupLoad { count: load.count + 1, bytes: load.bytes + bytes });
        Ok(Permit { charge, entry: worker.running_entries.add(group, queue), bytes })
    }

    pub(super) fn release(&mut self, Permit { entry, bytes, charge: _ }: &Permit) {
        self.count -= 1;
        *self.queue_counts.get_mut(&entry.queue()).expect("the permit was counted") -= 1;
        let load = self.groups.get_mut(&entry.group()).expect("the permit was counted");
        load.count -= 1;
        load.bytes -= bytes;
        if load.count == 0 {
            self.groups.remove(&entry.group());
        }
    }
}

fn queue_of(worker: &Worker, group: GroupId) -> Queue {
    let router = &worker.services.router;
    router.leaders().remote_leader(group).map_or_else(|| Queue::Shard(router.shard(group)), Queue::Node)
}

fn free_slots(worker: &Worker, queue: Queue) -> usize {
    match queue {
        Queue::Shard(shard) => worker.services.shard_client.free_request_slots(shard),
        Queue::Node(_) => FORWARDED_ENTRIES_MAX - worker.running_entries.in_queue(queue),
    }
}

fn too_many_entries() -> ApiError {
    let reason = "too many requests are waiting for this stream's Raft group or shard; send the entry again later";
    ApiError { retry_after_ms: Some(RETRY_AFTER_MS), ..ApiError::new(Code::RateLimited, reason) }
}

/// The most running entries of one call.
const CALL_ENTRIES_MAX: usize = 8192;
/// The most running entries of one call in one Raft group.
const GROUP_ENTRIES_MAX: usize = 1024;
/// The most entries that a worker forwards to one node. Those of two followers leave room in the leader's queue.
const FORWARDED_ENTRIES_MAX: usize = 3072;
/// The slots of a worker's queue to a shard that any number of calls leave to single requests.
const RESERVED_SLOTS: usize = 64;
/// The memory of a running entry in addition to its request: its futures, its operation and the slot for its reply.
const ENTRY_OVERHEAD_BYTES: usize = 5 << 10;
const RETRY_AFTER_MS: u32 = 50;
