//! Metrics, logging and process-level monitoring, with the clock, the version and the certificates that they report.

pub mod certificates;
pub mod clock;
pub mod fd_limit;
pub mod limit_exceeded;
pub mod log;
pub mod log_tail;
pub mod memory_category;
pub mod metrics;
pub mod process;
pub mod stalls;
pub mod systemd;
pub mod task;
pub mod tier_health;
pub mod version;
