//! Points in time in arguments and settings. Every function returns Unix milliseconds.
//!
//! A text with two likely meanings is refused, because a misread time silently selects other records.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use api::units::{InvalidDuration, parse_duration};
use jiff::Timestamp;
use jiff::civil::{self, Date};
use jiff::fmt::temporal::Pieces;
use jiff::tz::{Offset, TimeZone};

/// The reason why a text is not a time.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTime {
    /// The text has none of the forms of a time.
    #[error("expected a time such as 2030-01-31T12:00:00Z, 2030-01-31 or @1896091200, or a duration such as 10m")]
    Malformed,
    /// The text is an unusable duration.
    #[error(transparent)]
    Duration(InvalidDuration),
    /// The text is a number that is probably not in milliseconds.
    #[error(
        "this number is ambiguous. For Unix time, write @SECONDS, which may have a fraction, such as @1896091200.25. \
         For a date, write RFC 3339, such as 2030-01-31 or 2030-01-31T12:00:00Z"
    )]
    AmbiguousNumber,
    /// The text is a number that could be a year.
    #[error(
        "this number is ambiguous, because it could be a year or Unix milliseconds. For the start of that year, write \
         {year}-01-01. For milliseconds, write @{}.{:03}",
        .year / 1000,
        .year % 1000
    )]
    AmbiguousYear {
        /// The number.
        year: u64,
    },
    /// The text has a time of day without a zone, and the local zone is not UTC.
    #[error(
        "a time of day without a zone is ambiguous. Add `Z` for UTC or `{local_offset}` for local time, as in RFC \
         3339, or write @SECONDS"
    )]
    MissingZone {
        /// The offset of the local zone at that time, such as `+01:00`.
        local_offset: String,
    },
    /// The time cannot be represented.
    #[error("the time is before 1970, or too far in the future")]
    OutOfRange,
}

/// Parses RFC 3339, a date, which means local midnight, or `@SECONDS`.
///
/// # Errors
///
/// See [`InvalidTime`].
pub fn parse_absolute_time(text: &str) -> Result<u64, InvalidTime> {
    parse_in_zone(text.trim(), &TimeZone::system())
}

/// Parses an absolute time, Unix milliseconds, or a duration before now.
pub(crate) fn parse_time(text: &str) -> Result<u64, InvalidTime> {
    let text = text.trim();
    match text.parse() {
        Ok(year) if YEARS.contains(&year) => Err(InvalidTime::AmbiguousYear { year }),
        Ok(unix_ms) if !has_another_meaning(text) => Ok(unix_ms),
        Ok(_) | Err(_) => parse_relative_to_now(text, Duration::saturating_sub),
    }
}

/// Parses an absolute time, or a duration after now.
pub(crate) fn parse_future_time(text: &str) -> Result<u64, InvalidTime> {
    parse_relative_to_now(text, Duration::saturating_add)
}

fn parse_relative_to_now(text: &str, shift: fn(Duration, Duration) -> Duration) -> Result<u64, InvalidTime> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    match parse_duration(text) {
        Ok(duration) => to_unix_ms(shift(now, duration)),
        Err(InvalidDuration::Malformed) => parse_absolute_time(text),
        Err(error) => Err(InvalidTime::Duration(error)),
    }
}

fn parse_in_zone(text: &str, local: &TimeZone) -> Result<u64, InvalidTime> {
    if let Some(seconds) = text.strip_prefix('@').filter(|seconds| is_number(seconds)) {
        return to_unix_ms(parse_duration(&format!("{seconds}s")).map_err(|_| InvalidTime::Malformed)?);
    }
    if is_number(text) {
        return Err(InvalidTime::AmbiguousNumber);
    }
    let pieces = Pieces::parse(text).map_err(|_| InvalidTime::Malformed)?;
    let clock = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let local_time = || local.to_zoned_datetime(clock).map_err(|_| InvalidTime::OutOfRange);
    let since_epoch = match pieces.to_numeric_offset() {
        // A `Timestamp` ends a day before RFC 3339 does.
        Some(offset) => clock.duration_since(civil::date(1970, 1, 1).into()) - offset.duration_since(Offset::UTC),
        None if pieces.time_zone_annotation().is_some() => return Err(InvalidTime::Malformed),
        None if pieces.time().is_none() || is_utc(local) => local_time()?.timestamp().as_duration(),
        None => return Err(InvalidTime::MissingZone { local_offset: local_time()?.strftime("%:z").to_string() }),
    };
    to_unix_ms(since_epoch.try_into().map_err(|_| InvalidTime::OutOfRange)?)
}

/// Returns true if a whole number looks like Unix seconds from 1973 to 2286, or like `YYYYMMDD[hhmm[ss]]`.
fn has_another_meaning(number: &str) -> bool {
    let date = number.get(..8).and_then(|digits| digits.parse::<Date>().ok());
    let has_date = date.is_some_and(|date| YEARS.contains(&date.year().unsigned_abs().into()));
    matches!(number.len(), 9 | 10) || (has_date && matches!(number.len(), 8 | 12 | 14))
}

