//! The interface of the transaction coordinator: dispatches requests and timers, and holds the requests that wait.
//!
//! A producer starts its next transaction as soon as the previous one is decided, which is before the markers are
//! written. Clients back off for at least 20 ms after `CONCURRENT_TRANSACTIONS`, so such a request waits here instead.

use std::collections::{BTreeSet, VecDeque};

use model::kafka::{ErrorCode, TransactionOutcome};
use model::{BasinId, Holder};
use registry::Time;
use registry::store::RowStore;

use super::active::ActiveTransactions;
use super::commit_pause::CommitPause;
use super::key::TransactionKey;
use super::limits::{COMMIT_RETRY_MS, STEP_ITEMS_MAX, TransactionConfig, WAIT_MS_MAX, WAITING_REQUESTS_MAX};
use super::listing;
use super::message::{
    AbortReason, CommitStatus, MarkerDelivery, Participant, TransactionOp, TransactionRequest, TransactionResponse,
    TransactionState,
};
use super::scan::Scan;
use super::transaction::{Conditions, Obstacle, Transaction};
use super::verdict::judge;

/// The volatile state of the leader that coordinates the transactions of one Raft group.
///
/// `W` is a waiter: the handle with which the host (the shard) routes a response to its request. Every request gets
/// exactly one response, in the same call or a later one, unless [`Self::into_waiters`] returns it. The host creates a
/// new coordinator for each term in which it leads.
#[derive(Debug)]
pub struct TransactionCoordinator<W> {
    config: TransactionConfig,
    is_log_full: bool,
    active: ActiveTransactions,
    scan: Scan,
    pause: CommitPause,
    /// The requests to commit an open transaction that this coordinator has executed.
    commits_count: u64,
    /// The requests that wait for a completing transaction or for the end of the pause, ordered by their deadlines.
    waiting: VecDeque<Operation<W>>,
    /// The request that waits for markers.
    marker_poll: Option<W>,
}

/// A request for one transactional ID.
#[derive(Debug)]
struct Operation<W> {
    waiter: W,
    key: TransactionKey,
    op: TransactionOp,
    /// The participants that the client may use, or `None` for all.
    permitted: Option<BTreeSet<Participant>>,
    /// The monotonic time at which the request stops waiting.
    deadline_ms: u64,
    /// True if the request is a commit that waits for the end of the pause.
    is_paused: bool,
}

type Responses<W> = Vec<(W, TransactionResponse)>;

impl<W: Copy> TransactionCoordinator<W> {
    /// Returns a coordinator whose first ticks load the unfinished transactions. It serves requests at once.
    #[must_use]
    pub fn new(now: Time, config: TransactionConfig) -> Self {
        Self {
            config,
            is_log_full: false,
            active: ActiveTransactions::default(),
            scan: Scan::new(now.mono_ms),
            pause: CommitPause::default(),
            commits_count: 0,
            waiting: VecDeque::new(),
            marker_poll: None,
        }
    }

    /// Sets the state of the log for later calls. In a full log, transactions can end, but cannot start or grow.
    pub const fn set_log_full(&mut self, is_log_full: bool) {
        self.is_log_full = is_log_full;
    }

    /// Handles a request, and appends all responses that are ready to `out`.
    pub fn handle(
        &mut self,
        store: &mut dyn RowStore,
        now: Time,
        waiter: W,
        request: TransactionRequest,
        out: &mut Responses<W>,
    ) {
        let deadline_ms = now.mono_ms + WAIT_MS_MAX;
        let operation = |key, op, permitted| Operation { waiter, key, op, permitted, deadline_ms, is_paused: false };
        match request {
            TransactionRequest::Transaction(key, op) => self.attempt(store, now, operation(key, op, None), out),
            TransactionRequest::Restricted(key, op, permitted) => {
                self.attempt(store, now, operation(key, op, Some(permitted)), out);
            }
            TransactionRequest::PauseCommits { duration_ms } => {
                self.pause.request(now.mono_ms, duration_ms);
                out.push((waiter, TransactionResponse::Commits(self.commit_status(now))));
            }
            TransactionRequest::List(list) | TransactionRequest::ReadReplica(list) => {
                out.push((waiter, listing::page(store, &list, |key| self.active.load(store, now, key))));
            }
            TransactionRequest::TakeMarkers => {
                let replaced = self.marker_poll.replace(waiter);
                out.extend(replaced.map(|replaced| (replaced, TransactionResponse::Markers(Vec::new()))));
            }
            TransactionRequest::ReportMarker { delivery, is_done } => {
                self.record_delivery(store, now, &delivery, is_done, out);
                out.push((waiter, TransactionResponse::Done));
            }
        }
        self.hand_out_markers(now, out);
    }

