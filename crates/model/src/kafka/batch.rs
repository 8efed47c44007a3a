//! The header of a Kafka record batch (message format 2), and a batch that has passed validation.
//!
//! ```text
//!  0 base_offset i64 | 8 length i32 (of the rest) | 12 leader_epoch i32 | 16 magic i8 | 17 crc u32 (over bytes 21..)
//! 21 attributes i16 | 23 last_offset_delta i32 | 27 base_timestamp i64 | 35 max_timestamp i64
//! 43 producer_id i64 | 51 producer_epoch i16 | 53 base_sequence i32 | 57 records_count i32 | 61 records
//! ```
//!
//! All fields are big-endian. See <https://kafka.apache.org/documentation/#recordbatch>.

use bytes::{Buf, BufMut, Bytes};

use super::transaction::ProducerEpoch;

/// The codec of a batch's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum Compression {
    /// The records are not compressed.
    None = 0,
    /// One gzip member.
    Gzip = 1,
    /// One raw Snappy block, or several in the framing of the Java library (xerial).
    Snappy = 2,
    /// One LZ4 frame.
    Lz4 = 3,
    /// Zstandard frames.
    Zstd = 4,
}

impl Compression {
    /// All codecs, in the order of their numbers.
    pub const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];
}

/// The identity of a batch from an idempotent producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerSequence {
    /// The producer ID, at most `i64::MAX`.
    pub id: u64,
    /// The producer epoch, at most `i16::MAX`. It fences earlier epochs.
    pub epoch: u16,
    /// The producer's sequence number for the first record, at most `i32::MAX`, or [`Self::NO_SEQUENCE`].
    pub sequence: u32,
}

impl ProducerSequence {
    /// The sequence number of a transaction marker, which is -1 on the wire.
    pub const NO_SEQUENCE: u32 = u32::MAX;

    /// Returns the producer without the sequence number.
    #[must_use]
    pub const fn producer_epoch(self) -> ProducerEpoch {
        ProducerEpoch { id: self.id, epoch: self.epoch }
    }

    /// Returns the sequence number that is `count` records after `sequence`. The numbers wrap from `i32::MAX` to 0.
    #[must_use]
    pub const fn advance(sequence: u32, count: u32) -> u32 {
        sequence.wrapping_add(count) & i32::MAX.cast_unsigned()
    }
}

/// The header of a record batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchHeader {
    /// The offset to which the records' offset deltas are added.
    pub base_offset: u64,
    /// The size of the whole batch in bytes, including this header.
    pub batch_bytes: u32,
    /// The epoch of the partition leader that appended the batch.
    pub leader_epoch: i32,
    /// CRC-32C of the batch from byte [`Self::CRC_START`].
    pub crc: u32,
    /// The codec of the records.
    pub compression: Compression,
    /// The attributes other than the codec, such as [`Self::CONTROL`].
    pub flags: u16,
    /// The offset delta of the last record.
    pub last_offset_delta: u32,
    /// The timestamp to which the records' timestamp deltas are added, in Unix milliseconds.
    pub base_timestamp: i64,
    /// The highest timestamp of any record, in Unix milliseconds.
    pub max_timestamp: i64,
    /// The producer, if it is idempotent.
    pub producer: Option<ProducerSequence>,
    /// The number of records.
    pub records_count: u32,
}

/// The reason why bytes are not the header of a record batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InvalidHeader {
    /// The bytes or the declared length are shorter than a header.
    Truncated,
    /// The message format is not 2.
    Magic,
    /// The codec is unknown.
    Compression,
    /// An offset, count, producer epoch or sequence number is negative.
    Negative,
}

impl BatchHeader {
    /// The size of a header in bytes.
    pub const BYTES: usize = 61;
    /// The first byte that the CRC covers.
    pub const CRC_START: usize = 21;
    /// Flag: every record has the timestamp `max_timestamp`, which the broker assigned.
    pub const LOG_APPEND_TIME: u16 = 1 << 3;
    /// Flag: the batch belongs to a transaction.
    pub const TRANSACTIONAL: u16 = 1 << 4;
    /// Flag: consumers do not deliver the records to the application.
    pub const CONTROL: u16 = 1 << 5;