/// London is not UTC even in winter, so that a script does not begin to fail in spring.
fn is_utc(zone: &TimeZone) -> bool {
    let mut transitions = zone.following(Timestamp::UNIX_EPOCH);
    zone.to_offset(Timestamp::UNIX_EPOCH).is_zero() && transitions.all(|transition| transition.offset().is_zero())
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
}

fn to_unix_ms(since_epoch: Duration) -> Result<u64, InvalidTime> {
    since_epoch.as_millis().try_into().map_err(|_| InvalidTime::OutOfRange)
}

/// The years for which a number may be meant as a date.
const YEARS: Range<u64> = 1970..2100;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::output::format_timestamp;

    /// 2027-01-01T00:00:00Z
    const NEW_YEAR_MS: u64 = 1_798_761_600_000;
    const HOUR_MS: u64 = 3_600_000;
    const PARIS: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

    fn parse_in(zone: &str, text: &str) -> Result<u64, InvalidTime> {
        parse_in_zone(text, &TimeZone::posix(zone).expect(zone))
    }

    #[test]
    fn a_time_with_a_zone_ignores_the_local_zone() {
        for text in ["2027-01-01T00:00:00Z", "2027-01-01T01:00:00+0100", "2027-01-01 01:00+01:00", "@1798761600"] {
            assert_eq!(parse_in(PARIS, text), Ok(NEW_YEAR_MS), "{text}");
        }
        assert_eq!(parse_in(PARIS, "@1798761600.123999999"), Ok(NEW_YEAR_MS + 123));
    }

    #[test]
    fn a_date_is_local_midnight() {
        assert_eq!(parse_in("UTC0", "2027-01-01"), Ok(NEW_YEAR_MS));
        assert_eq!(parse_in(PARIS, "2027-01-01"), Ok(NEW_YEAR_MS - HOUR_MS));
        // In Havana, this day begins at 01:00.
        assert_eq!(parse_in("CST5CDT,M3.2.0/0,M11.1.0/1", "2027-03-14"), parse_time("2027-03-14T01:00:00-04:00"));
    }

    #[test]
    fn a_time_of_day_needs_a_zone_unless_the_local_zone_is_utc() {
        let missing = |offset: &str| Err(InvalidTime::MissingZone { local_offset: offset.to_owned() });
        assert_eq!(parse_in("UTC0", "2027-01-01 01:00:00"), Ok(NEW_YEAR_MS + HOUR_MS));
        assert_eq!(parse_in(PARIS, "2027-07-01T01:00:00"), missing("+02:00"));
        assert_eq!(parse_in("GMT0BST,M3.5.0/1,M10.5.0", "2027-01-01 01:00"), missing("+00:00"));
    }

    #[test]
    fn a_number_is_milliseconds_unless_it_looks_like_seconds_or_a_date() {
        for unix_ms in [0, 1500, 1969, 2100, 86_400_000, NEW_YEAR_MS, u64::MAX] {
            assert_eq!(parse_time(&unix_ms.to_string()), Ok(unix_ms));
        }
        for text in ["1798761600", "1798761600.5", "20270101", "202701011200", "20270101120000"] {
            assert_eq!(parse_time(text), Err(InvalidTime::AmbiguousNumber), "{text}");
        }
        assert_eq!(parse_future_time("3600"), Err(InvalidTime::AmbiguousNumber));
    }

    #[test]
    fn a_year_is_refused_with_the_spellings_of_both_meanings() {
        let message = parse_time("2027").expect_err("ambiguous").to_string();
        assert!(message.contains("2027-01-01") && message.ends_with("@2.027"), "{message}");
        assert_eq!(parse_time("@2.027"), Ok(2027));
    }

    #[test]
    fn a_duration_counts_from_now() {
        assert_eq!(parse_time("1000years"), Ok(0));
        assert!(parse_time("2h").expect("valid") < parse_time("1H").expect("valid"));
        assert!(parse_time("1h").expect("valid") < parse_future_time("1h").expect("valid"));
        assert_eq!(parse_future_time("30M"), Err(InvalidTime::Duration(InvalidDuration::Ambiguous)));
    }

    #[test]
    fn other_text_is_refused() {
        for text in ["", "yesterday", "@", "@1m", "@-1", "@1.2.3", "2027-02-30", "12:00", "2027-01-01[Asia/Tokyo]"] {
            assert_eq!(parse_time(text), Err(InvalidTime::Malformed), "{text}");
        }
        for text in ["1969-12-31T23:59:59Z", "@18446744073709551615"] {
            assert_eq!(parse_time(text), Err(InvalidTime::OutOfRange), "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_printed_time_parses_back_to_itself(bits: u64, shift in 0..64_u32) {
            let last_of_year_9999 = 253_402_300_799_999;
            for unix_ms in [bits >> shift, last_of_year_9999, last_of_year_9999 + 1] {
                prop_assert_eq!(parse_time(&format_timestamp(unix_ms)), Ok(unix_ms));
                prop_assert_eq!(parse_time(&format!("@{}.{:03}", unix_ms / 1000, unix_ms % 1000)), Ok(unix_ms));
            }
        }
    }
}
