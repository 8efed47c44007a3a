//! What each fuzz target does with its input. Plain functions that panic when something does not hold, so that stable
//! runs them too (`tests/seeds.rs`).

/// A file of the server, which is a program and no library.
#[path = "../../server/src/http/frames.rs"]
mod frame_meter;
mod frames;
mod grpc;
mod h2_frames;
mod input;
mod json;
mod log;
mod meaning;
mod peers;
mod protobuf;
mod query;
mod tables;

pub use frames::s2s_frames;
pub use grpc::grpc;
pub use h2_frames::h2_frames;
pub use json::json;
pub use log::log_extents;
pub use peers::peers;
pub use protobuf::protobuf;
pub use query::query;
pub use tables::tables;
