//! Encoding of records into the frames of an append session, with one copy and no allocation for each record.

use api::AppendConditions;
use api::proto::{self, AppendRecord};
use api::s2s::{self, Flags};
use bytes::Bytes;
use model::limits::{BATCH_METERED_BYTES_MAX, BATCH_RECORDS_MAX, FRAME_PAYLOAD_BYTES_MAX};
use model::stored::header_bytes;

/// A batch within the limits of the API, as a session frame.
#[derive(Debug)]
pub struct EncodedBatch {
    pub(crate) frame: Bytes,
    pub(crate) records: u64,
}

impl EncodedBatch {
    /// Returns the number of records.
    #[must_use]
    pub const fn records_count(&self) -> u64 {
        self.records
    }

    /// Returns the batch as the protobuf body of a unary append.
    #[must_use]
    pub fn message(&self) -> &[u8] {
        &self.frame[FRAME_HEADER_BYTES..]
    }
}

/// A record that does not fit in a batch.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the record exceeds the size limit of 1 MiB")]
pub struct RecordTooLarge;

/// Groups a sequence of records into batches that are as large as the limits allow.
#[derive(Debug)]
pub struct BatchEncoder {
    /// The conditions of the open batch.
    conditions: AppendConditions,
    /// Space for the frame header, and then the records of the open batch.
    frame: Vec<u8>,
    records: usize,
    metered_bytes: u64,
}

impl BatchEncoder {
    /// Creates an encoder. Every batch has the fencing token, and `match_seq_num` advances from batch to batch.
    #[must_use]
    pub fn new(conditions: AppendConditions) -> Self {
        Self { conditions, frame: vec![0; FRAME_HEADER_BYTES], records: 0, metered_bytes: 0 }
    }

    /// Adds a record. If the open batch has no room for it, returns that batch and starts a new one.
    pub fn push(&mut self, record: &AppendRecord<'_>) -> Result<Option<EncodedBatch>, RecordTooLarge> {
        let (mut metered_bytes, mut encoded_bytes) =
            (8 + record.body.len() as u64, record.body.len() + FIELDS_BYTES_MAX);
        for (name, value) in record.headers {
            metered_bytes += (2 + name.len() + value.len()) as u64;
            encoded_bytes += header_bytes(name.len(), value.len());
        }
        if metered_bytes > BATCH_METERED_BYTES_MAX || encoded_bytes > RECORDS_BYTES_MAX {
            return Err(RecordTooLarge);
        }
        let is_full = self.records == BATCH_RECORDS_MAX
            || self.metered_bytes + metered_bytes > BATCH_METERED_BYTES_MAX
            || self.frame.len() + encoded_bytes > RECORDS_BYTES_MAX;
        let full = if is_full { self.flush() } else { None };
        proto::push_append_record(&mut self.frame, record);
        self.records += 1;
        self.metered_bytes += metered_bytes;
        Ok(full)
    }

    /// Returns the open batch, unless it is empty.
    pub fn flush(&mut self) -> Option<EncodedBatch> {
        if self.records == 0 {
            return None;
        }
        // The next batch probably has a similar size.
        let mut next = Vec::with_capacity(self.frame.len() + self.frame.len() / 8);
        next.resize(FRAME_HEADER_BYTES, 0);
        let mut frame = std::mem::replace(&mut self.frame, next);
        proto::push_append_conditions(&mut frame, &self.conditions);
        let header = s2s::frame_header(frame.len() - FRAME_HEADER_BYTES, Flags::default());
        frame[..FRAME_HEADER_BYTES].copy_from_slice(&header);
        let records = std::mem::take(&mut self.records) as u64;
        self.metered_bytes = 0;
        self.conditions.match_seq_num = self.conditions.match_seq_num.map(|first| first.saturating_add(records));
        Some(EncodedBatch { frame: frame.into(), records })
    }
}

const FRAME_HEADER_BYTES: usize = 4;
/// The most that the tags, lengths and timestamp of a record can take.
const FIELDS_BYTES_MAX: usize = 20;
/// Leaves space in a frame for the conditions.
const RECORDS_BYTES_MAX: usize = FRAME_PAYLOAD_BYTES_MAX - 128;

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes `count` copies of a record, and returns the decoded size and `match_seq_num` of each batch.
    fn batches(record: &AppendRecord<'_>, count: usize) -> Vec<(usize, Option<u64>)> {
        let mut encoder = BatchEncoder::new(AppendConditions { match_seq_num: Some(7), fencing_token: None });
        let mut batches: Vec<_> = (0..count).filter_map(|_| encoder.push(record).expect("fits")).collect();
        batches.extend(encoder.flush());
        let decode = |batch: &EncodedBatch| {
            let (decoded, conditions) = s2s::append_input(batch.frame.slice(FRAME_HEADER_BYTES..)).expect("valid");
            assert_eq!(decoded.records().len() as u64, batch.records);
            (decoded.records().len(), conditions.match_seq_num)
        };
        batches.iter().map(decode).collect()
    }

    #[test]
    fn batches_fill_up_to_each_limit_and_continue_the_sequence_number() {
        assert_eq!(batches(&AppendRecord::default(), 1001), [(1000, Some(7)), (1, Some(1007))]);
        let half = vec![0; (1 << 19) - 8];
        assert_eq!(batches(&AppendRecord { body: &half, ..AppendRecord::default() }, 3), [(2, Some(7)), (1, Some(9))]);
        // Three such records have a metered size of under 1 MiB, but an encoding of over 2 MiB.
        let headers: Vec<(&[u8], &[u8])> = vec![(b"a", b"b"); 87_380];
        assert_eq!(
            batches(&AppendRecord { headers: &headers, ..AppendRecord::default() }, 3),
            [(2, Some(7)), (1, Some(9))]
        );
    }

    #[test]
    fn oversized_record_is_rejected_and_keeps_the_open_batch() {
        let mut encoder = BatchEncoder::new(AppendConditions::default());
        let body = vec![0; (1 << 20) - 7];
        assert!(encoder.push(&AppendRecord { body: &body[1..], ..AppendRecord::default() }).is_ok());
        assert!(encoder.push(&AppendRecord { body: &body, ..AppendRecord::default() }).is_err());
        assert_eq!(encoder.flush().map(|batch| batch.records), Some(1));
    }
}
