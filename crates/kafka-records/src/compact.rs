//! The record operations of key compaction, for both encodings: listing keys, and removing records from a payload.
//!
//! A surviving record keeps its offset, its content and its timestamps in both protocols.

use bytes::Bytes;
use model::Position;
use model::kafka::{BatchHeader, Compression, KafkaBatch, ProducerSequence};
use model::stored::{StoredRecord, StoredRecords};

use crate::error::CorruptBatch;
use crate::mapping::{key_of, metered_bytes, running_max};
use crate::reader::RecordReader;
use crate::record::{Record, put_prefix};
use crate::writer::{add_record, assemble, empty_header};

/// The fields of a record on which compaction decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyedRecord<'a> {
    /// The sequence number, and the timestamp that S2 readers see.
    pub position: Position,
    /// The key. A command has none.
    pub key: Option<&'a [u8]>,
    /// True if the value is null.
    pub is_tombstone: bool,
    /// True for an S2 command or a Kafka control record.
    pub is_command: bool,
}

/// The result of filtering a payload.
#[derive(Debug)]
pub enum Retained<T> {
    /// No record was removed, so the payload can be copied as it is.
    All,
    /// No record survives.
    Nothing,
    /// Some records survive.
    Part(T),
}

/// The payload of a new frame, in the encoding of the original, and the values for the frame's header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survivors {
    /// The payload.
    pub payload: Vec<u8>,
    /// The number of records, at least 1.
    pub records_count: u32,
    /// The metered size of the records, in bytes.
    pub metered_bytes: u32,
    /// The position of the first record. Its timestamp must become the frame's first timestamp.
    pub first: Position,
    /// The position of the last record.
    pub last: Position,
}

