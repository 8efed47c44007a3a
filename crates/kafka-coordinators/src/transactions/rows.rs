//! The rows of a transactional ID. The values are protobuf messages, whose tags must never change.
//!
//! One row has the whole state. An empty second row exists while a transaction is unfinished, so that a new leader
//! finds those transactions without reading all IDs. See docs/contributors/formats.md.

use bytes::Bytes;
use model::Holder;
use model::kafka::{ErrorCode, ProducerEpoch, TopicId};
use prost::Message;
use registry::store::{RowKind, RowStore, holder_of};

use super::key::TransactionKey;
use super::message::{Participant, TransactionState};
use super::transaction::Transaction;

/// Reads the state of an ID.
///
/// # Errors
///
/// `UNKNOWN_SERVER_ERROR` for a row that this version cannot read. Such a row is never changed or removed on its own.
pub(super) fn read(store: &dyn RowStore, key: &TransactionKey) -> Result<Option<Transaction>, ErrorCode> {
    let value = store.get(&key.row(RowKind::TransactionalId));
    value.map(|value| decode(value).ok_or(ErrorCode::UnknownServerError)).transpose()
}

/// Returns the holder of an ID.
pub(super) fn holder(store: &dyn RowStore, key: &TransactionKey) -> Holder {
    let value = store.get(&key.row(RowKind::TransactionalId));
    value.map_or(Holder::ANONYMOUS, |value| holder_of(&value)).or_basin(key.basin())
}

/// Writes both rows of an ID.
pub(super) fn write(store: &mut dyn RowStore, key: &TransactionKey, transaction: &Transaction) {
    store.put(key.row(RowKind::TransactionalId), encode(transaction));
    if transaction.state.is_unfinished() {
        store.put(key.row(RowKind::UnfinishedTransaction), Bytes::new());
    } else {
        store.remove(key.row(RowKind::UnfinishedTransaction));
    }
}

/// Returns the key of the first row with `prefix` that follows the row `after`.
pub(super) fn next_key(store: &dyn RowStore, prefix: &[u8], after: Option<&[u8]>) -> Option<Bytes> {
    store.scan(prefix, after, 1).pop().map(|(key, _)| key)
}

#[derive(Message)]
struct TransactionRow {
    #[prost(message, required, tag = "1")]
    producer: ProducerRow,
    #[prost(message, optional, tag = "2")]
    previous: Option<ProducerRow>,
    #[prost(bool, tag = "3")]
    is_retired: bool,
    #[prost(uint32, tag = "4")]
    timeout_ms: u32,
    #[prost(int32, tag = "5")]
    state: i32,
    #[prost(message, repeated, tag = "6")]
    topics: Vec<TopicRow>,
    #[prost(string, repeated, tag = "7")]
    groups: Vec<String>,
    #[prost(uint64, tag = "8")]
    started_at_ms: u64,
    #[prost(message, required, tag = "9")]
    marker_producer: ProducerRow,
    #[prost(uint64, tag = "10")]
    transaction_number: u64,
    #[prost(uint64, tag = "11")]
    updated_at_ms: u64,
    #[prost(uint64, tag = "12")]
    term: u64,
    #[prost(uint64, optional, tag = "13")]
    last_commit_number: Option<u64>,
    #[prost(uint64, optional, tag = "14")]
    last_abort_number: Option<u64>,
}

#[derive(Message)]
struct ProducerRow {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint32, tag = "2")]
    epoch: u32,
}

#[derive(Message)]
struct TopicRow {
    /// Big-endian.
    #[prost(bytes = "vec", tag = "1")]
    id: Vec<u8>,
    #[prost(uint32, repeated, tag = "2")]
    partitions: Vec<u32>,
}

impl ProducerRow {
    fn new(producer: ProducerEpoch) -> Self {
        Self { id: producer.id, epoch: producer.epoch.into() }
    }

    fn parse(self) -> Option<ProducerEpoch> {
        Some(ProducerEpoch { id: self.id, epoch: self.epoch.try_into().ok()? })
    }
}

fn encode(transaction: &Transaction) -> Bytes {
    let mut row = TransactionRow {
        producer: ProducerRow::new(transaction.producer),
        previous: transaction.previous.map(ProducerRow::new),
        is_retired: transaction.is_retired,
        timeout_ms: transaction.timeout_ms,
        state: transaction.state.into(),
        topics: Vec::new(),
        groups: Vec::new(),
        started_at_ms: transaction.started_at_ms,
        marker_producer: ProducerRow::new(transaction.marker_producer),
        transaction_number: transaction.transaction_number,
        updated_at_ms: transaction.updated_at_ms,
        term: transaction.term,
        last_commit_number: Some(transaction.last_commit_number),
        last_abort_number: Some(transaction.last_abort_number),
    };
    for participant in &transaction.participants {
        match participant {
            Participant::Group(id) => row.groups.push(id.clone()),
            Participant::Partition { topic_id, index } => match (row.topics.last_mut(), topic_id.0.to_be_bytes()) {
                (Some(topic), id) if topic.id == id => topic.partitions.push(*index),
                (_, id) => row.topics.push(TopicRow { id: id.into(), partitions: vec![*index] }),
            },
        }
    }
    row.encode_to_vec().into()
}

fn decode(value: Bytes) -> Option<Transaction> {
    let row = TransactionRow::decode(value).ok()?;
    let mut participants = Vec::new();
    for topic in row.topics {
        let topic_id = TopicId(u128::from_be_bytes(topic.id.try_into().ok()?));
        participants.extend(topic.partitions.into_iter().map(|index| Participant::Partition { topic_id, index }));
    }
    Some(Transaction {
        producer: row.producer.parse()?,
        previous: match row.previous {
            Some(previous) => Some(previous.parse()?),
            None => None,
        },
        is_retired: row.is_retired,
        timeout_ms: row.timeout_ms,
        state: TransactionState::try_from(row.state).ok()?,
        participants: participants.into_iter().chain(row.groups.into_iter().map(Participant::Group)).collect(),
        started_at_ms: row.started_at_ms,
        marker_producer: row.marker_producer.parse()?,
        transaction_number: row.transaction_number,
        // Version 0.5.0 stores neither, so any transaction up to the latest may have had either outcome.
        last_commit_number: row.last_commit_number.unwrap_or(row.transaction_number),
        last_abort_number: row.last_abort_number.unwrap_or(row.transaction_number),
        updated_at_ms: row.updated_at_ms,
        term: row.term,
        is_changed: false,
        abort_reason: None,
    })
}
