//! The JSON of the multiplexed append. The request is one document, and the response has one line for each result.

use std::fmt;

use model::Position;
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use super::{
    ENTRIES_MAX, EncodedAppend, Entry, EntryError, EntryOperation, EntryOutput, EntryRequest, not_one_operation,
    timeout_of, too_many_entries,
};
use crate::grpc::append::Destination;
use crate::grpc::v1;
use crate::json::{Object, append_ack, bad_json, decode_body, standard_input_schema, without_byte_order_mark};
use crate::json_writer::JsonWriter;
use crate::schema::{self, list_of, object, reference, text, with_optional, without_unknown_fields};
use crate::trace::TraceId;
use crate::writer::JsonId;
use crate::{ApiError, AppendAck, Code, Format};

/// The content type of the response.
pub const RESULTS_CONTENT_TYPE: &str = "application/x-ndjson";

/// Splits a request into its entries, whose records are in `format`.
///
/// # Errors
///
/// 400 `bad_json` if the body is malformed or an entry has no ID, or 422 `invalid` for too many entries.
pub fn entries(body: &[u8], format: Format) -> Result<Vec<Entry>, ApiError> {
    if without_byte_order_mark(body)?.trim_ascii_start().starts_with(b"[") {
        return Err(ApiError::new(Code::BadJson, "the body is an array; send an object with that array as `entries`"));
    }
    let Object(RequestJson { entries }) = decode_body(body)?;
    if entries.len() > ENTRIES_MAX {
        return Err(too_many_entries());
    }
    entries.into_iter().map(|entry| entry_of(entry.get(), format)).collect()
}

