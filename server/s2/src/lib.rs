//! The S2 API over HTTP and gRPC.
//!
//! [`server`] serves a connection, and [`dispatch`] routes each request to a handler in `http` or `grpc`. Both kinds of
//! handler use `append`, `read` and `subscription`, and the same request and response bodies.

mod append;
mod compression;
pub mod dispatch;
pub mod grpc;
pub mod http;
mod keepalive;
mod limits;
pub mod operation;
mod read;
mod request_body;
pub mod response;
mod response_body;
pub mod route;
pub mod server;
mod subscription;
