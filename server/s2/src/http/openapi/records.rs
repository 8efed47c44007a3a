//! OpenAPI descriptions of the record and lease operations.

use api::Code::{
    BadFrame, BadJson, BadPath, BadProto, BasinDeletionPending, DecryptionFailed, EpochMismatch,
    IdempotencyKeyConflict, Invalid, Other, QuotaExhausted, StreamDeletionPending, StreamNotFound, TransactionConflict,
};
use api::append_many::json::RESULTS_CONTENT_TYPE;
use api::query::ReadQuery;
use api::resume::ResumeQuery;
use api::schema::{self, Parameter, reference};
use http::Method;
use node::service::encryption;
use serde_json::{Value, json};

use super::parts::{LEASES, OperationSpec, RECORDS};
use crate::read::NO_CREATE;

/// Returns the `s2-format` header parameter.
pub(super) fn format() -> Parameter {
    let description = "Encoding of record bodies, header names and header values in JSON: `raw` (the default) for text, with \
     invalid UTF-8 replaced by U+FFFD, or `base64`. `json` and `json-binsafe` are older names for these two.";
    let names = ["raw", "base64", "json", "json-binsafe"];
    Parameter::optional("s2-format", description, json!({ "type": "string", "enum": names, "default": "raw" }))
}

pub(super) fn encryption_key() -> Parameter {
    let description = "The encryption key: 32 bytes in Base64. Required if the stream has a cipher, and ignored otherwise. The \
     server never stores it.";
    let schema = json!({
        "type": "string", "contentEncoding": "base64", "pattern": "^[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=$",
        "minLength": encryption::HEADER_BYTES_MAX, "maxLength": encryption::HEADER_BYTES_MAX,
    });
    Parameter::optional("s2-encryption-key", description, schema)
}

/// Returns the `millrace-no-create` header parameter.
fn no_create() -> Parameter {
    let description =
        "With `1`, a missing stream is not created, even if its basin creates streams on read. Not part of the S2 API.";
    Parameter::optional(NO_CREATE, description, json!({ "type": "string" }))
}

/// Returns the `s2-stream-config` header parameter. Its schema is a string, with a content schema for the JSON inside.
fn stream_config() -> Parameter {
    let description =
        "A `StreamConfigInput` in JSON. Applies if this request creates the stream, and is ignored otherwise.";
    Parameter::optional(
        "s2-stream-config",
        description,
        json!({
            "type": "string", "contentMediaType": "application/json", "contentSchema": reference("StreamConfigInput"),
        }),
    )
}

/// Creates an operation with the header and errors common to all record operations.
fn record_operation(id: &'static str, summary: &'static str, description: &'static str) -> OperationSpec {
    OperationSpec::new(RECORDS, id, summary, description).in_basin().errors(&[
        BadPath,
        StreamNotFound,
        StreamDeletionPending,
        BasinDeletionPending,
        QuotaExhausted,
    ])
}

/// Returns the schema of binary content, which JSON Schema cannot describe.
pub(super) fn opaque(description: &str) -> Value {
    json!({ "schema": { "type": "string", "format": "binary", "description": description } })
}

fn condition_failed() -> Value {
    json!({
        "description": "An append condition failed: the fencing token or the next sequence number does not match. Nothing was \
         appended. The body has no `code`.",
        "content": { "application/json": { "schema": reference("AppendConditionFailed") } },
    })
}

