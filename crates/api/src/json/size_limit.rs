//! JSON decoding of `retention_bytes`, in requests and in the init file.

use std::borrow::Cow;
use std::fmt;

use model::StreamConfig;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

/// The word for a stream without a size limit.
pub const UNLIMITED: &str = "unlimited";

/// A number of bytes, or [`UNLIMITED`].
#[derive(Debug, Clone, Copy)]
pub(super) struct SizeLimitJson(u64);

impl SizeLimitJson {
    /// Returns the value for [`StreamConfig::retention_bytes`]. Rejects 0, which many programs use for "no limit".
    pub(super) const fn validate(self) -> Result<u64, &'static str> {
        match self.0 {
            0 => Err(
                "a `retention_bytes` of 0 would delete every record; for no limit, write `unlimited` (in gRPC, the \
                      largest uint64)",
            ),
            bytes => Ok(bytes),
        }
    }
}

impl<'de> Deserialize<'de> for SizeLimitJson {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_any(SizeLimitVisitor)
    }
}

impl JsonSchema for SizeLimitJson {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "SizeLimit".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": ["integer", "string"], "format": "uint64", "minimum": 1, "pattern": "^unlimited$" })
    }
}

struct SizeLimitVisitor;

impl Visitor<'_> for SizeLimitVisitor {
    type Value = SizeLimitJson;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a number of bytes, or `{UNLIMITED}`")
    }

    fn visit_u64<E: Error>(self, bytes: u64) -> Result<Self::Value, E> {
        Ok(SizeLimitJson(bytes))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        match text {
            UNLIMITED => Ok(SizeLimitJson(StreamConfig::UNLIMITED_BYTES)),
            _ => Err(E::invalid_value(Unexpected::Str(text), &self)),
        }
    }
}
