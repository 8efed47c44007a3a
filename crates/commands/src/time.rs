//! Points in time in arguments.

use std::time::{Duration, UNIX_EPOCH};

/// Parses an RFC 3339 time into the time since the Unix epoch. A time without a zone is in UTC.
pub(crate) fn parse_rfc3339(text: &str) -> Option<Duration> {
    let with_zone = api::json::parse_rfc3339(text).map(|(unix_ms, _)| Duration::from_millis(unix_ms));
    with_zone.or_else(|| humantime::parse_rfc3339_weak(text).ok()?.duration_since(UNIX_EPOCH).ok())
}
