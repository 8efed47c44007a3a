//! Wire formats of subscriptions: the request, the events, cursors and commits (docs/concepts/subscriptions.md).

use std::ops::Range;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use model::stored::tail_field;
use model::{Failure, GroupId, Position, StreamId, varint};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::grpc::v1;
use crate::json::strict::NoUnknownFields;
use crate::json::{Object, bad_json, put_read_batch_fields, read_batch_bytes};
use crate::json_writer::{Format, JsonWriter};
use crate::query::{invalid, pairs, set_once};
use crate::schema::{self, NameKind, Parameter};
use crate::status::{ApiError, ErrorBody};

/// Maximum number of cursors in one commit.
pub const COMMIT_CURSORS_MAX: usize = 1000;
/// The `SubscribeResponse` that is a heartbeat: field 7, with an empty message.
pub const HEARTBEAT_MESSAGE: &[u8] = &[(7 << 3) | LENGTH_DELIMITED, 0];

/// The parameters of a subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscribeQuery {
    /// The streams to follow.
    pub source: Source,
    /// The share of the streams that the session receives.
    pub part: Part,
}

/// The streams that a subscription follows. Names are as the client sent them, and have not been validated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// The streams under this prefix, from now on.
    Prefix(String),
    /// The streams of the consumer with this name, from its committed positions.
    Consumer(String),
}

/// One of several disjoint sets of groups. Invariant: `index < count`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    index: u32,
    count: u32,
}

impl Part {
    /// Returns true if the streams of `group` belong to this part.
    #[must_use]
    pub const fn contains(self, group: GroupId) -> bool {
        group.0 % self.count == self.index
    }
}

impl SubscribeQuery {
    /// Parses a query string, without the leading `?`.
    ///
    /// # Errors
    ///
    /// 400 `bad_query` if a value is malformed or duplicated, or 422 `invalid` if values conflict.
    pub fn parse(query: &str) -> Result<Self, ApiError> {
        let (mut prefix, mut consumer, mut part, mut parts) = (None::<String>, None::<String>, None, None);
        for pair in pairs(query) {
            let (name, value) = pair?;
            match &*name {
                "prefix" => set_once(&mut prefix, "prefix", &value)?,
                "consumer" => set_once(&mut consumer, "consumer", &value)?,
                "part" => set_once(&mut part, "part", &value)?,
                "parts" => set_once(&mut parts, "parts", &value)?,
                _ => {}
            }
        }
        let source = match (prefix, consumer) {
            (Some(prefix), None) => Some(Source::Prefix(prefix)),
            (None, Some(consumer)) => Some(Source::Consumer(consumer)),
            (None, None) | (Some(_), Some(_)) => None,
        };
        Self::new(source, part.unwrap_or(0), parts.unwrap_or(0))
    }

    /// Converts the request of the gRPC method.
    ///
    /// # Errors
    ///
    /// 422 `invalid` if it has no source, or its part does not exist.
    pub fn from_request(request: &v1::SubscribeRequest) -> Result<Self, ApiError> {
        let source = request.source.clone().map(|source| match source {
            v1::subscribe_request::Source::Prefix(prefix) => Source::Prefix(prefix),
            v1::subscribe_request::Source::Consumer(consumer) => Source::Consumer(consumer),
        });
        Self::new(source, request.part, request.parts)
    }

    /// Describes the parameters of [`SubscribeQuery::parse`] for OpenAPI.
    #[must_use]
    pub fn parameters() -> Vec<Parameter> {
        vec![
            Parameter::optional(
                "prefix",
                "Follow the streams with this prefix from now on. Required unless `consumer` is given.",
                NameKind::Streams.prefix("A name prefix. An empty one matches all streams."),
            ),
            Parameter::optional(
                "consumer",
                "Follow the streams of this consumer from its committed positions. Required unless `prefix` is given.",
                schema::stream_name(),
            ),
            Parameter::optional("part", "The part to receive, from 0 to `parts` - 1.", schema::u32("Default: 0.")),
            Parameter::optional(
                "parts",
                "The number of sessions that share the streams. 0 is treated as 1.",
                schema::u32("Default: 1."),
            ),
        ]
    }

    fn new(source: Option<Source>, index: u32, count: u32) -> Result<Self, ApiError> {
        let source = source.ok_or_else(|| invalid("exactly one of `prefix` and `consumer` is required"))?;
        let count = count.max(1);
        if index >= count {
            return Err(invalid(&format!("part {index} of {count} does not exist; parts are numbered from 0")));
        }
        Ok(Self { source, part: Part { index, count } })
    }
}

