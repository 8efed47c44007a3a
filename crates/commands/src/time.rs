//! Points in time in arguments.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Parses an RFC 3339 time into the time since the Unix epoch. A time without a zone is in UTC.
pub(crate) fn parse_rfc3339(text: &str) -> Option<Duration> {
    let with_zone = api::json::parse_rfc3339(text).map(|(unix_ms, _)| Duration::from_millis(unix_ms));
    with_zone.or_else(|| humantime::parse_rfc3339_weak(text).ok()?.duration_since(UNIX_EPOCH).ok())
}

/// Parses a point in time into Unix milliseconds.
pub(crate) fn parse_time(text: &str) -> Result<u64, &'static str> {
    if let Ok(unix_ms) = text.parse() {
        return Ok(unix_ms);
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let time = humantime::parse_duration(text).ok().map(|age| now.saturating_sub(age)).or_else(|| parse_rfc3339(text));
    let time = time.ok_or("expected a time such as 2030-01-31T12:00:00Z, Unix milliseconds, or an age such as 10m")?;
    Ok(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_absolute_or_an_age() {
        assert_eq!(parse_time("1500"), Ok(1500));
        assert_eq!(parse_time("1970-01-01T00:00:01.5Z"), Ok(1500));
        assert_eq!(parse_time("1970-01-01T02:00:01+02:00"), Ok(1000));
        assert_eq!(parse_time("1970-01-01 00:00:01"), Ok(1000));
        assert_eq!(parse_time("1000years"), Ok(0));
        assert!(parse_time("2h").expect("valid") < parse_time("1h").expect("valid"));
        assert!(parse_time("yesterday").is_err());
    }
}
