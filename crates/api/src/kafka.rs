//! The Kafka wire protocol: request headers, bounded decoding of requests, and encoding of responses.
//!
//! The `kafka-protocol` crate provides the message types. Its decoder allocates each array from the length on the wire,
//! so five bytes can abort the process. A request therefore reaches that decoder only as a [`CheckedRequest`], whose
//! lengths have all been verified against a schema. See <https://kafka.apache.org/protocol>.

mod api_versions;
mod messages;
mod request;
mod response;
mod schema;
#[cfg(test)]
mod tests;

pub use api_versions::{api_versions, api_versions_fallback};
pub use messages::{Request, Response};
pub use request::{CheckedRequest, RequestHeader};
pub use response::{EncodeError, encode_fetch_response, encode_response};
pub use schema::DecodeError;

/// Size of the big-endian length that precedes every request and response.
pub const LENGTH_BYTES: usize = 4;