pub(super) fn append() -> OperationSpec {
    let description = "Appends a batch atomically, and returns once it is durable. The content type selects the input: JSON, the \
     protobuf message `s2.v1.AppendInput`, or `s2s/proto` for a bidirectional session that streams batches in \
     and acks out. `accept` selects the format of a unary response. A missing stream is created if its basin is \
     configured for that. An opened session has status 200, and a later failure is reported in its last frame.";
    let input = json!({
        "application/json": { "schema": reference("AppendInput") },
        "application/protobuf": opaque("`s2.v1.AppendInput`; `application/x-protobuf` is the same."),
        "s2s/proto": opaque("Frames, each with an `s2.v1.AppendInput`."),
    });
    let mut headers = streaming_headers();
    headers["server-timing"] = json!({
        "description": "The duration of each stage of a unary append, if the request has `millrace-timing: 1`.",
        "schema": { "type": "string" },
    });
    let ack = json!({
        "description": "The batch is durable, or the session is open.",
        "content": {
            "application/json": { "schema": reference("AppendAck") },
            "application/protobuf": opaque("`s2.v1.AppendAck`."),
            "s2s/proto": opaque("Frames, each with an `s2.v1.AppendAck`. After a failure, the last frame has the status and error."),
        },
        "headers": headers,
    });
    let timing = "`1` requests the response header `server-timing`. Not part of the S2 API.";
    let trace = "A W3C trace context. The log line of a slow append has its trace ID. An invalid value is ignored.";
    let key = "The `idempotency_key` of a unary append, bare or in double quotes. If the body has one too, they must \
               be equal. A session refuses this header. Not part of the S2 API.";
    record_operation("append", "Append records", description)
        .header(Parameter::optional("idempotency-key", key, json!({ "type": "string", "minLength": 1 })))
        .header(format())
        .header(encryption_key())
        .header(stream_config())
        .header(Parameter::optional("millrace-timing", timing, json!({ "type": "string" })))
        .header(Parameter::optional("traceparent", trace, json!({ "type": "string" })))
        .body(true, input)
        .raw_response(200, ack)
        .raw_response(412, condition_failed())
        .errors(&[BadJson, BadProto, BadFrame, Invalid, TransactionConflict, Other])
        .errors(&[DecryptionFailed, api::Code::LeaseHeld, api::Code::OutcomeUnknown, api::Code::WriterConflict])
        .errors(&[EpochMismatch, IdempotencyKeyConflict])
}

pub(super) fn append_many() -> OperationSpec {
    let description = "Carries appends to any streams. Each entry has the guarantees, permissions and limits of a single \
     request, and succeeds or fails by itself. Its result is sent as soon as it is complete. If the response breaks \
     off, the entries without a result have unknown outcomes. Not part of the S2 API.";
    let results = json!({
        "description": "One line for each entry, in the order of completion. The schema describes one line.",
        "content": { RESULTS_CONTENT_TYPE: { "schema": reference("AppendManyResult") } },
        "headers": streaming_headers(),
    });
    OperationSpec::new(RECORDS, "append_many", "Append to many streams", description)
        .header(format())
        .body(true, json!({ "application/json": { "schema": reference("AppendManyRequest") } }))
        .raw_response(200, results)
        .errors(&[BadJson, Invalid, Other])
}

pub(super) fn locate() -> OperationSpec {
    let description = "Returns the stream's ID and tail, which an idempotent append needs. A missing stream is created \
     if an append by this client would create it. Not part of the S2 API.";
    record_operation("locate", "Prepare idempotent appends", description)
        .header(stream_config())
        .response(200, "The stream's ID and tail.", reference("LocateResponse"))
        .errors(&[Invalid, TransactionConflict])
}

pub(super) fn read() -> OperationSpec {
    let description = "Reads records from a start position. `accept` selects the format: JSON, the protobuf message \
     `s2.v1.ReadBatch`, or `text/event-stream` for server-sent events (`batch`, `ping`, `error`, and `[DONE]` \
     at the end). The content type `s2s/proto`, on a request without a body, selects a session of frames \
     instead. A unary response contains the available records up to the limits; with `wait`, it waits for at \
     least one record. Events and sessions continue until a limit is reached, and follow the stream \
     indefinitely if there is none.";
    let mut headers = streaming_headers();
    headers["millrace-stream-id"] =
        json!({ "description": "The stream's ID. Not part of the S2 API.", "schema": { "type": "string" } });
    headers["millrace-incomplete"] = json!({
        "description": "`true` if a failure or the limit of 4 seconds has ended a unary read before the tail and \
         before its limits. Continue after the last record. Not part of the S2 API.",
        "schema": { "type": "string" },
    });
    let batch = json!({
        "description": "The records, or the session is open.",
        "content": {
            "application/json": { "schema": reference("ReadBatch") },
            "application/protobuf": opaque("`s2.v1.ReadBatch`."),
            "text/event-stream": { "schema": { "type": "string", "description": "Server-sent events. The data of a `batch` event is a `ReadBatch`, and its ID is \
             `seq_num,count,bytes`, for use in `last-event-id`. At the tail, a `ping` event is sent every 5 to \
             15 seconds." } },
            "s2s/proto": opaque("Frames, each with an `s2.v1.ReadBatch`. After a failure, the last frame has the status and error."),
        },
        "headers": headers,
    });
    let unwritten = json!({
        "description": "The start position is at or beyond the tail, and the read may not wait. The body has no `code`.",
        "content": { "application/json": { "schema": reference("TailResponse") } },
    });
    let resume = "For server-sent events: the ID of the last event received. The read resumes after it, and the records \
     already delivered count towards the limits.";
    record_operation("read", "Read records", description)
        .errors(&[api::Code::RecordsRemoved, api::Code::ClientHangup])
        .query(ReadQuery::parameters())
        .query(vec![ResumeQuery::stream_id_parameter(), ResumeQuery::keepalive_parameter()])
        .header(format())
        .header(encryption_key())
        .header(stream_config())
        .header(no_create())
        .header(Parameter::optional(
            "last-event-id",
            resume,
            json!({ "type": "string", "pattern": "^[0-9]{1,20},[0-9]{1,20},[0-9]{1,20}$" }),
        ))
        .raw_response(200, batch)
        .raw_response(416, unwritten)
        .errors(&[Invalid, DecryptionFailed])
}