    /// Performs a bounded part of the work that is due.
    pub fn tick(&mut self, store: &mut dyn RowStore, now: Time, out: &mut Responses<W>) {
        let overdue_count = self.waiting.partition_point(|operation| operation.deadline_ms <= now.mono_ms);
        out.extend(self.waiting.drain(..overdue_count).map(|it| it.fail(ErrorCode::ConcurrentTransactions)));
        let mut cost = 0;
        while cost < STEP_ITEMS_MAX
            && !self.pause.is_active(now.mono_ms)
            && let Some(at) = self.waiting.iter().position(|operation| operation.is_paused)
            && let Some(operation) = self.waiting.remove(at)
        {
            cost += self.active.items_count(&operation.key);
            self.attempt(store, now, operation, out);
        }
        while cost < STEP_ITEMS_MAX
            && let Some(items_count) = self.active.fire_timer(store, now)
        {
            cost += items_count;
        }
        if cost < STEP_ITEMS_MAX && self.scan.due_ms().is_some_and(|due_ms| due_ms <= now.mono_ms) {
            self.scan.step(store, now, self.config, &mut self.active);
        }
        self.hand_out_markers(now, out);
    }

    /// Returns the monotonic time at which [`Self::tick`] has work. It may be in the past.
    #[must_use]
    pub fn next_deadline_ms(&self) -> Option<u64> {
        let wait_ms = self.waiting.front().map(|operation| operation.deadline_ms);
        let marker_ms = self.marker_poll.and(self.active.outbox.next_due_ms());
        let resume_ms = self.waiting.iter().any(|operation| operation.is_paused).then_some(self.pause.end_ms());
        [wait_ms, marker_ms, resume_ms, self.active.next_timer_ms(), self.scan.due_ms()].into_iter().flatten().min()
    }

    /// Forgets the transactions of a deleted basin, and fails their waiting requests. The host removes their rows.
    pub fn drop_basin(&mut self, basin: BasinId, out: &mut Responses<W>) {
        self.active.drop_basin(basin);
        let dropped = self.take_waiting(|key| key.basin() == basin);
        out.extend(dropped.into_iter().map(|operation| operation.fail(ErrorCode::NotCoordinator)));
    }

    /// Ends the coordinator, and returns the requests that have no response yet.
    #[must_use]
    pub fn into_waiters(self) -> Vec<W> {
        self.waiting.into_iter().map(|operation| operation.waiter).chain(self.marker_poll).collect()
    }

    fn commit_status(&self, now: Time) -> CommitStatus {
        let has_delivered_all = self.scan.has_loaded_unfinished() && !self.active.outbox.has_commits();
        let is_quiet = self.pause.is_active(now.mono_ms) && has_delivered_all;
        CommitStatus { term: now.term, commits_count: self.commits_count, is_quiet }
    }

