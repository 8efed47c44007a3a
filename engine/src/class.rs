//! What is decided around the shards of the storage classes Standard and Express (ADR 0031): how a request finds its way there, and when an answer
//! may leave. Fronts and the driver carry it out, and so does the simulator.

mod asked;
mod search;

pub use self::asked::{Asked, Told};
pub use self::search::{Next, Search};
