//! The transactional IDs without an unfinished transaction, in the order in which they are evicted
//! (docs/contributors/design/access.md#kafkas-pools).
//!
//! Flink uses a new ID for each checkpoint, and no request deletes one. A new ID that finds no memory therefore evicts
//! its holder's oldest IDs in its basin, as if they had expired. An ID is protected for its own transaction timeout
//! after its last change, so that its producer can still learn the outcome of a commit.

use std::collections::{BTreeMap, BTreeSet};

use model::{BasinId, Holder};
use registry::store::{RowKind, RowStore};

use super::key::TransactionKey;
use super::transaction::Transaction;

/// The idle IDs that this leader has seen. It is complete after the first scan of all IDs.
#[derive(Debug, Default)]
pub(super) struct IdleIds(BTreeMap<BasinId, BasinIds>);

/// The idle IDs of one basin, each with its holder and the end of its protection in Unix milliseconds.
#[derive(Debug, Default)]
struct BasinIds {
    by_key: BTreeMap<TransactionKey, (Holder, u64)>,
    /// No set is empty.
    by_time: BTreeMap<Holder, BTreeSet<(u64, TransactionKey)>>,
}

impl IdleIds {
    /// Records the stored state of an ID.
    pub(super) fn update(&mut self, key: &TransactionKey, holder: Holder, transaction: &Transaction) {
        self.remove(key);
        if !transaction.state.is_unfinished() {
            let protected_until_ms = transaction.updated_at_ms.saturating_add(transaction.timeout_ms.into());
            let ids = self.0.entry(key.basin()).or_default();
            ids.by_key.insert(key.clone(), (holder, protected_until_ms));
            ids.by_time.entry(holder).or_default().insert((protected_until_ms, key.clone()));
        }
    }

    pub(super) fn remove(&mut self, key: &TransactionKey) {
        if let Some(ids) = self.0.get_mut(&key.basin())
            && let Some((holder, protected_until_ms)) = ids.by_key.remove(key)
            && let Some(of_holder) = ids.by_time.get_mut(&holder)
        {
            of_holder.remove(&(protected_until_ms, key.clone()));
            if of_holder.is_empty() {
                ids.by_time.remove(&holder);
            }
        }
    }

    pub(super) fn drop_basin(&mut self, basin: BasinId) {
        self.0.remove(&basin);
    }

    /// Returns the IDs to evict for the ID `new`, or `None` if too few are unprotected at `wall_ms`.
    ///
    /// If possible, they free more than the new ID needs, so that a holder above its share returns to it.
    pub(super) fn select_victims(
        &self,
        new: &TransactionKey,
        holder: Holder,
        wall_ms: u64,
    ) -> Option<Vec<TransactionKey>> {
        let of_holder = self.0.get(&new.basin())?.by_time.get(&holder)?;
        let unprotected = of_holder.iter().take_while(|(until_ms, _)| *until_ms <= wall_ms);
        let mut victims = Vec::new();
        let mut freed_bytes = 0;
        for (_, key) in unprotected {
            if freed_bytes > memory_bytes(new) {
                break;
            }
            freed_bytes += memory_bytes(key);
            victims.push(key.clone());
        }
        (freed_bytes >= memory_bytes(new)).then_some(victims)
    }

    /// Removes an idle ID and its row.
    pub(super) fn evict(&mut self, store: &mut dyn RowStore, key: &TransactionKey) {
        self.remove(key);
        store.remove(key.row(RowKind::TransactionalId));
    }
}

/// Returns the approximate memory of an idle ID's row, in bytes.
fn memory_bytes(key: &TransactionKey) -> usize {
    256 + key.id().len()
}
