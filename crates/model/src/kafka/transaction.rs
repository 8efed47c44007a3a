//! The values that a transaction coordinator exchanges with partitions and consumer groups (KIP-98 and KIP-890).

/// The ID and epoch of a transactional producer. A higher epoch fences all lower epochs of the same ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProducerEpoch {
    /// The producer ID, at most `i64::MAX`.
    pub id: u64,
    /// The epoch, at most `i16::MAX`.
    pub epoch: u16,
}

impl ProducerEpoch {
    /// Parses the fields of a request. Returns `None` if either is negative, which stands for no producer.
    #[must_use]
    pub fn from_wire(id: i64, epoch: i16) -> Option<Self> {
        Some(Self { id: id.try_into().ok()?, epoch: epoch.try_into().ok()? })
    }

    /// Returns the ID and the epoch as the fields of a response.
    #[must_use]
    pub const fn to_wire(self) -> (i64, i16) {
        (self.id.cast_signed(), self.epoch.cast_signed())
    }

    /// Returns the same producer with the next epoch, which fences the current one. The epoch stops at `i16::MAX`.
    #[must_use]
    pub fn bumped(self) -> Self {
        Self { epoch: self.epoch.saturating_add(1).min(i16::MAX.cast_unsigned()), ..self }
    }
}

/// The way in which a transaction ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TransactionOutcome {
    /// Its records and offsets are discarded.
    Abort,
    /// Its records and offsets become visible.
    Commit,
}

/// The instruction to end a producer's open transaction in one partition or consumer group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Marker {
    /// The producer. The epoch is higher than that of the transaction's records if the coordinator has bumped it.
    pub producer: ProducerEpoch,
    /// The coordinator's decision.
    pub outcome: TransactionOutcome,
    /// A positive number that increases with each transaction of the producer ID.
    ///
    /// The coordinator repeats a marker until it is acknowledged, so a copy can arrive during a later transaction with
    /// the same epoch. The receiver ignores a marker unless its number exceeds that of the producer's last marker.
    pub transaction_number: u64,
}
