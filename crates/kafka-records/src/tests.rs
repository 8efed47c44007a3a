//! Helpers for the tests of this crate.

mod conversion;
mod validation;

use bytes::Bytes;
use model::kafka::{BatchHeader, Compression};

use crate::{NewRecord, RecordReader, build_batch};

/// An owned Kafka record.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Owned {
    timestamp: i64,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

fn record(timestamp: i64, value: &[u8]) -> Owned {
    Owned { timestamp, value: Some(value.to_vec()), ..Owned::default() }
}

fn batch(records: &[Owned], compression: Compression) -> Bytes {
    let headers: Vec<Vec<_>> =
        records.iter().map(|r| r.headers.iter().map(|(name, value)| (&name[..], value.as_deref())).collect()).collect();
    let records: Vec<_> = (records.iter().zip(&headers))
        .map(|(r, headers)| NewRecord {
            timestamp: r.timestamp,
            key: r.key.as_deref(),
            value: r.value.as_deref(),
            headers,
        })
        .collect();
    build_batch(&records, compression, None)
}

/// Splits a sequence of batches, and verifies their CRCs.
fn split(batches: &[u8]) -> Vec<(BatchHeader, Bytes)> {
    let mut rest = Bytes::copy_from_slice(batches);
    let mut split = Vec::new();
    while !rest.is_empty() {
        let header = BatchHeader::parse(&rest).unwrap();
        let batch = rest.split_to(header.batch_bytes as usize);
        assert_eq!(crc32c::crc32c(&batch[BatchHeader::CRC_START..]), header.crc);
        split.push((header, batch));
    }
    split
}

/// Returns the records that a consumer would deliver, with their offsets.
fn consume(batches: &[u8]) -> Vec<(u64, Owned)> {
    let mut records = Vec::new();
    for (_, batch) in split(batches).into_iter().filter(|(header, _)| !header.is_control()) {
        let mut reader = RecordReader::new(batch).unwrap();
        while let Some(r) = reader.next_record().unwrap() {
            let headers = r.headers().map(|(name, value)| (name.to_vec(), value.map(Vec::from))).collect();
            let key = r.key.map(Vec::from);
            let value = r.value.map(Vec::from);
            records.push((r.offset, Owned { timestamp: r.timestamp, key, value, headers }));
        }
    }
    records
}
