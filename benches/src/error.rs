//! Client errors. The report groups failures by message, so messages must not identify individual requests.

use std::{fmt, io};

use api::ApiError;

/// A failed request or session.
#[derive(Debug)]
pub enum ClientError {
    /// The connection failed or could not be established.
    Io(io::Error),
    /// The HTTP/2 connection or stream failed.
    Http2(hyper::Error),
    /// A response with an error status.
    Status {
        /// The HTTP status.
        status: u16,
        /// The response body, truncated.
        body: String,
    },
    /// A response that violates the protocol or its guarantees.
    InvalidResponse(&'static str),
    /// A response that cannot be decoded.
    Undecodable(ApiError),
    /// The response ended early.
    Closed,
}

/// Result of a request.
pub(crate) type Result<T> = std::result::Result<T, ClientError>;

impl ClientError {
    /// Creates the error for a response with an error status.
    pub(crate) fn status(status: u16, body: &[u8]) -> Self {
        let truncated = &body[..body.len().min(BODY_BYTES_SHOWN_MAX)];
        Self::Status { status, body: String::from_utf8_lossy(truncated).into_owned() }
    }

    /// Returns true if the connection was refused, which means that no server is listening.
    pub(crate) fn is_refused_connection(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused)
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(error) => write!(f, "connection: {error}"),
            Self::Http2(error) => match std::error::Error::source(error) {
                Some(source) => write!(f, "http/2: {error}: {source}"),
                None => write!(f, "http/2: {error}"),
            },
            Self::Status { status, body } => write!(f, "status {status}: {body}"),
            Self::InvalidResponse(reason) => write!(f, "invalid response: {reason}"),
            Self::Undecodable(error) => write!(f, "cannot decode response: {error}"),
            Self::Closed => f.write_str("the server ended the response early"),
        }
    }
}

impl From<io::Error> for ClientError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<ApiError> for ClientError {
    fn from(error: ApiError) -> Self {
        Self::Undecodable(error)
    }
}

impl From<hyper::Error> for ClientError {
    fn from(error: hyper::Error) -> Self {
        Self::Http2(error)
    }
}

const BODY_BYTES_SHOWN_MAX: usize = 200;
