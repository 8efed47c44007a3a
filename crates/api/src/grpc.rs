//! Codecs for the gRPC API, package `s2.v1alpha` (docs/reference/grpc-api.md).
//!
//! Control-plane messages are decoded by prost and converted to the same values as their JSON forms. Records are not
//! decoded into objects: appended records stay in the request buffer, and read responses are the stored bytes with
//! rewritten field tags.

pub mod append;
pub mod config;
pub mod frame;
pub mod metadata;
pub mod read;
pub mod status;
mod strict;
pub mod token;

use model::{BasinName, InvalidName, NamePrefix, StreamName};

pub use self::strict::decode_strict;
use crate::query::ListQuery;
use crate::status::{ApiError, Code};

/// The message types generated from `proto/s2/v1alpha/s2.proto`.
#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all, reason = "generated")]
pub mod v1alpha {
    include!(concat!(env!("OUT_DIR"), "/s2.v1alpha.rs"));
}

/// An encoded `google.protobuf.FileDescriptorSet` of the package and its imports.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Maximum size in bytes of a gRPC message or REST request body that carries no records.
pub const CONTROL_BYTES_MAX: usize = 64 << 10;

/// Decodes a message that carries no records.
///
/// # Errors
///
/// 400 `bad_proto` if the message is malformed or exceeds [`CONTROL_BYTES_MAX`]. The limit matters because every field
/// may cause an allocation.
pub fn decode<M: prost::Message + Default>(bytes: bytes::Bytes) -> Result<M, ApiError> {
    if bytes.len() > CONTROL_BYTES_MAX {
        return Err(ApiError::new(Code::BadProto, "the message is too large: at most 64 KiB"));
    }
    M::decode(bytes).map_err(|error| ApiError::new(Code::BadProto, error.to_string()))
}

/// Parses a basin name from a message field.
///
/// # Errors
///
/// 422 `invalid` if the name is invalid.
pub fn basin_name(name: &str) -> Result<BasinName, ApiError> {
    BasinName::try_from(name).map_err(bad_name)
}

/// Parses a stream name from a message field.
///
/// # Errors
///
/// 422 `invalid` if the name is invalid.
pub fn stream_name(name: &str) -> Result<StreamName, ApiError> {
    StreamName::try_from(name).map_err(bad_name)
}

/// Builds the query for one page of a listing. `parse_prefix` validates the names.
///
/// # Errors
///
/// 400 `bad_query` if `prefix` or `start_after` is invalid.
pub fn list_query(
    prefix: &str,
    start_after: &str,
    limit: Option<u64>,
    parse_prefix: impl Fn(&str) -> Result<NamePrefix, InvalidName>,
) -> Result<ListQuery, ApiError> {
    let limit = limit.map(|limit| usize::try_from(limit).unwrap_or(usize::MAX));
    ListQuery::new(prefix, start_after, limit, parse_prefix)
}

fn bad_name(error: InvalidName) -> ApiError {
    invalid(error.0)
}

fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(Code::Invalid, message)
}
