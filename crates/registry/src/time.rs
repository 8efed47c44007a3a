//! The current time, which the host passes to a coordinator.

/// A reading of both clocks, and the logical time of the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Time {
    /// Monotonic time in milliseconds, for timeouts. It has no meaning on another node.
    pub mono_ms: u64,
    /// Unix time in milliseconds, for stored timestamps.
    pub wall_ms: u64,
    /// The Raft term in which the host leads. A stored term shows whether a row predates a restore.
    pub term: u64,
}