/// A consumer's progress in one stream, with the proof that the server has issued it. It is opaque to clients.
///
/// ```text
/// group: u32 | stream ID: u64 | next sequence number: u64 | term: u32 | MAC of the preceding bytes: 16 bytes
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    /// The group that holds the stream.
    pub group: GroupId,
    /// The stream.
    pub stream: StreamId,
    /// The first sequence number that the cursor does not commit.
    pub next_seq_num: u64,
    /// The Raft term of the group when it granted the turn, which shows a later restore or recovery.
    pub term: u32,
    /// The message authentication code of [`Cursor::signed_bytes`].
    pub mac: [u8; MAC_BYTES],
}

impl Cursor {
    /// Decodes a cursor, without checking its MAC. Returns `None` if `bytes` has the wrong length.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (group, rest) = bytes.split_first_chunk()?;
        let (stream, rest) = rest.split_first_chunk()?;
        let (next_seq_num, rest) = rest.split_first_chunk()?;
        let (term, mac) = rest.split_first_chunk()?;
        Some(Self {
            group: GroupId(u32::from_be_bytes(*group)),
            stream: StreamId(u64::from_be_bytes(*stream)),
            next_seq_num: u64::from_be_bytes(*next_seq_num),
            term: u32::from_be_bytes(*term),
            mac: mac.try_into().ok()?,
        })
    }

    /// Returns the bytes that a client receives.
    #[must_use]
    pub fn encode(&self) -> [u8; SIGNED_BYTES + MAC_BYTES] {
        let mut bytes = [0; SIGNED_BYTES + MAC_BYTES];
        bytes[..SIGNED_BYTES].copy_from_slice(&self.signed_bytes());
        bytes[SIGNED_BYTES..].copy_from_slice(&self.mac);
        bytes
    }

    /// Returns the bytes that the MAC covers.
    #[must_use]
    pub fn signed_bytes(&self) -> [u8; SIGNED_BYTES] {
        let mut bytes = [0; SIGNED_BYTES];
        bytes[..4].copy_from_slice(&self.group.0.to_be_bytes());
        bytes[4..12].copy_from_slice(&self.stream.0.to_be_bytes());
        bytes[12..20].copy_from_slice(&self.next_seq_num.to_be_bytes());
        bytes[20..].copy_from_slice(&self.term.to_be_bytes());
        bytes
    }
}

/// The cursors to commit.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct CommitRequest {
    /// Cursors from any session of the consumer. Each commits its own event and all earlier events of its stream.
    #[schemars(length(max = 1000))]
    cursors: Vec<String>,
    #[serde(flatten)]
    _unknown: NoUnknownFields,
}

/// The result of a commit.
#[derive(Debug, Serialize, JsonSchema)]
pub struct CommitResponse {
    /// The indexes in `cursors` of those whose stream has been deleted. They changed nothing; the others are committed.
    pub deleted: Vec<u32>,
}

/// Decodes the JSON body of a commit.
///
/// # Errors
///
/// 400 `bad_json`, or the errors of [`decode_cursors`].
pub fn parse_commit(body: &[u8]) -> Result<Vec<Cursor>, ApiError> {
    let Object(request): Object<CommitRequest> = serde_json::from_slice(body).map_err(bad_json)?;
    decode_cursors(request.cursors.iter().map(|text| URL_SAFE_NO_PAD.decode(text).unwrap_or_default()))
}

/// Decodes the cursors of a commit, without checking their MACs.
///
/// # Errors
///
/// 422 `invalid` if there are more than [`COMMIT_CURSORS_MAX`], or if one is malformed.
pub fn decode_cursors(cursors: impl ExactSizeIterator<Item: AsRef<[u8]>>) -> Result<Vec<Cursor>, ApiError> {
    if cursors.len() > COMMIT_CURSORS_MAX {
        return Err(invalid(&format!("a commit may have at most {COMMIT_CURSORS_MAX} cursors; send several commits")));
    }
    cursors.enumerate().map(|(index, bytes)| Cursor::decode(bytes.as_ref()).ok_or_else(|| bad_cursor(index))).collect()
}

/// Returns the error for the cursor at `index` of a commit, which the server has not issued for this consumer.
#[must_use]
pub fn bad_cursor(index: usize) -> ApiError {
    invalid(&format!(
        "the cursor at index {index} was not issued for this consumer, so nothing was committed; send the cursors of \
         its sessions unchanged"
    ))
}

/// An event of one stream.
#[derive(Debug, Clone)]
pub struct StreamEvent<'a> {
    /// The stream's name, as the client sees it.
    pub stream: &'a str,
    /// The stream's public ID.
    pub stream_id: u64,
    /// The cursor that commits the event. Errors and the events of an unnamed subscription have none.
    pub cursor: Option<Cursor>,
    /// The kind of the event, and its data.
    pub content: EventContent<'a>,
}

