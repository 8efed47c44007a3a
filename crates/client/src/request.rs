//! A unary request, and its HTTP/1.1 encoding.

use std::fmt::Display;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::endpoint::Endpoint;

/// A unary request. It can be sent more than once.
#[derive(Debug, Clone)]
#[must_use]
pub struct Request {
    method: &'static str,
    path_and_query: String,
    /// Complete header lines.
    headers: String,
    body: Vec<u8>,
    pub(crate) timeout: Duration,
}

impl Request {
    /// Creates a `GET` request. In every constructor, names in `path` must be escaped with [`encode`].
    pub fn get(path: impl Into<String>) -> Self {
        Self::new("GET", path.into())
    }

    /// Creates a `POST` request.
    pub fn post(path: impl Into<String>) -> Self {
        Self::new("POST", path.into())
    }

    /// Creates a `PUT` request.
    pub fn put(path: impl Into<String>) -> Self {
        Self::new("PUT", path.into())
    }

    /// Creates a `PATCH` request.
    pub fn patch(path: impl Into<String>) -> Self {
        Self::new("PATCH", path.into())
    }

    /// Creates a `DELETE` request.
    pub fn delete(path: impl Into<String>) -> Self {
        Self::new("DELETE", path.into())
    }

    const fn new(method: &'static str, path_and_query: String) -> Self {
        Self { method, path_and_query, headers: String::new(), body: Vec::new(), timeout: TIMEOUT }
    }

    /// Sets the basin.
    pub fn basin(self, basin: &str) -> Self {
        self.header("s2-basin", basin)
    }

    /// Adds a header. Control characters in `value` become spaces, so that a value cannot add a header of its own.
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers += &format!("{name}: {}\r\n", value.replace(char::is_control, " "));
        self
    }

    /// Adds a query parameter, and escapes its value.
    pub fn query(mut self, name: &str, value: impl Display) -> Self {
        let separator = if self.path_and_query.contains('?') { '&' } else { '?' };
        self.path_and_query += &format!("{separator}{name}={}", encode(&value.to_string()));
        self
    }

    /// Adds a query parameter if it has a value.
    pub fn query_opt(self, name: &str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.query(name, value),
            None => self,
        }
    }

    /// Sets a JSON body.
    pub fn json(self, body: &serde_json::Value) -> Self {
        self.body("application/json", body.to_string().into_bytes())
    }

    /// Sets the body.
    pub fn body(self, content_type: &str, body: Vec<u8>) -> Self {
        Self { body, ..self.header("content-type", content_type) }
    }

    /// Sets the time that one attempt may take. The default is 30 seconds.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.method == "GET"
    }

    pub(crate) fn to_http1(&self, endpoint: &Endpoint) -> Vec<u8> {
        let Self { method, path_and_query, headers, body, .. } = self;
        let (host, token) = (&endpoint.authority, endpoint.token_line());
        let length = if self.is_read_only() { String::new() } else { format!("content-length: {}\r\n", body.len()) };
        let head = format!("{method} {path_and_query} HTTP/1.1\r\nhost: {host}\r\n{token}{headers}{length}\r\n");
        [head.as_bytes(), body].concat()
    }
}

/// Escapes a name for use as one path segment or as a query value.
#[must_use]
pub fn encode(name: &str) -> String {
    utf8_percent_encode(name, ESCAPED).to_string()
}

/// Dots are escaped, so that no proxy treats a stream named `..` as a relative path.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');

const TIMEOUT: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_cannot_change_the_structure_of_a_request() {
        let request = Request::get("/v1/streams").basin("a\r\nb: c").query("prefix", "a/b &é").query("limit", 5);
        let bytes = request.to_http1(&Endpoint::local(([127, 0, 0, 1], 80).into()));
        let expected = "GET /v1/streams?prefix=a%2Fb%20%26%C3%A9&limit=5 HTTP/1.1\r\nhost: 127.0.0.1:80\r\n\
                        s2-basin: a  b: c\r\n\r\n";
        assert_eq!(String::from_utf8_lossy(&bytes), expected);
    }
}
