//! Reads that any replica serves from its applied rows, without a coordinator.
//!
//! The rows have a group's state, its offsets, and the members that have received an assignment. They do not have the
//! members that are still joining, and do not distinguish the two phases of a rebalance.

use model::BasinId;
use model::kafka::{ErrorCode, ProducerEpoch};
use registry::store::{RowKind, RowStore};

use super::group::AnyGroup;
use super::key::GroupKey;
use super::limits::PAGE_ITEMS_MAX;
use super::offsets;
use super::request::ReplicaRead;
use super::response::{GroupListing, GroupResponse, GroupTransaction, Page};
use super::rows::{self, GroupRow, TransactionRow, UNREADABLE};

/// Serves `GroupRequest::ReadReplica`.
#[must_use]
pub fn read_replica(store: &dyn RowStore, read: ReplicaRead) -> GroupResponse {
    try_read(store, read).unwrap_or_else(GroupResponse::Failed)
}

/// Lists a page of the groups whose row keys begin with `prefix`. The members are not counted.
pub(super) fn list(
    store: &dyn RowStore,
    prefix: &[u8],
    after: Option<&GroupKey>,
) -> Result<Page<GroupListing>, ErrorCode> {
    let rows = store.scan(prefix, after.map(GroupKey::group_row).as_deref(), PAGE_ITEMS_MAX);
    let has_more = rows.len() == PAGE_ITEMS_MAX;
    let items = rows.into_iter().map(|(row_key, value)| {
        let key = GroupKey::of_group_row(&row_key).ok_or(UNREADABLE)?;
        Ok(AnyGroup::<()>::without_members(key, rows::decode(value)?)?.listing())
    });
    Ok(Page { items: items.collect::<Result<_, ErrorCode>>()?, has_more })
}

fn try_read(store: &dyn RowStore, read: ReplicaRead) -> Result<GroupResponse, ErrorCode> {
    let group_of = |key: GroupKey| {
        let row = store.get(&key.group_row()).map_or(Ok(GroupRow::default()), rows::decode)?;
        AnyGroup::<()>::without_members(key, row)
    };
    match read {
        ReplicaRead::Offsets(key, partitions) => offsets::fetch(store, &group_of(key)?, partitions),
        ReplicaRead::AllOffsets { key, after } => offsets::fetch_all(store, &group_of(key)?, after.as_ref()),
        ReplicaRead::Describe(key) => {
            let row = store.get(&key.group_row()).ok_or(ErrorCode::GroupIdNotFound)?;
            let mut group = AnyGroup::<()>::without_members(key, rows::decode(row)?)?;
            if group.is_active() {
                group.insert_stored_members(store)?;
            }
            group.describe()
        }
        ReplicaRead::List { basin, after } => {
            list(store, &RowKind::ConsumerGroup.prefix(basin), after.as_ref()).map(GroupResponse::Groups)
        }
        ReplicaRead::Transactions { basin, after } => {
            list_transactions(store, basin, after).map(GroupResponse::Transactions)
        }
    }
}

fn list_transactions(
    store: &dyn RowStore,
    basin: BasinId,
    after: Option<(GroupKey, u64)>,
) -> Result<Page<GroupTransaction>, ErrorCode> {
    let after = after.map(|(key, producer_id)| key.transaction_row(producer_id));
    let rows = store.scan(&RowKind::GroupTransaction.prefix(basin), after.as_deref(), TRANSACTIONS_MAX);
    let has_more = rows.len() == TRANSACTIONS_MAX;
    let items = rows.into_iter().map(|(row_key, value)| {
        let (key, id) = GroupKey::of_transaction_row(&row_key).ok_or(UNREADABLE)?;
        let TransactionRow { epoch, last_transaction_number, .. } = rows::decode(value)?;
        let producer = ProducerEpoch { id, epoch: epoch.try_into().map_err(|_| UNREADABLE)? };
        Ok(GroupTransaction { key, producer, last_transaction_number })
    });
    Ok(Page { items: items.collect::<Result<_, ErrorCode>>()?, has_more })
}

/// The number of transactions in a page. The row of each can list thousands of partitions.
const TRANSACTIONS_MAX: usize = 16;
