//! The query parameters with which a client leaves a silent node and resumes on another. S2's API does not have them.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::json;

use crate::query::{bad_query, pairs, set_once};
use crate::schema::{self, Parameter};
use crate::status::ApiError;

const KEEPALIVE_MS: RangeInclusive<u64> = 100..=60_000;

/// The parameters that Millrace adds to a read. A subscription uses only `keepalive`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResumeQuery {
    /// The public ID that the stream must have.
    pub stream_id: Option<u64>,
    /// The longest time for which a session of server-sent events sends nothing.
    pub keepalive: Option<Duration>,
}

impl ResumeQuery {
    /// Parses a query string, without the leading `?`.
    ///
    /// # Errors
    ///
    /// 400 `bad_query` if a value is malformed, duplicated or out of range.
    pub fn parse(query: &str) -> Result<Self, ApiError> {
        let mut stream_id = None;
        let mut keepalive_ms = None;
        for pair in pairs(query) {
            let (name, value) = pair?;
            match &*name {
                "stream_id" => set_once(&mut stream_id, "stream_id", &value)?,
                "keepalive_ms" => set_once(&mut keepalive_ms, "keepalive_ms", &value)?,
                _ => {}
            }
        }
        if keepalive_ms.is_some_and(|ms| !KEEPALIVE_MS.contains(&ms)) {
            let (min, max) = KEEPALIVE_MS.into_inner();
            return Err(bad_query(&format!("keepalive_ms: must be from {min} to {max}")));
        }
        Ok(Self { stream_id, keepalive: keepalive_ms.map(Duration::from_millis) })
    }

    /// Describes `stream_id` for OpenAPI.
    #[must_use]
    pub fn stream_id_parameter() -> Parameter {
        let description = "The ID that the stream must have, from the `millrace-stream-id` header of an earlier read. \
             The read then never continues in a later stream of the same name. Not part of the S2 API.";
        Parameter::optional("stream_id", description, schema::u64("A number."))
    }

    /// Describes `keepalive_ms` for OpenAPI.
    #[must_use]
    pub fn keepalive_parameter() -> Parameter {
        let description = "For server-sent events: send a comment whenever nothing was sent for this many \
             milliseconds, so that the client can detect a silent node. Not part of the S2 API.";
        let schema = json!({ "type": "integer", "minimum": KEEPALIVE_MS.start(), "maximum": KEEPALIVE_MS.end() });
        Parameter::optional("keepalive_ms", description, schema)
    }
}
