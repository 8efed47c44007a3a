//! Byte sizes with units: `128MiB`, `4 GiB`, `10GB`, `65536`. A single letter is a binary unit, so `10g` is 10 GiB.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, de};

/// A number of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

/// Binary units come first, so that they win ties in parsing and display.
const UNITS: [(&str, u64); 9] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("KB", 1000),
    ("B", 1),
];

impl ByteSize {
    /// Converts to `usize`, saturating.
    #[must_use]
    pub fn as_usize(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }
}

/// Text that is not a size, or a size that does not fit in 64 bits.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a valid size. Use a whole number with B, KiB, MiB, GiB or TiB, or with KB, MB, GB or TB for powers \
     of 1000"
)]
pub struct InvalidSize(String);

impl FromStr for ByteSize {
    type Err = InvalidSize;

    fn from_str(text: &str) -> Result<Self, InvalidSize> {
        let text = text.trim();
        let split = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        let digits = &text[..split];
        let unit = text[split..].trim();
        let unit = if unit.is_empty() { "B" } else { unit };
        let unit =
            UNITS.iter().find(|(name, _)| unit.eq_ignore_ascii_case(name) || unit.eq_ignore_ascii_case(&name[..1]));
        let bytes = match (digits.parse::<u64>(), unit) {
            (Ok(count), Some((_, unit))) => count.checked_mul(*unit),
            (Ok(_) | Err(_), _) => None,
        };
        bytes.map(Self).ok_or_else(|| InvalidSize(text.to_owned()))
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Use the first unit that gives the smallest whole number.
        let exact = UNITS.iter().filter(|(_, unit)| self.0 != 0 && self.0.is_multiple_of(*unit));
        let (name, unit) = exact.min_by_key(|(_, unit)| self.0 / unit).unwrap_or(&("B", 1));
        write!(f, "{}{name}", self.0 / unit)
    }
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum RawSize {
            Number(u64),
            Text(String),
        }
        match RawSize::deserialize(deserializer)? {
            RawSize::Number(bytes) => Ok(Self(bytes)),
            RawSize::Text(text) => text.parse().map_err(de::Error::custom),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_and_displayed_with_units() {
        for (text, bytes) in [
            ("0", 0),
            ("512", 512),
            ("4KiB", 4096),
            ("128 MiB", 128 << 20),
            ("2g", 2 << 30),
            ("1tib", 1 << 40),
            ("10 GB", 10_000_000_000),
            ("5kb", 5000),
        ] {
            assert_eq!(text.parse::<ByteSize>(), Ok(ByteSize(bytes)), "{text}");
        }
        for text in ["", "MiB", "-1", "1.5GiB", "1 XB", "99999999999TiB"] {
            assert!(text.parse::<ByteSize>().is_err(), "{text}");
        }
        assert_eq!(ByteSize(128 << 20).to_string(), "128MiB");
        for displayed in ["1001B", "10GB", "10GiB", "1KB", "0B", "3MiB"] {
            assert_eq!(displayed.parse::<ByteSize>().expect("a size").to_string(), displayed);
        }
    }
}
