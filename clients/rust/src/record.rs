//! Records, batches and their limits.

use std::sync::Arc;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::position::Position;
use crate::proto;

/// The maximum number of records in a batch.
pub const BATCH_RECORDS_MAX: usize = 1000;
/// The maximum metered size of a batch, and therefore of a record, in bytes.
pub const BATCH_BYTES_MAX: usize = 1 << 20;
/// The highest epoch. JSON represents all numbers up to it exactly.
pub const EPOCH_MAX: u64 = (1 << 53) - 1;
/// The largest response with records that the client accepts. A batch from a Kafka producer can exceed 1 MiB.
pub(crate) const RESPONSE_BYTES_MAX: usize = 128 << 20;

/// A record to append.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AppendRecord {
    /// The time in milliseconds since the Unix epoch. By default, the server uses the time of arrival.
    pub timestamp: Option<u64>,
    /// The headers, in order.
    pub headers: Vec<Header>,
    /// The body.
    pub body: Bytes,
}

/// A record that a stream has stored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SequencedRecord {
    /// The sequence number. Numbers skip where records were compacted, and at Kafka's transaction markers.
    pub seq_num: u64,
    /// The time in milliseconds since the Unix epoch. It never decreases within a stream.
    pub timestamp: u64,
    /// The headers, in order.
    pub headers: Vec<Header>,
    /// The body.
    pub body: Bytes,
}

/// A header of a record. Several headers may have the same name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "the APIs of S2 and Kafka define a header as this pair")]
pub struct Header {
    /// The name. It is empty only in a command record.
    pub name: Bytes,
    /// The value.
    pub value: Bytes,
}

/// The conditions of an append. If one does not hold, the append fails and has no effect.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Conditions {
    /// The fencing token that the stream must have, such as [`Lease::token`](crate::Lease::token).
    pub fencing_token: Option<String>,
    /// The sequence number that the first record must get.
    pub match_seq_num: Option<u64>,
    /// The writer's epoch, such as [`Lease::generation`](crate::Lease::generation), or 0 for none.
    ///
    /// A stream remembers the highest epoch of its stored appends, and rejects records with a lower one or none.
    /// Raising it needs the operation `fence`. An epoch needs feature level 5, and is at most [`EPOCH_MAX`].
    pub epoch: u64,
}

/// Consecutive records of one stream.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadBatch {
    /// The records, in order. Their bodies share one buffer, so copy a body to keep it for a long time.
    pub records: Vec<SequencedRecord>,
    /// The stream's tail. It is present at least when the reader has caught up.
    pub tail: Option<Position>,
}

impl Conditions {
    /// Sets [`Self::fencing_token`].
    #[must_use]
    pub fn with_fencing_token(self, fencing_token: impl Into<String>) -> Self {
        Self { fencing_token: Some(fencing_token.into()), ..self }
    }

    /// Sets [`Self::match_seq_num`].
    #[must_use]
    pub fn with_match_seq_num(self, match_seq_num: u64) -> Self {
        Self { match_seq_num: Some(match_seq_num), ..self }
    }

    /// Sets [`Self::epoch`].
    #[must_use]
    pub fn with_epoch(self, epoch: u64) -> Self {
        Self { epoch, ..self }
    }
}

impl ReadBatch {
    pub(crate) fn from_proto(response: proto::ReadResponse) -> Self {
        let records = response.records.into_iter().map(SequencedRecord::from_proto).collect();
        Self { records, tail: response.tail.map(Position::from_proto) }
    }
}

impl AppendRecord {
    /// Creates a record without headers.
    pub fn new(body: impl Into<Bytes>) -> Self {
        Self { timestamp: None, headers: Vec::new(), body: body.into() }
    }

    /// Creates a command record that sets the stream's fencing token. An empty token clears it.
    #[must_use]
    pub fn fence(token: &str) -> Self {
        Self::new(token.to_owned()).with_header("", "fence")
    }

    /// Creates a command record that deletes the records before `seq_num`.
    #[must_use]
    pub fn trim(seq_num: u64) -> Self {
        Self::new(seq_num.to_be_bytes().to_vec()).with_header("", "trim")
    }

