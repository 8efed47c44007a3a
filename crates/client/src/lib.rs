//! The S2 client of the command line, the load generator and the verifier.
//!
//! [`Client`] sends unary requests. [`Appender`] and [`Reader`] stream records, and continue after a lost connection.
//! The load generator uses the layers below them, [`session`], [`http1`] and [`http2`], to send requests that it has
//! encoded in advance.
//!
//! The crate never repeats a request that may have changed something. [`ClientError::outcome`] separates those failures
//! from the ones that definitely had no effect.

mod appender;
mod batch;
pub mod codec;
mod endpoint;
mod endpoint_error;
mod error;
pub mod grpc;
pub mod http1;
pub mod http2;
mod reader;
mod request;
mod retry;
mod secret;
pub mod session;
mod socket;
mod target;
mod tls;
mod unary;

pub use appender::{AppendTally, Appender};
pub use batch::{BatchEncoder, EncodedBatch, RecordTooLarge};
pub use endpoint::Endpoint;
pub use endpoint_error::EndpointError;
pub use error::{ClientError, ConditionFailed, ErrorResponse, Result};
pub use reader::{ReadEvent, Reader};
pub use request::{Request, encode};
pub use retry::Backoff;
pub use secret::Secret;
pub use socket::Socket;
pub use target::Target;
pub use unary::{Client, Response};
