//! Conversion between the control-plane messages of `millrace.v1` and the JSON of the HTTP API, driven by descriptors.
//!
//! A field has the name of its JSON key, and an absent field is an absent or null key. The exceptions are:
//!
//! - A `uint64` whose name ends in `_at` is in Unix milliseconds, and its JSON is an RFC 3339 time.
//! - The JSON of an enum value is its name in kebab case, without the enum's name. A response may use snake case.
//! - A message whose JSON is an array has one field for each element.
//! - The JSON of an `OffsetTarget` with a `bound` is only that bound.
//! - The keys in [`ALIASES`].

use prost::DecodeError;
use prost::encoding::{self, DecodeContext, WireType, decode_key};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto};
use serde_json::{Map, Number, Value};

use super::descriptors::{enum_values, message};
use super::invalid;
use super::strict::unknown_field;
use crate::json::{parse_rfc3339, rfc3339};
use crate::status::{ApiError, Code};

/// A JSON object.
pub(super) type Object = Map<String, Value>;

/// The keys of responses whose field has another name, as pairs of field and key.
const ALIASES: [(&str, &str); 2] = [
    // JSON lists these operations separately only for S2's SDKs.
    ("ops", "extended_ops"),
    // In Java, the generated methods of the field `groups` include `getGroupsCount`.
    ("group_count", "groups_count"),
];

/// Decodes a request message, and merges it into `object`. The recursion is bounded, because no message of the package
/// contains itself.
///
/// # Errors
///
/// 400 `bad_proto` if the message is malformed, or 422 `invalid` if it has an unknown field or enum value.
pub(super) fn decode(descriptor: &DescriptorProto, mut bytes: &[u8], object: &mut Object) -> Result<(), ApiError> {
    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes).map_err(malformed)?;
        let field = descriptor.field.iter().find(|field| field.number() == number.cast_signed());
        let field = field.ok_or_else(|| unknown_field(descriptor.name(), number))?;
        let previous = object.remove(field.name());
        // An `optional` field is the only member of a oneof. The last member that was sent wins.
        let is_in_oneof = field.oneof_index.is_some();
        for member in descriptor.field.iter().filter(|other| is_in_oneof && other.oneof_index == field.oneof_index) {
            object.remove(member.name());
        }
        let value = if field.label() == Label::Repeated {
            decode_elements(field, wire_type, &mut bytes, previous)?
        } else {
            decode_value(field, wire_type, &mut bytes, previous)?
        };
        let is_default = value == "" || value == 0 || value == false || value.as_array().is_some_and(Vec::is_empty);
        if !value.is_null() && (is_in_oneof || !is_default) {
            object.insert(field.name().to_owned(), value);
        }
    }
    Ok(())
}

/// Appends the response message for `json` to `out`.
///
/// # Errors
///
/// 500 `other` if a value does not fit its field, which is a bug.
pub(super) fn encode(descriptor: &DescriptorProto, json: &Value, out: &mut Vec<u8>) -> Result<(), ApiError> {
    for (index, field) in descriptor.field.iter().enumerate() {
        let value = if json.is_array() { json.get(index) } else { json.get(field.name()) };
        let alias = ALIASES.iter().find(|(name, _)| *name == field.name()).and_then(|(_, key)| json.get(*key));
        for value in value.into_iter().chain(alias).filter(|value| !value.is_null()) {
            if field.label() != Label::Repeated {
                encode_value(field, value, out)?;
            } else if let Some(entries) = value.as_object() {
                for (key, value) in entries {
                    encode_value(field, &Value::Array(vec![key.as_str().into(), value.clone()]), out)?;
                }
            } else {
                for element in value.as_array().ok_or_else(|| mismatch(field))? {
                    encode_value(field, element, out)?;
                }
            }
        }
    }
    Ok(())
}

/// Decodes one occurrence of a repeated field or a map, and adds it to the `previous` elements.
fn decode_elements(
    field: &FieldDescriptorProto,
    wire_type: WireType,
    bytes: &mut &[u8],
    previous: Option<Value>,
) -> Result<Value, ApiError> {
    if field.r#type() == Type::Message && is_map_entry(message(field.type_name())) {
        let entry = decode_value(field, wire_type, bytes, None)?;
        let text = |name: &str| entry[name].as_str().unwrap_or_default().to_owned();
        let mut entries = into_object(previous);
        entries.insert(text("key"), text("value").into());
        return Ok(entries.into());
    }
    let mut elements = if let Some(Value::Array(elements)) = previous { elements } else { Vec::new() };
    if field.r#type() == Type::Uint32 {
        let mut numbers: Vec<u64> = Vec::new();
        encoding::uint64::merge_repeated(wire_type, &mut numbers, bytes, DecodeContext::default())
            .map_err(malformed)?;
        elements.extend(numbers.into_iter().map(Value::from));
    } else {
        elements.push(decode_value(field, wire_type, bytes, None)?);
    }
    Ok(Value::Array(elements))
}

