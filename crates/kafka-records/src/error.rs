//! Errors of validating a produced batch and of reading a stored one.

use model::kafka::{ErrorCode, InvalidHeader};

/// The reason why records cannot be read. For a stored batch, any of them means corruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CorruptBatch {
    /// The header is invalid, or does not match the size of the batch.
    #[error("the header of the record batch is invalid")]
    Header,
    /// The records are not valid for the batch's codec.
    #[error("the record batch cannot be decompressed")]
    Compression,
    /// A record is malformed or out of order, or the header declares another number of records.
    #[error("the record batch has a malformed record, or its offsets or record count do not match its header")]
    Record,
    /// The records exceed a limit after decompression.
    #[error("after decompression, a record exceeds 2 MiB or the batch 64 MiB, or the compression window exceeds 8 MiB")]
    TooLarge,
    /// An S2 record is encrypted, so its key and value are unknown.
    #[error("an encrypted S2 record cannot be converted to a Kafka record")]
    Encrypted,
}

/// The refusal of a produced batch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct InvalidBatch {
    /// The error code for the partition.
    pub code: ErrorCode,
    /// The reason, for the client.
    pub message: String,
    /// The records that caused the refusal, if individual records did (KIP-467).
    pub records: Vec<RecordError>,
}

/// One record that caused the refusal of its batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordError {
    /// The index of the record in its batch.
    pub index: u32,
    /// The error code that this record alone would cause.
    pub code: ErrorCode,
    /// The reason, for the client.
    pub message: &'static str,
}

impl InvalidBatch {
    /// Returns a refusal that concerns the batch as a whole.
    #[must_use]
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), records: Vec::new() }
    }
}

impl From<CorruptBatch> for InvalidBatch {
    fn from(error: CorruptBatch) -> Self {
        let code = match error {
            CorruptBatch::Header | CorruptBatch::Compression => ErrorCode::CorruptMessage,
            CorruptBatch::Record | CorruptBatch::Encrypted => ErrorCode::InvalidRecord,
            CorruptBatch::TooLarge => ErrorCode::MessageTooLarge,
        };
        Self::new(code, error.to_string())
    }
}

impl From<InvalidHeader> for InvalidBatch {
    fn from(error: InvalidHeader) -> Self {
        match error {
            InvalidHeader::Truncated => Self::new(ErrorCode::CorruptMessage, "the record batch is truncated"),
            InvalidHeader::Magic => Self::new(ErrorCode::InvalidRecord, "only message format 2 is supported"),
            InvalidHeader::Compression => Self::new(ErrorCode::CorruptMessage, "the compression codec is unknown"),
            InvalidHeader::Negative => Self::new(
                ErrorCode::InvalidRecord,
                "the record batch has a negative offset, record count, producer epoch or sequence number",
            ),
        }
    }
}
