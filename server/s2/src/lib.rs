//! The S2 API over HTTP and gRPC.
//!
//! [`server`] serves a connection, and [`dispatch`] routes each request to a handler in `http` or `grpc`. The gRPC
//! handlers reuse the bodies, appends and reads of `http`.

pub mod dispatch;
pub mod grpc;
pub mod http;
pub mod operation;
pub mod route;
pub mod server;
