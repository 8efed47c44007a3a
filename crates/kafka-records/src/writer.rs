//! Construction of record batches.

use bytes::Bytes;
use model::kafka::{BatchHeader, Compression, ProducerSequence};

use crate::compression::compress;
use crate::record::Content;

/// A record for [`build_batch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NewRecord<'a> {
    /// The timestamp in Unix milliseconds.
    pub timestamp: i64,
    /// The key.
    pub key: Option<&'a [u8]>,
    /// The value.
    pub value: Option<&'a [u8]>,
    /// The headers as (name, value).
    pub headers: &'a [(&'a [u8], Option<&'a [u8]>)],
}

/// Builds a batch as a producer does, with base offset 0.
///
/// # Panics
///
/// If `records` is empty, or the difference between two timestamps overflows.
#[must_use]
pub fn build_batch(records: &[NewRecord<'_>], compression: Compression, producer: Option<ProducerSequence>) -> Bytes {
    build(BatchHeader { compression, producer, ..empty_header(0, records[0].timestamp, -1) }, records)
}

/// Like [`build_batch`], for a batch that belongs to a transaction.
///
/// # Panics
///
/// See [`build_batch`].
#[must_use]
pub fn build_transactional_batch(
    records: &[NewRecord<'_>],
    compression: Compression,
    producer: ProducerSequence,
) -> Bytes {
    let flags = BatchHeader::TRANSACTIONAL;
    let producer = Some(producer);
    build(BatchHeader { compression, flags, producer, ..empty_header(0, records[0].timestamp, -1) }, records)
}

fn build(mut header: BatchHeader, records: &[NewRecord<'_>]) -> Bytes {
    let mut encoded = Vec::new();
    for (offset, &NewRecord { timestamp, key, value, headers }) in (0..).zip(records) {
        let (timestamp_delta, offset_delta) = add_record(&mut header, offset, timestamp).expect("the deltas fit");
        Content { key, value, headers }.put_record(&mut encoded, timestamp_delta, offset_delta);
    }
    assemble(header, &encoded).into()
}

/// Returns the header of an uncompressed batch that has no records yet. The arguments describe its first record.
pub(crate) const fn empty_header(base_offset: u64, base_timestamp: i64, leader_epoch: i32) -> BatchHeader {
    BatchHeader {
        base_offset,
        batch_bytes: 0,
        leader_epoch,
        crc: 0,
        compression: Compression::None,
        flags: 0,
        last_offset_delta: 0,
        base_timestamp,
        max_timestamp: base_timestamp,
        producer: None,
        records_count: 0,
    }
}

/// Counts a record in `header`, and returns its timestamp delta and offset delta. Returns `None`, and changes nothing,
/// if a delta cannot be encoded.
pub(crate) fn add_record(header: &mut BatchHeader, offset: u64, timestamp: i64) -> Option<(i64, u32)> {
    let timestamp_delta = timestamp.checked_sub(header.base_timestamp)?;
    let offset_delta = i32::try_from(offset.checked_sub(header.base_offset)?).ok()?.cast_unsigned();
    header.last_offset_delta = offset_delta;
    header.max_timestamp = header.max_timestamp.max(timestamp);
    header.records_count += 1;
    Some((timestamp_delta, offset_delta))
}

/// Returns a batch of the encoded `records`, compressed with the header's codec.
pub(crate) fn assemble(header: BatchHeader, records: &[u8]) -> Vec<u8> {
    let mut batch = vec![0; BatchHeader::BYTES];
    compress(header.compression, records, &mut batch);
    seal(header, &mut batch);
    batch
}

/// Writes `header` to the start of `batch`, with the length and CRC of the records that follow it.
pub(crate) fn seal(header: BatchHeader, batch: &mut [u8]) {
    let (start, records) = batch.split_at_mut(BatchHeader::BYTES);
    start.copy_from_slice(&encode_header(header, records));
}

/// Encodes `header` with the length and CRC for `records`, which are already compressed.
pub(crate) fn encode_header(mut header: BatchHeader, records: &[u8]) -> [u8; BatchHeader::BYTES] {
    header.batch_bytes = u32::try_from(BatchHeader::BYTES + records.len()).expect("a batch has a few MiB");
    header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.encode()[BatchHeader::CRC_START..]), records);
    header.encode()
}
