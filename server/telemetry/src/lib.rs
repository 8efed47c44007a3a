//! Metrics, logging and process-level monitoring.

pub(crate) mod fd_limit;
pub(crate) mod limit_exceeded;
pub(crate) mod log;
pub(crate) mod log_tail;
pub(crate) mod memory_category;
pub(crate) mod metrics;
pub(crate) mod process;
pub(crate) mod systemd;
pub(crate) mod tier_health;
