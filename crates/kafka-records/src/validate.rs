//! Validation of a produced batch, with the error codes of Apache Kafka.
//!
//! Every record is parsed, so a stored batch can always be converted for S2 readers and compacted. The header is then
//! corrected where Kafka corrects it. The records are copied only if the topic requires their compression.

use std::ops::RangeInclusive;

use bytes::Bytes;
use model::kafka::{BatchHeader, Compression, ErrorCode, KafkaBatch};
use model::limits::RECORD_STORED_BYTES_MAX;

use crate::compression::compress;
use crate::error::{CorruptBatch, InvalidBatch, RecordError};
use crate::limits::{BATCH_RECORDS_MAX, DECOMPRESSED_BYTES_MAX, RECORD_ERRORS_MAX};
use crate::mapping::{metered_bytes, s2_stored_bytes_max};
use crate::reader::RecordReader;
use crate::record::Record;
use crate::writer::encode_header;

/// The settings of the topic and the request that a batch must satisfy. The default accepts every valid batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rules {
    /// The maximum size of the batch in bytes (`max.message.bytes`). [`KafkaBatch::BYTES_MAX`] also applies.
    pub batch_bytes_max: usize,
    /// True if every record needs a key, because the topic is compacted.
    pub requires_key: bool,
    /// False if the version of the request predates Zstandard.
    pub allows_zstd: bool,
    /// The codec for batches that arrive uncompressed (`compression.type`). Other batches keep their codec.
    pub compression: Compression,
    /// The source of the records' timestamps.
    pub timestamping: Timestamping,
}

/// The source of the timestamps of a topic's records (`message.timestamp.type`). Times are Unix milliseconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Timestamping {
    /// Records keep the producer's timestamps, which must be in this range or -1.
    CreateTime(RangeInclusive<i64>),
    /// All records get this timestamp.
    LogAppendTime(i64),
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            batch_bytes_max: KafkaBatch::BYTES_MAX,
            requires_key: false,
            allows_zstd: true,
            compression: Compression::None,
            timestamping: Timestamping::CreateTime(i64::MIN..=i64::MAX),
        }
    }
}

/// Validates the records of one partition in a Produce request, which must be exactly one batch.
///
/// # Errors
///
/// The refusal for the client.
pub fn validate(bytes: Bytes, rules: &Rules) -> Result<KafkaBatch, InvalidBatch> {
    validate_within(&bytes, rules, &mut { usize::MAX }).expect("the budget is unlimited")
}

/// Like [`validate`], but returns `None` if the work would exceed `budget`. The work done is subtracted from `budget`.
///
/// One unit of work is the decompression of one byte, which takes a few nanoseconds at most. A thread that must stay
/// responsive uses this function first, and leaves the remaining batches to another thread.
pub fn validate_within(bytes: &Bytes, rules: &Rules, budget: &mut usize) -> Option<Result<KafkaBatch, InvalidBatch>> {
    let header = match check_size(bytes, rules) {
        Ok(header) => header,
        Err(refusal) => return Some(Err(refusal)),
    };
    let codec_work = if header.compression != Compression::None {
        DECOMPRESSOR_WORK
    } else if rules.compression != Compression::None {
        COMPRESSOR_WORK + bytes.len() * COMPRESSED_BYTE_WORK
    } else {
        0
    };
    *budget = budget
        .checked_sub(codec_work + bytes.len() / SCANNED_BYTES_PER_UNIT + header.records_count as usize * RECORD_WORK)?;
    if let Err(refusal) = check_header(bytes, &header, rules) {
        return Some(Err(refusal));
    }
    let bytes_max = DECOMPRESSED_BYTES_MAX.min(*budget);
    let summary = RecordReader::with_limit(bytes.clone(), bytes_max).and_then(|mut reader| {
        let summary = summarize(&mut reader, rules);
        *budget = budget.saturating_sub(reader.decompressed_bytes());
        summary
    });
    match summary {
        Ok(summary) => Some(finish(bytes, header, rules, summary)),
        Err(CorruptBatch::TooLarge) if bytes_max < DECOMPRESSED_BYTES_MAX => None,
        Err(error) => Some(Err(error.into())),
    }
}

