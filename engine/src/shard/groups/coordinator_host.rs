//! The coordinators of one Raft group, on its leader: Kafka's for topics, consumer groups and transactions, and the
//! cluster's controller (docs/contributors/design/placement.md#the-control-plane). They store their state in the
//! group's keyed rows.
//!
//! A coordinator sees the pending rows, so its responses may depend on writes that a failover would undo. Every
//! response is therefore held until all writes up to the end of its call are applied. A deposed leader drops the host,
//! and with it the overlay and the coordinators' volatile state.

use std::collections::VecDeque;

use coordinators::CoordinatorResponse;
use coordinators::consumer_groups::{Eviction, GroupConfig, GroupCoordinator, GroupResponse, Unused};
use coordinators::transactions::{TransactionConfig, TransactionCoordinator, TransactionResponse};
use model::planted_bugs::planted;
use model::pool::Usage;
use model::{BasinId, NodeId, Unavailable};
use registry::store::{RowKind, RowStore};
use registry::{RegistryRequest, Time};
use replication::control::{self, ClusterMap, ClusterRequest, Controller, Handled};

use crate::event::{Reply, ReplyTo, RowChange};
use crate::format::map_rows::{MAP_PREFIX, to_keyed_row};
use crate::keyed_rows::KeyedRows;
use crate::keyed_rows::pending::{PendingRows, RowWriter};

/// The coordinators of one group and their pending state.
#[derive(Debug, Default)]
pub(crate) struct CoordinatorHost {
    pub(crate) rows: PendingRows,
    /// Ordered by `last_write`. The workers' limits on outstanding requests bound the queue.
    held: VecDeque<HeldResponse>,
    /// Created on first use, so that a group without consumer groups has no timer.
    consumer_groups: Option<Box<GroupCoordinator<ReplyTo>>>,
    /// Also created on first use.
    transactions: Option<Box<TransactionCoordinator<ReplyTo>>>,
    /// Also created on first use, and only in the metadata group.
    controller: Option<Box<Controller>>,
    /// The digest of the map whose removed nodes are known to have no broker rows.
    swept_digest: u64,
    /// The number of the last write that has evicted offsets. Their memory is free once it is applied.
    eviction_write: u64,
}

/// A response that waits for writes to be applied.
#[derive(Debug)]
pub(crate) struct HeldResponse {
    pub(crate) to: ReplyTo,
    pub(crate) reply: Reply,
    /// The number of the first write of the call that produced the response, if that call wrote anything.
    pub(crate) own_write: Option<u64>,
    /// The number of the last write that the response may depend on.
    last_write: u64,
}

/// The limits for one call into the group coordinator. They depend on the other groups of the shard.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConsumerGroupLimits {
    pub(crate) config: GroupConfig,
    pub(crate) writer: RowWriter,
}

/// The responses of one call into the group coordinator.
pub(crate) type ConsumerGroupResponses = Vec<(ReplyTo, GroupResponse)>;

/// The responses of one call into the transaction coordinator.
pub(crate) type TransactionResponses = Vec<(ReplyTo, TransactionResponse)>;

impl CoordinatorHost {
    /// Calls the registry. Returns the number of rows that it accessed.
    pub(crate) fn call_registry(
        &mut self,
        applied: &KeyedRows,
        now: Time,
        writer: RowWriter,
        to: ReplyTo,
        request: RegistryRequest,
    ) -> u64 {
        let mut rows = self.rows.begin(applied, writer);
        let response = registry::handle(&mut rows, now, request);
        let accessed_count = rows.accessed_count();
        let changes = rows.finish();
        self.finish_call(changes, [(to, response)], CoordinatorResponse::Registry);
        accessed_count
    }

