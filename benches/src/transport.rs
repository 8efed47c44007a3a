//! The load generator's connections and sessions, to any server with the S2 API and to Millrace's gRPC API.

pub(crate) mod codec;
pub(crate) mod connection;
mod endpoint;
mod error;
pub(crate) mod leaders;
pub(crate) mod rpc;
pub(crate) mod session;
mod socket;
mod target;

pub(crate) use endpoint::{ClusterNodes, Endpoint};
pub(crate) use error::{ClientError, Result};
pub(crate) use socket::Socket;
pub(crate) use target::Target;
