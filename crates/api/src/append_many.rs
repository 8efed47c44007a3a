//! The multiplexed append: `AppendMany` in gRPC, and `POST /v1/appends` in HTTP
//! (docs/contributors/design/clients.md#multiplexed-appends).
//!
//! Decoding has two stages. The first splits a message into entries, and finds their IDs and streams. The second
//! decodes the records of one entry when the server starts it. Thus an invalid batch fails alone, and the decoded form
//! of a whole message, which can be many times larger, never exists.

pub mod json;
pub mod proto;

use std::time::Duration;

use bytes::Bytes;

use crate::grpc::append::{AppendInput, Destination, append_request};
use crate::grpc::v1;
use crate::status::ErrorBody;
use crate::trace::TraceId;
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
    /// The time for which the caller still waits, from the receipt of the message. It is 1 to `u32::MAX` milliseconds.
    pub timeout: Option<Duration>,
    /// The trace to which the entry belongs.
    pub trace_id: Option<TraceId>,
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
                let (batch, conditions, fields) = crate::json::multiplexed_append_input(text.as_bytes(), format)?;
                let destination = Destination { stream_id: fields.stream_id, ..destination };
                Ok(AppendInput { destination, batch, conditions, identity: fields.identity })
            }
        }
    }
}

/// Converts the field `timeout_ms`, in which 0 means none.
fn timeout_of(timeout_ms: u32) -> Option<Duration> {
    (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms.into()))
}

fn too_many_entries() -> ApiError {
    ApiError::new(Code::Invalid, format!("a request may have at most {ENTRIES_MAX} entries; split it"))
}

fn not_one_operation() -> ApiError {
    ApiError::new(Code::Invalid, "an entry must have exactly one of `append` and `locate`")
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::grpc::v1::append_many_entry::Operation;

    fn proto_entry(timeout_ms: u32) -> Vec<u8> {
        let operation = Some(Operation::Append(v1::AppendRequest::default()));
        v1::AppendManyEntry { id: 1, operation, timeout_ms, ..<_>::default() }.encode_to_vec()
    }

    fn proto_request(entry: &[u8]) -> Result<EntryRequest, ApiError> {
        let mut message = Vec::new();
        prost::encoding::bytes::encode(1, &entry.to_vec(), &mut message);
        proto::entries(&message).unwrap().remove(0).request
    }

    fn json_request(append_fields: &str) -> Result<EntryRequest, ApiError> {
        let append = format!(r#"{{"records":[{{"body":"a"}}],"stream_id":"7"{append_fields}}}"#);
        let body = format!(r#"{{"entries":[{{"id":1,"basin":"a-basin-1","stream":"a","append":{append}}}]}}"#);
        json::entries(body.as_bytes(), Format::Raw).unwrap().remove(0).request
    }

    #[test]
    fn timeout_is_in_milliseconds() {
        for timeout_ms in [1, 250, u32::MAX] {
            let expected = Some(Duration::from_millis(timeout_ms.into()));
            assert_eq!(proto_request(&proto_entry(timeout_ms)).unwrap().timeout, expected);
            assert_eq!(json_request(&format!(r#","timeout_ms":{timeout_ms}"#)).unwrap().timeout, expected);
        }
    }

    #[test]
    fn absent_or_zero_timeout_means_none() {
        assert_eq!(proto_request(&proto_entry(0)).unwrap().timeout, None);
        for fields in ["", r#","timeout_ms":0"#, r#","timeout_ms":null"#] {
            assert_eq!(json_request(fields).unwrap().timeout, None, "{fields}");
        }
    }

    #[test]
    fn invalid_timeout_fails_only_its_entry() {
        for value in ["-1", "1.5", r#""5""#, "4294967296"] {
            assert_eq!(json_request(&format!(r#","timeout_ms":{value}"#)).err().unwrap().status(), 400, "{value}");
        }
        let mut too_large = proto_entry(0);
        prost::encoding::uint64::encode(6, &(1 << 32), &mut too_large);
        let mut text = proto_entry(0);
        prost::encoding::string::encode(6, &"5".to_owned(), &mut text);
        for entry in [too_large, text] {
            assert_eq!(proto_request(&entry).err().unwrap().status(), 400);
        }
    }

    #[test]
    fn json_append_with_a_timeout_keeps_its_stream_id_in_both_stages() {
        let EntryRequest { destination, operation, .. } = json_request(r#","timeout_ms":5"#).unwrap();
        assert_eq!(destination.stream_id, 7);
        let EntryOperation::Append(append) = operation else { panic!("the entry is an append") };
        assert_eq!(append.decode(destination).unwrap().destination.stream_id, 7);
    }
}
