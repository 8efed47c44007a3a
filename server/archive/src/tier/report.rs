//! The result of a `millrace tier` subcommand, and the format of its ages.

use std::time::{Duration, SystemTime};

use serde_json::Value;

/// A result in both output formats.
pub(super) struct Report {
    pub(super) json: Value,
    pub(super) text: String,
    /// An error that is reported after the result, and makes the command fail.
    pub(super) failure: Option<anyhow::Error>,
}

impl Report {
    /// Returns a successful result.
    pub(super) const fn new(json: Value, text: String) -> Self {
        Self { json, text, failure: None }
    }
}

pub(super) fn format_age_since(arrived_s: u32) -> String {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    format_age(now.saturating_sub(Duration::from_secs(arrived_s.into())))
}

pub(super) fn format_age(age: Duration) -> String {
    match age.as_secs() {
        s @ 0..120 => format!("{s} s"),
        s @ 120..7200 => format!("{} min", s / 60),
        s @ 7200..172_800 => format!("{} h", s / 3600),
        s => format!("{} days", s / 86_400),
    }
}
