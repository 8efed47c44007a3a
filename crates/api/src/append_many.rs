//! The multiplexed append: `AppendMany` in gRPC, and `POST /v1/appends` in HTTP
//! (docs/contributors/design/clients.md#multiplexed-appends).
//!
//! Decoding has two stages. The first splits a message into entries, and finds their IDs and streams. The second
//! decodes the records of one entry when the server starts it. Thus an invalid batch fails alone, and the decoded form
//! of a whole message, which can be many times larger, never exists.

pub mod json;
pub mod proto;

use bytes::Bytes;

use crate::grpc::append::{AppendInput, Destination, append_request};
use crate::grpc::v1;
use crate::status::ErrorBody;
use crate::{ApiError, Code, Format};

/// The maximum number of entries in one message.
pub const ENTRIES_MAX: usize = 1000;
/// The maximum length of the message in an entry's error, in bytes.
const ERROR_BYTES_MAX: usize = 2 << 10;

/// One entry of a message.
pub struct Entry {
    /// The client's name for the result.
    pub id: u64,
    /// The request, or the error with which the entry fails.
    pub request: Result<EntryRequest, ApiError>,
}

/// The request of an entry. It shares no memory with other entries, so a slow one does not retain its whole message.
pub struct EntryRequest {
    /// The stream. Its ID is 0 if the entry has none.
    pub destination: Destination,
    /// The operation.
    pub operation: EntryOperation,
    /// The value that a single append has in `s2-encryption-key`.
    pub encryption_key: Option<String>,
    /// The value that a single append has in `s2-stream-config`.
    pub stream_config: Option<String>,
}

/// The operation of an entry.
pub enum EntryOperation {
    /// Appends one batch.
    Append(EncodedAppend),
    /// Locates the stream, with this number of a [`v1::Intent`].
    Locate(i32),
}

/// An append whose records are not decoded yet.
pub enum EncodedAppend {
    /// An `AppendRequest` of the gRPC API.
    Proto(Bytes),
    /// An `AppendInput` of the HTTP API.
    Json(Box<str>, Format),
}

/// The result of a successful entry.
#[derive(Debug)]
pub enum EntryOutput {
    /// The batch is durable.
    Ack(v1::AppendResponse),
    /// The stream was located.
    Location(v1::LocateResponse),
}

/// The result of a failed entry.
#[derive(Debug)]
pub struct EntryError {
    /// The error of the equivalent single request.
    pub error: ApiError,
    /// False if the entry has stored no records, whatever the error's code implies.
    pub is_started_append: bool,
}

impl EntryError {
    /// Limits the length of the message, which can quote input of any size.
    #[must_use]
    pub fn shortened(mut self) -> Self {
        if let ErrorBody::Coded(_, message) = &mut self.error.body {
            message.truncate(message.floor_char_boundary(ERROR_BYTES_MAX));
        }
        self
    }
}

impl From<ApiError> for EntryError {
    fn from(error: ApiError) -> Self {
        Self { error, is_started_append: false }
    }
}

impl EntryRequest {
    /// Returns the size of the request's variable parts, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let append_bytes = match &self.operation {
            EntryOperation::Append(EncodedAppend::Proto(message)) => message.len(),
            EntryOperation::Append(EncodedAppend::Json(text, _)) => text.len(),
            EntryOperation::Locate(_) => 0,
        };
        let options_bytes: usize = self.encryption_key.iter().chain(&self.stream_config).map(String::len).sum();
        append_bytes + options_bytes + self.destination.basin.len() + self.destination.stream.len()
    }
}

impl EncodedAppend {
    /// Decodes the append of the entry that has `destination`.
    ///
    /// # Errors
    ///
    /// The errors of the decoder of a single append.
    pub fn decode(self, destination: Destination) -> Result<AppendInput, ApiError> {
        match self {
            Self::Proto(message) => append_request(&message),
            Self::Json(text, format) => {
                let (batch, conditions, fields) = crate::json::append_input(text.as_bytes(), format)?;
                let destination = Destination { stream_id: fields.stream_id, ..destination };
                Ok(AppendInput { destination, batch, conditions, writer: fields.writer })
            }
        }
    }
}

fn too_many_entries() -> ApiError {
    ApiError::new(Code::Invalid, format!("a request may have at most {ENTRIES_MAX} entries; split it"))
}

fn not_one_operation() -> ApiError {
    ApiError::new(Code::Invalid, "an entry must have exactly one of `append` and `locate`")
}