/// The content of a [`StreamEvent`].
#[derive(Debug, Clone)]
pub enum EventContent<'a> {
    /// Runs of stored records, which may be none, and the stream's tail.
    Batch(&'a [Bytes], Position),
    /// The sequence numbers whose records no longer exist.
    Trimmed(Range<u64>),
    /// The reason why the stream cannot be read.
    Error(&'a ApiError),
}

impl<'a> StreamEvent<'a> {
    /// Encodes a `SubscribeResponse`. It consists of the returned bytes, followed by the returned runs.
    #[must_use]
    pub fn encode(&self) -> (Vec<u8>, &'a [Bytes]) {
        let mut head = Vec::with_capacity(self.stream.len() + HEAD_BYTES);
        put_bytes(&mut head, 1, self.stream.as_bytes());
        put_number(&mut head, 2, self.stream_id);
        if let Some(cursor) = &self.cursor {
            put_bytes(&mut head, 3, &cursor.encode());
        }
        let mut inner = Vec::new();
        let (field, runs): (u8, &'a [Bytes]) = match &self.content {
            EventContent::Batch(runs, tail) => {
                inner = tail_field(*tail);
                (4, *runs)
            }
            EventContent::Trimmed(range) => {
                put_number(&mut inner, 1, range.start);
                put_number(&mut inner, 2, range.end);
                (5, &[][..])
            }
            EventContent::Error(error) => {
                put_bytes(&mut inner, 1, error.label().as_bytes());
                put_bytes(&mut inner, 2, message_of(error).as_bytes());
                (6, &[][..])
            }
        };
        head.push((field << 3) | LENGTH_DELIMITED);
        varint::push(&mut head, (inner.len() + runs.iter().map(Bytes::len).sum::<usize>()) as u64);
        head.extend_from_slice(&inner);
        (head, runs)
    }

    /// Encodes a server-sent event.
    ///
    /// # Errors
    ///
    /// `Failure::Corrupt` if a run cannot be decoded.
    pub fn encode_sse(&self, format: Format) -> Result<Vec<u8>, Failure> {
        let (name, runs): (&str, Vec<&[u8]>) = match &self.content {
            EventContent::Batch(runs, _) => ("batch", runs.iter().map(|run| &run[..]).collect()),
            EventContent::Trimmed(_) => ("trimmed", Vec::new()),
            EventContent::Error(_) => ("stream_error", Vec::new()),
        };
        let mut json = JsonWriter::with_capacity(self.stream.len() + read_batch_bytes(&runs));
        json.raw("event: ").raw(name).raw("\ndata: {\"stream\":").string(self.stream);
        // JavaScript cannot represent every 64-bit integer as a number.
        json.raw(r#","stream_id":""#).number(self.stream_id).raw(r#"","#);
        if let Some(cursor) = &self.cursor {
            json.raw(r#""cursor":"#).string(&URL_SAFE_NO_PAD.encode(cursor.encode())).raw(",");
        }
        match &self.content {
            EventContent::Batch(_, tail) => put_read_batch_fields(&mut json, &runs, Some(*tail), format)?,
            EventContent::Trimmed(range) => {
                json.raw(r#""start_seq_num":"#).number(range.start).raw(r#","end_seq_num":"#).number(range.end);
            }
            EventContent::Error(error) => {
                json.raw(r#""code":"#).string(error.label()).raw(r#","message":"#).string(message_of(error));
            }
        }
        json.raw("}\n\n");
        Ok(json.into_bytes())
    }
}

/// Encodes a heartbeat as a server-sent event.
#[must_use]
pub fn sse_ping(now_ms: u64) -> String {
    format!("event: ping\ndata: {{\"timestamp\":{now_ms}}}\n\n")
}

fn message_of(error: &ApiError) -> &str {
    if let ErrorBody::Coded(_, message) = &error.body { message.as_str() } else { "" }
}

fn put_bytes(out: &mut Vec<u8>, field: u8, bytes: &[u8]) {
    out.push((field << 3) | LENGTH_DELIMITED);
    varint::push(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn put_number(out: &mut Vec<u8>, field: u8, value: u64) {
    out.push(field << 3);
    varint::push(out, value);
}

/// The size of a cursor's MAC in bytes.
pub const MAC_BYTES: usize = 16;
/// The size of the rest of a cursor in bytes.
pub const SIGNED_BYTES: usize = 24;
/// The protobuf wire type of strings and messages.
const LENGTH_DELIMITED: u8 = 2;
/// Enough for the fields of a batch event other than its name and records.
const HEAD_BYTES: usize = 96;

#[cfg(test)]
#[path = "subscription_tests.rs"]
mod tests;