    /// Parses the header at the start of `batch`. It verifies neither the CRC nor the length.
    ///
    /// # Errors
    ///
    /// If the bytes are not a header of message format 2.
    pub fn parse(batch: &[u8]) -> Result<Self, InvalidHeader> {
        if batch.get(MAGIC_AT).is_some_and(|magic| *magic != MAGIC) {
            return Err(InvalidHeader::Magic);
        }
        let mut fields = batch.get(..Self::BYTES).ok_or(InvalidHeader::Truncated)?;
        let base_offset = unsigned(fields.get_i64())?;
        let batch_bytes = u32::try_from(i64::from(fields.get_i32()) + i64::from(LENGTH_END)).ok();
        let batch_bytes = batch_bytes.filter(|bytes| *bytes as usize >= Self::BYTES).ok_or(InvalidHeader::Truncated)?;
        let leader_epoch = fields.get_i32();
        let _magic = fields.get_u8();
        let crc = fields.get_u32();
        let attributes = fields.get_u16();
        let compression = Compression::ALL.get(usize::from(attributes & CODEC_MASK));
        Ok(Self {
            base_offset,
            batch_bytes,
            leader_epoch,
            crc,
            compression: *compression.ok_or(InvalidHeader::Compression)?,
            flags: attributes & !CODEC_MASK,
            last_offset_delta: unsigned(fields.get_i32())?,
            base_timestamp: fields.get_i64(),
            max_timestamp: fields.get_i64(),
            producer: parse_producer(&mut fields, attributes & Self::CONTROL != 0)?,
            records_count: unsigned(fields.get_i32())?,
        })
    }

    /// Encodes the header.
    #[must_use]
    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut header = [0; Self::BYTES];
        let mut out = &mut header[..];
        out.put_u64(self.base_offset);
        out.put_u32(self.batch_bytes - LENGTH_END);
        out.put_i32(self.leader_epoch);
        out.put_u8(MAGIC);
        out.put_u32(self.crc);
        out.put_u16(self.flags | self.compression as u16);
        out.put_u32(self.last_offset_delta);
        out.put_i64(self.base_timestamp);
        out.put_i64(self.max_timestamp);
        // Without a producer, all three fields are -1.
        let none = ProducerSequence { id: u64::MAX, epoch: u16::MAX, sequence: u32::MAX };
        let producer = self.producer.unwrap_or(none);
        out.put_u64(producer.id);
        out.put_u16(producer.epoch);
        out.put_u32(producer.sequence);
        out.put_u32(self.records_count);
        header
    }

    /// Sets the base offset and the leader epoch of an encoded batch. The CRC covers neither.
    ///
    /// # Panics
    ///
    /// If `batch` is shorter than a header.
    pub fn patch(batch: &mut [u8], base_offset: u64, leader_epoch: i32) {
        batch[..8].copy_from_slice(&base_offset.to_be_bytes());
        batch[LENGTH_END as usize..MAGIC_AT].copy_from_slice(&leader_epoch.to_be_bytes());
    }

    /// Returns the offset after the last record.
    #[must_use]
    pub const fn end_offset(&self) -> u64 {
        self.base_offset + self.last_offset_delta as u64 + 1
    }

    /// Returns whether the broker assigned the timestamps.
    #[must_use]
    pub const fn is_log_append_time(&self) -> bool {
        self.flags & Self::LOG_APPEND_TIME != 0
    }

    /// Returns whether the batch belongs to a transaction.
    #[must_use]
    pub const fn is_transactional(&self) -> bool {
        self.flags & Self::TRANSACTIONAL != 0
    }

    /// Returns whether this is a control batch.
    #[must_use]
    pub const fn is_control(&self) -> bool {
        self.flags & Self::CONTROL != 0
    }
}

