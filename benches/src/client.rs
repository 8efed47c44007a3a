//! A low-overhead S2 client. Requests are encoded in advance, and responses are decoded only as far as validation
//! requires.

pub(crate) mod admin;
pub(crate) mod codec;
pub(crate) mod grpc;
pub(crate) mod http1;
pub(crate) mod http2;
pub(crate) mod pipeline;
pub(crate) mod read;
pub(crate) mod session;
pub(crate) mod socket;
pub(crate) mod unary;

pub use self::http1::Connection;
pub(crate) use crate::error::{ClientError, Result};

/// The basin and stream of a request. Invariant: neither name needs percent-encoding.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) basin: String,
    pub(crate) stream: String,
}

impl Target {
    pub(crate) fn new(basin: &str, stream: impl Into<String>) -> Self {
        let stream = stream.into();
        assert!(
            stream.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-'),
            "generated stream names need no escaping"
        );
        Self { basin: basin.to_owned(), stream }
    }

    /// Returns the URL path of the stream's records.
    pub(crate) fn path(&self) -> String {
        format!("/v1/streams/{}/records", self.stream)
    }
}
