//! Start-up tasks that must finish before clients are accepted: creating a root token and applying the init file.
//!
//! Worker 0 runs them against the shards while the other workers wait.

pub(crate) mod listener;
pub(crate) mod ready;
