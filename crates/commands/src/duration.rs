//! Durations in arguments: `500ms`, `2m`, `1h 30m`, or a number of seconds.

use std::time::Duration;

/// Text that is not a duration, or a duration that is too long to represent.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a number of seconds, or a number with a unit, such as 500ms, 90s, 2m or 1h")]
pub struct InvalidDuration;

/// Parses a duration. A number without a unit is in seconds.
///
/// # Errors
///
/// Fails if the text is malformed, or the duration is too long.
pub fn parse_duration(text: &str) -> Result<Duration, InvalidDuration> {
    let text = text.trim();
    let unit = if text.chars().all(|c| c.is_ascii_digit() || c == '.') { "s" } else { "" };
    humantime::parse_duration(&format!("{text}{unit}")).map_err(|_| InvalidDuration)
}

/// Formats a time in the largest unit that divides it, as the flags accept it.
pub(crate) fn format_seconds(secs: u64) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "m")];
    let (unit_secs, unit) =
        units.into_iter().find(|(unit_secs, _)| secs.is_multiple_of(*unit_secs)).unwrap_or((1, "s"));
    format!("{}{unit}", secs / unit_secs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_seconds_or_have_units() {
        for (text, ms) in [("0", 0), ("60", 60_000), ("1.5", 1500), ("500ms", 500), ("2m", 120_000), ("1 h", 3_600_000)]
        {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "s", "-1", "1e9", "1m 30", "99999999999999999999"] {
            assert_eq!(parse_duration(text), Err(InvalidDuration), "{text}");
        }
    }
}
