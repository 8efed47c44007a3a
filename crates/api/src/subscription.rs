//! Wire formats of subscriptions: the request, the events, cursors and commits (docs/concepts/subscriptions.md).

use std::ops::Range;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use model::consumer::{CONSUMER_NAME_BYTES_MAX, MEMBER_NAME_BYTES_MAX, StreamPosition};
use model::stored::tail_field;
use model::{Failure, GroupId, Position, StreamId, varint};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::consumer::check_prefix;
use crate::grpc::v1;
use crate::json::strict::NoUnknownFields;
use crate::json::{Object, bad_json, put_read_batch_fields, read_batch_bytes};
use crate::json_writer::{Format, JsonWriter};
use crate::query::{invalid, pairs, set_once};
use crate::schema::{self, NameKind, Parameter};
use crate::status::{ApiError, ErrorBody};

/// Maximum number of cursors in one commit.
pub const COMMIT_CURSORS_MAX: usize = 1000;

/// The parameters of a subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscribeQuery {
    /// The streams to follow.
    pub source: Source,
    /// True if batches include command records.
    pub includes_commands: bool,
}

/// The streams that a subscription follows. Names are as the client sent them, and have not been validated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// The streams under this prefix, from now on.
    Prefix(String),
    /// A share of the streams of the consumer with this name, from its committed positions.
    Consumer(String, MemberOptions),
}

/// The parameters of a consumer's member. Those that the client has omitted are empty or 0.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberOptions {
    /// The ID from the member's previous session.
    pub id: String,
    /// A name for operators, without control characters.
    pub name: String,
    commit_timeout_s: u32,
}

impl MemberOptions {
    /// Returns the time in seconds for which the member may have records without committing any.
    #[must_use]
    pub const fn commit_timeout_s(&self) -> u32 {
        if self.commit_timeout_s == 0 { COMMIT_TIMEOUT_SECS_DEFAULT } else { self.commit_timeout_s }
    }

    fn check(&self) -> Result<(), ApiError> {
        if self.name.len() > MEMBER_NAME_BYTES_MAX || self.name.chars().any(char::is_control) {
            let reason = format!("must have at most {MEMBER_NAME_BYTES_MAX} bytes, and no control characters");
            return Err(invalid(&format!("`member_name` {reason}")));
        }
        if self.commit_timeout_s > COMMIT_TIMEOUT_SECS_MAX {
            return Err(invalid(&format!("`commit_timeout_secs` must be at most {COMMIT_TIMEOUT_SECS_MAX}")));
        }
        Ok(())
    }
}

impl SubscribeQuery {
    /// Parses a query string, without the leading `?`.
    ///
    /// # Errors
    ///
    /// 400 `bad_query` if a value is malformed or duplicated, or 422 `invalid` if values conflict or are out of range.
    pub fn parse(query: &str) -> Result<Self, ApiError> {
        let mut prefix = None;
        let mut consumer = None;
        let mut id = None;
        let mut name = None;
        let mut commit_timeout_s = None;
        let mut includes_commands = None;
        for pair in pairs(query) {
            let (key, value) = pair?;
            match &*key {
                "prefix" => set_once(&mut prefix, "prefix", &value)?,
                "consumer" => set_once(&mut consumer, "consumer", &value)?,
                "member_id" => set_once(&mut id, "member_id", &value)?,
                "member_name" => set_once(&mut name, "member_name", &value)?,
                "commit_timeout_secs" => set_once(&mut commit_timeout_s, "commit_timeout_secs", &value)?,
                "include_commands" => set_once(&mut includes_commands, "include_commands", &value)?,
                "part" | "parts" => return Err(invalid(NO_PARTS)),
                _ => {}
            }
        }
        let member = MemberOptions {
            id: id.unwrap_or_default(),
            name: name.unwrap_or_default(),
            commit_timeout_s: commit_timeout_s.unwrap_or(0),
        };
        Self::new(prefix, consumer, member, includes_commands.unwrap_or(false))
    }

    /// Converts the request of the gRPC method.
    ///
    /// # Errors
    ///
    /// 422 `invalid` if it has no source, or if values conflict or are out of range.
    pub fn from_request(request: v1::SubscribeRequest) -> Result<Self, ApiError> {
        let v1::SubscribeRequest { source, member_id, member_name, commit_timeout_secs, include_commands, .. } =
            request;
        let member = MemberOptions { id: member_id, name: member_name, commit_timeout_s: commit_timeout_secs };
        match source {
            Some(v1::subscribe_request::Source::Prefix(prefix)) => {
                Self::new(Some(prefix), None, member, include_commands)
            }
            Some(v1::subscribe_request::Source::Consumer(name)) => {
                Self::new(None, Some(name), member, include_commands)
            }
            None => Self::new(None, None, member, include_commands),
        }
    }