/// Calls `visit` for each record of a Kafka batch. `first_timestamp` is from the header of the batch's frame.
///
/// # Errors
///
/// If the batch is corrupt.
pub fn visit_kafka_keys(
    batch: Bytes,
    first_timestamp: u64,
    mut visit: impl FnMut(&KeyedRecord<'_>),
) -> Result<(), CorruptBatch> {
    let mut reader = RecordReader::new(batch)?;
    let is_command = reader.header().is_control();
    let mut timestamp = first_timestamp;
    while let Some(record) = reader.next_record()? {
        timestamp = running_max(timestamp, record.timestamp);
        let position = Position { seq_num: record.offset, timestamp };
        let key = record.key.filter(|_| !is_command);
        visit(&KeyedRecord { position, key, is_tombstone: record.value.is_none(), is_command });
    }
    Ok(())
}

/// Calls `visit` for each record of a run in the encoding of `model::stored`.
///
/// # Errors
///
/// If the run is corrupt or a record is encrypted.
pub fn visit_stored_keys(
    run: &[u8],
    key_header: &[u8],
    mut visit: impl FnMut(&KeyedRecord<'_>),
) -> Result<(), CorruptBatch> {
    for record in StoredRecords::new(run) {
        visit(&keyed(&record.map_err(|_| CorruptBatch::Record)?, key_header)?);
    }
    Ok(())
}

/// Removes the records of a Kafka batch for which `keep` returns false. It is called once for each record, in order.
///
/// # Errors
///
/// If the batch is corrupt.
pub fn retain_kafka(
    batch: Bytes,
    first_timestamp: u64,
    mut keep: impl FnMut(&KeyedRecord<'_>) -> bool,
) -> Result<Retained<RebuiltBatches>, CorruptBatch> {
    let mut decisions = Vec::new();
    visit_kafka_keys(batch.clone(), first_timestamp, |record| decisions.push(keep(record)))?;
    let Some(last) = decisions.iter().rposition(|is_kept| *is_kept) else { return Ok(Retained::Nothing) };
    if !decisions.contains(&false) {
        return Ok(Retained::All);
    }
    decisions.truncate(last + 1);
    decisions.reverse();
    Ok(Retained::Part(RebuiltBatches { reader: RecordReader::new(batch)?, decisions, timestamp: first_timestamp }))
}

/// Removes the records of a run for which `keep` returns false. It is called once for each record, in order.
///
/// # Errors
///
/// If the run is corrupt or a record is encrypted.
pub fn retain_stored(
    run: &[u8],
    key_header: &[u8],
    mut keep: impl FnMut(&KeyedRecord<'_>) -> bool,
) -> Result<Retained<Survivors>, CorruptBatch> {
    let mut survivors = None;
    let mut at = 0;
    for record in StoredRecords::new(run) {
        let record = record.map_err(|_| CorruptBatch::Record)?;
        if keep(&keyed(&record, key_header)?) {
            let survivors = survivors.get_or_insert_with(|| Survivors::starting_at(record.position));
            survivors.payload.extend_from_slice(&run[at..at + record.stored_bytes]);
            survivors.count(record.position, record.metered_bytes);
        }
        at += record.stored_bytes;
    }
    Ok(match survivors {
        None => Retained::Nothing,
        Some(survivors) if survivors.payload.len() == run.len() => Retained::All,
        Some(survivors) => Retained::Part(survivors),
    })
}

/// The survivors of a Kafka batch, as new batches with the same codec. Each is built when it is requested.
///
/// There is usually one batch. Another starts after 1 MiB of uncompressed records, because compression may be less
/// effective than the producer's. Another also starts where a removed record determined the S2 timestamp of a survivor,
/// so that the header of the next frame can hold that timestamp.
#[derive(Debug)]
pub struct RebuiltBatches {
    reader: RecordReader,
    /// For each unread record up to the last survivor, whether it survives. The next record's entry is last.
    decisions: Vec<bool>,
    /// The S2 timestamp of the last record that was read.
    timestamp: u64,
}

impl Iterator for RebuiltBatches {
    type Item = Result<Survivors, CorruptBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_batch().inspect_err(|_| self.decisions.clear()).transpose()
    }
}

impl RebuiltBatches {
    fn next_batch(&mut self) -> Result<Option<Survivors>, CorruptBatch> {
        let original = *self.reader.header();
        let mut batch: Option<OpenBatch> = None;
        while let Some(&is_kept) = self.decisions.last() {
            let record = self.reader.next_record()?.ok_or(CorruptBatch::Record)?;
            self.timestamp = running_max(self.timestamp, record.timestamp);
            let position = Position { seq_num: record.offset, timestamp: self.timestamp };
            if is_kept
                && !batch.get_or_insert_with(|| OpenBatch::new(&original, &record, position)).push(&record, position)
            {
                self.reader.unread();
                break;
            }
            self.decisions.pop();
        }
        Ok(batch.map(OpenBatch::finish))
    }
}

/// A batch that is being rebuilt. The payload of `survivors` holds its uncompressed records.
struct OpenBatch {
    header: BatchHeader,
    survivors: Survivors,
}

impl OpenBatch {
    fn new(original: &BatchHeader, first: &Record<'_>, position: Position) -> Self {
        let skipped = u32::try_from(first.offset - original.base_offset).expect("an offset delta has 31 bits");
        let producer = original.producer.map(|producer| ProducerSequence {
            sequence: ProducerSequence::advance(producer.sequence, skipped),
            ..producer
        });
        let header = BatchHeader {
            compression: original.compression,
            flags: original.flags,
            producer,
            ..empty_header(first.offset, first.timestamp, original.leader_epoch)
        };
        Self { header, survivors: Survivors::starting_at(position) }
    }

    /// Adds a record, or returns false if it must start another batch. The first record is always added.
    fn push(&mut self, record: &Record<'_>, position: Position) -> bool {
        let Survivors { payload, last, .. } = &mut self.survivors;
        let is_full = !payload.is_empty() && payload.len() + record.content.len() > REBUILT_BYTES;
        if is_full || running_max(last.timestamp, record.timestamp) != position.timestamp {
            return false;
        }
        let Some((timestamp_delta, offset_delta)) = add_record(&mut self.header, record.offset, record.timestamp)
        else {
            return false;
        };
        put_prefix(payload, timestamp_delta, offset_delta, record.content.len());
        payload.extend_from_slice(record.content);
        self.survivors.count(position, metered_bytes(record) as u64);
        true
    }

    fn finish(self) -> Survivors {
        let mut payload = assemble(self.header, &self.survivors.payload);
        if payload.len() > KafkaBatch::BYTES_MAX {
            // The codec has expanded one large incompressible record, which fits without compression.
            payload = assemble(BatchHeader { compression: Compression::None, ..self.header }, &self.survivors.payload);
        }
        Survivors { payload, ..self.survivors }
    }
}

impl Survivors {
    const fn starting_at(first: Position) -> Self {
        Self { payload: Vec::new(), records_count: 0, metered_bytes: 0, first, last: first }
    }

    fn count(&mut self, position: Position, metered_bytes: u64) {
        self.records_count += 1;
        self.metered_bytes += u32::try_from(metered_bytes).expect("a record has a few MiB");
        self.last = position;
    }
}

fn keyed<'a>(record: &StoredRecord<'a>, key_header: &[u8]) -> Result<KeyedRecord<'a>, CorruptBatch> {
    if record.encrypted.is_some() {
        return Err(CorruptBatch::Encrypted);
    }
    let (key, is_tombstone) = key_of(record, key_header);
    Ok(KeyedRecord { position: record.position, key, is_tombstone, is_command: record.command().is_some() })
}

/// The size of the uncompressed records, in bytes, at which another batch starts.
const REBUILT_BYTES: usize = 1 << 20;
