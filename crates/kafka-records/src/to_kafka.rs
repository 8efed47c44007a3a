//! Conversion of stored S2 records to uncompressed Kafka batches. The `mapping` module defines the fields.
//!
//! A consumer must be able to advance past a sequence number that has no data record. A later record achieves that. Only
//! if there is none, the consumer gets a *filler*: a control batch with one record of an unassigned type, which most
//! clients skip. An empty batch would not do, because kafkajs advances only by records.

use model::Position;
use model::kafka::BatchHeader;
use model::stored::{StoredRecord, StoredRecords};

use crate::error::CorruptBatch;
use crate::mapping::{KafkaFields, saturating_timestamp};
use crate::record::Content;
use crate::writer::{add_record, empty_header, seal};

/// A writer that encodes S2 records, in the order of their sequence numbers, as a sequence of Kafka batches.
#[derive(Debug)]
pub struct KafkaWriter<'k> {
    key_header: &'k [u8],
    leader_epoch: i32,
    out: Vec<u8>,
    /// The batch that accepts further records, and its position in `out`.
    open: Option<(BatchHeader, usize)>,
}

impl<'k> KafkaWriter<'k> {
    /// Returns an empty writer. `key_header` is the name of the header that holds the key.
    #[must_use]
    pub const fn new(key_header: &'k [u8], leader_epoch: i32) -> Self {
        Self { key_header, leader_epoch, out: Vec::new(), open: None }
    }

    /// Allocates space for `bytes` more bytes of output.
    pub fn reserve(&mut self, bytes: usize) {
        self.out.reserve(bytes);
    }

    /// Adds a record. Its sequence number need not follow the previous one directly. A command is left out.
    ///
    /// # Errors
    ///
    /// If the record is encrypted.
    pub fn push(&mut self, record: &StoredRecord<'_>) -> Result<(), CorruptBatch> {
        if record.encrypted.is_some() {
            return Err(CorruptBatch::Encrypted);
        }
        if record.command().is_some() {
            return Ok(());
        }
        let KafkaFields { timestamp, key, value, headers } = KafkaFields::of(record, self.key_header);
        let offset = record.position.seq_num;
        let open = self.open.as_mut().filter(|(_, start)| self.out.len() - start + record.stored_bytes <= BATCH_BYTES);
        let (timestamp_delta, offset_delta) = open
            .and_then(|(header, _)| add_record(header, offset, timestamp))
            .unwrap_or_else(|| self.start_batch(offset, timestamp, 0));
        Content { key, value, headers: &headers }.put_record(&mut self.out, timestamp_delta, offset_delta);
        Ok(())
    }

    /// Adds all records of a run in the encoding of `model::stored`.
    ///
    /// # Errors
    ///
    /// If the run is corrupt or a record is encrypted.
    pub fn push_run(&mut self, run: &[u8]) -> Result<(), CorruptBatch> {
        self.reserve(BatchHeader::BYTES + run.len());
        StoredRecords::new(run).try_for_each(|record| self.push(&record.map_err(|_| CorruptBatch::Record)?))
    }

    /// Returns the size of the output so far, in bytes.
    #[must_use]
    pub const fn written_bytes(&self) -> usize {
        self.out.len()
    }

    /// Returns the batches.
    #[must_use]
    pub fn finish(mut self) -> Vec<u8> {
        self.close_batch();
        self.out
    }

    /// Starts a batch with the given record, and returns the record's deltas.
    fn start_batch(&mut self, offset: u64, timestamp: i64, flags: u16) -> (i64, u32) {
        self.close_batch();
        let header = BatchHeader { flags, records_count: 1, ..empty_header(offset, timestamp, self.leader_epoch) };
        self.open = Some((header, self.out.len()));
        self.out.extend_from_slice(&[0; BatchHeader::BYTES]);
        (0, 0)
    }

    fn close_batch(&mut self) {
        if let Some((header, start)) = self.open.take() {
            seal(header, &mut self.out[start..]);
        }
    }
}

/// Returns a filler at `position`, after which a consumer continues at the next sequence number.
#[must_use]
pub fn filler_batch(position: Position, leader_epoch: i32) -> Vec<u8> {
    let mut writer = KafkaWriter::new(b"", leader_epoch);
    writer.start_batch(position.seq_num, saturating_timestamp(position.timestamp), BatchHeader::CONTROL);
    Content::<&[u8]> { key: Some(FILLER_KEY), value: Some(b""), headers: &[] }.put_record(&mut writer.out, 0, 0);
    writer.finish()
}

/// The approximate size in bytes at which a new batch starts.
const BATCH_BYTES: usize = 1 << 20;
/// The key of a control record: version 0, and a type that Kafka has not assigned.
const FILLER_KEY: &[u8] = b"\0\0\x7f\xff";
