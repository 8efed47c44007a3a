//! The background scan over the rows of a coordinator, in small steps.
//!
//! A new leader first loads the unfinished transactions, which resumes their markers and timeouts. Periodic passes over
//! all IDs then remove the expired ones. They also load any transaction whose second row was lost in a restore.

use bytes::Bytes;
use model::planted_bugs::planted;
use registry::Time;
use registry::store::{RowKind, RowStore};

use super::active::ActiveTransactions;
use super::key::TransactionKey;
use super::limits::{STEP_ITEMS_MAX, TransactionConfig};
use super::rows;

/// The cost of examining an ID, in items.
const ID_COST: usize = 2;
/// The pause between two steps of a pass over all IDs, in milliseconds.
const STEP_PAUSE_MS: u64 = 10;

/// The position and the schedule of the scan.
#[derive(Debug)]
pub(super) struct Scan {
    /// The monotonic time of the next step, or `None` while there are no IDs.
    due_ms: Option<u64>,
    /// The rows that the current pass reads.
    kind: RowKind,
    /// The key of the last row that the pass has examined.
    after: Option<Bytes>,
    /// True once a pass over all IDs has finished.
    has_seen_all: bool,
}

impl Scan {
    pub(super) const fn new(now_ms: u64) -> Self {
        Self { due_ms: Some(now_ms), kind: RowKind::UnfinishedTransaction, after: None, has_seen_all: false }
    }

    pub(super) const fn due_ms(&self) -> Option<u64> {
        self.due_ms
    }

    /// Returns true once the transactions that earlier leaders left unfinished are loaded.
    pub(super) fn has_loaded_unfinished(&self) -> bool {
        self.kind == RowKind::TransactionalId
    }

    pub(super) const fn has_seen_all(&self) -> bool {
        self.has_seen_all
    }

    /// Schedules a pass unless one is scheduled, because an ID exists.
    pub(super) fn schedule(&mut self, now: Time, config: TransactionConfig) {
        self.due_ms.get_or_insert(now.mono_ms + interval_ms(config));
    }

    pub(super) fn step(
        &mut self,
        store: &mut dyn RowStore,
        now: Time,
        config: TransactionConfig,
        active: &mut ActiveTransactions,
    ) {
        let mut cost = 0;
        while cost < STEP_ITEMS_MAX {
            let Some(row_key) = rows::next_key(store, &[self.kind as u8], self.after.as_deref()) else {
                return self.finish_pass(now, config);
            };
            let participants_count =
                TransactionKey::of_row(&row_key).map(|key| visit(store, now, config, active, &key));
            cost += ID_COST + participants_count.unwrap_or(0);
            self.after = Some(row_key);
        }
        if self.kind == RowKind::TransactionalId {
            self.due_ms = Some(now.mono_ms + STEP_PAUSE_MS);
        }
    }

    fn finish_pass(&mut self, now: Time, config: TransactionConfig) {
        let had_rows = self.after.take().is_some();
        if self.kind == RowKind::TransactionalId {
            self.has_seen_all = true;
            self.due_ms = had_rows.then(|| now.mono_ms + interval_ms(config));
        }
        self.kind = RowKind::TransactionalId;
    }
}

/// Loads an unfinished transaction, lists an idle ID, or removes an expired one. Returns the participants read.
fn visit(
    store: &mut dyn RowStore,
    now: Time,
    config: TransactionConfig,
    active: &mut ActiveTransactions,
    key: &TransactionKey,
) -> usize {
    let Ok(stored) = rows::read(store, key) else { return 0 };
    if let Some(stored) = stored.as_ref().filter(|stored| stored.state.is_unfinished()) {
        let loaded = planted!(active.load(store, now, key), TransactionTimeoutIgnored =>
            active.load(store, now, key).map(|it| it.filter(|_| stored.state.is_completing())));
        if let Ok(Some(transaction)) = loaded {
            active.save(store, now, key, transaction);
        }
        return stored.participants.len();
    }
    store.remove(key.row(RowKind::UnfinishedTransaction));
    match stored {
        Some(stored) if now.wall_ms < stored.updated_at_ms.saturating_add(config.id_expiration_ms) => {
            active.idle.update(key, rows::holder(store, key), &stored);
        }
        Some(_) => active.idle.evict(store, key),
        None => {}
    }
    0
}

/// Returns the pause between two passes, in milliseconds.
fn interval_ms(config: TransactionConfig) -> u64 {
    config.id_expiration_ms.clamp(1_000, 10 * 60 * 1_000)
}
