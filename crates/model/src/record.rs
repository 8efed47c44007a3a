//! Validated, zero-copy batches of records for appends.
//!
//! A [`Batch`] owns the request's bytes and holds the byte ranges of each record within them. It is constructed through
//! [`BatchBuilder`], which checks every limit once.

use std::fmt;

use bytes::Bytes;

use crate::config::Cipher;
use crate::fields::{self, field_bytes};
use crate::key_check::KeyCheck;
use crate::limits::{BATCH_METERED_BYTES_MAX, BATCH_RECORDS_MAX, RECORD_METERED_BYTES_MAX, RECORD_STORED_BYTES_MAX};
use crate::name::FencingToken;
use crate::varint::{Fields, Value};

/// Error message for a batch with more than [`BATCH_RECORDS_MAX`] records.
pub const TOO_MANY_RECORDS: &str = "record batch must not exceed 1000 records";
/// Error message for an unnamed header in a record that has other headers.
pub const UNNAMED_HEADER: &str = "invalid header: empty name";
/// Tag of a header in `AppendRecord` (field 2, bytes).
const HEADER_FIELD: u32 = 2;
/// Maximum stored size of an encrypted batch, in bytes. Tiny headers can make it about twice the metered size.
const ENCRYPTED_BYTES_MAX: usize = 9 << 18;

/// The reason why a batch is invalid (422 `invalid`). The text is returned to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidBatch(pub String);

impl fmt::Display for InvalidBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for InvalidBatch {}

fn invalid<T>(reason: impl Into<String>) -> Result<T, InvalidBatch> {
    Err(InvalidBatch(reason.into()))
}

/// The action of a command record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Sets the fencing token.
    Fence(FencingToken),
    /// Makes records below this number unreadable; the stream clamps it to the command's own number + 1.
    Trim(u64),
}

/// A byte range within a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Span {
    start: u32,
    len: u32,
}

impl Span {
    /// Returns the range of `len` bytes at `start`, or `None` if either does not fit in 32 bits.
    #[must_use]
    pub fn new(start: usize, len: usize) -> Option<Self> {
        Some(Self { start: u32::try_from(start).ok()?, len: u32::try_from(len).ok()? })
    }

    /// Returns the slice of `bytes` that this range covers.
    #[must_use]
    pub fn of<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        &bytes[self.start as usize..][..self.len as usize]
    }
}

impl From<Span> for (u32, u32) {
    fn from(span: Span) -> Self {
        (span.start, span.len)
    }
}

/// Location and metadata of one record in a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordSpan {
    /// Timestamp supplied by the client, if any.
    pub timestamp: Option<u64>,
    /// Range of `AppendRecord.headers`: repeated protobuf fields of tag, length and `Header`.
    pub(crate) headers: Span,
    /// Range of the raw body.
    pub(crate) body: Span,
    /// Size in bytes of the headers when encoded in a `SequencedRecord`.
    pub(crate) headers_stored_bytes: u32,
    /// True for a fence or trim command.
    pub is_command: bool,
    /// True if `body` holds an encrypted record (see `crate::sealed`). There are then no separate headers.
    pub(crate) is_encrypted: bool,
}

impl RecordSpan {
    /// Returns the headers as (name, value), in order.
    pub fn headers<'a>(&self, bytes: &'a [u8]) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        parse_headers(self.headers.of(bytes)).map(|h| h.expect("the builder has parsed these headers"))
    }

    /// Returns the body.
    #[must_use]
    pub fn body<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        self.body.of(bytes)
    }

    /// Returns the stored size of the headers, in bytes.
    #[must_use]
    pub const fn headers_stored_bytes(&self) -> usize {
        self.headers_stored_bytes as usize
    }

    /// Returns the size of the body, in bytes.
    #[must_use]
    pub const fn body_bytes(&self) -> usize {
        self.body.len as usize
    }

    /// Returns an upper bound on the stored size in bytes, including the record's own tag and length.
    #[must_use]
    pub const fn stored_bytes_max(&self) -> usize {
        // Two numbers of at most 10 bytes, a tag before each, and a length of at most 4 bytes for the record itself.
        1 + 4 + 2 * (1 + 10) + self.headers_stored_bytes() + field_bytes(self.body_bytes())
    }

    /// Returns the command if this is a command record.
    #[must_use]
    pub fn command(&self, bytes: &[u8]) -> Option<Command> {
        if !self.is_command {
            return None;
        }
        let (_, op) = self.headers(bytes).next()?;
        parse_command(op, self.body(bytes)).ok()
    }
}