/// A record batch that may be appended: it has at least one record, consecutive offsets and a correct CRC.
///
/// The header is kept apart from the request's bytes, so that correcting it does not copy the records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KafkaBatch {
    header: [u8; BatchHeader::BYTES],
    records: Bytes,
    metered_bytes: u32,
    first_timestamp: i64,
}

impl KafkaBatch {
    /// The maximum size of a batch in bytes, which lets its frame fit in an extent.
    pub const BYTES_MAX: usize = 2 << 20;

    /// Assembles a batch from the results of `records::validate` or `records::build_marker`.
    ///
    /// # Panics
    ///
    /// If the header does not match the size of the records, or the batch exceeds [`Self::BYTES_MAX`].
    #[must_use]
    pub fn from_validated(
        header: [u8; BatchHeader::BYTES],
        records: Bytes,
        metered_bytes: u32,
        first_timestamp: i64,
    ) -> Self {
        let batch = Self { header, records, metered_bytes, first_timestamp };
        assert_eq!(batch.header().batch_bytes as usize, batch.stored_bytes(), "the header declares the batch's size");
        assert!(batch.stored_bytes() <= Self::BYTES_MAX, "a batch fits in an extent");
        batch
    }

    /// Returns the header. Its base offset and leader epoch are not assigned yet.
    #[must_use]
    pub fn header(&self) -> BatchHeader {
        BatchHeader::parse(&self.header).expect("the header was validated")
    }

    /// Returns the size of the batch in bytes, including its header.
    #[must_use]
    pub const fn stored_bytes(&self) -> usize {
        BatchHeader::BYTES + self.records.len()
    }

    /// Returns the metered size of the decompressed records in bytes. A key counts as a header.
    #[must_use]
    pub const fn metered_bytes(&self) -> u32 {
        self.metered_bytes
    }

    /// Returns the timestamp of the first record, in Unix milliseconds. It may be negative.
    #[must_use]
    pub const fn first_timestamp(&self) -> i64 {
        self.first_timestamp
    }

    /// Returns the highest timestamp of any record, in Unix milliseconds. It may be negative.
    #[must_use]
    pub fn max_timestamp(&self) -> i64 {
        self.header().max_timestamp
    }

    /// Copies the batch to `out`, with the given base offset and leader epoch.
    ///
    /// # Panics
    ///
    /// If `out` is shorter than [`Self::stored_bytes`].
    pub fn write_to(&self, out: &mut [u8], base_offset: u64, leader_epoch: i32) {
        out[..BatchHeader::BYTES].copy_from_slice(&self.header);
        out[BatchHeader::BYTES..self.stored_bytes()].copy_from_slice(&self.records);
        BatchHeader::patch(out, base_offset, leader_epoch);
    }

    /// Returns a copy of the batch, with the given base offset and leader epoch.
    #[must_use]
    pub fn to_bytes(&self, base_offset: u64, leader_epoch: i32) -> Bytes {
        let mut out = vec![0; self.stored_bytes()];
        self.write_to(&mut out, base_offset, leader_epoch);
        out.into()
    }
}

fn parse_producer(fields: &mut &[u8], is_control: bool) -> Result<Option<ProducerSequence>, InvalidHeader> {
    let id = fields.get_i64();
    let epoch = fields.get_i16();
    let sequence = fields.get_i32();
    // Clients that are not idempotent send arbitrary epochs and sequence numbers.
    let Ok(id) = u64::try_from(id) else { return Ok(None) };
    let sequence = if is_control && sequence == -1 { ProducerSequence::NO_SEQUENCE } else { unsigned(sequence)? };
    Ok(Some(ProducerSequence { id, epoch: unsigned(epoch)?, sequence }))
}

fn unsigned<S, U: TryFrom<S>>(value: S) -> Result<U, InvalidHeader> {
    U::try_from(value).map_err(|_| InvalidHeader::Negative)
}

const MAGIC: u8 = 2;
/// The position of the magic byte, which is the same in all message formats.
const MAGIC_AT: usize = 16;
/// The length field counts the bytes from this position.
const LENGTH_END: u32 = 12;
const CODEC_MASK: u16 = 0b111;
