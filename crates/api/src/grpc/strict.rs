//! Rejection of unknown fields in protobuf requests.
//!
//! Protobuf decoders skip unknown fields. A skipped field may be a restriction, a cipher or a condition on which the
//! client then relies. This module compares the encoded message with the package's descriptors.

use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_types::DescriptorProto;
use prost_types::field_descriptor_proto::Type;

use super::descriptors::message;
use super::{CONTROL_BYTES_MAX, invalid};
use crate::status::{ApiError, Code};

/// Checks that the `millrace.v1` message called `name` has no unknown field at any depth, and not too many fields.
///
/// # Errors
/// 400 `bad_proto` if the message is malformed or has too many fields, or 422 `invalid` with the number of the unknown
/// field.
///
/// # Panics
/// If the package has no message called `name`.
pub fn check_fields(name: &str, bytes: &[u8]) -> Result<(), ApiError> {
    check_message(message(&format!(".millrace.v1.{name}")), bytes, &mut 0)
}

/// Returns the error for a field that the message called `name` does not have.
pub(crate) fn unknown_field(name: &str, number: u32) -> ApiError {
    invalid(format!("unknown field {number} in {name}: this server does not support it; unset it"))
}

/// The recursion is bounded because no message of the package contains itself.
fn check_message(descriptor: &DescriptorProto, mut bytes: &[u8], fields_count: &mut usize) -> Result<(), ApiError> {
    let malformed = |error: DecodeError| ApiError::new(Code::BadProto, error.to_string());
    while !bytes.is_empty() {
        *fields_count += 1;
        if *fields_count > FIELDS_MAX {
            let problem = format!("the message has more than {FIELDS_MAX} fields; send shorter lists");
            return Err(ApiError::new(Code::BadProto, problem));
        }
        let (tag, wire_type) = decode_key(&mut bytes).map_err(malformed)?;
        let mut value = bytes;
        skip_field(wire_type, tag, &mut bytes, DecodeContext::default()).map_err(malformed)?;
        value = &value[..value.len() - bytes.len()];
        let field = descriptor.field.iter().find(|field| field.number() == tag.cast_signed());
        let field = field.ok_or_else(|| unknown_field(descriptor.name(), tag))?;
        if field.r#type() == Type::Message && wire_type == WireType::LengthDelimited {
            decode_varint(&mut value).map_err(malformed)?;
            check_message(message(field.type_name()), value, fields_count)?;
        }
    }
    Ok(())
}

/// The number of fields that fit into an ordinary request. A larger request gets no more, because a list entry of two
/// bytes takes far more in memory.
const FIELDS_MAX: usize = CONTROL_BYTES_MAX / 2;

#[cfg(test)]
mod tests {
    use super::*;

    /// Wraps `inner` in length-delimited fields with the given numbers, outermost first.
    fn nested(path: &[u8], inner: &[u8]) -> Vec<u8> {
        let wrap = |inner: Vec<u8>, number: &u8| {
            [vec![(number << 3) | 2, u8::try_from(inner.len()).expect("short")], inner].concat()
        };
        path.iter().rev().fold(inner.to_vec(), wrap)
    }

    #[test]
    fn unknown_field_is_rejected_at_any_depth() {
        for path in [&[][..], &[1], &[1, 2]] {
            assert!(check_fields("AppendRequest", &nested(path, &[])).is_ok(), "{path:?}");
            let error = check_fields("AppendRequest", &nested(path, &[9 << 3, 1])).expect_err("field 9 is unknown");
            assert!(error.body_json().contains("unknown field 9"), "{path:?}");
        }
    }
}