    /// Performs an operation, or lets it wait.
    fn attempt(&mut self, store: &mut dyn RowStore, now: Time, operation: Operation<W>, out: &mut Responses<W>) {
        // A waiting operation is checked again, because another one may have started a transaction before its turn.
        if let Some(permitted) = &operation.permitted
            && let Ok(Some(transaction)) = self.active.load(store, now, &operation.key)
            && !transaction.participants.is_subset(permitted)
        {
            return out.push((operation.waiter, TransactionResponse::NeedsPermission(transaction.participants)));
        }
        match self.execute(store, now, &operation.key, &operation.op) {
            Ok(response) => out.push((operation.waiter, response)),
            Err(Obstacle::Refused(code)) => out.push(operation.fail(code)),
            Err(Obstacle::NeedsProducerId) => out.push((operation.waiter, TransactionResponse::NeedsProducerId)),
            Err(obstacle @ (Obstacle::Completing | Obstacle::Paused)) if self.waiting.len() < WAITING_REQUESTS_MAX => {
                let at = self.waiting.partition_point(|other| other.deadline_ms <= operation.deadline_ms);
                self.waiting.insert(at, Operation { is_paused: obstacle == Obstacle::Paused, ..operation });
            }
            Err(Obstacle::Completing | Obstacle::Paused) => out.push(operation.fail(ErrorCode::ConcurrentTransactions)),
        }
    }

    fn execute(
        &mut self,
        store: &mut dyn RowStore,
        now: Time,
        key: &TransactionKey,
        op: &TransactionOp,
    ) -> Result<TransactionResponse, Obstacle> {
        let holder = store.holder().or_basin(key.basin());
        let has_memory = self.active.has_memory(holder);
        let cx = Conditions { now, is_log_full: self.is_log_full, has_memory, new_producer_id: new_producer_id(op) };
        let (transaction, result) = match (self.active.load(store, now, key)?, op) {
            (Some(mut transaction), _) => {
                self.admit_commit(now, key, &transaction, op)?;
                let result = self.apply(&mut transaction, cx, key, op);
                (transaction, result)
            }
            (None, TransactionOp::Init { timeout_ms, .. }) => {
                let timeout_ms = self.check_timeout(*timeout_ms)?;
                let victims = if store.is_full() { self.select_victims(key, holder, now)? } else { Vec::new() };
                let transaction = Transaction::new(cx, timeout_ms)?;
                victims.iter().for_each(|victim| self.active.idle.evict(store, victim));
                let response = TransactionResponse::Producer(transaction.producer);
                (transaction, Ok(response))
            }
            (None, TransactionOp::Describe) => return Err(ErrorCode::TransactionalIdNotFound.into()),
            (
                None,
                TransactionOp::Add { .. }
                | TransactionOp::Verify { .. }
                | TransactionOp::TimeOut { .. }
                | TransactionOp::Judge(_)
                | TransactionOp::Fence { .. }
                | TransactionOp::End { .. },
            ) => {
                return Err(ErrorCode::InvalidProducerIdMapping.into());
            }
        };
        self.active.save(store, now, key, transaction);
        self.scan.schedule(now, self.config);
        result
    }

    /// Counts an operation that would commit the open transaction, unless commits are paused.
    fn admit_commit(
        &mut self,
        now: Time,
        key: &TransactionKey,
        transaction: &Transaction,
        op: &TransactionOp,
    ) -> Result<(), Obstacle> {
        let is_commit = transaction.state == TransactionState::Ongoing
            && matches!(op, TransactionOp::End { outcome: TransactionOutcome::Commit, .. });
        if is_commit && self.pause.is_active(now.mono_ms) {
            // The producer has committed in time, so the pause must not abort its transaction.
            self.active.postpone_timeout(key, self.pause.end_ms() + COMMIT_RETRY_MS);
            return Err(Obstacle::Paused);
        }
        self.commits_count += u64::from(is_commit);
        Ok(())
    }