/// Validates a batch that a partition has stored before, and returns its metered size in bytes.
///
/// Unlike a produced batch, it has its offsets, and compaction may have removed some of its records.
///
/// # Errors
///
/// If the batch is corrupt, exceeds a limit or is a control batch.
pub fn validate_stored(batch: &Bytes) -> Result<u32, CorruptBatch> {
    let mut reader = RecordReader::new(batch.clone())?;
    let header = *reader.header();
    if batch.len() > KafkaBatch::BYTES_MAX
        || !(1..=BATCH_RECORDS_MAX).contains(&header.records_count)
        || header.is_control()
        || crc32c::crc32c(&batch[BatchHeader::CRC_START..]) != header.crc
    {
        return Err(CorruptBatch::Header);
    }
    let Summary { metered_bytes, max_timestamp, .. } = summarize(&mut reader, &Rules::default())?;
    if max_timestamp > header.max_timestamp {
        return Err(CorruptBatch::Header);
    }
    u32::try_from(metered_bytes).map_err(|_| CorruptBatch::TooLarge)
}

/// The result of reading all records of a batch.
struct Summary {
    metered_bytes: usize,
    first_timestamp: Option<i64>,
    max_timestamp: i64,
    errors: Vec<RecordError>,
}

fn check_size(bytes: &[u8], rules: &Rules) -> Result<BatchHeader, InvalidBatch> {
    if bytes.is_empty() {
        return Err(InvalidBatch::new(ErrorCode::InvalidRecord, ONE_BATCH));
    }
    let header = BatchHeader::parse(bytes)?;
    let batch_bytes = header.batch_bytes as usize;
    let bytes_max = rules.batch_bytes_max.min(KafkaBatch::BYTES_MAX);
    let (code, message) = if batch_bytes > bytes.len() {
        (ErrorCode::CorruptMessage, "the record batch is shorter than its header declares".to_owned())
    } else if batch_bytes < bytes.len() {
        (ErrorCode::InvalidRecord, ONE_BATCH.to_owned())
    } else if batch_bytes > bytes_max {
        (
            ErrorCode::MessageTooLarge,
            format!("the record batch has {batch_bytes} bytes, but max.message.bytes allows {bytes_max}"),
        )
    } else if header.records_count > BATCH_RECORDS_MAX {
        (ErrorCode::MessageTooLarge, format!("the record batch has more than {BATCH_RECORDS_MAX} records"))
    } else {
        return Ok(header);
    };
    Err(InvalidBatch::new(code, message))
}

fn check_header(bytes: &[u8], header: &BatchHeader, rules: &Rules) -> Result<(), InvalidBatch> {
    let (code, message) = if header.compression == Compression::Zstd && !rules.allows_zstd {
        (ErrorCode::UnsupportedCompressionType, "zstd needs version 7 of the Produce request")
    } else if crc32c::crc32c(&bytes[BatchHeader::CRC_START..]) != header.crc {
        (ErrorCode::CorruptMessage, "the CRC of the record batch is wrong")
    } else if header.base_offset != 0 {
        (ErrorCode::InvalidRecord, "the base offset of a produced batch must be 0")
    } else if header.records_count != header.last_offset_delta + 1 {
        (ErrorCode::InvalidRecord, "the record count must be positive and match the last offset delta")
    } else if header.is_control() {
        (ErrorCode::InvalidRecord, "clients must not write control batches")
    } else if header.is_transactional() && header.producer.is_none() {
        (ErrorCode::InvalidRecord, "a transactional batch must have a producer ID")
    } else if header.is_log_append_time() {
        (ErrorCode::InvalidTimestamp, "a producer must not set the timestamp type LogAppendTime")
    } else {
        return Ok(());
    };
    Err(InvalidBatch::new(code, message))
}