    /// Calls the controller, whose rows no limit refuses. Returns the units of work.
    ///
    /// `map` is the node's latest map. It supplies the initial rows, which were never written, and the removed nodes.
    pub(crate) fn call_controller(
        &mut self,
        applied: &KeyedRows,
        time: Time,
        map: &ClusterMap,
        to: ReplyTo,
        request: ClusterRequest,
    ) -> u64 {
        let now = control::Now { mono_ms: time.mono_ms, wall_ms: time.wall_ms };
        let mut work = 0;
        let controller = self.controller.get_or_insert_with(|| {
            let mut map = map.clone();
            for (key, value) in applied.with_prefix(&MAP_PREFIX) {
                // The driver logs a row that cannot be decoded. An assertion would stop every future leader.
                let _ = map.apply(&key[MAP_PREFIX.len()..], value);
                work += 1;
            }
            Box::new(Controller::new(now, time.term, map))
        });
        let Handled { response, rows: written, work: call_work } = controller.handle(now, request);
        let mut rows = self.rows.begin(applied, RowWriter::UNLIMITED);
        written.into_iter().map(to_keyed_row).for_each(|(key, value)| rows.put(key, value));
        if std::mem::replace(&mut self.swept_digest, map.digest()) != map.digest() {
            registry::remove_brokers(&mut rows, |node| map.removal(NodeId(node)).is_some());
        }
        let accessed_count = rows.accessed_count();
        let changes = rows.finish();
        self.hold(changes, [(to, Reply::Cluster(Box::new(response)))]);
        work + call_work + accessed_count
    }

    /// Calls the group coordinator. Returns the number of rows, responses and items in memory that it processed.
    pub(crate) fn call_consumer_groups(
        &mut self,
        applied: &KeyedRows,
        now: Time,
        limits: ConsumerGroupLimits,
        call: impl FnOnce(&mut GroupCoordinator<ReplyTo>, &mut dyn RowStore, &mut ConsumerGroupResponses),
    ) -> u64 {
        let coordinator = self.consumer_groups.get_or_insert_with(|| Box::new(GroupCoordinator::new(now)));
        coordinator.configure(limits.config);
        let mut rows = self.rows.begin(applied, limits.writer);
        let mut responses = Vec::new();
        call(coordinator, &mut rows, &mut responses);
        let work = rows.accessed_count() + responses.len() as u64 + coordinator.take_work();
        let changes = rows.finish();
        self.finish_call(changes, responses, CoordinatorResponse::Groups);
        work
    }

    /// Evicts the offsets that have been unused longest. Returns them, and the work as [`Self::call_consumer_groups`].
    pub(crate) fn evict_offsets(
        &mut self,
        applied: &KeyedRows,
        now: Time,
        limits: ConsumerGroupLimits,
    ) -> (Option<Eviction>, u64) {
        let mut eviction = None;
        let work = self
            .call_consumer_groups(applied, now, limits, |groups, rows, out| eviction = groups.evict(rows, now, out));
        self.eviction_write = self.rows.last_write();
        (eviction, work)
    }

    /// Returns the offsets that [`Self::evict_offsets`] would remove.
    pub(crate) fn next_eviction(&self) -> Option<Unused> {
        self.consumer_groups.as_ref()?.next_eviction()
    }

    /// Returns true until the last eviction has freed its memory.
    pub(crate) const fn has_pending_eviction(&self) -> bool {
        self.rows.last_applied() < self.eviction_write
    }

    /// Returns true if no group of the shard may evict offsets yet.
    pub(crate) fn delays_eviction(&self, applied: &KeyedRows) -> bool {
        match &self.consumer_groups {
            Some(coordinator) => coordinator.delays_eviction() || self.has_pending_eviction(),
            None => applied.has_kind(RowKind::ConsumerGroup),
        }
    }

    /// Calls the transaction coordinator. Returns the number of rows that it accessed and responses that it produced.
    pub(crate) fn call_transactions(
        &mut self,
        applied: &KeyedRows,
        now: Time,
        config: TransactionConfig,
        writer: RowWriter,
        call: impl FnOnce(&mut TransactionCoordinator<ReplyTo>, &mut dyn RowStore, &mut TransactionResponses),
    ) -> u64 {
        let coordinator = self.transactions.get_or_insert_with(|| Box::new(TransactionCoordinator::new(now, config)));
        let mut rows = self.rows.begin(applied, writer);
        let mut responses = Vec::new();
        call(coordinator, &mut rows, &mut responses);
        let work = rows.accessed_count() + responses.len() as u64;
        let changes = rows.finish();
        self.finish_call(changes, responses, CoordinatorResponse::Transactions);
        work
    }

    /// Returns the volatile memory of the consumer groups in bytes, if there is a group coordinator.
    pub(crate) fn members_usage(&self) -> Option<&Usage> {
        self.consumer_groups.as_ref().map(|coordinator| coordinator.members_usage())
    }