    pub(crate) fn is_trim(&self) -> bool {
        matches!(&self.headers[..], [header] if header.name.is_empty() && header.value == "trim")
    }

    /// Adds a header.
    #[must_use]
    pub fn with_header(mut self, name: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.headers.push(Header { name: name.into(), value: value.into() });
        self
    }

    /// Sets the timestamp, in milliseconds since the Unix epoch.
    #[must_use]
    pub const fn with_timestamp(mut self, timestamp_ms: u64) -> Self {
        self.timestamp = Some(timestamp_ms);
        self
    }

    /// Returns the size that counts towards limits, in bytes.
    #[must_use]
    pub fn metered_size(&self) -> usize {
        metered_size(self.headers.iter().map(|header| header.name.len() + header.value.len()), &self.body)
    }

    fn into_proto(self) -> proto::AppendRecord {
        let headers = self.headers.into_iter().map(|Header { name, value }| proto::Header { name, value }).collect();
        proto::AppendRecord { timestamp: self.timestamp, headers, body: self.body }
    }
}

impl SequencedRecord {
    /// Creates a record without headers and with the timestamp 0, for example to test a handler.
    pub fn new(seq_num: u64, body: impl Into<Bytes>) -> Self {
        Self { seq_num, timestamp: 0, headers: Vec::new(), body: body.into() }
    }

    /// Returns the size that counts towards limits, in bytes.
    #[must_use]
    pub fn metered_size(&self) -> usize {
        metered_size(self.headers.iter().map(|header| header.name.len() + header.value.len()), &self.body)
    }

    fn from_proto(record: proto::SequencedRecord) -> Self {
        let headers = record.headers.into_iter().map(|proto::Header { name, value }| Header { name, value }).collect();
        Self { seq_num: record.seq_num, timestamp: record.timestamp, headers, body: record.body }
    }
}

/// Copies the headers and the body, for example to a stream of dead letters. The copy gets a new timestamp.
impl From<SequencedRecord> for AppendRecord {
    fn from(record: SequencedRecord) -> Self {
        Self { timestamp: None, headers: record.headers, body: record.body }
    }
}

impl proto::AppendRecord {
    pub(crate) fn metered_size(&self) -> usize {
        metered_size(self.headers.iter().map(|header| header.name.len() + header.value.len()), &self.body)
    }
}

impl proto::SequencedRecord {
    pub(crate) fn metered_size(&self) -> usize {
        metered_size(self.headers.iter().map(|header| header.name.len() + header.value.len()), &self.body)
    }
}

macro_rules! record_from_body {
    ($($body:ty),*) => {$(
        impl From<$body> for AppendRecord {
            fn from(body: $body) -> Self {
                Self::new(body)
            }
        }
    )*};
}

record_from_body!(Bytes, Vec<u8>, String, &'static str);

/// Returns the metered size of `records`, or an error unless they fit into one batch.
pub(crate) fn check_batch(records: &[AppendRecord]) -> Result<usize> {
    let count = records.len();
    let bytes = records.iter().map(AppendRecord::metered_size).sum();
    if !(1..=BATCH_RECORDS_MAX).contains(&count) {
        return Err(Error::invalid_input(format!("a batch must have 1 to {BATCH_RECORDS_MAX} records, not {count}")));
    }
    if bytes > BATCH_BYTES_MAX {
        let subject = if count == 1 { "record" } else { "batch" };
        let message = format!("the {subject} has a metered size of {bytes} bytes, and the limit is {BATCH_BYTES_MAX}");
        return Err(Error::invalid_input(message));
    }
    Ok(bytes)
}

/// Converts a batch to the form in which it is sent, and kept for retries.
pub(crate) fn share_batch(records: Vec<AppendRecord>) -> Arc<Vec<proto::AppendRecord>> {
    Arc::new(records.into_iter().map(AppendRecord::into_proto).collect())
}

fn metered_size(header_bytes: impl Iterator<Item = usize>, body: &[u8]) -> usize {
    8 + header_bytes.map(|bytes| 2 + bytes).sum::<usize>() + body.len()
}
