//! Codecs for the gRPC API, package `millrace.v1` (docs/reference/grpc-api.md).
//!
//! Records are not decoded into objects: appended records stay in the request buffer, and a read response is the stored
//! bytes. The control plane's messages are transcoded to and from JSON. All others are decoded by prost.

pub mod append;
pub mod control;
mod descriptors;
pub mod frame;
pub mod metadata;
pub mod read;
pub mod status;
mod strict;
mod transcode;

use bytes::Bytes;
use model::varint::{Fields, Value};
use model::{BasinName, InvalidName, Position, StreamName};

pub use self::strict::check_fields;
pub(crate) use self::strict::unknown_field;
use crate::status::{ApiError, Code};

/// The message types generated from `proto/millrace/v1`, without those that only the control plane uses.
#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all, clippy::pedantic, reason = "generated")]
#[rustfmt::skip]
pub mod v1;

/// An encoded `google.protobuf.FileDescriptorSet` of the package and its imports.
pub const DESCRIPTORS: &[u8] = include_bytes!("grpc/descriptors.bin");

/// Maximum size in bytes of a gRPC message or REST request body that carries no records.
pub const CONTROL_BYTES_MAX: usize = 64 << 10;

/// Decodes a request that carries no records.
///
/// # Errors
///
/// See [`decode_within`], with the limit [`CONTROL_BYTES_MAX`].
pub fn decode<M: prost::Name + Default>(bytes: Bytes) -> Result<M, ApiError> {
    decode_within(bytes, CONTROL_BYTES_MAX)
}

/// Decodes a request of at most `bytes_max` bytes.
///
/// # Errors
///
/// 400 `bad_proto` if the message is malformed or too large, or 422 `invalid` if it has an unknown field.
pub fn decode_within<M: prost::Name + Default>(bytes: Bytes, bytes_max: usize) -> Result<M, ApiError> {
    if bytes.len() > bytes_max {
        return Err(ApiError::new(
            Code::BadProto,
            format!("the message is too large: at most {} KiB", bytes_max >> 10),
        ));
    }
    check_fields(M::NAME, &bytes)?;
    M::decode(bytes).map_err(|error| ApiError::new(Code::BadProto, error.to_string()))
}

/// Returns the basin in field 1 of a request that is not decoded yet, if that field has a valid name.
#[must_use]
pub fn peek_basin(message: &[u8]) -> Option<BasinName> {
    let fields = Fields::new(message.get(..CONTROL_BYTES_MAX).unwrap_or(message)).map_while(Result::ok);
    let (_, Value::Bytes(name, _)) = fields.filter(|(number, _)| *number == 1).last()? else { return None };
    BasinName::try_from(std::str::from_utf8(name).ok()?).ok()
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

impl From<Position> for v1::Position {
    fn from(Position { seq_num, timestamp }: Position) -> Self {
        Self { seq_num, timestamp }
    }
}

fn bad_name(error: InvalidName) -> ApiError {
    invalid(error.0)
}

fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(Code::Invalid, message)
}
