//! Rejection of unknown fields in JSON requests.
//!
//! Requests that issue a token or configure a basin or stream must not succeed if a field is ignored: the client would
//! rely on a restriction or a cipher that is not in effect. `deny_unknown_fields` is too strict for this, because SDKs
//! may send `null` for every option that the caller did not set.

use std::borrow::Cow;
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{Deserialize, Deserializer, Error as _, IgnoredAny, MapAccess, Visitor};

/// With `#[serde(flatten)]`, rejects every field that the enclosing struct does not declare, unless it is `null`.
#[derive(Debug, Default)]
pub(crate) struct NoUnknownFields;

impl<'de> Deserialize<'de> for NoUnknownFields {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_map(Self)
    }
}

impl<'de> Visitor<'de> for NoUnknownFields {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = map.next_entry::<String, Option<IgnoredAny>>()? {
            if value.is_some() {
                return Err(A::Error::custom(format_args!(
                    "unknown field `{name:.64}`: this server does not support it; remove it or correct its spelling"
                )));
            }
        }
        Ok(self)
    }
}

impl JsonSchema for NoUnknownFields {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "NoUnknownFields".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "object", "additionalProperties": { "type": "null" } })
    }
}

#[cfg(test)]
mod tests {
    use crate::ApiError;
    use crate::json::*;

    type Parse = fn(&[u8]) -> Option<ApiError>;

    /// Requests in which `@` marks the place for one more field.
    const REQUESTS: [(Parse, &str); 13] = [
        (|body| parse_issue_access_token(body).err(), r#"{"id":"a","scope":{},@}"#),
        (|body| parse_issue_access_token(body).err(), r#"{"id":"a","scope":{@}}"#),
        (|body| parse_issue_access_token(body).err(), r#"{"id":"a","scope":{"op_groups":{@}}}"#),
        (|body| parse_issue_access_token(body).err(), r#"{"id":"a","scope":{"op_groups":{"basin":{@}}}}"#),
        (|body| parse_create_basin(body).err(), r#"{"basin":"my-basin",@}"#),
        (|body| parse_create_basin(body).err(), r#"{"basin":"my-basin","config":{@}}"#),
        (|body| parse_ensure_basin(body).err(), "{@}"),
        (|body| parse_ensure_basin(body).err(), r#"{"config":{"default_stream_config":{@}}}"#),
        (|body| parse_basin_reconfiguration(body).err(), "{@}"),
        (|body| parse_basin_reconfiguration(body).err(), r#"{"default_stream_config":{@}}"#),
        (|body| parse_create_stream(body).err(), r#"{"stream":"s",@}"#),
        (|body| parse_ensure_stream(body).err(), "{@}"),
        (|body| parse_stream_reconfiguration(body).err(), "{@}"),
    ];

    #[test]
    fn unknown_field_is_rejected_unless_it_is_null() {
        for (parse, request) in REQUESTS {
            let with = |field: &str| parse(request.replace('@', field).as_bytes());
            let error = with(r#""restriction":"office""#).expect(request);
            assert!(error.body_json().contains("unknown field `restriction`"), "{request}");
            assert_eq!(with(r#""restriction":null"#), None, "{request}");
        }
    }

    #[test]
    fn redundant_fields_of_older_sdks_are_accepted() {
        assert!(parse_create_basin(br#"{"basin":"my-basin","scope":"aws:us-east-1"}"#).is_ok());
        assert!(parse_ensure_basin(br#"{"scope":"aws:us-east-1"}"#).is_ok());
        assert!(parse_basin_reconfiguration(br#"{"basin":"my-basin"}"#).is_ok());
        assert!(parse_stream_reconfiguration(br#"{"stream":"s"}"#).is_ok());
    }
}
