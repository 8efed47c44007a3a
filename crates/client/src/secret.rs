//! Header values that must not appear in logs: access tokens and encryption keys.

use http::HeaderValue;

/// A header value that is redacted in `Debug` output.
#[derive(Debug, Clone)]
pub struct Secret(HeaderValue);

impl Secret {
    /// Returns `None` unless `text` consists of visible ASCII characters and spaces.
    #[must_use]
    pub fn new(text: &str) -> Option<Self> {
        let mut value = HeaderValue::from_str(text).ok().filter(|value| value.to_str().is_ok())?;
        value.set_sensitive(true);
        Some(Self(value))
    }

    pub(crate) fn value(&self) -> HeaderValue {
        self.0.clone()
    }

    /// Returns the header `name` as an HTTP/1.1 line.
    pub(crate) fn line(&self, name: &str) -> String {
        format!("{name}: {}\r\n", self.0.to_str().expect("the constructor accepts only text"))
    }
}