/// Decodes one value. A message is merged into the `previous` one. An unspecified enum value becomes null.
fn decode_value(
    field: &FieldDescriptorProto,
    wire_type: WireType,
    bytes: &mut &[u8],
    previous: Option<Value>,
) -> Result<Value, ApiError> {
    let kind = field.r#type();
    let context = DecodeContext::default();
    if kind == Type::Message {
        let mut nested: Vec<u8> = Vec::new();
        encoding::bytes::merge(wire_type, &mut nested, bytes, context).map_err(malformed)?;
        let descriptor = message(field.type_name());
        let mut object = into_object(previous);
        decode(descriptor, &nested, &mut object)?;
        let bound = if descriptor.name() == "OffsetTarget" { object.remove("bound") } else { None };
        Ok(bound.unwrap_or(Value::Object(object)))
    } else if kind == Type::String {
        let mut text = String::new();
        encoding::string::merge(wire_type, &mut text, bytes, context).map_err(malformed)?;
        Ok(text.into())
    } else if kind == Type::Double {
        let mut number = 0.0;
        encoding::double::merge(wire_type, &mut number, bytes, context).map_err(malformed)?;
        let number = Number::from_f64(number);
        number.map(Value::Number).ok_or_else(|| invalid(format!("`{}` must be a finite number", field.name())))
    } else {
        let mut number = 0;
        encoding::uint64::merge(wire_type, &mut number, bytes, context).map_err(malformed)?;
        varint_to_json(field, number)
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the package uses few of protobuf's types")]
fn varint_to_json(field: &FieldDescriptorProto, number: u64) -> Result<Value, ApiError> {
    Ok(match field.r#type() {
        Type::Bool => (number != 0).into(),
        Type::Int64 => number.cast_signed().into(),
        Type::Enum if number == 0 => Value::Null,
        Type::Enum => {
            let value = enum_values(field.type_name()).iter().find(|value| value.number == number);
            let unknown = || invalid(format!("unknown value {number} of `{}`", field.name()));
            value.ok_or_else(unknown)?.name.as_str().into()
        }
        _ if is_time(field) => rfc3339(number).into(),
        _ => number.into(),
    })
}

fn encode_value(field: &FieldDescriptorProto, value: &Value, out: &mut Vec<u8>) -> Result<(), ApiError> {
    let kind = field.r#type();
    let tag = field.number().cast_unsigned();
    if kind == Type::Message {
        let mut nested = Vec::new();
        encode(message(field.type_name()), value, &mut nested)?;
        put_bytes(tag, &nested, out);
    } else if kind == Type::String {
        put_bytes(tag, value.as_str().ok_or_else(|| mismatch(field))?.as_bytes(), out);
    } else if kind == Type::Double {
        encoding::double::encode(tag, &value.as_f64().ok_or_else(|| mismatch(field))?, out);
    } else {
        encoding::uint64::encode(tag, &varint_from_json(field, value).ok_or_else(|| mismatch(field))?, out);
    }
    Ok(())
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the package uses few of protobuf's types")]
fn varint_from_json(field: &FieldDescriptorProto, value: &Value) -> Option<u64> {
    match field.r#type() {
        Type::Bool => value.as_bool().map(u64::from),
        Type::Int64 => value.as_i64().map(i64::cast_unsigned),
        Type::Enum => {
            let name = value.as_str()?.replace('_', "-");
            enum_values(field.type_name()).iter().find(|value| value.name == name).map(|value| value.number)
        }
        _ if is_time(field) => parse_rfc3339(value.as_str()?).map(|(unix_ms, _)| unix_ms),
        _ => value.as_u64(),
    }
}

fn put_bytes(tag: u32, bytes: &[u8], out: &mut Vec<u8>) {
    encoding::encode_key(tag, WireType::LengthDelimited, out);
    encoding::encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

fn into_object(value: Option<Value>) -> Object {
    if let Some(Value::Object(object)) = value { object } else { Object::new() }
}

fn is_map_entry(descriptor: &DescriptorProto) -> bool {
    descriptor.options.as_ref().is_some_and(prost_types::MessageOptions::map_entry)
}

fn is_time(field: &FieldDescriptorProto) -> bool {
    field.name().ends_with("_at")
}

fn malformed(error: DecodeError) -> ApiError {
    ApiError::new(Code::BadProto, error.to_string())
}

fn mismatch(field: &FieldDescriptorProto) -> ApiError {
    ApiError::new(Code::Other, format!("cannot encode the field `{}` of the response", field.name()))
}
