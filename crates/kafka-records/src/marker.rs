//! Transaction markers: the control batches that end a transaction in a partition (KIP-98).
//!
//! The key and the value of the only record are as in Apache Kafka. Millrace's own fields are in a record header, which
//! clients ignore.
//!
//! ```text
//! key      version i16 (0) | type i16 (0: abort, 1: commit)
//! value    version i16 (0) | coordinator epoch i32 (0)
//! header   `millrace.marker`: transaction number u64 | attachment
//! ```

use bytes::Bytes;
use model::kafka::{BatchHeader, KafkaBatch, Marker, ProducerEpoch, ProducerSequence, TransactionOutcome};

use crate::record::{Content, Record, parse_length};
use crate::writer::{empty_header, encode_header};

/// Builds the batch of a marker with a timestamp in Unix milliseconds. `attachment` is opaque to this crate.
///
/// # Panics
///
/// If the attachment does not fit in a batch.
#[must_use]
pub fn build_marker(marker: Marker, timestamp: i64, attachment: &[u8]) -> KafkaBatch {
    let key = match marker.outcome {
        TransactionOutcome::Abort => ABORT_KEY,
        TransactionOutcome::Commit => COMMIT_KEY,
    };
    let fields = [&marker.transaction_number.to_be_bytes(), attachment].concat();
    let mut record = Vec::new();
    Content { key: Some(key), value: Some(VALUE), headers: &[(HEADER, Some(&fields[..]))] }.put_record(
        &mut record,
        0,
        0,
    );
    let ProducerEpoch { id, epoch } = marker.producer;
    let header = BatchHeader {
        flags: FLAGS,
        producer: Some(ProducerSequence { id, epoch, sequence: ProducerSequence::NO_SEQUENCE }),
        records_count: 1,
        ..empty_header(0, timestamp, -1)
    };
    let metered_bytes = u32::try_from(record.len()).expect("the attachment fits in a batch");
    KafkaBatch::from_validated(encode_header(header, &record), Bytes::from(record), metered_bytes, timestamp)
}

/// Returns the marker in a whole batch, and its attachment. Returns `None` for any other batch.
#[must_use]
pub fn parse_marker(batch: &[u8]) -> Option<(Marker, &[u8])> {
    let header = BatchHeader::parse(batch).ok().filter(|header| header.flags == FLAGS)?;
    let encoded = &batch[BatchHeader::BYTES..];
    let (length_bytes, record_bytes) = parse_length(encoded)?;
    let record = Record::parse(encoded[length_bytes..].get(..record_bytes)?, &header)?;
    let outcome = match record.key? {
        ABORT_KEY => TransactionOutcome::Abort,
        COMMIT_KEY => TransactionOutcome::Commit,
        _ => return None,
    };
    let (_, fields) = record.headers().find(|(name, _)| *name == HEADER)?;
    let (number, attachment) = fields?.split_first_chunk()?;
    let producer = header.producer?.producer_epoch();
    Some((Marker { producer, outcome, transaction_number: u64::from_be_bytes(*number) }, attachment))
}

const FLAGS: u16 = BatchHeader::TRANSACTIONAL | BatchHeader::CONTROL;
const ABORT_KEY: &[u8] = b"\0\0\0\0";
const COMMIT_KEY: &[u8] = b"\0\0\0\x01";
const VALUE: &[u8] = &[0; 6];
const HEADER: &[u8] = b"millrace.marker";

#[cfg(test)]
mod tests {
    use model::Position;

    use super::*;
    use crate::{RecordReader, filler_batch};

    const MARKER: Marker = Marker {
        producer: ProducerEpoch { id: 7, epoch: 3 },
        outcome: TransactionOutcome::Commit,
        transaction_number: 99,
    };

    #[test]
    fn a_marker_is_a_control_batch_of_apache_kafka() {
        let batch = build_marker(MARKER, 1000, b"").to_bytes(5, 0);
        assert_eq!((&batch[21..23], &batch[53..57]), (&[0, 0x30][..], &[0xff; 4][..]), "attributes and sequence");
        let mut reader = RecordReader::new(batch).unwrap();
        let record = reader.next_record().unwrap().unwrap();
        assert_eq!((record.offset, record.timestamp), (5, 1000));
        assert_eq!((record.key, record.value), (Some(&[0, 0, 0, 1][..]), Some(&[0; 6][..])));
    }

    #[test]
    fn only_a_whole_marker_is_parsed() {
        let abort = Marker { outcome: TransactionOutcome::Abort, ..MARKER };
        let batch = build_marker(abort, 0, b"page").to_bytes(5, 0);
        assert_eq!(parse_marker(&batch), Some((abort, &b"page"[..])));
        assert!((0..batch.len()).all(|bytes| parse_marker(&batch[..bytes]).is_none()));
        assert_eq!(parse_marker(&filler_batch(Position::ZERO, 0)), None);
    }
}