/// Appends the line of a result to a response.
pub fn put_result(response: &mut Vec<u8>, id: u64, result: Result<EntryOutput, EntryError>) {
    let mut json = JsonWriter::with_capacity(256);
    json.raw(r#"{"id":"#).number(id);
    match result {
        Ok(EntryOutput::Ack(ack)) => {
            let ack = AppendAck {
                start: position(ack.start),
                end: position(ack.end),
                tail: position(ack.tail),
                is_repeat: ack.is_repeat,
            };
            json.raw(r#","ack":"#).raw(&append_ack(&ack));
        }
        Ok(EntryOutput::Location(location)) => {
            json.raw(r#","location":{"stream_id":""#).number(location.stream_id);
            json.raw(r#"","tail":"#).position(position(location.tail)).raw("}");
        }
        Err(EntryError { error, .. }) => {
            json.raw(r#","status":"#).number(error.status().into()).raw(r#","error":"#).raw(&error.body_json());
            if let Some(ms) = error.retry_after_ms {
                json.raw(r#","retry_after_ms":"#).number(ms.into());
            }
        }
    }
    json.raw("}\n");
    response.extend(json.into_bytes());
}

/// Returns the schemas of the request, and of one line of the response.
pub(crate) fn schemas() -> [(&'static str, Value); 2] {
    let id = ("id", schema::u64("Identifies the entry. It must be unique within the request."));
    let required = [id.clone(), ("basin", schema::basin_name()), ("stream", schema::stream_name())];
    let timeout = schema::u32(
        "The time for which the caller still waits, in milliseconds from the server's receipt of the request, or 0 for \
         no limit. The server may refuse an append that it cannot complete in that time, with 429 `rate_limited`.",
    );
    let traceparent = text("The W3C `traceparent` of the caller. The log line of a slow append has its trace ID.");
    let options = [("timeout_ms", schema::nullable(timeout)), ("traceparent", schema::nullable(traceparent))];
    let mut append = with_optional(standard_input_schema(), options);
    append["description"] = "The body of a single append, with an optional timeout and trace context.".into();
    let entry = with_optional(
        object("One operation on a stream. It has either `append` or `locate`.", required),
        [
            ("append", append),
            ("locate", without_unknown_fields(object("Requests the stream's ID and tail. The object is empty.", []))),
            ("encryption_key", text("The key of an encrypted stream: 32 bytes in Base64.")),
            ("stream_config", reference("StreamConfigInput")),
        ],
    );
    let mut entries = list_of("The operations. They are neither atomic nor ordered.", without_unknown_fields(entry));
    entries["maxItems"] = ENTRIES_MAX.into();
    let error = serde_json::json!({
        "description": "The body with which a single request would have failed.",
        "oneOf": [reference("Error"), reference("AppendConditionFailed")],
    });
    let result = with_optional(
        object("The result of one entry. It has `ack`, `location`, or `status` and `error`.", [id]),
        [
            ("ack", reference("AppendAck")),
            ("location", reference("LocateResponse")),
            ("status", schema::u32("The HTTP status with which a single request would have failed.")),
            ("error", error),
            ("retry_after_ms", schema::u32("The time to wait before a retry, in milliseconds.")),
        ],
    );
    let request =
        object("Appends to any streams. An unknown field beside `id` fails its entry.", [("entries", entries)]);
    [("AppendManyRequest", without_unknown_fields(request)), ("AppendManyResult", result)]
}

#[derive(Deserialize)]
struct RequestJson<'a> {
    #[serde(borrow, deserialize_with = "bounded_entries")]
    entries: Vec<&'a RawValue>,
}

#[derive(Deserialize)]
struct EntryJson<'a> {
    id: u64,
    basin: String,
    stream: String,
    #[serde(borrow)]
    append: Option<&'a RawValue>,
    locate: Option<Object<LocateJson>>,
    encryption_key: Option<String>,
    #[serde(borrow)]
    stream_config: Option<&'a RawValue>,
}

#[derive(Deserialize)]
struct LocateJson {}

/// The part of an invalid entry that its result needs.
#[derive(Deserialize)]
struct IdJson {
    id: u64,
}

/// The part of an append that admission control needs.
#[derive(Default, Deserialize)]
#[serde(expecting = "an append, which is an object")]
struct AdmissionJson {
    stream_id: Option<JsonId>,
    /// Version 0.8.0 ignores unknown fields here, but rejects them in the entry. Clients can thus send it to any node.
    timeout_ms: Option<u32>,
    traceparent: Option<String>,
}

fn entry_of(json: &str, format: Format) -> Result<Entry, ApiError> {
    if !json.starts_with('{') {
        return Err(ApiError::new(Code::BadJson, "each entry must be an object"));
    }
    match serde_json::from_str::<Object<EntryJson<'_>>>(json) {
        Ok(Object(entry)) => Ok(Entry { id: entry.id, request: request_of(entry, format) }),
        Err(error) => match serde_json::from_str(json) {
            Ok(IdJson { id }) => Ok(Entry { id, request: Err(bad_json(error)) }),
            Err(_) => Err(ApiError::new(Code::BadJson, "each entry needs an `id`, which is an integer from 0")),
        },
    }
}

fn request_of(entry: EntryJson<'_>, format: Format) -> Result<EntryRequest, ApiError> {
    let operation = match (entry.append, entry.locate) {
        (Some(input), None) => EntryOperation::Append(EncodedAppend::Json(input.get().into(), format)),
        (None, Some(Object(LocateJson {}))) => EntryOperation::Locate(v1::Intent::Append.into()),
        (Some(_), Some(_)) | (None, None) => return Err(not_one_operation()),
    };
    let admission = match entry.append {
        Some(input) => serde_json::from_str(input.get()).map_err(bad_json)?,
        None => AdmissionJson::default(),
    };
    let stream_id = admission.stream_id.map_or(0, |id| id.0);
    Ok(EntryRequest {
        destination: Destination { basin: entry.basin, stream: entry.stream, stream_id },
        operation,
        encryption_key: entry.encryption_key,
        stream_config: entry.stream_config.map(|config| config.get().to_owned()),
        timeout: admission.timeout_ms.and_then(timeout_of),
        trace_id: admission.traceparent.and_then(|value| TraceId::from_traceparent(value.as_bytes())),
    })
}

/// Keeps at most one entry more than the limit allows.
fn bounded_entries<'de, D: Deserializer<'de>>(json: D) -> Result<Vec<&'de RawValue>, D::Error> {
    json.deserialize_seq(EntriesVisitor)
}

struct EntriesVisitor;

impl<'de> Visitor<'de> for EntriesVisitor {
    type Value = Vec<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of entries")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = array.next_element()? {
            entries.push(entry);
            if entries.len() > ENTRIES_MAX {
                return IgnoredAny.visit_seq(array).map(|_| entries);
            }
        }
        Ok(entries)
    }
}

fn position(position: Option<v1::Position>) -> Position {
    let v1::Position { seq_num, timestamp } = position.unwrap_or_default();
    Position { seq_num, timestamp }
}
