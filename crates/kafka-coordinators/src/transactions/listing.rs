//! Listings of transactional IDs: their pages, and the filters of ListTransactions (KIP-664, KIP-994 and KIP-1152).

use std::collections::BTreeSet;

use model::kafka::ErrorCode;
use regex_lite::Regex;
use registry::store::{RowKind, RowStore};

use super::key::TransactionKey;
use super::limits::{PATTERN_BYTES_MAX, STEP_ITEMS_MAX};
use super::message::{ListRequest, TransactionDescription, TransactionResponse, TransactionState};
use super::rows;
use super::transaction::Transaction;

/// The maximum size of a compiled pattern in bytes, which bounds the time for a match.
const COMPILED_PATTERN_BYTES_MAX: usize = 16 << 10;

/// Returns a page of the rows of any replica. It can lag behind the leader, which also writes completions late.
#[must_use]
pub fn read_replica(store: &dyn RowStore, request: &ListRequest) -> TransactionResponse {
    page(store, request, |key| rows::read(store, key))
}

/// Returns a page of IDs, whose states `load` provides. IDs with unreadable rows are left out.
pub(super) fn page(
    store: &dyn RowStore,
    request: &ListRequest,
    load: impl Fn(&TransactionKey) -> Result<Option<Transaction>, ErrorCode>,
) -> TransactionResponse {
    let kind = if request.only_unfinished { RowKind::UnfinishedTransaction } else { RowKind::TransactionalId };
    let prefix = kind.prefix(request.basin);
    let mut after = request.after.as_ref().map(|key| key.row(kind));
    let mut items = Vec::new();
    let mut cost = 0;
    while let Some(row_key) = rows::next_key(store, &prefix, after.as_deref()) {
        let Some(key) = TransactionKey::of_row(after.insert(row_key)) else { continue };
        let item = load(&key).ok().flatten().map(|transaction| transaction.describe(&key));
        cost += 1 + item.as_ref().map_or(0, |item| item.participants.len());
        items.extend(item.filter(|item| item.state.is_unfinished() || !request.only_unfinished));
        if cost >= STEP_ITEMS_MAX {
            return TransactionResponse::Listed { items, resume_after: Some(key) };
        }
    }
    TransactionResponse::Listed { items, resume_after: None }
}

/// The conditions that a listed ID must meet. `None` accepts all IDs.
#[derive(Debug, Default)]
pub struct ListFilter {
    /// The accepted states.
    pub states: Option<Vec<TransactionState>>,
    /// The accepted producer IDs.
    pub producer_ids: Option<BTreeSet<i64>>,
    /// The Unix time in milliseconds before which the latest transaction must have started. As in Kafka, an ID without
    /// a transaction meets this condition.
    pub started_before_ms: Option<u64>,
    pattern: Option<Regex>,
}

impl ListFilter {
    /// Returns a filter for the IDs that match a regular expression as a whole. The empty pattern accepts all IDs.
    ///
    /// # Errors
    ///
    /// `INVALID_REGULAR_EXPRESSION` if the pattern is malformed or too large.
    pub fn matching(pattern: &str) -> Result<Self, ErrorCode> {
        if pattern.is_empty() {
            return Ok(Self::default());
        }
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(ErrorCode::InvalidRegularExpression);
        }
        Ok(Self { pattern: Some(crate::pattern::compile(pattern, COMPILED_PATTERN_BYTES_MAX)?), ..Self::default() })
    }

    /// Returns true if only unfinished transactions can meet the conditions.
    #[must_use]
    pub fn is_only_unfinished(&self) -> bool {
        self.states.as_ref().is_some_and(|states| states.iter().all(|state| state.is_unfinished()))
    }

    /// Returns true if an ID meets all conditions.
    #[must_use]
    pub fn accepts(&self, item: &TransactionDescription) -> bool {
        self.states.as_ref().is_none_or(|states| states.contains(&item.state))
            && self.producer_ids.as_ref().is_none_or(|ids| ids.contains(&item.producer.id.cast_signed()))
            && self.started_before_ms.zip(item.started_at_ms).is_none_or(|(before_ms, at_ms)| at_ms < before_ms)
            && self.pattern.as_ref().is_none_or(|pattern| pattern.is_match(item.key.id()))
    }
}
