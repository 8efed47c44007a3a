//! Grouping of records into batches within the limits of an append.

use client::{AppendRecord, BATCH_BYTES_MAX, BATCH_RECORDS_MAX};

/// A record that does not fit in a batch.
#[derive(Debug, thiserror::Error)]
#[error("the record exceeds the size limit of 1 MiB")]
pub(crate) struct RecordTooLarge;

/// Groups a sequence of records into batches that are as large as the limits allow.
#[derive(Debug, Default)]
pub(crate) struct BatchBuilder {
    records: Vec<AppendRecord>,
    metered_bytes: usize,
}

impl BatchBuilder {
    /// Adds a record. If the open batch has no room for it, returns that batch and starts a new one.
    pub(crate) fn push(&mut self, record: AppendRecord) -> Result<Option<Vec<AppendRecord>>, RecordTooLarge> {
        let metered_bytes = record.metered_size();
        if metered_bytes > BATCH_BYTES_MAX {
            return Err(RecordTooLarge);
        }
        let is_full = self.records.len() == BATCH_RECORDS_MAX || self.metered_bytes + metered_bytes > BATCH_BYTES_MAX;
        let full = if is_full { self.flush() } else { None };
        self.records.push(record);
        self.metered_bytes += metered_bytes;
        Ok(full)
    }

    /// Returns the open batch, unless it is empty.
    pub(crate) fn flush(&mut self) -> Option<Vec<AppendRecord>> {
        Some(std::mem::take(self).records).filter(|records| !records.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch_sizes(body_bytes: usize, count: usize) -> Vec<usize> {
        let mut builder = BatchBuilder::default();
        let record = AppendRecord::new(vec![0_u8; body_bytes]);
        let mut batches: Vec<_> = (0..count).filter_map(|_| builder.push(record.clone()).expect("fits")).collect();
        batches.extend(builder.flush());
        batches.iter().map(Vec::len).collect()
    }

    #[test]
    fn batches_fill_up_to_each_limit() {
        assert_eq!(batch_sizes(0, 1001), [1000, 1]);
        assert_eq!(batch_sizes((1 << 19) - 8, 3), [2, 1]);
    }

    #[test]
    fn oversized_record_is_rejected_and_keeps_the_open_batch() {
        let mut builder = BatchBuilder::default();
        assert!(builder.push(AppendRecord::new(vec![0_u8; (1 << 20) - 8])).is_ok());
        assert!(builder.push(AppendRecord::new(vec![0_u8; (1 << 20) - 7])).is_err());
        assert_eq!(builder.flush().map(|batch| batch.len()), Some(1));
    }
}
