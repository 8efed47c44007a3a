//! Open transactions for the admin API. Any node serves them from its own replicas, after a read barrier.
//!
//! A token that is limited to some streams sees only the transactions that have partitions, all within its scope.

use std::collections::{BTreeMap, BTreeSet};

use api::admin::{OpenTransaction, TransactionList};
use api::query::ListQuery;
use api::{ApiError, Code};
use coordinators::transactions::{Participant, TransactionDescription, TransactionRequest};

use super::coordinator::Coordinator;
use crate::inspect::{Inspector, is_in_page};

/// The maximum number of transactions in a page.
const PAGE_TRANSACTIONS_MAX: usize = 100;
/// The maximum number of topics, and of groups, that is listed for one transaction.
const NAMES_MAX: usize = 100;

/// Lists a page of the unfinished transactions that the client may see.
///
/// # Errors
/// Fails if a Raft group has no leader, or this node's replica is not current.
pub async fn list_transactions(inspector: Inspector<'_>, query: &ListQuery) -> Result<TransactionList, ApiError> {
    let Inspector { services, access, basin } = inspector;
    services.read_barrier(services.router.data_groups()).await?;
    let (mut page, limit, mut has_more) = (BTreeMap::new(), query.limit.min(PAGE_TRANSACTIONS_MAX), false);
    // The IDs are spread over all groups, so this keeps the lowest ones of a complete scan.
    let mut keep_lowest = async |items: Vec<TransactionDescription>| {
        let matching = items.iter().filter(|item| is_in_page(query, item.key.id()));
        for transaction in matching.filter_map(|item| summarize(inspector, item)) {
            page.insert(transaction.id.clone(), transaction);
            has_more |= page.len() > limit && page.pop_last().is_some();
        }
        Ok(())
    };
    for data_group in services.router.data_groups() {
        let replica = Coordinator::new(services, access, data_group);
        replica.visit(TransactionRequest::ReadReplica, basin.id, true, &mut keep_lowest).await.map_err(|error| {
            ApiError::new(Code::HotServer, format!("this node cannot read the transactions now ({error}); retry"))
        })?;
    }
    Ok(TransactionList { transactions: page.into_values().collect(), has_more })
}

/// Returns the summary of a transaction, or `None` if it is hidden from the client.
fn summarize(inspector: Inspector<'_>, transaction: &TransactionDescription) -> Option<OpenTransaction> {
    let view = inspector.services.router.registry_view();
    let (mut topics, mut groups, mut partitions_count) = (BTreeSet::new(), Vec::new(), 0);
    for participant in &transaction.participants {
        match participant {
            Participant::Partition { topic_id, index } => {
                let topic = view.topic_by_id(inspector.basin.id, *topic_id);
                if let Some(topic) = topic {
                    inspector.sees_partition(topic, *index).then_some(())?;
                    topics.insert(topic.name.as_str());
                    partitions_count += 1;
                }
            }
            Participant::Group(id) => groups.push(id),
        }
    }
    (partitions_count > 0 || inspector.sees_all_streams()).then(|| OpenTransaction {
        id: transaction.key.id().to_owned(),
        state: transaction.state.name().to_owned(),
        producer_id: transaction.producer.id,
        producer_epoch: transaction.producer.epoch,
        started_at_ms: transaction.started_at_ms,
        timeout_ms: transaction.timeout_ms,
        partitions_count,
        topics: topics.into_iter().take(NAMES_MAX).map(str::to_owned).collect(),
        groups: groups.into_iter().take(NAMES_MAX).cloned().collect(),
    })
}
