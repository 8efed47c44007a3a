//! The state of one producer in one partition: its epoch, its last batches, and its transaction.

use std::cmp::Ordering;

use model::kafka::{ErrorCode, ProducerSequence};
use model::planted_bugs::planted;

use super::event::{ProducedBatch, ProducerEvent, WrittenMarker};

/// The leader's decision about a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SequenceCheck {
    /// The batch must be appended.
    Append,
    /// The batch is a retry. The value describes the first attempt, including its offset.
    Duplicate(ProducedBatch),
    /// The batch must be refused.
    Refuse(ErrorCode),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Producer {
    pub(super) id: u64,
    pub(super) epoch: u16,
    /// The sequence number with which the next batch must start.
    pub(super) next_sequence: u32,
    /// The arrival time of the last batch or marker, in Unix seconds.
    pub(super) active_s: u32,
    /// The number of valid entries in `batches`. The others have their default value.
    pub(super) batches_count: u8,
    /// The last batches of this epoch, newest first.
    pub(super) batches: [RecentBatch; BATCHES_MAX],
    /// The first offset of the open transaction, which belongs to `epoch`.
    pub(super) open_offset: Option<u64>,
    /// True if a recovery may have lost the marker of the open transaction.
    pub(super) is_in_doubt: bool,
    pub(super) last_marker: Option<LastMarker>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RecentBatch {
    pub(super) sequence: u32,
    pub(super) records_count: u32,
    pub(super) base_offset: u64,
    pub(super) max_timestamp: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LastMarker {
    /// The marker's transaction number.
    pub(super) number: u64,
    pub(super) offset: u64,
    /// True if the marker has ended a transaction of an epoch before its own.
    pub(super) ends_earlier_epoch: bool,
}

impl Producer {
    pub(super) fn new(id: u64) -> Self {
        Self {
            id,
            epoch: 0,
            next_sequence: 0,
            active_s: 0,
            batches_count: 0,
            batches: Default::default(),
            open_offset: None,
            is_in_doubt: false,
            last_marker: None,
        }
    }

    pub(super) fn recent(&self) -> &[RecentBatch] {
        &self.batches[..self.batches_count.into()]
    }

    /// Checks the epoch and the sequence number of a batch.
    pub(super) fn check(&self, batch: &ProducedBatch) -> SequenceCheck {
        let ProducerSequence { epoch, sequence, .. } = batch.producer;
        let is_same =
            |recent: &&RecentBatch| (recent.sequence, recent.records_count) == (sequence, batch.records_count);
        match (epoch.cmp(&self.epoch), self.recent().iter().find(is_same)) {
            (Ordering::Less, _) => SequenceCheck::Refuse(ErrorCode::InvalidProducerEpoch),
            (Ordering::Equal, Some(&RecentBatch { base_offset, max_timestamp, .. })) => {
                SequenceCheck::Duplicate(ProducedBatch { base_offset, max_timestamp, ..*batch })
            }
            (Ordering::Equal, None) if sequence == self.next_sequence => SequenceCheck::Append,
            (Ordering::Greater, _) if sequence == 0 => SequenceCheck::Append,
            (Ordering::Equal | Ordering::Greater, _) => SequenceCheck::Refuse(ErrorCode::OutOfOrderSequenceNumber),
        }
    }

    pub(super) fn record(&mut self, event: &ProducerEvent) {
        match event {
            ProducerEvent::Batch(batch) => self.record_batch(batch),
            ProducerEvent::Marker(written) => self.record_marker(written),
        }
    }

    fn record_batch(&mut self, batch: &ProducedBatch) {
        let ProducedBatch { producer, records_count, base_offset, max_timestamp, is_transactional } = *batch;
        self.enter_epoch(producer.epoch);
        self.batches.rotate_right(1);
        self.batches[0] = RecentBatch { sequence: producer.sequence, records_count, base_offset, max_timestamp };
        self.batches_count += u8::from(usize::from(self.batches_count) < BATCHES_MAX);
        self.next_sequence = ProducerSequence::advance(producer.sequence, records_count);
        if is_transactional {
            self.open_offset.get_or_insert(base_offset);
        }
    }

    fn record_marker(&mut self, &WrittenMarker { marker, offset, .. }: &WrittenMarker) {
        let ends_earlier_epoch = self.open_offset.take().is_some() && self.epoch < marker.producer.epoch;
        self.is_in_doubt = false;
        self.last_marker = Some(LastMarker { number: marker.transaction_number, offset, ends_earlier_epoch });
        self.enter_epoch(marker.producer.epoch);
    }

    /// Restarts the sequence numbers if the epoch changes.
    fn enter_epoch(&mut self, epoch: u16) {
        if epoch != self.epoch {
            self.epoch = epoch;
            self.next_sequence = 0;
            planted!((self.batches, self.batches_count) = Default::default(), SequencesSurviveEpoch => ());
        }
    }
}

/// The number of batches that an idempotent producer may have in flight to one partition.
const BATCHES_MAX: usize = 5;