/// Reads all records. The reader requires increasing offsets within the header's range, so they are consecutive.
fn summarize(reader: &mut RecordReader, rules: &Rules) -> Result<Summary, CorruptBatch> {
    let mut summary = Summary { metered_bytes: 0, first_timestamp: None, max_timestamp: i64::MIN, errors: Vec::new() };
    let mut index = 0;
    while let Some(record) = reader.next_record()? {
        if s2_stored_bytes_max(&record) > RECORD_STORED_BYTES_MAX {
            return Err(CorruptBatch::TooLarge);
        }
        if let Some((code, message)) = check_record(&record, rules).filter(|_| summary.errors.len() < RECORD_ERRORS_MAX)
        {
            summary.errors.push(RecordError { index, code, message });
        }
        summary.metered_bytes += metered_bytes(&record);
        summary.first_timestamp.get_or_insert(record.timestamp);
        summary.max_timestamp = summary.max_timestamp.max(record.timestamp);
        index += 1;
    }
    Ok(summary)
}

fn check_record(record: &Record<'_>, rules: &Rules) -> Option<(ErrorCode, &'static str)> {
    if rules.requires_key && record.key.is_none() {
        return Some((ErrorCode::InvalidRecord, "a compacted topic cannot accept a record without a key"));
    }
    match &rules.timestamping {
        Timestamping::CreateTime(range) if record.timestamp != NO_TIMESTAMP && !range.contains(&record.timestamp) => {
            Some((
                ErrorCode::InvalidTimestamp,
                "the record's timestamp violates message.timestamp.before.max.ms or message.timestamp.after.max.ms",
            ))
        }
        Timestamping::CreateTime(_) | Timestamping::LogAppendTime(_) => None,
    }
}

fn finish(bytes: &Bytes, received: BatchHeader, rules: &Rules, summary: Summary) -> Result<KafkaBatch, InvalidBatch> {
    let Summary { metered_bytes, first_timestamp, max_timestamp, errors } = summary;
    // As in Kafka, a timestamp error takes precedence over other errors.
    if let Some(error) = errors.iter().find(|error| error.code == ErrorCode::InvalidTimestamp).or(errors.first()) {
        return Err(InvalidBatch { code: error.code, message: error.message.to_owned(), records: errors });
    }
    let (flags, first_timestamp, max_timestamp) = match rules.timestamping {
        Timestamping::CreateTime(_) => (0, first_timestamp.expect("a batch has a record"), max_timestamp),
        Timestamping::LogAppendTime(now_ms) => (BatchHeader::LOG_APPEND_TIME, now_ms, now_ms),
    };
    // Some clients do not set the maximum timestamp. Flags that only a broker may set are cleared.
    let flags = flags | (received.flags & BatchHeader::TRANSACTIONAL);
    let mut corrected = BatchHeader { flags, max_timestamp, ..received };
    let mut records = bytes.slice(BatchHeader::BYTES..);
    if received.compression == Compression::None && rules.compression != Compression::None {
        let mut compressed = Vec::new();
        compress(rules.compression, &records, &mut compressed);
        // A batch that grew could exceed the size limits.
        if compressed.len() < records.len() {
            corrected.compression = rules.compression;
            records = compressed.into();
        }
    }
    let header = match bytes.first_chunk() {
        Some(header) if corrected == received => *header,
        Some(_) | None => encode_header(corrected, &records),
    };
    let metered_bytes = u32::try_from(metered_bytes).expect("the limits on a batch keep it below 128 MiB");
    Ok(KafkaBatch::from_validated(header, records, metered_bytes, first_timestamp))
}

const ONE_BATCH: &str = "a Produce request must have exactly one record batch for each partition";
const NO_TIMESTAMP: i64 = -1;
/// The work of creating a decompressor.
const DECOMPRESSOR_WORK: usize = 4096;
/// The work of creating a compressor, and of compressing one byte, with the slowest codec.
const COMPRESSOR_WORK: usize = 32 << 10;
const COMPRESSED_BYTE_WORK: usize = 8;
/// The work of parsing a record.
const RECORD_WORK: usize = 16;
/// The number of bytes whose CRC takes one unit of work.
const SCANNED_BYTES_PER_UNIT: usize = 32;