/// Returns the response headers that only streamed responses have.
pub(super) fn streaming_headers() -> Value {
    json!({
        "cache-control": { "description": "If streamed: `no-cache, no-transform`.", "schema": { "type": "string" } },
        "x-accel-buffering": { "description": "If streamed: `no`.", "schema": { "type": "string" } },
    })
}

pub(super) fn check_tail() -> OperationSpec {
    let description = "Returns the position of the next record. All previously acknowledged records precede it.";
    record_operation("check_tail", "Check the tail", description).header(no_create()).response(
        200,
        "The tail.",
        reference("TailResponse"),
    )
}

pub(super) fn legacy_append() -> OperationSpec {
    let description = "The append call from S2's first public documentation, for old clients. Header names, header values and \
     bodies are Base64, regardless of the content type. If the server does not require access tokens, a missing \
     basin is created, and that basin creates streams on append.";
    OperationSpec::new(RECORDS, "append_first_form", "Append records (legacy format)", description)
        .header(encryption_key())
        .header(stream_config())
        .body(true, json!({ "application/json": { "schema": reference("FirstFormInput") } }))
        .response(200, "The batch is durable.", reference("FirstFormAck"))
        .raw_response(412, condition_failed())
        .errors(&[BadPath, BadJson, Invalid, api::Code::BasinNotFound, StreamNotFound, StreamDeletionPending])
        .errors(&[BasinDeletionPending, EpochMismatch, QuotaExhausted, TransactionConflict, Other])
}

pub(super) fn clear_epoch() -> OperationSpec {
    let description = "Makes the stream forget its epoch, so that it accepts appends with any epoch or none. The \
     request must name the current epoch. It does nothing if the stream has none.";
    OperationSpec::new(LEASES, "clear_epoch", "Clear the epoch", description)
        .in_basin()
        .json("ClearEpochRequest")
        .empty_response(204, "The stream has no epoch.")
        .errors(&[BadPath, Invalid, StreamNotFound, StreamDeletionPending, BasinDeletionPending, EpochMismatch])
}

pub(super) fn lease(method: &Method) -> OperationSpec {
    let operation = |id, summary, description| {
        OperationSpec::new(LEASES, id, summary, description).in_basin().errors(&[
            BadPath,
            StreamNotFound,
            StreamDeletionPending,
            BasinDeletionPending,
        ])
    };
    match *method {
        Method::GET => operation("inspect_lease", "Inspect the lease", "Returns the lease without its token.")
            .response(200, "The active lease, if any.", reference("LeaseStatus")),
        Method::POST => {
            let description = "Grants the lease and sets a new fencing token, so that appends with an earlier token are rejected. \
             While another client holds the lease, the request waits for up to `wait_ms` and then returns 409.";
            operation("acquire_lease", "Acquire the lease", description)
                .json("AcquireLeaseRequest")
                .response(200, "The lease was granted.", reference("AcquiredLease"))
                .response(409, "- `lease_held`: another client holds the lease.", reference("LeaseHeld"))
                .errors(&[Invalid, Other])
        }
        Method::PUT => {
            operation("renew_lease", "Renew the lease", "Extends the lease from now by its duration, or by a new one.")
                .json("RenewLeaseRequest")
                .response(200, "The lease was renewed.", reference("Lease"))
                .response(409, LEASE_LOST, reference("LeaseLost"))
                .errors(&[Invalid])
        }
        _ => {
            let mut token = schema::fencing_token("The token that was returned with the lease.");
            token["minLength"] = 1.into();
            operation("release_lease", "Release the lease", "Releases the lease and invalidates its token.")
                .query(vec![Parameter::required("token", "The token that was returned with the lease.", token)])
                .empty_response(204, "The lease was released.")
                .response(409, LEASE_LOST, reference("LeaseLost"))
                .errors(&[Invalid])
        }
    }
}

const LEASE_LOST: &str = "- `lease_lost`: the token does not belong to an active lease.";
