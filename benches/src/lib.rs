//! The load generator of `millrace bench`. It drives a server through the S2 API or the Kafka protocol, measures disk
//! and loopback baselines in the same run, and writes and compares reports.
//!
//! Design goals:
//!
//! - No coordinated omission: an open loop measures latency from the scheduled send time.
//! - No hidden failures: every failure is counted, reported and reflected in the exit status.
//! - Bounded memory and low CPU use, because the generator shares the machine with the server.

mod args;
mod baseline;
mod client;
mod command_line;
mod compare;
mod confidence;
mod context;
mod directory;
mod html;
mod kafka;
mod machine;
mod null_server;
mod output;
mod pace;
mod payload;
mod process;
mod progress;
mod recorder;
mod report;
mod run;
mod scenario;
mod server_description;
mod settings;
mod stats;
mod sweep;
mod table;
mod temporary_server;
mod timeline;
mod transport;
mod unit;
mod workers;

pub use args::{BenchArgs, BenchCommand, CompareArgs, InvalidQuantity, Scenario, parse_duration};
pub use report::Program;
pub use run::run;
