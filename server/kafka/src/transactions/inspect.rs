//! Open transactions for the admin API. Any node serves them, by reading each Raft group on its leader.
//!
//! A client sees the transactional IDs that it may describe, with only the partitions and groups that it may see.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use api::admin::{OpenTransaction, TransactionList};
use api::query::ListQuery;
use api::{ApiError, Code};
use coordinators::transactions::{Participant, TransactionDescription};

use super::coordinator::Coordinator;
use crate::inspect::{Inspector, is_in_page};
use crate::permissions::{DESCRIBE_GROUP, DESCRIBE_TRANSACTION};
use crate::time_slice::pace;
use crate::topics::visit_data_groups;

/// The maximum number of transactions in a page.
const PAGE_TRANSACTIONS_MAX: usize = 100;
/// The maximum number of topics, and of groups, that is listed for one transaction.
const NAMES_MAX: usize = 100;

/// Lists a page of the unfinished transactions that the client may see.
///
/// # Errors
/// Fails if a Raft group has no leader.
pub async fn list_transactions(inspector: Inspector<'_>, query: &ListQuery) -> Result<TransactionList, ApiError> {
    let Inspector { services, access, basin } = inspector;
    let limit = query.limit.min(PAGE_TRANSACTIONS_MAX);
    let lowest = &RefCell::new(BTreeMap::new());
    let has_more = &Cell::new(false);
    // The IDs are spread over all groups, so this keeps the lowest ones of a complete scan.
    let keep_lowest = &|transaction: OpenTransaction| {
        let mut page = lowest.borrow_mut();
        page.insert(transaction.id.clone(), transaction);
        if page.len() > limit {
            page.pop_last();
            has_more.set(true);
        }
    };
    let visit = async move |items: Vec<TransactionDescription>| {
        for item in items.iter().filter(|item| is_in_page(query, item.key.id())) {
            if let Some(transaction) = summarize(inspector, item).await {
                keep_lowest(transaction);
            }
        }
        Ok(())
    };
    let scan = |data_group| Coordinator::new(services, access, data_group).visit(basin.id, true, visit);
    visit_data_groups(services, scan).await.map_err(|error| {
        ApiError::new(Code::HotServer, format!("this node cannot read the transactions now ({error}); retry"))
    })?;
    Ok(TransactionList { transactions: lowest.take().into_values().collect(), has_more: has_more.get() })
}

/// Returns the summary of a transaction, or `None` if it is hidden from the client.
async fn summarize(inspector: Inspector<'_>, transaction: &TransactionDescription) -> Option<OpenTransaction> {
    inspector.holds(DESCRIBE_TRANSACTION, transaction.key.id()).then_some(())?;
    let mut topics = BTreeSet::new();
    let mut groups = Vec::new();
    let mut partitions_count = 0;
    for participant in &transaction.participants {
        pace().await;
        match participant {
            Participant::Partition { topic_id, index } => {
                let view = inspector.services.router.registry_view();
                let topic = view.topic_by_id(inspector.basin.id, *topic_id);
                if let Some(topic) = topic.filter(|topic| inspector.sees_partition(topic, *index)) {
                    topics.insert(topic.name.as_str().to_owned());
                    partitions_count += 1;
                }
            }
            Participant::Group(id) => groups.extend(inspector.holds(DESCRIBE_GROUP, id).then_some(id)),
        }
    }
    Some(OpenTransaction {
        id: transaction.key.id().to_owned(),
        state: transaction.state.name().to_owned(),
        producer_id: transaction.producer.id,
        producer_epoch: transaction.producer.epoch,
        started_at_ms: transaction.started_at_ms,
        timeout_ms: transaction.timeout_ms,
        partitions_count,
        topics: topics.into_iter().take(NAMES_MAX).collect(),
        groups: groups.into_iter().take(NAMES_MAX).cloned().collect(),
    })
}
