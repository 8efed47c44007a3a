//! The reasons for which a Kafka connection ends.

use api::kafka::{DecodeError, EncodeError};
use kafka_protocol::messages::ApiKey;
use model::{BasinName, Failure};

/// The reason that a connection is closed. Most have no error code in the protocol, and clients react by reconnecting.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error("the client disconnected")]
    Disconnected,
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("the connection timed out or was evicted, or its credential expired or was revoked")]
    Aborted,
    #[error("the server is draining")]
    Draining,
    #[error("the principal has used up its share of `connections-max`")]
    TooManyConnections,
    #[error("a Produce request with acks=0 failed")]
    ProduceFailed,
    #[error(
        "a request declares {declared} bytes, but the limit is {bytes_max}; check the client's security.protocol, and \
         that it is not an HTTP client"
    )]
    InvalidSize { declared: i32, bytes_max: usize },
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    #[error("the client sent {0:?} before it completed SASL authentication")]
    Unauthenticated(ApiKey),
    #[error("authentication failed: {0}")]
    AuthenticationFailed(String),
    #[error("basin `{0}` does not exist or is being deleted")]
    BasinMissing(BasinName),
    #[error("{0}")]
    Unavailable(Failure),
    #[error("cannot encode version {1} of the {0:?} response: {2}")]
    Unencodable(ApiKey, i16, EncodeError),
}

impl From<Failure> for CloseReason {
    fn from(failure: Failure) -> Self {
        Self::Unavailable(failure)
    }
}
