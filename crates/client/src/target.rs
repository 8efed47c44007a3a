//! The stream that a request addresses.

use crate::request::encode;
use crate::secret::Secret;

/// A stream, and the key of its records.
#[derive(Debug, Clone)]
pub struct Target {
    /// The name of the basin.
    pub basin: String,
    /// The name of the stream, without percent-encoding.
    pub stream: String,
    /// The Base64 encryption key, for an encrypted stream.
    pub encryption_key: Option<Secret>,
}

impl Target {
    /// Creates a target without an encryption key. `basin` must be a valid basin name.
    pub fn new(basin: &str, stream: impl Into<String>) -> Self {
        Self { basin: basin.to_owned(), stream: stream.into(), encryption_key: None }
    }

    /// Returns the URL path of the stream.
    #[must_use]
    pub fn stream_path(&self) -> String {
        format!("/v1/streams/{}", encode(&self.stream))
    }

    /// Returns the URL path of the stream's records.
    #[must_use]
    pub fn path(&self) -> String {
        self.stream_path() + "/records"
    }
}

pub(crate) const ENCRYPTION_KEY_HEADER: &str = "s2-encryption-key";