    /// Describes the parameters of [`SubscribeQuery::parse`] for OpenAPI.
    #[must_use]
    pub fn parameters() -> Vec<Parameter> {
        vec![
            Parameter::optional(
                "prefix",
                "Follow the streams with this prefix from now on. Required unless `consumer` is given.",
                NameKind::Streams.prefix("A name prefix that does not end with `*`. An empty one matches all streams."),
            ),
            Parameter::optional(
                "consumer",
                "Join this consumer, and follow a share of its streams. Required unless `prefix` is given.",
                json!({
                    "type": "string",
                    "minLength": 1,
                    "maxLength": CONSUMER_NAME_BYTES_MAX,
                    "pattern": "^[^\\u0000-\\u001f\\u007f-\\u009f]*$",
                    "not": { "enum": [".", ".."] },
                }),
            ),
            Parameter::optional(
                "member_id",
                "With `consumer`: continue as the member that an earlier session was.",
                schema::text("The `member_id` in the first `ping` of that session."),
            ),
            Parameter::optional(
                "member_name",
                "With `consumer`: a name by which operators recognize the member.",
                json!({ "type": "string", "maxLength": MEMBER_NAME_BYTES_MAX, "description": "At most 128 bytes." }),
            ),
            Parameter::optional(
                "commit_timeout_secs",
                "With `consumer`: the time for which the member may have records without committing any.",
                json!({ "type": "integer", "minimum": 0, "maximum": COMMIT_TIMEOUT_SECS_MAX, "default": 300 }),
            ),
            Parameter::optional(
                "include_commands",
                "Deliver command records too, such as fences and trims.",
                schema::boolean("Default: false."),
            ),
        ]
    }

    fn new(
        prefix: Option<String>,
        consumer: Option<String>,
        member: MemberOptions,
        includes_commands: bool,
    ) -> Result<Self, ApiError> {
        let source = match (prefix, consumer) {
            (Some(_), None) if member != MemberOptions::default() => {
                return Err(invalid("`member_id`, `member_name` and `commit_timeout_secs` need a `consumer`"));
            }
            (Some(prefix), None) => check_prefix(&prefix).map(|()| Source::Prefix(prefix))?,
            (None, Some(consumer)) => member.check().map(|()| Source::Consumer(consumer, member))?,
            (None, None) | (Some(_), Some(_)) => {
                return Err(invalid("exactly one of `prefix` and `consumer` is required"));
            }
        };
        Ok(Self { source, includes_commands })
    }
}

/// A consumer's progress in one stream, with the proof that the server has issued it. It is opaque to clients.
///
/// ```text
/// group: u32 | stream ID: u64 | next sequence number: u64 | generation: u32 | time: u32 | term: u32
/// | MAC of the preceding bytes: 16 bytes
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    /// The group that holds the stream.
    pub group: GroupId,
    /// The position that the cursor commits.
    pub position: StreamPosition,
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
        let (seq_num, rest) = rest.split_first_chunk()?;
        let (generation, rest) = rest.split_first_chunk()?;
        let (since_s, rest) = rest.split_first_chunk()?;
        let (term, mac) = rest.split_first_chunk()?;
        Some(Self {
            group: GroupId(u32::from_be_bytes(*group)),
            position: StreamPosition {
                stream: StreamId(u64::from_be_bytes(*stream)),
                seq_num: u64::from_be_bytes(*seq_num),
                generation: u32::from_be_bytes(*generation),
                since_s: u32::from_be_bytes(*since_s),
            },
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
        bytes[4..12].copy_from_slice(&self.position.stream.0.to_be_bytes());
        bytes[12..20].copy_from_slice(&self.position.seq_num.to_be_bytes());
        bytes[20..24].copy_from_slice(&self.position.generation.to_be_bytes());
        bytes[24..28].copy_from_slice(&self.position.since_s.to_be_bytes());
        bytes[28..].copy_from_slice(&self.term.to_be_bytes());
        bytes
    }
}