/// A valid batch: 1 to 1000 records, at most 1 MiB metered, with every record within its limits and every command well
/// formed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    pub(crate) bytes: Bytes,
    pub(crate) records: Box<[RecordSpan]>,
    pub(crate) metered_bytes: u32,
    pub(crate) stored_bytes_max: u32,
    pub(crate) has_commands: bool,
    pub(crate) cipher: Option<Cipher>,
    pub(crate) key_check: Option<KeyCheck>,
}

impl Batch {
    /// Returns the request bytes that the spans point into.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the span of each record. The slice is never empty.
    #[must_use]
    pub fn records(&self) -> &[RecordSpan] {
        &self.records
    }

    /// Returns true if any record is not a command.
    #[must_use]
    pub fn has_data(&self) -> bool {
        !self.has_commands || self.records.iter().any(|record| !record.is_command)
    }

    /// Returns the cipher of the non-command records, or `None` if they are plaintext.
    #[must_use]
    pub const fn cipher(&self) -> Option<Cipher> {
        self.cipher
    }

    /// Returns the metered size of all records, in bytes. Encryption does not change it.
    #[must_use]
    pub const fn metered_bytes(&self) -> u32 {
        self.metered_bytes
    }

    /// Returns an upper bound on the stored size in bytes, for any sequence numbers and timestamps.
    #[must_use]
    pub const fn stored_bytes_max(&self) -> usize {
        self.stored_bytes_max as usize
    }

    /// Returns true if any record is a command.
    #[must_use]
    pub const fn has_commands(&self) -> bool {
        self.has_commands
    }

    /// Returns true if any record has no timestamp.
    #[must_use]
    pub fn has_missing_timestamp(&self) -> bool {
        self.records.iter().any(|r| r.timestamp.is_none())
    }
}

/// Builds a [`Batch`] and validates its limits.
#[derive(Debug)]
pub struct BatchBuilder {
    bytes: Bytes,
    records: Vec<RecordSpan>,
    metered_bytes: u64,
    stored_bytes_max: usize,
    has_commands: bool,
}

impl BatchBuilder {
    /// Creates a builder for records located in `bytes`.
    #[must_use]
    pub fn new(bytes: Bytes) -> Self {
        // With a capacity of 1, a single-record batch needs no reallocation when `finish` shrinks the vector.
        Self { bytes, records: Vec::with_capacity(1), metered_bytes: 0, stored_bytes_max: 0, has_commands: false }
    }

    /// Adds a record. `headers` covers its encoded `AppendRecord.headers` fields (tag, length, message, ...), and
    /// `body` covers its raw body.
    ///
    /// # Errors
    ///
    /// Fails if the record exceeds a limit or is a malformed command.
    pub fn push(&mut self, timestamp: Option<u64>, headers: Span, body: Span) -> Result<(), InvalidBatch> {
        if self.records.len() == BATCH_RECORDS_MAX {
            return invalid(TOO_MANY_RECORDS);
        }
        let mut record =
            RecordSpan { timestamp, headers, body, headers_stored_bytes: 0, is_command: false, is_encrypted: false };
        let mut metered = 8 + u64::from(body.len);
        let mut headers_count = 0u32;
        let mut headers_stored = 0usize;
        let mut first = None;
        let mut empty_name = false;
        for header in parse_headers(headers.of(&self.bytes)) {
            let Some((name, value)) = header else {
                return invalid("failed to decode Protobuf message: malformed header");
            };
            metered += 2 + name.len() as u64 + value.len() as u64;
            headers_stored += fields::header_bytes(name.len(), value.len());
            empty_name |= name.is_empty();
            headers_count += 1;
            first.get_or_insert((name, value));
            if empty_name && headers_count > 1 {
                return invalid(UNNAMED_HEADER);
            }
            if metered > RECORD_METERED_BYTES_MAX {
                // The record is already too large, so skip the remaining headers.
                break;
            }
        }
        if empty_name {
            let (_, op) = first.unwrap_or_default();
            parse_command(op, body.of(&self.bytes))?;
            record.is_command = true;
            self.has_commands = true;
        }
        if metered > RECORD_METERED_BYTES_MAX {
            return invalid("record must have metered size less than 1 MiB");
        }
        record.headers_stored_bytes = u32::try_from(headers_stored).unwrap_or(u32::MAX);
        let stored_max = record.stored_bytes_max();
        if stored_max > RECORD_STORED_BYTES_MAX {
            return invalid("record has too many small headers: its encoding must not exceed 2 MiB");
        }
        self.metered_bytes += metered;
        if self.metered_bytes > BATCH_METERED_BYTES_MAX {
            return invalid("record batch must not exceed a metered size of 1 MiB");
        }
        self.stored_bytes_max += stored_max;
        self.records.push(record);
        Ok(())
    }

