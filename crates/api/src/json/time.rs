//! RFC 3339 formatting and parsing. Output is in UTC.

use chrono::{DateTime, Datelike, SecondsFormat};

/// Formats Unix milliseconds, for example as `2026-11-24T07:05:09.042Z`. RFC 3339 ends with the year 9999, so later
/// times are clamped.
#[must_use]
pub fn rfc3339(unix_ms: u64) -> String {
    let time = DateTime::from_timestamp_millis(unix_ms.min(LAST_MS).cast_signed());
    time.expect("the year is at most 9999").to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Formats a time like [`rfc3339`], with nanosecond precision if `sub_ns` is not zero.
pub(crate) fn rfc3339_ns(unix_ms: u64, sub_ns: u32) -> String {
    let text = rfc3339(unix_ms);
    if sub_ns == 0 { text } else { format!("{}{sub_ns:06}Z", text.trim_end_matches('Z')) }
}

/// Parses an RFC 3339 time into Unix milliseconds and the remaining nanoseconds. Finer fractions are truncated. A leap
/// second is treated as the first second of the next minute.
///
/// Returns `None` if the text is invalid or the time is before 1970.
#[must_use]
pub fn parse_rfc3339(text: &str) -> Option<(u64, u32)> {
    // chrono also accepts the Unicode minus sign in an offset, which RFC 3339 does not allow.
    let time = DateTime::parse_from_rfc3339(text).ok().filter(|time| text.is_ascii() && time.year() >= 1970)?;
    Some((u64::try_from(time.timestamp_millis()).ok()?, time.timestamp_subsec_nanos() % 1_000_000))
}

/// 9999-12-31T23:59:59.999Z
const LAST_MS: u64 = 253_402_300_799_999;

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn known_times_are_formatted_correctly() {
        for (unix_ms, expected) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (951_868_799_999, "2000-02-29T23:59:59.999Z"),
            (951_868_800_000, "2000-03-01T00:00:00.000Z"),
            (1_000_000_000_000, "2001-09-09T01:46:40.000Z"),
            (1_735_689_599_001, "2024-12-31T23:59:59.001Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
            (LAST_MS, "9999-12-31T23:59:59.999Z"),
            (u64::MAX, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(rfc3339(unix_ms), expected);
        }
    }

    #[test]
    fn valid_times_round_trip_and_invalid_times_are_rejected() {
        for days in (0..2_900_000).step_by(97) {
            let unix_ms = days * DAY_MS + 86_399_999;
            assert_eq!(parse_rfc3339(&rfc3339(unix_ms)), Some((unix_ms.min(LAST_MS), 0)));
        }
        for (text, expected) in [
            ("2030-01-31T12:00:00Z", Some(1_896_091_200_000)),
            ("2030-01-31t12:00:00.1234567z", Some(1_896_091_200_123)),
            ("2030-01-31T13:30:00+01:30", Some(1_896_091_200_000)),
            ("2030-01-31T10:30:00.5-01:30", Some(1_896_091_200_500)),
            ("2030-01-31 12:00:00Z", Some(1_896_091_200_000)),
            ("2030-01-31T11:59:60.5Z", Some(1_896_091_200_500)),
            ("2030-01-31T12:00:00.1239999999999Z", Some(1_896_091_200_123)),
            ("2030-01-31T12:00:61Z", None),
            ("2030-01-31T12:00:00+24:00", None),
            ("2030-01-31T12:00:00+00:60", None),
            ("2030-01-31T12:00:00+0100", None),
            ("2030-01-31T12:00:00\u{2212}01:00", None),
            ("1969-12-31T23:30:00-01:00", None),
            ("1970-01-01T00:00:00+00:01", None),
            ("1969-12-31T23:59:59Z", None),
            ("2030-02-29T00:00:00Z", None),
            ("2030-13-01T00:00:00Z", None),
            ("2030-00-01T00:00:00Z", None),
            ("2030-01-00T00:00:00Z", None),
            ("2030-01-31T24:00:00Z", None),
            ("2030-01-31T12:00:00", None),
            ("2030-01-31T12:00:00.Z", None),
            ("2030-01-31T12:00:00é", None),
            ("2030-01-31T12:00:00+1:00", None),
            ("2030-01-31T12:00:00Zx", None),
            ("", None),
        ] {
            assert_eq!(parse_rfc3339(text).map(|(ms, _)| ms), expected, "{text}");
        }
    }

    #[test]
    fn nanoseconds_round_trip() {
        let text = "2030-01-31T12:00:00.123456789Z";
        assert_eq!(parse_rfc3339(text), Some((1_896_091_200_123, 456_789)));
        assert_eq!(rfc3339_ns(1_896_091_200_123, 456_789), text);
        assert_eq!(rfc3339_ns(1_896_091_200_123, 0), "2030-01-31T12:00:00.123Z");
    }

    #[test]
    fn every_day_follows_the_day_before() {
        let mut before = (1969, 12, 31);
        for days in 0..200_000 {
            let text = rfc3339(days * DAY_MS);
            let [year, month, day] = [0..4, 5..7, 8..10].map(|digits| text[digits].parse::<u64>().unwrap());
            let next = if day > 1 {
                (year, month, day - 1)
            } else if month > 1 {
                (year, month - 1, before.2)
            } else {
                (year - 1, 12, 31)
            };
            assert_eq!(before, next);
            let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
            assert!(day <= if month == 2 { if is_leap { 29 } else { 28 } } else { 31 });
            before = (year, month, day);
        }
    }
}
