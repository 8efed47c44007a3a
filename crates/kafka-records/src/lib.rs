//! Kafka record batches: validation, compression, and conversion to and from S2 records.
//!
//! Millrace stores a batch in Kafka's format, and converts it only for a reader that uses the other protocol. All
//! functions decompress incrementally, so their memory use does not depend on the decompressed size of a batch. The
//! crate uses no I/O, clock or randomness.

mod compact;
mod compression;
mod error;
mod limits;
mod lz4;
mod mapping;
mod marker;
mod reader;
mod record;
mod timestamps;
mod to_kafka;
mod to_s2;
mod validate;
mod writer;

pub use compact::{
    KeyedRecord, RebuiltBatches, Retained, Survivors, retain_kafka, retain_stored, visit_kafka_keys, visit_stored_keys,
};
pub use error::{CorruptBatch, InvalidBatch, RecordError};
pub use limits::{
    BATCH_RECORDS_MAX, DECOMPRESSED_BYTES_MAX, KEY_HEADER_BYTES_MAX, READER_BYTES_MAX, RECORD_ERRORS_MAX,
};
pub use mapping::{
    DEFAULT_KEY_HEADER, KafkaFields, RESERVED_PREFIX, TOMBSTONE_HEADER, kafka_timestamp, visit_content_headers,
};
pub use marker::{build_marker, parse_marker};
pub use reader::RecordReader;
pub use record::Record;
pub use timestamps::{TimedOffset, find_max_timestamp, find_timestamp};
pub use to_kafka::{KafkaWriter, filler_batch};
pub use to_s2::{S2Reader, S2Record};
pub use validate::{Rules, Timestamping, validate, validate_stored, validate_within};
pub use writer::{NewRecord, build_batch, build_transactional_batch};

#[cfg(test)]
mod tests;