    /// Forgets a basin's consumer groups and transactions, and hides its rows. Returns true if it has rows to drop.
    pub(crate) fn drop_basin(&mut self, applied: &KeyedRows, basin: BasinId) -> bool {
        let mut responses = Vec::new();
        if let Some(coordinator) = &mut self.consumer_groups {
            coordinator.drop_basin(basin, &mut responses);
        }
        self.finish_call(Vec::new(), responses, CoordinatorResponse::Groups);
        let mut responses = Vec::new();
        if let Some(coordinator) = &mut self.transactions {
            coordinator.drop_basin(basin, &mut responses);
        }
        self.finish_call(Vec::new(), responses, CoordinatorResponse::Transactions);
        self.rows.drop_basin(applied, basin)
    }

    /// Returns when the group coordinator next has work, in monotonic milliseconds. A new leader of a group with rows
    /// has work at once, because sessions and offsets must expire even if no request arrives.
    pub(crate) fn consumer_groups_deadline_ms(&self, applied: &KeyedRows) -> Option<u64> {
        match &self.consumer_groups {
            Some(coordinator) => coordinator.next_deadline_ms(),
            None => (!applied.is_empty()).then_some(0),
        }
    }

    /// Like [`Self::consumer_groups_deadline_ms`], for the transaction coordinator.
    pub(crate) fn transactions_deadline_ms(&self, applied: &KeyedRows) -> Option<u64> {
        match &self.transactions {
            Some(coordinator) => coordinator.next_deadline_ms(),
            None => applied.has_kind(RowKind::TransactionalId).then_some(0),
        }
    }

    /// Returns true if so many writes are pending that requests and timers must not add more.
    pub(crate) const fn is_backlogged(&self) -> bool {
        self.rows.memory_bytes() >= PENDING_BYTES_MAX
    }

    /// Returns the next response whose writes are applied.
    pub(crate) fn pop_ready(&mut self) -> Option<HeldResponse> {
        self.held
            .front()
            .filter(|held| planted!(held.last_write <= self.rows.last_applied(), CoordinatorRespondsEarly => true))?;
        self.held.pop_front()
    }

    /// Discards the coordinators, and returns the requests that were waiting in them.
    pub(crate) fn take_waiters(&mut self) -> Vec<ReplyTo> {
        let of_groups = self.consumer_groups.take().map(|coordinator| coordinator.into_waiters());
        let of_transactions = self.transactions.take().map(|coordinator| coordinator.into_waiters());
        of_groups.into_iter().chain(of_transactions).flatten().collect()
    }

    /// Returns a failure for every open request, after this node has lost leadership.
    pub(crate) fn into_failures(mut self) -> impl Iterator<Item = (ReplyTo, Reply)> {
        let waiters = self.take_waiters();
        let last_staged = self.rows.last_staged();
        let held = self.held.into_iter().map(move |held| {
            let may_commit = held.own_write.is_some_and(|first| first <= last_staged);
            (held.to, if may_commit { Unavailable::LeaderUnreachable } else { Unavailable::NotLeader })
        });
        let waiters = waiters.into_iter().map(|to| (to, Unavailable::NotLeader));
        held.chain(waiters).map(|(to, unavailable)| (to, Reply::Failed(unavailable.into())))
    }

    fn finish_call<R>(
        &mut self,
        changes: Vec<RowChange>,
        responses: impl IntoIterator<Item = (ReplyTo, R)>,
        wrap: fn(R) -> CoordinatorResponse,
    ) {
        let reply = |(to, response)| (to, Reply::Coordinator(Box::new(wrap(response))));
        self.hold(changes, responses.into_iter().map(reply));
    }

    /// Queues the changes of a call, and holds its replies until they and all earlier changes are applied.
    fn hold(&mut self, changes: Vec<RowChange>, replies: impl IntoIterator<Item = (ReplyTo, Reply)>) {
        let own_write = (!changes.is_empty()).then(|| self.rows.last_write() + 1);
        self.rows.push(changes);
        let last_write = self.rows.last_write();
        self.held.extend(replies.into_iter().map(|(to, reply)| HeldResponse { to, reply, own_write, last_write }));
    }
}

/// The memory of a group's pending writes at which requests that add state fail with a retryable error.
const PENDING_BYTES_MAX: usize = 8 << 20;