    fn apply(
        &self,
        transaction: &mut Transaction,
        cx: Conditions,
        key: &TransactionKey,
        op: &TransactionOp,
    ) -> Result<TransactionResponse, Obstacle> {
        match op {
            TransactionOp::Add { producer, participants } => {
                transaction.add(cx, *producer, participants).map(|()| confirmed(transaction, participants))
            }
            TransactionOp::Verify { producer, participants } => {
                transaction.verify(*producer).map(|()| confirmed(transaction, participants))
            }
            TransactionOp::TimeOut { producer } => {
                transaction.verify(*producer)?;
                if transaction.state == TransactionState::Ongoing {
                    transaction.abort(cx.now, AbortReason::Operator);
                }
                Ok(confirmed(transaction, &[]))
            }
            TransactionOp::Judge(part) => Ok(TransactionResponse::Judged(judge(transaction, part))),
            TransactionOp::Fence { producer_id } => {
                let is_current = transaction.producer.id == *producer_id;
                let has_aborted = is_current && transaction.state == TransactionState::Ongoing;
                if is_current {
                    transaction.retire(cx.now);
                }
                Ok(TransactionResponse::Fenced { has_aborted })
            }
            TransactionOp::Init { timeout_ms, current, .. } => {
                transaction.init(cx, self.check_timeout(*timeout_ms)?, *current).map(TransactionResponse::Producer)
            }
            TransactionOp::End { producer, outcome, version, .. } => {
                transaction.end(cx, *producer, *outcome, *version).map(TransactionResponse::Producer)
            }
            TransactionOp::Describe => Ok(TransactionResponse::Described(transaction.describe(key))),
        }
    }

    /// Returns the IDs that a new one replaces. A new leader knows the oldest ones only after its first scan.
    fn select_victims(
        &self,
        key: &TransactionKey,
        holder: Holder,
        now: Time,
    ) -> Result<Vec<TransactionKey>, ErrorCode> {
        let victims = self.active.idle.select_victims(key, holder, now.wall_ms).filter(|_| self.scan.has_seen_all());
        victims.ok_or(ErrorCode::CoordinatorNotAvailable)
    }

    fn check_timeout(&self, timeout_ms: i32) -> Result<u32, ErrorCode> {
        let timeout_ms = u32::try_from(timeout_ms).ok().filter(|ms| (1..=self.config.timeout_ms_max).contains(ms));
        timeout_ms.ok_or(ErrorCode::InvalidTransactionTimeout)
    }

    fn record_delivery(
        &mut self,
        store: &mut dyn RowStore,
        now: Time,
        delivery: &MarkerDelivery,
        is_done: bool,
        out: &mut Responses<W>,
    ) {
        if !is_done {
            self.active.outbox.retry(delivery, now.mono_ms);
        } else if self.active.acknowledge(delivery, now) {
            for operation in self.take_waiting(|key| *key == delivery.key) {
                self.attempt(store, now, operation, out);
            }
        }
    }

    /// Responds to the poll if markers are due. The host holds that response until the decisions are committed.
    fn hand_out_markers(&mut self, now: Time, out: &mut Responses<W>) {
        let is_due = self.active.outbox.next_due_ms().is_some_and(|due_ms| due_ms <= now.mono_ms);
        if let Some(waiter) = self.marker_poll.take_if(|_| is_due) {
            out.push((waiter, TransactionResponse::Markers(self.active.outbox.take_due(now.mono_ms))));
        }
    }

    fn take_waiting(&mut self, is_wanted: impl Fn(&TransactionKey) -> bool) -> VecDeque<Operation<W>> {
        let (taken, kept) = self.waiting.drain(..).partition(|operation| is_wanted(&operation.key));
        self.waiting = kept;
        taken
    }
}

impl<W> Operation<W> {
    fn fail(self, code: ErrorCode) -> (W, TransactionResponse) {
        (self.waiter, TransactionResponse::Failed(code))
    }
}

const fn new_producer_id(op: &TransactionOp) -> Option<u64> {
    match op {
        TransactionOp::Init { new_producer_id, .. } | TransactionOp::End { new_producer_id, .. } => *new_producer_id,
        TransactionOp::Add { .. }
        | TransactionOp::Verify { .. }
        | TransactionOp::TimeOut { .. }
        | TransactionOp::Judge(_)
        | TransactionOp::Fence { .. }
        | TransactionOp::Describe => None,
    }
}

fn confirmed(transaction: &Transaction, participants: &[Participant]) -> TransactionResponse {
    let included = participants.iter().map(|participant| transaction.participants.contains(participant)).collect();
    TransactionResponse::Confirmed { included, last_transaction_number: transaction.transaction_number }
}
