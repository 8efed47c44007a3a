//! Removal of the pending offsets that predate a restore.
//!
//! A restore aborts all open transactions, and their coordinators may not know of them any more, so no marker removes
//! these rows. The rows of one transaction may also be from different times. Each is therefore judged by its own term.

use bytes::Bytes;
use model::lineage::restores_between;
use registry::store::{RowKind, RowStore};

use super::rows::{self, PendingOffsetRow, TransactionRow};

/// The number of rows that one step examines.
const STEP_ROWS_MAX: usize = 256;

/// A single pass over the rows of all transactions, which each new leader makes in small steps.
#[derive(Debug)]
pub(super) struct RestoreSweep {
    /// The kinds of rows that are not finished yet.
    kinds: &'static [RowKind],
    /// The last key of the first kind that was examined.
    after: Option<Bytes>,
}

impl RestoreSweep {
    pub(super) const fn new() -> Self {
        Self { kinds: &[RowKind::PendingOffset, RowKind::GroupTransaction], after: None }
    }

    pub(super) const fn is_finished(&self) -> bool {
        self.kinds.is_empty()
    }

    pub(super) fn step(&mut self, store: &mut dyn RowStore, term: u64) {
        while let Some((kind, remaining)) = self.kinds.split_first() {
            let rows = store.scan(&[*kind as u8], self.after.as_deref(), STEP_ROWS_MAX);
            self.after = rows.get(STEP_ROWS_MAX - 1).map(|(key, _)| key.clone());
            for (key, value) in rows {
                if stored_term(*kind, value).is_some_and(|stored| restores_between(stored, term) > 0) {
                    store.remove(key);
                }
            }
            if self.after.is_some() {
                return;
            }
            self.kinds = remaining;
        }
    }
}

fn stored_term(kind: RowKind, value: Bytes) -> Option<u64> {
    if kind == RowKind::PendingOffset {
        rows::decode::<PendingOffsetRow>(value).ok().map(|row| row.term)
    } else {
        rows::decode::<TransactionRow>(value).ok().map(|row| row.term)
    }
}
