//! Validated names and fencing tokens supplied by clients.

use std::fmt;
use std::sync::Arc;

use crate::limits::{BASIN_NAME_BYTES, FENCING_TOKEN_BYTES_MAX, STREAM_NAME_BYTES_MAX, TOKEN_ID_BYTES_MAX};

/// The reason why a name is invalid. The text is returned to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidName(pub &'static str);

impl fmt::Display for InvalidName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for InvalidName {}

macro_rules! shown_as_text {
    ($name:ident) => {
        impl $name {
            /// Returns the value as a string.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", &*self.0)
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
    };
}
pub(crate) use shown_as_text;

/// A basin name: 8 to 48 bytes of `[a-z0-9-]`, starting and ending with a letter or digit.
///
/// It is a thin pointer, because every request has one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BasinName(Arc<Box<str>>);
shown_as_text!(BasinName);

impl TryFrom<&str> for BasinName {
    type Error = InvalidName;

    fn try_from(name: &str) -> Result<Self, InvalidName> {
        if !BASIN_NAME_BYTES.contains(&name.len()) {
            return Err(InvalidName("basin name must be between 8 and 48 bytes in length"));
        }
        let is_valid_edge = |b: Option<&u8>| b.is_some_and(|b| is_alphanumeric(*b));
        let bytes = name.as_bytes();
        if !bytes.iter().all(|b| is_alphanumeric(*b) || *b == b'-') {
            return Err(InvalidName("basin name must comprise lowercase letters, numbers, and hyphens"));
        }
        if !is_valid_edge(bytes.first()) || !is_valid_edge(bytes.last()) {
            return Err(InvalidName("basin name must begin and end with a lowercase letter or number"));
        }
        Ok(Self(Arc::new(name.into())))
    }
}

const fn is_alphanumeric(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

/// A stream name: 1 to 512 bytes of UTF-8 without NUL, and neither `.` nor `..`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamName(Arc<str>);
shown_as_text!(StreamName);

impl StreamName {
    /// Hidden names sort before this string, and all other names do not.
    pub const VISIBLE_MIN: &str = "\u{1}";

    /// Returns the name of an internal stream. It starts with NUL, so no request can contain it.
    #[must_use]
    pub fn hidden(part: &str) -> Self {
        Self(format!("\0{part}").into())
    }

    /// Returns the argument of [`StreamName::hidden`], or `None` for an ordinary name.
    #[must_use]
    pub fn hidden_part(&self) -> Option<&str> {
        self.0.strip_prefix('\0')
    }

    /// Parses a name that the server has stored, which may be hidden.
    ///
    /// # Errors
    ///
    /// If the name is invalid.
    pub fn from_stored(name: &str) -> Result<Self, InvalidName> {
        name.strip_prefix('\0').map_or_else(|| Self::try_from(name), |part| Ok(Self::hidden(part)))
    }
}

impl TryFrom<&str> for StreamName {
    type Error = InvalidName;

    fn try_from(name: &str) -> Result<Self, InvalidName> {
        if name.is_empty() {
            return Err(InvalidName("stream name must not be empty"));
        }
        if name.len() > STREAM_NAME_BYTES_MAX {
            return Err(InvalidName("stream name must not exceed 512 bytes in length"));
        }
        if name == "." || name == ".." {
            return Err(InvalidName("stream name must not be \".\" or \"..\""));
        }
        if name.bytes().any(|b| b == 0) {
            return Err(InvalidName("stream name must not contain NUL bytes"));
        }
        Ok(Self(name.into()))
    }
}

/// A name prefix for listings. It may be empty and need not be a valid name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamePrefix(Arc<str>);
shown_as_text!(NamePrefix);

impl NamePrefix {
    /// Returns the empty prefix, which matches every name.
    #[must_use]
    pub fn empty() -> Self {
        Self("".into())
    }

    /// Validates a basin name prefix: at most 48 bytes, and a trailing hyphen is allowed.
    ///
    /// # Errors
    ///
    /// Fails if no basin name can start with `prefix`.
    pub fn of_basin(prefix: &str) -> Result<Self, InvalidName> {
        if prefix.len() > *BASIN_NAME_BYTES.end() {
            return Err(InvalidName("basin name prefix must not exceed 48 bytes in length"));
        }
        let bytes = prefix.as_bytes();
        if !bytes.iter().all(|b| is_alphanumeric(*b) || *b == b'-') {
            return Err(InvalidName("basin name prefix must comprise lowercase letters, numbers, and hyphens"));
        }
        if bytes.first().is_some_and(|b| !is_alphanumeric(*b)) {
            return Err(InvalidName("basin name prefix must begin with a lowercase letter or number"));
        }
        Ok(Self(prefix.into()))
    }

    /// Validates an access token ID prefix: at most 96 bytes, without NUL.
    ///
    /// # Errors
    ///
    /// Fails if no token ID can start with `prefix`.
    pub fn of_token(prefix: &str) -> Result<Self, InvalidName> {
        if prefix.len() > TOKEN_ID_BYTES_MAX {
            return Err(InvalidName("access token ID prefix must not exceed 96 bytes in length"));
        }
        if prefix.bytes().any(|b| b == 0) {
            return Err(InvalidName("access token ID prefix must not contain NUL bytes"));
        }
        Ok(Self(prefix.into()))
    }

    /// Validates a stream name prefix: at most 512 bytes, without NUL.
    ///
    /// # Errors
    ///
    /// Fails if no stream name can start with `prefix`.
    pub fn of_stream(prefix: &str) -> Result<Self, InvalidName> {
        if prefix.len() > STREAM_NAME_BYTES_MAX {
            return Err(InvalidName("stream name prefix must not exceed 512 bytes in length"));
        }
        if prefix.bytes().any(|b| b == 0) {
            return Err(InvalidName("stream name prefix must not contain NUL bytes"));
        }
        Ok(Self(prefix.into()))
    }
}

/// A fencing token: 0 to 36 bytes of UTF-8. A new stream has the empty token.
///
/// It is a thin pointer, because every append and every stream has space for one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FencingToken(Arc<Box<str>>);
shown_as_text!(FencingToken);

impl FencingToken {
    /// Returns the token of a stream that has never been fenced.
    #[must_use]
    pub fn empty() -> Self {
        Self(Arc::new(Box::from("")))
    }
}

impl TryFrom<&str> for FencingToken {
    type Error = InvalidName;

    fn try_from(token: &str) -> Result<Self, InvalidName> {
        if token.len() > FENCING_TOKEN_BYTES_MAX {
            return Err(InvalidName("fencing token must not exceed 36 bytes in length"));
        }
        Ok(Self(Arc::new(Box::from(token))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn basin_names_are_checked_for_alphabet_and_length() {
        for good in ["abcdefgh", "a-b-c-d-1", &"a".repeat(48)] {
            assert!(BasinName::try_from(good).is_ok(), "{good}");
        }
        for bad in ["", "short", "-abcdefgh", "abcdefgh-", "Abcdefgh", "abc_defgh", &"a".repeat(49), "abcdéfgh"] {
            assert!(BasinName::try_from(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn stream_names_allow_almost_any_text() {
        for good in ["a", "a/b c", "\u{1}", "日本", "...", &"x".repeat(512)] {
            assert!(StreamName::try_from(good).is_ok(), "{good:?}");
        }
        for bad in ["", ".", "..", "a\0b", &"x".repeat(513)] {
            assert!(StreamName::try_from(bad).is_err(), "{bad:?}");
        }
    }
}