    /// Adds a record that another node encrypted. `metered_bytes` is its plaintext metered size.
    pub(crate) fn push_encrypted(
        &mut self,
        timestamp: Option<u64>,
        body: Span,
        metered_bytes: u32,
    ) -> Result<(), InvalidBatch> {
        if self.records.len() == BATCH_RECORDS_MAX {
            return invalid(TOO_MANY_RECORDS);
        }
        let headers = Span::default();
        let record =
            RecordSpan { timestamp, headers, body, headers_stored_bytes: 0, is_command: false, is_encrypted: true };
        self.metered_bytes += u64::from(metered_bytes);
        if metered_bytes < 8 || self.metered_bytes > BATCH_METERED_BYTES_MAX {
            return invalid("record batch must not exceed a metered size of 1 MiB");
        }
        self.stored_bytes_max += record.stored_bytes_max();
        if self.stored_bytes_max > ENCRYPTED_BYTES_MAX {
            return invalid("encrypted batch is larger than any valid plaintext batch allows");
        }
        self.records.push(record);
        Ok(())
    }

    /// Returns the batch.
    ///
    /// # Errors
    ///
    /// Fails if the batch is empty.
    pub fn finish(self) -> Result<Batch, InvalidBatch> {
        if self.records.is_empty() {
            return invalid("record batch must not be empty");
        }
        Ok(Batch {
            bytes: self.bytes,
            records: self.records.into(),
            metered_bytes: u32::try_from(self.metered_bytes).expect("at most 1 MiB"),
            stored_bytes_max: u32::try_from(self.stored_bytes_max).expect("metered size bounds it to a few MiB"),
            has_commands: self.has_commands,
            cipher: None,
            key_check: None,
        })
    }
}

/// Parses a sequence of `AppendRecord.headers` or `SequencedRecord.headers` fields into (name, value) pairs.
fn parse_headers(bytes: &[u8]) -> impl Iterator<Item = Option<(&[u8], &[u8])>> {
    Fields::new(bytes).map(|field| match field {
        Ok((HEADER_FIELD, Value::Bytes(header, _))) => fields::parse_header(header),
        Ok(_) | Err(_) => None,
    })
}

/// The operation names that [`parse_command`] accepts. Bytes that contain none of them hold no command record.
pub const COMMAND_NAMES: [&[u8]; 2] = [FENCE_NAME, TRIM_NAME];
const FENCE_NAME: &[u8] = b"fence";
const TRIM_NAME: &[u8] = b"trim";

/// Parses a command from its operation name and body.
///
/// # Errors
///
/// Fails if the operation is unknown or the body is not a valid argument for it.
pub fn parse_command(op: &[u8], body: &[u8]) -> Result<Command, InvalidBatch> {
    match op {
        FENCE_NAME => {
            let token = std::str::from_utf8(body)
                .map_err(|_| InvalidBatch("invalid `fence` command: fencing token must be UTF-8".into()))?;
            let token =
                FencingToken::try_from(token).map_err(|e| InvalidBatch(format!("invalid `fence` command: {e}")))?;
            Ok(Command::Fence(token))
        }
        TRIM_NAME => match <[u8; 8]>::try_from(body) {
            Ok(raw) => Ok(Command::Trim(u64::from_be_bytes(raw))),
            Err(_) => invalid(format!(
                "invalid `trim` command: earliest sequence number to trim to was {} bytes, must be 8",
                body.len()
            )),
        },
        _ => invalid("unknown command"),
    }
}