/// The cursors to commit.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct CommitRequest {
    /// Cursors from any session of the consumer. Each commits its own event and all earlier events of its stream.
    #[schemars(length(max = 1000))]
    #[serde(default)]
    cursors: Vec<String>,
    /// The ID of the member that commits, from the first `ping` of its session. The request shows that the member is
    /// alive, also without cursors. It may be omitted if the consumer has no other member.
    member_id: Option<String>,
    #[serde(flatten)]
    _unknown: NoUnknownFields,
}

/// A decoded commit.
#[derive(Debug, PartialEq, Eq)]
pub struct Commit {
    /// The cursors, whose MACs have not been checked.
    pub cursors: Vec<Cursor>,
    /// The ID of the member that commits, or empty.
    pub member_id: String,
}

/// The result of a commit. The cursors that it does not list are committed.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct CommitResponse {
    /// The indexes in `cursors` of those whose stream has been deleted. They changed nothing.
    pub deleted: Vec<u32>,
    /// The indexes of those from before a seek of their stream. They changed nothing.
    pub stale: Vec<u32>,
}

/// Decodes the JSON body of a commit.
///
/// # Errors
///
/// 400 `bad_json`, or the errors of [`decode_cursors`].
pub fn parse_commit(body: &[u8]) -> Result<Commit, ApiError> {
    let Object(request): Object<CommitRequest> = serde_json::from_slice(body).map_err(bad_json)?;
    let cursors = decode_cursors(request.cursors.iter().map(|text| URL_SAFE_NO_PAD.decode(text).unwrap_or_default()))?;
    Ok(Commit { cursors, member_id: request.member_id.unwrap_or_default() })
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
    /// The next records.
    Batch {
        /// Runs of stored records. There may be none.
        runs: &'a [Bytes],
        /// The first sequence number that the event does not cover.
        end_seq_num: u64,
        /// The number of command records that were left out.
        omitted_commands: u32,
        /// The stream's tail.
        tail: Position,
    },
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
            EventContent::Batch { runs, end_seq_num, omitted_commands, tail } => {
                put_number(&mut head, 8, *end_seq_num);
                if *omitted_commands > 0 {
                    put_number(&mut head, 9, u64::from(*omitted_commands));
                }
                inner = tail_field(*tail);
                (4, *runs)
            }
            EventContent::Trimmed(range) => {
                put_number(&mut head, 8, range.end);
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
            EventContent::Batch { runs, .. } => ("batch", runs.iter().map(|run| &run[..]).collect()),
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
            EventContent::Batch { end_seq_num, omitted_commands, tail, .. } => {
                json.raw(r#""end_seq_num":"#).number(*end_seq_num).raw(",");
                if *omitted_commands > 0 {
                    json.raw(r#""omitted_commands":"#).number(u64::from(*omitted_commands)).raw(",");
                }
                put_read_batch_fields(&mut json, &runs, Some(*tail), format)?;
            }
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

/// Encodes a heartbeat as a `SubscribeResponse`. `member_id` may be empty.
#[must_use]
pub fn heartbeat_message(member_id: &str) -> Vec<u8> {
    let mut heartbeat = Vec::new();
    if !member_id.is_empty() {
        put_bytes(&mut heartbeat, 1, member_id.as_bytes());
    }
    let mut message = Vec::new();
    put_bytes(&mut message, 7, &heartbeat);
    message
}

/// Encodes a heartbeat as a server-sent event. `member_id` is empty or hexadecimal.
#[must_use]
pub fn sse_ping(now_ms: u64, member_id: &str) -> String {
    let member = if member_id.is_empty() { String::new() } else { format!(r#","member_id":"{member_id}""#) };
    format!("event: ping\ndata: {{\"timestamp\":{now_ms}{member}}}\n\n")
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
pub const SIGNED_BYTES: usize = 32;
/// The protobuf wire type of strings and messages.
const LENGTH_DELIMITED: u8 = 2;
/// Enough for the fields of a batch event other than its name and records.
const HEAD_BYTES: usize = 128;
/// Kafka's `max.poll.interval.ms` has the same default.
const COMMIT_TIMEOUT_SECS_DEFAULT: u32 = 300;
const COMMIT_TIMEOUT_SECS_MAX: u32 = 86_400;
const NO_PARTS: &str =
    "`part` and `parts` no longer exist; omit them, and the sessions of a consumer share its streams";

#[cfg(test)]
#[path = "subscription_tests.rs"]
mod tests;
