//! The logic of the fuzz targets. Each is a plain function that panics if a property is violated, so that a test can
//! also run it on stable Rust.

mod append_many;
mod frames;
mod grpc;
/// Included by path, because the server is a binary crate and cannot be a dependency.
#[path = "../../../server/node/src/connection/h2_flood_guard.rs"]
mod h2_flood_guard;
mod h2_frames;
mod input;
mod json;
mod kafka;
mod log;
mod peers;
mod protobuf;
mod query;
mod record_batches;
mod round_trip;
mod tables;

pub use frames::s2s_frames;
pub use grpc::grpc;
pub use h2_frames::h2_frames;
pub use json::json;
pub use kafka::kafka;
pub use log::{checkpoint_streams, log_extents};
pub use peers::peers;
pub use protobuf::protobuf;
pub use query::query;
pub use record_batches::record_batches;
pub use tables::tables;
