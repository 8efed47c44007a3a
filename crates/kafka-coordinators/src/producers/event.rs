//! The records that change the producer state of a partition: batches and transaction markers.

use model::kafka::{BatchHeader, Marker, ProducerSequence};

use super::aborted::IndexChange;

/// A frame of a partition that changes the state of one producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProducerEvent {
    /// The producer has written records.
    Batch(ProducedBatch),
    /// The producer's transaction has ended.
    Marker(WrittenMarker),
}

impl ProducerEvent {
    /// Returns the ID of the producer.
    #[must_use]
    pub const fn producer_id(&self) -> u64 {
        match self {
            Self::Batch(batch) => batch.producer.id,
            Self::Marker(written) => written.marker.producer.id,
        }
    }

    /// Returns whether the event is a marker or a batch of a transaction.
    #[must_use]
    pub const fn is_transactional(&self) -> bool {
        match self {
            Self::Batch(batch) => batch.is_transactional,
            Self::Marker(_) => true,
        }
    }

    /// Returns the first offset of the frame.
    #[must_use]
    pub const fn offset(&self) -> u64 {
        match self {
            Self::Batch(batch) => batch.base_offset,
            Self::Marker(written) => written.offset,
        }
    }
}

/// A batch of an idempotent producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducedBatch {
    /// The producer, and its sequence number for the first record.
    pub producer: ProducerSequence,
    /// The number of records.
    pub records_count: u32,
    /// The offset of the first record.
    pub base_offset: u64,
    /// The highest timestamp in the batch, in Unix milliseconds.
    pub max_timestamp: i64,
    /// True if the batch belongs to a transaction.
    pub is_transactional: bool,
}

impl ProducedBatch {
    /// Describes the batch with this header at `base_offset`. Returns `None` for a control batch, and if the producer
    /// is not idempotent.
    #[must_use]
    pub fn of(header: &BatchHeader, base_offset: u64) -> Option<Self> {
        let BatchHeader { producer, records_count, max_timestamp, .. } = *header;
        let producer = producer.filter(|_| !header.is_control())?;
        Some(Self { producer, records_count, base_offset, max_timestamp, is_transactional: header.is_transactional() })
    }
}

/// A transaction marker in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WrittenMarker {
    /// The marker.
    pub marker: Marker,
    /// The offset of its control record.
    pub offset: u64,
    /// The change to the index of aborted transactions that the leader has attached.
    pub index_change: Option<IndexChange>,
}
