//! Read verification: detects missing, duplicated and altered records.

use bytes::Bytes;

use crate::recorder::OperationSize;
use crate::transport::{ClientError, Result};

/// Verifies the records of a stream that consists of one batch appended repeatedly.
#[derive(Debug)]
pub(crate) struct ReadVerifier {
    /// The expected sequence number of the next record.
    next: u64,
    /// CRC-32C of each body in the batch. Empty if bodies are not checked.
    body_crcs: Vec<u32>,
}

impl ReadVerifier {
    /// Creates a verifier that expects the sequence number `next` first.
    pub(crate) const fn starting_at(next: u64, body_crcs: Vec<u32>) -> Self {
        Self { next, body_crcs }
    }

    /// Returns the expected sequence number of the next record.
    pub(crate) const fn next_seq_num(&self) -> u64 {
        self.next
    }

    /// Verifies the next batch and returns its size, which is zero for a heartbeat.
    pub(crate) fn verify_batch(&mut self, message: &Bytes) -> Result<OperationSize> {
        let mut size = OperationSize { records: 0, bytes: 0 };
        for record in api::proto::decode_read_batch(message)?.records {
            let record = record.map_err(|_| ClientError::InvalidResponse("a record is not valid protobuf"))?;
            let seq_num = record.position.seq_num;
            let body = record.body;
            if self.next != seq_num {
                return Err(ClientError::InvalidResponse("a record is missing or duplicated"));
            }
            if !self.body_crcs.is_empty() {
                let index = usize::try_from(seq_num % self.body_crcs.len() as u64).expect("an index");
                if crc32c::crc32c(body) != self.body_crcs[index] {
                    return Err(ClientError::InvalidResponse("a record differs from the appended record"));
                }
            }
            self.next = seq_num + 1;
            size.records += 1;
            size.bytes += body.len() as u64;
        }
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a `ReadBatch` of records with one-byte bodies.
    fn batch(records: &[(u8, u8)]) -> Bytes {
        records.iter().flat_map(|(seq_num, body)| [0x0a, 5, 8, *seq_num, 0x22, 1, *body]).collect()
    }

    #[test]
    fn verifier_detects_gaps_duplicates_and_altered_records() {
        let crcs = || vec![crc32c::crc32c(b"a"), crc32c::crc32c(b"b")];
        let mut good = ReadVerifier::starting_at(0, crcs());
        for part in [batch(&[(0, b'a'), (1, b'b'), (2, b'a')]), batch(&[]), batch(&[(3, b'b')])] {
            assert!(good.verify_batch(&part).is_ok());
        }
        assert_eq!(good.next_seq_num(), 4);
        for bad in [batch(&[(0, b'a'), (2, b'a')]), batch(&[(0, b'a'), (0, b'a')]), batch(&[(0, b'b')])] {
            assert!(ReadVerifier::starting_at(0, crcs()).verify_batch(&bad).is_err());
        }
    }
}
