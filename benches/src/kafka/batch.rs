//! The record batch that a Kafka scenario produces repeatedly, and the verification of what it consumes.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use model::kafka::{BatchHeader, Compression};
use records::{NewRecord, RecordReader, build_batch};

use crate::recorder::OperationSize;

/// An uncompressed batch of records without keys.
#[derive(Debug)]
pub(crate) struct Batch {
    values: Vec<Vec<u8>>,
    pub(super) encoded: Bytes,
    pub(crate) size: OperationSize,
}

impl Batch {
    /// Creates a batch with one record for each value. There must be at least one.
    pub(crate) fn new(values: Vec<Vec<u8>>) -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let timestamp = i64::try_from(now.as_millis()).unwrap_or(0);
        let new_records: Vec<NewRecord<'_>> = values
            .iter()
            .map(|value| NewRecord { timestamp, value: Some(value.as_slice()), ..NewRecord::default() })
            .collect();
        let encoded = build_batch(&new_records, Compression::None, None);
        let bytes = values.iter().map(|value| value.len() as u64).sum();
        Self { size: OperationSize { records: values.len() as u64, bytes }, encoded, values }
    }

    /// Checks that `fetched` has copies of this batch's records, with consecutive offsets from `offset`. Returns their
    /// size. A broker may truncate the last batch, which is ignored.
    pub(super) fn verify(&self, mut fetched: Bytes, offset: u64) -> Result<OperationSize> {
        let mut size = OperationSize { records: 0, bytes: 0 };
        while fetched.len() >= BatchHeader::BYTES {
            let header = BatchHeader::parse(&fetched).ok().context("a record batch has an invalid header")?;
            if header.batch_bytes as usize > fetched.len() {
                break;
            }
            let mut reader = RecordReader::new(fetched.split_to(header.batch_bytes as usize))?;
            while let Some(record) = reader.next_record()? {
                ensure!(record.offset == offset + size.records, "a record is missing or duplicated");
                let value = self.values[usize::try_from(record.offset % self.size.records)?].as_slice();
                ensure!(record.value == Some(value), "a record differs from the produced record");
                size.records += 1;
                size.bytes += value.len() as u64;
            }
        }
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fetched(batch: &Batch, base_offsets: &[u64]) -> Bytes {
        let copy = |base_offset: &u64| {
            let mut copy = batch.encoded.to_vec();
            BatchHeader::patch(&mut copy, *base_offset, 0);
            copy
        };
        base_offsets.iter().flat_map(copy).collect()
    }

    #[test]
    fn verification_detects_gaps_duplicates_and_altered_records() {
        let batch = Batch::new(vec![b"a".to_vec(), b"b".to_vec()]);
        let good = fetched(&batch, &[2, 4]);
        assert_eq!(batch.verify(good.slice(..good.len() - 1), 2).unwrap().records, 2, "the last batch is truncated");
        assert_eq!(batch.verify(good, 2).unwrap().records, 4);
        let altered = Batch::new(vec![b"a".to_vec(), b"c".to_vec()]);
        for bad in [fetched(&batch, &[4]), fetched(&batch, &[2, 6]), fetched(&batch, &[2, 2]), fetched(&altered, &[2])]
        {
            assert!(batch.verify(bad, 2).is_err());
        }
    }
}
