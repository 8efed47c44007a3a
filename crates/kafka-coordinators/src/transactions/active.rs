//! The volatile state of the unfinished transactions, which follows from their rows: timers, markers and memory.
//!
//! The completion of a transaction is written late. A busy producer starts its next transaction first, so one write
//! records both. If the leader fails before that write, its successor only repeats the markers.

use std::collections::{BTreeMap, BTreeSet};

use model::kafka::ErrorCode;
use model::lineage::restores_between;
use model::planted_bugs::planted;
use model::pool::Usage;
use model::{BasinId, Holder, Pool};
use registry::Time;
use registry::store::RowStore;

use super::idle::IdleIds;
use super::key::TransactionKey;
use super::limits::{PARTICIPANT_BYTES, UNFINISHED_BYTES_MAX};
use super::message::{AbortReason, MarkerDelivery, TransactionState};
use super::outbox::Outbox;
use super::rows;
use super::transaction::Transaction;

/// The time for which the write of a completion waits for the producer's next request, in milliseconds.
const COMPLETION_DELAY_MS: u64 = 50;

/// The unfinished transactions that this leader has loaded.
#[derive(Debug, Default)]
pub(super) struct ActiveTransactions {
    entries: BTreeMap<TransactionKey, Entry>,
    /// The entries that have a deadline.
    timers: BTreeSet<(u64, TransactionKey)>,
    bytes: Usage,
    pub(super) outbox: Outbox,
    /// The other IDs.
    pub(super) idle: IdleIds,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    phase: Phase,
    bytes: usize,
    holder: Holder,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The transaction is aborted at this monotonic time.
    Open(u64),
    /// The outbox has markers of the transaction.
    Delivering,
    /// All markers are delivered. The completion is written at this monotonic time.
    Delivered(u64),
}

impl ActiveTransactions {
    /// Reads the state of an ID, and applies what has happened since its row was written.
    pub(super) fn load(
        &self,
        store: &dyn RowStore,
        now: Time,
        key: &TransactionKey,
    ) -> Result<Option<Transaction>, ErrorCode> {
        let Some(mut transaction) = rows::read(store, key)? else { return Ok(None) };
        if restores_between(transaction.term, now.term) > 0 {
            transaction.retire(now);
        }
        let phase = planted!(self.phase(key), PreparedTransactionForgotten =>
            self.phase(key).or(transaction.state.is_completing().then_some(Phase::Delivered(0))));
        match phase {
            Some(Phase::Open(deadline_ms)) if deadline_ms <= now.mono_ms => {
                transaction.abort(now, AbortReason::Timeout)
            }
            Some(Phase::Delivered(_)) => transaction.complete(now),
            Some(Phase::Open(_) | Phase::Delivering) | None => {}
        }
        Ok(Some(transaction))
    }

    /// Writes a loaded transaction if it has changed, and starts the work that its state requires.
    pub(super) fn save(&mut self, store: &mut dyn RowStore, now: Time, key: &TransactionKey, transaction: Transaction) {
        if transaction.is_changed {
            rows::write(store, key, &transaction);
        }
        let holder = rows::holder(store, key);
        if transaction.is_changed {
            self.idle.update(key, holder, &transaction);
        }
        let before = self.phase(key);
        let bytes = transaction.memory_bytes();
        let phase = if let Some(marker) = transaction.marker() {
            if before != Some(Phase::Delivering) {
                self.outbox.insert(key, marker, transaction.abort_reason, transaction.participants, now.mono_ms);
            }
            Some(Phase::Delivering)
        } else if transaction.state == TransactionState::Ongoing {
            let running = before.filter(|phase| matches!(phase, Phase::Open(_)));
            running.or_else(|| Some(Phase::Open(now.mono_ms + transaction.time_left_ms(now))))
        } else {
            None
        };
        assert!(
            before != Some(Phase::Delivering) || phase == before,
            "a transaction ends only after every participant has acknowledged its marker"
        );
        self.set(key, phase.map(|phase| Entry { phase, bytes, holder }));
    }

    /// Keeps an open transaction from timing out before the monotonic time `until_ms`.
    pub(super) fn postpone_timeout(&mut self, key: &TransactionKey, until_ms: u64) {
        if let Some(entry @ Entry { phase: Phase::Open(deadline_ms), .. }) = self.entries.get(key).copied() {
            self.set(key, Some(Entry { phase: Phase::Open(deadline_ms.max(until_ms)), ..entry }));
        }
    }

    /// Records a successful delivery. Returns true if it completes its transaction.
    pub(super) fn acknowledge(&mut self, delivery: &MarkerDelivery, now: Time) -> bool {
        let is_last = self.outbox.acknowledge(delivery, now.mono_ms);
        if is_last {
            let phase = Phase::Delivered(now.mono_ms + COMPLETION_DELAY_MS);
            self.set(&delivery.key, Some(Entry { phase, ..self.entries[&delivery.key] }));
        }
        is_last
    }

    /// Handles the earliest timer if it is due. Returns the number of items that this involved.
    pub(super) fn fire_timer(&mut self, store: &mut dyn RowStore, now: Time) -> Option<usize> {
        let (_, key) = self.timers.first().filter(|(deadline_ms, _)| *deadline_ms <= now.mono_ms)?.clone();
        let items_count = self.items_count(&key);
        match self.load(store, now, &key) {
            Ok(Some(transaction)) => self.save(store, now, &key, transaction),
            Ok(None) | Err(_) => self.set(&key, None),
        }
        Some(items_count)
    }

    /// Returns the cost of writing the row of an ID, in items.
    pub(super) fn items_count(&self, key: &TransactionKey) -> usize {
        self.entries.get(key).map_or(1, |entry| entry.bytes / PARTICIPANT_BYTES)
    }

    pub(super) fn next_timer_ms(&self) -> Option<u64> {
        self.timers.first().map(|(deadline_ms, _)| *deadline_ms)
    }

    /// Returns true if a holder's transactions may take more memory.
    pub(super) fn has_memory(&self, holder: Holder) -> bool {
        self.bytes.room(Pool::Transactions, holder, UNFINISHED_BYTES_MAX) > 0
    }

    pub(super) fn drop_basin(&mut self, basin: BasinId) {
        self.idle.drop_basin(basin);
        let keys: Vec<_> = self.entries.keys().filter(|key| key.basin() == basin).cloned().collect();
        for key in keys {
            self.outbox.remove(&key);
            self.set(&key, None);
        }
    }

    fn phase(&self, key: &TransactionKey) -> Option<Phase> {
        self.entries.get(key).map(|entry| entry.phase)
    }

    fn set(&mut self, key: &TransactionKey, entry: Option<Entry>) {
        if let Some(before) = self.entries.remove(key) {
            self.bytes.release(before.holder, before.bytes);
            if let Some(deadline_ms) = before.phase.deadline_ms() {
                self.timers.remove(&(deadline_ms, key.clone()));
            }
        }
        if let Some(entry) = entry {
            self.bytes.take(entry.holder, entry.bytes);
            self.timers.extend(entry.phase.deadline_ms().map(|deadline_ms| (deadline_ms, key.clone())));
            self.entries.insert(key.clone(), entry);
        }
    }
}

impl Phase {
    const fn deadline_ms(self) -> Option<u64> {
        match self {
            Self::Open(deadline_ms) | Self::Delivered(deadline_ms) => Some(deadline_ms),
            Self::Delivering => None,
        }
    }
}
