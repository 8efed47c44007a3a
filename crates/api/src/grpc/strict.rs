//! Rejection of unknown fields in protobuf requests.
//!
//! Protobuf decoders skip unknown fields. In a request that issues a token or configures a basin or stream, a skipped
//! field may be a restriction or a cipher that the client then relies on. This module compares the encoded message
//! with the package's descriptors.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::Bytes;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};
use prost_types::{DescriptorProto, FileDescriptorSet};

use super::{DESCRIPTORS, decode, invalid};
use crate::status::{ApiError, Code};

/// Decodes the `s2.v1alpha` message called `name`, and rejects unknown fields at any depth.
///
/// Reserved field numbers are accepted, because older clients still send them.
///
/// # Errors
/// As [`decode`], or 422 `invalid` with the number of the unknown field.
///
/// # Panics
/// If the package has no message called `name`.
pub fn decode_strict<M: Message + Default>(name: &str, bytes: Bytes) -> Result<M, ApiError> {
    let message = decode(bytes.clone())?;
    check_fields(&MESSAGES[&format!(".s2.v1alpha.{name}")], &bytes)?;
    Ok(message)
}

/// The recursion is bounded because no message of the package contains itself.
fn check_fields(descriptor: &DescriptorProto, mut bytes: &[u8]) -> Result<(), ApiError> {
    let malformed = |error: DecodeError| ApiError::new(Code::BadProto, error.to_string());
    while !bytes.is_empty() {
        let (tag, wire_type) = decode_key(&mut bytes).map_err(malformed)?;
        let mut value = bytes;
        skip_field(wire_type, tag, &mut bytes, DecodeContext::default()).map_err(malformed)?;
        value = &value[..value.len() - bytes.len()];
        let number = tag.cast_signed();
        let field = descriptor.field.iter().find(|field| field.number() == number);
        let is_reserved = descriptor.reserved_range.iter().any(|range| (range.start()..range.end()).contains(&number));
        if field.is_none() && !is_reserved {
            let name = descriptor.name();
            return Err(invalid(format!(
                "unknown field {number} in {name}: this server does not support it; unset it"
            )));
        }
        if let Some(nested) = field.and_then(|field| MESSAGES.get(field.type_name()))
            && wire_type == WireType::LengthDelimited
        {
            decode_varint(&mut value).map_err(malformed)?;
            check_fields(nested, value)?;
        }
    }
    Ok(())
}

/// All message types by fully qualified name, such as `.s2.v1alpha.StreamConfig.Timestamping`.
static MESSAGES: LazyLock<BTreeMap<String, DescriptorProto>> = LazyLock::new(|| {
    let files = FileDescriptorSet::decode(DESCRIPTORS).expect("the build script wrote valid descriptors").file;
    let mut messages = BTreeMap::new();
    for file in &files {
        index_messages(&format!(".{}", file.package()), &file.message_type, &mut messages);
    }
    messages
});

fn index_messages(scope: &str, descriptors: &[DescriptorProto], messages: &mut BTreeMap<String, DescriptorProto>) {
    for descriptor in descriptors {
        let name = format!("{scope}.{}", descriptor.name());
        index_messages(&name, &descriptor.nested_type, messages);
        messages.insert(name, descriptor.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::v1alpha::{CreateStreamRequest, IssueAccessTokenRequest};

    /// Wraps `inner` in length-delimited fields with the given numbers, outermost first.
    fn nested(path: &[u8], inner: &[u8]) -> Bytes {
        let wrap = |inner: Vec<u8>, number: &u8| {
            [vec![(number << 3) | 2, u8::try_from(inner.len()).expect("short")], inner].concat()
        };
        path.iter().rev().fold(inner.to_vec(), wrap).into()
    }

    #[test]
    fn unknown_field_is_rejected_at_any_depth() {
        let issue = |bytes| decode_strict::<IssueAccessTokenRequest>("IssueAccessTokenRequest", bytes);
        for path in [&[][..], &[1], &[1, 4], &[1, 4, 1], &[1, 4, 4, 3]] {
            assert!(issue(nested(path, &[])).is_ok(), "{path:?}");
            let error = issue(nested(path, &[9 << 3, 1])).expect_err("field 9 is unknown");
            assert!(error.body_json().contains("unknown field 9"), "{path:?}");
        }
    }

    #[test]
    fn reserved_field_of_an_older_client_is_accepted() {
        assert!(decode_strict::<CreateStreamRequest>("CreateStreamRequest", nested(&[2], &[3 << 3, 1])).is_ok());
    }
}
